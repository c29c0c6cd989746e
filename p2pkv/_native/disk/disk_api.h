#ifndef P2PKV_DISK_API_H
#define P2PKV_DISK_API_H

/* The disk tier's storage engine, a log-structured cache. It stores blocks by key in a ring of
 * segments. Segments are filled in order, and the oldest is evicted (FIFO). It is independent of
 * the store and the cluster, except that keys belong to tenants. docs/formats.md describes the
 * files.
 *
 * The disk may lose any block, but never resurrects an invalidated block. This holds after `kill
 * -9` once the invalidating call has returned, and after a power failure once `p2pkv_disk_settle`
 * has returned. The first error disables the disk. It is then empty, even after a restart. Running
 * out of drive space for blocks is not an error.
 *
 * All functions are thread-safe. A function blocks on a device only if its comment says that it
 * waits; all others may be called under the store's lock. Times use the clock of clock.h. */

#include <stdbool.h>

#include "native.h"

struct p2pkv_disk;

/* -- opening and closing */

/* These functions work like pread, pwrite and fdatasync, but return an error as a negative
 * errno. */
struct p2pkv_device {
    int64_t (*read)(int file, void *bytes, uint64_t length, uint64_t at);
    int64_t (*write)(int file, const void *bytes, uint64_t length, uint64_t at);
    int64_t (*sync)(int file);
};

enum {
    P2PKV_DISK_DEVICES = 32, /* A disk has at most this many segment files. */
    /* The disk stores a note of this many bytes with each bucket, for its caller. */
    P2PKV_DISK_NOTE = 64,
    /* A block with this flag survives a power failure whatever happens to other blocks. In return,
     * invalidating it needs a sync. */
    P2PKV_DISK_WRITE_ONCE = 1,
    /* Blocks with this flag are counted, and can be listed alone. They are evicted like others. */
    P2PKV_DISK_PINNED = 4
};

/* The shape is the layout of a disk's files. Files that were written in another shape count as
 * empty. */
struct p2pkv_disk_shape {
    uint32_t buckets, devices, segments;
    /* The size of a segment is a multiple of the page size, up to 65 MiB. */
    uint32_t segment_bytes;
    /* A segment holds at most this many blocks, a power of two from 32 to 65,536. */
    uint32_t segment_blocks;
};

struct p2pkv_disk_options {
    struct p2pkv_disk_shape shape;
    /* `files` hold the segments. `marks` is the marks file, which says which blocks are valid. */
    int files[P2PKV_DISK_DEVICES], marks;
    /* The witness is a file on another drive, in which the disk records its own failure. -1 means
     * none. */
    int witness;
    /* The disk reads, writes and syncs through these functions, or by the system calls if this is
     * NULL. */
    const struct p2pkv_device *device;
    /* The disk may write this many bytes in a second and in a day. 0 sets no limit. */
    uint64_t bytes_per_s, bytes_per_day;
    /* This number identifies the host's boot, so it changes whenever data that was not synced may
     * have been lost. */
    uint64_t host_boot;
    /* These give the time at which the disk is opened, by the monotonic clock and by the wall
     * clock. */
    uint64_t now, wall;
    uint64_t random;
    /* With `threads`, the disk is marked as failed if a sync or its reads hang for six times this
     * long. `p2pkv_disk_settle` waits about this long for the record of a failure. */
    uint64_t timeout_ns;
    /* The disk starts threads of its own if this is set. Otherwise it works only in
     * `p2pkv_disk_work` and in calls that wait. */
    bool threads;
    bool uring; /* Reads from disk use io_uring if this is set and the kernel allows it. */
    /* These two words of memory outlive the process, and hold the digest of the marks file
     * (marks.c). If this is NULL, the page cache is trusted for as long as `host_boot` is
     * unchanged. */
    uint64_t *digests;
    /* Maps each slot of the segment ring to its location, encoded as (segment index within the
     * file) * P2PKV_DISK_DEVICES + (file number). If it is NULL, the slots are assigned to the
     * files round robin. The caller keeps ownership. */
    const uint32_t *places;
    /* Describes the `kept` segments (possibly 0) that existed when a drive was added. Segment
     * `first_kept` + i is stored in the ring slot of segment `successors[i]`, which will overwrite
     * it. Successors are ascending, and each is at most `shape.segments` ahead of the segment that
     * it overwrites. The caller keeps ownership. */
    const uint64_t *successors;
    uint64_t first_kept, kept;
    /* If the disk's index grows beyond this many bytes, the oldest segments are evicted. 0 sets no
     * limit. */
    uint64_t index_bytes_max;
    /* If these are set, the disk is about to shrink to this segment count and index size. The
     * tenants' shares are already based on the new size, so blocks within a guaranteed share are
     * copied out of the segments that will be dropped. */
    uint64_t next_segments, next_index_bytes_max;
};

