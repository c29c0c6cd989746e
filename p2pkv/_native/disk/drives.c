/* Writes buffered segments to the drives. Each drive has a writer thread, which writes that drive's
 * segments sequentially. Only this thread syncs the drive's file, so it sees every write error.
 *
 * Segments on different drives finish in any order, and a crash may leave one unfinished segment
 * per drive. This is safe because a block's validity never depends on another segment. Two steps do
 * happen in segment order: claiming a slot in the ring (segment_eviction.c), and releasing the
 * write buffer. A slow, full or hung drive therefore stalls the other drives after a few
 * segments. */

#include "private.h"

/* A writer waits this long for more blocks before it makes a write of less than full size. */
#define GATHER (50 * MILLISECOND)

void disk_wake_writers(Disk *disk) {
    for (uint32_t device = 0; device < disk->shape.devices; device++)
        pthread_cond_signal(&disk->drives[device].to_write);
}

/* -- the steps of one segment */

static bool put_buffer(Disk *disk, uint64_t serial, uint32_t at, uint32_t end) {
    for (uint32_t n; (n = min(end - at, WRITE_BYTES)); at += n)
        if (!disk_put_blocks(disk, serial, buffer_of(disk, serial)->bytes + at, n, at))
            return false;
    return true;
}

/* Repeats the segment's writes after a sync has found the drive full. The bytes are the same, so a
 * torn write harms no block. */
static bool rewrite(Disk *disk, uint64_t serial) {
    drive_of(disk, serial)->must_rewrite = false;
    if (put_buffer(disk, serial, 0, buffer_of(disk, serial)->written))
        return disk_sync_segment(disk, serial);
    drive_of(disk, serial)->must_rewrite = true;
    return false;
}

/* Writes the segment's buffered blocks, padded to a page boundary. The next write thus starts on a
 * new page, so a torn write cannot damage earlier blocks. */
static bool write_blocks(Disk *disk, struct segment *segment, struct buffer *buffer) {
    uint64_t serial = segment->serial;
    uint32_t count = segment->count, end = round_up(buffer->used, PAGE);
    memset(buffer->bytes + buffer->used, 0, end - buffer->used);
    disk_charge(disk, 0, end - buffer->used, false);
    buffer->used = end;
    for (uint32_t i = segment->written; i < count; i++)
        if (!disk_await_fill(disk, first_position(serial) + i))
            return false;
    if (!put_buffer(disk, serial, buffer->written, end))
        return false;
    buffer->written = end;
    disk_publish(disk, serial, count);
    buffer->published = count;
    return disk->unsynced = drive_of(disk, serial)->unsynced = true;
}

/* Clears the live bits of the earlier copies of a synced segment's blocks, after syncing its own. */
static void drop_earlier_copies(Disk *disk, const struct segment *segment) {
    for (uint32_t i = 0, dropped = 0; i < segment->count; i++) {
        if (!buffer_of(disk, segment->serial)->supersedes[i])
            continue;
        if (!dropped)
            disk_sync(disk, disk->options.marks);
        disk_drop_superseded(disk, first_position(segment->serial) + i);
        /* Each bit costs a system call, so lookups get the lock in between. */
        if (++dropped % WORD_BLOCKS == 0)
            yield(disk);
    }
}

static bool finish(Disk *disk, struct segment *segment, struct buffer *buffer) {
    if (!disk_write_footer(disk, segment->serial, buffer))
        return false;
    drop_earlier_copies(disk, segment);
    /* The finished segment's array of entries is shrunk by copying it, because realloc would keep
     * whole pages. */
    struct entry *exact = malloc(segment->count * sizeof *exact);
    if (exact != NULL) {
        memcpy(exact, segment->entries, segment->count * sizeof *exact);
        free(segment->entries);
        segment->entries = exact;
    }
    buffer->finished = true;
    while (disk->writing < disk->next && buffer_of(disk, disk->writing)->finished)
        disk->writing++;
    disk_wake_writers(disk);
    disk_bound_index(disk);
    return true;
}

/* -- one drive */

/* Returns the serial number of the drive's first unfinished segment, or 0 if it has none to write.
 * A small ring can have fewer slots than there are write buffers, so the search stops before any
 * segment that would overwrite a segment that is still buffered. */
static uint64_t current_segment(Disk *disk, uint32_t device) {
    uint64_t end = min(disk->writing + write_window(disk), successor_of(disk, disk->writing));
    for (uint64_t serial = disk->writing; serial < min(end, disk->next) && is_on(disk); serial++)
        if (device_of(disk, serial) == device && !buffer_of(disk, serial)->finished)
            return serial;
    return 0;
}

static bool is_closed(const Disk *disk, uint64_t serial) {
    return serial + disk->appending < disk->next;
}

static bool has_work(Disk *disk, uint64_t serial) {
    const struct segment *segment = segment_of(disk, serial);
    return serial && (drive_of(disk, serial)->must_rewrite || segment->written < segment->count ||
                      is_closed(disk, serial));
}

