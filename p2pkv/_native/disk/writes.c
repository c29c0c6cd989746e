/* Writes blocks. They gather in a segment's buffer, and one thread writes them out in order. */

#include "private.h"

/* One write to the drive has at most this many bytes, and the writer starts once so many have
 * gathered. */
enum { WRITE_BYTES = 4 << 20 };
/* The disk's writer waits this long for more blocks before it makes a write of less than full
 * size. */
#define GATHER (50 * MILLISECOND)

/* -- gathering */

static bool open_segment(Disk *disk) {
    struct buffer *buffer = buffer_of(disk, disk->next);
    if (disk->next - disk->writing == disk->buffer_count || buffer->readers)
        return false;
    struct entry *entries = disk_need(disk, malloc(disk->shape.segment_blocks * sizeof *entries));
    if (entries == NULL)
        return false;
    *segment_of(disk, disk->next) = (struct segment){disk->next, entries};
    disk_begin_footer(buffer);
    disk->next++;
    return disk->appending = true;
}

void disk_close_segment(Disk *disk) {
    disk->appending = false;
    pthread_cond_signal(&disk->to_write);
}

static bool find_space(Disk *disk, uint64_t bytes, uint64_t described) {
    const struct buffer *buffer = buffer_of(disk, disk->next - 1);
    if (disk->appending && (segment_of(disk, disk->next - 1)->count == disk->shape.segment_blocks ||
                            !fits(disk, buffer->used + bytes, buffer->footer.length + described)))
        disk_close_segment(disk);
    return disk->appending || open_segment(disk);
}

static uint64_t ends_of(const Disk *disk, const struct p2pkv_block *block) {
    uint64_t wall = min(block->expires_at, INT64_MAX) + disk->wall_offset;
    return block->expires_at ? max(wall / MILLISECOND, 1) : 0;
}

static void append(Disk *disk, struct p2pkv_block *block) {
    struct buffer *buffer = buffer_of(disk, disk->next - 1);
    struct block_head *head = (void *)(buffer->bytes + buffer->used);
    memset(head, 0, value_offset(block->key_length));
    struct description *described = (void *)head->description;
    *described = (struct description){block->stamp, ends_of(disk, block), block->flags,
                                      buffer->used, block->size, block->bucket, block->key_length};
    memcpy(described->key, block->key, block->key_length);
    p2pkv_add_packed(&buffer->footer, described, described_bytes(block->key_length));
    disk_check(disk, buffer->footer.failed ? ENOMEM : 0);
    if (!disk->buckets[block->bucket].record.sum)
        disk_save_bucket(disk, block->bucket);
    block->position = next_position(disk);
    uint32_t ordinal = ordinal_of(block->position);
    disk_enter(disk, block->position, described);
    disk_link(disk, block->position);
    disk_account(disk, block->position, &segment_of(disk, disk->next - 1)->entries[ordinal], 1);
    segment_of(disk, disk->next - 1)->count++;
    disk->entries++;

    bool first = buffer->used == buffer->written;
    buffer->used += block_bytes(block->key_length, block->size);
    if (first || buffer->used - buffer->written >= WRITE_BYTES)
        pthread_cond_signal(&disk->to_write);
    disk->metrics.written_blocks++;
}

/* Returns the position of the key's block if that is the same write. Otherwise it invalidates any
 * block of the key, and returns 0. */
static uint64_t keep_same(Disk *disk, const struct p2pkv_block *block) {
    struct p2pkv_block old = *block;
    old.position = disk_lookup(disk, block->bucket, block->key, block->key_length);
    if (disk_describe(disk, &old, disk->now) && old.stamp == block->stamp &&
        old.size == block->size && old.flags == block->flags &&
        ends_of(disk, &old) == ends_of(disk, block))
        return old.position;
    disk_invalidate_at(disk, old.position);
    return 0;
}

/* Returns true if the block lies in the oldest quarter of the ring. On traces a quarter gives the
 * most hits. With a half the ring fills with second copies, and with an eighth blocks are evicted
 * between two uses. */
static bool is_old(const Disk *disk, uint64_t position) {
    return disk->next - serial_of(position) > disk->shape.segments - disk->shape.segments / 4;
}