/* Opens the disk, and waits until its index is loaded. Returns NULL if the shape is impossible or
 * there is no memory. The caller keeps ownership of the files. */
P2PKV_EXPORT struct p2pkv_disk *p2pkv_disk_open(const struct p2pkv_disk_options *options);
/* Waits until all reads are done and everything is written and synced, then frees the disk. No
 * other call may be in progress. */
P2PKV_EXPORT void p2pkv_disk_close(struct p2pkv_disk *disk);
/* Does all that the disk's threads would have done by now, for a disk that was opened without
 * them. */
P2PKV_EXPORT void p2pkv_disk_work(struct p2pkv_disk *disk, uint64_t now);

/* -- blocks */

struct p2pkv_block {
    const uint8_t *key; /* The caller owns the key's bytes. */
    uint32_t key_length, bucket;
    uint64_t stamp, size;
    /* The block expires at this time, or never if it is 0. The time may be read back up to a
     * millisecond earlier. */
    uint64_t expires_at;
    /* The value's XXH3 checksum. A writer may pass 0 if it has none. A read fills it in, but
     * `p2pkv_disk_find` does not. */
    uint64_t checksum;
    /* The position identifies this copy of the block on disk, and rises with each write. */
    uint64_t position;
    /* The disk stores these flags for the caller, and interprets only the two above. */
    uint16_t flags;
    /* The write is exempt from the daily write budget, because the block comes from another node,
     * or because the caller charges it later with `p2pkv_disk_wear`. */
    bool moved;
    /* The write does not wait for the budget per second either, but is charged to it. */
    bool urgent;
    /* The value is leaving the memory, so it is lost unless the disk accepts it now. */
    bool is_leaving;
};

/* Looks up `block`'s key and bucket. Returns true, and fills in the other fields, if there is a
 * valid block. It consults only the index in memory, which compares 89 bits of hash. */
P2PKV_EXPORT bool p2pkv_disk_find(struct p2pkv_disk *disk, struct p2pkv_block *block, uint64_t now);

/* Gives the block of `block`'s key the expiry `block->expires_at`, if it is valid at the time `now`.
 * The block is neither read nor rewritten, and the change is as durable as an invalidation. Returns
 * false if there is no such block, or if it was invalidated since the drive has no space left. */
P2PKV_EXPORT bool p2pkv_disk_set_expiry(struct p2pkv_disk *disk, const struct p2pkv_block *block,
                                        uint64_t now);
/* Sets or clears P2PKV_DISK_PINNED in the same way, according to `block->flags`. */
P2PKV_EXPORT void p2pkv_disk_set_pin(struct p2pkv_disk *disk, const struct p2pkv_block *block);

/* Returns true if the block at this position will be evicted from the disk so soon that a use
 * should rewrite it. */
P2PKV_EXPORT bool p2pkv_disk_is_old(struct p2pkv_disk *disk, uint64_t position);

