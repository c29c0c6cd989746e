#ifndef P2PKV_STORE_PRIVATE_H
#define P2PKV_STORE_PRIVATE_H

/*
 * The files of the store share these declarations. From the bottom up the files are table.c
 * (numbers, keys, chains), extents.c, expiry.c, order.c, stack.c, miss_ratio_curve.c, objects.c
 * (adding and removing objects), compaction.c, eviction.c, put.c, hot.c and uses.c. The disk tier
 * adds tier.c, writer.c and loads.c, and restarts add dormant.c, tombstones.c and inventory.c.
 * Tenants add shares.c, which lies below objects.c, and erasing.c.
 *
 * Every extent of the arena, free or not, has a number, which the code calls `id`. It selects the
 * extent's entry in the index and its private record. Number 0 stands for none.
 */

#include <pthread.h>

#include "disk/disk_api.h"
#include "stack.h"
#include "store.h"

enum state { UNUSED, FREE, RESERVED, ALLOCATED, SEALED, COMMITTED, RETIRED };

enum link {
    QUEUE, /* Links an object into an eviction ring, or a free extent into its bin. */
    ORDER, /* Links it into a list of its bucket or, if SORTED, to its children in the tree. */
    PLACE  /* Links it to its neighbours in the arena. */
};
enum { BEFORE, AFTER };
enum { MILLISECOND = 1000000, SECOND = 1000000000, MILLION = 1000000 };
/* These flags of objects are private to the store. They extend those of store.h. */
enum {
    LOADED = 512,    /* The value came from the disk. */
    ADMITTED = 1024, /* The value is to be written to the disk. */
    DORMANT = 2048,  /* The object is hidden; see dormant.c. */
    SORTED = 4096    /* The object is in its bucket's tree, and not in the unsorted list. */
};
enum { HARD = P2PKV_HARD_PIN | P2PKV_CLIENT_PIN }; /* Either of these flags forbids eviction. */
enum {
    BINS = 640,          /* Free extents are sorted by size into this many bins. */
    STEPS_PER_YIELD = 64 /* A long loop lets other threads have the lock after this many steps. */
};
/* An allocation that is this many seconds old is not waited for, since its client may be stopped. */
enum { STUCK_S = 2 };

struct __attribute__((packed, aligned(4))) record {
    uint64_t stamp; /* A reservation keeps the slot of its tenant here. */
    uint32_t links[3][2];
    uint32_t generation;
    /* `refcount` counts the references. `quarter` is the account's at the write, modulo 32. */
    uint32_t refcount : 27, quarter : 5;
    /* This is the `p2pkv_second` of the commit or, before that, of the allocation. */
    uint16_t written;
    uint16_t flags : 13, state : 3;
};

/* These are the eviction rings. Eviction takes from the first that has more than its share. */
enum ring { HOT_RING, BATCH_RING, MAIN_RING, SOFT_RING, RINGS };

struct list {
    uint32_t first, last, count;
};

/* A pool hands out numbers. Those below `used` have been given out, and those below `backed` have
 * pages. `returned` begins the free list, and `spare` counts the available numbers. */
struct pool {
    uint32_t used, backed, returned, spare;
};

/* This counts a bucket's load. objects.Carried explains the fields. */
struct carried {
    uint64_t reads, read_bytes, puts, put_bytes, evicted_bytes, placed_bytes;
};

/* The sample of reads has at most this many objects. */
enum { READS_SAMPLED = 512 };

/* This is a uniform sample (a reservoir) of the reads since the sample was last taken. */
struct read_sample {
    uint64_t reads, chance;
    p2pkv_ref refs[READS_SAMPLED];
};

struct tombstones {
    uint64_t since; /* They are complete from the start of this epoch on. 0 says they are not. */
    uint8_t *bits;  /* This is NULL while there are none. */
};

