#ifndef P2PKV_DISK_PRIVATE_H
#define P2PKV_DISK_PRIVATE_H

/* Internal declarations of the disk tier.
 *
 * Segments have serial numbers, which are never reused and seed all their checksums.
 *
 *     oldest ... finished ... | writing ... in buffers ... | next
 *
 * The drives write the buffered segments in parallel (drives.c).
 *
 * Crash consistency: why an invalidated block is never resurrected
 *
 * Validity is stored in the marks file (marks.c), as one *live bit* per block and one record per
 * bucket. Invalidating a key that is not in the in-memory index writes nothing. So a block may
 * leave the index only when no later startup can load it:
 *
 * - Startup loads a block only if its live bit is set. The bit is set after the block is written,
 *   and only if the block is still in the index then. Before an invalidation returns, it clears
 *   the bit, or adds a range tombstone to the bucket's record.
 * - A power failure may undo any of the writes since the last sync, and so may a file system that
 *   loses its page cache. Each invalidation therefore requests a sync of the marks file, and a write
 *   is acknowledged only after the sync that its keys need (settling.c). That includes the sync for
 *   a block that has already left the index, for example because its tenant was above its share.
 *   Only a write-once put need not wait for the removal of a write-once block that nobody has
 *   deleted: both have the same bytes.
 * - Values that are not write-once (*mutable*) may change too often for a sync each. Deleting or
 *   replacing one sets the bucket's flag DIRTY_MUTABLE, and needs only the sync of that flag. The
 *   flag is cleared after a later sync has made the invalidations durable. Startup loads the mutable
 *   blocks of such a bucket only if the digest of the marks file shows that no write was lost.
 * - A bucket's note declares that its blocks are current, so it must not become durable without
 *   the earlier invalidations. If some await their sync, the note is written together with the flag
 *   DIRTY_ALL, which covers all blocks and the note, and is cleared right after that sync.
 * - A range tombstone is removed only after the cleared bits of its blocks are synced.
 * - A block that is rewritten to outlive its segment keeps its old bit until the new copy is
 *   durable. If the new copy leaves the index before that, both bits are cleared together.
 * - Eviction removes the oldest segment from the index only after a synced header shows that its
 *   ring slot is reused, or after its live bits are cleared and synced.
 * - Startup clears and syncs the live bits of all blocks that it does not load, whatever the
 *   reason, so a later startup cannot load them either.
 * - If any of these steps fails, the disk's tombstone (its failure record) is written before the
 *   index counts as empty. A startup that finds this record loads nothing.
 *
 * A block whose expiry or pin has changed has a record instead of its live bit (amendments.c). All
 * that is said here of the bit holds for that record.
 *
 * Conversely, a power failure keeps every durable write-once block if the drive writes sectors
 * atomically. The exceptions are a block whose first amendment is not synced yet, a bucket whose
 * note is just changing, and one whose pending range tombstones overflow its page, or span sectors
 * of which only some were written. */

#include <errno.h>
#include <string.h>
#include <unistd.h>

#include "clock.h"
#include "disk_api.h"
#include "index.h"
#include "packer.h"
#include "tenant.h"

typedef struct p2pkv_disk Disk;
typedef struct p2pkv_disk_read Read;

enum {
    PAGE = 4096, /* Direct I/O transfers multiples of this size. */
    /* Within a segment, blocks and their values begin at multiples of this many bytes. */
    LINE = 64,
    HUGE_PAGE = 2 << 20,    /* Buffers of this size or more request huge pages. */
    SEGMENT_MAX = 65 << 20, /* A segment of the disk has at most this many bytes. */
    /* At most this many segments wait in memory to be written to the disk. */
    BUFFERS_MAX = 24,
    /* One write to a drive has at most this many bytes, and its writer starts once this many are
     * buffered. */
    WRITE_BYTES = 4 << 20,
    READERS_MAX = 16, /* At most this many threads read from the disk. */
    /* Opening or listing the disk reads the footers of this many segments together. */
    FOOTERS_AT_ONCE = 32,
    /* This many low bits of a block's position are its number within its segment. */
    ORDINAL_BITS = 16,
    /* Besides its key's 64-bit hash, an index entry stores this many bits of a second, salted
     * hash. */
    MORE_HASH_BITS = 25,
    /* One word of the stored bitmap of valid blocks covers this many blocks. */
    WORD_BLOCKS = 32,
    /* A disk records its own failure at this offset of the marks file and of the witness file. */
    TOMBSTONE_AT = 512,
    /* A pass over the index yields the disk's lock after this many entries. */
    SEEN_MAX = 16384,
    /* The index links its entries into this many lists, by their keys' prefixes (prefixes.c). */
    PREFIX_LISTS = 4096
};

