#ifndef P2PKV_STORE_PRIVATE_H
#define P2PKV_STORE_PRIVATE_H

/* Internal declarations of the store. From the lowest layer up, the files are table.c (entry ids,
 * keys, hash chains), extents.c, expiry.c, order.c, stack.c, miss_ratio_curve.c, objects.c (adding
 * and removing objects), soft_pins.c, compaction.c, eviction.c, reclaim.c, put.c, hot.c, uses.c,
 * touch.c and pieces.c. The disk tier adds write_queues.c, tier.c, writer.c and loads.c, and
 * restarts add dormant.c, tombstones.c and inventory.c. Tenants add shares.c, which is layered below
 * objects.c, and erasing.c. pruning.c and totals.c only read, and are above them all.
 *
 * The *arena* is the memory that holds the values. It is partitioned into contiguous ranges, called
 * *extents*. Every extent, free or not, has an `id`, which selects both its entry in the index
 * (shared with clients) and its `struct record` (private to the node). Id 0 means none. */

#include <pthread.h>

#include "disk/disk_api.h"
#include "stack.h"
#include "store.h"

enum state { UNUSED, FREE, RESERVED, ALLOCATED, SEALED, COMMITTED, RETIRED };

enum link {
    /* This link joins an object to its eviction ring, or a free extent to others of its size. */
    QUEUE,
    /* This link joins an object to a list of its bucket or, once sorted, to its children in the
     * bucket's tree. */
    ORDER,
    PLACE /* This link joins an extent of memory to its neighbours in the arena. */
};
enum { BEFORE, AFTER };
enum { MILLISECOND = 1000000, SECOND = 1000000000, MILLION = 1000000 };
/* These flags of objects are private to the store. They extend those of store.h. */
enum {
    LOADED = 512,    /* The value is a copy of a block on disk. */
    ADMITTED = 1024, /* The value is to be written to the disk. */
    /* The value is dormant: no lookup finds it until it is known to be current (dormant.c). */
    DORMANT = 2048,
    /* The object is in its bucket's tree of sorted keys, and not in the unsorted list. */
    SORTED = 4096
};
/* A value with either of these pins is never evicted. */
enum { HARD = P2PKV_HARD_PIN | P2PKV_CLIENT_PIN };
enum {
    BINS = 640, /* The arena's free extents are sorted by size into this many bins. */
    /* A long loop yields the store's lock after this many steps. */
    STEPS_PER_YIELD = 64
};
/* An uncommitted allocation counts as stuck after this many seconds without progress, since its
 * client may be stopped. A put that needs that memory then fails, instead of waiting for it. */
enum { STUCK_S = 2 };

/* Reference counts saturate at this value, and are then never decremented. That leaks one value,
 * whereas an overflow would free the value while it is being read. */
enum { REFCOUNT_MAX = (1 << 20) - 1 };

struct __attribute__((packed, aligned(4))) record {
    /* The stamp identifies the write that made the value. A reservation keeps its tenant's number
     * here instead. */
    uint64_t stamp;
    uint32_t links[3][2];
    uint32_t generation;
    /* `refcount` counts the references that keep the value from being moved or freed. The other
     * fields are:
     *
     * - `quarter` is the value's logical timestamp for eviction: the `quarter` clock of its
     *   tenant's account, modulo 32, when the value was committed or last refreshed.
     * - `of_directory` is set for a directory entry, which tells engines where blocks are stored.
     * - `of_prompt` is set for a block that a backlogged disk admits only with its whole prompt,
     *   and `taken` while such a block is admitted and waits to be written.
     * - `awaited` is set from the value's prefetch from disk until it is first read (loads.c).
     * - `redundant` is set for a block that its engine still caches (touch.c).
     *   `redundant_when_written` is set instead while the block has yet to be written to disk.
     * - `recomputed` keeps the put's flag P2PKV_RECOMPUTED until the commit. */
    uint32_t refcount : 20, quarter : 5, of_directory : 1, of_prompt : 1, taken : 1, awaited : 1;
    uint32_t redundant : 1, redundant_when_written : 1, recomputed : 1;
    /* This is the second (`p2pkv_second`) in which the value was committed or, until then,
     * its transfer last made progress. */
    uint16_t written;
    uint16_t flags : 13, state : 3;
};

/* Each class of values has its own eviction ring (a CLOCK queue): hot copies, values of batch jobs,
 * directory entries, redundant blocks (which an engine still caches), ordinary values and
 * soft-pinned values. Eviction uses the first non-empty ring in this order. However, the first
 * three rings each have a memory allowance, and are skipped while they are within it. */
enum ring { HOT_RING, BATCH_RING, DIRECTORY_RING, REDUNDANT_RING, MAIN_RING, SOFT_RING, RINGS };

struct list {
    uint32_t first, last, count;
};

/* Allocates ids for index entries, or for the cells that hold long keys. Ids below `used` have been
 * allocated at least once, and ids below `backed` are backed by physical pages. `returned` is the
 * head of the free list, and `spare` counts the available ids. */
struct pool {
    uint32_t used, backed, returned, spare;
};

/* This counts a bucket's load: its reads, puts and evictions. objects.Carried explains the
 * fields. */
struct carried {
    uint64_t reads, read_bytes, puts, put_bytes, evicted_bytes, placed_bytes;
};

/* The store's random sample of recently read values has at most this many. */
enum { READS_SAMPLED = 512 };

/* This is a uniform random sample (a reservoir) of the values that were read since Python last
 * fetched it. */
struct read_sample {
    uint64_t reads, chance;
    p2pkv_ref refs[READS_SAMPLED];
};

struct tombstones {
    /* The bucket's tombstones cover all changes from the start of this epoch on. 0 means that they
     * are incomplete. */
    uint64_t since;
    /* This Bloom filter has the bucket's deleted or changed keys. It is NULL while there are
     * none. */
    uint8_t *bits;
};

/* The bytes that one tenant's committed values take in one bucket. objects.BucketUsage explains the
 * fields. */
struct usage {
    uint64_t memory, metadata, pinned;
};