/* Returns the bytes with which the write of this block counts against the budgets. */
P2PKV_EXPORT uint64_t p2pkv_disk_cost(const struct p2pkv_block *block);
/* Returns true if the daily budget has something left for the tenant in this slot. */
P2PKV_EXPORT bool p2pkv_disk_may_wear(struct p2pkv_disk *disk, uint32_t slot, uint64_t now);
/* Charges the daily budget for bytes that were written as `moved`. */
P2PKV_EXPORT void p2pkv_disk_wear(struct p2pkv_disk *disk, uint32_t slot, uint64_t bytes);
/* Returns the seconds in which the daily budget grows by these bytes, or 0 without a budget. */
P2PKV_EXPORT double p2pkv_disk_wear_seconds(struct p2pkv_disk *disk, uint64_t bytes);

/* Returns true if the disk is so full that new blocks evict older ones. */
P2PKV_EXPORT bool p2pkv_disk_is_evicting(struct p2pkv_disk *disk);

/* The size of the ring, and the part of it that cannot be written without evicting a block of a
 * held bucket (`p2pkv_disk_hold`). Each block takes at least `block_bytes_min` of it, since a
 * segment and the index hold a limited number of blocks. All are 0 if the disk is off or its drive
 * has no space. */
struct p2pkv_disk_space {
    uint64_t capacity_bytes, used_bytes, block_bytes_min;
};
P2PKV_EXPORT struct p2pkv_disk_space p2pkv_disk_space(struct p2pkv_disk *disk);
/* Makes the writes of the next seconds compact the ring instead of evicting blocks of held buckets,
 * if it has enough gaps. `p2pkv_disk_space` counts on this. */
P2PKV_EXPORT void p2pkv_disk_keep_blocks(struct p2pkv_disk *disk, uint64_t now);

enum p2pkv_disk_answer {
    /* The disk has accepted the block, and the caller must supply its value with
     * `p2pkv_disk_fill`. */
    P2PKV_DISK_BEGUN,
    /* The disk already has an identical block (same stamp), so nothing was written. */
    P2PKV_DISK_PRESENT,
    /* The disk cannot take the block for the moment, as when its write buffers are full. */
    P2PKV_DISK_BUSY,
    /* The disk has written all that its budget for a second or for a day allows. */
    P2PKV_DISK_OVER_BUDGET,
    /* The block does not fit into a segment. */
    P2PKV_DISK_TOO_LARGE,
    /* The disk has failed and is off, or the key's tenant has no share of it. */
    P2PKV_DISK_OFF
};

/* Returns true if the disk will accept a block with this key and size, once it is not busy. */
P2PKV_EXPORT bool p2pkv_disk_takes(struct p2pkv_disk *disk, const uint8_t *key, uint32_t key_length,
                                   uint64_t size);
/* Returns true if over half of the write buffers are in use, or the budget per second is spent. */
P2PKV_EXPORT bool p2pkv_disk_is_busy(struct p2pkv_disk *disk, uint64_t now);

/* Begins a write: enters the block into the index, where it can be found and invalidated from now
 * on, and sets its position. If the key has a different block, that block is invalidated regardless
 * of the result. If it has an identical block, that is rewritten only if it is in the oldest
 * quarter of the ring. Calling this on every use therefore keeps a block from being evicted. */
P2PKV_EXPORT enum p2pkv_disk_answer p2pkv_disk_begin(struct p2pkv_disk *disk,
                                                     struct p2pkv_block *block, uint64_t now);
/* Completes a write: copies the value to a write buffer, which goes to the drive within 50 ms. Call
 * it soon after `p2pkv_disk_begin` has returned BEGUN, preferably outside the store's lock.
 * `block->key` is not accessed. The block is invalidated if the value fails its checksum. */
P2PKV_EXPORT void p2pkv_disk_fill(struct p2pkv_disk *disk, const struct p2pkv_block *block,
                                  const void *value);
/* Waits until all begun blocks would survive a process exit, or the drive is found full. */
P2PKV_EXPORT void p2pkv_disk_flush(struct p2pkv_disk *disk);
/* Returns a position that is after all begun blocks. */
P2PKV_EXPORT uint64_t p2pkv_disk_end(struct p2pkv_disk *disk);
/* Has the blocks before this position written and synced, without waiting. Call it until it returns
 * true, which it also does if the drive is full or has failed. The blocks survive a power failure
 * after the next sync of the marks. */