struct bucket {
    bool open, deleting, watched;
    uint64_t alone; /* This is the epoch in which this node has the only copy, or 0. */
    struct list allocated, unsorted;
    struct list dormant; /* Only this outlasts the closing of the bucket. */
    struct tombstones tombstones;
    uint32_t tree;
    uint64_t objects, value_bytes, digest;
    struct carried carried;
    struct p2pkv_items changes; /* These keys have changed while the bucket was watched. */
};

/* These gauges describe the store now. objects.StoreStats has them in the same order. */
struct metrics {
    uint64_t buckets, objects, allocated, value_bytes;
    uint64_t evictable_bytes, free_bytes, free_extents, retired, retired_bytes, reserved_bytes;
    uint64_t hard_pinned, hard_pinned_bytes, metadata_bytes, timed, batch_bytes;
    uint64_t dormant, dormant_bytes;
};

/* Lists what the store counts from its start. Each name becomes a field of `struct counters`, and
 * reaches the field of the same name in objects.Counters. */
#define STORE_COUNTERS(X)                                                \
    X(hits) X(misses) X(puts) X(put_bytes) X(aborts) X(moved_bytes)      \
    X(refused_memory) X(refused_quota) X(refused_size)

struct counters {
#define X(name) uint64_t name;
    STORE_COUNTERS(X)
#undef X
};

enum {
    AGES = 22,                /* A histogram of ages has this many bins. */
    DEPARTURES = 1 << 16,     /* The table of keys that have left has this many slots. */
    REMOVALS = P2PKV_REMOVALS /* The ring of removed key hashes has this many slots. */
};

/* This counts the objects that have left, by reason. `ages[reason][i]` counts those that were
 * younger than 2^i seconds and fit no earlier bin. */
struct lost {
    uint64_t objects[P2PKV_REASONS], bytes[P2PKV_REASONS], seconds[P2PKV_REASONS];
    uint64_t ages[P2PKV_REASONS][AGES];
};

/* This records the last key that left, among those whose hashes share a slot of a small table.
 * Times are in seconds. */
struct departure {
    uint32_t hash, written, left;
    uint16_t reason, tenant; /* Anybody can make a key with the hash of another tenant's. */
};

/* miss_ratio_curve.py has the same two numbers. */
enum {
    CURVE_PRESENT = 16,             /* The node's present memory is this many steps of the curve. */
    CURVE_STEPS = 4 * CURVE_PRESENT /* The curve extends to this many steps. */
};

/* This counts the bytes of values that were asked for lately. `read` and `loaded` are exact, and
 * the others are estimated from the sample. */
struct demand {
    double read, loaded, put, sampled, squares;
    /* These count keys that were used before. Those in `[i]` needed more than i steps of memory. */
    double reads[CURVE_STEPS + 1], puts[CURVE_STEPS + 1];
};

struct curve {
    /* `read_here` counts the bytes read through the node. `read_before` is the total of all readers
     * at the last update. */
    uint64_t read_here, read_before;
    uint64_t second, uses; /* `uses` counts the uses of sampled keys in `second`. */
    /* This many of the reads that were noted in the index have been processed. */
    uint32_t taken;
    uint32_t batch;
    uint64_t batch_at;
    double batch_bytes;
    struct demand demand;
    struct stack stack;
};

/* These objects wait to be written to the disk. The queue holds no reference to them. */
struct write_queue {
    p2pkv_ref *refs; /* This ring is allocated for the first object. */
    uint32_t first, count;
    bool over_budget; /* The first object waits for a write budget. */
};

struct tier {
    struct p2pkv_disk *disk; /* This is NULL if the store has no disk. */
    struct p2pkv_tier_options options;
    /* objects.TierCounts explains these fields. */
    struct tier_counts {
        uint64_t queued, taken, over_budget, skipped, loaded, loaded_bytes;
        uint64_t moves_queued, moves_taken;
    } counts;
    /* Each account has its own queue, so that none waits behind another's flood. */
    struct write_queue queues[P2PKV_TENANT_SLOTS];
    uint32_t last_slot; /* The last chunk was taken from this account's queue. */
    /* This is the queue of values that came with their bucket. They are written first. */
    struct write_queue moves;
    uint16_t *ghosts;
    uint32_t swept;
    uint64_t refcount; /* Writes and loads hold this many references, which end in a moment. */
    bool writing;      /* This is true while the thread `writer` is to keep running. */
    pthread_t writer;
    pthread_cond_t wake;
};