/* A block takes at most this many bytes of the disk's index, including the hash chains. */
enum { INDEX_BYTES_EACH = 48 };

/* A word of the bitmap of valid blocks that fails its checksum is loaded as this value, which marks
 * no block as valid. */
#define BAD_WORD (1ull << 32)

#define MILLISECOND 1000000ull
#define SECOND (1000 * MILLISECOND)
#define DAY (86400 * SECOND)
/* The disk's header has this number, which spells "pkvdisk1". */
#define MAGIC 0x316b736964766b70ull

/* -- what is stored. Each `sum` is the checksum of what follows it. */

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "numbers are stored as they are");

struct __attribute__((packed)) description {
    /* `ends` is the block's expiry in milliseconds of the wall clock, or 0 for never. */
    uint64_t stamp, ends : 48, flags : 16;
    uint32_t offset, size;
    uint16_t bucket, key_length;
    uint8_t key[];
};

struct block_head {
    uint64_t sum, checksum;
    uint8_t description[];
};

struct header {
    uint64_t sum, magic, salt, host_boot, newest, wall, worn_until;
};

/* This follows the header, and is written with it. Release 0.11 leaves it as it is, and `sum`
 * covers the header too, so it shows if that release has used the disk since. */
struct header_extension {
    uint64_t sum, evicted_in;
};

/* This replaces the expiry and the flags in the description of the block at `position`. */
struct amendment {
    uint64_t sum, position, ends, flags;
};

/* The flags of `bucket_record.dirty` say which blocks are unsafe if the page cache was lost.
 * Releases up to 0.8 set DIRTY_ALL for every change, and read any flag as DIRTY_ALL. */
enum { DIRTY_ALL = 1, DIRTY_MUTABLE = 2 };

struct bucket_record {
    uint64_t sum;
    uint64_t floor; /* The bucket's blocks before this position of the disk are invalid. */
    uint32_t dirty, range_bytes;
    uint8_t note[P2PKV_DISK_NOTE];
};

/* A range tombstone invalidates the blocks of a key range that are before the position `before` and
 * have stamps up to `stamp`. `keys` has the prefix, and then the last key. */
struct __attribute__((packed)) range_tombstone {
    uint64_t before, stamp;
    uint16_t prefix_length, last_length;
    uint8_t keys[];
};

/* -- what is in memory */

struct __attribute__((packed, aligned(4))) entry {
    uint64_t hash, stamp;
    uint64_t ends : 45, live : 1, filled : 1, unverified : 1, flags : 16;
    uint64_t size : 27, line : 21, bucket : 16;
    /* `tenant` is the number of the block's tenant, which is taken from the key's prefix. */
    uint32_t more_hash : MORE_HASH_BITS, tenant : 7;
    /* These link to the next entry of the hash chain, and to that of the prefix list. */
    uint32_t next, older;
};
/* An entry that is not live has this as `next` while it keeps its live bit in the marks file,
 * because the copy that replaces it is not durable yet. */
#define SUPERSEDED UINT32_MAX
_Static_assert(sizeof(struct entry) == 44, "with its share of chains, under 48 bytes");

struct prefix_list {
    uint64_t newest; /* This is the position of the list's first entry, or 0. */
    uint32_t hash;   /* This is the hash of the path component for which the list was begun. */
    /* The list has at most this many valid blocks. A search of all of it makes that exact. */
    uint32_t count;
    bool is_shared; /* The list also has keys with other components. */
    /* All keys in the list begin with the first `length` bytes of `common`. */
    uint8_t length, common[46];
};

struct segment {
    uint64_t serial;
    struct entry *entries;
    uint32_t count, written, footer_bytes;
    /* For each of the first `amendable` blocks, the number of its amendment, or 0. */
    uint32_t amendable, *amendments;
};

