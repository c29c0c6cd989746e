#ifndef P2PKV_STORE_H
#define P2PKV_STORE_H

/*
 * The objects of one node. No clock, socket or thread: `now` is passed in, as by clock.h.
 *
 * A value comes in by one way: `p2pkv_allocate`, its bytes are written, `p2pkv_commit`.
 *
 *     allocated -> sealed -> committed -> retired -> gone
 *                  (bytes    (in the      (left, but
 *                  there)    index)       still held)
 *
 * A committed value may be evicted or moved whenever the lock is free, and an allocated one goes
 * with its bucket. Whoever touches a value's bytes without the lock *holds* it meanwhile.
 *
 * Every function from `p2pkv_yield` on wants the lock. Nobody waits for anything else under it.
 */

#include "index.h"
#include "packer.h"

/* A deliberate mistake for the simulator to find: see testing/sim/mutants.py. */
#ifdef P2PKV_MUTANTS
#define MUTANT(name) (getenv("P2PKV_TEST_MUTANT") && !strcmp(getenv("P2PKV_TEST_MUTANT"), #name))
#else
#define MUTANT(name) false
#endif

struct p2pkv_store;

/* Names an object or a reservation, and nothing once that is gone. 0: none. */
typedef uint64_t p2pkv_ref;

enum p2pkv_status { /* wire.Status */
    P2PKV_OK,
    P2PKV_MISS,
    P2PKV_NOT_PRIMARY,
    P2PKV_MOVING,
    P2PKV_STALLED,
    P2PKV_EXISTS,
    P2PKV_OUT_OF_MEMORY,
    P2PKV_QUOTA,
    P2PKV_TOO_LARGE,
    P2PKV_CONFLICT,
    P2PKV_CORRUPT,
    P2PKV_INVALID,
    P2PKV_INDETERMINATE,
    P2PKV_DEFERRED,
    P2PKV_LARGE,
    P2PKV_RANGE,
    P2PKV_NOT_ENOUGH_REPLICAS
};

enum { /* flags of objects */
    P2PKV_WRITE_ONCE = 1,
    P2PKV_SOFT_PIN = 2,    /* evicted only when nothing else is left */
    P2PKV_HARD_PIN = 4,    /* never evicted; within a quota */
    P2PKV_CLIENT_PIN = 8,  /* the same, for as long as some client wants it */
    P2PKV_IF_ABSENT = 16,
    P2PKV_DECIDED = 32,    /* it replaces whatever is there */
    P2PKV_BATCH = 64,      /* of an offline job: evicted first, down to their share */
    P2PKV_COSTLY = 128,    /* dear to compute again: eviction passes it once more */
    P2PKV_COLD = 256       /* on its way from another node's disk to ours, in the batch pool */
};

enum p2pkv_reason { /* why an object left: objects.Reason */
    P2PKV_EVICTED,
    P2PKV_EXPIRED,
    P2PKV_DELETED,
    P2PKV_OVERWRITTEN,
    P2PKV_DROPPED,
    P2PKV_CORRUPTED,
    P2PKV_REASONS
};

enum { P2PKV_METADATA = 128 }; /* bytes that an object is charged beside its key and extent */

/* Bytes of the arena that a value takes. */
static inline uint64_t p2pkv_extent_bytes(uint64_t size) {
    return (size + 2 * P2PKV_VALUE_HEADER - 1) & ~(uint64_t)(P2PKV_VALUE_HEADER - 1);
}

/* Names a write. An epoch has one primary, of one boot, so no restart brings a stamp back. */
static inline uint64_t p2pkv_stamp(uint64_t epoch, uint64_t number) {
    return (epoch << 40) + number;
}

/* -- life */

struct p2pkv_store_options {
    uint64_t arena_bytes, metadata_bytes, buckets;
    uint64_t key_bytes_max, value_bytes_max;
    uint64_t hard_pin_ppm; /* millionths of the memory */
    uint64_t objects;      /* the index takes pages for so many at once, for others as they come */
};

struct p2pkv_layout p2pkv_store_layout(const struct p2pkv_store_options *options);

