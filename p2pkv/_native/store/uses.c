/* Propagates reference bits from a primary to its backups. See server/background/recency_sync.py.
 *
 * This adds no work to reads. A sweep compares each reference bit with `reported`, its last
 * propagated value, and collects the keys for which they differ. A reference bit holds the second
 * of the last read, so a value is reported about once per second, however often it is read. */

#include "private.h"

enum {
    /* One sweep for reads to report to the backups checks this many reference bits, in a fraction
     * of a millisecond. */
    SWEEP_ENTRIES = 1 << 18,
    /* The sweep of reference bits yields the store's lock after this many entries. */
    SWEEP_CHUNK = 4096,
    /* `p2pkv_cold_bytes` examines at most this many values at the head of each eviction ring. */
    COLD_STEPS = 8192
};

static uint16_t reference_of(const Store *store, uint32_t id) {
    return atomic_load_explicit(&p2pkv_reference_bits(store->index)[id], memory_order_relaxed);
}

void uses_note_cleared(Store *store, uint32_t id, uint16_t mark) {
    /* If the cleared read has not been reported to the backups yet, set `reported` to a nonzero
     * timestamp that is off by hours. It differs both from the cleared bit and from the time of any
     * upcoming read, so the next sweep reports the value. */
    store->reported[id] = store->reported[id] == mark ? 0 : (mark ^ 0x8000) | 1;
}

void uses_note_touched(Store *store, uint32_t id) {
    store->reported[id] = (p2pkv_second(store->now) ^ 0x8000) | 1;
}

void p2pkv_take_uses(Store *store, uint64_t most, struct p2pkv_packer *out) {
    struct p2pkv_items keys = {0};
    uint64_t steps = min(SWEEP_ENTRIES, store->numbers.used);
    for (; steps > 0 && keys.count < most; steps--) {
        if (steps % SWEEP_CHUNK == 0)
            p2pkv_yield(store);
        uint32_t id = store->uses_swept + 1 < store->numbers.used ? store->uses_swept + 1 : 0;
        uint16_t mark = reference_of(store, store->uses_swept = id);
        if (mark == store->reported[id])
            continue;
        store->reported[id] = mark;
        if (store->records[id].state != COMMITTED || ring_of(store, id) == HOT_RING ||
            store->records[id].flags & DORMANT || bucket_of(store, id)->alone)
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
        store->reported[id] = reference_of(store, id);
        return P2PKV_OK;
    }
    if (!tier_find(store, key, &block, now))
        return P2PKV_MISS;
    return p2pkv_disk_is_old(store->tier.disk, block.position) ? P2PKV_DEFERRED : P2PKV_OK;
}

static uint64_t cold_bytes_in(const Store *store, const struct account *account, uint32_t steps) {
    uint64_t bytes = 0;
    for (enum ring ring = BATCH_RING; ring < RINGS; ring++) {
        uint32_t id = account->rings[ring].first;
        for (uint32_t step = 0; id && step < steps; step++) {
            if (!store->records[id].refcount && !reference_of(store, id))
                bytes += length_of(store, id);
            id = store->records[id].links[QUEUE][AFTER];
        }
        if (ring == MAIN_RING && account->rings[ring].count)
            /* Soft pins are not counted, since they are evicted only when nothing else is left. */
            break;
    }
    return bytes;
}

uint64_t p2pkv_cold_bytes(const Store *store, uint32_t slot) {
    const struct account *own = &store->accounts[slot];
    uint64_t more = store->metrics.free_bytes + memory_of(store) - store->usable;
    /* Another tenant's values can be evicted only while it exceeds its guaranteed share by more
     * than this tenant does. */
    uint64_t borrowed = memory_in(own) - own->least[MEMORY];
    for (const struct account *a = store->accounts; a < store->accounts + store->slots; a++) {
        uint64_t ahead = beyond(memory_in(a) - a->least[MEMORY], borrowed);
        if (ahead)
            more += min(ahead, cold_bytes_in(store, a, COLD_STEPS / store->slots));
    }
    return cold_bytes_in(store, own, COLD_STEPS) +
           min(more, beyond(own->most[MEMORY], own->used[MEMORY]));
}
