/* Enforces each tenant's guaranteed and maximum share of the disk. Nothing here runs until shares
 * are first set, or a moving bucket needs the gaps in the ring.
 *
 * The ring evicts the oldest segment, regardless of which tenant wrote the new blocks. A thread
 * therefore examines each segment shortly before its eviction, and rewrites the blocks of tenants
 * that are within their guarantee. Other writes wait if this thread falls behind. A tenant above
 * its maximum share loses its own oldest blocks, and a tenant without a share has its blocks
 * erased.
 *
 * Deleted values and departed buckets leave gaps, which the ring reuses only by evicting the blocks
 * around them. While buckets arrive, the same thread therefore rewrites all blocks in use, as long
 * as they fit. That compacts the ring, at the cost of writing it once at most. A disk that evicts
 * anyway would lose its oldest blocks soon, so it spends far less on them (`is_cache`).
 *
 *     oldest ... | examined ... blocks that count for their tenants ... | next */

#include "private.h"

enum {
    /* New writes wait once an unexamined segment is within this many segments of being evicted,
     * which leaves space for rewriting its guaranteed blocks. The examination starts one segment
     * earlier. */
    RESERVE = 2,
    ENTRIES_PER_YIELD = 1024,
    MILLION = 1000000,
    /* Compaction pays only if at least 1/GAP_PARTS of the ring is gaps. */
    GAP_PARTS = 16
};
/* Blocks are kept for this long after the last piece of a moving bucket. */
#define KEEP (10 * SECOND)
#define RETRY (5 * MILLISECOND)

/* -- accounts */

static uint64_t segments_max(const Disk *disk) {
    return disk->options.next_segments ? disk->options.next_segments : disk->shape.segments;
}

static uint64_t index_max(const Disk *disk) {
    const struct p2pkv_disk_options *options = &disk->options;
    return options->next_segments ? options->next_index_bytes_max : options->index_bytes_max;
}

static uint64_t ring_segments(const Disk *disk) {
    return disk->drive_segments ? disk->drive_segments : segments_max(disk);
}

static uint64_t share_bytes(const Disk *disk, uint64_t ppm) {
    return ring_segments(disk) * disk->shape.segment_bytes / MILLION * ppm;
}

/* Returns the bytes that a block is charged to its tenant's share. This is its part of a segment,
 * including padding. If the block takes a larger fraction of the index's capacity than of the
 * disk's, that fraction of the disk is charged instead. A tenant therefore cannot displace others
 * by filling the index with tiny values. */
static uint64_t cost_of(const Disk *disk, uint64_t size) {
    uint64_t segment = disk->shape.segment_bytes, index = index_max(disk);
    uint64_t in_segment = segment / block_bytes(LINE, size);
    uint64_t in_index = index ? segments_max(disk) * segment * INDEX_BYTES_EACH / index : 0;
    return max(segment / min(max(in_segment, 1), disk->shape.segment_blocks), in_index);
}

static bool is_above(const Disk *disk, const struct account *account) {
    return account->share.max_ppm < MILLION &&
           account->bytes > share_bytes(disk, account->share.max_ppm);
}

void disk_account(Disk *disk, uint64_t position, const struct entry *entry, int sign) {
    if (disk->shares == NULL || !disk->shares->slots || !entry->tenant ||
        position < disk->shares->examined)
        return;
    struct account *account = &disk->shares->accounts[entry->tenant];
    uint64_t **in_bucket = &disk->buckets[entry->bucket].tenant_bytes;
    if (!*in_bucket && !(*in_bucket = disk_need(disk, calloc(P2PKV_TENANT_SLOTS, sizeof(uint64_t)))))
        return;
    (*in_bucket)[entry->tenant] += sign * cost_of(disk, entry->size);
    account->bytes += sign * cost_of(disk, entry->size);
    if (sign > 0 && is_above(disk, account))
        pthread_cond_signal(&disk->to_share);
}

/* Returns true if the disk has evicted blocks of held buckets within its last round. */
static bool is_cache(const Disk *disk) {
    return disk->evicted_in && disk->next - disk->evicted_in < ring_segments(disk);
}

/* Returns how much of the ring the held buckets would take after a compaction, or UINT64_MAX if they
 * leave too few gaps for one. In a small ring, that includes the segments which rewriting needs.
 * In a cache, half of the ring must be gaps, so that a new byte costs at most one rewritten one. */
uint64_t disk_used_if_compacted(const Disk *disk) {
    uint64_t ring = ring_segments(disk) * disk->shape.segment_bytes, gaps = ring / GAP_PARTS;
    uint64_t used = max((RESERVE + 2) * disk->shape.segment_bytes, gaps) - gaps;
    for (const struct bucket *b = disk->buckets; b < disk->buckets + disk->shape.buckets; b++)
        if (b->held && b->blocks)
            used += b->blocks * cost_of(disk, b->bytes / b->blocks);
    return used + (is_cache(disk) ? ring / 2 : gaps) <= ring ? used : UINT64_MAX;
}

