#ifndef P2PKV_STORE_H
#define P2PKV_STORE_H

/* A node's in-memory object store. It uses no clock, socket or thread: callers pass in `now`, as
 * read by clock.h.
 *
 * There is one way to add a value: call `p2pkv_allocate`, write the bytes, call `p2pkv_commit`.
 *
 *     allocated -> sealed -> committed -> retired -> gone
 *                  (bytes    (in the      (left, but
 *                  there)    index)       still referenced)
 *
 * A committed value may be evicted or moved whenever the lock is free, and an allocated one is
 * dropped with its bucket. So code that accesses a value's bytes without the lock must *hold a
 * reference* to it meanwhile (`p2pkv_acquire`). A `p2pkv_ref` alone is only a handle, and keeps
 * nothing alive.
 *
 * The caller must hold the lock for every function from `p2pkv_yield` on. No thread blocks on
 * anything else while holding the lock. A function that "yields" temporarily releases the lock. */

#include "index.h"
#include "packer.h"
#include "tenant.h"
#include "wire_api.h"

/* MUTANT switches on a deliberate bug for the simulator to find. See
 * tests/simulators/replication/mutants.py. */
#ifdef P2PKV_MUTANTS
#define MUTANT(name) (getenv("P2PKV_TEST_MUTANT") && !strcmp(getenv("P2PKV_TEST_MUTANT"), #name))
#else
#define MUTANT(name) false
#endif

struct p2pkv_store;

/* A handle for an object or a reservation. It includes a generation number, so a stale handle is
 * detected after its target is freed. 0 means none. */
typedef uint64_t p2pkv_ref;

/* These flags say how a value is put, and how it is evicted. */
enum {
    /* The value is write-once, so a later put leaves it as it is. */
    P2PKV_WRITE_ONCE = 1,
    /* The value has a soft pin, so it is evicted only when nothing else is left. */
    P2PKV_SOFT_PIN = 2,
    /* The value is never evicted. A quota limits all such hard pins together. */
    P2PKV_HARD_PIN = 4,
    /* The value has a pin that forbids its eviction for as long as some client wants that. */
    P2PKV_CLIENT_PIN = 8,
    /* The put stores the value only if the key has none. */
    P2PKV_IF_ABSENT = 16,
    /* The put's conditions (write-once, if-absent) were already checked, for example by the
     * primary, so it replaces any existing value unconditionally. Its hard pin is subject to the
     * limit instead of the quota (shares.c), and is softened beyond that. */
    P2PKV_DECIDED = 32,
    /* The value belongs to an offline job. Such values are evicted first, down to a tenth of their
     * tenant's memory. */
    P2PKV_BATCH = 64,
    /* The value is expensive to compute again, so eviction passes over it once more. */
    P2PKV_COSTLY = 128,
    /* The value is on its way from another node's disk to this node's, and is evicted early, like
     * those of batch jobs. */
    P2PKV_COLD = 256,
    /* If the disk has a write backlog, the writer will request disk admission for the value's
     * prompt. Only a put has this flag. */
    P2PKV_OFFERED = 1 << 16,
    /* The value is a KV block that belongs in memory even if the disk has it (recomputed.c). Only a
     * put has this flag. */
    P2PKV_RECOMPUTED = 1 << 17,
    /* The put evicts nothing, and fails instead. Only a put has this flag. */
    P2PKV_NO_EVICTION = 1 << 18
};

/* In snapshots and in the warm restart inventory, the bits of `flags` from this one up hold the
 * seconds until a soft pin expires. Earlier versions ignore those bits. */
enum { P2PKV_SOFT_PIN_SHIFT = 32 };

/* These are the reasons for which an object leaves the store. objects.RemovalReason has the same
 * numbers. */
enum p2pkv_reason {
    P2PKV_EVICTED,
    P2PKV_EXPIRED,
    P2PKV_DELETED,
    P2PKV_OVERWRITTEN,
    P2PKV_DROPPED,
    P2PKV_CORRUPTED,
    P2PKV_REASONS
};

/* Each object is charged this many bytes of metadata, in addition to its key and its extent. */
enum { P2PKV_METADATA = 128 };

/* Returns the bytes of the arena that a value of `size` bytes takes, header included. */
static inline uint64_t p2pkv_extent_bytes(uint64_t size) {
    return (size + 2 * P2PKV_VALUE_HEADER - 1) & ~(uint64_t)(P2PKV_VALUE_HEADER - 1);
}

/* Returns the *stamp* that uniquely identifies a write. Each epoch belongs to a single boot of a
 * single primary, so stamps are not reused after a restart. */
static inline uint64_t p2pkv_stamp(uint64_t epoch, uint64_t number) {
    return (epoch << 40) + number;
}

/* -- opening, locking and housekeeping */

