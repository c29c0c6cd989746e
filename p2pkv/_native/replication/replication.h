#ifndef P2PKV_REPLICATION_H
#define P2PKV_REPLICATION_H

/*
 * The replication logs of one node, one for each bucket. No clock, socket or thread: time and
 * messages go in, messages come out. docs/design.md has the invariants that comments name.
 *
 *     primary                                         backup
 *     p2pkv_submit       decides, appends
 *     p2pkv_next_batch   ------- REPLICATE ------->   p2pkv_arrival_read, _stage, (the bytes)
 *     p2pkv_take_acks    <------ REPLICATED -------   p2pkv_arrival_accept
 *                        commits, finishes the write  commits when it is told so
 *
 * replication.py decides who is primary and who must acknowledge, and says so by `p2pkv_configure`.
 * Functions that take logs want the store's lock, and never yield it: each is one step for all
 * threads.
 */

#include <sys/uio.h>

#include "api.h"
#include "store/store.h"

struct p2pkv_logs;

/* Names one life of a node; 0: none. */
typedef uint64_t p2pkv_member;

struct p2pkv_log_options {
    uint64_t buckets, min_in_sync;
    uint64_t in_flight_max;            /* a log with so many entries takes no writes for now */
    uint64_t entries_max, batch_bytes; /* of one bucket in a batch; of all its values */
    uint64_t message_bytes_max, head_bytes_max, locate_min;
    uint64_t lapsed_kept_ns;           /* so long a backup keeps what has expired */
    uint64_t traced;                   /* an event for the end of each entry, for audits */
};

/* NULL: there is no memory. Neither touches the store. */
struct p2pkv_logs *p2pkv_logs_open(struct p2pkv_store *store, const struct p2pkv_log_options *);
void p2pkv_logs_close(struct p2pkv_logs *logs);

/* -- what the control plane decides; buckets are below `options.buckets` */

struct p2pkv_sync_session {
    uint64_t epoch, nonce; /* epoch 0: none */
};

struct p2pkv_terms {
    uint64_t epoch;       /* this log is a prefix of its primary's */
    p2pkv_member primary; /* whose PREPAREs are taken, */
    struct p2pkv_sync_session session; /* and what their acknowledgements name */
    uint64_t leading, serving;         /* this node is the primary; it takes writes */
    uint64_t bound;                    /* an eligible member would miss a commit (I15) */
};

/* Another member of the ack set. */
struct p2pkv_follower_terms {
    p2pkv_member member;
    struct p2pkv_sync_session session; /* none: not in step yet, and nothing is committed */
    uint64_t base;                     /* what it had when the session began */
    uint64_t in_sync, lacking;         /* it counts as a copy; but not of all that is committed */
};

/* Commits what these terms allow, and closes the gate unless they are `serving`. False: there is no
 * memory, and nothing is written or committed until it succeeds. */
bool p2pkv_configure(struct p2pkv_logs *logs, uint32_t bucket, const struct p2pkv_terms *terms,
                     const struct p2pkv_follower_terms *followers, size_t count, uint64_t now);

/* Tells who waits that the outcome is unknown. The entries stay (I13). */
void p2pkv_abandon(struct p2pkv_logs *logs, uint32_t bucket);
/* Discards all entries; the objects are as of `base`. */
void p2pkv_restart(struct p2pkv_logs *logs, uint32_t bucket, uint64_t base);
/* The primary says that so much is committed. */
void p2pkv_take_commit(struct p2pkv_logs *logs, uint32_t bucket, uint64_t commit, uint64_t now);
/* Keeps what a new primary has too: all up to `base`, then entries of these origins (I9). */
void p2pkv_reconcile(struct p2pkv_logs *logs, uint32_t bucket, uint64_t base,
                     const uint64_t *origins, size_t count, uint64_t now);

/* Adds what Python has to hear of, as the events of replication_log.py. */
void p2pkv_take_events(struct p2pkv_logs *logs, struct p2pkv_packer *out);
/* Whether somebody waits for an event that came since this was asked last. */
bool p2pkv_take_urgency(struct p2pkv_logs *logs);

/* -- writing, as primary */

enum p2pkv_op_kind { /* replica_messages.OpKind */
    P2PKV_OP_PUT,
    P2PKV_OP_DELETE,
    P2PKV_OP_EVICT,
    P2PKV_OP_EXPIRE,
    P2PKV_OP_DELETE_RANGE,
    P2PKV_OP_PIN,
    P2PKV_OP_UNPIN,
    P2PKV_OP_COMPARE
};

struct p2pkv_op {
    enum p2pkv_op_kind kind;
    struct p2pkv_key key;
    uint64_t size, ttl_ms, flags, checksum;
    const uint8_t *extra;
    size_t extra_length;
    p2pkv_ref value; /* of a put; when it is submitted, size, time and flags are this one's */
};

struct p2pkv_result {
    struct p2pkv_outcome *outcome;
    struct p2pkv_result *next; /* that waits for the same entry */
    uint8_t status, copies;    /* members in sync that have what was done; 0: nothing was */
};

/* One request. It is finished when it has ended and all its results are known. */
struct p2pkv_outcome {
    uint64_t token;    /* not 0: finishing is an event of this name; else `p2pkv_take_finished` */
    uint64_t owner[9]; /* the caller's, to find who asked */
    uint64_t min_replicas, count, waiting;
    p2pkv_ref parent;
    struct p2pkv_outcome *next;
    struct p2pkv_result results[];
};