/* `index` is zeroed memory of the layout's bytes, mapped from `fd` at `index_at`, or private if
 * `fd` is -1. NULL: there is no memory. The arena is used as far as `p2pkv_extend` allows. */
struct p2pkv_store *p2pkv_store_open(const struct p2pkv_store_options *options, void *arena,
                                     void *index, int fd, uint64_t index_at);
void p2pkv_store_close(struct p2pkv_store *store);

uint8_t *p2pkv_arena(const struct p2pkv_store *store);

static inline void p2pkv_prefetch_bytes(const void *start, size_t bytes) {
    for (size_t at = 0; at < bytes; at += 64)
        __builtin_prefetch((const char *)start + at);
    __builtin_prefetch((const char *)start + bytes - 1);
    __asm__ volatile(""); /* or GCC drops the calls of functions that do nothing else */
}

/* Begins to fetch what finding or putting this key will look at. */
void p2pkv_prefetch(const struct p2pkv_store *store, const struct p2pkv_key *key);

void p2pkv_lock(struct p2pkv_store *store);
void p2pkv_unlock(struct p2pkv_store *store);
/* Lets those who wait for the lock have it for a turn. */
void p2pkv_yield(struct p2pkv_store *store);

/* The steps after `p2pkv_prefetch`, each for all keys of a batch: `depth` counts up from 0. */
enum { P2PKV_PREFETCH_DEPTH = 3 };
void p2pkv_prefetch_entry(const struct p2pkv_store *store, const struct p2pkv_key *key, int depth);
/* All steps, and what taking their objects away will touch, for up to so many keys. */
enum { P2PKV_PREFETCHED = 32 };
void p2pkv_prefetch_removals(const struct p2pkv_store *store, const struct p2pkv_key *const *keys,
                             size_t count);

/* The arena's first `bytes` have pages. `growing`: more will come, so nothing is evicted. */
void p2pkv_extend(struct p2pkv_store *store, uint64_t bytes, bool growing);
/* Whether it is growing, and must do so before it has an extent of so many bytes. */
bool p2pkv_lacks_pages(struct p2pkv_store *store, uint64_t bytes);

/* Work ahead of need, `steps` at most of each kind: expiry up to `expired`, eviction's walk. */
uint64_t p2pkv_tidy(struct p2pkv_store *store, uint64_t steps, uint64_t expired, uint64_t now);

/* -- buckets */

bool p2pkv_open_bucket(struct p2pkv_store *store, uint32_t bucket);
/* How many objects went. Its allocations are aborted. Yields. */
uint64_t p2pkv_drop_bucket(struct p2pkv_store *store, uint32_t bucket);

/* Nobody else serves the bucket before `until`; 0: this node does not. Under the lock, so no thread
 * is between its look at the gate and its commit. */
void p2pkv_set_serving_deadline(struct p2pkv_store *store, uint32_t bucket, uint64_t until);
bool p2pkv_may_serve(const struct p2pkv_store *store, uint32_t bucket, uint64_t now);

/* The epoch in which this is the only copy, or 0: then a write needs no log, and nobody hears what
 * is evicted. */
void p2pkv_set_alone(struct p2pkv_store *store, uint32_t bucket, uint64_t epoch);
bool p2pkv_is_alone(const struct p2pkv_store *store, uint32_t bucket);
/* Whether its log has deletes under way. Then what is committed refuses no put: the log decides. */
void p2pkv_set_deleting(struct p2pkv_store *store, uint32_t bucket, bool deleting);

/* -- putting */

/* Memory whose values are not named yet: a client fills it from its start, extent by extent. */
struct p2pkv_reservation {
    p2pkv_ref ref; /* 0: none, or used up */
    uint64_t start, bytes;
};

/* From `least` to `most` bytes, within the reservations' share of the arena, or none. With `evict`
 * what is old and not pinned goes for it. */
struct p2pkv_reservation p2pkv_reserve(struct p2pkv_store *store, uint64_t least, uint64_t most,
                                       bool evict, uint64_t now);