struct p2pkv_store_options {
    uint64_t arena_bytes, metadata_bytes, buckets;
    uint64_t key_bytes_max, value_bytes_max;
    uint64_t hard_pin_ppm; /* Hard pins may take this many millionths of the memory. */
    /* The index allocates pages for this many objects up front, and for more on demand. */
    uint64_t objects;
};

struct p2pkv_layout p2pkv_store_layout(const struct p2pkv_store_options *options);

/* Opens a store, or returns NULL if there is no memory. `index` is zeroed memory of the size given
 * by `p2pkv_store_layout`. It is mapped from `fd` at offset `index_at`, or is private memory if
 * `fd` is -1. No part of the arena is used until `p2pkv_extend` makes it available. */
struct p2pkv_store *p2pkv_store_open(const struct p2pkv_store_options *options, void *arena,
                                     void *index, int fd, uint64_t index_at);
void p2pkv_store_close(struct p2pkv_store *store);

uint8_t *p2pkv_arena(const struct p2pkv_store *store);

static inline void p2pkv_prefetch_bytes(const void *start, size_t bytes) {
    for (size_t at = 0; at < bytes; at += 64)
        __builtin_prefetch((const char *)start + at);
    __builtin_prefetch((const char *)start + bytes - 1);
    /* Without this empty statement, GCC drops calls of functions that only prefetch. */
    __asm__ volatile("");
}

/* Prefetches the start of the key's hash chain, which a lookup or a put reads first. */
void p2pkv_prefetch(const struct p2pkv_store *store, const struct p2pkv_key *key);

void p2pkv_lock(struct p2pkv_store *store);
void p2pkv_unlock(struct p2pkv_store *store);
/* Lets the threads that wait for the store's lock have it, and then takes it again. */
void p2pkv_yield(struct p2pkv_store *store);

/* Prefetching follows a hash chain of the index for this many entries. */
enum { P2PKV_PREFETCH_DEPTH = 3 };
/* Prefetches the entry at `depth` in the key's hash chain. After `p2pkv_prefetch`, call it for all
 * keys of a batch with depth 0, then with depth 1, and so on. */
void p2pkv_prefetch_entry(const struct p2pkv_store *store, const struct p2pkv_key *key, int depth);
/* One call of `p2pkv_prefetch_removals` takes at most this many keys. */
enum { P2PKV_PREFETCHED = 32 };
/* Prefetches all that finding these keys and removing their objects will touch. */
void p2pkv_prefetch_removals(const struct p2pkv_store *store, const struct p2pkv_key *const *keys,
                             size_t count);

/* Makes the arena's first `bytes` available, once they are backed by physical pages. `growing`
 * means that more pages will follow, so puts wait for them instead of evicting. */
void p2pkv_extend(struct p2pkv_store *store, uint64_t bytes, bool growing);
/* Returns true if the arena is growing, and must grow further to have an extent of `bytes`. */
bool p2pkv_lacks_pages(struct p2pkv_store *store, uint64_t bytes);

/* Does periodic housekeeping, at most `steps` steps of each task. It removes objects that had
 * expired by the time `expired`, and advances the eviction scan so that later puts find a victim
 * quickly. Returns the number of expired objects removed. */
uint64_t p2pkv_tidy(struct p2pkv_store *store, uint64_t steps, uint64_t expired, uint64_t now);

/* -- tenants; see shares.c and erasing.c */

/* A tenant's shares are millionths of the memory, and of the metadata limit. */
struct p2pkv_tenant_shares {
    uint8_t prefix[P2PKV_TENANT_PREFIX_BYTES];
    uint64_t least_ppm, most_ppm;
};

/* Replaces the shares of all tenants. */
void p2pkv_set_shares(struct p2pkv_store *store, const struct p2pkv_tenant_shares *tenants,
                      size_t count);
/* Sets the prefixes of all removed tenants, which are concatenated. Their values are rejected from
 * now on, and `p2pkv_erase` removes them. Returns false if there is no memory. */
bool p2pkv_set_removed(struct p2pkv_store *store, const uint8_t *prefixes, size_t count);
/* Erases values of removed tenants for some milliseconds, and returns true if more may remain. It
 * periodically yields the store's lock. */
bool p2pkv_erase(struct p2pkv_store *store);

/* -- buckets */

/* Lets the store take values of the bucket. Returns false if it is open already or not emptied yet,
 * or if there is no such bucket. */
bool p2pkv_open_bucket(struct p2pkv_store *store, uint32_t bucket);
/* Hides the bucket's values from all readers, ahead of closing it. They stay hidden until every
 * such call has been matched by a `p2pkv_close_bucket`. `p2pkv_wake` still works meanwhile. */
void p2pkv_announce_close(struct p2pkv_store *store, uint32_t bucket);
/* Stops serving the bucket, aborts its allocations, and returns how many objects it still has. */
uint64_t p2pkv_close_bucket(struct p2pkv_store *store, uint32_t bucket);
/* Removes up to `steps` objects of a closed bucket or, with `keep`, makes them dormant. It
 * periodically yields the store's lock. */