struct bucket {
    bool open, deleting, watched;
    /* The number of `p2pkv_announce_close` calls still awaiting their `p2pkv_close_bucket`. */
    uint32_t closing;
    uint64_t alone; /* This is the epoch in which this node has the bucket's only copy, or 0. */
    struct list allocated, unsorted;
    /* A move has yet to list the unsorted keys from `next` to `last`. It has lost its place if
     * they were reordered. */
    struct {
        uint32_t next, last;
        bool is_lost;
    } listing;
    /* This list of dormant values is all that remains of a bucket once it is closed and emptied. */
    struct list dormant;
    struct tombstones tombstones;
    uint32_t tree;
    /* A counting Bloom filter of the first path components of the keys in the tree (order.c). */
    uint8_t components[64];
    uint64_t objects, value_bytes, digest;
    uint64_t hard_pins; /* This many of the objects have a hard pin or a client's pin. */
    struct usage usage; /* This is the usage of slot 0. See `usage_in`. */
    struct carried carried;
    /* These keys have changed since Python last fetched them. They are recorded only while it
     * watches the bucket. */
    struct p2pkv_items changes;
};

/* These gauges describe the store now. objects.StoreStats carries them to Python. */
struct metrics {
    uint64_t buckets, objects, allocated, value_bytes;
    uint64_t evictable_bytes, free_bytes, free_extents, retired, retired_bytes, reserved_bytes;
    uint64_t hard_pinned, hard_pinned_bytes, metadata_bytes, timed, batch_bytes;
    uint64_t redundant_bytes;
    uint64_t dormant, dormant_bytes;
};

/* Lists what the store counts from its start. Each name becomes a field of `struct counters`, and
 * reaches the field of the same name in objects.Counters. */
#define STORE_COUNTERS(X)                                                \
    X(hits) X(misses) X(puts) X(put_bytes) X(aborts) X(moved_bytes)      \
    X(refused_memory) X(refused_quota) X(refused_size)                   \
    X(redundant_evicted_bytes) X(out_of_order_evictions)                 \
    X(softened_pins) X(softened_evictions)

struct counters {
#define X(name) uint64_t name;
    STORE_COUNTERS(X)
#undef X
};

enum {
    /* A histogram of the ages at which values left the store has this many bins. */
    AGES = 22,
    /* The table that remembers when and why keys left the store has this many slots. */
    DEPARTURES = 1 << 16,
    /* The store remembers the hashes of this many recently removed keys. */
    REMOVALS = P2PKV_REMOVALS
};

/* This counts the objects that have left the store, by reason. `ages[reason][i]` counts those that
 * were younger than 2^i seconds and fit no earlier bin. */
struct lost {
    uint64_t objects[P2PKV_REASONS], bytes[P2PKV_REASONS], seconds[P2PKV_REASONS];
    uint64_t ages[P2PKV_REASONS][AGES];
};

/* The disk does not record when a value was written. */
#define UNKNOWN_SECOND UINT32_MAX

/* This records when and why a key left the store. A later key with the same slot in a small hash
 * table replaces it. Times are in seconds. */
struct departure {
    uint32_t hash, written, left; /* `written` may be UNKNOWN_SECOND. */
    /* The tenant's slot is compared too, since one tenant could craft a key whose hash collides
     * with another tenant's key. */
    uint16_t reason, tenant;
};

/* These two numbers set the resolution and the reach of the miss-ratio curve, as in
 * miss_ratio_curve.py. */
enum {
    /* One step on the miss-ratio curve's memory axis is 1/CURVE_PRESENT of the node's memory. */
    CURVE_PRESENT = 16,
    /* The miss-ratio curve extends to this many steps, four times the node's memory. */
    CURVE_STEPS = 4 * CURVE_PRESENT
};

/* Exponentially decaying counts of requested bytes, for the miss-ratio curve. `read` and `loaded`
 * (from disk) are exact, and the other fields are estimated from a sample of keys. */
struct demand {
    double read, loaded, put, sampled, squares;
    /* Histograms of the bytes read and put under previously used keys, by reuse distance. The
     * requests in bin `i` would hit only with more than `i` steps of memory (see CURVE_PRESENT). */
    double reads[CURVE_STEPS + 1], puts[CURVE_STEPS + 1];
};

struct curve {
    /* `read_here` counts the bytes read through the node. `read_before` is the total of all
     * readers, including those of shared memory, at the miss-ratio curve's last update. */
    uint64_t read_here, read_before;
    /* `uses` counts how often the keys that the miss-ratio curve samples were used in `second`. */
    uint64_t second, uses;
    /* The miss-ratio curve has processed this many of the reads that clients noted in the index. */
    uint32_t taken;
    uint32_t batch;
    uint64_t batch_at;
    double batch_bytes;
    struct demand demand;
    struct stack stack;
};

/* A FIFO queue of objects to write to disk. It holds no references, so a queued object may be
 * evicted or deleted before its turn. */
struct write_queue {
    /* This circular array of values that wait for the disk is allocated when the first is
     * queued. */
    p2pkv_ref *refs;
    uint32_t first, count;
    /* The first value of the queue waits because the disk's write budget is used up. */
    bool over_budget;
    /* The values that wait for the disk have about this many bytes. */
    uint64_t bytes;
    /* If not 0, the queue counts as backlogged at least until this time. */
    uint64_t behind_until;
    /* The time at which a backlogged queue was last seen to have work. */
    uint64_t busy_at;
    /* `debt` counts the bytes that were written but not yet charged to the daily write budget. They
     * are charged `instalment` bytes at a time, which is the size of the last block written. */
    uint64_t debt, instalment;
};

/* Each tenant has one queue for single values, one for the blocks of prompts, and one that keeps its
 * hard-pinned values on disk however long the others are. */
enum { OF_VALUES, OF_PROMPTS, OF_PINS, QUEUE_KINDS };

struct tier {
    uint64_t waiting_load_bytes; /* Gets wait for this many bytes whose loads have not begun. */
    struct p2pkv_disk *disk; /* This is the store's disk, or NULL if it has none. */
    struct p2pkv_tier_options options;
    /* These count the values on their way to and from the disk. objects.TierCounts explains
     * each. */
    struct tier_counts {
        uint64_t queued, taken, over_budget, skipped, loaded, loaded_bytes;
        uint64_t recomputed, recomputed_bytes;
    } counts;
    /* Each tenant has its own disk write queues, so that a burst from one tenant does not block the
     * others. The queues are served round robin. */
    struct write_queue queues[P2PKV_TENANT_SLOTS * QUEUE_KINDS];
    /* The queue with this number was the last to use the disk's budget. */
    uint32_t last_turn;
    /* This is the sum of the queues' debts to the daily budget. */
    uint64_t debt;
    /* A bucket transfer is allocating memory, so evicted values are written whatever the admission
     * policy and the write budgets say. */
    bool keeps_evicted;
    /* The node drains, so it rewrites no hard-pinned value at the cost of a block that has yet to
     * move. */
    bool is_draining;
    /* Until this time, the queues leave the disk to a bucket transfer. */
    uint64_t paused_until;
    uint16_t *ghosts;
    uint32_t swept;
    /* Transfers to and from the disk hold this many references to values, which will be released
     * shortly. */
    uint64_t refcount;
    /* This is true while the thread that writes values to the disk is to keep running. */
    bool writing;
    pthread_t writer;
    pthread_cond_t wake;
};

