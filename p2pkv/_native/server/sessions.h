#ifndef P2PKV_SERVER_SESSIONS_H
#define P2PKV_SERVER_SESSIONS_H

/*
 * What threads and Python must both know of sessions: who is let in, when each was heard last, and
 * what became of its writes. All under the store's lock, so that a write is found to be new,
 * committed and remembered in one step. A session's address holds for as long as the lock.
 */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum { P2PKV_SESSION_ID = 16, P2PKV_SESSION_TOKEN = 16 };

enum p2pkv_reply_state { /* of a write: sessions.Fate */
    P2PKV_WRITE_NEW,
    P2PKV_WRITE_UNDER_WAY,
    P2PKV_WRITE_ANSWERED,
    P2PKV_WRITE_CANCELLED,
    P2PKV_WRITE_FORGOTTEN /* it may have run, or not */
};

struct p2pkv_write {
    struct p2pkv_write *next;
    uint64_t number;
    enum p2pkv_reply_state reply_state;
    uint8_t kind; /* of its answer */
    size_t length;
    uint8_t body[];
};

struct p2pkv_session {
    uint8_t id[P2PKV_SESSION_ID], token[P2PKV_SESSION_TOKEN];
    bool open, named; /* not named: its id has another length, so no preface can name it */
    bool suspended;   /* its key was retired: it is not found by its name */
    uint64_t last_seen;
    uint64_t forgotten, highest; /* numbers of writes */
    struct p2pkv_write *oldest, *newest;
    size_t answers, answers_max, cancelled;
};

struct p2pkv_sessions { /* zeroed at first */
    struct p2pkv_session *all;
    size_t count;
};

/* Writes up to `forgotten` may have run in an earlier session of this id. NULL: no memory. */
struct p2pkv_session *p2pkv_session_begin(struct p2pkv_sessions *sessions, const void *id,
                                          size_t length, const void *token, uint64_t forgotten,
                                          size_t answers_max);
void p2pkv_session_end(struct p2pkv_session *session);
void p2pkv_sessions_clear(struct p2pkv_sessions *sessions);

/* Or NULL. `*hint` is where it was found last time. */
struct p2pkv_session *p2pkv_session_named(struct p2pkv_sessions *sessions, const uint8_t *id,
                                          size_t *hint);

/* What is known of a write; never NULL. Number 0 is always new. */
const struct p2pkv_write *p2pkv_recall(const struct p2pkv_session *session, uint64_t number);

/* Sets a write's fate, with its answer if it has one. NEW: it was not run after all. */
void p2pkv_remember(struct p2pkv_session *session, uint64_t number, enum p2pkv_reply_state reply_state,
                    uint8_t kind, const void *body, size_t length);

#endif
