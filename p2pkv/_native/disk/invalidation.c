/* Invalidates blocks on disk: by key, by key range (with range tombstones), or by bucket. */

#include "private.h"

/* A bucket's range tombstones take at most this many bytes, since each lookup goes through them. */
enum { RANGE_BYTES_MAX = 256 << 10 };

/* Invalidates the block at this position of the disk. Returns true if it was in the index. */
bool disk_invalidate_at(Disk *disk, uint64_t position, enum cause cause) {
    const struct entry *entry = disk_live_entry(disk, position);
    if (entry == NULL)
        return false;
    bool is_mutable = !(entry->flags & P2PKV_DISK_WRITE_ONCE);
    uint64_t sync = is_mutable && cause == CHANGED
                        ? disk_mark_bucket_dirty(disk, entry->bucket)
                        : (disk->buckets[entry->bucket].syncs.bits = disk_request_sync(disk));
    disk_record_key_sync(disk, entry->hash, sync);
    if (is_mutable || entry->unverified || cause != UNNEEDED)
        disk_require_key_sync(disk, entry->bucket, entry->hash);
    disk_give_up(disk, position);
    disk_save_invalid(disk, position);
    disk->metrics.voided++;
    return true;
}

bool p2pkv_disk_invalidate(Disk *disk, uint32_t bucket, const uint8_t *key, uint32_t key_length) {
    lock(disk);
    uint64_t position = disk_lookup(disk, bucket, key, key_length);
    bool found = position && disk_invalidate_at(disk, position, CHANGED);
    if (!p2pkv_disk_is_settled(disk))
        disk_require_key_sync(disk, bucket, p2pkv_hash(key, key_length));
    unlock(disk);
    return found;
}

void p2pkv_disk_invalidate_for_write_once(Disk *disk, uint32_t bucket, const uint8_t *key,
                                          uint32_t key_length) {
    struct p2pkv_block old = {key, key_length, bucket};
    lock(disk);
    if ((old.position = disk_lookup(disk, bucket, key, key_length))) {
        const struct entry *entry = disk_live_entry(disk, old.position);
        bool same = entry && entry->flags & P2PKV_DISK_WRITE_ONCE && !disk_is_covered(disk, &old);
        disk_invalidate_at(disk, old.position, same ? UNNEEDED : CHANGED);
    }
    unlock(disk);
}

/* -- buckets */

/* Saves the bucket's record, and has it synced soon even if nobody waits for that. */
static void save_change(Disk *disk, uint32_t number) {
    disk_save_bucket(disk, number);
    disk_begin_sync(disk, disk->buckets[number].syncs.page = disk_request_sync(disk));
}

static void empty(Disk *disk, struct bucket *bucket) {
    for (uint32_t slot = 0; bucket->tenant_bytes != NULL && slot < P2PKV_TENANT_SLOTS; slot++)
        disk->shares->accounts[slot].bytes -= bucket->tenant_bytes[slot];
    free(bucket->tenant_bytes);
    disk->metrics.voided += bucket->blocks;
    free(bucket->chains);
    free(bucket->ranges);
    if (bucket->blocks)
        bucket->syncs.floor = disk_request_sync(disk);
    *bucket = (struct bucket){bucket->record, bucket->syncs, .changed_at = bucket->changed_at,
                              .held = bucket->held};
    bucket->record.floor = next_position(disk);
    bucket->record.range_bytes = 0;
}

static void change(Disk *disk, uint32_t number, const uint8_t *note, bool emptied) {
    struct bucket *bucket = &disk->buckets[number];
    lock(disk);
    if ((emptied && bucket->blocks) || memcmp(bucket->record.note, note, P2PKV_DISK_NOTE)) {
        if (emptied) {
            empty(disk, bucket);
        } else if (bucket->syncs.bits > disk->syncs_done) {
            bucket->record.dirty |= DIRTY_ALL;
            bucket->syncs.note = bucket->syncs.bits;
            disk->has_dirty_notes = true;
        }
        memcpy(bucket->record.note, note, P2PKV_DISK_NOTE);
        save_change(disk, number);
    }
    unlock(disk);
}

void p2pkv_disk_drop(Disk *disk, uint32_t number) {
    change(disk, number, (uint8_t[P2PKV_DISK_NOTE]){0}, true);
}