/* The table of amendments, at the end of the marks file. */
struct table {
    uint32_t records;
    struct p2pkv_packer free; /* This is a stack of the unused records' numbers. */
    uint64_t amendable;       /* This is the sum over all segments. */
    /* Release 0.11 has not used the disk since the records were written. It would not have erased
     * the record of a key that it deleted. */
    bool is_current;
};

/* The amendments that startup has read, sorted by position. */
struct found_amendments {
    struct found_amendment {
        uint64_t position, ends;
        uint16_t flags;
        uint32_t number; /* This is 0 once the block has taken the record. */
    } *all;
    size_t count;
};

struct buffer {
    uint8_t *bytes;
    struct p2pkv_packer footer;
    /* For each block, the position of the earlier copy that it supersedes, or 0. */
    uint64_t *supersedes;
    uint32_t used, written, readers;
    uint32_t published; /* The marks file has the live bits of this many blocks. */
    bool finished;      /* The segment is synced, with its footer. */
};

struct drive {
    pthread_cond_t to_write;
    /* The segment that this drive is writing has blocks that are not synced. */
    bool unsynced;
    bool must_sync; /* The drive's writer is asked to sync those blocks. */
    /* A sync found the drive full, so it may lack bytes of the segment that it is writing. */
    bool must_rewrite;
    uint64_t synced_to; /* This drive's blocks before this position are synced. */
    bool is_stepping;   /* Its writer is working, as opposed to waiting for work. */
    uint64_t steps;
    Read *this_pass, *next_pass;
    uint64_t runs_in_flight, runs_done;
};

/* The syncs that make a bucket's changes durable, as values of the counter `syncs_asked`. */
struct bucket_syncs {
    uint64_t bits;  /* This covers the cleared live bits that no dirty flag protects. */
    uint64_t floor; /* This covers the last time that the bucket was emptied. */
    uint64_t dirty; /* This covers the flag DIRTY_MUTABLE. */
    uint64_t note;  /* After this, the flag DIRTY_ALL may be cleared. */
    uint64_t page;  /* This covers the last change of its note or its range tombstones. */
    /* This covers all that the acknowledgements of its keys' writes wait for. */
    uint64_t needed;
};

/* The syncs that make the invalidation of a key's blocks durable. Keys that collide in the table
 * share an entry, whose hash is then 0. */
struct key_syncs {
    uint64_t hash;
    uint64_t any;    /* This covers all of the key's invalidations. */
    uint64_t needed; /* A write of the key is acknowledged only after this. */
};
enum { KEY_SYNCS = 16384 };

/* Why a block is invalidated. */
enum cause {
    /* Its key was deleted or got another value. */
    CHANGED,
    /* It may be stale or damaged. */
    DISCARDED,
    /* It was evicted or saved again. It does no harm if it returns before its key is changed. */
    UNNEEDED
};

struct bucket {
    /* This is what the disk stores of the bucket. Its checksum is 0 until it is first saved. */
    struct bucket_record record;
    struct bucket_syncs syncs;
    uint8_t *ranges;
    uint32_t *chains, chain_count;
    /* This many bytes of the bucket's range tombstones are being applied to its blocks, and will
     * then be removed. */
    uint32_t sweeping;
    uint64_t blocks, unverified, pinned, bytes, changed_at;
    uint64_t first; /* None of the bucket's blocks is before this position. */
    /* The bytes that this bucket's blocks are charged to each tenant, by slot, or NULL. */
    uint64_t *tenant_bytes;
    /* If the bucket is dropped when the disk is opened, its blocks are added to this counter. */
    uint64_t *loss;
    bool loses_mutable; /* Opening the disk drops the bucket's mutable blocks. */
    /* The node holds the bucket, so tenants' guaranteed blocks in it are rewritten before their
     * segment is evicted. */
    bool held;
};

enum budget_kind { PER_SECOND, PER_DAY, BUDGETS };

struct account {
    struct p2pkv_disk_share share;
    uint64_t bytes;
    /* The search for the tenant's oldest block on disk continues from this position. */
    uint64_t trimmed;
    /* The part of each write budget that is reserved for the tenant is full again at this time
     * (budgets.c). */
    uint64_t spent_until[BUDGETS];
};

