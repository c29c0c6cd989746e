/*
 * Passing reference bits from a primary to its backups: see server/used_values.py.
 *
 * Readers do nothing for this. A sweep compares each mark with `reported`, the mark as it was last
 * passed on, and takes the keys where the two differ. A mark is the second of the last read, so a
 * value is passed on about once a second, however often it is read.
 */

#include "private.h"

enum {
    SWEEP_ENTRIES = 1 << 18, /* One sweep compares so many marks: a fraction of a millisecond. */
    SWEEP_CHUNK = 4096,       /* The sweep lets others have the lock after so many. */
    COLD_STEPS = 8192        /* So many objects of a ring are looked at for unread ones. */
};

static uint16_t mark_of(const Store *store, uint32_t id) {
    return atomic_load_explicit(&p2pkv_reference_bits(store->index)[id], memory_order_relaxed);
}

void uses_note_cleared(Store *store, uint32_t id, uint16_t mark) {
    /* A read that was not passed on leaves a time hours away, which differs from every mark. */
    store->reported[id] = store->reported[id] == mark ? 0 : (mark ^ 0x8000) | 1;
}

void p2pkv_take_uses(Store *store, uint64_t most, struct p2pkv_packer *out) {
    struct p2pkv_items keys = {0};
    uint64_t steps = min(SWEEP_ENTRIES, store->numbers.used);
    for (; steps > 0 && keys.count < most; steps--) {
        if (steps % SWEEP_CHUNK == 0)
            p2pkv_yield(store);
        uint32_t id = store->uses_swept + 1 < store->numbers.used ? store->uses_swept + 1 : 0;
        uint16_t mark = mark_of(store, store->uses_swept = id);
        if (mark == store->reported[id])
            continue;
        store->reported[id] = mark;
        if (store->records[id].state != COMMITTED || ring_of(store, id) == HOT_RING ||
            bucket_of(store, id)->alone)
            continue;
        uint8_t key[P2PKV_KEY_MAX];
        p2pkv_add_array(&keys.packed, 2);
        p2pkv_add_uint(&keys.packed, store->entries[id].bucket);
        p2pkv_add_bytes(&keys.packed, key, p2pkv_copy_key(store, id, key));
        if (++keys.count % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
    p2pkv_add_items(out, &keys);
}

enum p2pkv_status p2pkv_keep(Store *store, const struct p2pkv_key *key, uint64_t now) {
    struct p2pkv_block block;
    uint32_t id = (uint32_t)p2pkv_find(store, key, now);
    if (id) {
        p2pkv_mark(store, id, now);
        store->reported[id] = mark_of(store, id);
        return P2PKV_OK;
    }
    if (!tier_find(store, key, &block, now))
        return P2PKV_MISS;
    return p2pkv_disk_is_old(store->tier.disk, block.position) ? P2PKV_DEFERRED : P2PKV_OK;
}

uint64_t p2pkv_cold_bytes(const Store *store) {
    uint64_t bytes = store->figures.free_bytes + memory_of(store) - store->usable;
    for (enum ring ring = BATCH_RING; ring < RINGS; ring++) {
        uint32_t id = store->rings[ring].first;
        for (int step = 0; id && step < COLD_STEPS; step++) {
            if (!store->records[id].holds && !mark_of(store, id))
                bytes += length_of(store, id);
            id = store->records[id].links[QUEUE][AFTER];
        }
        if (ring == MAIN_RING && store->rings[ring].count)
            break; /* Soft pins go only when nothing else is left. */
    }
    return bytes;
}
