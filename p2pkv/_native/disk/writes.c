/* Accepts blocks, and appends them to the newest segment's write buffer. drives.c writes the
 * buffers to the drives. */

#include "private.h"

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
    pthread_cond_signal(&drive_of(disk, disk->next - 1)->to_write);
}

static bool find_space(Disk *disk, uint64_t bytes, uint64_t described) {
    const struct buffer *buffer = buffer_of(disk, disk->next - 1);
    if (disk->appending && (segment_of(disk, disk->next - 1)->count == disk->shape.segment_blocks ||
                            !fits(disk, buffer->used + bytes, buffer->footer.length + described)))
        disk_close_segment(disk);
    return disk->appending || open_segment(disk);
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
    disk_enter(disk, block->position, described, described->ends, described->flags);
    disk_link(disk, block->position);
    disk_account(disk, block->position, &segment_of(disk, disk->next - 1)->entries[ordinal], 1);
    segment_of(disk, disk->next - 1)->count++;
    disk->entries++;

    bool first = buffer->used == buffer->written;
    buffer->used += block_bytes(block->key_length, block->size);
    if (first || buffer->used - buffer->written >= WRITE_BYTES)
        pthread_cond_signal(&drive_of(disk, disk->next - 1)->to_write);
    disk->metrics.written_blocks++;
}

/* Returns the position of the key's existing block if it has the same stamp, size, flags and expiry
 * as `block`. Otherwise it invalidates any existing block, and returns 0. */
static uint64_t keep_same(Disk *disk, const struct p2pkv_block *block) {
    struct p2pkv_block old = *block;
    old.position = disk_lookup(disk, block->bucket, block->key, block->key_length);
    if (disk_describe(disk, &old, disk->now) && old.stamp == block->stamp &&
        old.size == block->size && old.flags == block->flags &&
        ends_of(disk, &old) == ends_of(disk, block))
        return old.position;
    disk_invalidate_at(disk, old.position, CHANGED);
    return 0;
}

/* Returns true if the block is in the oldest quarter of the ring, where a use causes it to be
 * rewritten. In trace replays, a quarter gives the most hits. With a half, the ring fills with
 * duplicates. With an eighth, blocks are evicted between two uses. */
static bool is_old(const Disk *disk, uint64_t position) {
    return disk->next + disk->shape.segments / 4 > successor_of(disk, serial_of(position));
}

static bool is_too_large(const Disk *disk, uint64_t key_length, uint64_t size) {
    uint64_t bytes = block_bytes(key_length, min(size, SEGMENT_MAX));
    return key_length > P2PKV_KEY_MAX || !fits(disk, bytes, 8 + described_bytes(key_length));
}

static enum p2pkv_disk_answer begin(Disk *disk, struct p2pkv_block *block) {
    uint64_t same = block->position = keep_same(disk, block);
    uint64_t described = described_bytes(block->key_length);
    uint64_t bytes = block_bytes(block->key_length, min(block->size, SEGMENT_MAX));
    if (!is_on(disk))
        return P2PKV_DISK_OFF;
    if (same && !is_old(disk, same))
        return P2PKV_DISK_PRESENT;
    if (is_too_large(disk, block->key_length, block->size))
        return P2PKV_DISK_TOO_LARGE;
    uint32_t slot = p2pkv_tenant_slot(block->key, block->key_length);
    if (!block->urgent && !disk_has_budget(disk, slot, block->moved))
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
    disk_charge(disk, 0, bytes + described, block->moved);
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

bool p2pkv_disk_takes(Disk *disk, const uint8_t *key, uint32_t key_length, uint64_t size) {
    lock(disk);
    bool takes = is_on(disk) && !disk->starved && !is_too_large(disk, key_length, size) &&
                 disk_has_share(disk, p2pkv_tenant_slot(key, key_length));
    unlock(disk);
    return takes;
}

bool p2pkv_disk_is_busy(Disk *disk, uint64_t now) {
    lock(disk);
    disk->now = max(disk->now, now);
    bool busy = 2 * (disk->next - disk->writing) > disk->buffer_count ||
                !disk_has_budget(disk, 0, true);
    unlock(disk);
    return busy;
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
    /* A disk that has evicted before may continue evicting with fewer segments than its limit,
     * because its drive or index is full. */
    if (is_on(disk) && disk->oldest < disk->next &&
        (disk->metrics.evicted || disk->next >= successor_of(disk, disk->oldest)))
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
        disk->metrics.corrupt += disk_invalidate_at(disk, block->position, DISCARDED);
    pthread_cond_broadcast(&disk->progress);
    unlock(disk);
}

/* Waits until `p2pkv_disk_fill` has copied the block's value into its write buffer. The caller must
 * keep that buffer from being reused. On a disk without threads the wait would deadlock, so it
 * returns false instead. */
bool disk_await_fill(Disk *disk, uint64_t position) {
    const struct segment *segment = segment_of(disk, serial_of(position));
    while (serial_of(position) >= disk->writing && !segment->entries[ordinal_of(position)].filled) {
        if (!disk->options.threads)
            return false;
        pthread_cond_wait(&disk->progress, &disk->lock);
    }
    return true;
}