P2PKV_EXPORT bool p2pkv_disk_persist(struct p2pkv_disk *disk, uint64_t end);

/* -- reading */

enum p2pkv_read_status {
    /* The read from disk has not finished. */
    P2PKV_READ_QUEUED,
    /* The block was read with the right key and checksum, and was still valid a moment ago. */
    P2PKV_READ_OK,
    /* The block was evicted or invalidated. The read's buffer may hold anything. */
    P2PKV_READ_GONE,
    /* The block was damaged, and is now invalidated. The read's buffer may hold anything. */
    P2PKV_READ_CORRUPT
};

/* The caller owns a read, its key and its target, and must keep them until the read is done. */
struct p2pkv_disk_read {
    struct p2pkv_block block; /* This is the block to be read, as `p2pkv_disk_find` returned it. */
    /* The block's value is copied to this address, which need not be aligned. */
    void *target;
    /* The disk calls this once when the read has ended, under no lock, and never from within
     * `p2pkv_disk_read`. If it is NULL, the caller waits with `p2pkv_disk_wait`. */
    void (*done)(struct p2pkv_disk_read *read);
    void *context;
    enum p2pkv_read_status status;

    /* The remaining fields of a read are private to the disk. */
    uint32_t offset, length;
    struct p2pkv_disk_read *left, *right;
    bool (*copy)(const struct p2pkv_disk *disk, struct p2pkv_disk_read *read, const uint8_t *bytes);
};

/* Queues reads of blocks from the disk. The reads of all callers are sorted, and neighbouring ones
 * are joined. */
P2PKV_EXPORT void p2pkv_disk_read(struct p2pkv_disk *disk, struct p2pkv_disk_read *reads, size_t n);
/* Waits until these reads from disk have ended. They must have no `done` callback. */
P2PKV_EXPORT void p2pkv_disk_wait(struct p2pkv_disk *disk, struct p2pkv_disk_read *reads, size_t n);
/* Combines `p2pkv_disk_read` and `p2pkv_disk_wait`, so that no Python exception can skip the wait
 * while the reads are in flight. */
P2PKV_EXPORT void p2pkv_disk_read_now(struct p2pkv_disk *disk, struct p2pkv_disk_read *reads,
                                      size_t n);
/* Returns the nanoseconds that reading `bytes` from disk would take if it were queued now, judged
 * by recent reads. */
P2PKV_EXPORT uint64_t p2pkv_disk_estimate(struct p2pkv_disk *disk, uint64_t bytes);

/* -- invalidating. A call that finds something to invalidate writes a few bytes to the page
 * cache. */

/* Invalidates the key's block on disk. Returns true if there was one, even if it had expired. */
P2PKV_EXPORT bool p2pkv_disk_invalidate(struct p2pkv_disk *disk, uint32_t bucket,
                                        const uint8_t *key, uint32_t key_length);
/* Does the same for a write-once put. The put needs no sync if the old block is write-once too and
 * was not deleted, since it has the same bytes. */
P2PKV_EXPORT void p2pkv_disk_invalidate_for_write_once(struct p2pkv_disk *disk, uint32_t bucket,
                                                       const uint8_t *key, uint32_t key_length);

/* A range has the keys that start with `prefix`, up to `last` unless that is empty. */
struct p2pkv_disk_range {
    const uint8_t *prefix, *last;
    uint32_t prefix_length, last_length;
};

/* Writes a range tombstone, which invalidates the range's existing blocks with stamps up to
 * `stamp`. A prefix shorter than P2PKV_TENANT_MAGIC, such as the empty prefix, never affects
 * tenants' blocks.
 *
 * The blocks remain in the disk's counts until a background sweep applies and removes the
 * tombstone, after about a second. If the process crashes while a bucket's pending tombstones
 * exceed a page, the bucket loses all its blocks. If they exceed 256 KiB, it loses them
 * immediately. */
P2PKV_EXPORT void p2pkv_disk_invalidate_range(struct p2pkv_disk *disk, uint32_t bucket,
                                              const struct p2pkv_disk_range *range, uint64_t stamp);
