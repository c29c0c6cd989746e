/* Compaction defragments the arena: it merges free extents (*holes*) by moving the values between
 * them. It moves only committed, unreferenced values, and never memory that a client, a GPU or a
 * NIC may still write to. Hard-pinned values move like any other, since a pin prevents eviction but
 * does not fix the address. */

#include "private.h"

/* The search for free extents to merge tries no new starting point once it has examined this many
 * extents. */
enum { LOOKS = 256 };

/* Compaction has an allowance of 1/STORED_PARTS of the stored bytes, with bursts of 1/BURST_PARTS
 * of the memory. Beyond that, reclaim.c leaves more memory unused instead.
 *
 * That does not apply after deletes, since whoever deletes values expects that others can stay. For
 * each deleted byte, compaction is unrestricted until DELETE_TIMES bytes have been stored. */
enum { STORED_PARTS = 32, BURST_PARTS = 8, DELETE_TIMES = 2 };

void compaction_earn(Store *store, uint64_t length) {
    store->moves.recent = beyond(store->moves.recent, length / STORED_PARTS);
    uint64_t deleted = store->lost.bytes[P2PKV_DELETED];
    uint64_t exempt = store->moves.exempt + DELETE_TIMES * (deleted - store->moves.deleted);
    store->moves.exempt = beyond(min(exempt, store->usable), length);
    store->moves.deleted = deleted;
}

bool compaction_is_frequent(const Store *store) {
    return !store->moves.exempt && store->moves.recent > store->usable / BURST_PARTS;
}

static enum obstacle obstacle_of(const Store *store, uint32_t id) {
    const struct record *record = &store->records[id];
    if (record->state == FREE)
        return NOTHING;
    if (record->state == RESERVED)
        return RESERVATION;
    if (record->state == RETIRED)
        return HOLD;
    if (record->state == SEALED)
        return IN_FLIGHT;
    if (record->state == ALLOCATED)
        return (uint16_t)(p2pkv_second(store->now) - record->written) < STUCK_S ? IN_FLIGHT : STUCK;
    if (record->refcount)
        return HOLD;
    if (record->flags & P2PKV_SOFT_PIN && !(record->flags & HARD))
        return SOFT;
    return store->entries[id].size > MOVED_MAX ? LARGE : PLAIN;
}

bool is_spared(const Store *store, uint32_t id, Slots spared) {
    const struct record *record = &store->records[id];
    bool is_value = record->state >= ALLOCATED && record->state <= COMMITTED;
    return is_value && (record->flags & HARD || (spared && spared >> slot_of(store, id) & 1));
}

static uint64_t pinned_length(const Store *store, uint32_t id, Slots spared) {
    return is_spared(store, id, spared) ? length_of(store, id) : 0;
}

static uint64_t unpinned_length(const Store *store, uint32_t id, Slots spared) {
    return length_of(store, id) - pinned_length(store, id, spared);
}

/* -- moving */

/* Moves a value to `offset`, and gives it a new version. A lock-free reader that is copying the
 * value concurrently no longer finds the old version in the header, and retries. */
static void move_bytes(Store *store, uint32_t id, uint64_t offset) {
    struct p2pkv_entry *entry = &store->entries[id];
    struct p2pkv_chain *chain = change_begin(store, id);
    struct p2pkv_value_header header = *header_of(store, id);
    *header_of(store, id) = (struct p2pkv_value_header){0};
    atomic_thread_fence(memory_order_seq_cst);
    memmove(store->arena + offset, header_of(store, id) + 1, entry->size);
    entry->offset = offset;
    entry->version = header.version = ++store->version;
    *header_of(store, id) = header;
    change_end(chain);
    store->counters.moved_bytes += entry->size;
    store->work += entry->size;
    store->moves.recent = min(store->moves.recent + entry->size, 2 * store->usable / BURST_PARTS);
    if (store->records[id].flags & HARD)
        store->too_long = 0;
}

static void put_before(Store *store, uint32_t id, uint32_t next) {
    list_remove(store, &store->places, PLACE, id);
    list_insert(store, &store->places, PLACE, id, next);
}

uint32_t value_slide(Store *store, uint32_t id, uint32_t hole) {
    extent_cut(store, hole, length_of(store, hole), RESERVED);
    move_bytes(store, id, store->entries[hole].offset);
    store->entries[hole].offset += length_of(store, id);
    put_before(store, id, hole);
    return extent_free(store, hole);
}