struct shares {
    /* The blocks before this position are about to be evicted, and count against no tenant's
     * share. */
    uint64_t examined;
    /* The value of `disk->next` when the disk last accepted a new block (see `is_guaranteed`). */
    uint64_t admitted_in;
    /* No tenant with this number or a higher one has been given a share of the disk. */
    uint32_t slots;
    /* Some tenant's guaranteed share of the disk has risen since the last write. */
    bool has_new_guarantees;
    bool must_erase;
    /* New blocks have to wait, because a tenant's blocks are being erased from a segment that is
     * about to be overwritten. */
    bool erasing_oldest;
    /* Until this time, the blocks in the segments before `kept_before` are rewritten instead of
     * evicted (`p2pkv_disk_keep_blocks`). */
    uint64_t keeps_until, kept_before;
    /* Some examined blocks were given up, and are to be kept after all. New blocks have to wait. */
    bool must_rewind;
    struct account accounts[P2PKV_TENANT_SLOTS];
};

struct p2pkv_disk {
    struct p2pkv_disk_options options;
    struct p2pkv_disk_shape shape;
    /* The wall clock minus the monotonic clock. It is fixed when the disk is opened, so that later
     * jumps of the wall clock do not affect the blocks' TTLs. */
    uint64_t wall_offset;
    uint32_t rows, buffer_count, thread_count, writer_count;
    pthread_t threads[READERS_MAX + P2PKV_DISK_DEVICES + 4];

    /* Locks are taken in this order. `lock` protects all fields below, and is never held while
     * waiting for a device. A writer holds `eviction_lock` while it evicts segments. */
    pthread_mutex_t eviction_lock, sync_lock, lock, marks_lock;
    pthread_cond_t to_read, to_keep, to_sync, to_watch, to_share, progress, settled;
    /* Each request for a sync of the marks file gets the next number. One sync serves all requests
     * that were made before it began. */
    _Atomic uint64_t syncs_asked, syncs_done;
    uint64_t syncs_urgent;       /* The requests after this one can wait for the housekeeping. */
    struct key_syncs *key_syncs; /* This hash table has KEY_SYNCS entries. */
    bool has_dirty_notes;        /* This process has set DIRTY_ALL in some bucket. */

    struct header header;
    struct bucket *buckets;
    struct segment *segments;
    struct prefix_list *lists;
    struct table table;
    /* These are the tenants' shares and use of the disk, or NULL while there are no tenants. */
    struct shares *shares;
    struct buffer buffers[BUFFERS_MAX];
    struct drive drives[P2PKV_DISK_DEVICES];
    uint64_t oldest, writing, next;
    /* Segments up to this serial number may be written to the drives, because a synced header
     * records that they have taken over their ring slots. */
    uint64_t placed;
    /* The value of `next` when the disk last showed that it is a full cache, or 0 (`is_cache`). */
    uint64_t evicted_in;
    uint64_t released; /* This counts the segments whose space was returned to the file system. */
    uint64_t now, paced_until, flush_to, persist_to;
    uint64_t marks_syncs; /* This many syncs of the marks file have begun. */
    bool appending, unsynced, has_ends, closing;
    /* The disk's failure has been recorded durably, so its blocks will never be loaded again. */
    bool tombstoned;
    bool awaits_witness;
    /* Some bucket has so many range tombstones that they should be applied to its blocks
     * immediately. */
    bool crowded;

    /* This is the digest of the marks file, by which the next process notices lost writes.
     * `marks_lock` protects it. */
    uint64_t digest;
    /* This counts the entries in the disk's index, including those of invalidated blocks. */
    uint64_t entries;
    uint32_t starved;       /* This has a bit for each drive whose last write found it full. */
    uint64_t starved_since; /* Some drive has been without space since this time. */
    /* The disk had this many segments when its drive ran out of space. It is 0 if the drive was
     * never full for long. */
    uint64_t drive_segments;
    struct p2pkv_disk_losses losses;

    /* This circular list has the keys whose blocks have left the disk. It is NULL until
     * `p2pkv_disk_take_gone` is first called. */
    struct p2pkv_removal *gone;
    uint64_t gone_count;

    uint64_t queued_reads;
    uint32_t last_read_drive;
    uint64_t runs_in_flight, busy_since, busy_ns, busy_bytes;
    uint64_t busy_net_bytes; /* Like `busy_bytes`, without the allowance for seeks. */
    double best_speed;       /* In bytes per nanosecond, or 0 before the first measurement. */
    struct p2pkv_disk_metrics metrics;
};

