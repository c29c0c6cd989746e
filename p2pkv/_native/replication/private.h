#ifndef P2PKV_REPLICATION_PRIVATE_H
#define P2PKV_REPLICATION_PRIVATE_H

/* The files of the replication log share these declarations. */

#include "replication.h"

enum {
    /* These flags of an object are sent to its copies. */
    COPIED = P2PKV_WRITE_ONCE | P2PKV_SOFT_PIN | P2PKV_HARD_PIN | P2PKV_BATCH | P2PKV_COSTLY,
    /* This flag marks an EVICT that was a PUT, on a node that had no memory for the value. */
    NO_MEMORY = 8,
    /* A backup's log holds at most this many uncommitted entries. */
    LOG_ENTRIES_MAX = 16384,
    /* Each log finds its entries by key through this many hash chains. */
    CHAINS = 32,
    /* The table `written` in `struct p2pkv_logs` has this many slots. */
    WRITTEN_PLACES = 1 << 16,
    /* A millisecond has this many nanoseconds. */
    MILLISECOND = 1000000
};

/* These are the tags of the events in replication_log.py, which explains them. */
enum event { FINISHED, LOST, PINNED, NOTED, DRAINED, TRACED };

struct entry {
    struct p2pkv_op op;
    /* `origin` is the epoch that first proposed the entry. With `seq` it names the entry for
     * ever. */
    uint64_t seq, origin;
    uint64_t earlier; /* This is the `seq` of the previous entry in the key's chain. */
    uint64_t without; /* This has the bits of the followers that had no memory for the value. */
    /* This node has applied the operation already. It is a pin, or a value that is sent again. */
    bool done;
    /* The entry holds this reference until it ends. It is to a value that is sent again, or to the
     * value of our EXPIRE. */
    p2pkv_ref held;
    struct p2pkv_result *waiting;
    struct entry *next; /* This links entries that are not in a log yet. */
    uint8_t bytes[];
};

struct follower {
    struct p2pkv_follower_terms terms;
    struct log *log;
    struct peer *peer;
    struct follower *next, *next_due;
    bool due;
    uint64_t bit;
    /* These are the last entries that were acknowledged, that count as sent, and that were ever
     * sent. A resend lowers `sent`, but not `tried`. */
    uint64_t acked, sent, tried;
    uint64_t staging; /* The value of this entry is being sent in pieces. */
    uint64_t owing_since, progress_at;
};

/* A peer is a member that follows this node in some buckets. */
struct peer {
    p2pkv_member member;
    uint64_t buckets;
    /* This queue has the peer's followers with entries to be sent, oldest first. */
    struct follower *due, **due_end;
    struct peer *next;
};

/* The entries after `applied`, up to `last`, are prepared. A committed entry is applied to the
 * store, and leaves the log. */
struct log {
    struct p2pkv_terms terms;
    uint32_t bucket;
    uint64_t applied, last;
    struct entry **ring;
    uint64_t capacity; /* The ring's capacity is a power of two. */
    struct follower *followers;
    /* No later entry is a DELETE_RANGE, or has the flag NO_MEMORY, respectively. */
    uint64_t last_range, last_no_memory;
    /* This is the last delete of a key or a range that this node has proposed. */
    uint64_t last_delete;
    /* These evictions wait to be proposed until the log takes writes. */
    struct entry *evictions;
    /* Each chain begins with the newest entry for its key hashes. */
    uint64_t chains[CHAINS];
};

struct prepare {
    uint64_t bucket, epoch, commit;
    struct entry *entries;
    size_t first_value;
    uint64_t from; /* This is the first entry that was staged, or 0 if none was. */
};