void p2pkv_empty_bucket(struct p2pkv_store *store, uint32_t bucket, uint64_t steps, bool keep);

/* Lets this node serve the bucket until the time `until`. The caller guarantees that no other node
 * serves it before then. With 0, this node stops serving it immediately. Threads check the deadline
 * and commit while holding the store's lock, so it cannot change between those two steps. */
void p2pkv_set_serving_deadline(struct p2pkv_store *store, uint32_t bucket, uint64_t until);
bool p2pkv_may_serve(const struct p2pkv_store *store, uint32_t bucket, uint64_t now);

/* Sets the epoch in which this node is the bucket's only replica (it is *alone*), or 0 if there are
 * other replicas. While it is alone, writes bypass the replication log, and evictions are not
 * recorded for `p2pkv_take_losses`. */
void p2pkv_set_alone(struct p2pkv_store *store, uint32_t bucket, uint64_t epoch);
bool p2pkv_is_alone(const struct p2pkv_store *store, uint32_t bucket);
/* Records whether the bucket's replication log has uncommitted deletes. If so, an existing value
 * may be about to disappear. `p2pkv_allocate` then skips the write-once and if-absent checks, and
 * the log evaluates them instead. */
void p2pkv_set_deleting(struct p2pkv_store *store, uint32_t bucket, bool deleting);

/* -- putting */

/* A reservation is arena memory set aside for one client's future puts. The client writes values
 * into it back to back, from its start, before it sends their keys. */
struct p2pkv_reservation {
    /* This names the reservation in the store. It is 0 if the reservation was rejected or is used
     * up. */
    p2pkv_ref ref;
    uint64_t start, bytes;
};

/* Reserves from `least` to `most` bytes of the arena, within the limit for reservations, or returns
 * an empty reservation. It counts against the tenant in `slot`. With `evict`, old values without
 * pins are evicted for it. */
struct p2pkv_reservation p2pkv_reserve(struct p2pkv_store *store, uint32_t slot, uint64_t least,
                                       uint64_t most, bool evict, uint64_t now);
/* Frees what is left of the reservation. */
void p2pkv_unreserve(struct p2pkv_store *store, struct p2pkv_reservation *reservation);

/* Specifies how a put stores its values. It is `PutOptions` of protocol/wire/, with the booleans
 * joined into `flags`. A field that is 0 requests nothing. */
struct p2pkv_put_options {
    uint64_t ttl_ms;
    uint32_t flags;
    uint32_t min_replicas; /* This many in-sync replicas must have each value. */
    uint32_t cost_us;      /* Computing each value took this long. */
    uint32_t soft_pin_s;   /* A soft pin expires after this many seconds. */
    uint32_t kept_pins;    /* Each value inherits these pins from the value that it replaces. */
};

struct p2pkv_put {
    struct p2pkv_key key;
    uint64_t size;
    struct p2pkv_put_options options;
    /* The caller retries the put if there is no memory, so the metrics count no rejection. */
    bool tentative;
};

struct p2pkv_allocation {
    p2pkv_ref ref;
    uint64_t offset; /* The value's bytes go to this offset in the arena. */
    /* If nothing was allocated, this is the put's final status, which may be OK. */
    enum p2pkv_status status;
};

/* Allocates an extent for a value, evicting if needed. If `from` is not NULL, the extent is taken
 * from the start of that reservation, which shrinks even if the put is rejected.
 *
 * Without a reservation, it yields the store's lock whenever it has evicted and moved values for
 * about a millisecond, counting earlier calls under the same hold of the lock.
 *
 * OUT_OF_MEMORY means that no eviction would help. STALLED means that the caller should retry
 * shortly, when the arena has grown or in-flight puts are committed. A put that quotas or pins rule
 * out evicts nothing. But if values in use split the arena, a put may be rejected after it has
 * evicted the values of other tenants down to their guarantees. */
struct p2pkv_allocation p2pkv_allocate(struct p2pkv_store *store, const struct p2pkv_put *put,
                                       struct p2pkv_reservation *from, uint64_t now);

/* Which values may be evicted. P2PKV_EVICT_OLD is for reservations, which a client may never fill,
 * and excludes young and soft-pinned values. */
enum p2pkv_victims { P2PKV_EVICT_ANY, P2PKV_EVICT_OLD, P2PKV_EVICT_NONE };

