/*
 * Evicts segments. The oldest segment is evicted when the ring is full, when the index is too
 * large, and when the drive has less space than the ring.
 *
 * A drive may be full only for a moment, because of another program. So writes first wait for
 * space, and no block is evicted. If no space comes, the present number of segments counts as the
 * size of the drive, and from then on the oldest is punched out whenever a write needs space. If
 * the drive fills at another size, the wait begins again. So a greedy neighbour gets little space,
 * and only slowly.
 */

#include "private.h"

/* Evicting a segment lets other threads have the disk's lock after this many entries. */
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
    *segment = (struct segment){0};
}

/* Takes the oldest segment out of the index. The caller has ensured that it cannot be loaded after
 * a restart. */
void disk_retire_oldest(Disk *disk) {
    for (uint32_t i = 0; i < segment_of(disk, disk->oldest)->count; i++) {
        if (disk_live_entry(disk, first_position(disk->oldest) + i)) {
            disk_give_up(disk, first_position(disk->oldest) + i);
            disk->metrics.evicted++;
        }
        if ((i + 1) % RETIRED_AT_ONCE == 0) {
            unlock(disk);
            sched_yield();
            lock(disk);
        }
    }
    disk_forget_oldest(disk);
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
    disk_retire_oldest(disk);
    disk_punch(disk, serial);
}

bool disk_has_large_index(const Disk *disk) {
    uint64_t most = disk->options.index_bytes_max;
    return most && disk->entries * INDEX_BYTES_EACH > most;
}

void disk_bound_index(Disk *disk) {
    while (disk_has_large_index(disk) && has_finished_segment(disk))
        release_oldest(disk);
}

static bool has_size_of_drive(const Disk *disk) {
    uint64_t held = disk->writing - disk->oldest, size = disk->drive_segments;
    return size && max(held, size) - min(held, size) <= size / SIZE_SLACK + disk->shape.devices;
}

bool disk_is_full(const Disk *disk) {
    return is_on(disk) && (disk->starved || has_size_of_drive(disk));
}

/* Frees space after a write found the drive full. Returns true if the write should be tried again
 * at once. */
bool disk_free_drive(Disk *disk) {
    uint64_t oldest = disk->oldest;
    while (has_finished_segment(disk) && !segment_of(disk, disk->oldest)->count)
        release_oldest(disk);
    if (disk->oldest > oldest)
        return true;
    if (!has_finished_segment(disk))
        return false;
    if (!has_size_of_drive(disk)) {
        if (disk->now - disk->starved_since < SPACE_WAIT)
            return false;
        disk->drive_segments = disk->writing - disk->oldest;
    }
    disk->starved_since = disk->now;
    release_oldest(disk);
    return true;
}