/* Tenants have shares of these two resources. Both are counted in bytes. */
enum resource { MEMORY, METADATA, RESOURCES };

/* This is the greatest share of an account that may use everything. */
static const uint64_t NO_LIMIT = 1ull << 56;

/* An account has the objects of one tenant, or those of the cluster's key. */
struct account {
    struct list rings[RINGS];
    /* This is the last known old value of the main ring. 0 stands for its start. */
    uint32_t last_old;
    uint32_t allocated;    /* This many objects are not committed yet. */
    uint16_t allocated_at; /* This is the `p2pkv_second` of the last allocation. */
    bool known;            /* The store has been told the shares. */
    bool has_removed;      /* A removed tenant had this slot. */
    /* `used` counts every extent that is not free, and `pinned` the hard pins among them. */
    uint64_t used[RESOURCES], pinned[RESOURCES];
    uint64_t dormant_pinned[RESOURCES]; /* This part of `pinned` is dormant. */
    /* These are the guaranteed and the greatest share. */
    uint64_t least[RESOURCES], most[RESOURCES];
    uint64_t batch_bytes, reserved_bytes;
    /* `quarter` counts how often a quarter of the account's memory has been put, and
     * `quarter_bytes` what was put since. Together they are the clock by which values grow old. */
    uint64_t quarter, quarter_bytes;
    /* This is the average cost of a byte, over the recent puts that gave a cost. */
    double usual_cost;
    struct account_counters {
        uint64_t hits, misses, evictions, evicted_bytes, refused_memory, refused_quota;
    } counters;
    struct p2pkv_tenant_shares shares;
};

/* This is a set of accounts, with one bit for each slot. */
typedef unsigned __int128 Slots;

/* A claim is what one put or reservation needs. */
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
    /* This is the expiry heap, and each number's position in it. `heap_at` takes no pages where
     * nothing expires. */
    uint32_t *heap, *heap_at;
    /* For each number, this is the reference bit as it was last reported to the backups. */
    uint16_t *reported;
    uint32_t uses_swept; /* The number that `p2pkv_take_uses` looked at last. */
    struct bucket *buckets;
    int fd;
    uint64_t index_at;

    pthread_mutex_t lock;
    _Atomic uint32_t waiting;

    uint64_t usable; /* This many bytes of the arena have pages and may be used. */
    bool growing;
    bool frozen; /* No memory is given out any more. */
    struct pool numbers, cells;
    struct list places, bins[BINS];
    uint64_t bitmap[BINS / 64]; /* A bit is set for each bin that is not empty. */
    uint64_t version;
    /* Hard pins leave no window of this length. It is 0 if no such length is known. */
    uint64_t too_long;
    struct p2pkv_items losses;
    struct metrics metrics;
    struct counters counters;
    struct lost lost;
    struct departure *departures;
    /* This is a ring of removed keys and its position. The ring is allocated when it is first asked
     * for. */
    struct p2pkv_removal *removals;
    uint64_t removed;
    /* This is the time of the last put or `p2pkv_tidy`, which is good enough for ages. */
    uint64_t now;
    struct tier tier;
    struct {
        uint64_t bytes; /* The hot copies on this node take this many bytes. */
        uint64_t count; /* This many of them are committed. */
        /* These are the sorted chain hashes of our keys that have hot copies elsewhere. */
        uint32_t *leased;
        size_t leased_count;
    } hot;
    struct curve curve;
    struct read_sample read_sample;
    struct {
        uint8_t *prefixes; /* These are the sorted prefixes of the removed tenants. */
        size_t count;
        uint32_t left; /* The numbers below this have yet to be searched for their values. */
    } erasing;
    bool has_tenants;
    uint32_t slots; /* The accounts from this slot on have never been used. */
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

