#ifndef P2PKV_STORE_PRIVATE_H
#define P2PKV_STORE_PRIVATE_H

/*
 * What the files of the store share. From the bottom up: table.c (numbers, keys, chains),
 * extents.c, expiry.c, order.c, stack.c, curve.c, objects.c (coming and going), compaction.c,
 * eviction.c, put.c, hot.c, uses.c. For the disk: tier.c, writer.c, loads.c.
 *
 * Every extent of the arena, free or not, has a number: that of its entry in the index and of its
 * private record.
 */

#include <pthread.h>

#include "disk/disk_api.h"
#include "stack.h"
#include "store.h"

enum state { UNUSED, FREE, RESERVED, ALLOCATED, SEALED, COMMITTED, RETIRED };

enum link {
    QUEUE, /* an eviction ring; of a free extent, its bin */
    ORDER, /* one of its bucket's lists; if SORTED, its children in the bucket's tree */
    PLACE  /* its neighbours in the arena */
};
enum { BEFORE, AFTER };
enum { MILLISECOND = 1000000, SECOND = 1000000000 };
enum { LOADED = 512, ADMITTED = 1024 }; /* flags: it came from the disk; it is to go there */
enum { SORTED = 4096, HARD = P2PKV_HARD_PIN | P2PKV_CLIENT_PIN };
enum { BINS = 640, STEPS_PER_YIELD = 64 /* steps between two yields */ };

struct __attribute__((packed, aligned(4))) record {
    uint64_t stamp;
    uint32_t links[3][2];
    uint32_t generation;
    uint32_t holds : 27, quarter : 5; /* the store's, when it was written */
    uint16_t written;                 /* a p2pkv_second; until the commit, of the allocation */
    uint16_t flags : 13, state : 3;
};

/* Of eviction, which takes from the first that has more than its share. */
enum ring { HOT_RING, BATCH_RING, MAIN_RING, SOFT_RING, RINGS };

struct list {
    uint32_t first, last, count;
};

/* Numbers below `used` were given out, those below `backed` have pages. */
struct pool {
    uint32_t used, backed, returned, spare;
};

struct carried { /* objects.Carried */
    uint64_t reads, read_bytes, puts, put_bytes, evicted_bytes;
};

enum { READS_SAMPLED = 512 };

/* A uniform sample of the reads since it was taken last (a reservoir). */
struct read_sample {
    uint64_t reads, chance;
    p2pkv_ref refs[READS_SAMPLED];
};

struct bucket {
    bool open, deleting, watched;
    uint64_t alone; /* in this epoch */
    struct list allocated, unsorted;
    uint32_t tree;
    uint64_t objects, value_bytes, digest;
    struct carried carried;
    struct p2pkv_items changes; /* keys, while it is watched */
};

struct figures {
    uint64_t buckets, objects, allocated, value_bytes;
    uint64_t evictable_bytes, free_bytes, free_extents, retired, retired_bytes, reserved_bytes;
    uint64_t hard_pinned, hard_pinned_bytes, metadata_bytes, timed, batch_bytes;
};

struct counters {
    uint64_t hits, misses, puts, put_bytes, aborts, moved_bytes;
    uint64_t refused_memory, refused_quota, refused_size;
};

enum { AGES = 22, DEPARTURES = 1 << 16, REMOVALS = P2PKV_REMOVALS };

/* What has left, by reason. `ages[i]` counts those younger than 2^i seconds, and no younger. */
struct lost {
    uint64_t objects[P2PKV_REASONS], bytes[P2PKV_REASONS], seconds[P2PKV_REASONS];
    uint64_t ages[P2PKV_REASONS][AGES];
};

/* The last key of those with its place in a small table that left. Times are in seconds. */
struct departure {
    uint32_t hash, reason, written, left;
};

enum { CURVE_PRESENT = 16, CURVE_STEPS = 4 * CURVE_PRESENT }; /* as in curve.py */