void p2pkv_disk_set_note(Disk *disk, uint32_t number, const uint8_t note[P2PKV_DISK_NOTE]) {
    change(disk, number, note, false);
}

struct p2pkv_disk_bucket p2pkv_disk_bucket(Disk *disk, uint32_t number) {
    const struct bucket *bucket = &disk->buckets[number];
    struct p2pkv_disk_bucket result = {0};
    lock(disk);
    if (is_on(disk)) {
        result = (struct p2pkv_disk_bucket){bucket->blocks - bucket->unverified, bucket->bytes,
                                            bucket->pinned};
        memcpy(result.note, bucket->record.note, sizeof result.note);
    }
    unlock(disk);
    return result;
}

struct p2pkv_disk_bucket p2pkv_disk_held(Disk *disk, const uint32_t *numbers, size_t count) {
    struct p2pkv_disk_bucket sums = {0};
    for (size_t i = 0; i < count; i++) {
        struct p2pkv_disk_bucket one = p2pkv_disk_bucket(disk, numbers[i]);
        sums.blocks += one.blocks;
        sums.bytes += one.blocks ? one.bytes : 0;
    }
    return sums;
}

/* -- unverified blocks */

static bool hide(Disk *disk, struct entry *entry, uint64_t position, void *context) {
    disk->buckets[entry->bucket].unverified += !entry->unverified;
    entry->unverified = true;
    return true;
}

void p2pkv_disk_mark_unverified(Disk *disk, uint32_t number, uint32_t from, uint32_t to) {
    lock(disk);
    disk_visit_chains(disk, number, from, to, hide, NULL);
    unlock(disk);
}

uint64_t p2pkv_disk_count_unverified(Disk *disk, uint32_t number) {
    lock(disk);
    uint64_t count = disk->buckets[number].unverified;
    unlock(disk);
    return count;
}

bool p2pkv_disk_confirm(Disk *disk, const struct p2pkv_block *block) {
    struct p2pkv_block old = *block;
    lock(disk);
    old.position = disk_lookup(disk, block->bucket, block->key, block->key_length);
    struct entry *entry = disk_live_entry(disk, old.position);
    bool same =
        entry && entry->stamp == block->stamp && !entry->ends && !disk_is_covered(disk, &old);
    same = same && !(entry->unverified && disk_cannot_keep(disk, old.position));
    same = same && disk_amend(disk, old.position, 0, with_pin_of(block->flags, entry->flags));
    if (same) {
        disk->buckets[block->bucket].unverified -= entry->unverified;
        entry->unverified = false;
    }
    unlock(disk);
    return same;
}

struct condition {
    bool (*is_current)(const void *, uint64_t, uint32_t, uint32_t);
    const void *context;
};

static bool show_if(Disk *disk, struct entry *entry, uint64_t position, void *context) {
    const struct condition *c = context;
    if (!entry->unverified || !c->is_current(c->context, entry->hash, entry->flags, entry->tenant))
        return false;
    entry->unverified = false;
    disk->buckets[entry->bucket].unverified--;
    return true;
}

uint64_t p2pkv_disk_confirm_if(Disk *disk, uint32_t number, uint32_t from, uint32_t to,
                               bool (*is_current)(const void *, uint64_t, uint32_t, uint32_t),
                               const void *context) {
    struct condition condition = {is_current, context};
    lock(disk);
    uint64_t confirmed = disk_visit_chains(disk, number, from, to, show_if, &condition);
    unlock(disk);
    return confirmed;
}

static bool drop_if_hidden(Disk *disk, struct entry *entry, uint64_t position, void *context) {
    return entry->unverified && disk_invalidate_at(disk, position, DISCARDED);
}

uint64_t p2pkv_disk_drop_unverified(Disk *disk, uint32_t number, uint32_t from, uint32_t to) {
    struct bucket *bucket = &disk->buckets[number];
    lock(disk);
    uint64_t dropped = bucket->unverified;
    if (dropped && dropped == bucket->blocks) {
        empty(disk, bucket);
        save_change(disk, number);
    } else {
        dropped = disk_visit_chains(disk, number, from, to, drop_if_hidden, NULL);
    }
    unlock(disk);
    return dropped;
}

/* -- ranges */