/* Tenants have shares of two resources, the arena's memory and the index's metadata. Both are
 * counted in bytes. */
enum resource { MEMORY, METADATA, RESOURCES };

/* This is the maximum share of a tenant that may use everything. */
static const uint64_t NO_LIMIT = 1ull << 56;

/* An account has the eviction rings, shares and usage of one tenant, or of the holders of the
 * cluster's key. */
struct account {
    struct list rings[RINGS];
    /* The insertion cursor of `place_as_old`, which inserts the values of a moved bucket between
     * the old and the young values of the main eviction ring. Its search resumes after this value,
     * or at the ring's head if this is 0. */
    uint32_t last_old;
    /* This many of the tenant's values are allocated and not committed yet. */
    uint32_t allocated;
    uint16_t allocated_at; /* The latest `written` of the tenant's allocations. */
    bool known;            /* The store has received this tenant's shares. */
    /* A tenant that has been removed had this account, so some keys in it may have to be erased. */
    bool has_removed;
    /* `used` counts the bytes of the tenant's values and reservations, and `pinned` those of its
     * hard pins. */
    uint64_t used[RESOURCES], pinned[RESOURCES];
    /* This many bytes of the tenant's hard pins belong to dormant values. */
    uint64_t dormant_pinned[RESOURCES];
    /* These are the tenant's guaranteed and maximum share, in bytes. */
    uint64_t least[RESOURCES], most[RESOURCES];
    uint64_t batch_bytes, reserved_bytes;
    /* The memory and metadata bytes used by the tenant's directory entries. */
    uint64_t directory[RESOURCES];
    /* The logical clock that measures the age of values for eviction. `quarter` ticks whenever puts
     * have added 25 % of the tenant's memory, and `quarter_bytes` counts the bytes put since the
     * last tick. */
    uint64_t quarter, quarter_bytes;
    /* The moving average of compute time per byte, in microseconds, over the tenant's puts that
     * specified a cost. */
    double usual_cost;
    struct account_counters {
        uint64_t hits, misses, evictions, evicted_bytes, refused_memory, refused_quota;
        uint64_t overflow_bytes, redundant_overflow_bytes;
    } counters;
    struct p2pkv_tenant_shares shares;
};

/* This is a set of tenants' accounts, with one bit for each. */
typedef unsigned __int128 Slots;

/* A claim is the memory and metadata that one put or reservation needs, with the tenant's account
 * that pays for them. */
struct claim {
    struct account *account;
    uint64_t bytes[RESOURCES];
};

struct p2pkv_store {
    struct p2pkv_store_options options;
    uint8_t *arena;
    struct p2pkv_index *index;
    struct p2pkv_entry *entries;
    struct record *records;
    /* A min-heap of values by expiry time, and each value's position in it. Pages of `heap_at` use
     * physical memory only if they cover a value with a TTL. */
    uint32_t *heap, *heap_at;
    struct soft_pins {
        /* For each index entry, the expiry time of its soft pin in seconds, or 0 if it has no
         * expiring pin. Only pages with such pins use physical memory, so this array is not
         * included in an object's metadata charge. */
        uint32_t *ends;
        /* `count` is the number of nonzero `ends`, and `swept` is the expiry sweep's cursor. */
        uint32_t count, swept;
        uint32_t softened; /* This many `ends` are SOFTENED. */
    } soft_pins;
    /* For each index entry, the low bits of `version` when its value was last refreshed. They make
     * the ages of different tenants' values comparable, and use no pages without tenants. */
    uint32_t *refreshed;
    /* For each entry of the index, this is the reference bit as it was last reported to the
     * backups. */
    uint16_t *reported;
    /* The sweep that reports reads to the backups looked at this entry of the index last. */
    uint32_t uses_swept;
    struct bucket *buckets;
    /* The usage of all buckets by the tenant in slot 1, then by that in slot 2, and so on. Only the
     * pages of tenants with values use physical memory. */
    struct usage *tenant_usage;
    int fd;
    uint64_t index_at;

    pthread_mutex_t lock;
    _Atomic uint32_t waiting;
    /* Estimates how long the lock's current holder has spent on reclaiming memory, as the bytes
     * that it could have copied in that time. */
    uint64_t work;

    uint64_t usable; /* This many bytes of the arena have pages and may be used. */
    bool growing;
    /* The store allocates nothing more, because it is keeping its memory for the node's next
     * process. */
    bool frozen;
    struct pool numbers, cells;
    struct list places, bins[BINS];
    /* A bit is set for each size class in which the arena has a free extent. */
    uint64_t bitmap[BINS / 64];
    uint64_t version;
    /* Caches a failed search: hard-pinned values fragment the arena so much that eviction cannot
     * free this many contiguous bytes. It is 0 if no such length is known. */
    uint64_t too_long;
    /* The size of the largest put that has paused in `reclaim`. Smaller puts leave this much memory
     * free, or a busy node would refill it as fast as it is freed. Housekeeping resets it, in case
     * that put was abandoned. */
    uint64_t set_aside;
    uint64_t held_by_moves; /* This many references keep values in place while they are sent. */
    /* The state of compaction's allowance (compaction.c). */
    struct {
        uint64_t recent; /* A leaky bucket, which moved bytes fill and stored bytes drain. */
        /* The allowance does not apply for the next `exempt` stored bytes. That accounts for the
         * first `deleted` bytes that were deleted. */
        uint64_t exempt, deleted;
    } moves;
    struct p2pkv_items losses;
    struct metrics metrics;
    struct counters counters;
    struct lost lost;
    struct departure *departures;
    /* A ring buffer of recently removed keys, allocated by the first `p2pkv_add_removals`.
     * `removed` counts all keys ever added to it. */
    struct p2pkv_removal *removals;
    uint64_t removed;
    /* This is the time of the last put or housekeeping, which is exact enough for the ages of
     * values. */
    uint64_t now;
    struct tier tier;
    struct {
        uint64_t bytes; /* The hot copies on this node take this many bytes. */
        uint64_t count; /* This many hot copies on this node are committed. */
        /* These are the sorted hashes of this node's keys that have hot copies elsewhere. */
        uint32_t *leased;
        size_t leased_count;
    } hot;
    struct curve curve;
    struct read_sample read_sample;
    struct {
        uint8_t *prefixes; /* These are the sorted key prefixes of the removed tenants. */
        size_t count;
        /* The index's entries below this number have yet to be searched for values of removed
         * tenants. */
        uint32_t left;
    } erasing;
    bool has_tenants;
    uint32_t slots; /* The tenants' accounts from this number on have never been used. */
    struct account accounts[P2PKV_TENANT_SLOTS];
};