/* Bytes of values that were asked for lately. All but `read` are estimated from the sample. */
struct demand {
    double read, loaded, put, sampled, squares;
    /* Of keys that were used before. `[i]`: they needed more than i steps of memory. */
    double reads[CURVE_STEPS + 1], puts[CURVE_STEPS + 1];
};

struct curve {
    uint64_t read_here, read_before; /* bytes: through the node; by all, at the last update */
    uint64_t second, uses;           /* of sampled keys, in that second */
    uint32_t taken;                  /* of the reads that were noted in the index */
    uint32_t batch;
    uint64_t batch_at;
    double batch_bytes;
    struct demand demand;
    struct stack stack;
};

struct tier {
    struct p2pkv_disk *disk; /* NULL: there is none */
    struct p2pkv_tier_options options;
    struct tier_counts { /* objects.TierCounts */
        uint64_t queued, taken, over_budget, skipped, loaded, loaded_bytes;
        uint64_t moves_queued, moves_taken;
    } counts;
    p2pkv_ref *queue; /* to be written; not held */
    p2pkv_ref *moves; /* The same for values that come with their bucket. These go first. */
    uint16_t *ghosts;
    uint32_t swept;
    uint64_t holds; /* of writes and loads, which end in a moment */
    bool writing;   /* by this thread */
    pthread_t writer;
    pthread_cond_t wake;
};

struct p2pkv_store {
    struct p2pkv_store_options options;
    uint8_t *arena;
    struct p2pkv_index *index;
    struct p2pkv_entry *entries;
    struct record *records;
    uint32_t *heap, *heap_at; /* `heap_at` by number: no pages where nothing expires */
    uint16_t *reported;       /* By number, the mark that backups were told of last. */
    uint32_t uses_swept;      /* The number that `p2pkv_take_uses` looked at last. */
    struct bucket *buckets;
    int fd;
    uint64_t index_at;

    pthread_mutex_t lock;
    _Atomic uint32_t waiting;

    uint64_t usable; /* bytes of the arena */
    bool growing;
    struct pool numbers, cells;
    struct list places, bins[BINS], rings[RINGS];
    uint64_t bitmap[BINS / 64]; /* of the bins that are not empty */
    uint64_t version;
    uint64_t quarter, quarter_bytes; /* how often a quarter of the memory was put, and what since */
    uint32_t last_old; /* of the main ring, as far as is known; 0 stands for its start */
    uint64_t too_long;               /* hard pins leave no window so long; 0: not known */
    double usual_cost;               /* of a byte, among the last puts that told theirs */
    struct p2pkv_items losses;
    struct figures figures;
    struct counters counters;
    struct lost lost;
    struct departure *departures;
    uint64_t *removals, removed; /* a ring of key hashes, once it was asked for, and its position */
    uint64_t now; /* of the last put or `p2pkv_tidy`: good enough for ages */
    struct tier tier;
    struct {
        uint64_t bytes; /* of the copies here */
        uint32_t *leased; /* sorted chain hashes of our keys that have some */
        size_t leased_count;
    } hot;
    struct curve curve;
    struct read_sample read_sample;
};

typedef struct p2pkv_store Store;

