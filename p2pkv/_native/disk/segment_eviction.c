/* Evicts the oldest segment when the ring is full, when the index is too large, or when the drive
 * has less space than the ring needs.
 *
 * Another program may fill a drive only briefly, so writes first wait for space without evicting
 * any block. If no space becomes free, the current number of segments is taken as the drive's
 * capacity. From then on, the oldest segment is freed by hole punching whenever a write needs
 * space. If the drive fills up at a different number of segments, the wait starts again. A program
 * that keeps consuming space therefore takes little from the disk tier, and only slowly. */

#include "private.h"

/* Evicting a segment yields the disk's lock after this many entries. */
enum { RETIRED_AT_ONCE = 1024 };
/* The number of segments that fill the drive counts as unchanged if it differs by at most
 * 1/SIZE_SLACK. */
enum { SIZE_SLACK = 16 };
/* Writes wait this long for space on a full drive before blocks are evicted for them. */
#define SPACE_WAIT (60 * SECOND)

/* Frees the index entries of the oldest segment. None of them may still be in a hash chain. */
void disk_forget_oldest(Disk *disk) {
    struct segment *segment = segment_of(disk, disk->oldest++);
    disk->entries -= segment->count;
    free(segment->entries);
    disk_forget_amendments(disk, segment);
    *segment = (struct segment){0};
}

/* Takes the oldest segment out of the index. The caller has ensured that it cannot be loaded after
 * a restart. */
static void retire_oldest(Disk *disk) {
    for (uint32_t i = 0; i < segment_of(disk, disk->oldest)->count; i++) {
        const struct entry *entry = disk_live_entry(disk, first_position(disk->oldest) + i);
        if (entry) {
            if (disk->buckets[entry->bucket].held && !entry->unverified && !disk_is_compacting(disk))
                disk->evicted_in = disk->next;
            disk_give_up(disk, first_position(disk->oldest) + i);
            disk->metrics.evicted++;
        }
        if ((i + 1) % RETIRED_AT_ONCE == 0)
            yield(disk);
    }
    disk_forget_oldest(disk);
}

/* Only one writer thread evicts at a time. Otherwise two could evict the same segment, or one could
 * punch a hole in a ring slot that the other has just claimed for a new segment. */
static void begin_evicting(Disk *disk) {
    unlock(disk);
    pthread_mutex_lock(&disk->eviction_lock);
    lock(disk);
}

static void end_evicting(Disk *disk) {
    pthread_mutex_unlock(&disk->eviction_lock);
}

/* Claims the ring slots for all segments up to `last`: records that in a synced header, and then
 * evicts the old segments in those slots. */
void disk_take_places(Disk *disk, uint64_t last) {
    begin_evicting(disk);
    if (disk->placed < last) {
        disk->header.newest = last;
        disk_save_header(disk);
        disk_sync(disk, disk->options.marks);
        while (is_on(disk) && successor_of(disk, disk->oldest) <= last)
            retire_oldest(disk);
    }
    /* Write the first word of each new segment's live bitmap before any of its blocks, since
     * recovery would count a missing word as damage. */
    while (disk->placed < last)
        disk_save_live(disk, first_position(++disk->placed));
    end_evicting(disk);
}

static bool has_finished_segment(const Disk *disk) {
    return is_on(disk) && disk->oldest < disk->writing;
}

/* Evicts the oldest segment and frees its bytes, before a new segment needs its place. */
static void release_oldest(Disk *disk) {
    uint64_t serial = disk->oldest;
    disk_unpublish(disk, serial);
    if (segment_of(disk, serial)->count && !disk_sync(disk, disk->options.marks))
        return;
    retire_oldest(disk);
    disk_punch(disk, serial);
    disk->released++;
}

bool disk_has_large_index(const Disk *disk) {
    uint64_t most = disk->options.index_bytes_max;
    return most && disk->entries * INDEX_BYTES_EACH > most;
}

void disk_bound_index(Disk *disk) {
    if (!disk_has_large_index(disk))
        return;
    begin_evicting(disk);
    while (disk_has_large_index(disk) && has_finished_segment(disk))
        release_oldest(disk);
    end_evicting(disk);
}