bool disk_in_range(const struct p2pkv_disk_range *range, const uint8_t *key, size_t length) {
    if (range->prefix_length &&
        (length < range->prefix_length || memcmp(key, range->prefix, range->prefix_length)))
        return false;
    int order = range->last_length ? memcmp(key, range->last, min(length, range->last_length)) : -1;
    return order < 0 || (order == 0 && length <= range->last_length);
}

/* Returns the range tombstone at `*at`, and moves `*at` past it. Returns NULL if it reaches beyond
 * the end of the bucket's tombstones. */
static struct range_tombstone *next_tombstone(const struct bucket *bucket, uint32_t *at) {
    struct range_tombstone *mark = (void *)(bucket->ranges + *at);
    uint32_t end = bucket->record.range_bytes;
    if ((*at += sizeof *mark) > end || (*at += mark->prefix_length + mark->last_length) > end)
        return NULL;
    return mark;
}

/* Returns true if a range tombstone invalidates the block. A malformed one invalidates all. */
bool disk_is_covered(const Disk *disk, const struct p2pkv_block *block) {
    const struct bucket *bucket = &disk->buckets[block->bucket];
    for (uint32_t at = 0; at < bucket->record.range_bytes;) {
        const struct range_tombstone *mark = next_tombstone(bucket, &at);
        if (mark == NULL)
            return true;
        struct p2pkv_disk_range range = {mark->keys, mark->keys + mark->prefix_length,
                                         mark->prefix_length, mark->last_length};
        if (block->position < mark->before && block->stamp <= mark->stamp &&
            disk_in_range(&range, block->key, block->key_length) &&
            !p2pkv_range_spares(range.prefix_length, block->key, block->key_length))
            return true;
    }
    return false;
}

static bool is_same(const struct range_tombstone *mark, const struct p2pkv_disk_range *range,
                    uint64_t stamp) {
    return mark->stamp == stamp && mark->prefix_length == range->prefix_length &&
           !mark->last_length && !range->last_length &&
           (!range->prefix_length || !memcmp(mark->keys, range->prefix, range->prefix_length));
}

/* If the bucket already has a tombstone for the same range, extends it to cover all blocks written
 * so far, and returns true. This avoids duplicates, since each chunk of a `delete_range`
 * invalidates the same prefix. A tombstone that is being swept is not extended, because the sweep
 * will remove it. */
static bool renew_tombstone(Disk *disk, struct bucket *bucket, const struct p2pkv_disk_range *range,
                       uint64_t stamp) {
    for (uint32_t at = bucket->sweeping; at < bucket->record.range_bytes;) {
        struct range_tombstone *mark = next_tombstone(bucket, &at);
        if (mark && is_same(mark, range, stamp)) {
            mark->before = next_position(disk);
            return true;
        }
    }
    return false;
}

static bool add_tombstone(Disk *disk, struct bucket *bucket, const struct p2pkv_disk_range *range,
                     uint64_t stamp) {
    uint64_t at = bucket->record.range_bytes;
    uint64_t end = at + sizeof(struct range_tombstone) + range->prefix_length + range->last_length;
    uint8_t *grown = end <= RANGE_BYTES_MAX ? realloc(bucket->ranges, end) : NULL;
    if (grown == NULL)
        return false;
    struct range_tombstone *mark = (void *)(grown + at);
    *mark = (struct range_tombstone){next_position(disk), stamp, range->prefix_length,
                                range->last_length};
    if (range->prefix_length)
        memcpy(mark->keys, range->prefix, range->prefix_length);
    if (range->last_length)
        memcpy(mark->keys + range->prefix_length, range->last, range->last_length);
    bucket->ranges = grown;
    bucket->record.range_bytes = end;
    return true;
}

/* Returns true if the range belongs to a tenant whose range tombstones take too much of the
 * bucket's space for them. */
static bool crowds(const struct bucket *bucket, const struct p2pkv_disk_range *range) {
    uint32_t slot = p2pkv_tenant_slot(range->prefix, range->prefix_length), own_bytes = 0;
    if (!slot || bucket->record.range_bytes < RANGE_BYTES_MAX / 4)
        return false;
    for (uint32_t at = 0, before = 0; at < bucket->record.range_bytes; before = at) {
        const struct range_tombstone *mark = next_tombstone(bucket, &at);
        if (mark && p2pkv_tenant_slot(mark->keys, mark->prefix_length) == slot)
            own_bytes += at - before;
    }
    return own_bytes > RANGE_BYTES_MAX / 2 / P2PKV_TENANT_SLOTS;
}