/* Returns the number behind a ref if its state is from `first` to `last`, and 0 otherwise. */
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

/* Returns the slot of an object's tenant. The entry has enough of the key to tell it. */
static inline uint32_t slot_of(const Store *store, uint32_t id) {
    return p2pkv_tenant_slot(store->entries[id].key, store->entries[id].key_length);
}

static inline struct account *account_of(Store *store, uint32_t id) {
    return &store->accounts[slot_of(store, id)];
}

/* Returns the account in a slot that is about to be used. */
static inline struct account *account_in(Store *store, uint32_t slot) {
    store->slots = slot < store->slots ? store->slots : slot + 1;
    return &store->accounts[slot];
}

static inline Slots slot_bit(const Store *store, const struct account *account) {
    return (Slots)1 << (account - store->accounts);
}

/* Returns the memory that an account has for its values: its guarantee, and what it has borrowed. */
static inline uint64_t memory_in(const struct account *account) {
    return account->used[MEMORY] > account->least[MEMORY] ? account->used[MEMORY]
                                                          : account->least[MEMORY];
}

/* Returns how much of a resource an object takes. */
static inline uint64_t cost_of(const Store *store, uint32_t id, enum resource resource) {
    return resource == MEMORY ? length_of(store, id)
                              : (uint64_t)P2PKV_METADATA + store->entries[id].key_length;
}

