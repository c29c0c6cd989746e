#ifndef P2PKV_DISK_API_H
#define P2PKV_DISK_API_H

/*
 * Blocks on disk, by key: a ring of segments that are written in order, the oldest giving way.
 * It knows nothing of the store or the cluster. docs/formats.md has the bytes.
 *
 * It may lose any block, but never brings back one that was voided: not after `kill -9` once the
 * call has returned, and not after a power cut once `p2pkv_disk_settle` has. At its first error it
 * turns off: then it is empty, also after a restart. A drive without room for blocks is no error.
 *
 * Any thread may call anything. Only what says "Waits" waits for a device; all else may be called
 * under the store's lock. Times are those of clock.h.
 */

#include <stdbool.h>

#include "native.h"

struct p2pkv_disk;

/* -- life */

/* As pread, pwrite and fdatasync, but an error is returned, negative. */
struct p2pkv_device {
    int64_t (*read)(int file, void *bytes, uint64_t length, uint64_t at);
    int64_t (*write)(int file, const void *bytes, uint64_t length, uint64_t at);
    int64_t (*sync)(int file);
};

enum { P2PKV_DISK_DEVICES = 32, P2PKV_DISK_NOTE = 64 };

/* Files that were written in another shape count as empty. */
struct p2pkv_disk_shape {
    uint32_t buckets, devices, segments;
    uint32_t segment_bytes;  /* whole pages, up to 65 MiB */
    uint32_t segment_blocks; /* a power of two, from 32 to 65,536 */
};

struct p2pkv_disk_options {
    struct p2pkv_disk_shape shape;
    int files[P2PKV_DISK_DEVICES], marks;
    int witness; /* a file on another drive, which remembers that these have failed; or -1 */
    const struct p2pkv_device *device; /* NULL: the system's */
    uint64_t bytes_per_s, bytes_per_day; /* budgets of writing; 0: none */
    uint64_t host_boot;                  /* changes when what was not synced may be lost */
    uint64_t now, wall;                  /* one moment by both clocks */
    uint64_t random;
    uint64_t patience; /* with threads: a drive that holds up `p2pkv_disk_settle` longer has failed */
    bool threads; /* without them nothing happens but in `p2pkv_disk_work` and calls that wait */
    bool uring;   /* if the kernel allows it */
    /* Two words of memory that outlive the process, for the digest of the marks (marks.c). If this
     * is NULL, the page cache is trusted for as long as `host_boot` stays. */
    uint64_t *digests;
    /* For each slot of the ring, its number in the file times P2PKV_DISK_DEVICES, plus the device.
     * If this is NULL, the slots go round the devices. It remains the caller's. */
    const uint32_t *places;
    uint64_t index_bytes_max; /* Beyond this the oldest segments give way. 0 sets no bound. */
};

/* Waits. NULL: no such shape, or no memory. The files remain the caller's. */
P2PKV_EXPORT struct p2pkv_disk *p2pkv_disk_open(const struct p2pkv_disk_options *options);
/* Waits until all reads are done, and all is written and synced. No other call may be under way. */
P2PKV_EXPORT void p2pkv_disk_close(struct p2pkv_disk *disk);
/* Without threads: does all that they would have done by now. */
P2PKV_EXPORT void p2pkv_disk_work(struct p2pkv_disk *disk, uint64_t now);

/* -- blocks */

struct p2pkv_block {
    const uint8_t *key; /* not owned */
    uint32_t key_length, bucket;
    uint64_t stamp, size;
    uint64_t expires_at; /* 0: never. Comes back up to a millisecond earlier */
    uint64_t checksum;   /* XXH3; a write may leave it 0, and only a read tells it */
    uint64_t position;   /* names this copy; rises with each write */
    uint16_t flags;      /* the caller's */
    bool moved;          /* It comes from another node, so the daily budget does not apply. */
};

/* Given key and bucket, fills in the rest. From memory, by 96 bits of hash. */
P2PKV_EXPORT bool p2pkv_disk_find(struct p2pkv_disk *disk, struct p2pkv_block *block, uint64_t now);

/* Returns whether the block at this position goes so soon that a use should write it anew. */
P2PKV_EXPORT bool p2pkv_disk_is_old(struct p2pkv_disk *disk, uint64_t position);

/* Returns whether new blocks take the place of others. */
P2PKV_EXPORT bool p2pkv_disk_is_evicting(struct p2pkv_disk *disk);

enum p2pkv_disk_answer {
    P2PKV_DISK_BEGUN,
    P2PKV_DISK_PRESENT, /* with this stamp, end and flags; if it is old, only for want of budget */
    P2PKV_DISK_BUSY,    /* the buffers are full for the moment */
    P2PKV_DISK_OVER_BUDGET,
    P2PKV_DISK_TOO_LARGE, /* for a segment */
    P2PKV_DISK_OFF
};