/* The progress of reclaiming memory for one put (reclaim.c). It starts zeroed, and owns nothing. */
struct p2pkv_reclaim {
    enum p2pkv_victims victims;
    bool begun; /* The put was found to be possible. */
    /* The tenant's usage must fall to these levels. */
    uint64_t memory_allowed, metadata_allowed;
    /* While `compacts` is set, the hole before the value `cursor` is being enlarged. It had
     * `hole_bytes` after the last step. With `clears`, values in its way may be evicted, except
     * those of the `spared` tenants. */
    bool compacts, clears;
    p2pkv_ref cursor;
    uint64_t hole_bytes;
    unsigned __int128 spared;
    uint64_t evicted_bytes, restarts;
    uint64_t retries, retry_at; /* These are used only by `p2pkv_prepare_room`. */
    uint64_t searched_at; /* This many bytes were free at the last search for holes to merge. */
};

/* Evicts and moves values ahead of a large `p2pkv_allocate`, so that the calling thread can serve
 * other requests in between. One call costs about as much as copying `budget` bytes. Returns true
 * if it should be called again. */
bool p2pkv_prepare_room(struct p2pkv_store *store, const struct p2pkv_put *put,
                        struct p2pkv_reclaim *state, uint64_t budget, uint64_t now);

/* Records that an allocated value's transfer has made progress at the time `at`. Puts that need its
 * memory wait for it while that happens, and fail otherwise. */
void p2pkv_note_progress(struct p2pkv_store *store, p2pkv_ref ref, uint64_t at);

/* Declares that the value is completely written and will be committed. This writes the value's
 * header, which another node on this host needs to copy the value through shared memory. `checksum`
 * is 0 if there is none. For a committed value, it only sets the checksum. */
void p2pkv_seal(struct p2pkv_store *store, p2pkv_ref ref, uint64_t checksum);

/* Publishes the object as its key's value, or frees it and returns the reason.
 *
 * `stamp` identifies the write in the replication log, which has already checked the put's
 * conditions. Without a log it is 0, and the conditions are checked here. `parent` is the previous
 * value of the same batch. The new value will be evicted before it, so that a prompt's blocks are
 * evicted tail first. */
enum p2pkv_status p2pkv_commit(struct p2pkv_store *store, p2pkv_ref ref, uint64_t stamp,
                               p2pkv_ref parent, uint64_t now);

/* Commits the object if it is a recomputation of its key's block on disk, and returns true if
 * so. */
bool p2pkv_commit_recomputed(struct p2pkv_store *store, p2pkv_ref ref, const struct p2pkv_key *key,
                             p2pkv_ref parent, uint64_t now);

/* Commits a value that was copied from another node as part of a bucket transfer. This is not a new
 * write, so it does not advance the clock by which other values age. Unless the value is
 * P2PKV_COSTLY, it is inserted as old, and is evicted before recently used values. */
enum p2pkv_status p2pkv_commit_copy(struct p2pkv_store *store, p2pkv_ref ref, uint64_t stamp,
                                    uint64_t now);

/* Returns true if the object is allocated, and so may still be committed. */
bool p2pkv_is_allocated(const struct p2pkv_store *store, p2pkv_ref ref);
/* Frees an uncommitted object. Returns false, and does nothing, if it is committed or gone. */
bool p2pkv_abort(struct p2pkv_store *store, p2pkv_ref ref);

/* Returns true if a put with the flags `put` leaves a value with the flags `old` in place. In that
 * case it sets `*status` to the put's result. */
bool p2pkv_keeps_old(uint32_t old, uint32_t put, enum p2pkv_status *status);

/* -- reading */

/* Returns the key's object, or 0 if there is none, it has expired by `now`, or its bucket is closed
 * or about to be. */