static inline bool is_open(const Store *store, uint64_t bucket) {
    return bucket < store->options.buckets && store->buckets[bucket].open;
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

/* Returns the memory on which shares and quotas are based. That is less than the arena while the
 * host gives no more. */
static inline uint64_t memory_of(const Store *store) {
    return store->growing ? store->options.arena_bytes : store->usable;
}

static inline uint64_t part_of(uint64_t whole, uint64_t ppm) {
    return (uint64_t)((unsigned __int128)whole * ppm / MILLION);
}

static inline uint64_t hard_pin_quota(const Store *store) {
    return part_of(memory_of(store), store->options.hard_pin_ppm);
}

/* Returns the object's eviction ring, or RINGS for a hard pin, which is in none. */
static inline enum ring ring_of(const Store *store, uint32_t id) {
    uint32_t flags = store->records[id].flags;
    if (p2pkv_is_hot_copy(store->index, id))
        return HOT_RING;
    if (flags & (HARD | P2PKV_SOFT_PIN))
        return flags & HARD ? RINGS : SOFT_RING;
    return flags & (P2PKV_BATCH | P2PKV_COLD) ? BATCH_RING : MAIN_RING;
}

/* Inserts `id` before `next`, or at the end of the list if `next` is 0. */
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
/* Returns true if a number and the cells for such a key are free. It allocates pages if needed. */
bool table_has_capacity(Store *store, size_t key_length);
uint32_t number_take(Store *store);
void number_return(Store *store, uint32_t id);
void key_write(Store *store, uint32_t id, const struct p2pkv_key *key);
void key_erase(Store *store, uint32_t id);
struct p2pkv_key key_read(const Store *store, uint32_t id, uint8_t bytes[P2PKV_KEY_MAX]);
uint32_t table_find(const Store *store, const struct p2pkv_key *key);
/* Returns what is probably the key's entry, if at most `depth` others precede it in its chain. It
 * compares only hashes, and serves prefetching. */
uint32_t table_guess(const Store *store, const struct p2pkv_key *key, int depth);
/* Replaces `old` by `new` in the table, in one step for readers. Either may be 0. */
void table_replace(Store *store, uint32_t old, uint32_t new);
/* These two calls enclose each change of an entry that is in the table, so that readers retry. */
struct p2pkv_chain *change_begin(Store *store, uint32_t id);
void change_end(struct p2pkv_chain *chain);

/* -- extents.c; a hole is a free extent */

/* Returns a hole of at least `length` bytes other than `except`, or 0 if it finds none. */
uint32_t hole_for(const Store *store, uint64_t length, uint32_t except);
/* Returns a hole that is within a sixteenth of the largest, or 0 if there is none. */
uint32_t hole_large(const Store *store);
/* Cuts `length` bytes off the start of a hole or reservation, and returns them as an extent in
 * `state`. Unless it takes the whole, the caller must have checked `table_has_capacity`. */
uint32_t extent_cut(Store *store, uint32_t from, uint64_t length, enum state state);
/* Frees the extent, merges it with free neighbours, and returns the resulting hole. */
uint32_t extent_free(Store *store, uint32_t id);

/* -- expiry.c */

void heap_add(Store *store, uint32_t id);
void heap_remove(Store *store, uint32_t id);
/* Returns the object that expires first if it has expired by `now`, and 0 otherwise. */
uint32_t heap_due(const Store *store, uint64_t now);

/* -- order.c */

void order_remove(Store *store, uint32_t id, const struct p2pkv_key *key);

/* -- miss_ratio_curve.c */

enum use {
    /* A client has read the value. */
    USE_READ,
    /* A client has put a key that was not there. */
    USE_PUT,
    /* A client has put a value that is already there, and the old one stays. */
    USE_PUT_AGAIN,
    /* A copy or an overwrite takes memory, but is no request. */
    USE_MEMORY,
    /* The value leaves, and would leave with any amount of memory. */
    USE_END
};

void curve_take(Store *store, uint32_t id, enum use use);
/* Brings the curve up to date with the clock and with the reads noted in the index. It yields the
 * lock. */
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

/* -- shares.c */

/* Computes all shares in bytes. Call it when the shares or the memory have changed. */
void shares_update(Store *store);
/* Returns true if the claim's account borrows nothing, even with the claim. */
bool is_within_guarantee(const struct claim *claim);
/* Returns what the claim may take from this account. That is all but the hard pins of its own
 * account, and what any other has borrowed. */
uint64_t share_to_give(const Store *store, const struct claim *claim, const struct account *account,
                       enum resource resource);
/* Returns the account that gives next, among those that are not `passed`, or NULL if none does. */
struct account *share_donor(Store *store, const struct claim *claim, enum resource resource,
                            Slots passed);
/* Returns the other accounts whose memory the claim must leave alone. */
Slots shares_spared(const Store *store, const struct claim *claim);
/* Returns the most memory that the claim could get, if nothing were in the way but hard pins. */
uint64_t shares_obtainable(const Store *store, const struct claim *claim);
/* Returns true if the claim fits into the quotas of hard pins, and counts a refusal otherwise.
 * A pin that was `granted` earlier, here or by a primary, does not compete with dormant pins, since
 * those may be outdated. They are checked in their turn when they wake. */
bool quota_allows(Store *store, const struct claim *claim, bool granted);
/* Checks only the tenants' quotas, and counts nothing. */
bool pin_fits_shares(const Store *store, const struct claim *claim, bool granted);

static inline struct claim claim_of(Store *store, uint32_t id) {
    return (struct claim){account_of(store, id),
                          {cost_of(store, id, MEMORY), cost_of(store, id, METADATA)}};
}

/* -- erasing.c */

bool erasing_names(const Store *store, const uint8_t prefix[P2PKV_TENANT_PREFIX_BYTES]);

/* Returns true if a key of this account is one of a removed tenant. */
static inline bool is_erased(const Store *store, const struct account *account, const uint8_t *key) {
    return account->has_removed && erasing_names(store, key);
}

/* Makes `p2pkv_erase` search all objects again. */
void erasing_begin(Store *store);
/* Overwrites the value and the key of an object that is being freed with zeros. */
void erasing_wipe(Store *store, uint32_t id);

/* -- objects.c. Functions that free an extent return its hole, or 0 while it is referenced. */

/* Records a changed key if its bucket is watched. An empty key means that any key on disk may have
 * gone. */
void note_change(Store *store, const struct p2pkv_key *key);
/* Charges an object's extent and metadata to its account if `sign` is 1, and undoes that if -1. */
void object_charge(Store *store, uint32_t id, int sign);
void object_begin(Store *store, uint32_t id, const struct p2pkv_put *put);
/* Commits an allocated object, which replaces `old` in the index and precedes `parent` in its
 * ring. */
void object_show(Store *store, uint32_t id, const struct p2pkv_key *key, uint32_t old,
                 uint32_t parent, uint64_t now);
/* Makes a committed object, which is in no ring yet, count against its share and await eviction. */
void object_admit(Store *store, uint32_t id);
void object_set_dormant(Store *store, uint32_t id, bool dormant);
/* Undoes `object_admit`, and frees the object. */
uint32_t object_discard(Store *store, uint32_t id);
/* These two calls make a committed object count for its bucket, and undo that. */
void object_enter_bucket(Store *store, uint32_t id, const struct p2pkv_key *key);
void object_leave_bucket(Store *store, uint32_t id, const struct p2pkv_key *key);
/* Prefetches what removing the next objects of this one's list will touch. */
void object_prefetch_next(const Store *store, uint32_t id, enum link by);
uint32_t object_remove(Store *store, uint32_t id, enum p2pkv_reason reason);
/* Removes the object like `object_remove`, and records the loss for the other copies. No loss is
 * recorded for an evicted value that stays on disk. */
uint32_t object_lose(Store *store, uint32_t id, enum p2pkv_reason reason);
/* Makes hard pins soft, and ends pins of clients, until all accounts are within their quotas.
 * Returns the number of these objects. It yields the lock. */
uint64_t objects_soften_pins(Store *store);

/* -- dormant.c */

/* Makes a committed object dormant. It must be in its ring, but not in the table or its bucket. */
void dormant_enter(Store *store, uint32_t id, const struct p2pkv_key *key);
uint32_t dormant_remove(Store *store, uint32_t id);

/* -- tombstones.c */

void tombstones_forget(Store *store, uint32_t bucket);
/* Returns true if a value with this key hash, flags and slot, which was current when the `struct
 * tombstones` began, may still be served. */
bool tombstones_spare(const void *tombstones, uint64_t hash, uint32_t flags, uint32_t tenant);

/* -- hot.c */

/* Returns the bytes that hot copies may take before they are the first to be evicted. */
uint64_t hot_share(const Store *store);
/* Returns the bytes of the largest extent that a new hot copy may take now. */
uint64_t hot_capacity(const Store *store);
/* Extends a hot copy's lease to `until`. Returns how often it was read since the last call. */
uint16_t hot_renew(Store *store, uint32_t id, uint64_t until);
/* Sets the chain hashes of our keys that have hot copies. The store takes ownership of the
 * array. */
void hot_set_leased(Store *store, uint32_t *hashes, size_t count);

/* -- uses.c */

/* Records that eviction has cleared this reference bit. If the backups have not heard of the read,
 * the next sweep reports it. */
void uses_note_cleared(Store *store, uint32_t id, uint16_t mark);

/* -- tier.c */

/* Returns true, and fills `*block`, if the key has a valid block on disk. */
bool tier_find(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now);
/* Queues the value to be written to disk, or to be written again if its block has grown old. */
void tier_admit(Store *store, uint32_t id);
/* Looks at the next `steps` objects, and admits those that have been read. */
void tier_sweep(Store *store, uint64_t steps);
/* Admits a value again if it has lost its block. The disk evicts segments regardless of what the
 * memory keeps. */
void tier_readmit(Store *store, uint32_t id);
/* Invalidates the key's block, because the key has a new value, expiry or stamp, and queues the
 * value if it is admitted. The store must have a disk. */
void tier_replace(Store *store, uint32_t id, const struct p2pkv_key *key);
/* Returns true if a value that is being evicted stays on disk, and writes it now if it can. The
 * store must have a disk. */
bool tier_keeps(Store *store, uint32_t id);

/* -- writer.c */

bool writer_start(Store *store);
void writer_wake(Store *store);
/* Stops the writer thread, which first writes what is queued. The caller must not hold the lock. */
void writer_stop(Store *store);

/* -- compaction.c */

/* Says what it takes to get an extent out of the way, from the easiest to the hardest. Only its
 * user can end the last three. */
enum obstacle {
    NOTHING,           /* The extent is free. */
    PLAIN,             /* The value can be moved or, unless it is a hard pin, evicted. */
    SOFT,              /* The value has a soft pin. */
    UNDER_WAY,         /* The value is being written, and will be committed in a moment. */
    HOLD,              /* Somebody holds a reference to the value. */
    STUCK,             /* The value was allocated long ago, and is still not complete. */
    RESERVATION,       /* The extent is a client's reservation. */
    BUSY = RESERVATION /* This stands for the worst of all obstacles. */
};

enum {
    /* This many bytes may always be moved for each byte that comes free. */
    CHEAP = 2,
    /* This many may be moved where more eviction would only make more holes. */
    DEAR = 64,
    /* Moving this many bytes takes some ten milliseconds. */
    MOVED_MAX = 64 << 20
};

/* Returns the most bytes to move for a hole of `length` bytes; `times` is CHEAP or DEAR. */
static inline uint64_t move_budget(uint64_t length, uint64_t times) {
    return min(times * length, length + MOVED_MAX);
}

/* Finds a window: neighbouring extents, none worse than `worst`, that have `length` bytes together
 * without the hard pins among them. It includes no more pins than may be moved for such a hole.
 * The values of the `spared` accounts count as hard pins. Returns the window's first extent, or 0
 * if there is no window. */
uint32_t window_for(const Store *store, uint64_t length, enum obstacle worst, Slots spared);
/* Returns the P2PKV_OBSTACLE bits of the extents in such a window that cannot be moved. */
uint32_t window_obstacles(const Store *store, uint32_t first, uint64_t length, Slots spared);
/* Turns a window with no obstacle worse than SOFT into one hole, and returns that. A value that
 * fits into no other hole is evicted, or pushed aside if it counts as a hard pin. Returns 0 if an
 * account has given all that it must before the hole is large enough. */
uint32_t window_clear(Store *store, uint32_t first, const struct claim *claim, Slots spared);
/* Joins holes into one of `length` bytes by moving up to `budget` bytes, and returns it. If that is
 * impossible, it moves nothing and returns 0. */
uint32_t holes_join(Store *store, uint64_t length, uint64_t budget);

/* -- eviction.c */

/* Adds the put's cost to the running average. Returns true if the value earns P2PKV_COSTLY. */
bool weigh_cost(struct account *account, const struct p2pkv_put *put);
/* Takes an object out of its ring. */
void ring_remove(Store *store, enum ring ring, uint32_t id);
/* Returns a hole for the claim, evicting if needed, or 0. */
uint32_t make_hole(Store *store, const struct claim *claim, uint64_t now);
/* Tries the same for values that may never come, so it evicts only old values without pins. */
uint32_t make_hole_ahead(Store *store, const struct claim *claim, uint64_t now);
/* Returns true if the index has capacity for the claim's key, or eviction can free it. This call
 * itself removes only expired objects. */
bool key_may_fit(Store *store, const struct claim *claim, uint64_t now);
/* Evicts until the index has capacity for that key. Returns false if that is impossible. */
bool evict_for_key(Store *store, const struct claim *claim, uint64_t now);
/* Evicts the account's own values until the claim fits into its greatest share. Returns false if
 * that is impossible, or if it would take a young or pinned value despite `only_old`. */
bool evict_for_share(Store *store, const struct claim *claim, bool only_old, uint64_t now);
/* Returns true if the claim's memory will be available in a moment, because the arena grows or what
 * is in the way will end. */
bool has_space_soon(const Store *store, const struct claim *claim);

#endif