struct p2pkv_logs {
    struct p2pkv_log_options options;
    struct p2pkv_store *store;
    struct peer *peers;
    struct p2pkv_outcome *finished, **finished_end;
    struct p2pkv_items events;
    bool urgent;
    struct {
        uint64_t batches, batches_lost, operations, value_bytes, pulled_bytes, rdma_bytes, tcp_bytes;
    } counters;
    /* `written` says by key hash what clients may have written to the bucket of `compared` since
     * its last COMPARE. A value that another copy had then must not overwrite such a write. */
    const struct log *compared;
    bool written[WRITTEN_PLACES];
    struct log logs[];
};

typedef struct p2pkv_logs Logs;

static inline uint64_t least(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

static inline uint64_t most(uint64_t a, uint64_t b) {
    return a > b ? a : b;
}

static inline struct log *log_of(Logs *logs, uint64_t bucket) {
    return bucket < logs->options.buckets ? &logs->logs[bucket] : NULL;
}

static inline struct entry *entry_at(const struct log *log, uint64_t seq) {
    return log->applied < seq && seq <= log->last ? log->ring[seq & (log->capacity - 1)] : NULL;
}

static inline uint64_t *chain_of(struct log *log, const struct p2pkv_key *key) {
    return &log->chains[p2pkv_chain_hash(key) % CHAINS];
}

/* Returns the entry's stamp, which is the same on all copies. See digests.py. */
static inline uint64_t stamp_of(const struct entry *entry) {
    return p2pkv_stamp(entry->origin, entry->seq);
}

static inline struct p2pkv_range range_of(const struct p2pkv_op *op) {
    return (struct p2pkv_range){op->key.bucket, op->key.bytes, op->extra, op->key.length,
                                op->extra_length};
}

static inline struct p2pkv_packer *event(Logs *logs, enum event kind, size_t fields) {
    logs->events.count++;
    p2pkv_add_array(&logs->events.packed, 1 + fields);
    p2pkv_add_uint(&logs->events.packed, kind);
    return &logs->events.packed;
}

/* -- messages.c */

void add_op(struct p2pkv_packer *out, const struct p2pkv_op *op);
void add_ack(struct p2pkv_packer *out, const struct log *log);
struct ack {
    uint64_t bucket, epoch, last;
    struct p2pkv_sync_session session;
    size_t dropped_count;
    struct p2pkv_unpacker dropped;
};
struct ack read_ack(struct p2pkv_unpacker *in);
void arrival_free(struct p2pkv_arrival *arrival);

/* -- apply.c */

void apply(Logs *logs, struct log *log, const struct entry *entry, uint64_t now);

/* -- log.c */

struct entry *entry_new(const struct p2pkv_op *op);
void entries_free(struct entry *first);
/* Appends the entry and sets its `seq`. Returns false if there is no memory. */
bool log_append(struct log *log, struct entry *entry);
void log_commit(Logs *logs, struct log *log, uint64_t end, uint64_t now);
void log_truncate(Logs *logs, struct log *log, uint64_t last);
void add_entry(struct p2pkv_packer *out, const struct entry *entry);
void result_set(struct p2pkv_result *result, enum p2pkv_status status, uint8_t copies);

/* -- ack_set.c */

struct peer *peer_of(Logs *logs, p2pkv_member member);
struct follower *follower_of(const struct log *log, p2pkv_member member);
void follower_remove(Logs *logs, struct follower **link);
void follower_wake(struct follower *follower);
/* Returns the number of in-sync members, including this node, but without the followers that have
 * these bits. */
uint8_t copies_without(const struct log *log, uint64_t bits);
/* Commits the entries that the whole ack set has acknowledged. */
void advance(Logs *logs, struct log *log, uint64_t now);

/* -- writes.c */

void note_lost(Logs *logs, const struct p2pkv_key *key, uint64_t stamp, uint64_t checksum);
/* Passes on what the store has lost. A primary's evictions go to its log, and all other losses
 * become events. */
void collect_losses(Logs *logs);
/* Queues an eviction of the key for the other copies. `propose_evictions` adds it to the log. */
void queue_eviction(struct log *log, const struct p2pkv_key *key);
void propose_evictions(Logs *logs, struct log *log);

#endif