/* Makes it the key's block, to be found and voided from now on, and sets its position. A different
 * block of the key is voided whatever the answer. The same one is written again if it lies in the
 * oldest quarter of the ring: so offer what is in use, and it stays. */
P2PKV_EXPORT enum p2pkv_disk_answer p2pkv_disk_begin(struct p2pkv_disk *disk,
                                                     struct p2pkv_block *block, uint64_t now);
/* Must follow BEGUN soon, best outside the store's lock: copies the value to a buffer, which is
 * written within 50 ms. The key is not looked at. A value that fails its checksum is voided. */
P2PKV_EXPORT void p2pkv_disk_fill(struct p2pkv_disk *disk, const struct p2pkv_block *block,
                                  const void *value);
/* Waits until all that was begun would outlive the process, or finds the drive full. */
P2PKV_EXPORT void p2pkv_disk_flush(struct p2pkv_disk *disk);

/* -- reading */

enum p2pkv_read_status {
    P2PKV_READ_QUEUED,
    P2PKV_READ_OK,     /* key and checksum are right, and it was not void a moment ago */
    P2PKV_READ_GONE,   /* here and below, the target holds anything */
    P2PKV_READ_CORRUPT /* it is void now */
};

/* The caller's memory, as are key and target, until it is done. */
struct p2pkv_disk_read {
    struct p2pkv_block block; /* as it was found */
    void *target;             /* aligned or not */
    /* Called once, under no lock, never from within `p2pkv_disk_read`. NULL: it is waited for. */
    void (*done)(struct p2pkv_disk_read *read);
    void *context;
    enum p2pkv_read_status status;

    uint32_t offset, length; /* from here on the disk's own */
    struct p2pkv_disk_read *left, *right;
    bool (*copy)(const struct p2pkv_disk *disk, struct p2pkv_disk_read *read, const uint8_t *bytes);
};

/* Queues them. All callers' reads are sorted, and neighbours are joined. */
P2PKV_EXPORT void p2pkv_disk_read(struct p2pkv_disk *disk, struct p2pkv_disk_read *reads, size_t n);
/* Waits for reads that have no `done`. */
P2PKV_EXPORT void p2pkv_disk_wait(struct p2pkv_disk *disk, struct p2pkv_disk_read *reads, size_t n);
/* Both, so that no exception of Python comes between. */
P2PKV_EXPORT void p2pkv_disk_read_now(struct p2pkv_disk *disk, struct p2pkv_disk_read *reads,
                                      size_t n);
/* Nanoseconds that so many bytes would take if they were queued now, by recent reads. */
P2PKV_EXPORT uint64_t p2pkv_disk_estimate(struct p2pkv_disk *disk, uint64_t bytes);

/* -- voiding: where there is something to void, a few bytes go to the page cache */

/* Whether the key had a block, be it expired. */
P2PKV_EXPORT bool p2pkv_disk_invalidate(struct p2pkv_disk *disk, uint32_t bucket, const uint8_t *key,
                                  uint32_t key_length);

/* The keys that start with `prefix`, up to `last` unless that is empty. */
struct p2pkv_disk_range {
    const uint8_t *prefix, *last;
    uint32_t prefix_length, last_length;
};

/* Voids the range's blocks that were begun by now, with stamps up to this, by one mark. Until that
 * is swept, in a second or so, they are still counted. A bucket whose unswept marks exceed a page
 * loses all its blocks if it is opened anew meanwhile, and at once if they exceed 256 KiB. */
P2PKV_EXPORT void p2pkv_disk_invalidate_range(struct p2pkv_disk *disk, uint32_t bucket,
                                        const struct p2pkv_disk_range *range, uint64_t stamp);
/* Voids all its blocks and zeroes its note, in constant time. */
P2PKV_EXPORT void p2pkv_disk_drop(struct p2pkv_disk *disk, uint32_t bucket);

enum { P2PKV_REMOVALS = 65536 };
/* Adds to a ring of so many key hashes, from position `at` on, those of the blocks that gave way or
 * were voided one by one since the last call. Returns the next position. That is more than a ring
 * further on if they were too many, or the disk has turned off. */
P2PKV_EXPORT uint64_t p2pkv_disk_take_gone(struct p2pkv_disk *disk, uint64_t *ring, uint64_t at);

/* Whether no power cut can undo a void or a note. Takes no lock. False only after a bucket's first
 * change in some seconds, whose dirty bit must be synced. */