static inline uint64_t min(uint64_t a, uint64_t b) { return a < b ? a : b; }
static inline uint64_t max(uint64_t a, uint64_t b) { return a > b ? a : b; }
static inline uint64_t round_up(uint64_t n, uint64_t unit) { return (n + unit - 1) & -unit; }

static inline void lock(Disk *disk) { pthread_mutex_lock(&disk->lock); }
static inline void unlock(Disk *disk) { pthread_mutex_unlock(&disk->lock); }
static inline void yield(Disk *disk) { unlock(disk), sched_yield(), lock(disk); }
/* A mutex is not fair, so a long pass sleeps to let a waiter have it. */
static inline void disk_pause(Disk *disk) { unlock(disk), usleep(100), lock(disk); }
static inline bool is_on(const Disk *disk) { return !disk->metrics.error; }

static inline uint64_t first_position(uint64_t serial) { return serial << ORDINAL_BITS; }
static inline uint64_t serial_of(uint64_t position) { return position >> ORDINAL_BITS; }
static inline uint32_t ordinal_of(uint64_t position) { return (uint16_t)position; }

static inline struct segment *segment_of(const Disk *disk, uint64_t serial) {
    return &disk->segments[serial % disk->rows];
}

/* Returns the number of hash chains that are allocated for a bucket with `count` of them. It rises
 * in steps of at most a quarter, which keeps the index within INDEX_BYTES_EACH. */
static inline uint64_t chain_capacity(uint64_t count) {
    return count < 8 ? count : round_up(count, 1ull << (61 - __builtin_clzll(count)));
}

static inline struct buffer *buffer_of(Disk *disk, uint64_t serial) {
    return &disk->buffers[serial % disk->buffer_count];
}

/* Returns how many segments, from `writing` on, may be in progress concurrently. This is 1.5 per
 * drive: one that the drive is writing, plus a margin for segments that are being filled or wait
 * for a slower drive. */
static inline uint64_t write_window(const Disk *disk) {
    return min((3 * disk->shape.devices + 1) / 2, BUFFERS_MAX);
}

static inline uint64_t next_position(const Disk *disk) {
    uint64_t last = disk->next - 1;
    return disk->appending ? first_position(last) + segment_of(disk, last)->count
                           : first_position(disk->next);
}

/* Returns the serial number of the segment that will overwrite this one. */
static inline uint64_t successor_of(const Disk *disk, uint64_t serial) {
    uint64_t nth = serial - disk->options.first_kept;
    return nth < disk->options.kept ? disk->options.successors[nth] : serial + disk->shape.segments;
}

static inline uint64_t slot_place(const Disk *disk, uint64_t serial) {
    uint64_t slot = successor_of(disk, serial) % disk->shape.segments;
    uint64_t devices = disk->shape.devices;
    return disk->options.places ? disk->options.places[slot]
                                : slot / devices * P2PKV_DISK_DEVICES + slot % devices;
}

static inline uint32_t device_of(const Disk *disk, uint64_t serial) {
    return slot_place(disk, serial) % P2PKV_DISK_DEVICES;
}

static inline struct drive *drive_of(Disk *disk, uint64_t serial) {
    return &disk->drives[device_of(disk, serial)];
}

static inline int file_of(const Disk *disk, uint64_t serial) {
    return disk->options.files[device_of(disk, serial)];
}

static inline uint64_t start_of(const Disk *disk, uint64_t serial) {
    return slot_place(disk, serial) / P2PKV_DISK_DEVICES * disk->shape.segment_bytes;
}

static inline uint32_t footer_offset(const Disk *disk, uint64_t footer_bytes) {
    return disk->shape.segment_bytes - round_up(footer_bytes, PAGE);
}

static inline uint64_t described_bytes(uint64_t key_length) {
    return sizeof(struct description) + key_length;
}

static inline uint64_t value_offset(uint64_t key_length) {
    return round_up(sizeof(struct block_head) + described_bytes(key_length), LINE);
}

static inline uint64_t block_bytes(uint64_t key_length, uint64_t size) {
    return value_offset(key_length) + round_up(size, LINE);
}

static inline bool fits(const Disk *disk, uint64_t used, uint64_t footer_bytes) {
    return used + round_up(footer_bytes, PAGE) <= disk->shape.segment_bytes;
}