/* NULL: there is no memory. */
struct p2pkv_outcome *p2pkv_outcome_begin(size_t count, uint64_t min_replicas, uint64_t token);
void p2pkv_outcome_end(struct p2pkv_logs *logs, struct p2pkv_outcome *outcome);
/* To be freed; NULL: there is none. */
struct p2pkv_outcome *p2pkv_take_finished(struct p2pkv_logs *logs);

/* Begins to fetch what a write will touch of a bucket's log, in steps as `p2pkv_prefetch_entry`. */
void p2pkv_prefetch_log(struct p2pkv_logs *logs, uint64_t bucket, int depth);

/* Why the bucket takes no write now, or OK. Worth asking before room is made for a value. */
enum p2pkv_status p2pkv_refusal(struct p2pkv_logs *logs, uint32_t bucket, uint64_t min_replicas);
/* How many members in sync have all that is committed. */
uint8_t p2pkv_copies(struct p2pkv_logs *logs, uint32_t bucket);
/* The result of a write that what is committed has decided. */
void p2pkv_decided(struct p2pkv_logs *logs, uint32_t bucket, enum p2pkv_status status,
                   struct p2pkv_result *result);

/* The caller may serve the bucket. A put's value has its bytes, and is the log's from here on. */
void p2pkv_submit(struct p2pkv_logs *logs, const struct p2pkv_op *op, struct p2pkv_result *result,
                  uint64_t now);
/* Deletes some keys, up to about `limit` and in no order, and adds them to `*count`; whether there
 * are more. With P2PKV_ALL there never are. */
#define P2PKV_ALL (1ull << 62) /* store.ALL */
bool p2pkv_submit_range(struct p2pkv_logs *logs, const struct p2pkv_key *prefix, uint64_t limit,
                        uint64_t *count, struct p2pkv_result *result, uint64_t now);
/* Makes all copies of a key have `value`: the committed one, or else an allocated one or none.
 * False: not now, or the key has changed. */
bool p2pkv_repair(struct p2pkv_logs *logs, const struct p2pkv_key *key, p2pkv_ref value,
                  uint64_t now);

/* -- sending, as primary */

enum { P2PKV_BATCH_OPS = 1024 };

struct p2pkv_batch {
    struct p2pkv_packer body; /* of REPLICATE; to be freed */
    size_t count;
    struct p2pkv_sent {
        p2pkv_ref ref;          /* held: to be released once the answer is there, or will not be */
        uint64_t offset, bytes; /* of the payload; no bytes if the peer fetches it by itself */
    } values[P2PKV_BATCH_OPS];
};

enum p2pkv_batching {
    P2PKV_SEND_MESSAGES = 1,
    P2PKV_SEND_STAGED = 2 /* a value that no message holds, alone, to be sent in pieces first */
};

/* One after the other, from `*cursor` = NULL on, who may have something to be sent; then 0. */
p2pkv_member p2pkv_next_due(struct p2pkv_logs *logs, void **cursor);
/* What `to` has not been sent, which counts as sent now. `source`, unless it is empty, is packed
 * and tells a peer on this host where the arena is. False: there is nothing. */
bool p2pkv_next_batch(struct p2pkv_logs *logs, p2pkv_member to, struct iovec source,
                      enum p2pkv_batching which, struct p2pkv_batch *batch, uint64_t now);
/* False: it is no body of REPLICATED, from some acknowledgement on. */
bool p2pkv_take_acks(struct p2pkv_logs *logs, p2pkv_member from, struct iovec body, uint64_t now);
/* A batch got no answer: all that `to` has not acknowledged is sent again. */
void p2pkv_not_delivered(struct p2pkv_logs *logs, p2pkv_member to);
/* The same for a bucket's followers that have owed an acknowledgement since that time. */
void p2pkv_resend(struct p2pkv_logs *logs, uint32_t bucket, uint64_t sent_until);

/* -- receiving, as backup */

/* Whether a prepared entry changes the key's value or end. The primary may have committed it. And
 * anything may be under way of a log that is nobody's prefix yet, as a learner's. */
bool p2pkv_is_under_way(struct p2pkv_logs *logs, const struct p2pkv_key *key);

/* A REPLICATE. It points into its body until it is staged. */
struct p2pkv_arrival {
    p2pkv_member from;
    struct iovec source; /* packed; empty: no value lies in the sender's memory */
    bool staged;         /* its one value came before: the caller sets its `ref` */
    uint64_t payload_bytes;
    size_t count, prepare_count;
    struct p2pkv_arriving {
        p2pkv_ref ref; /* held; 0: the bytes are not wanted */
        uint64_t offset, size, checksum;
        uint64_t source_offset, version; /* 0: it is in the payload */
        bool corrupt;
    } *values;
    struct prepare *prepares;
};

#define P2PKV_EACH_VALUE(v, of) \
    for (struct p2pkv_arriving *v = (of)->values; v < (of)->values + (of)->count; v++)

/* NULL: it is no such body, or there is no memory. */
struct p2pkv_arrival *p2pkv_arrival_read(p2pkv_member from, struct iovec body);
/* Makes room for the values that follow on the logs. False: for some there is none just yet. */
bool p2pkv_arrival_stage(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival, uint64_t now);
/* The bytes are there: appends, and adds the body of REPLICATED. */
void p2pkv_arrival_accept(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival,
                          struct p2pkv_packer *answer);
/* Frees it, with what was not accepted. */
void p2pkv_arrival_end(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival);

#endif