P2PKV_EXPORT bool p2pkv_disk_is_settled(const struct p2pkv_disk *disk);
/* Waits until that holds for all changes so far: call it before one is acknowledged. */
P2PKV_EXPORT void p2pkv_disk_settle(struct p2pkv_disk *disk);
/* While one is awaited, a failure that no file records is settled by the next call, or after
 * `patience`. That says that it is recorded elsewhere, and the files will not be opened again. */
P2PKV_EXPORT void p2pkv_disk_await_witness(struct p2pkv_disk *disk, bool awaited);
P2PKV_EXPORT void p2pkv_disk_witnessed(struct p2pkv_disk *disk);
/* Waits until it is off (true), or no witness is awaited. */
P2PKV_EXPORT bool p2pkv_disk_await_failure(struct p2pkv_disk *disk);

/* -- buckets */

struct p2pkv_disk_bucket {
    uint64_t blocks, bytes;
    uint8_t note[P2PKV_DISK_NOTE]; /* the caller's; zero if it was dropped, as by a power cut */
};
P2PKV_EXPORT struct p2pkv_disk_bucket p2pkv_disk_bucket(struct p2pkv_disk *disk, uint32_t bucket);
P2PKV_EXPORT void p2pkv_disk_set_note(struct p2pkv_disk *disk, uint32_t bucket,
                                      const uint8_t note[P2PKV_DISK_NOTE]);

/* Hides the blocks that it has now: they are voided, but not found, counted or listed. An opening
 * knows nothing of this. */
P2PKV_EXPORT void p2pkv_disk_mark_unverified(struct p2pkv_disk *disk, uint32_t bucket);
/* Given key, bucket and stamp: whether there is such a block, without an end. It is shown again. */
P2PKV_EXPORT bool p2pkv_disk_confirm(struct p2pkv_disk *disk, const struct p2pkv_block *block);
/* Returns how many blocks it has voided. */
P2PKV_EXPORT uint64_t p2pkv_disk_drop_unverified(struct p2pkv_disk *disk, uint32_t bucket);

/* MessagePack, to be freed. No bytes: there was no memory, and the disk is off. */
struct p2pkv_disk_listing {
    uint8_t *bytes;
    size_t length;
};
P2PKV_EXPORT void p2pkv_disk_free(struct p2pkv_disk_listing listing);

/* Waits, as keys are only on disk. Gives the disk.Block of one bucket from a position on, reading a
 * page of each. */
P2PKV_EXPORT struct p2pkv_disk_listing p2pkv_disk_list_bucket(struct p2pkv_disk *disk,
                                                              uint32_t bucket, uint64_t from,
                                                              const struct p2pkv_disk_range *range,
                                                              uint64_t now);

/* The same for many buckets, by footers; `wanted` has a byte for each. A call goes through some
 * segments, oldest first. `*cursor` is 0 at first and at the end. */
P2PKV_EXPORT struct p2pkv_disk_listing p2pkv_disk_list(struct p2pkv_disk *disk,
                                                       const uint8_t *wanted,
                                                       const struct p2pkv_disk_range *range,
                                                       uint64_t *cursor, uint64_t now);

/* Returns true if all footers are less to read than the heads of so many blocks. */
P2PKV_EXPORT bool p2pkv_disk_prefers_footers(struct p2pkv_disk *disk, uint64_t blocks);

/* -- the whole */

struct p2pkv_disk_metrics { /* disk.Figures says what they mean */
    uint64_t blocks, value_bytes, index_bytes, queued_bytes;
    uint64_t written_blocks, written_bytes, rewritten, read_blocks, read_bytes, reads, syncs;
    uint64_t evicted, voided, corrupt, refused_busy, refused_budget, refused_size, dirty_dropped;
    int error;
    bool unrecorded, uring, full;
};
P2PKV_EXPORT struct p2pkv_disk_metrics p2pkv_disk_metrics(struct p2pkv_disk *disk);

struct p2pkv_disk_losses { /* disk.Losses says what they mean */
    uint64_t unsynced, expired, unindexed, damaged, damaged_marks;
    bool no_header, failed;
};
/* Returns what the opening has dropped. */
P2PKV_EXPORT struct p2pkv_disk_losses p2pkv_disk_losses(struct p2pkv_disk *disk);

/* Waits. Gives these bytes of a file back to the file system, if that can take them. */
P2PKV_EXPORT void p2pkv_disk_punch(int file, uint64_t at, uint64_t length);
/* Waits. Gives segments without blocks back to the file system. Not while blocks are written. */
P2PKV_EXPORT void p2pkv_disk_trim(struct p2pkv_disk *disk);

#endif