static bool is_starved(const Disk *disk, uint32_t device) {
    return disk->starved >> device & 1;
}

/* Does one step of writing buffered blocks to a drive. Returns false if no step can be made now. */
static bool write_step(Disk *disk, uint32_t device) {
    uint64_t serial = current_segment(disk, device), released = disk->released;
    if (!has_work(disk, serial))
        return false;
    struct segment *segment = segment_of(disk, serial);
    struct buffer *buffer = buffer_of(disk, serial);
    bool stepped = true;
    if (disk->placed < serial)
        disk_take_places(disk, serial);
    else if (disk->drives[device].must_rewrite    ? rewrite(disk, serial)
             : segment->written == segment->count ? finish(disk, segment, buffer)
                                                  : write_blocks(disk, segment, buffer))
        disk->starved &= ~(1u << device);
    else
        stepped = is_starved(disk, device) && disk_free_drive(disk, serial, released);
    pthread_cond_broadcast(&disk->progress);
    return stepped;
}

/* Returns the position before which all blocks would survive a process exit. */
static uint64_t flushed_to(Disk *disk) {
    return first_position(disk->writing) +
           (disk->writing < disk->next ? buffer_of(disk, disk->writing)->published : 0);
}

static void sync_if_asked(Disk *disk, uint32_t device) {
    struct drive *drive = &disk->drives[device];
    if (!drive->must_sync || !is_on(disk))
        return;
    drive->must_sync = false;
    uint64_t flushed = flushed_to(disk);
    if (!drive->unsynced || disk_sync_segment(disk, current_segment(disk, device)))
        drive->synced_to = flushed;
}

static bool may_gather(Disk *disk, uint64_t serial) {
    const struct buffer *buffer = buffer_of(disk, serial);
    return has_work(disk, serial) && !is_closed(disk, serial) && serial <= disk->placed &&
           disk->flush_to <= flushed_to(disk) && buffer->used - buffer->written < WRITE_BYTES;
}

void *disk_writer(void *argument) {
    Disk *disk = argument;
    lock(disk);
    uint32_t device = disk->writer_count++;
    struct drive *drive = &disk->drives[device];
    while (!disk->closing) {
        if (may_gather(disk, current_segment(disk, device)))
            disk_sleep(disk, &drive->to_write, GATHER);
        drive->is_stepping = true;
        sync_if_asked(disk, device);
        bool stepped = write_step(disk, device);
        drive->is_stepping = false;
        drive->steps++;
        if (stepped || disk->closing)
            continue;
        if (is_starved(disk, device))
            disk_sleep(disk, &drive->to_write, SECOND);
        else if (!drive->must_sync || !is_on(disk))
            pthread_cond_wait(&drive->to_write, &disk->lock);
    }
    unlock(disk);
    return NULL;
}

/* -- all drives */

/* Does one step for each drive of a disk without threads. Returns false if none can be made now. */
bool disk_write_some(Disk *disk) {
    bool stepped = false;
    for (uint32_t device = 0; device < disk->shape.devices; device++)
        stepped |= write_step(disk, device);
    return stepped;
}

/* Requests a sync of the blocks written so far, so that a power failure does not lose a segment
 * that fills slowly. The blocks' live bits in the marks file may reach the drive before the blocks
 * do. That is safe, because startup recovery verifies each block of a segment that has no
 * footer. */
void disk_sync_blocks(Disk *disk) {
    if (!disk->unsynced)
        return;
    disk->unsynced = false;
    for (uint32_t device = 0; device < disk->shape.devices; device++) {
        disk->drives[device].must_sync = true;
        if (!disk->options.threads)
            sync_if_asked(disk, device);
    }
    disk_wake_writers(disk);
    disk_sync(disk, disk->options.marks);
}

uint64_t p2pkv_disk_end(Disk *disk) {
    lock(disk);
    uint64_t end = next_position(disk);
    unlock(disk);
    return end;
}

bool p2pkv_disk_persist(Disk *disk, uint64_t end) {
    lock(disk);
    bool is_synced = true;
    for (uint32_t device = 0; device < disk->shape.devices; device++) {
        struct drive *drive = &disk->drives[device];
        drive->must_sync |= drive->synced_to < end && end <= flushed_to(disk);
        if (!disk->options.threads)
            sync_if_asked(disk, device);
        is_synced &= drive->synced_to >= end;
    }
    disk->flush_to = max(disk->flush_to, end);
    disk->persist_to = max(disk->persist_to, end);
    if (!is_synced)
        disk_wake_writers(disk);
    bool is_over = is_synced || disk->starved || !is_on(disk);
    unlock(disk);
    return is_over;
}

void p2pkv_disk_flush(Disk *disk) {
    lock(disk);
    uint64_t end = disk->flush_to = next_position(disk);
    disk_wake_writers(disk);
    while (is_on(disk) && flushed_to(disk) < end) {
        if (disk->options.threads ? disk->starved : !disk_write_some(disk))
            break;
        if (disk->options.threads)
            pthread_cond_wait(&disk->progress, &disk->lock);
    }
    unlock(disk);
}