static inline uint64_t min(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

static inline p2pkv_ref ref_of(const Store *store, uint32_t id) {
    return id ? (uint64_t)store->records[id].generation << 32 | id : 0;
}

/* The number behind a reference, if its state is from `first` to `last`. */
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

static inline bool is_open(const Store *store, uint64_t bucket) {
    return bucket < store->options.buckets && store->buckets[bucket].open;
}

static inline bool has_expired(const Store *store, uint32_t id, uint64_t now) {
    return store->entries[id].expires_at && store->entries[id].expires_at <= now;
}

static inline struct departure *departure_of(const Store *store, const struct p2pkv_key *key) {
    return &store->departures[(key->hash >> 16) % DEPARTURES];
}

/* What shares and quotas go by: less than the arena while the host gives no more. */
static inline uint64_t memory_of(const Store *store) {
    return store->growing ? store->options.arena_bytes : store->usable;
}

static inline uint64_t hard_pin_quota(const Store *store) {
    return (uint64_t)((unsigned __int128)memory_of(store) * store->options.hard_pin_ppm / 1000000);
}

/* RINGS: it is in none. */
static inline enum ring ring_of(const Store *store, uint32_t id) {
    uint32_t flags = store->records[id].flags;
    if (p2pkv_is_hot_copy(store->index, id))
        return HOT_RING;
    if (flags & (HARD | P2PKV_SOFT_PIN))
        return flags & HARD ? RINGS : SOFT_RING;
    return flags & (P2PKV_BATCH | P2PKV_COLD) ? BATCH_RING : MAIN_RING;
}

/* Puts it before `next`; 0: at the end. */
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
/* Whether there are a number and the cells for such a key, if need be on new pages. */
bool table_has_room(Store *store, size_t key_length);
uint32_t number_take(Store *store);
void number_return(Store *store, uint32_t id);
void key_write(Store *store, uint32_t id, const struct p2pkv_key *key);
void key_erase(Store *store, uint32_t id);
struct p2pkv_key key_read(const Store *store, uint32_t id, uint8_t bytes[P2PKV_KEY_MAX]);
uint32_t table_find(const Store *store, const struct p2pkv_key *key);
/* The key's entry as a rule, if no more than `depth` others are before it. */
uint32_t table_guess(const Store *store, const struct p2pkv_key *key, int depth);
/* One step for readers; either may be 0. */
void table_replace(Store *store, uint32_t old, uint32_t new);
/* Around a change of an entry that is in the table. */
struct p2pkv_chain *change_begin(Store *store, uint32_t id);
void change_end(struct p2pkv_chain *chain);

/* -- extents.c; a hole is a free extent */

uint32_t hole_for(const Store *store, uint64_t length, uint32_t except);
/* One of the largest, within a sixteenth. */
uint32_t hole_large(const Store *store);
/* The start of a hole or reservation as an extent of its own. A part needs `table_has_room`. */
uint32_t extent_cut(Store *store, uint32_t from, uint64_t length, enum state state);
/* The hole that it is part of now. */
uint32_t extent_free(Store *store, uint32_t id);

/* -- expiry.c */

void heap_add(Store *store, uint32_t id);
void heap_remove(Store *store, uint32_t id);
uint32_t heap_due(const Store *store, uint64_t now);

/* -- order.c */

void order_remove(Store *store, uint32_t id, const struct p2pkv_key *key);

/* -- curve.c */

enum use {
    USE_READ,
    USE_PUT,       /* by a client, of a key that was not there */
    USE_PUT_AGAIN, /* of a value that is there, and stays */
    USE_MEMORY,    /* a copy or an overwrite, which is no request */
    USE_END        /* it goes, and would with any memory */
};

void curve_take(Store *store, uint32_t id, enum use use);
/* Catches up with the clock and with readers. Yields. */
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

/* -- objects.c; those that free an extent give its hole, or 0 while it is held */

/* For who watches the bucket. An empty key: any of those on disk may have gone. */
void note_change(Store *store, const struct p2pkv_key *key);
bool quota_allows(Store *store, uint64_t length);
void object_begin(Store *store, uint32_t id, const struct p2pkv_put *put);
void object_show(Store *store, uint32_t id, const struct p2pkv_key *key, uint32_t old,
                 uint32_t parent, uint64_t now);
/* Begins to fetch what removing the next ones of its list will touch. */
void object_prefetch_next(const Store *store, uint32_t id, enum link by);
uint32_t object_remove(Store *store, uint32_t id, enum p2pkv_reason reason);
/* The same, where other copies have to hear of it, unless it stays on disk. */
uint32_t object_lose(Store *store, uint32_t id, enum p2pkv_reason reason);

/* -- hot.c */

/* Bytes of copies that are not the first to go, and those of the largest that may still come. */
uint64_t hot_share(const Store *store);
uint64_t hot_room(const Store *store);
/* Lets a copy be read until then; how often it was since the last call. */
uint16_t hot_renew(Store *store, uint32_t id, uint64_t until);
/* Takes the array. */
void hot_set_leased(Store *store, uint32_t *hashes, size_t count);

/* -- uses.c */

/* Eviction has cleared this mark. If backups have not heard of it, the next sweep tells them. */
void uses_note_cleared(Store *store, uint32_t id, uint16_t mark);

/* -- tier.c */

bool tier_find(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now);
/* It is to be written, or written anew if its block has grown old. */
void tier_admit(Store *store, uint32_t id);
/* Admits what was read, among so many objects. */
void tier_sweep(Store *store, uint64_t steps);
/* Admits it again if it has no block: the disk gives up segments whatever the memory keeps. */
void tier_readmit(Store *store, uint32_t id);
/* These two want a disk. The key has a new value, end or stamp; whether a victim stays on disk. */
void tier_replace(Store *store, uint32_t id, const struct p2pkv_key *key);
bool tier_keeps(Store *store, uint32_t id);

/* -- writer.c */

bool writer_start(Store *store);
void writer_wake(Store *store);
/* Without the lock. It writes what waits first. */
void writer_stop(Store *store);

/* -- compaction.c */

/* What it takes to get an extent out of the way. Only its user can end a hold, an allocation that
 * is stuck, or a reservation; BUSY stands for the worst of these. */
enum obstacle { NOTHING, PLAIN, SOFT, UNDER_WAY, HOLD, STUCK, RESERVATION, BUSY = RESERVATION };

enum {
    CHEAP = 2,           /* So many bytes are always moved for each one that comes free. */
    DEAR = 64,           /* So many are moved where evicting more would only make more holes. */
    MOVED_MAX = 64 << 20 /* Moving so many bytes takes some ten milliseconds. */
};

/* Returns the most bytes to move for a hole of `length` bytes; `times` is CHEAP or DEAR. */
static inline uint64_t move_budget(uint64_t length, uint64_t times) {
    return min(times * length, length + MOVED_MAX);
}

/* Returns the first of some neighbours, none worse than `worst`, that are `length` bytes together
 * without the hard pins among them. It takes no more pins than may be moved for such a hole. */
uint32_t window_for(const Store *store, uint64_t length, enum obstacle worst);
/* Returns the P2PKV_OBSTACLE bits of the extents in such a window that cannot be moved. */
uint32_t window_obstacles(const Store *store, uint32_t first, uint64_t length);
/* Makes one hole of such a window, up to SOFT: what finds no other place is evicted, or pushed
 * aside if it is a hard pin. */
uint32_t window_clear(Store *store, uint32_t first, uint64_t length);
/* Joins holes by moving up to `budget` bytes, or moves nothing. */
uint32_t holes_join(Store *store, uint64_t length, uint64_t budget);

/* -- eviction.c */

/* Whether its cost earns the value P2PKV_COSTLY. */
bool weigh_cost(Store *store, const struct p2pkv_put *put);
/* Takes an object out of its ring. */
void ring_remove(Store *store, enum ring ring, uint32_t id);
/* A hole of `length` bytes; or 0, and nothing was evicted. */
uint32_t make_room(Store *store, uint64_t length, uint64_t now);
/* Tries the same for values that may never come: only what is old and not pinned goes. */
uint32_t make_room_ahead(Store *store, uint64_t length, uint64_t now);
/* Whether eviction can make room in the index. Only what has expired goes. */
bool key_may_fit(Store *store, size_t length, uint64_t now);
bool make_room_for_key(Store *store, size_t length, uint64_t now);
bool has_room_soon(const Store *store, uint64_t length);

#endif