static inline uint64_t ends_of(const Disk *disk, const struct p2pkv_block *block) {
    uint64_t wall = min(block->expires_at, INT64_MAX) + disk->wall_offset;
    return block->expires_at ? max(wall / MILLISECOND, 1) : 0;
}

static inline bool has_pin(uint16_t flags) { return flags & P2PKV_DISK_PINNED; }

/* Returns `flags`, with the pin of the flags `model`. */
static inline uint16_t with_pin_of(uint16_t model, uint16_t flags) {
    return (flags & ~P2PKV_DISK_PINNED) | (model & P2PKV_DISK_PINNED);
}

static inline uint32_t row_words(const Disk *disk) {
    return 1 + disk->shape.segment_blocks / WORD_BLOCKS;
}

/* Returns the checksum of a stored record, excluding the first 8 bytes, which hold the checksum. It
 * is seeded with `place`, the record's location, so that a stale or misplaced record fails the
 * check. */
static inline uint64_t sum_of(const Disk *disk, const void *bytes, size_t length, uint64_t place) {
    return p2pkv_hash_seeded((const uint8_t *)bytes + 8, length - 8, disk->header.salt + place);
}

/* The caller of each function below holds `disk->lock`, unless its group says otherwise. */

/* -- files.c. I/O functions that return bool return false if the disk has failed (is *off*). */

/* These functions are called with the disk's lock, and never release it. */
bool disk_check(Disk *disk, int error);
void *disk_need(Disk *disk, void *memory);

/* These functions release the disk's lock while they wait, and take it again. */
bool disk_get(Disk *disk, int file, void *bytes, uint64_t n, uint64_t at);
bool disk_put(Disk *disk, int file, void *bytes, uint64_t n, uint64_t at);
bool disk_put_blocks(Disk *disk, uint64_t serial, void *bytes, uint64_t n, uint64_t at);
bool disk_sync_segment(Disk *disk, uint64_t serial);
void disk_punch(Disk *disk, uint64_t serial);
void disk_punch_part(Disk *disk, uint64_t serial, uint64_t at, uint64_t length);
bool disk_sync(Disk *disk, int file);
void disk_sync_marks(Disk *disk, uint64_t needed);
void disk_write_tombstones(Disk *disk);
bool disk_sleep(Disk *disk, pthread_cond_t *signal, uint64_t ns);

/* These functions do not need the disk's lock. */
extern const struct p2pkv_device disk_system;
int disk_transfer(const Disk *disk, bool writes, int file, void *bytes, uint64_t n, uint64_t at);
void *disk_pages(uint64_t bytes);
void disk_free_pages(void *pages, uint64_t bytes);
uint64_t disk_copy(void *target, const void *source, uint64_t size);

/* -- settling.c */

/* These functions are called with the disk's lock, and never release it. */
uint64_t disk_request_sync(Disk *disk);
void disk_begin_sync(Disk *disk, uint64_t sync);
void disk_record_key_sync(Disk *disk, uint64_t hash, uint64_t sync);
void disk_require_key_sync(Disk *disk, uint32_t bucket, uint64_t hash);

/* Each of these is the main function of a thread, and takes the disk's lock itself. */
void *disk_syncer(void *disk);
void *disk_watchdog(void *disk);

/* -- marks.c */

/* These functions are called with the disk's lock, and never release it. */
void disk_vouch_for_marks(Disk *disk);
uint64_t disk_table_at(const Disk *disk);
void disk_save_marks(Disk *disk, void *bytes, uint64_t n, uint64_t at);
void disk_save_bucket(Disk *disk, uint32_t bucket);
uint32_t disk_live_bits(const Disk *disk, uint64_t position);
void disk_save_live(Disk *disk, uint64_t position);
void disk_save_invalid(Disk *disk, uint64_t position);
uint64_t disk_mark_bucket_dirty(Disk *disk, uint32_t bucket);
bool disk_clean_notes(Disk *disk, uint64_t synced);
bool disk_has_unsaved_ranges(const Disk *disk);