/* Returns true if the disk holds about as many segments before `serial` as it did when a drive last
 * ran out of space. */
static bool has_size_of_drive(const Disk *disk, uint64_t serial) {
    uint64_t held = serial - disk->oldest, size = disk->drive_segments;
    /* Both numbers depend on how far the other drives were ahead or behind. */
    uint64_t slack = size / SIZE_SLACK + 1 + 3 * (disk->shape.devices - 1);
    return size && max(held, size) - min(held, size) <= slack;
}

bool disk_is_full(const Disk *disk) {
    return is_on(disk) && (disk->starved || has_size_of_drive(disk, disk->writing));
}

static bool free_drive(Disk *disk, uint64_t serial) {
    uint64_t oldest = disk->oldest;
    while (has_finished_segment(disk) && !segment_of(disk, disk->oldest)->count)
        release_oldest(disk);
    if (disk->oldest > oldest)
        return true;
    if (!has_finished_segment(disk))
        return false;
    if (!has_size_of_drive(disk, serial)) {
        if (disk->now - disk->starved_since < SPACE_WAIT)
            return false;
        disk->drive_segments = serial - disk->oldest;
    }
    disk->starved_since = disk->now;
    release_oldest(disk);
    return true;
}

/* Frees space after a write to segment `serial` found its drive full. Returns true if the write
 * should be retried immediately. `released` is the value of `disk->released` before the write. If
 * the counter has risen since, another writer may already have freed enough, so nothing is
 * evicted. */
bool disk_free_drive(Disk *disk, uint64_t serial, uint64_t released) {
    begin_evicting(disk);
    bool freed = disk->released > released || free_drive(disk, serial);
    end_evicting(disk);
    return freed;
}

/* -- the space that is left before a block in use is evicted */

static uint64_t first_held_segment(const Disk *disk) {
    uint64_t first = disk->next;
    for (const struct bucket *b = disk->buckets; b < disk->buckets + disk->shape.buckets; b++)
        if (b->held && b->blocks)
            first = min(first, serial_of(b->first));
    return max(first, disk->oldest);
}

static uint64_t capacity_of(const Disk *disk) {
    return (disk->drive_segments ? disk->drive_segments : disk->shape.segments) *
           disk->shape.segment_bytes;
}

/* Returns the part of the capacity that corresponds to one entry of the index. */
static uint64_t bytes_per_entry(const Disk *disk) {
    uint64_t index = disk->options.index_bytes_max;
    return index ? (capacity_of(disk) * INDEX_BYTES_EACH + index - 1) / index : 0;
}

uint64_t disk_space_left(Disk *disk) {
    uint64_t size = disk->shape.segment_bytes, capacity = capacity_of(disk);
    uint64_t first = first_held_segment(disk), entries = disk->entries;
    for (uint64_t serial = disk->oldest; serial < first; serial++)
        entries -= segment_of(disk, serial)->count;
    uint64_t end = max(min(successor_of(disk, first), first + capacity / size), disk->next);
    uint64_t left = (end - disk->next) * size;
    if (disk->appending && first < disk->next)
        left += size - buffer_of(disk, disk->next - 1)->used;
    return min(left, capacity - min(entries * bytes_per_entry(disk), capacity));
}

static struct p2pkv_disk_space space_of(Disk *disk) {
    uint64_t capacity = capacity_of(disk), used = capacity - disk_space_left(disk);
    uint64_t in_segment = disk->shape.segment_bytes / disk->shape.segment_blocks;
    return (struct p2pkv_disk_space){capacity, min(used, disk_used_if_compacted(disk)),
                                     max(in_segment, bytes_per_entry(disk))};
}

struct p2pkv_disk_space p2pkv_disk_space(Disk *disk) {
    lock(disk);
    struct p2pkv_disk_space space = {0};
    if (is_on(disk) && !disk->starved)
        space = space_of(disk);
    unlock(disk);
    return space;
}