typedef struct p2pkv_store Store;

static inline uint64_t min(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

static inline uint64_t beyond(uint64_t used, uint64_t limit) {
    return used - min(used, limit);
}

static inline p2pkv_ref ref_of(const Store *store, uint32_t id) {
    return id ? (uint64_t)store->records[id].generation << 32 | id : 0;
}

/* Returns the number of the index entry that `ref` names, if the object still exists and its state
 * is from `first` to `last`. Returns 0 otherwise. */
static inline uint32_t id_of(const Store *store, p2pkv_ref ref, enum state first, enum state last) {
    uint32_t id = (uint32_t)ref;
    if (id >= store->numbers.used || ref != ref_of(store, id))
        return 0;
    enum state state = store->records[id].state;
    return first <= state && state <= last ? id : 0;
}

static inline uint64_t length_of(const Store *store, uint32_t id) {
    return p2pkv_extent_bytes(store->entries[id].size);
}

static inline uint32_t beside(const Store *store, uint32_t id, int side) {
    return store->records[id].links[PLACE][side];
}

static inline uint64_t free_length(const Store *store, uint32_t id) {
    return store->records[id].state == FREE ? length_of(store, id) : 0;
}

static inline struct p2pkv_value_header *header_of(const Store *store, uint32_t id) {
    return (struct p2pkv_value_header *)(store->arena + (uint64_t)store->entries[id].offset) - 1;
}

static inline struct bucket *bucket_of(const Store *store, uint32_t id) {
    return &store->buckets[store->entries[id].bucket];
}

/* Returns the number of an object's tenant, from the start of the key that its index entry
 * holds. */
static inline uint32_t slot_of(const Store *store, uint32_t id) {
    return p2pkv_tenant_slot(store->entries[id].key, store->entries[id].key_length);
}

static inline struct usage *usage_in(const Store *store, uint64_t bucket, uint32_t slot) {
    return slot ? &store->tenant_usage[(slot - 1) * store->options.buckets + bucket]
                : &store->buckets[bucket].usage;
}

static inline struct account *account_of(Store *store, uint32_t id) {
    return &store->accounts[slot_of(store, id)];
}

/* Returns the account of the tenant with this number, and includes it in loops over all accounts
 * from now on. */
static inline struct account *account_in(Store *store, uint32_t slot) {
    store->slots = slot < store->slots ? store->slots : slot + 1;
    return &store->accounts[slot];
}

static inline Slots slot_bit(const Store *store, const struct account *account) {
    return (Slots)1 << (account - store->accounts);
}

/* Returns the size of a tenant's part of the memory: its guaranteed share, or its current usage if
 * that is higher. */
static inline uint64_t memory_in(const struct account *account) {
    return account->used[MEMORY] > account->least[MEMORY] ? account->used[MEMORY]
                                                          : account->least[MEMORY];
}

/* Returns how many bytes of memory, or of metadata, an object takes. */
static inline uint64_t cost_of(const Store *store, uint32_t id, enum resource resource) {
    return resource == MEMORY ? length_of(store, id)
                              : (uint64_t)P2PKV_METADATA + store->entries[id].key_length;
}

static inline bool is_open(const Store *store, uint64_t bucket) {
    return bucket < store->options.buckets && store->buckets[bucket].open;
}

/* Returns false for a bucket that is closed or waits to be. Its values may be outdated. */
static inline bool is_readable(const Store *store, uint64_t bucket) {
    return is_open(store, bucket) && !store->buckets[bucket].closing;
}

static inline bool has_expired(const Store *store, uint32_t id, uint64_t now) {
    return store->entries[id].expires_at && store->entries[id].expires_at <= now;
}

static inline struct departure *departure_of(const Store *store, const struct p2pkv_key *key) {
    return &store->departures[(key->hash >> 16) % DEPARTURES];
}

static inline bool is_departure_of(const struct departure *departure, const struct p2pkv_key *key) {
    return departure->hash == p2pkv_chain_hash(key) &&
           departure->tenant == p2pkv_tenant_slot(key->bytes, key->length);
}

/* Returns the memory size on which shares and quotas are based. This is the configured arena size
 * or, if the host could not supply that much, the part that is backed by pages. */
static inline uint64_t memory_of(const Store *store) {
    return store->growing ? store->options.arena_bytes : store->usable;
}

static inline uint64_t whole_of(const Store *store, enum resource resource) {
    return resource == MEMORY ? memory_of(store) : store->options.metadata_bytes;
}

static inline uint64_t part_of(uint64_t whole, uint64_t ppm) {
    return (uint64_t)((unsigned __int128)whole * ppm / MILLION);
}

static inline uint64_t hard_pin_quota(const Store *store) {
    return part_of(memory_of(store), store->options.hard_pin_ppm);
}

/* Returns the part of a resource that hard pins may take through copies (shares.c). The rest keeps
 * the node able to accept puts. */
static inline uint64_t hard_pin_limit(const Store *store, uint64_t whole) {
    const uint64_t least_ppm = MILLION / 4 * 3, ppm = store->options.hard_pin_ppm;
    return part_of(whole, ppm > least_ppm ? ppm : least_ppm);
}

/* Returns the guarantee of which these pins are the `hard_pin_limit`, or a little less. */
static inline uint64_t needed_for_pins(const Store *store, uint64_t pinned) {
    return store->options.hard_pin_ppm > MILLION / 4 * 3 ? pinned : pinned + pinned / 3;
}

/* Returns the object's eviction ring, or RINGS for a hard pin, which is in none. */
static inline enum ring ring_of(const Store *store, uint32_t id) {
    uint32_t flags = store->records[id].flags;
    if (p2pkv_is_hot_copy(store->index, id))
        return HOT_RING;
    if (flags & (HARD | P2PKV_SOFT_PIN))
        return flags & HARD ? RINGS : SOFT_RING;
    if (flags & (P2PKV_BATCH | P2PKV_COLD))
        return BATCH_RING;
    if (store->records[id].of_directory)
        return DIRECTORY_RING;
    return store->records[id].redundant ? REDUNDANT_RING : MAIN_RING;
}

/* Inserts the extent `id` into a list before `next`, or at the end of the list if `next` is 0. */
static inline void list_insert(Store *store, struct list *list, enum link by, uint32_t id,
                               uint32_t next) {
    uint32_t *back = next ? &store->records[next].links[by][BEFORE] : &list->last;
    store->records[id].links[by][BEFORE] = *back;
    store->records[id].links[by][AFTER] = next;
    *(*back ? &store->records[*back].links[by][AFTER] : &list->first) = id;
    *back = id;
    list->count++;
}

static inline void list_remove(Store *store, struct list *list, enum link by, uint32_t id) {
    uint32_t before = store->records[id].links[by][BEFORE];
    uint32_t after = store->records[id].links[by][AFTER];
    *(before ? &store->records[before].links[by][AFTER] : &list->first) = after;
    *(after ? &store->records[after].links[by][BEFORE] : &list->last) = before;
    list->count--;
}

/* -- table.c */

bool table_open(Store *store);
/* Returns true if the index has a free entry, and space for a key of this length. It allocates
 * pages if needed. */
bool table_has_capacity(Store *store, size_t key_length);
uint32_t number_take(Store *store);
void number_return(Store *store, uint32_t id);
void key_write(Store *store, uint32_t id, const struct p2pkv_key *key);
void key_erase(Store *store, uint32_t id);
struct p2pkv_key key_read(const Store *store, uint32_t id, uint8_t bytes[P2PKV_KEY_MAX]);
uint32_t table_find(const Store *store, const struct p2pkv_key *key);
/* Guesses the key's index entry, for CPU prefetching. It follows the hash chain for at most `depth`
 * links and compares only hashes, so the result may belong to another key. */
uint32_t table_guess(const Store *store, const struct p2pkv_key *key, int depth);
/* Replaces the index entry `old` by `new`, atomically for lock-free readers. With `old` = 0 this is
 * an insertion, and with `new` = 0 a removal. */
void table_replace(Store *store, uint32_t old, uint32_t new);
/* The write side of a hash chain's seqlock. Enclose each change to an indexed entry in these two
 * calls, so that concurrent lock-free readers notice it and retry. */
struct p2pkv_chain *change_begin(Store *store, uint32_t id);
void change_end(struct p2pkv_chain *chain);

/* -- extents.c; a hole is a free extent */

/* Returns a free extent other than `except` that has at least `length` bytes, or 0 if it finds
 * none. */
uint32_t hole_for(const Store *store, uint64_t length, uint32_t except);
/* Returns a free extent of the arena whose size is within a sixteenth of the largest, or 0 if there
 * is none. */
uint32_t hole_large(const Store *store);
/* Splits `length` bytes off the start of a free extent or reservation, and returns them as an
 * extent in `state`. A split needs a new index entry, so the caller must have checked
 * `table_has_capacity` unless `length` covers all of `from`. */
uint32_t extent_cut(Store *store, uint32_t from, uint64_t length, enum state state);
/* The same for the end of a free extent, which must be longer than `length`. */
uint32_t extent_cut_end(Store *store, uint32_t hole, uint64_t length, enum state state);
/* Frees an extent of the arena, merges it with free neighbours, and returns the merged extent. */
uint32_t extent_free(Store *store, uint32_t id);

/* -- expiry.c */

void heap_add(Store *store, uint32_t id);
void heap_remove(Store *store, uint32_t id);
/* Returns the object that expires first if it has expired by `now`, and 0 otherwise. */
uint32_t heap_due(const Store *store, uint64_t now);

/* -- soft_pins.c. An `end` is a pin's expiry time. An end or a duration of 0 means permanent. */

/* This end, or duration, marks a soft pin that stands in for a hard pin. Copies and the inventory
 * carry it like any other duration, so earlier versions take the pin as permanent. */
static const uint32_t SOFTENED = UINT32_MAX;

uint32_t soft_pin_end_after(uint32_t seconds, uint64_t now);
uint32_t soft_pin_end(const Store *store, uint32_t id);
/* Returns the seconds until the object's soft pin expires. An overdue pin returns 1, because 0
 * would mean permanent. */
uint32_t soft_pin_seconds(const Store *store, uint32_t id, uint64_t now);
/* Sets the expiry time of the object's soft pin. It stores 0 if the object has no soft pin. */
void soft_pin_set_end(Store *store, uint32_t id, uint32_t end);
/* Removes soft pins whose time is over, and makes softened pins hard again where the limit allows.
 * It looks at no more than `steps` such pins. */
void soft_pins_sweep(Store *store, uint64_t steps, uint64_t now);

/* -- order.c */

void order_remove(Store *store, uint32_t id, const struct p2pkv_key *key);
/* These two list the objects that are unsorted at the beginning, unless they are sorted or removed
 * before their turn. `listing_next` returns 0 at the end. */
void listing_begin(struct bucket *bucket);
uint32_t listing_next(const Store *store, struct bucket *bucket);
/* Returns the bucket's object that is the cheapest to remove, or 0 if it has none. */
uint32_t order_cheapest(const Store *store, const struct bucket *bucket);
/* Returns a number for the first path component of a key or prefix, or 0 if it has none. */
uint64_t order_component(const uint8_t *key, size_t length);
/* Returns false if the bucket's tree has no key with this component. 0 stands for any key. */
bool order_may_have(const struct bucket *bucket, uint64_t component);

/* -- miss_ratio_curve.c */

enum use {
    /* The miss-ratio curve counts a client's read of the value as a hit. */
    USE_READ,
    /* The miss-ratio curve counts a put of a key that was not in memory as a miss. */
    USE_PUT,
    /* A client has put a value that is already there, and the old one stays. */
    USE_PUT_AGAIN,
    /* A replicated or overwritten value takes memory, but the miss-ratio curve counts no request
     * for it. */
    USE_MEMORY,
    /* The value's put was a write-back, so the miss that was counted for it is subtracted again. */
    USE_NO_MISS,
    /* The value leaves the store for a reason that more memory would not change, such as a
     * delete. */
    USE_END
};

void curve_take(Store *store, uint32_t id, enum use use);
/* Brings the miss-ratio curve up to date with the clock and with the reads noted in the index. It
 * yields the lock. */
void curve_update(Store *store, uint64_t now);

static inline void curve_note(Store *store, uint32_t id, enum use use) {
    if (p2pkv_is_sampled(store->index, id))
        curve_take(store, id, use);
}

static inline void curve_read(Store *store, uint32_t id, uint64_t now) {
    store->curve.read_here += store->entries[id].size;
    p2pkv_note_read(store->index, id, now);
}

static inline void curve_leave(Store *store, uint32_t id, enum p2pkv_reason reason) {
    if (reason != P2PKV_EVICTED && reason != P2PKV_OVERWRITTEN)
        curve_note(store, id, USE_END);
}

/* -- loads.c */

/* Returns true if the value was prefetched from disk and has not been read since. Its reference bit
 * is the only evidence of a read through shared memory. So call this before setting or clearing
 * that bit for any other reason, or a read would be invented or missed. */
bool is_awaited(Store *store, uint32_t id);

/* -- shares.c */

/* Computes all tenants' shares in bytes. Call it when the shares or the memory have changed. */
void shares_update(Store *store);
/* Returns true if a tenant stays within its guaranteed share even with the bytes that it claims. */
bool is_within_guarantee(const struct claim *claim);
/* Returns how many bytes the put `claim` may evict from `account`. A put may evict all of its own
 * tenant's values, but only another tenant's usage above its guaranteed share. Hard-pinned values
 * are always excluded. */
uint64_t share_to_give(const Store *store, const struct claim *claim, const struct account *account,
                       enum resource resource);
/* Chooses the tenant to evict from next: the one furthest above its guaranteed share, or else the
 * put's own tenant, unless a borrower has older overflow. Accounts in the set `passed` are skipped.
 * Returns NULL if none is left. */
struct account *share_donor(Store *store, const struct claim *claim, enum resource resource,
                            Slots passed);
/* Returns the other tenants from which this put may evict nothing. */
Slots shares_spared(const Store *store, const struct claim *claim);
/* Returns an upper bound on the memory that a put could get by eviction. It respects hard pins and
 * other tenants' guarantees, but ignores fragmentation and values in use. */
uint64_t shares_obtainable(const Store *store, const struct claim *claim);
/* Returns the most that a tenant can hold hard-pinned through copies, beside the others' pins. */
uint64_t share_pin_limit(const Store *store, const struct account *account, enum resource resource);
/* Returns true if a new hard pin fits into the hard-pin quotas, and counts a rejection otherwise. */
bool quota_allows(Store *store, const struct claim *claim);
/* Returns true if a pin that was already acknowledged can stay hard. With `granted`, the pins of
 * dormant values (dormant.c) are not counted, since they may be stale. They are checked when their
 * values are served again. */
bool limit_allows(const Store *store, const struct claim *claim, bool granted);

static inline struct claim claim_of(Store *store, uint32_t id) {
    return (struct claim){account_of(store, id),
                          {cost_of(store, id, MEMORY), cost_of(store, id, METADATA)}};
}

/* -- erasing.c */

bool erasing_names(const Store *store, const uint8_t prefix[P2PKV_TENANT_PREFIX_BYTES]);

/* Returns true if the key belongs to a tenant that has been removed. */
static inline bool is_erased(const Store *store, const struct account *account, const uint8_t *key) {
    return account->has_removed && erasing_names(store, key);
}

/* Restarts the search for values of removed tenants, over all objects. */
void erasing_begin(Store *store);
/* Overwrites the value and the key of an object that is being freed with zeros. */
void erasing_wipe(Store *store, uint32_t id);

/* -- objects.c. Functions that remove an object return the resulting free extent, or 0 if a
 * reference to the object defers freeing it. */

/* Records a changed key if Python is watching its bucket. An empty key means that any key on disk
 * may have gone. */
void note_change(Store *store, const struct p2pkv_key *key);
/* Charges an object's extent and metadata to its tenant if `sign` is 1, and undoes that if -1. */
void object_charge(Store *store, uint32_t id, int sign);
void object_begin(Store *store, uint32_t id, const struct p2pkv_put *put);
/* Commits an allocated object, which replaces `old` in the index and precedes `parent` in its
 * eviction ring. */
void object_show(Store *store, uint32_t id, const struct p2pkv_key *key, uint32_t old,
                 uint32_t parent, uint64_t now);
/* Inserts a committed object into its eviction ring, and adds its size to the usage counters for
 * that ring or for hard pins. It will be evicted just before `parent` if both are in the same ring.
 * Otherwise it goes to the ring's tail, and is evicted last. */
void object_enter_ring(Store *store, uint32_t id, uint32_t parent);
/* Undoes `object_enter_ring`, so that the object's ring can be changed. */
void object_leave_ring(Store *store, uint32_t id);
void object_set_dormant(Store *store, uint32_t id, bool dormant);
/* Takes an object out of its eviction ring, and frees it as soon as nobody holds a reference to
 * it. */
uint32_t object_discard(Store *store, uint32_t id);
/* These two calls add a committed object to its bucket's keys and totals, and remove it from
 * them. */
void object_enter_bucket(Store *store, uint32_t id, const struct p2pkv_key *key);
void object_leave_bucket(Store *store, uint32_t id, const struct p2pkv_key *key);
/* Prefetches the memory that will be touched when the objects after this one in its list are
 * removed. */
void object_prefetch_next(const Store *store, uint32_t id, enum link by);
uint32_t object_remove(Store *store, uint32_t id, enum p2pkv_reason reason);
/* Removes an evicted or corrupt object like `object_remove`, and records it for
 * `p2pkv_take_losses`, so that replication learns of the loss. An evicted value that is still on
 * disk is not recorded. */
uint32_t object_lose(Store *store, uint32_t id, enum p2pkv_reason reason);
/* Changes the pin flags of an allocated or committed object, without checking any quota. */
void object_set_pins(Store *store, uint32_t id, uint32_t set, uint32_t clear);
/* Demotes an object's hard pin to a soft pin, removes its client pin, and counts that. */
void object_soften(Store *store, uint32_t id);
/* Demotes hard pins to soft pins, and removes client pins, until all tenants are within their
 * hard-pin limits. Returns the number of objects changed. It yields the lock. */
uint64_t objects_soften_pins(Store *store);

/* -- dormant.c */

/* Makes a committed object dormant. It must be in its eviction ring, but not in the index or its
 * bucket. */
void dormant_enter(Store *store, uint32_t id, const struct p2pkv_key *key);
/* Makes an object of a closed bucket dormant. */
void dormant_hide(Store *store, uint32_t id);
uint32_t dormant_remove(Store *store, uint32_t id);

/* -- tombstones.c */

void tombstones_forget(Store *store, uint32_t bucket);
/* Returns true if `p2pkv_add_range_tombstone` would change the bucket's tombstones. */
bool tombstones_lack(const Store *store, const struct p2pkv_range *range);
/* Returns true if a dormant value with this key hash, flags and tenant may be served again: it is
 * write-once, the bucket's tombstones are complete, and none of them matches it. The value must
 * have been current when the bucket began to record tombstones. */
bool tombstones_spare(const void *tombstones, uint64_t hash, uint32_t flags, uint32_t tenant);

/* -- hot.c */

/* Returns the bytes that hot copies may take before they are the first to be evicted. */
uint64_t hot_part(const Store *store);
/* Returns how many bytes of the arena a new hot copy may take now. */
uint64_t hot_capacity(const Store *store);
/* Extends a hot copy's lease to `until`. Returns how often it was read since the last call. */
uint16_t hot_renew(Store *store, uint32_t id, uint64_t until);
/* Sets the hashes of this node's keys that have hot copies. The store takes ownership of the
 * array. */
void hot_set_leased(Store *store, uint32_t *hashes, size_t count);

/* -- uses.c */

/* Records that eviction has cleared this reference bit. If the read has not been reported to the
 * backups, the next sweep reports it. */
void uses_note_cleared(Store *store, uint32_t id, uint16_t mark);
/* Makes the next sweep report a value whose recency was refreshed without a reference bit. */
void uses_note_touched(Store *store, uint32_t id);

/* -- touch.c */

/* Moves a value into the ring of redundant blocks or out of it, just ahead of `before`. */
void object_set_redundant(Store *store, uint32_t id, bool redundant, uint32_t before);

/* -- write_queues.c */

/* A queue for the disk holds this many values. */
enum { QUEUE_MAX = 1 << 18 };

static inline struct write_queue *prompts_of(Store *store, uint32_t slot) {
    return &store->tier.queues[slot * QUEUE_KINDS + OF_PROMPTS];
}

/* Queues a value to be written to disk. Returns false if the queue is full, or gets no memory. */
bool queue_add(Store *store, struct write_queue *queue, uint32_t id);
/* Takes the first value out of a queue for the disk. */
void queue_advance(Store *store, struct write_queue *queue);
/* Returns true while the queue is backlogged, so that the disk admits only whole prompts. */
bool queue_is_behind(const Store *store, struct write_queue *queue);
/* Marks the queue as backlogged, because the disk cannot write all of its blocks. */
void queue_fall_behind(Store *store, struct write_queue *queue);
/* Extends the queue's backlogged state in proportion to the time for which it has been busy. */
void queue_note_time(struct write_queue *queue, uint64_t now);
/* Adds a block that was written ahead of the daily budget to its queue's debt. */
void queue_borrow(Store *store, struct write_queue *queue, const struct p2pkv_block *block);
/* Charges the queue's debt (bytes already written) to the daily write budget, as far as the budget
 * allows. Returns true if the debt shrank. */
bool queue_pay(Store *store, struct write_queue *queue, uint64_t now);
/* Returns the number of the tenant whose values wait in this queue. */
uint32_t queue_slot(const Store *store, const struct write_queue *queue);

/* -- tier.c */

/* Returns true, and fills `*block`, if the key has a valid block on disk. */
bool tier_find(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now);
/* Works like `tier_find`, but also in a bucket that waits to be closed. It is not for readers. */
bool tier_peek(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now);
/* Returns true if the value needs no disk write: its block is on disk and not close to eviction, or
 * the store has no disk. */
bool tier_is_fresh(const Store *store, uint32_t id);
/* Returns the flags that a value's block on disk has. A softened pin is stored as a hard one. */
uint16_t tier_flags_of(const Store *store, uint32_t id);
/* Gives the value's block on disk, if there is one, the value's hard pin or lack of it. */
void tier_update_pin(Store *store, uint32_t id, const struct p2pkv_key *key);
/* Queues the value to be written to disk, or to be written again if its block has grown old. */
void tier_admit(Store *store, uint32_t id);
/* Looks at the next `steps` objects, and queues those that have been read to be written to disk. */
void tier_sweep(Store *store, uint64_t steps);
/* Queues a previously admitted value for the disk again if its block is gone. That can happen
 * because the disk evicts segments regardless of which values are still in memory. */
void tier_readmit(Store *store, uint32_t id);
/* Invalidates the key's block, because the key has a new value, expiry or stamp, and queues the
 * value if it is worth writing. The store must have a disk. */
void tier_replace(Store *store, uint32_t id, const struct p2pkv_key *key);
/* Called when a value is evicted from memory. Returns true if the value remains available on disk,
 * because it was already there or could be written immediately. The store must have a disk. */
bool tier_keeps(Store *store, uint32_t id);
/* Checks one block of a prompt for disk admission. Returns P2PKV_OK if it needs no further write,
 * P2PKV_DEFERRED if it would have to be written, and P2PKV_MISS if the node does not have it. */
enum p2pkv_status tier_need(Store *store, const struct p2pkv_key *key, uint64_t now);
/* Queues a block of a prompt that the disk has admitted. Returns P2PKV_QUOTA if too much is
 * waiting. */
enum p2pkv_status tier_take(Store *store, const struct p2pkv_key *key, uint64_t now);

/* -- loads.c and recomputed.c */

/* Commits an allocation that is LOADED as the copy in memory of this block. */
void commit_as_block(Store *store, p2pkv_ref ref, const struct p2pkv_block *block, p2pkv_ref parent,
                     uint64_t now);
/* Returns true if a put with these flags and this size may stand in for a load of the block. */
bool is_recomputation_of(const struct p2pkv_block *block, uint32_t flags, uint64_t size);

/* -- writer.c */

bool writer_start(Store *store);
void writer_wake(Store *store);
/* Stops the thread that writes values to disk, which first writes what is queued. The caller must
 * not hold the lock. */
void writer_stop(Store *store);

/* -- compaction.c */

/* Ranks how hard it is to clear an extent for a new value, easiest first. The store cannot clear
 * HOLD, STUCK or RESERVATION extents itself: whoever uses the extent must release it. */
enum obstacle {
    NOTHING, /* The extent of memory is free, so it is no obstacle to a new value. */
    /* The value can be moved to make space or, unless it has a hard pin, evicted. */
    PLAIN,
    /* Like PLAIN, but the value exceeds MOVED_MAX, so moving it would hold the lock for long. */
    LARGE,
    /* The value has a soft pin, so it can be moved, but is evicted only as a last resort. */
    SOFT,
    IN_FLIGHT, /* The value is being written, and will be committed shortly. */
    /* Somebody holds a reference to the value, so it can be neither moved nor freed. */
    HOLD,
    STUCK,       /* The value is not complete, and its bytes have stopped arriving. */
    RESERVATION, /* The memory is a client's reservation, which the store cannot take back. */
    /* A search for memory that tolerates this level of obstacle tolerates all of them. */
    BUSY = RESERVATION
};

enum {
    /* Compaction may always move this many bytes for each byte of the free extent that it makes. */
    CHEAP = 2,
    /* Compaction may move this many bytes for each byte of the free extent that it makes, if more
     * eviction would only leave more small holes. */
    DEAR = 64,
    /* One compaction moves at most this many bytes beyond the size that it frees, which takes some
     * ten milliseconds. */
    MOVED_MAX = 64 << 20
};

/* Returns the most bytes that compaction may move to make a free extent of `length` bytes; `times`
 * is CHEAP or DEAR. */
static inline uint64_t move_budget(uint64_t length, uint64_t times) {
    return min(times * length, length + MOVED_MAX);
}

/* Notes that a value of `length` bytes is stored, which earns compaction some allowance. */
void compaction_earn(Store *store, uint64_t length);
/* Returns true if compaction has recently moved more than its allowance. */
bool compaction_is_frequent(const Store *store);

bool may_move(const Store *store, uint32_t id);
/* Returns true if the extent has a value that must not be evicted, because it is hard-pinned or
 * belongs to one of the `spared` tenants. */
bool is_spared(const Store *store, uint32_t id, Slots spared);
/* These two require `may_move`, and return the hole that the value leaves. `value_slide` moves it
 * to the start of the hole just before it. `value_evacuate` moves it into any hole but `except`,
 * and returns 0 if it fits into none. */
uint32_t value_slide(Store *store, uint32_t id, uint32_t hole);
uint32_t value_evacuate(Store *store, uint32_t id, uint32_t except);

/* Returns the first of several holes that total `length` bytes, and can be merged by moving up to
 * `budget` bytes, or 0. LARGE values may lie between them only if `large` is set. */
uint32_t holes_near(const Store *store, uint64_t length, uint64_t budget, bool large);
/* Finds a *window*: a sequence of adjacent extents that can be cleared to free `length` contiguous
 * bytes. None of them is a greater obstacle than `worst`. Hard-pinned values and the values of the
 * `spared` tenants must be moved instead of evicted. They therefore do not count toward `length`,
 * and their total size must be within `budget`. Returns the window's first extent, or 0 if
 * there is no window. */
uint32_t window_for(const Store *store, uint64_t length, enum obstacle worst, Slots spared,
                    uint64_t budget);
/* Returns the P2PKV_OBSTACLE bits that say what cannot be moved out of the stretch of the arena
 * that `window_for` has found. */
uint32_t window_obstacles(const Store *store, uint32_t first, uint64_t length, Slots spared);

/* -- eviction.c */

/* Adds the time that computing a put's value took to its tenant's average. Returns true if the
 * value is so costly that eviction should spare it once. */
bool weigh_cost(struct account *account, const struct p2pkv_put *put);
/* Clears an object's reference bit, and returns what it held. */
uint16_t clear_reference_bit(Store *store, uint32_t id);
/* Resets a value's age to that of a newly written value, because it was used. */
void refresh_age(Store *store, uint32_t id);
/* Returns how many values the node has stored since this one was written or, with tenants, last
 * refreshed. */
uint64_t stored_since(const Store *store, uint32_t id);
/* Takes an object out of its eviction ring. */
void ring_remove(Store *store, enum ring ring, uint32_t id);
/* Removes the object that expires first. Returns false if none has expired. */
bool expire_one(Store *store, uint64_t now);
/* Returns the tenant's value that eviction will look at next, or 0. */
uint32_t oldest_in(const Store *store, const struct account *account);
/* Returns the tenant's next value to evict, or 0. Soft-pinned values qualify only with `soft`. */
uint32_t victim_in(Store *store, struct account *account, bool soft, uint64_t now);
/* Returns the next value to evict for a put, or 0. Soft-pinned values qualify only if `soft` is
 * set. A soft pin gives priority only within its tenant: if the chosen tenant has nothing else to
 * evict, the search does not move on to another tenant. */
uint32_t next_victim(Store *store, const struct claim *claim, enum resource resource, bool soft,
                     uint64_t now);
/* Returns true if the value is *young*: written or refreshed in the current or the previous tick of
 * its tenant's `quarter` clock. Values in a ring that is due for eviction ahead of the main ring
 * are never young. Otherwise a batch job above its allowance, whose values are all recent, would
 * have no old value to evict. */
bool is_young(const Store *store, uint32_t id);
/* Estimates how soon eviction will free an extent. A higher rank means sooner. */
uint64_t eviction_rank(const Store *store, uint32_t id);

/* -- reclaim.c */

/* Evicts and moves values until a put fits into its tenant's maximum share and into a hole. Returns
 * false if it paused because `store->work` reached `work_max`. Otherwise it sets `*hole`, to 0 if
 * the put does not fit. */
bool reclaim(Store *store, const struct claim *claim, struct p2pkv_reclaim *state,
             uint64_t work_max, uint32_t *hole, uint64_t now);
/* Works like `extent_cut`, but leaves the rest of the hole beside the neighbour that will be evicted
 * sooner, so that it soon merges into a larger hole. Between two recent values, the rest would stay
 * unused until the whole memory has turned over. */
uint32_t hole_take(Store *store, uint32_t hole, uint64_t length, enum state state);
/* Returns true if a put fits into its tenant's maximum share, or eviction can make it fit. */
bool share_may_fit(const Store *store, const struct claim *claim);
/* Returns true if the index has capacity for a put's key, or eviction can free it. This call itself
 * removes only expired objects. */
bool key_may_fit(Store *store, const struct claim *claim, uint64_t now);
/* Returns false if a put that must not evict need not try: the index is full, or there is no hole
 * and too little free memory to make compaction worthwhile. */
bool may_fit_into_free(Store *store, const struct claim *claim);
/* Evicts until the index has capacity for a put's key. Returns false if that is impossible. */
bool evict_for_key(Store *store, const struct claim *claim, uint64_t now);
/* Evicts a tenant's own values until its put fits into its maximum share. Returns false if that is
 * impossible. With `only_old`, it also returns false instead of evicting a young or soft-pinned
 * value. */
bool evict_for_share(Store *store, const struct claim *claim, bool only_old, uint64_t now);
/* Returns true if the memory for a put will be available shortly, because the arena is growing or
 * the obstacles are temporary. With `was_interrupted`, all obstacles count as temporary, since they
 * appeared only while the put had released the lock. */
bool has_space_soon(const Store *store, const struct claim *claim, bool was_interrupted);

#endif
