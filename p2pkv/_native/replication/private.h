#ifndef P2PKV_REPLICATION_PRIVATE_H
#define P2PKV_REPLICATION_PRIVATE_H

/* Internal declarations of the replication log. */

#include "replication.h"

enum {
    /* These flags of a value are replicated to its backups. */
    COPIED = P2PKV_WRITE_ONCE | P2PKV_SOFT_PIN | P2PKV_HARD_PIN | P2PKV_BATCH | P2PKV_COSTLY,
    /* This flag marks a PUT that a backup has logged as an EVICT, because it had no memory for the
     * value. */
    NO_MEMORY = 8,
    /* A backup's log holds at most this many uncommitted entries. */
    LOG_ENTRIES_MAX = 16384,
    /* Each log finds its entries by key through this many hash chains. */
    CHAINS = 32,
    /* The table of key hashes that were written since a bucket's copies were last compared has this
     * many slots. */
    WRITTEN_PLACES = 1 << 16,
    MILLISECOND = 1000000
};

/* The logs report these kinds of events to Python. replication_log.py explains each, and has the
 * same numbers. */
enum event { FINISHED, LOST, PINNED, NOTED, DRAINED, TRACED };

struct entry {
    struct p2pkv_op op;
    /* `seq` is the entry's sequence number, and `origin` the epoch in which it was first proposed.
     * Together they identify the entry uniquely, even across failovers. */
    uint64_t seq, origin;
    /* This is the sequence number of the previous log entry in the same hash chain. */
    uint64_t earlier;
    uint64_t without; /* This has a bit for each backup that had no memory for the entry's value. */
    /* The operation has already taken effect on the primary, before its commit. This is the case
     * for PIN, UNPIN, and a repair that resends a committed value. */
    bool done;
    /* A reference that keeps a value from being evicted until this entry leaves the log. It is held
     * by repairs that resend the value. */
    p2pkv_ref held;
    struct p2pkv_result *waiting;
    struct entry *next; /* This links log entries that are not in a log yet. */
    uint8_t bytes[];
};

struct follower {
    struct p2pkv_follower_terms terms;
    struct log *log;
    struct peer *peer;
    struct follower *next, *next_due;
    bool due;
    uint64_t bit;
    /* Sequence numbers: `acked` is the last entry that the backup has acknowledged, `sent` is the
     * send cursor, and `tried` is the highest entry ever sent. A retransmission rewinds `sent`, but
     * not `tried`. */
    uint64_t acked, sent, tried;
    /* The value of the log entry with this number is too large for a message, and is being sent in
     * pieces. */
    uint64_t staging;
    uint64_t owing_since, progress_at;
};

/* A peer is a member that is this node's backup or learner in some buckets. */
struct peer {
    p2pkv_member member;
    uint64_t buckets;
    /* This queue has the buckets whose log entries wait to be sent to the peer, oldest first. */
    struct follower *due, **due_end;
    struct peer *next;
    size_t number; /* This is scratch space, for the peer's place in a list of results. */
};

/* One bucket's replication log. It holds only the prepared (uncommitted) entries, with sequence
 * numbers `applied` + 1 to `last`. A committed entry is applied to the store and removed. */
struct log {
    struct p2pkv_terms terms;
    uint32_t bucket;
    uint64_t applied, last;
    struct entry **ring;
    /* The log's circular array has space for this many entries, a power of two. */
    uint64_t capacity;
    struct follower *followers;
    /* Upper bounds on the sequence numbers of DELETE_RANGE entries and of entries with the
     * NO_MEMORY flag. They shorten the searches for such entries. */
    uint64_t last_range, last_no_memory;
    /* This is the sequence number of the last delete of a key or a range that this node has
     * proposed. */
    uint64_t last_delete;
    /* The primary's evictions that have yet to be appended to the log. They wait here while the log
     * rejects writes. */
    struct entry *evictions;
    /* A hash table of the entries by key. Each slot has the sequence number of its newest entry,
     * and `earlier` links to the older ones. */
    uint64_t chains[CHAINS];
};

struct prepare {
    uint64_t bucket, epoch, commit;
    struct entry *entries;
    size_t first_value;
    /* The backup accepts the received entries from this sequence number on, or none if it is 0. */
    uint64_t from;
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
    /* `compared` is the log with the latest COMPARE entry (anti-entropy). `written` flags, by key
     * hash, the keys of its bucket that clients may have written since. A repair must not restore
     * such a key from another replica, because that value may predate the write. */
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

/* Returns a log entry's stamp, the number that identifies its write on all copies. See
 * digests.py. */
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
/* Appends the entry to the log, and gives it the next sequence number. Returns false if there is no
 * memory. */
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
/* Returns the number of in-sync members, including this node, but without the backups in the mask
 * `bits`. */
uint8_t copies_without(const struct log *log, uint64_t bits);
/* Commits the entries that the whole ack set has acknowledged. */
void advance(Logs *logs, struct log *log, uint64_t now);

/* -- writes.c */

void note_lost(Logs *logs, const struct p2pkv_key *key, uint64_t stamp, uint64_t checksum);
/* Passes on the values that the store has evicted or found corrupt. A primary's evictions go to its
 * log, and all other losses are reported to Python. */
void collect_losses(Logs *logs);
/* Queues an eviction of the key for the other copies. `propose_evictions` adds it to the log. */
void queue_eviction(struct log *log, const struct p2pkv_key *key);
void propose_evictions(Logs *logs, struct log *log);

#endif