void p2pkv_disk_invalidate_range(Disk *disk, uint32_t number, const struct p2pkv_disk_range *range,
                                 uint64_t stamp) {
    struct bucket *bucket = &disk->buckets[number];
    lock(disk);
    if (bucket->blocks) {
        /* If a tenant has too many range tombstones, widen the range to all of that tenant's keys.
         * Otherwise the tombstones could exceed RANGE_BYTES_MAX, which would drop every tenant's
         * blocks in the bucket. */
        struct p2pkv_disk_range whole = {range->prefix, NULL, P2PKV_TENANT_PREFIX_BYTES, 0};
        range = crowds(bucket, range) ? &whole : range;
        if (!renew_tombstone(disk, bucket, range, stamp) &&
            !add_tombstone(disk, bucket, range, stamp))
            empty(disk, bucket);
        save_change(disk, number);
        disk->crowded |= bucket->record.range_bytes > PAGE / 8;
        if (disk->crowded)
            pthread_cond_signal(&disk->to_keep);
    }
    unlock(disk);
}

/* Adds the prefix lists in which the bucket's range tombstones may cover blocks. `*last` is the
 * tombstone that was looked at before, which one `delete_range` repeats in many buckets. */
static void choose_covered(const Disk *disk, const struct bucket *bucket,
                           const struct range_tombstone **last, struct chosen_lists *chosen) {
    for (uint32_t at = 0; at < bucket->record.range_bytes;) {
        const struct range_tombstone *mark = next_tombstone(bucket, &at);
        struct p2pkv_disk_range range = {0};
        if (mark != NULL)
            range = (struct p2pkv_disk_range){mark->keys, NULL, mark->prefix_length};
        if (*last == NULL || !is_same(*last, &range, (*last)->stamp))
            disk_choose_lists(disk, &range, chosen);
        *last = mark;
    }
}

/* Applies the range tombstones: invalidates each block that they cover, and then removes them. The
 * index stores no keys, so keys are read from the headers of the blocks in the ranges' prefix lists
 * or in the affected buckets, or from the segment footers, whichever needs the least I/O. */
void disk_sweep(Disk *disk) {
    uint8_t *wanted = disk_need(disk, malloc(disk->shape.buckets));
    uint64_t cursor = 0, end = disk->next, blocks = 0, unverified = 0;
    struct chosen_lists chosen = {0};
    const struct range_tombstone *last = NULL;
    for (uint32_t i = 0; i < disk->shape.buckets && is_on(disk); i++) {
        choose_covered(disk, &disk->buckets[i], &last, &chosen);
        disk->buckets[i].sweeping = disk->buckets[i].record.range_bytes;
        cursor |= wanted[i] = disk->buckets[i].sweeping > 0;
        blocks += wanted[i] * disk->buckets[i].blocks;
        unverified += wanted[i] * disk->buckets[i].unverified;
    }
    bool has_tombstones = cursor;
    if (!unverified && disk_prefers_lists(disk, &chosen, blocks)) {
        disk_sweep_lists(disk, &chosen, wanted);
    } else if (unverified || disk_prefers_footers(disk, blocks)) {
        while (cursor && cursor < end && !disk->closing)
            cursor = disk_walk(disk, wanted, cursor, NULL, NULL);
    } else {
        for (uint32_t i = 0; i < disk->shape.buckets && is_on(disk); i++)
            if (disk->buckets[i].sweeping)
                disk_sweep_heads(disk, i);
    }
    /* The cleared bits must be durable before the tombstones' removal can be. */
    if (has_tombstones)
        disk_sync_marks(disk, disk->syncs_asked);
    for (uint32_t i = 0; i < disk->shape.buckets && is_on(disk) && !disk->closing; i++) {
        struct bucket *bucket = &disk->buckets[i];
        if (bucket->sweeping) {
            bucket->record.range_bytes -= bucket->sweeping;
            memmove(bucket->ranges, bucket->ranges + bucket->sweeping, bucket->record.range_bytes);
            bucket->sweeping = 0;
            save_change(disk, i);
        }
    }
    free(wanted);
}
