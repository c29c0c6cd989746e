#ifndef P2PKV_REPLICATION_H
#define P2PKV_REPLICATION_H

/*
 * A node has one replication log for each bucket. The logs use no clock, socket or thread: time and
 * messages go in, and messages come out. docs/design.md has the invariants that comments name.
 *
 *     primary                                         backup
 *     p2pkv_submit       decides, appends
 *     p2pkv_next_batch   ------- REPLICATE ------->   p2pkv_arrival_read, _stage, (the bytes)
 *     p2pkv_take_acks    <------ REPLICATED -------   p2pkv_arrival_accept
 *                        commits, finishes the write  commits when it is told so
 *
 * replication.py decides who is primary and who must acknowledge, and passes that in through
 * `p2pkv_configure`. The caller of a function that takes the logs must hold the store's lock. No
 * such function yields the lock, so each is atomic for all threads.
 */

#include <sys/uio.h>

#include "api.h"
#include "rdma/rdma.h"
#include "store/store.h"

struct p2pkv_logs;

/* A member number identifies one run of a node, from its start to its end. 0 means none. */
typedef uint64_t p2pkv_member;

struct p2pkv_log_options {
    uint64_t buckets, min_in_sync;
    /* A log with this many uncommitted entries takes no writes for now. */
    uint64_t in_flight_max;
    /* A batch has at most `entries_max` entries of one bucket, and `batch_bytes` of values. */
    uint64_t entries_max, batch_bytes;
    uint64_t message_bytes_max, head_bytes_max, locate_min;
    uint64_t lapsed_kept_ns; /* A backup keeps an expired value for this long. */
    /* If this is set, the end of each entry makes an event, for audits. */
    uint64_t traced;
};

/* These create and free the logs, and neither touches the store. `p2pkv_logs_open` returns NULL if
 * there is no memory. */
struct p2pkv_logs *p2pkv_logs_open(struct p2pkv_store *store, const struct p2pkv_log_options *);
void p2pkv_logs_close(struct p2pkv_logs *logs);

/* -- what the control plane decides. Bucket numbers must be below `options.buckets`. */

struct p2pkv_sync_session {
    uint64_t epoch, nonce; /* Epoch 0 means that there is no session. */
};

struct p2pkv_terms {
    uint64_t epoch;                    /* The log is a prefix of the log of this epoch's primary. */
    p2pkv_member primary;              /* Only this member's PREPAREs are accepted. */
    struct p2pkv_sync_session session; /* This node's acknowledgements name this session. */
    /* `leading` says that this node is the primary, and `serving` that it takes writes. */
    uint64_t leading, serving;
    /* While this is set nothing is committed, because an eligible member would miss the commit
     * (I15). */
    uint64_t bound;
};

/* These are the terms for another member of the ack set. */
struct p2pkv_follower_terms {
    p2pkv_member member;
    /* Without a session the follower is not in step yet, and nothing is committed. */
    struct p2pkv_sync_session session;
    /* The follower had the entries up to here when the session began. */
    uint64_t base;
    /* `in_sync` says that it counts as a copy, and `lacking` that it still lacks some committed
     * values. */
    uint64_t in_sync, lacking;
};

/* Sets a log's terms and followers, and commits what they allow. It clears the bucket's serving
 * deadline unless the terms are `serving`. Returns false if there is no memory; then nothing is
 * written or committed until a call succeeds. */
bool p2pkv_configure(struct p2pkv_logs *logs, uint32_t bucket, const struct p2pkv_terms *terms,
                     const struct p2pkv_follower_terms *followers, size_t count, uint64_t now);

/* Answers all waiting writers that the outcome is unknown. The entries stay in the log (I13). */
void p2pkv_abandon(struct p2pkv_logs *logs, uint32_t bucket);
/* Discards all entries, and declares that the bucket's objects are as of entry `base`. */
void p2pkv_restart(struct p2pkv_logs *logs, uint32_t bucket, uint64_t base);
/* Commits the entries up to `commit`, which the primary has reported as committed. */
void p2pkv_take_commit(struct p2pkv_logs *logs, uint32_t bucket, uint64_t commit, uint64_t now);
/* Keeps only what a new primary has too: everything up to `base`, and then the entries that match
 * these origins (I9). */
void p2pkv_reconcile(struct p2pkv_logs *logs, uint32_t bucket, uint64_t base,
                     const uint64_t *origins, size_t count, uint64_t now);

