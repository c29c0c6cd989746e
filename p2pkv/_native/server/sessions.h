#ifndef P2PKV_SERVER_SESSIONS_H
#define P2PKV_SERVER_SESSIONS_H

/*
 * This is what both native threads and Python must know of sessions: who is admitted, when each was
 * last heard from, and the reply cache of its writes. The store's lock covers all of it, so that a
 * write is found to be new, committed and remembered in one step. A pointer to a session is valid
 * only while the lock is held.
 */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "tenant.h"

enum {
    P2PKV_SESSION_ID = 16,   /* A session's id has this many bytes. */
    P2PKV_SESSION_TOKEN = 16 /* The token that proves a session has this many bytes. */
};

/* This is a write's state in the reply cache. The numbers are those of sessions.ReplyState. */
enum p2pkv_reply_state {
    /* The write has not run. */
    P2PKV_WRITE_NEW,
    /* The write has begun, and has no answer yet. */
    P2PKV_WRITE_UNDER_WAY,
    /* The write is done, and its answer is remembered. */
    P2PKV_WRITE_ANSWERED,
    /* The client has cancelled the write, so it must not run. */
    P2PKV_WRITE_CANCELLED,
    /* The write may or may not have run. */
    P2PKV_WRITE_FORGOTTEN
};

struct p2pkv_write {
    struct p2pkv_write *next;
    uint64_t number;
    enum p2pkv_reply_state reply_state;
    uint8_t kind; /* This is the message kind of the answer. */
    size_t length;
    uint8_t body[];
};

/* These are a session's permissions.Rights. If all is zero, it has the cluster's key. */
struct p2pkv_rights {
    bool of_tenant, writes, shares_memory;
    uint8_t prefix[P2PKV_TENANT_PREFIX_BYTES];
};

struct p2pkv_session {
    uint8_t id[P2PKV_SESSION_ID], token[P2PKV_SESSION_TOKEN];
    /* `named` is false if the id has another length, so that no preface can name it. */
    bool open, named;
    bool suspended; /* The session's key was retired, so it is not found by its id. */
    bool attached;  /* The client has sent ATTACH, so it reads located values by UCX. */
    struct p2pkv_rights rights;
    uint64_t last_seen;
    /* These are the highest numbers of a forgotten write, and of any write. */
    uint64_t forgotten, highest;
    struct p2pkv_write *oldest, *newest;
    size_t answers, answers_max, cancelled;
};

/* A struct that is all zero has no sessions. */
struct p2pkv_sessions {
    struct p2pkv_session *all;
    size_t count;
};

/* Begins a session, or returns NULL if there is no memory. Writes up to number `forgotten` may have
 * run in an earlier session with this id. */
struct p2pkv_session *p2pkv_session_begin(struct p2pkv_sessions *sessions, const void *id,
                                          size_t length, const void *token, uint64_t forgotten,
                                          size_t answers_max);
void p2pkv_session_end(struct p2pkv_session *session);
void p2pkv_sessions_clear(struct p2pkv_sessions *sessions);

/* Returns the session with this id, or NULL. `*index` caches where it was found last time. */
struct p2pkv_session *p2pkv_session_named(struct p2pkv_sessions *sessions, const uint8_t *id,
                                          size_t *index);

/* Returns what is known of a write, and never NULL. Number 0 is always new. */
const struct p2pkv_write *p2pkv_recall(const struct p2pkv_session *session, uint64_t number);

/* Sets a write's state in the reply cache, with its answer if it has one. NEW means that the write
 * was not run after all. */
void p2pkv_remember(struct p2pkv_session *session, uint64_t number,
                    enum p2pkv_reply_state reply_state, uint8_t kind, const void *body,
                    size_t length);

#endif
