#ifndef P2PKV_REPLICATION_H
#define P2PKV_REPLICATION_H

/* Primary-backup replication logs, one per bucket. The logs use no clock, socket or thread
 * (sans-I/O): the caller passes in the time and incoming messages, and collects outgoing messages.
 * docs/design.md lists the invariants (I1...) that comments cite.
 *
 *     primary                                         backup
 *     p2pkv_submit       decides, appends
 *     p2pkv_next_batch   ------- REPLICATE ------->   p2pkv_arrival_read, _stage, (the bytes)
 *     p2pkv_take_acks    <------ REPLICATED -------   p2pkv_arrival_accept
 *                        commits, finishes the write  commits when notified
 *
 * replication.py decides who is primary and who must acknowledge, and passes that in through
 * `p2pkv_configure`. The caller of a function that takes the logs must hold the store's lock. No
 * such function yields the lock, so each is atomic for all threads. */

#include <sys/uio.h>

#include "api.h"
#include "rdma/rdma.h"
#include "store/store.h"

struct p2pkv_logs;

/* A member number identifies one run of a node, from its start to its exit. 0 means none. */
typedef uint64_t p2pkv_member;

struct p2pkv_log_options {
    uint64_t buckets, min_in_sync;
    /* Backpressure: a log with this many uncommitted entries temporarily accepts no writes. */
    uint64_t in_flight_max;
    /* A batch for a backup has at most `entries_max` entries of one bucket, and `batch_bytes` of
     * values. */
    uint64_t entries_max, batch_bytes;
    uint64_t message_bytes_max, head_bytes_max, locate_min;
    /* A backup keeps an expired value for this long, since a TTL extension from the primary may
     * still be on its way. */
    uint64_t lapsed_kept_ns;
    /* If this is set, each entry that is committed or discarded is reported to Python, for
     * audits. */
    uint64_t traced;
};

/* These create and free the logs, and neither touches the store. `p2pkv_logs_open` returns NULL if
 * there is no memory. */
struct p2pkv_logs *p2pkv_logs_open(struct p2pkv_store *store, const struct p2pkv_log_options *);
void p2pkv_logs_close(struct p2pkv_logs *logs);

/* -- what the control plane decides. Bucket numbers must be below `options.buckets`. */

struct p2pkv_sync_session {
    /* These two numbers name a replication session (I11). Epoch 0 means that there is none. */
    uint64_t epoch, nonce;
};

struct p2pkv_terms {
    uint64_t epoch; /* The log is a prefix of the log of this epoch's primary. */
    /* The log accepts entries only from this member, its primary. */
    p2pkv_member primary;
    /* As a backup, this node names this replication session in its acknowledgements (I11). */
    struct p2pkv_sync_session session;
    /* `leading` says that this node is the primary, and `serving` that it takes writes. */
    uint64_t leading, serving;
    /* Blocks all commits. It is set while a member outside the ack set is still eligible for
     * promotion, since that member would lack the committed entries (I15). */
    uint64_t bound;
};

/* Python passes these settings to a primary's log for each other member of the ack set (a
 * *follower*). */
struct p2pkv_follower_terms {
    p2pkv_member member;
    /* The replication session in which the member caught up. The primary commits nothing while any
     * follower has no session. */
    struct p2pkv_sync_session session;
    /* The member had the log entries up to this number when its replication session began. */
    uint64_t base;
    /* `in_sync` says that the member counts as a copy, and `lacking` that it still lacks some
     * committed values. */
    uint64_t in_sync, lacking;
};

/* Sets a log's role, epoch and ack set, and commits any entries that the new ack set has already
 * acknowledged. Unless `terms->serving` is set, it clears the bucket's serving deadline. Returns
 * false if there is no memory. The log then accepts and commits no writes until a later call
 * succeeds. */
bool p2pkv_configure(struct p2pkv_logs *logs, uint32_t bucket, const struct p2pkv_terms *terms,
                     const struct p2pkv_follower_terms *followers, size_t count, uint64_t now);

/* Notifies all writers that wait for the bucket's log that the outcome is unknown. The entries stay
 * in the log (I13). */
void p2pkv_abandon(struct p2pkv_logs *logs, uint32_t bucket);
/* Discards all entries of the log, and declares that the bucket's objects are as of entry
 * `base`. */
void p2pkv_restart(struct p2pkv_logs *logs, uint32_t bucket, uint64_t base);
/* Commits the entries up to `commit`, which the primary has reported as committed. */
void p2pkv_take_commit(struct p2pkv_logs *logs, uint32_t bucket, uint64_t commit, uint64_t now);
/* Reconciles a backup's log with that of a new primary (I9). It first commits all entries up to
 * `base`. `origins[i]` is the epoch in which the primary's entry `base` + 1 + i was first proposed.
 * The log is truncated at the first entry whose origin differs, or that the primary lacks. */