/* Appends the pending events for Python, in the form that replication_log.py defines. */
void p2pkv_take_events(struct p2pkv_logs *logs, struct p2pkv_packer *out);
/* Returns true if somebody waits for an event that has come since the last call. */
bool p2pkv_take_urgency(struct p2pkv_logs *logs);

/* -- writing, as primary */

/* These are the numbers of replica_messages.OpKind. */
enum p2pkv_op_kind {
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
    /* This is a put's object. When the put is submitted, size, time to live and flags are taken
     * from it. */
    p2pkv_ref value;
};

/* A result is the answer for one key of a request. */
struct p2pkv_result {
    struct p2pkv_outcome *outcome;
    struct p2pkv_result *next; /* This links the results that wait for the same entry. */
    /* `copies` counts the in-sync members that have the write. It is 0 if nothing was done. */
    uint8_t status, copies;
};

/* An outcome collects the results of one request. It is finished when `p2pkv_outcome_end` has been
 * called and all its results are known. */
struct p2pkv_outcome {
    /* If this is not 0, finishing makes an event with this token. Otherwise the outcome is returned
     * by `p2pkv_take_finished`. */
    uint64_t token;
    uint64_t owner[9]; /* The caller stores here what it needs to find the requester. */
    uint64_t min_replicas, count, waiting;
    p2pkv_ref parent;
    struct p2pkv_outcome *next;
    struct p2pkv_result results[];
};

/* Creates an outcome with `count` results. Returns NULL if there is no memory. */
struct p2pkv_outcome *p2pkv_outcome_begin(size_t count, uint64_t min_replicas, uint64_t token);
void p2pkv_outcome_end(struct p2pkv_logs *logs, struct p2pkv_outcome *outcome);
/* Returns the next finished outcome, which the caller frees, or NULL if there is none. */
struct p2pkv_outcome *p2pkv_take_finished(struct p2pkv_logs *logs);

/* Prefetches what a write will touch of a bucket's log, in steps like `p2pkv_prefetch_entry`. */
void p2pkv_prefetch_log(struct p2pkv_logs *logs, uint64_t bucket, int depth);

/* Returns OK, or the reason why the bucket takes no write now. Ask this before evicting anything
 * for a value. */
enum p2pkv_status p2pkv_refusal(struct p2pkv_logs *logs, uint32_t bucket, uint64_t min_replicas);
/* Returns how many in-sync members have everything that is committed. */
uint8_t p2pkv_copies(struct p2pkv_logs *logs, uint32_t bucket);
/* Sets the result of a write that needs no entry, because the committed state has decided it. */
void p2pkv_decided(struct p2pkv_logs *logs, uint32_t bucket, enum p2pkv_status status,
                   struct p2pkv_result *result);

/* Submits an operation, whose answer goes to `result`. The caller has checked that it may serve the
 * bucket. A put's value must be complete, and belongs to the log from here on. */
void p2pkv_submit(struct p2pkv_logs *logs, const struct p2pkv_op *op, struct p2pkv_result *result,
                  uint64_t now);
/* This limit means "no limit". It equals store.ALL. */
#define P2PKV_ALL (1ull << 62)
/* Deletes up to about `limit` keys with the prefix, in no order, and adds their number to `*count`.
 * Returns true if more remain, which never happens with P2PKV_ALL. */
bool p2pkv_submit_range(struct p2pkv_logs *logs, const struct p2pkv_key *prefix, uint64_t limit,
                        uint64_t *count, struct p2pkv_result *result, uint64_t now);
/* Makes all copies of a key have `value`. That must be the committed object if there is one, and
 * otherwise an allocated object or 0. Returns false if this cannot be done now, or if the key has
 * changed. */
bool p2pkv_repair(struct p2pkv_logs *logs, const struct p2pkv_key *key, p2pkv_ref value,
                  uint64_t now);

/* -- sending, as primary */

/* Returns true if this source names no file, but tells the peer to pull by RDMA. These bytes are
 * the MessagePack of wire.BY_RDMA. */
static inline bool p2pkv_is_by_rdma(struct iovec source) {
    return source.iov_len == 5 && !memcmp(source.iov_base, "\x93\xa0\x00\xc4\x00", 5);
}

/* A batch has at most this many operations. */
enum { P2PKV_BATCH_OPS = 1024 };

