#ifndef P2PKV_REPLICATION_PRIVATE_H
#define P2PKV_REPLICATION_PRIVATE_H

/* What the files of the log share. */

#include "replication.h"

enum {
    /* flags that travel */
    COPIED = P2PKV_WRITE_ONCE | P2PKV_SOFT_PIN | P2PKV_HARD_PIN | P2PKV_BATCH | P2PKV_COSTLY,
    NO_ROOM = 8, /* an EVICT that was a PUT, on a node that had no room for the value */
    LOG_ENTRIES_MAX = 16384,
    CHAINS = 32,
    WRITTEN_PLACES = 1 << 16,
    MILLISECOND = 1000000
};

enum event { FINISHED, LOST, PINNED, NOTED, DRAINED, TRACED };

struct entry {
    struct p2pkv_op op;
    uint64_t seq, origin; /* the epoch that proposed it first; both name it for ever */
    uint64_t earlier;     /* the entry before it in its key's chain */
    uint64_t without;     /* bits of the followers that had no room for it */
    bool done;            /* this node has carried it out before: a pin, or a value sent again */
    p2pkv_ref held;       /* until the entry ends: a value sent again, or that of our EXPIRE */
    struct p2pkv_result *waiting;
    struct entry *next; /* until it is in a log */
    uint8_t bytes[];
};

struct follower {
    struct p2pkv_follower_terms terms;
    struct log *log;
    struct peer *peer;
    struct follower *next, *next_due;
    bool due;
    uint64_t bit;
    uint64_t acked, sent, tried; /* `tried`: ever sent, whether or not it must be sent again */
    uint64_t staging;            /* the entry whose value goes in pieces */
    uint64_t owing_since, progress_at;
};

/* A member that follows in some buckets. */
struct peer {
    p2pkv_member member;
    uint64_t buckets;
    struct follower *due, **due_end; /* where it has something to be sent, oldest first */
    struct peer *next;
};

/* The entries behind `applied` are prepared. What is committed is carried out, and leaves. */
struct log {
    struct p2pkv_terms terms;
    uint32_t bucket;
    uint64_t applied, last;
    struct entry **ring;
    uint64_t capacity; /* a power of two */
    struct follower *followers;
    uint64_t last_range, last_no_room; /* no entry behind these is of that kind */
    uint64_t last_delete;              /* of a key or a range, that this node has proposed */
    struct entry *untold;              /* evictions that wait until the log takes writes */
    uint64_t chains[CHAINS];           /* by key hash, the newest entry */
};

struct prepare {
    uint64_t bucket, epoch, commit;
    struct entry *entries;
    size_t first_value;
    uint64_t from; /* the first entry that was staged; 0: none */
};

struct p2pkv_logs {
    struct p2pkv_log_options options;
    struct p2pkv_store *store;
    struct peer *peers;
    struct p2pkv_outcome *finished, **finished_end;
    struct p2pkv_items events;
    bool urgent;
    struct {
        uint64_t batches, batches_lost, operations, value_bytes, pulled_bytes;
    } counters;
    /* By key hash, what clients may have written since the last COMPARE, in its bucket. A value
     * that another copy had then must not come back over such a write. */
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

/* The same on all copies: digests.py. */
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
/* False: there is no memory. */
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
/* Members in sync, this node too, but for the followers with these bits. */
uint8_t copies_without(const struct log *log, uint64_t bits);
/* Commits what the whole ack set has. */
void advance(Logs *logs, struct log *log, uint64_t now);

/* -- writes.c */

void note_lost(Logs *logs, const struct p2pkv_key *key, uint64_t stamp, uint64_t checksum);
/* Passes on what the store has lost: evictions of a primary to its log, the rest as events. */
void collect_losses(Logs *logs);
/* The other copies are to give the key up, once `tell_evictions` is called. */
void note_untold(struct log *log, const struct p2pkv_key *key);
void tell_evictions(Logs *logs, struct log *log);

#endif