/* Frees what is left of it. */
void p2pkv_unreserve(struct p2pkv_store *store, struct p2pkv_reservation *reservation);

struct p2pkv_put {
    struct p2pkv_key key;
    uint64_t size, ttl_ms;
    uint32_t flags;
    bool tentative; /* it is tried again if there is no room, so that counts as no refusal */
    uint32_t cost_us; /* of computing the value; 0: not told */
};

struct p2pkv_allocation {
    p2pkv_ref ref;
    uint64_t offset;          /* where the bytes go */
    enum p2pkv_status status; /* without `ref`: the put's answer, which may be OK */
};

/* An extent for a value, made room for, or cut off the start of `from` whatever the answer is.
 * OUT_OF_MEMORY: no eviction would help, so there was none. STALLED: there is room in a moment,
 * when the arena has grown or allocated values are committed. */
struct p2pkv_allocation p2pkv_allocate(struct p2pkv_store *store, const struct p2pkv_put *put,
                                       struct p2pkv_reservation *from, uint64_t now);

/* The bytes are there, with this checksum (0: none), and the commit will follow: writes the header,
 * by which a peer on this host can copy them. Of a committed value it sets the checksum. */
void p2pkv_seal(struct p2pkv_store *store, p2pkv_ref ref, uint64_t checksum);

/* Makes it the key's value, or frees it and says why not. `stamp` is the write's place in a log,
 * which has decided its conditions; 0: there is none. It will be evicted before `parent`, the value
 * before it in its batch, so that a chain of blocks loses its tail first. */
enum p2pkv_status p2pkv_commit(struct p2pkv_store *store, p2pkv_ref ref, uint64_t stamp,
                               p2pkv_ref parent, uint64_t now);

/* Commits a value that comes with its bucket from another node. That is no new write, so it makes
 * no other value older. Unless it is P2PKV_COSTLY, it is evicted before all that are young. */
enum p2pkv_status p2pkv_commit_copy(struct p2pkv_store *store, p2pkv_ref ref, uint64_t stamp,
                                    uint64_t now);

/* Whether it may still be committed. */
bool p2pkv_is_allocated(const struct p2pkv_store *store, p2pkv_ref ref);
/* False: it was committed or is gone, and is left alone. */
bool p2pkv_abort(struct p2pkv_store *store, p2pkv_ref ref);

/* Whether a put with these flags leaves a value with the `old` ones, and what it is told then. */
bool p2pkv_keeps_old(uint32_t old, uint32_t put, enum p2pkv_status *told);

/* -- reading */