bool disk_is_compacting(const Disk *disk) {
    return disk->shares != NULL && disk->now < disk->shares->keeps_until;
}

/* Returns true if writing `spare` more segments would evict one that has not yet been searched for
 * blocks to keep. */
static bool is_due(const Disk *disk, uint64_t spare) {
    uint64_t first = max(serial_of(disk->shares->examined), disk->oldest), entries = disk->entries;
    if (!is_on(disk) || first >= disk->writing || !(disk->shares->slots || disk_is_compacting(disk)))
        return false;
    for (uint64_t serial = disk->oldest; serial < first; serial++)
        entries -= segment_of(disk, serial)->count;
    uint64_t index_bytes = (entries + spare * disk->shape.segment_blocks) * INDEX_BYTES_EACH;
    return disk->next - first + spare > ring_segments(disk) ||
           disk->next + spare > successor_of(disk, first) ||
           (index_max(disk) && index_bytes > index_max(disk));
}

/* Returns true if a compaction is in progress, but can no longer rewrite this block in time. */
bool disk_cannot_keep(const Disk *disk, uint64_t position) {
    return disk_is_compacting(disk) &&
           (position < disk->shares->examined ||
            disk->next + RESERVE > successor_of(disk, serial_of(position)));
}

bool disk_has_share(const Disk *disk, uint32_t slot) {
    return disk->shares == NULL || !slot || disk->shares->accounts[slot].share.max_ppm;
}

enum p2pkv_disk_answer disk_admit(Disk *disk, const struct p2pkv_block *block) {
    struct shares *shares = disk->shares;
    if (shares == NULL)
        return P2PKV_DISK_BEGUN;
    if (!disk_has_share(disk, p2pkv_tenant_slot(block->key, block->key_length)))
        return P2PKV_DISK_OFF;
    if (is_due(disk, RESERVE + 1))
        pthread_cond_signal(&disk->to_share);
    /* A compaction must not save old blocks at the cost of a newer one. */
    if (block->is_leaving && disk_is_compacting(disk) && is_due(disk, RESERVE))
        shares->keeps_until = 0, disk->evicted_in = disk->next;
    if (shares->erasing_oldest || (shares->must_rewind && !block->is_leaving) ||
        is_due(disk, RESERVE))
        return P2PKV_DISK_BUSY;
    shares->admitted_in = disk->next;
    return P2PKV_DISK_BEGUN;
}

/* -- the thread's work. These functions release the lock now and then. */

/* Lets the disk's writer thread run. Returns false if waiting for it cannot help. */
static bool await_writer(Disk *disk) {
    if (!disk->options.threads)
        return disk_write_some(disk);
    disk_sleep(disk, &disk->progress, RETRY);
    return is_on(disk) && !disk->closing && !disk->starved;
}

/* Returns the position of the first block from `position` on, valid or not, or `next_position`. */
static uint64_t block_from(const Disk *disk, uint64_t position) {
    position = max(position, first_position(disk->oldest));
    while (position < next_position(disk) &&
           ordinal_of(position) >= segment_of(disk, serial_of(position))->count)
        position = first_position(serial_of(position) + 1);
    return min(position, next_position(disk));
}

/* Writes a block again before its segment is evicted. `bytes` is the block as read from there. */
static void write_again(Disk *disk, uint64_t position, const uint8_t *bytes, uint64_t capacity) {
    const struct description *described = disk_parse_block(disk, bytes, capacity, position);
    if (described == NULL)
        return;
    struct p2pkv_block block = disk_block_of(described, position);
    block.checksum = ((const struct block_head *)bytes)->checksum;
    while (disk_describe(disk, &block, disk->now) && block.size == described->size) {
        block.moved = disk_is_compacting(disk);
        if (disk_append_again(disk, &block)) {
            unlock(disk);
            p2pkv_disk_fill(disk, &block, bytes + value_offset(block.key_length));
            lock(disk);
            return;
        }
        if (!await_writer(disk))
            return;
    }
}

static bool is_guaranteed(const Disk *disk, const struct entry *entry) {
    const struct account *account = &disk->shares->accounts[entry->tenant];
    /* If rewrites have cycled through the whole ring without a new block being admitted, the
     * guaranteed blocks and their padding fill the disk. Stop protecting them, or rewriting would
     * never end. */
    bool futile = disk->next - disk->shares->admitted_in > ring_segments(disk);
    return entry->tenant && !futile && account->bytes <= share_bytes(disk, account->share.min_ppm);
}

