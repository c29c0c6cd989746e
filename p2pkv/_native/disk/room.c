/*
 * The oldest segment gives way when the ring is full, when the index is too large, and when the
 * drive has less room than the ring.
 *
 * A drive may be full only for a moment, because of another program. So writes first wait for room,
 * and no block is given up. If none comes, the segments that there are count as the size of the
 * drive, and from then on the oldest is punched out whenever a write needs room. If the drive fills
 * at another size, the wait begins again: a greedy neighbour gets little, and only slowly.
 */

#include "private.h"

/* After so many entries, other threads may have the lock. */
enum { RETIRED_AT_ONCE = 1024 };
/* The size of a drive is taken to be unchanged within one part in so many. */
enum { SIZE_SLACK = 16 };
/* Writes wait so long for room before blocks are given up for it. */
#define ROOM_WAIT (60 * SECOND)

/* Frees the entries of the oldest segment, of which none is linked. */
void disk_forget_oldest(Disk *disk) {
    struct segment *segment = segment_of(disk, disk->oldest++);
    disk->entries -= segment->count;
    free(segment->entries);
    *segment = (struct segment){0};
}

/* Takes the oldest segment out of the index. No opening may be able to load it. */
void disk_retire_oldest(Disk *disk) {
    for (uint32_t i = 0; i < segment_of(disk, disk->oldest)->count; i++) {
        if (disk_live_entry(disk, first_position(disk->oldest) + i)) {
            disk_give_up(disk, first_position(disk->oldest) + i);
            disk->figures.evicted++;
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

/* Gives up the oldest segment and its bytes before the ring needs its place. */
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

/* Follows a write that found no room. Returns true if the write should be tried again at once. */
bool disk_free_drive(Disk *disk) {
    uint64_t oldest = disk->oldest;
    while (has_finished_segment(disk) && !segment_of(disk, disk->oldest)->count)
        release_oldest(disk);
    if (disk->oldest > oldest)
        return true;
    if (!has_finished_segment(disk))
        return false;
    if (!has_size_of_drive(disk)) {
        if (disk->now - disk->starved_since < ROOM_WAIT)
            return false;
        disk->drive_segments = disk->writing - disk->oldest;
    }
    disk->starved_since = disk->now;
    release_oldest(disk);
    return true;
}