static enum p2pkv_disk_answer begin(Disk *disk, struct p2pkv_block *block) {
    uint64_t same = block->position = keep_same(disk, block);
    uint64_t described = described_bytes(block->key_length);
    uint64_t bytes = block_bytes(block->key_length, min(block->size, SEGMENT_MAX));
    if (!is_on(disk))
        return P2PKV_DISK_OFF;
    if (same && !is_old(disk, same))
        return P2PKV_DISK_PRESENT;
    if (block->key_length > P2PKV_KEY_MAX || !fits(disk, bytes, 8 + described))
        return P2PKV_DISK_TOO_LARGE;
    uint32_t slot = p2pkv_tenant_slot(block->key, block->key_length);
    if (!disk_has_budget(disk, slot, block->moved))
        return same ? P2PKV_DISK_PRESENT : P2PKV_DISK_OVER_BUDGET;
    enum p2pkv_disk_answer admitted = disk_admit(disk, block);
    if (admitted != P2PKV_DISK_BEGUN)
        return same ? P2PKV_DISK_PRESENT : admitted;
    if (!find_space(disk, bytes, described))
        return same ? P2PKV_DISK_PRESENT : P2PKV_DISK_BUSY;
    disk_charge(disk, slot, bytes + described, block->moved);
    append(disk, block);
    disk->metrics.rewritten += same != 0;
    return P2PKV_DISK_BEGUN;
}

/* Begins to write a valid block again, whatever the write budgets say. Returns false if no buffer
 * is free. */
bool disk_append_again(Disk *disk, struct p2pkv_block *block) {
    uint64_t described = described_bytes(block->key_length);
    uint64_t bytes = block_bytes(block->key_length, block->size);
    if (!find_space(disk, bytes, described))
        return false;
    /* Other tenants have made this rewrite necessary, so it is not charged to the write budget that
     * is reserved for the block's tenant. */
    disk_charge(disk, 0, bytes + described, false);
    append(disk, block);
    disk->metrics.rewritten++;
    return true;
}

enum p2pkv_disk_answer p2pkv_disk_begin(Disk *disk, struct p2pkv_block *block, uint64_t now) {
    lock(disk);
    disk->now = max(disk->now, now);
    enum p2pkv_disk_answer answer = begin(disk, block);
    disk->metrics.refused_busy += answer == P2PKV_DISK_BUSY;
    disk->metrics.refused_budget += answer == P2PKV_DISK_OVER_BUDGET;
    disk->metrics.refused_size += answer == P2PKV_DISK_TOO_LARGE;
    unlock(disk);
    return answer;
}

bool p2pkv_disk_is_old(Disk *disk, uint64_t position) {
    lock(disk);
    bool old = is_old(disk, position);
    unlock(disk);
    return old;
}

bool p2pkv_disk_is_evicting(Disk *disk) {
    lock(disk);
    bool evicting = false;
    /* A disk that has evicted before may go on evicting with fewer segments than its limit, because
     * its drive or index is full. */
    if (is_on(disk) && disk->oldest < disk->next &&
        (disk->metrics.evicted || disk->next - disk->oldest >= disk->shape.segments))
        for (uint32_t i = 0; !evicting && i < segment_of(disk, disk->oldest)->count; i++)
            evicting = disk_live_entry(disk, first_position(disk->oldest) + i);
    unlock(disk);
    return evicting;
}

void p2pkv_disk_fill(Disk *disk, const struct p2pkv_block *block, const void *value) {
    uint64_t serial = serial_of(block->position);
    lock(disk);
    struct entry *entry = &segment_of(disk, serial)->entries[ordinal_of(block->position)];
    struct block_head *head = (void *)(buffer_of(disk, serial)->bytes + entry->line * LINE);
    unlock(disk);

    const struct description *described = (void *)head->description;
    uint64_t at = value_offset(described->key_length), size = described->size;
    head->checksum = disk_copy((uint8_t *)head + at, value, size);
    head->sum = sum_of(disk, head, at, block->position);
    memset((uint8_t *)head + at + size, 0, -size % LINE);

    lock(disk);
    entry->filled = true;
    if (block->checksum && block->checksum != head->checksum)
        disk->metrics.corrupt += disk_invalidate_at(disk, block->position);
    pthread_cond_broadcast(&disk->progress);
    unlock(disk);
}

/* Waits until the block's value is in its buffer, which the caller keeps from being reused. Without
 * threads nobody would fill it meanwhile, so it returns false instead of waiting. */
bool disk_await_fill(Disk *disk, uint64_t position) {
    const struct segment *segment = segment_of(disk, serial_of(position));
    while (serial_of(position) >= disk->writing && !segment->entries[ordinal_of(position)].filled) {
        if (!disk->options.threads)
            return false;
        pthread_cond_wait(&disk->progress, &disk->lock);
    }
    return true;
}

/* -- writing */