void p2pkv_reconcile(struct p2pkv_logs *logs, uint32_t bucket, uint64_t base,
                     const uint64_t *origins, size_t count, uint64_t now);

/* Appends the logs' pending events for Python, in the form that replication_log.py defines. */
void p2pkv_take_events(struct p2pkv_logs *logs, struct p2pkv_packer *out);
/* Returns true if Python should be woken: since the last call, the logs have produced work for it
 * that somebody is waiting for. */
bool p2pkv_take_urgency(struct p2pkv_logs *logs);

/* -- writing, as primary */

/* A log entry has one of these kinds of operations. replica_messages.OpKind has the same
 * numbers. */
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
    /* This is a put's allocated value in the store. When the put is submitted, size, time to live
     * and flags are taken from it. */
    p2pkv_ref value;
};

/* A result is the status and the number of copies for one key of a write. */
struct p2pkv_result {
    struct p2pkv_outcome *outcome;
    /* This links the results that wait for the commit of the same log entry. */
    struct p2pkv_result *next;
    /* `copies` counts the in-sync members that have the write. It is 0 if nothing was done. */
    uint8_t status, copies;
    /* The server stores the key's bucket and hash here, for `p2pkv_add_needed_sync`. */
    uint32_t bucket;
    uint64_t hash;
};

/* An outcome collects the results of one request. It is finished when `p2pkv_outcome_end` has been
 * called and all its results are known. */
struct p2pkv_outcome {
    /* If this is not 0, the finished write is reported to Python under this token. Otherwise
     * `p2pkv_take_finished` returns it. */
    uint64_t token;
    /* The server stores here what it needs to find the client that waits for the write. */
    uint64_t owner[9];
    uint64_t min_replicas, count, waiting;
    p2pkv_ref parent;
    struct p2pkv_outcome *next;
    struct p2pkv_result results[];
};

/* Creates the struct that collects the results of a write of `count` keys. Returns NULL if there is
 * no memory. */
struct p2pkv_outcome *p2pkv_outcome_begin(size_t count, uint64_t min_replicas, uint64_t token);
void p2pkv_outcome_end(struct p2pkv_logs *logs, struct p2pkv_outcome *outcome);
/* Returns the results of the next finished write, which the caller frees, or NULL if there is
 * none. */
struct p2pkv_outcome *p2pkv_take_finished(struct p2pkv_logs *logs);

/* Prefetches what a write will touch of a bucket's log, in steps like `p2pkv_prefetch_entry`. */
void p2pkv_prefetch_log(struct p2pkv_logs *logs, uint64_t bucket, int depth);

/* Returns OK, or the reason why the bucket takes no write now. Call this before evicting anything
 * for a value. */
enum p2pkv_status p2pkv_refusal(struct p2pkv_logs *logs, uint32_t bucket, uint64_t min_replicas);
/* Returns how many in-sync members have everything that is committed. */
uint8_t p2pkv_copies(struct p2pkv_logs *logs, uint32_t bucket);
/* Sets the result of a write that needs no log entry, because the committed state has decided
 * it. */
void p2pkv_decided(struct p2pkv_logs *logs, uint32_t bucket, enum p2pkv_status status,
                   struct p2pkv_result *result);

/* Submits an operation to its bucket's log. The operation's status goes to `result`. The caller has
 * checked that it may serve the bucket. A put's value must be complete, and belongs to the log from
 * here on. */
void p2pkv_submit(struct p2pkv_logs *logs, const struct p2pkv_op *op, struct p2pkv_result *result,
                  uint64_t now);
/* Deletes up to about `limit` keys with the prefix, in no order, and adds their number to `*count`.
 * Returns true if more remain, which never happens with P2PKV_ALL. */
bool p2pkv_submit_range(struct p2pkv_logs *logs, const struct p2pkv_key *prefix, uint64_t limit,
                        uint64_t *count, struct p2pkv_result *result, uint64_t now);
/* Anti-entropy: proposes a log entry that sets the key to `value` on all replicas. If the primary
 * has a committed object for the key, `value` must be that object. Otherwise it is an allocated
 * object, or 0 to remove the key everywhere. Returns false if the repair is not possible now, or if
 * the key has changed. */
bool p2pkv_repair(struct p2pkv_logs *logs, const struct p2pkv_key *key, p2pkv_ref value,
                  uint64_t now);

/* -- sending, as primary */

/* Returns true if a batch's `source` tells the backup to read the values by RDMA, instead of from a
 * shared-memory file. The literal is the MessagePack encoding of wire.BY_RDMA. */
static inline bool p2pkv_is_by_rdma(struct iovec source) {
    return source.iov_len == 5 && !memcmp(source.iov_base, "\x93\xa0\x00\xc4\x00", 5);
}

/* A batch for a backup has at most this many operations. */
enum { P2PKV_BATCH_OPS = 1024 };