static bool must_stay(const Disk *disk, uint64_t serial, const struct entry *entry) {
    return disk->buckets[entry->bucket].held && !entry->unverified &&
           (is_guaranteed(disk, entry) ||
            (disk_is_compacting(disk) && serial < disk->shares->kept_before));
}

static void examine_segment(Disk *disk) {
    struct shares *shares = disk->shares;
    uint64_t serial = max(serial_of(shares->examined), disk->oldest);
    uint64_t bytes = disk->shape.segment_bytes;
    uint8_t *copy = NULL;
    for (uint32_t i = 0; serial >= disk->oldest && i < segment_of(disk, serial)->count; i++) {
        uint64_t position = first_position(serial) + i;
        const struct entry *entry = disk_live_entry(disk, position);
        bool stays = entry && must_stay(disk, serial, entry) && !disk->closing;
        uint64_t at = entry ? entry->line * LINE : 0;
        if (entry)
            disk_account(disk, position, entry, -1);
        shares->examined = position + 1;
        if (stays && copy == NULL && (copy = disk_need(disk, disk_pages(bytes))))
            disk_get(disk, file_of(disk, serial), copy, bytes, start_of(disk, serial));
        if (stays && is_on(disk))
            write_again(disk, position, copy + at, bytes - at);
        if ((i + 1) % ENTRIES_PER_YIELD == 0)
            yield(disk);
    }
    shares->examined = first_position(serial + 1);
    disk_free_pages(copy, bytes);
}

/* Charges the blocks before `end` to their tenants. */
static void charge_blocks(Disk *disk, uint64_t end) {
    for (uint64_t at = block_from(disk, 0); at < min(end, next_position(disk));
         at = block_from(disk, at + 1)) {
        const struct entry *entry = disk_live_entry(disk, at);
        if (entry)
            disk_account(disk, at, entry, 1);
    }
}

/* Makes the examination start over at the oldest segment. */
static void rewind_examined(Disk *disk) {
    uint64_t end = disk->shares->examined;
    disk->shares->examined = first_position(disk->oldest);
    disk->shares->must_rewind = false;
    charge_blocks(disk, end);
}

/* Invalidates some of the oldest blocks of a tenant that exceeds its maximum share. Returns false
 * if it has looked at all. */
static bool trim(Disk *disk, uint32_t slot) {
    struct account *account = &disk->shares->accounts[slot];
    for (int step = 0; step < ENTRIES_PER_YIELD && is_above(disk, account); step++) {
        uint64_t position = block_from(disk, max(account->trimmed, disk->shares->examined));
        if (position == next_position(disk))
            return false;
        const struct entry *entry = disk_live_entry(disk, position);
        if (entry && entry->tenant == slot)
            disk->metrics.evicted += disk_invalidate_at(disk, position, UNNEEDED);
        account->trimmed = position + 1;
    }
    yield(disk);
    return true;
}

static bool is_erased(const Disk *disk, const struct entry *entry) {
    return entry->tenant && !disk->shares->accounts[entry->tenant].share.max_ppm;
}

/* Erases consecutive blocks of a finished segment, from block `first` on, as long as they belong to
 * tenants with a maximum share of 0. It invalidates them and punches a hole over their bytes, even
 * if they were already invalid. Returns the number of the next block. */
static uint32_t erase_run(Disk *disk, uint64_t serial, uint32_t first) {
    struct segment *segment = segment_of(disk, serial);
    uint32_t end = first;
    for (; end < segment->count && is_erased(disk, &segment->entries[end]); end++) {
        disk_invalidate_at(disk, first_position(serial) + end, DISCARDED);
        segment->entries[end].tenant = 0;
    }
    /* The hole extends to the next block with a known offset. Blocks that were invalid at startup
     * have no offset in the index, so they are erased too. */
    while (end < segment->count && !segment->entries[end].line)
        end++;
    uint64_t at = segment->entries[first].line * LINE;
    uint64_t to = end < segment->count ? segment->entries[end].line * LINE
                                       : footer_offset(disk, segment->footer_bytes);
    /* A segment is not erased if a newer one is about to overwrite it. */
    if (successor_of(disk, serial) >= disk->next && segment->footer_bytes && to > at) {
        disk->shares->erasing_oldest = serial <= serial_of(disk->shares->examined);
        disk_punch_part(disk, serial, at, to - at);
        disk->shares->erasing_oldest = false;
    }
    return end;
}