static void take_place(Disk *disk, uint64_t serial) {
    disk->header.newest = serial;
    disk_save_header(disk);
    if (disk_sync(disk, disk->options.marks) && serial - disk->oldest == disk->shape.segments)
        disk_retire_oldest(disk);
    /* The first word of the segment's bitmap is written at once, since its absence would count as
     * damage. */
    disk_save_live(disk, first_position(serial));
}

static bool put_buffer(Disk *disk, uint64_t serial, uint32_t at, uint32_t end) {
    for (uint32_t n; (n = min(end - at, WRITE_BYTES)); at += n)
        if (!disk_put_blocks(disk, serial, buffer_of(disk, serial)->bytes + at, n, at))
            return false;
    return true;
}

/* Repeats the segment's writes after a sync has found the drive full. The bytes are the same, so a
 * torn write harms no block. */
static bool rewrite(Disk *disk, uint64_t serial) {
    disk->must_rewrite = false;
    if (put_buffer(disk, serial, 0, buffer_of(disk, serial)->written))
        return disk_sync_segment(disk, serial);
    disk->must_rewrite = true;
    return false;
}

/* Writes the gathered blocks, padded to the end of a page. No page is written twice, so a torn
 * write harms no earlier block. */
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
    disk->flushed_to = first_position(serial) + count;
    return disk->unsynced = true;
}

static bool finish(Disk *disk, struct segment *segment, struct buffer *buffer) {
    if (!disk_write_footer(disk, segment->serial, buffer))
        return false;
    /* The finished segment's array of entries is shrunk by copying it, because realloc would keep
     * whole pages. */
    struct entry *exact = malloc(segment->count * sizeof *exact);
    if (exact != NULL) {
        memcpy(exact, segment->entries, segment->count * sizeof *exact);
        free(segment->entries);
        segment->entries = exact;
    }
    disk->flushed_to = first_position(++disk->writing);
    disk_bound_index(disk);
    return true;
}

static bool has_work(const Disk *disk) {
    return is_on(disk) && (disk->must_rewrite || disk->flushed_to < next_position(disk));
}

static bool has_closed_segment(const Disk *disk) {
    return is_on(disk) && disk->writing + disk->appending < disk->next;
}

/* Does one step of writing buffered blocks to the drive. Returns false if no step can be made
 * now. */
bool disk_write_some(Disk *disk) {
    struct segment *segment = segment_of(disk, disk->writing);
    if (!has_work(disk) && !has_closed_segment(disk))
        return false;
    struct buffer *buffer = buffer_of(disk, disk->writing);
    bool stepped = true;
    if (disk->header.newest < disk->writing)
        take_place(disk, disk->writing);
    else if (disk->must_rewrite                   ? rewrite(disk, segment->serial)
             : segment->written == segment->count ? finish(disk, segment, buffer)
                                                  : write_blocks(disk, segment, buffer))
        disk->starved = false;
    else
        stepped = disk->starved && disk_free_drive(disk);
    pthread_cond_broadcast(&disk->progress);
    return stepped;
}

/* Syncs the blocks written so far, so that a power cut does not lose a segment that fills
 * slowly. */
void disk_sync_blocks(Disk *disk) {
    if (disk->unsynced) {
        disk->unsynced = false;
        disk_sync_segment(disk, disk->writing);
        disk_sync(disk, disk->options.marks);
    }
}

static bool may_gather(Disk *disk) {
    const struct buffer *buffer = buffer_of(disk, disk->writing);
    return !has_closed_segment(disk) && disk->header.newest == disk->writing &&
           disk->flush_to <= disk->flushed_to && buffer->used - buffer->written < WRITE_BYTES;
}

void *disk_writer(void *argument) {
    Disk *disk = argument;
    lock(disk);
    while (!disk->closing) {
        if (has_work(disk) && may_gather(disk))
            disk_sleep(disk, &disk->to_write, GATHER);
        if (disk_write_some(disk) || disk->closing)
            continue;
        if (disk->starved)
            disk_sleep(disk, &disk->to_write, SECOND);
        else
            pthread_cond_wait(&disk->to_write, &disk->lock);
    }
    unlock(disk);
    return NULL;
}

void p2pkv_disk_flush(Disk *disk) {
    lock(disk);
    uint64_t end = disk->flush_to = next_position(disk);
    pthread_cond_signal(&disk->to_write);
    while (is_on(disk) && disk->flushed_to < end) {
        if (disk->options.threads ? disk->starved : !disk_write_some(disk))
            break;
        if (disk->options.threads)
            pthread_cond_wait(&disk->progress, &disk->lock);
    }
    unlock(disk);
}