uint32_t value_evacuate(Store *store, uint32_t id, uint32_t except) {
    uint64_t length = length_of(store, id), offset = store->entries[id].offset;
    uint32_t hole = hole_for(store, length, except);
    if (!hole || !table_has_capacity(store, 0))
        return 0;
    uint32_t other = extent_cut(store, hole, length, RESERVED);
    uint32_t next = beside(store, id, AFTER);
    move_bytes(store, id, store->entries[other].offset);
    store->entries[other].offset = offset;
    put_before(store, id, other);
    put_before(store, other, next == other ? id : next);
    return extent_free(store, other);
}

/* -- joining holes into one */

bool may_move(const Store *store, uint32_t id) {
    return store->records[id].state == COMMITTED && !store->records[id].refcount;
}

/* Searches both sides of the free extent `middle` for further free extents, until they total
 * `length` bytes. The values between them must all be movable, and total at most `budget` bytes.
 * Returns the free extent with the lowest address, or 0 on failure. */
static uint32_t holes_around(const Store *store, uint32_t middle, uint64_t length, uint64_t budget,
                             bool large, int *looks) {
    uint32_t first = middle;
    uint64_t found = free_length(store, middle);
    for (int side = AFTER; side >= BEFORE; side--) {
        uint64_t between = 0;
        for (uint32_t id = middle; found < length && between <= budget; --*looks) {
            id = beside(store, id, side);
            if (may_move(store, id) && (large || store->entries[id].size <= MOVED_MAX)) {
                between += length_of(store, id);
            } else if (free_length(store, id)) {
                found += length_of(store, id), budget -= between, between = 0;
                first = side == BEFORE ? id : first;
            } else {
                break;
            }
        }
    }
    return found >= length ? first : 0;
}

/* Finds free extents that compaction can merge. It tries the largest size class first, and the
 * oldest extents within a class, because recent ones are surrounded by a batch's uncommitted
 * values, which cannot be moved. */
uint32_t holes_near(const Store *store, uint64_t length, uint64_t budget, bool large) {
    if (store->metrics.free_bytes < length)
        return 0;
    uint32_t first = 0;
    for (int bin = BINS - 1, looks = LOOKS; bin > 0 && !first && looks > 0; bin--)
        for (uint32_t id = store->bins[bin].last; id && !first && looks > 0;
             id = store->records[id].links[QUEUE][BEFORE])
            first = holes_around(store, id, length, budget, large, &looks);
    return first;
}

/* -- windows */

static uint32_t window_from(const Store *store, uint32_t id, uint64_t length, enum obstacle worst,
                            Slots spared, uint64_t budget) {
    uint64_t pinned = 0, found = 0;
    for (uint32_t first = id; id; id = beside(store, id, AFTER)) {
        /* The first search avoids values as long as the put. They fit into no hole either, so they
         * would be evicted out of order. */
        bool stays = worst == PLAIN && !free_length(store, id) && length_of(store, id) >= length;
        if (stays || obstacle_of(store, id) > worst ||
            (id == first && pinned_length(store, id, spared))) {
            first = beside(store, id, AFTER), pinned = found = 0;
            continue;
        }
        pinned += pinned_length(store, id, spared);
        found += unpinned_length(store, id, spared);
        /* Drop extents from the window's start until its unevictable values fit into the move
         * budget, and it does not begin with such a value. */
        while (pinned > budget || (pinned && pinned_length(store, first, spared))) {
            pinned -= pinned_length(store, first, spared);
            found -= unpinned_length(store, first, spared);
            first = beside(store, first, AFTER);
        }
        if (found >= length)
            return first;
    }
    return 0;
}

uint32_t window_for(const Store *store, uint64_t length, enum obstacle worst, Slots spared,
                    uint64_t budget) {
    uint32_t first = window_from(store, hole_large(store), length, worst, spared, budget);
    return first ? first : window_from(store, store->places.first, length, worst, spared, budget);
}

uint32_t window_obstacles(const Store *store, uint32_t first, uint64_t length, Slots spared) {
    static const uint32_t BITS[BUSY + 1] = {
        [IN_FLIGHT] = P2PKV_OBSTACLE_UNFINISHED_WRITE,
        [HOLD] = P2PKV_OBSTACLE_HELD_VALUE,
        [STUCK] = P2PKV_OBSTACLE_UNFINISHED_WRITE,
        [RESERVATION] = P2PKV_OBSTACLE_RESERVATION,
    };
    uint32_t last = first, bits = 0;
    for (uint64_t found = 0; (found += unpinned_length(store, last, spared)) < length;)
        last = beside(store, last, AFTER);
    /* The window may begin with extents that are not needed to reach `length`. Scan it backwards,
     * so that they are not reported as obstacles. */
    for (uint64_t found = 0; found < length; last = beside(store, last, BEFORE)) {
        bits |= BITS[obstacle_of(store, last)];
        found += unpinned_length(store, last, spared);
    }
    return bits;
}