/* These functions release the disk's lock while they wait, and take it again. */
bool disk_survey_marks(Disk *disk);
void disk_load_header(Disk *disk);
void disk_save_header(Disk *disk);
bool disk_load_bucket(Disk *disk, uint32_t bucket);
void disk_load_row(Disk *disk, uint64_t serial, uint64_t *row);
void disk_save_footer_bytes(Disk *disk, uint64_t serial);
void disk_publish(Disk *disk, uint64_t serial, uint32_t count);
void disk_unpublish(Disk *disk, uint64_t serial);
void disk_clean(Disk *disk, uint64_t before);

/* -- amendments.c */

/* These functions are called with the disk's lock, and never release it. */
uint32_t disk_amendment_of(const struct segment *segment, uint32_t ordinal);
bool disk_amend(Disk *disk, uint64_t position, uint64_t ends, uint16_t flags);
void disk_erase_amendment(Disk *disk, uint64_t position);
void disk_forget_amendments(Disk *disk, struct segment *segment);
struct found_amendment *disk_find_amendment(const struct found_amendments *found, uint64_t position,
                                            uint64_t end);
void disk_take_amendment(Disk *disk, struct found_amendment *record);
void disk_erase_amendments(Disk *disk, struct found_amendments *found);

/* This function releases the disk's lock while it waits, and takes it again. */
void disk_read_amendments(Disk *disk, struct found_amendments *found);

/* -- entries.c */

/* These functions are called with the disk's lock, and never release it. */
uint32_t disk_link_to(const Disk *disk, uint64_t position);
uint64_t disk_position_of(const Disk *disk, uint32_t link);
struct entry *disk_live_entry(const Disk *disk, uint64_t position);
uint64_t disk_lookup(const Disk *disk, uint32_t bucket, const uint8_t *key, size_t length);
typedef bool disk_visitor(Disk *disk, struct entry *entry, uint64_t position, void *context);
uint64_t disk_visit_chains(Disk *disk, uint32_t bucket, uint32_t from, uint32_t to,
                           disk_visitor *visit, void *context);
void disk_enter(Disk *disk, uint64_t position, const struct description *described, uint64_t ends,
                uint16_t flags);
void disk_link(Disk *disk, uint64_t position);
void disk_link_all(Disk *disk);
uint64_t disk_superseded_by(Disk *disk, uint64_t position);
void disk_drop_superseded(Disk *disk, uint64_t position);
void disk_unlink(Disk *disk, uint64_t position);
void disk_give_up(Disk *disk, uint64_t position);
bool disk_describe(const Disk *disk, struct p2pkv_block *block, uint64_t now);

/* -- prefixes.c */

/* A set of prefix lists, and an upper bound on their valid blocks. */
struct chosen_lists {
    uint64_t entries;
    bool has[PREFIX_LISTS];
};

struct list_search {
    disk_visitor *visit; /* This is called for each valid block at or after the position `from`. */
    void *context;
    uint64_t from;
    /* A search that has released the lock may have missed blocks that were rewritten meanwhile. */
    bool may_pause, has_paused;
    uint64_t steps;
};

/* These functions are called with the disk's lock, and never release it. */
void disk_enlist(Disk *disk, uint64_t position, const uint8_t *key, size_t length);
/* Adds the lists that may have keys of the range to `chosen`. */
void disk_choose_lists(const Disk *disk, const struct p2pkv_disk_range *range,
                       struct chosen_lists *chosen);
/* Returns true if the lists are the cheapest way to search buckets that have this many blocks. */
bool disk_prefers_lists(const Disk *disk, const struct chosen_lists *chosen, uint64_t blocks);

/* This function releases the disk's lock if `search->may_pause` is set. Otherwise it gives up after
 * SEEN_MAX entries, and returns false. */
bool disk_search_lists(Disk *disk, const struct chosen_lists *chosen, struct list_search *search);

/* -- invalidation.c */

/* These functions are called with the disk's lock, and never release it. */
bool disk_invalidate_at(Disk *disk, uint64_t position, enum cause cause);
bool disk_is_covered(const Disk *disk, const struct p2pkv_block *block);

/* This function releases the disk's lock while it waits, and takes it again. */
void disk_sweep(Disk *disk);

/* This function does not need the disk's lock. */
bool disk_in_range(const struct p2pkv_disk_range *range, const uint8_t *key, size_t length);

/* -- footers.c */

/* These functions release the disk's lock while they wait, and take it again. */
bool disk_write_footer(Disk *disk, uint64_t serial, struct buffer *buffer);
void disk_read_footers(Disk *disk, const uint64_t *serials, size_t n, Read *footers);