/* Invalidates all blocks of the bucket and zeroes the note that is stored with it. Without tenants,
 * that takes constant time. */
P2PKV_EXPORT void p2pkv_disk_drop(struct p2pkv_disk *disk, uint32_t bucket);

/* This describes a removed key by its hash and the number of its tenant. */
struct p2pkv_removal {
    uint64_t hash;
    uint32_t tenant;
};
/* The circular list of recently removed keys holds this many. */
enum { P2PKV_REMOVALS = 65536 };
/* Appends to the ring buffer `ring`, at position `at`, the key hashes of the blocks that were
 * evicted or individually invalidated since the last call. Returns the next write position. If
 * there were too many, or if the disk has failed, the position advances by more than
 * P2PKV_REMOVALS, so that readers detect a gap. */
P2PKV_EXPORT uint64_t p2pkv_disk_take_gone(struct p2pkv_disk *disk, struct p2pkv_removal *ring,
                                           uint64_t at);

/* Returns the digest of a marks file with these bytes, which must be aligned to 8. */
P2PKV_EXPORT uint64_t p2pkv_disk_digest(const void *marks, uint64_t n);

/* Returns true if no power failure can undo an earlier invalidation or `p2pkv_disk_set_note`. It
 * takes no lock. */
P2PKV_EXPORT bool p2pkv_disk_is_settled(const struct p2pkv_disk *disk);
/* Waits until the disk's changes so far are settled. */
P2PKV_EXPORT void p2pkv_disk_settle(struct p2pkv_disk *disk);
/* Returns the number of the sync that settles all changes so far, or 0 if they are settled. */
P2PKV_EXPORT uint64_t p2pkv_disk_pending_sync(const struct p2pkv_disk *disk);
/* Returns the number of the sync that must precede the acknowledgement of a put or delete, or 0 for
 * none. Call it after the write's invalidation. `hash` is the key's `p2pkv_hash`. */
P2PKV_EXPORT uint64_t p2pkv_disk_needed_sync(struct p2pkv_disk *disk, uint32_t bucket,
                                             uint64_t hash);
/* Begins the sync that the bucket's note and its writes so far need, and returns its number. A sync
 * that hangs turns the disk off. */
P2PKV_EXPORT uint64_t p2pkv_disk_begin_bucket_sync(struct p2pkv_disk *disk, uint32_t bucket);
P2PKV_EXPORT bool p2pkv_disk_is_synced(const struct p2pkv_disk *disk, uint64_t sync);
/* Waits for the sync with this number, which includes all lower numbers. */
P2PKV_EXPORT void p2pkv_disk_await_sync(struct p2pkv_disk *disk, uint64_t sync);
/* Sets whether the caller will record a disk failure externally (a node does so in etcd). If so,
 * and the failure cannot be recorded in any local file, `p2pkv_disk_settle` waits up to
 * `timeout_ns` for the caller to confirm its record with `p2pkv_disk_witnessed`. */
P2PKV_EXPORT void p2pkv_disk_await_witness(struct p2pkv_disk *disk, bool awaited);
/* Declares that the disk's failure is recorded elsewhere, and that the files will not be opened
 * again. */
P2PKV_EXPORT void p2pkv_disk_witnessed(struct p2pkv_disk *disk);
/* Waits until the disk fails (returns true), or until `p2pkv_disk_await_witness` is called with
 * false (returns false). */
P2PKV_EXPORT bool p2pkv_disk_await_failure(struct p2pkv_disk *disk);

/* -- buckets */

struct p2pkv_disk_bucket {
    uint64_t blocks, bytes, pinned_blocks;
    /* Opaque per-bucket metadata from `p2pkv_disk_set_note`. It is all zero if the bucket was
     * dropped, for example after a power failure. */
    uint8_t note[P2PKV_DISK_NOTE];
};
P2PKV_EXPORT struct p2pkv_disk_bucket p2pkv_disk_bucket(struct p2pkv_disk *disk, uint32_t bucket);
/* Returns the total blocks and bytes of these buckets, and no note. */
P2PKV_EXPORT struct p2pkv_disk_bucket p2pkv_disk_held(struct p2pkv_disk *disk,
                                                      const uint32_t *buckets, size_t count);