/* What has expired by `now` is not found. */
p2pkv_ref p2pkv_find(const struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* The same, counted as a hit or miss, and as a use. */
p2pkv_ref p2pkv_get(struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* Counts what was found, or 0, in that way. */
void p2pkv_use(struct p2pkv_store *store, p2pkv_ref ref, uint64_t now);
/* Only tells eviction that it will be read. */
void p2pkv_mark(struct p2pkv_store *store, p2pkv_ref ref, uint64_t now);
/* Counts as load that so many bytes of it go to a reader. `p2pkv_get` does so for all of them. */
void p2pkv_carry(struct p2pkv_store *store, p2pkv_ref ref, uint64_t bytes);

/* An object, which must not be gone, as it is now. */
struct p2pkv_object {
    uint64_t offset, size, version, stamp;
    uint64_t ttl_ms, expires_at; /* before the commit, and after it */
    uint32_t bucket, flags;
};
struct p2pkv_object p2pkv_object_of(const struct p2pkv_store *store, p2pkv_ref ref);
uint64_t p2pkv_checksum_of(const struct p2pkv_store *store, p2pkv_ref ref);
size_t p2pkv_copy_key(const struct p2pkv_store *store, p2pkv_ref ref, uint8_t key[P2PKV_KEY_MAX]);
/* Adds it as an objects.Object; nil for 0. */
void p2pkv_add_object(struct p2pkv_packer *out, const struct p2pkv_store *store, p2pkv_ref ref);

/* Keeps the bytes where and as they are until as many releases. False: it is gone; is not held. */
bool p2pkv_acquire(struct p2pkv_store *store, p2pkv_ref ref);
bool p2pkv_release(struct p2pkv_store *store, p2pkv_ref ref);

/* -- changing what is committed; anything else gives MISS */

enum p2pkv_status p2pkv_remove(struct p2pkv_store *store, p2pkv_ref ref, enum p2pkv_reason reason);
/* The key's value, be it in memory or on disk. */
enum p2pkv_status p2pkv_delete(struct p2pkv_store *store, const struct p2pkv_key *key,
                               enum p2pkv_reason reason, uint64_t now);
enum p2pkv_status p2pkv_expire(struct p2pkv_store *store, p2pkv_ref ref, uint64_t expires_at);
enum p2pkv_status p2pkv_restamp(struct p2pkv_store *store, p2pkv_ref ref, uint64_t stamp);
/* Sets and clears flags of pins and of the batch pool; or QUOTA. */
enum p2pkv_status p2pkv_repin(struct p2pkv_store *store, p2pkv_ref ref, uint32_t set,
                              uint32_t clear);

/* Adds (bucket, key, stamp, checksum, reason) of what the store itself evicted or found corrupt in
 * buckets that are not alone, since this was called last. */
void p2pkv_take_losses(struct p2pkv_store *store, struct p2pkv_packer *out);

/* Adds a wire.Removed: the hashes of keys that were evicted, deleted, corrupt or expired from
 * position `since` on, if all are kept and no more than `most`. None is before the first call. */
void p2pkv_add_removals(struct p2pkv_store *store, uint64_t since, uint64_t most,
                        struct p2pkv_packer *out);

/* Adds an objects.Summary. */
void p2pkv_add_summary(const struct p2pkv_store *store, uint32_t bucket, struct p2pkv_packer *out);
/* Adds (key hash, stamp) of each object that does not expire and is in this digests.Slice. */
void p2pkv_add_stamps(const struct p2pkv_store *store, uint32_t bucket, uint32_t bits,
                      uint32_t number, struct p2pkv_packer *out);

/* -- uses, which a primary passes to its backups */

/* Adds (bucket, key) of up to `most` objects that were used since they were added last, in buckets
 * that are not alone. Each call goes on where the last one ended. Yields. */
void p2pkv_take_uses(struct p2pkv_store *store, uint64_t most, struct p2pkv_packer *out);
/* Marks a value that was used at its primary. Returns OK, MISS, or DEFERRED if it is only in a block
 * that the disk will soon give up. */
enum p2pkv_status p2pkv_keep(struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* Returns whether the value was read in this turn of the ring, or has only just begun the turn. */
bool p2pkv_is_warm(const struct p2pkv_store *store, p2pkv_ref ref);
/* Returns the bytes that are free, or hold unread values that are next in turn for eviction. */
uint64_t p2pkv_cold_bytes(const struct p2pkv_store *store);

/* -- why a put finds no room */

/* These are the bits of objects.Obstacle, which explains them. */
enum {
    P2PKV_OBSTACLE_FULL_INDEX = 1,
    P2PKV_OBSTACLE_SMALL_MEMORY = 2,
    P2PKV_OBSTACLE_PINNED_BYTES = 4,
    P2PKV_OBSTACLE_SCATTERED_PINS = 8,
    P2PKV_OBSTACLE_HELD_VALUE = 16,
    P2PKV_OBSTACLE_UNFINISHED_WRITE = 32,
    P2PKV_OBSTACLE_RESERVATION = 64
};

/* Returns what would have to go for such a value to fit, or 0 if eviction can make room. */
uint32_t p2pkv_obstacles(struct p2pkv_store *store, uint64_t size, size_t key_length, uint64_t now);

/* -- keys in order */

/* The keys of a bucket that start with `prefix`, up to `last` unless that is empty. */
struct p2pkv_range {
    uint32_t bucket;
    const uint8_t *prefix, *last;
    size_t prefix_length, last_length;
};

/* Sorts up to so many new keys; whether all are in order now. */
bool p2pkv_sort(struct p2pkv_store *store, uint32_t bucket, uint64_t steps);

/* The first sorted object of the range behind the key `after`, even if it has expired. */
p2pkv_ref p2pkv_next(const struct p2pkv_store *store, const struct p2pkv_range *range,
                     const uint8_t *after, size_t length);

/* Shows `visit` the objects of the range, in no order, until that says false; whether it saw all.
 * It may remove the one that it is shown. */
typedef bool p2pkv_visit(void *context, p2pkv_ref ref, const struct p2pkv_key *key);
bool p2pkv_walk(struct p2pkv_store *store, const struct p2pkv_range *range, p2pkv_visit *visit,
                void *context);

/* Deletes, in no order, until `*count` is `limit`; whether there may be more. Yields. */
bool p2pkv_delete_range(struct p2pkv_store *store, const struct p2pkv_range *range, uint64_t limit,
                        uint64_t *count, uint64_t now);

/* -- hot copies. One is put as P2PKV_DECIDED, into the bucket behind the last. */

/* Our copy of another node's value, while its loan lasts. */
p2pkv_ref p2pkv_find_hot(const struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* Whether others may have copies of any key of ours; of that with this `p2pkv_chain_hash`. */
bool p2pkv_has_hot_leases(const struct p2pkv_store *store);
bool p2pkv_is_hot_leased(const struct p2pkv_store *store, uint32_t hash);

/* -- the disk below the memory. Without one, nothing is found or voided. */

struct p2pkv_tier_options {
    uint64_t disk;   /* a `struct p2pkv_disk *`, which outlives the store */
    uint64_t ghosts; /* so many evicted keys are remembered for a second use; 0: all is written */
    uint64_t thread; /* whether one is to call `p2pkv_tier_write` */
};

/* Before a bucket is open. False: there is no memory or thread. */
bool p2pkv_tier_open(struct p2pkv_store *store, const struct p2pkv_tier_options *options);
/* Writes some of what waits, giving up the lock meanwhile; whether it got on. */
bool p2pkv_tier_write(struct p2pkv_store *store, uint64_t now);
/* Queues a value that has come with its bucket, to be written whatever the daily budget says. */
void p2pkv_tier_take_move(struct p2pkv_store *store, p2pkv_ref ref);

/* Sets `*flags` if it is, unless that is NULL. */
bool p2pkv_is_on_disk(const struct p2pkv_store *store, const struct p2pkv_key *key, uint32_t *flags,
                      uint64_t now);
void p2pkv_invalidate_on_disk(struct p2pkv_store *store, const struct p2pkv_key *key);
/* Also behind the range's `last`, where its next turn would go on. */
void p2pkv_invalidate_prefix_on_disk(struct p2pkv_store *store, const struct p2pkv_range *range);
/* Without the lock, before a write is acknowledged: waits until no power cut undoes a void. */
void p2pkv_settle(const struct p2pkv_store *store);
bool p2pkv_is_settled(const struct p2pkv_store *store);

/* Blocks on their way into memory, in these steps. Once it is started and all are read, its address
 * is written to `pipe`. The values are held until its end. NULL: there is no memory. */
struct p2pkv_load *p2pkv_load_new(size_t keys, size_t key_bytes, int pipe);
/* MISS: it is not on disk alone. Else as `p2pkv_allocate`. */
enum p2pkv_status p2pkv_load_add(struct p2pkv_store *store, struct p2pkv_load *load,
                                 const struct p2pkv_key *key, uint64_t now);
void p2pkv_load_start(struct p2pkv_store *store, struct p2pkv_load *load);
/* Yields. */
void p2pkv_load_commit(struct p2pkv_store *store, struct p2pkv_load *load, uint64_t now);
void p2pkv_load_end(struct p2pkv_store *store, struct p2pkv_load *load);

/* The first disagreement among index, extents, rings and figures, or NULL. Slow; for tests. */
const char *p2pkv_audit(const struct p2pkv_store *store);

#endif
