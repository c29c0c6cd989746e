#ifndef P2PKV_SERVER_SESSIONS_H
#define P2PKV_SERVER_SESSIONS_H

/* The session state that native threads share with Python: the admitted sessions, the time of each
 * session's last activity, and its reply cache, which deduplicates retried writes. The store's lock
 * protects all of it, so the duplicate check, the commit and the cache update of a write are
 * atomic. A session pointer is valid only while the lock is held. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "tenant.h"

enum {
    P2PKV_SESSION_ID = 16, /* A client session's id has this many bytes. */
    /* The token with which a connection proves that it belongs to a session has this many bytes. */
    P2PKV_SESSION_TOKEN = 16
};

/* A write has one of these states in the reply cache, which keeps a retried request from running
 * twice. The numbers are those of sessions.ReplyState. */
enum p2pkv_reply_state {
    /* The node has not run a write with this request number yet. */
    P2PKV_WRITE_NEW,
    /* The write has begun, and has no response yet. */
    P2PKV_WRITE_IN_FLIGHT,
    /* The write is done, and its response is cached in case the client retries it. */
    P2PKV_WRITE_RESPONDED,
    /* The client has cancelled the write, so it must not run. */
    P2PKV_WRITE_CANCELLED,
    /* The write is too old for the node to remember whether it has run. */
    P2PKV_WRITE_FORGOTTEN
};

struct p2pkv_write {
    struct p2pkv_write *next;
    uint64_t number;
    enum p2pkv_reply_state reply_state;
    uint8_t kind; /* This is the message kind of the response that is remembered for the write. */
    size_t length;
    uint8_t body[];
};

/* These rights say what a session may do (permissions.Rights). They are all zero for a holder of
 * the cluster's key. */
struct p2pkv_rights {
    bool of_tenant, writes, shares_memory;
    uint8_t prefix[P2PKV_TENANT_PREFIX_BYTES];
};

struct p2pkv_session {
    uint8_t id[P2PKV_SESSION_ID], token[P2PKV_SESSION_TOKEN];
    /* `named` is false if the session's id does not have the usual length, so that no data
     * connection can join the session. */
    bool open, named;
    /* The secret key with which the session was opened has been retired, so lookups by id do not
     * find the session. */
    bool suspended;
    /* The client has sent ATTACH, so it reads large values from the arena by UCX. */
    bool attached;
    struct p2pkv_rights rights;
    uint64_t last_seen;
    /* `forgotten` is the highest request number evicted from the reply cache, so an uncached write
     * up to that number may or may not have run. `highest` is the highest request number of any
     * write in the session. */
    uint64_t forgotten, highest;
    struct p2pkv_write *oldest, *newest;
    size_t answers, answers_max, cancelled;
};

/* This table has a node's client sessions. It is empty if all its bytes are zero. */
struct p2pkv_sessions {
    struct p2pkv_session *all;
    size_t count;
    /* Per-tenant quota counters for uncommitted allocations that clients write directly
     * (extents.h). They are not per session, because an allocation may outlive its session. */
    struct {
        uint64_t bytes, values;
    } shared[P2PKV_TENANT_SLOTS];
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

/* Returns the reply cache entry for a write's request number. If there is none, returns a
 * placeholder in state NEW or FORGOTTEN, never NULL. Request number 0 always counts as new. */
const struct p2pkv_write *p2pkv_recall(const struct p2pkv_session *session, uint64_t number);

/* Returns the request number of the BYE that a stopping node sends (wire.NODE_BYE). */
static inline uint64_t p2pkv_bye_number(const struct p2pkv_session *session) {
    uint64_t last = session->highest > session->forgotten ? session->highest : session->forgotten;
    return UINT64_C(1) << 63 | last;
}

/* Sets a write's state in the reply cache, with its response if it has one. The state NEW removes
 * the entry, for a write that was not executed and so may run when it is retried. */
void p2pkv_remember(struct p2pkv_session *session, uint64_t number,
                    enum p2pkv_reply_state reply_state, uint8_t kind, const void *body,
                    size_t length);

#endif