P2PKV_EXPORT void p2pkv_disk_set_note(struct p2pkv_disk *disk, uint32_t bucket,
                                      const uint8_t note[P2PKV_DISK_NOTE]);

/* Returns the number of chains in the bucket's hash table, for incremental scans. The calls below
 * visit only chains `from` to `to`, which have one or two blocks each on average. When the table
 * grows, blocks move only to higher chains, so an ascending scan sees each block at least once. */
P2PKV_EXPORT uint32_t p2pkv_disk_chains(struct p2pkv_disk *disk, uint32_t bucket);
/* Marks the bucket's existing blocks as unverified, which hides them: they can still be
 * invalidated, but are not found, counted or listed. The flag is kept only in memory, so it does
 * not survive reopening the disk. */
P2PKV_EXPORT void p2pkv_disk_mark_unverified(struct p2pkv_disk *disk, uint32_t bucket,
                                             uint32_t from, uint32_t to);
P2PKV_EXPORT uint64_t p2pkv_disk_count_unverified(struct p2pkv_disk *disk, uint32_t bucket);
/* Makes an unverified block visible again if it matches `block`'s key, bucket and stamp, and has no
 * expiry. It then gets `block`'s pin. Returns true if it matches. */
P2PKV_EXPORT bool p2pkv_disk_confirm(struct p2pkv_disk *disk, const struct p2pkv_block *block);
/* Unhides the bucket's hidden blocks for which `is_current` returns true, given `context`, the
 * key's hash, the block's flags and its tenant's slot. Returns their number. */
P2PKV_EXPORT uint64_t p2pkv_disk_confirm_if(struct p2pkv_disk *disk, uint32_t bucket,
                                            uint32_t from, uint32_t to,
                                            bool (*is_current)(const void *, uint64_t, uint32_t,
                                                               uint32_t),
                                            const void *context);
/* Invalidates the bucket's blocks that are still hidden as unverified, and returns their number. */
P2PKV_EXPORT uint64_t p2pkv_disk_drop_unverified(struct p2pkv_disk *disk, uint32_t bucket,
                                                 uint32_t from, uint32_t to);

/* A listing of the disk's blocks is MessagePack, which the caller frees with `p2pkv_disk_free`. If
 * it has no bytes, there was no memory, and the disk is off. */
struct p2pkv_disk_listing {
    uint8_t *bytes;
    size_t length;
};
P2PKV_EXPORT void p2pkv_disk_free(struct p2pkv_disk_listing listing);

/* The progress of `p2pkv_disk_list_bucket`. The caller sets `bucket` and the start position `from`,
 * zeroes the other fields, and finally frees `positions` with `p2pkv_disk_free`. It may also select
 * a range of the bucket's hash chains, or the pinned blocks. Other blocks are then not read. */
struct p2pkv_disk_cursor {
    uint32_t bucket, passes;
    uint64_t from, listed;
    uint32_t first_chain, end_chain; /* An `end_chain` of 0 sets no limit. */
    bool only_pinned;
    /* If this is not NULL, it replaces `bucket`: bucket b is listed if `buckets[b]` is nonzero.
     * Only blocks whose keys begin like the range's prefix are then read (prefixes.c). */
    const uint8_t *buckets;
    struct p2pkv_disk_listing positions;
    bool has_missed, is_done;
};
/* Lists the next blocks of one bucket, oldest first, each as a blocks.Block. It waits to read a
 * page of each block, since keys are only on disk. */
P2PKV_EXPORT struct p2pkv_disk_listing p2pkv_disk_list_bucket(struct p2pkv_disk *disk,
                                                              struct p2pkv_disk_cursor *cursor,
                                                              const struct p2pkv_disk_range *range,
                                                              uint64_t now);

/* Lists the blocks of many buckets, and waits while it reads their keys from the segment footers.
 * `wanted[b]` is nonzero if bucket b is to be listed. Each call covers a few segments, oldest
 * first. Start with `*cursor` = 0, and repeat until it is 0 again. */