/* These functions do not need the disk's lock. */
void disk_begin_footer(struct buffer *buffer);
const struct description *disk_next_description(const Disk *disk, const Read *footer,
                                                const struct description *last);
struct p2pkv_block disk_block_of(const struct description *described, uint64_t position);

/* -- listing.c */

/* `add` is called for each listed block, without the disk's lock. */
struct collector {
    void (*add)(void *context, const struct p2pkv_block *block);
    void *context;
};

/* This function is called with the disk's lock, and never releases it. */
bool disk_prefers_footers(const Disk *disk, uint64_t blocks);

/* These functions release the disk's lock while they wait, and take it again. */
uint64_t disk_walk(Disk *disk, const uint8_t *wanted, uint64_t cursor,
                   const struct p2pkv_disk_range *range, const struct collector *found);
void disk_sweep_heads(Disk *disk, uint32_t bucket);
void disk_sweep_lists(Disk *disk, const struct chosen_lists *chosen, const uint8_t *wanted);

/* -- segment_eviction.c */

/* These functions are called with the disk's lock, and never release it. */
void disk_forget_oldest(Disk *disk);
bool disk_has_large_index(const Disk *disk);
bool disk_is_full(const Disk *disk);

/* These functions release the disk's lock while they wait, and take it again. */
void disk_take_places(Disk *disk, uint64_t last);
void disk_bound_index(Disk *disk);
bool disk_free_drive(Disk *disk, uint64_t serial, uint64_t released);
/* Returns how many bytes can be written before a block of a held bucket is evicted. This keeps the
 * lock. */
uint64_t disk_space_left(Disk *disk);

/* -- shares.c */

/* These functions never release the disk's lock. `disk_admit` returns BEGUN if the tenants' shares
 * allow the block to be written now. */
void disk_account(Disk *disk, uint64_t position, const struct entry *entry, int sign);
uint64_t disk_used_if_compacted(const Disk *disk);
bool disk_is_compacting(const Disk *disk);
bool disk_cannot_keep(const Disk *disk, uint64_t position);
bool disk_has_share(const Disk *disk, uint32_t slot);
enum p2pkv_disk_answer disk_admit(Disk *disk, const struct p2pkv_block *block);

/* This function releases the disk's lock while it waits, and takes it again. */
bool disk_share_some(Disk *disk);

/* -- disk.c */

/* This function is called with the disk's lock, and never releases it. */
void disk_start(Disk *disk, void *(*run)(void *), const char *name, uint64_t count);

/* -- budgets.c. A block that was `moved` here with its bucket is exempt from the daily budget. */

/* Returns true if the disk's write budgets allow this tenant to write a block now. */
bool disk_has_budget(Disk *disk, uint32_t slot, bool moved);
void disk_charge(Disk *disk, uint32_t slot, uint64_t bytes, bool moved);

/* -- writes.c */

/* These functions are called with the disk's lock, and never release it. */
void disk_close_segment(Disk *disk);
bool disk_append_again(Disk *disk, struct p2pkv_block *block);

/* This function releases the disk's lock while it waits, and takes it again. */
bool disk_await_fill(Disk *disk, uint64_t position);

/* -- drives.c */

/* This function is called with the disk's lock, and never releases it. */
void disk_wake_writers(Disk *disk);

/* These functions release the disk's lock while they wait, and take it again. */
bool disk_write_some(Disk *disk);
void disk_sync_blocks(Disk *disk);

/* Each drive's writer thread runs this function, which takes the disk's lock itself. */
void *disk_writer(void *disk);

/* -- reads.c */

/* This function is called with the disk's lock, and never releases it. */
void disk_enqueue(Disk *disk, Read *read);

/* These functions release the disk's lock while they wait, and take it again. */
void disk_await(Disk *disk, Read *reads, size_t n);
void disk_read_all(Disk *disk);

/* This function does not need the disk's lock. */
const struct description *disk_parse_block(const Disk *disk, const uint8_t *bytes,
                                           uint64_t capacity, uint64_t position);

/* Each thread that reads blocks runs this function, which takes the disk's lock itself. */
void *disk_reader(void *disk);

/* -- loading.c */

/* This function releases the disk's lock while it waits, and takes it again. */
void disk_load(Disk *disk);

#endif