struct p2pkv_batch {
    /* This is the body of the REPLICATE message that carries the batch to a backup. The caller
     * frees it. */
    struct p2pkv_packer body;
    size_t count;
    struct p2pkv_sent {
        /* This reference keeps a value in place while it is sent to a backup. The caller releases
         * it once the response has come, or will not come. */
        p2pkv_ref ref;
        /* The arena range to send as the message's payload. `bytes` is 0 if the backup pulls the
         * value through shared memory or RDMA. */
        uint64_t offset, bytes;
    } values[P2PKV_BATCH_OPS];
};

enum p2pkv_batching {
    /* This flag requests batches of log entries whose values fit into their message. */
    P2PKV_SEND_MESSAGES = 1,
    /* This flag requests a batch of one value that is too large for a message, and is sent in
     * pieces first. */
    P2PKV_SEND_STAGED = 2
};

/* Iterates over the members for which log entries may be waiting. Start with `*cursor` = NULL. It
 * returns 0 at the end. */
p2pkv_member p2pkv_next_due(struct p2pkv_logs *logs, void **cursor);
/* Fills `batch` with log entries not yet sent to the member `to`, and marks them as sent. Returns
 * false if there are none. `source` is MessagePack that tells the member how to pull values from
 * this node's arena: through its shared-memory file, or by RDMA. If it is empty, the values are
 * sent as payload. */
bool p2pkv_next_batch(struct p2pkv_logs *logs, p2pkv_member to, struct iovec source,
                      enum p2pkv_batching which, struct p2pkv_batch *batch, uint64_t now);
/* Processes a backup's acknowledgements, the body of a REPLICATED. Returns false if that is
 * malformed, in which case the acknowledgements before the malformed part have taken effect. */
bool p2pkv_take_acks(struct p2pkv_logs *logs, p2pkv_member from, struct iovec body, uint64_t now);
/* Records that a batch got no response, so all that `to` has not acknowledged is sent again. */
void p2pkv_not_delivered(struct p2pkv_logs *logs, p2pkv_member to);
/* Sends the bucket's unacknowledged log entries again to each backup that has had a response
 * outstanding since `sent_until` or earlier. */
void p2pkv_resend(struct p2pkv_logs *logs, uint32_t bucket, uint64_t sent_until);

/* -- receiving, as backup */

/* Returns true if this replica's value for the key may be stale: an uncommitted entry changes the
 * value or its expiry, and the primary may already have committed that entry. It always returns
 * true while the log is not synchronized with any primary, as on a learner. */
bool p2pkv_is_in_flight(struct p2pkv_logs *logs, const struct p2pkv_key *key);

/* An *arrival* is a parsed REPLICATE message (a batch of log entries) on a backup. It points into
 * the message's body, which must stay valid until `p2pkv_arrival_stage` has been called. */
struct p2pkv_arrival {
    p2pkv_member from;
    /* This MessagePack names the sender's arena. It is empty if no value is to be copied from
     * there. */
    struct iovec source;
    /* The batch has a single large value, which was sent ahead in pieces. The caller sets its
     * `ref`. */
    bool staged;
    bool by_rdma; /* The backup is to read the batch's values from the primary's arena by RDMA. */
    uint64_t payload_bytes;
    size_t count, prepare_count;
    struct p2pkv_arriving {
        /* This is the object that the backup has allocated for the value, and holds a reference to.
         * It is 0 if the bytes are not wanted. */
        p2pkv_ref ref;
        uint64_t offset, size, checksum;
        /* These are the value's offset and version in the primary's arena. The offset is 0 if its
         * bytes come with the message. */
        uint64_t source_offset, version;
        bool corrupt;
    } *values;
    struct prepare *prepares;
};

#define P2PKV_EACH_VALUE(v, of) \
    for (struct p2pkv_arriving *v = (of)->values; v < (of)->values + (of)->count; v++)

/* Parses the body of a REPLICATE. Returns NULL if that is malformed, or if there is no memory. */
struct p2pkv_arrival *p2pkv_arrival_read(p2pkv_member from, struct iovec body);
/* Allocates memory for the batch's values, skipping entries that are duplicates or would leave a
 * gap in their log. Returns false if an allocation stalled, which means that memory will be
 * available shortly. */
bool p2pkv_arrival_stage(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival, uint64_t now);
/* Reads the values that are in the sender's arena by RDMA. It needs no lock. Returns 0, or an error
 * of `p2pkv_rdma_pull`. */
int p2pkv_arrival_pull_by_rdma(const struct p2pkv_arrival *arrival, uintptr_t arena,
                               p2pkv_route *route, const p2pkv_rdma_limits *limits);
/* Appends a batch's entries to a backup's logs, and their acknowledgements to `answer`. All values
 * must have arrived. */
void p2pkv_arrival_accept(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival,
                          struct p2pkv_packer *answer);
/* Frees a batch that a backup has received, and those of its values that no log has accepted. */
void p2pkv_arrival_end(struct p2pkv_logs *logs, struct p2pkv_arrival *arrival);

#endif