P2PKV_EXPORT struct p2pkv_disk_listing p2pkv_disk_list(struct p2pkv_disk *disk,
                                                       const uint8_t *wanted,
                                                       const struct p2pkv_disk_range *range,
                                                       uint64_t *cursor, uint64_t now);

/* Returns true if the keys of this many blocks are cheaper to read from the footers of all segments
 * than from the blocks themselves. */
P2PKV_EXPORT bool p2pkv_disk_prefers_footers(struct p2pkv_disk *disk, uint64_t blocks);

/* Returns true if buckets with this many blocks are best searched for the range by a cursor with
 * `buckets`. */
P2PKV_EXPORT bool p2pkv_disk_prefers_lists(struct p2pkv_disk *disk,
                                           const struct p2pkv_disk_range *range, uint64_t blocks);
/* Returns an upper bound on the number of blocks in the range. */
P2PKV_EXPORT uint64_t p2pkv_disk_most_in_range(struct p2pkv_disk *disk,
                                               const struct p2pkv_disk_range *range);
/* Sets the bit of each bucket that may have a block in the range, be it expired or unverified. */
P2PKV_EXPORT void p2pkv_disk_mark_buckets(struct p2pkv_disk *disk,
                                          const struct p2pkv_disk_range *range, uint8_t *bitmap);

/* -- tenants; see shares.c */

/* These are a tenant's guaranteed and maximum share, in millionths of the disk. With a maximum
 * share of 0, the tenant's blocks are erased. */
struct p2pkv_disk_share {
    uint32_t min_ppm, max_ppm;
};
P2PKV_EXPORT void p2pkv_disk_set_share(struct p2pkv_disk *disk, uint32_t slot,
                                       struct p2pkv_disk_share share);
/* Returns the bytes with which the tenant's blocks count against its share of the disk. */
P2PKV_EXPORT uint64_t p2pkv_disk_tenant_bytes(struct p2pkv_disk *disk, uint32_t slot);
/* Sets the part of those bytes that is in one bucket, for each of the first `slots` tenants. */
P2PKV_EXPORT void p2pkv_disk_tenant_bytes_in(struct p2pkv_disk *disk, uint32_t bucket,
                                             uint64_t *bytes, uint32_t slots);
/* Tells the disk whether the node holds the bucket. A tenant's guaranteed share protects only
 * blocks in such buckets. */
P2PKV_EXPORT void p2pkv_disk_hold(struct p2pkv_disk *disk, uint32_t bucket, bool held);

/* -- the whole disk */

/* These are the disk's sizes, counters and state of health. blocks.DiskMetrics explains each. */
struct p2pkv_disk_metrics {
    uint64_t blocks, value_bytes, index_bytes, queued_bytes;
    uint64_t written_blocks, written_bytes, rewritten, read_blocks, read_bytes, reads, syncs;
    uint64_t evicted, voided, corrupt, refused_busy, refused_budget, refused_size, dirty_dropped;
    int error;
    bool unrecorded, uring, full;
};
P2PKV_EXPORT struct p2pkv_disk_metrics p2pkv_disk_metrics(struct p2pkv_disk *disk);

/* These fields say what the disk dropped when it was opened, and why. blocks.Losses explains
 * each. */
struct p2pkv_disk_losses {
    uint64_t unsynced, expired, unindexed, damaged, damaged_marks;
    bool no_header, failed;
};
/* Returns how many blocks were dropped when the disk was opened, and why. */
P2PKV_EXPORT struct p2pkv_disk_losses p2pkv_disk_losses(struct p2pkv_disk *disk);

/* Punches a hole into a file to free the space of these bytes, if the file system supports that. It
 * waits for the drive. */
P2PKV_EXPORT void p2pkv_disk_punch(int file, uint64_t at, uint64_t length);
/* Returns the space of segments without valid blocks to the file system. It waits, and must not be
 * called while blocks are written. */
P2PKV_EXPORT void p2pkv_disk_trim(struct p2pkv_disk *disk);

#endif