p2pkv_ref p2pkv_find(const struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* Finds the key like `p2pkv_find`, and counts a hit or a miss. A hit also sets the value's
 * reference bit, and adds to its bucket's load metrics. */
p2pkv_ref p2pkv_get(struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* Counts a hit and a use of the object, or a miss of the key if `ref` is 0. */
void p2pkv_use(struct p2pkv_store *store, const struct p2pkv_key *key, p2pkv_ref ref, uint64_t now);
/* Tells eviction that the object will be read, without counting a hit. */
void p2pkv_mark(struct p2pkv_store *store, p2pkv_ref ref, uint64_t now);
/* Adds a read of `bytes` of the value to its bucket's load metrics. `p2pkv_get` does this for the
 * whole value. */
void p2pkv_carry(struct p2pkv_store *store, p2pkv_ref ref, uint64_t bytes);

/* This describes a stored value at one moment. The functions below take only refs of objects that
 * exist. */
struct p2pkv_object {
    uint64_t offset, size, version, stamp;
    /* A value has its time to live in `ttl_ms` before its commit, and its expiry in `expires_at`
     * after it. */
    uint64_t ttl_ms, expires_at;
    uint32_t bucket, flags;
    uint32_t soft_pin_s; /* Its soft pin expires after this many seconds, or never if this is 0. */
};
struct p2pkv_object p2pkv_object_of(const struct p2pkv_store *store, p2pkv_ref ref);
uint64_t p2pkv_checksum_of(const struct p2pkv_store *store, p2pkv_ref ref);
size_t p2pkv_copy_key(const struct p2pkv_store *store, p2pkv_ref ref, uint8_t key[P2PKV_KEY_MAX]);
/* Appends a value's key, place and metadata to `out` as an objects.Object, or nil if `ref` is 0. */
void p2pkv_add_object(struct p2pkv_packer *out, const struct p2pkv_store *store, p2pkv_ref ref);

/* Acquires a reference to a value, which keeps the bytes in place and unchanged until it is
 * released. Returns false if the object is gone. */
bool p2pkv_acquire(struct p2pkv_store *store, p2pkv_ref ref);
/* Releases a reference to a value. Returns false if the object had none. */
bool p2pkv_release(struct p2pkv_store *store, p2pkv_ref ref);

/* -- changing committed objects. These functions return MISS for any other object. */

enum p2pkv_status p2pkv_remove(struct p2pkv_store *store, p2pkv_ref ref, enum p2pkv_reason reason);
/* Removes the key's value, whether it is in memory or on disk. */
enum p2pkv_status p2pkv_delete(struct p2pkv_store *store, const struct p2pkv_key *key,
                               enum p2pkv_reason reason, uint64_t now);
enum p2pkv_status p2pkv_expire(struct p2pkv_store *store, p2pkv_ref ref, uint64_t expires_at);
enum p2pkv_status p2pkv_restamp(struct p2pkv_store *store, p2pkv_ref ref, uint64_t stamp);
/* Sets and clears a value's pin flags and P2PKV_BATCH. Returns QUOTA if a new hard pin would exceed
 * the hard-pin quota or, if `set` has P2PKV_DECIDED, the limit for copies. */
enum p2pkv_status p2pkv_repin(struct p2pkv_store *store, p2pkv_ref ref, uint32_t set,
                              uint32_t clear);

/* Appends (bucket, key, stamp, checksum, reason) for each object that the store has evicted or
 * found corrupt since the last call. Buckets without other copies are left out. */
void p2pkv_take_losses(struct p2pkv_store *store, struct p2pkv_packer *out);

/* Appends a wire.Removed with the hashes of the keys that were evicted, deleted, corrupt or
 * expired, from position `since` of the removal history on. Only keys of the tenant in slot
 * `tenant` are listed. The list is nil if the history no longer reaches back to `since`, or if
 * there are more than `most` keys. The history is recorded from the first call on. */
void p2pkv_add_removals(struct p2pkv_store *store, uint32_t tenant, uint64_t since, uint64_t most,
                        struct p2pkv_packer *out);

/* Appends the bucket's number of values, their bytes and their digest (objects.Summary). */
void p2pkv_add_summary(const struct p2pkv_store *store, uint32_t bucket, struct p2pkv_packer *out);
/* Returns an object of the open bucket whose key has this hash, or 0. */
p2pkv_ref p2pkv_find_hash(const struct p2pkv_store *store, uint32_t bucket, uint64_t hash,
                          uint64_t now);
/* Appends (key hash, stamp) for each object without an expiry in one part of a bucket (a
 * digests.Slice), so that copies can be compared. */
void p2pkv_add_stamps(const struct p2pkv_store *store, uint32_t bucket, uint32_t bits,
                      uint32_t number, struct p2pkv_packer *out);

/* -- uses, which a primary passes to its backups */

/* Appends (bucket, key) for up to `most` objects that were used since they were last reported, in
 * buckets that have backups. Each call continues where the last one ended. It periodically yields
 * the store's lock. */
void p2pkv_take_uses(struct p2pkv_store *store, uint64_t most, struct p2pkv_packer *out);
/* Sets a backup's reference bit for a value that was used at its primary. Returns OK, MISS, or
 * DEFERRED if it is only in a block that the disk will soon evict. */
enum p2pkv_status p2pkv_keep(struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t now);
/* Returns true if the value was read since eviction last passed it. */
bool p2pkv_was_read(const struct p2pkv_store *store, p2pkv_ref ref);
/* Returns true if the value was read since eviction last passed it, or is still young. */
bool p2pkv_is_warm(const struct p2pkv_store *store, p2pkv_ref ref);
/* Estimates how many bytes the tenant in `slot` could store without evicting recently read values.
 * This is the free memory plus the unread values that are next in line for eviction, limited by the
 * tenants' shares. */
uint64_t p2pkv_cold_bytes(const struct p2pkv_store *store, uint32_t slot);

/* -- touches, by which engines update the recency of their blocks; see touch.c */

/* The state that is carried from key to key while a prompt's blocks are touched, first to last. */
struct p2pkv_touches {
    enum p2pkv_touching how;
    uint64_t engine;
    /* The block last positioned in the main ring ([0]) and in the redundant ring ([1]). The next
     * block is inserted just ahead of it, and so is evicted earlier. */
    p2pkv_ref last[2];
};

/* The values of `Touched.found`. */
enum p2pkv_touched { P2PKV_NOT_FOUND, P2PKV_FOUND, P2PKV_FOUND_ON_DISK };

/* Touches the prompt's next key. */
enum p2pkv_touched p2pkv_touch_key(struct p2pkv_store *store, struct p2pkv_touches *touches,
                                   const struct p2pkv_key *key, uint64_t now);

/* -- why a put gets no memory */

/* Each of these bits is a reason why eviction cannot free memory for a put. objects.OomCause
 * explains them. */
enum {
    P2PKV_OBSTACLE_FULL_INDEX = 1,
    P2PKV_OBSTACLE_SMALL_MEMORY = 2,
    P2PKV_OBSTACLE_PINNED_BYTES = 4,
    P2PKV_OBSTACLE_SCATTERED_PINS = 8,
    P2PKV_OBSTACLE_HELD_VALUE = 16,
    P2PKV_OBSTACLE_UNFINISHED_WRITE = 32,
    P2PKV_OBSTACLE_RESERVATION = 64,
    P2PKV_OBSTACLE_GREATEST_SHARE = 128,
    P2PKV_OBSTACLE_GUARANTEES = 256
};

/* Returns the reasons why a value of this size and tenant does not fit, or 0 if eviction can free
 * the memory. */
uint32_t p2pkv_obstacles(struct p2pkv_store *store, uint32_t slot, uint64_t size, size_t key_length,
                         uint64_t now);

/* -- keys in order */

/* A range has the keys of a bucket that start with `prefix`, up to and including `last` unless that
 * is empty. A prefix shorter than P2PKV_TENANT_MAGIC, such as the empty prefix, excludes all
 * tenants' keys unless `with_tenants` is set. */
struct p2pkv_range {
    uint32_t bucket;
    const uint8_t *prefix, *last;
    size_t prefix_length, last_length;
    bool with_tenants;
};

/* Sorts up to `steps` new keys into their bucket's tree, for scans. Returns true if all keys of the
 * bucket are sorted now. */
bool p2pkv_sort(struct p2pkv_store *store, uint32_t bucket, uint64_t steps);

/* Returns the first sorted object of the range after the key `after`, even if it has expired, or 0
 * if there is none. */
p2pkv_ref p2pkv_next(const struct p2pkv_store *store, const struct p2pkv_range *range,
                     const uint8_t *after, size_t length);

/* Lists the object that `p2pkv_next` would return and some that directly follow it, and returns
 * their number. That is 0 only at the range's end. `most` must be 1 to P2PKV_LISTED_MAX. */
enum { P2PKV_LISTED_MAX = 64 };
size_t p2pkv_list(const struct p2pkv_store *store, const struct p2pkv_range *range,
                  const uint8_t *after, size_t length, p2pkv_ref *refs, size_t most);

/* Calls `visit` for the objects of the range, in no order, until it returns false. Returns true if
 * all objects were visited. `visit` may remove the object that it is given. */
typedef bool p2pkv_visit(void *context, p2pkv_ref ref, const struct p2pkv_key *key);
bool p2pkv_walk(struct p2pkv_store *store, const struct p2pkv_range *range, p2pkv_visit *visit,
                void *context);

/* A range deletion with this limit removes all its keys in one step. It equals store.ALL. */
#define P2PKV_ALL (1ull << 62)
/* Deletes objects of the range in arbitrary order, and adds their number to `*count`. It stops when
 * `*count` reaches `limit`. Unless `limit` is P2PKV_ALL, it also stops after skipping a few
 * thousand keys outside the range. Returns true if more may remain. It periodically yields the
 * store's lock. */
bool p2pkv_delete_range(struct p2pkv_store *store, const struct p2pkv_range *range, uint64_t limit,
                        uint64_t *count, uint64_t now);

/* A bitmap of this size has a bit for each bucket of any store. */
enum { P2PKV_BITMAP_BYTES = 65536 / 8 };
/* Examines buckets from `range.bucket` on for a few milliseconds, and returns the next one. It sets
 * the bit in `empty` of each that certainly has no key of the range, in memory or on disk, and also
 * that in `served` if the node may serve it. It yields the store's lock. */
uint32_t p2pkv_prune(struct p2pkv_store *store, struct p2pkv_range range, bool for_deletion,
                     uint8_t *empty, uint8_t *served, uint64_t now);

/* Adds some values to the totals of totals_api.h, and yields the store's lock. Start at `id` 0.
 * Returns the id at which to go on, or 0 at the end. */
struct p2pkv_totals;
uint64_t p2pkv_sum(struct p2pkv_store *store, struct p2pkv_totals *totals, uint64_t id,
                   uint64_t now);

/* -- dormant values; see dormant.c */

/* These choices say which of a bucket's dormant values are served again. dormant_values.Waking has
 * the same numbers. */
enum p2pkv_waking {
    P2PKV_WAKE_ALL,
    /* Dormant values are served again if they are write-once, and the bucket has no tombstone for
     * them. */
    P2PKV_WAKE_SPARED,
    /* This choice serves only the dormant values that the disk has too, from the same put. */
    P2PKV_WAKE_ON_DISK
};
/* Looks at the next `steps` dormant values of an open bucket, serves the chosen ones again, and
 * returns their number. It periodically yields the store's lock. */
uint64_t p2pkv_wake(struct p2pkv_store *store, uint32_t bucket, enum p2pkv_waking which,
                    uint64_t steps);
/* Serves the key's dormant value again, with this expiry and these pins, if it stems from the write
 * that `stamp` identifies. */
bool p2pkv_confirm(struct p2pkv_store *store, const struct p2pkv_key *key, uint64_t stamp,
                   uint64_t expires_at, uint64_t flags);
/* Returns the key's dormant value, or 0. */
p2pkv_ref p2pkv_find_dormant(const struct p2pkv_store *store, const struct p2pkv_key *key);
/* Frees up to `steps` of the bucket's dormant values, and returns their number. It periodically
 * yields the store's lock. */
uint64_t p2pkv_drop_dormant(struct p2pkv_store *store, uint32_t bucket, uint64_t steps);

/* -- tombstones; see tombstones.c */

enum { P2PKV_TOMBSTONE_BYTES = 4096 };
/* Replaces a bucket's tombstones with the Bloom filter `bits`, or with an empty one if `bits` is
 * NULL. They cover all changes from the start of epoch `since` on. `since` = 0 marks them as
 * incomplete, as after a range deletion: any key may then have changed. */
void p2pkv_set_tombstones(struct p2pkv_store *store, uint32_t bucket, uint64_t since,
                          const uint8_t *bits);
/* Adds a tombstone for a key that was deleted or changed, so that no dormant value of it is served
 * again. */
void p2pkv_add_tombstone(struct p2pkv_store *store, const struct p2pkv_key *key);
/* Adds a tombstone for a deleted range. Unless the range is a tenant's, the tombstone covers the
 * whole bucket. */
void p2pkv_add_range_tombstone(struct p2pkv_store *store, const struct p2pkv_range *range);
/* Makes the bucket's dormant (unverified) blocks on disk readable again if they are write-once and
 * have no tombstone. One call covers the disk index's hash chains `from` to `to`. Returns the
 * number of blocks made readable. */
uint64_t p2pkv_revive_on_disk(struct p2pkv_store *store, uint32_t bucket, uint32_t from,
                              uint32_t to);

/* -- keeping the memory for the node's next process; see inventory.c */

/* Rejects all further allocations and reservations, so that no value moves any more. Appends
 * (start, length) for each extent that somebody may be reading or writing. It periodically yields
 * the store's lock. */
void p2pkv_freeze(struct p2pkv_store *store, struct p2pkv_packer *out);
/* Appends the inventory, which lists the values for the node's next process, and returns its number
 * of values. The store may only be closed after it. */
uint64_t p2pkv_add_inventory(struct p2pkv_store *store, uint64_t now, struct p2pkv_packer *out);

/* Excludes a range of a new store's arena from allocation, because clients of an earlier process
 * may still access it. Releasing the returned ref frees the range. Ranges must be passed in
 * ascending order. Returns 0 on failure. */
p2pkv_ref p2pkv_set_aside(struct p2pkv_store *store, uint64_t start, uint64_t length);

/* This describes the store of the node's previous process, whose values the new one takes over. */
struct p2pkv_earlier {
    /* The previous process's whole arena is mapped at this address, since it may be larger than the
     * new one. */
    uint64_t arena, bytes;
    /* No value of the node's previous process had a higher version than this. */
    uint64_t version;
    /* The previous process listed its values at this time, from which their times to live count. */
    uint64_t listed_at;
};
/* Warm restart: adds the values in the previous process's inventory to a new store. They are
 * dormant (not served) until verified. Values that are malformed or do not fit are dropped. Returns
 * false if there is no memory. */
bool p2pkv_adopt_values(struct p2pkv_store *store, const struct p2pkv_earlier *earlier,
                 struct p2pkv_unpacker inventory);

/* -- hot copies. A copy is put with P2PKV_DECIDED into the extra bucket after the last one. */

/* Returns this node's hot copy of another node's value while its lease lasts, and 0 otherwise. */
p2pkv_ref p2pkv_find_hot(const struct p2pkv_store *store, const struct p2pkv_key *key,
                         uint64_t now);
/* Returns true if other nodes may have hot copies of any of this node's keys. */
bool p2pkv_has_hot_leases(const struct p2pkv_store *store);
/* Returns true if other nodes may have hot copies of the key with this `p2pkv_chain_hash`. */
bool p2pkv_is_hot_leased(const struct p2pkv_store *store, uint32_t hash);

/* -- the disk tier. Without a disk, these functions find and invalidate nothing. */

struct p2pkv_tier_options {
    uint64_t disk; /* This is the address of a `struct p2pkv_disk`, which outlives the store. */
    /* The size of the ghost cache, which remembers evicted keys so that a value is admitted to disk
     * only on its second use. With 0, every value is admitted. */
    uint64_t ghosts;
    uint64_t thread; /* If this is not 0, a thread is started that writes values to the disk. */
    uint64_t disk_bytes;
};

/* Attaches the disk. Call it before any bucket is open. Returns false if it gets no memory or no
 * thread. */
bool p2pkv_tier_open(struct p2pkv_store *store, const struct p2pkv_tier_options *options);
/* Writes some queued values to the disk, and releases the store's lock meanwhile. Returns true if
 * it made progress. */
bool p2pkv_tier_write(struct p2pkv_store *store, uint64_t now);

/* Returns true if the key has a block on disk. In that case it sets `*flags`, unless `flags` is
 * NULL. */
bool p2pkv_is_on_disk(const struct p2pkv_store *store, const struct p2pkv_key *key, uint32_t *flags,
                      uint64_t now);
void p2pkv_invalidate_on_disk(struct p2pkv_store *store, const struct p2pkv_key *key);
/* Changes the expiry of the key's block on disk. Returns false if none is valid at the time
 * `now`. */
bool p2pkv_expire_on_disk(struct p2pkv_store *store, const struct p2pkv_key *key,
                          uint64_t expires_at, uint64_t now);
void p2pkv_unpin_on_disk(struct p2pkv_store *store, const struct p2pkv_key *key);
/* Invalidates all blocks with the range's prefix. That includes those after `last`, where the next
 * chunk of the deletion would continue. */
void p2pkv_invalidate_prefix_on_disk(struct p2pkv_store *store, const struct p2pkv_range *range);
/* Raises `*sync` to the disk's sync that must precede the acknowledgement of a committed put or
 * delete of the key with this hash. Until then, a power failure could restore its old value. */
void p2pkv_add_needed_sync(const struct p2pkv_store *store, uint32_t bucket, uint64_t hash,
                           uint64_t *sync);

/* Returns the expiry and the flags of the key's block on disk. A missing block expires `now`. */
struct p2pkv_object p2pkv_object_on_disk(const struct p2pkv_store *store,
                                         const struct p2pkv_key *key, uint64_t now);
/* Returns true if the key has a block on disk, and then adds its size to `*bytes`. */
bool p2pkv_add_size_on_disk(const struct p2pkv_store *store, const struct p2pkv_key *key,
                            uint64_t *bytes, uint64_t now);
/* Estimates how long a get would wait for this many bytes from disk. */
uint64_t p2pkv_load_ns(const struct p2pkv_store *store, uint64_t bytes);

/* A load reads blocks from disk into memory. Call `p2pkv_load_new`, `_add` for each key, `_start`,
 * `_commit` and `_end`, in that order. When all reads have finished, the load's address is written
 * to `pipe`, and it can be committed. It holds references to its values until `_end`.
 * `p2pkv_load_new` returns NULL if there is no memory. */
struct p2pkv_load *p2pkv_load_new(size_t keys, size_t key_bytes, int pipe);
/* Adds a key to a load from disk. Returns MISS if the key is in memory or is not on disk, and
 * otherwise the status of `p2pkv_allocate`. */
enum p2pkv_status p2pkv_load_add(struct p2pkv_store *store, struct p2pkv_load *load,
                                 const struct p2pkv_key *key, uint64_t now);
void p2pkv_load_start(struct p2pkv_store *store, struct p2pkv_load *load);
/* Commits the values that were read intact from disk and are still current. It periodically yields
 * the store's lock. */
void p2pkv_load_commit(struct p2pkv_store *store, struct p2pkv_load *load, uint64_t now);
void p2pkv_load_end(struct p2pkv_store *store, struct p2pkv_load *load);
/* Protects the values of a committed prefetch: eviction skips them until they are read, unless it
 * finds no other victim. Appends their refs to `out`, as bytes. */
void p2pkv_load_await(struct p2pkv_store *store, const struct p2pkv_load *load,
                      struct p2pkv_packer *out);
/* Returns true if any of these refs from `p2pkv_load_await` is still unread. With `gives_up`, it
 * instead removes their protection from eviction, and returns false. */
bool p2pkv_still_awaited(struct p2pkv_store *store, const uint8_t *refs, size_t count,
                         bool gives_up);

/* Returns the first inconsistency among index, extents, rings and metrics, or NULL. It is slow, and
 * meant for tests. */
const char *p2pkv_audit(const struct p2pkv_store *store);

#endif