static void erase(Disk *disk) {
    uint64_t end = disk->next;
    disk->shares->must_erase = false;
    disk_close_segment(disk);
    while (disk->writing < end && await_writer(disk))
        continue;
    for (uint64_t serial = disk->oldest; serial < min(end, disk->writing); serial++) {
        for (uint32_t i = 0; is_on(disk) && !disk->closing && serial >= disk->oldest &&
                             i < segment_of(disk, serial)->count;)
            i = is_erased(disk, &segment_of(disk, serial)->entries[i]) ? erase_run(disk, serial, i)
                                                                       : i + 1;
        while (is_due(disk, RESERVE + 1) && !disk->closing)
            examine_segment(disk);
        yield(disk);
    }
}

/* Does one step of enforcing the tenants' shares of the disk. Returns false if there is nothing to
 * do. */
bool disk_share_some(Disk *disk) {
    if (disk->shares == NULL || !is_on(disk))
        return false;
    if (disk->shares->must_rewind)
        rewind_examined(disk);
    bool due = is_due(disk, RESERVE + 1), erases = disk->shares->must_erase;
    if (erases)
        erase(disk);
    else if (due)
        examine_segment(disk);
    bool trimmed = false;
    for (uint32_t slot = 1; slot < P2PKV_TENANT_SLOTS && !disk->shares->must_erase; slot++)
        trimmed |= is_above(disk, &disk->shares->accounts[slot]) && trim(disk, slot);
    return due || erases || trimmed;
}

static void *sharer(void *argument) {
    Disk *disk = argument;
    lock(disk);
    while (!disk->closing)
        if (!disk_share_some(disk) && !disk->closing)
            disk_sleep(disk, &disk->to_share, SECOND);
    unlock(disk);
    return NULL;
}

/* -- calls */

static bool begin_sharing(Disk *disk) {
    if ((disk->shares = disk_need(disk, calloc(1, sizeof *disk->shares))) == NULL)
        return false;
    disk->shares->admitted_in = disk->next;
    for (uint32_t slot = 0; slot < P2PKV_TENANT_SLOTS; slot++)
        disk->shares->accounts[slot].share.max_ppm = MILLION;
    disk_start(disk, sharer, "p2pkv-disk-fair", 1);
    return true;
}

void p2pkv_disk_keep_blocks(Disk *disk, uint64_t now) {
    lock(disk);
    disk->now = max(disk->now, now);
    bool may_evict = is_on(disk) && disk_space_left(disk) < share_bytes(disk, MILLION / 2);
    if (may_evict && disk_used_if_compacted(disk) != UINT64_MAX &&
        (disk->shares != NULL || begin_sharing(disk))) {
        if (!disk_is_compacting(disk)) {
            disk->shares->kept_before = disk->next;
            disk->shares->must_rewind = true;
            pthread_cond_signal(&disk->to_share);
        }
        disk->shares->keeps_until = disk->now + KEEP;
    } else if (disk->shares != NULL) {
        disk->shares->keeps_until = 0;
    }
    unlock(disk);
}

void p2pkv_disk_set_share(Disk *disk, uint32_t slot, struct p2pkv_disk_share share) {
    lock(disk);
    if (slot && slot < P2PKV_TENANT_SLOTS && (disk->shares != NULL || begin_sharing(disk))) {
        struct account *account = &disk->shares->accounts[slot];
        bool is_first = !disk->shares->slots;
        disk->shares->must_erase |= account->share.max_ppm && !share.max_ppm;
        disk->shares->has_new_guarantees |= share.min_ppm > account->share.min_ppm;
        disk->shares->slots = max(disk->shares->slots, slot + 1);
        account->share = share;
        /* This holds the disk's lock, for about a second with some hundred million blocks. */
        if (is_first)
            charge_blocks(disk, UINT64_MAX);
        pthread_cond_signal(&disk->to_share);
    }
    unlock(disk);
}

uint64_t p2pkv_disk_tenant_bytes(Disk *disk, uint32_t slot) {
    lock(disk);
    bool counted = is_on(disk) && disk->shares != NULL && slot < P2PKV_TENANT_SLOTS;
    uint64_t bytes = counted ? disk->shares->accounts[slot].bytes : 0;
    unlock(disk);
    return bytes;
}

void p2pkv_disk_tenant_bytes_in(Disk *disk, uint32_t bucket, uint64_t *bytes, uint32_t slots) {
    lock(disk);
    const uint64_t *charged = disk->buckets[bucket].tenant_bytes;
    for (uint32_t slot = 0; slot < slots; slot++)
        bytes[slot] = charged != NULL && slot < P2PKV_TENANT_SLOTS ? charged[slot] : 0;
    unlock(disk);
}

void p2pkv_disk_hold(Disk *disk, uint32_t bucket, bool held) {
    lock(disk);
    disk->buckets[bucket].held = held;
    unlock(disk);
}