struct p2pkv_batch {
    struct p2pkv_packer body; /* This is the body of the REPLICATE. The caller frees it. */
    size_t count;
    struct p2pkv_sent {
        /* The caller releases this reference once the answer has come, or will not come. */
        p2pkv_ref ref;
        /* This part of the arena goes into the payload. `bytes` is 0 if the peer copies the value
         * by itself. */
        uint64_t offset, bytes;
    } values[P2PKV_BATCH_OPS];
};

enum p2pkv_batching {
    /* This selects batches whose values fit into their message. */
    P2PKV_SEND_MESSAGES = 1,
    /* This selects a batch of one value that is too large for a message, and is sent in pieces
     * first. */
    P2PKV_SEND_STAGED = 2
};

/* Iterates over the members that may have entries to be sent. Start with `*cursor` = NULL. It
 * returns 0 at the end. */
p2pkv_member p2pkv_next_due(struct p2pkv_logs *logs, void **cursor);
/* Fills `batch` with entries that `to` has not been sent, and counts them as sent. Returns false if
 * there are none. `source`, unless it is empty, is MessagePack that tells the peer how to reach the
 * arena: by its file, or by RDMA. */
bool p2pkv_next_batch(struct p2pkv_logs *logs, p2pkv_member to, struct iovec source,
                      enum p2pkv_batching which, struct p2pkv_batch *batch, uint64_t now);
/* Processes the body of a REPLICATED. Returns false if that is malformed, in which case the
 * acknowledgements before the fault have taken effect. */
bool p2pkv_take_acks(struct p2pkv_logs *logs, p2pkv_member from, struct iovec body, uint64_t now);
/* Records that a batch got no answer, so all that `to` has not acknowledged is sent again. */
void p2pkv_not_delivered(struct p2pkv_logs *logs, p2pkv_member to);
/* Resends to the bucket's followers that have owed an acknowledgement since `sent_until` or
 * longer. */
void p2pkv_resend(struct p2pkv_logs *logs, uint32_t bucket, uint64_t sent_until);

/* -- receiving, as backup */

/* Returns true if a prepared entry changes the key's value or expiry, which the primary may already
 * have committed. It always returns true for a log that is not yet a prefix of any primary's, such
 * as a learner's. */
bool p2pkv_is_under_way(struct p2pkv_logs *logs, const struct p2pkv_key *key);

/* An arrival is a received REPLICATE. It points into the message's body until it is staged. */
struct p2pkv_arrival {
    p2pkv_member from;
    /* This MessagePack names the sender's arena. It is empty if no value is to be copied from
     * there. */
    struct iovec source;
    /* The only value was sent ahead in pieces, and the caller sets its `ref`. */
    bool staged;
    bool by_rdma; /* The sender's arena is to be read by RDMA. */
    uint64_t payload_bytes;
    size_t count, prepare_count;
    struct p2pkv_arriving {
        /* The arrival holds a reference to this object. It is 0 if the bytes are not wanted. */
        p2pkv_ref ref;
        uint64_t offset, size, checksum;
        /* These locate the value in the sender's arena. They are 0 if it is in the payload. */
        uint64_t source_offset, version;
        bool corrupt;
    } *values;
    struct prepare *prepares;
};

#define P2PKV_EACH_VALUE(v, of) \
    for (struct p2pkv_arriving *v = (of)->values; v < (of)->values + (of)->count; v++)

/* Parses the body of a REPLICATE. Returns NULL if that is malformed, or if there is no memory. */
struct p2pkv_arrival *p2pkv_arrival_read(p2pkv_member from, struct iovec body);
/* Allocates memory for the values whose entries continue the logs. Returns false if some value
 * would get memory only in a moment. */
bool p2pkv_arrival_stage(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival, uint64_t now);
/* Reads the values that lie in the sender's arena by RDMA. It needs no lock. Returns 0, or an error
 * of `p2pkv_rdma_pull`. */
int p2pkv_arrival_pull_by_rdma(const struct p2pkv_arrival *arrival, uintptr_t arena,
                               p2pkv_route *route, const p2pkv_rdma_limits *limits);
/* Appends the entries to the logs, and the body of REPLICATED to `answer`. All bytes must be
 * there. */
void p2pkv_arrival_accept(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival,
                          struct p2pkv_packer *answer);
/* Frees the arrival, and aborts the values that were not accepted. */
void p2pkv_arrival_end(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival);

#endif
