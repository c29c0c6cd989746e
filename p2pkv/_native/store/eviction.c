/*
 * When memory is full, objects are evicted in this order: those that have expired, then what hot
 * copies and batch jobs have beyond their shares, then the oldest that were not read. Soft pins go
 * last, and hard pins never.
 *
 * The order is one ring across all buckets (CLOCK: F. Corbato, "A paging experiment with the
 * Multics system", 1968). A read, in any process, only sets a reference bit. An object that has the
 * bit loses it and goes round again. The walk is never cut short, because a victim out of order
 * breaks a chain of blocks and makes its tail useless. Instead the walk is done ahead of need.
 */

#include "private.h"

enum {
    /* A read within this many seconds of the write is a decode worker's and predicts no further
     * use, so eviction ignores it. */
    EARLY_S = 5,
    /* An early read does count while the value is younger than this many seconds, because the ring
     * then cycles so fast that there are hardly any other reads. */
    YOUNG_S = 30,
    /* Once 1/SLACK of the memory lies in holes, values are moved instead of evicted. */
    SLACK = 32,
    /* At most this many times a value's length is evicted in ring order to make a hole for it. */
    ROUNDS = 16
};

enum {
    BATCH_SHARE = 10, /* Batch jobs keep 1/BATCH_SHARE of the memory. */
    COSTLY = 2,       /* A value is costly if its bytes cost more than this many times the usual. */
    COSTS = 1024      /* The usual cost of a byte is averaged over about this many values. */
};

enum {
    /* A value is young until this many quarters of the memory have been put. */
    YOUNG_QUARTERS = 2,
    /* One commit passes at most this many old values to find the first young one. */
    OLD_STEPS = 1024
};

/* -- the rings */

bool weigh_cost(Store *store, const struct p2pkv_put *put) {
    double cost = put->cost_us / (double)p2pkv_extent_bytes(put->size);
    store->usual_cost += (cost - store->usual_cost) / (store->usual_cost > 0 ? COSTS : 1);
    return cost > COSTLY * store->usual_cost;
}

void ring_remove(Store *store, enum ring ring, uint32_t id) {
    if (id == store->last_old)
        store->last_old = store->records[id].links[QUEUE][BEFORE];
    list_remove(store, &store->rings[ring], QUEUE, id);
}

/* Clears the object's reference bit. Returns true if it showed a read that earns another round. */
static bool take_reference_bit(Store *store, uint32_t id, uint64_t now) {
    _Atomic uint16_t *mark = &p2pkv_reference_bits(store->index)[id];
    uint16_t read = atomic_load_explicit(mark, memory_order_relaxed);
    if (!read)
        return false;
    atomic_store_explicit(mark, 0, memory_order_relaxed);
    uses_note_cleared(store, id, read);
    tier_admit(store, id);
    uint16_t written = store->records[id].written;
    return (uint16_t)(read - written) >= EARLY_S ||
           (uint16_t)(p2pkv_second(now) - written) < YOUNG_S;
}

static bool goes_round(Store *store, uint32_t id, uint64_t now) {
    if (ring_of(store, id) != HOT_RING && take_reference_bit(store, id, now)) {
        /* It starts its next round like a new value. */
        store->records[id].quarter = store->quarter % 32;
        return true;
    }
    bool costly = store->records[id].flags & P2PKV_COSTLY;
    store->records[id].flags &= ~P2PKV_COSTLY;
    return costly;
}

/* Advances a ring to its first object that is neither read nor referenced, and returns that.
 * Returns 0 if it finds none within `steps`. */
static uint32_t walk(Store *store, enum ring which, uint64_t steps, uint64_t now) {
    struct list *ring = &store->rings[which];
    for (uint64_t step = 0; step < min(steps, 2ull * ring->count); step++) {
        uint32_t id = ring->first;
        /* Reference bits count for one round only, since readers can set them as fast as this loop
         * clears them. */
        if (!store->records[id].refcount && (step >= ring->count || !goes_round(store, id, now)))
            return id;
        ring_remove(store, which, id);
        list_insert(store, ring, QUEUE, id, 0);
    }
    return 0;
}

static bool has_its_share(const Store *store, enum ring ring) {
    if (ring == HOT_RING)
        return store->hot.bytes > hot_share(store);
    return ring != BATCH_RING || store->metrics.batch_bytes >= memory_of(store) / BATCH_SHARE;
}

/* Returns the ring in which the next victim is looked for. */
static enum ring victim_ring(const Store *store) {
    for (enum ring ring = 0; ring < SOFT_RING; ring++)
        if (store->rings[ring].count && has_its_share(store, ring))
            return ring;
    return BATCH_RING;
}

static uint32_t next_victim(Store *store, bool soft, uint64_t now) {
    uint32_t id = walk(store, victim_ring(store), UINT64_MAX, now);
    for (enum ring ring = 0; !id && ring < (soft ? RINGS : SOFT_RING); ring++)
        id = walk(store, ring, UINT64_MAX, now);
    return id;
}

static bool expire_one(Store *store, uint64_t now) {
    uint32_t id = heap_due(store, now);
    if (id)
        object_remove(store, id, P2PKV_EXPIRED);
    return id;
}

uint64_t p2pkv_tidy(Store *store, uint64_t steps, uint64_t expired, uint64_t now) {
    uint64_t count = 0;
    store->now = now;
    while (count < steps && expire_one(store, expired))
        if (++count % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    tier_sweep(store, steps);
    const struct metrics *metrics = &store->metrics;
    bool full = (!store->growing && metrics->free_bytes < store->usable / 8) ||
                metrics->metadata_bytes > store->options.metadata_bytes / 8 * 7;
    enum ring ring = victim_ring(store);
    /* A short ring is no long walk for a put, so it is not walked ahead. */
    if (full && store->rings[ring].count > steps)
        walk(store, ring, steps, now);
    return count;
}

/* -- freeing space in the arena */

static bool has_slack(const Store *store, uint64_t length) {
    return store->metrics.free_bytes >= length + store->usable / SLACK;
}

static uint32_t hole_without_eviction(Store *store, uint64_t length, uint64_t now) {
    uint32_t hole = hole_for(store, length, 0);
    while (!hole && expire_one(store, now))
        hole = hole_for(store, length, 0);
    if (!hole && !store->growing && has_slack(store, length))
        hole = holes_join(store, length, move_budget(length, DEAR));
    return hole;
}

/* Returns true if the value was put while the current or the previous quarter of the memory was
 * filled. A batch job beyond its share has only such values, so they do not count as young. */
static bool is_young(const Store *store, uint32_t id) {
    if (ring_of(store, id) < MAIN_RING && has_its_share(store, ring_of(store, id)))
        return false;
    return (store->quarter - store->records[id].quarter) % 32 < YOUNG_QUARTERS;
}

bool p2pkv_is_warm(const Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    return id &&
           (atomic_load_explicit(&p2pkv_reference_bits(store->index)[id], memory_order_relaxed) ||
            is_young(store, id));
}

/* Moves a value of the main ring behind its old ones, and so before all that are young. */
static void place_as_old(Store *store, uint32_t id) {
    struct list *ring = &store->rings[MAIN_RING];
    ring_remove(store, MAIN_RING, id);
    uint32_t next = store->last_old ? store->records[store->last_old].links[QUEUE][AFTER]
                                    : ring->first;
    for (int step = 0; next && !is_young(store, next) && step < OLD_STEPS; step++)
        next = store->records[next].links[QUEUE][AFTER];
    list_insert(store, ring, QUEUE, id, next);
    store->records[id].quarter = (store->quarter - YOUNG_QUARTERS) % 32;
    store->last_old = id;
}

enum p2pkv_status p2pkv_commit_copy(Store *store, p2pkv_ref ref, uint64_t stamp, uint64_t now) {
    uint64_t quarter = store->quarter, quarter_bytes = store->quarter_bytes;
    enum p2pkv_status status = p2pkv_commit(store, ref, stamp, 0, now);
    store->quarter = quarter, store->quarter_bytes = quarter_bytes;
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    if (status != P2PKV_OK || !id)
        return status;
    store->records[id].quarter = quarter % 32;
    if (ring_of(store, id) == MAIN_RING && !(store->records[id].flags & P2PKV_COSTLY))
        place_as_old(store, id);
    return status;
}

/* Evicts in ring order until there is a hole of `length` bytes, or until more eviction would only
 * make more small holes. Returns the hole, or 0. */
static uint32_t evict_in_order(Store *store, uint64_t length, bool only_old, uint64_t now) {
    const uint64_t *free_bytes = &store->metrics.free_bytes;
    uint64_t join_at = length;
    for (int round = 0; round < ROUNDS;) {
        uint32_t victim = next_victim(store, !only_old && *free_bytes < length, now);
        if (!victim || (only_old && is_young(store, victim)))
            break;
        object_prefetch_next(store, victim, QUEUE);
        uint32_t hole = object_lose(store, victim, P2PKV_EVICTED);
        if (length_of(store, hole) >= length)
            return hole;
        if (*free_bytes >= join_at) {
            if ((hole = holes_join(store, length, move_budget(length, CHEAP))))
                return hole;
            join_at = *free_bytes + length, round++;
        }
        if (has_slack(store, length))
            break;
    }
    return holes_join(store, length, move_budget(length, DEAR));
}

static bool is_too_long(const Store *store, uint64_t length) {
    return length > store->usable - store->metrics.hard_pinned_bytes ||
           (store->too_long && length >= store->too_long);
}

static bool eviction_helps(Store *store, uint64_t length) {
    uint32_t oldest = store->rings[victim_ring(store)].first;
    if (oldest && !store->records[oldest].refcount && length_of(store, oldest) >= length)
        return true;
    if (is_too_long(store, length))
        return false;
    if (window_for(store, length, SOFT))
        return true;
    if (!window_for(store, length, BUSY))
        store->too_long = length; /* This spares the next put the walk through all extents. */
    return false;
}

uint32_t make_hole(Store *store, uint64_t length, uint64_t now) {
    uint32_t hole = hole_without_eviction(store, length, now);
    if (hole || store->growing)
        return hole;
    if (!eviction_helps(store, length))
        return holes_join(store, length, move_budget(length, DEAR));
    if ((hole = evict_in_order(store, length, false, now)))
        return hole;
    uint32_t first = store->rings[victim_ring(store)].count ? window_for(store, length, PLAIN) : 0;
    return window_clear(store, first ? first : window_for(store, length, SOFT), length);
}

uint32_t make_hole_ahead(Store *store, uint64_t length, uint64_t now) {
    uint32_t hole = hole_without_eviction(store, length, now);
    if (hole || store->growing || has_slack(store, length) || !eviction_helps(store, length))
        return hole;
    return evict_in_order(store, length, true, now);
}

bool has_space_soon(const Store *store, uint64_t length) {
    /* With less memory than clients were told of, their own reservations may be in the way. */
    bool lacks_memory = store->usable < store->options.arena_bytes;
    enum obstacle passing = lacks_memory || store->tier.refcount ? BUSY : UNDER_WAY;
    return store->growing || (!is_too_long(store, length) && window_for(store, length, passing));
}

/* -- freeing capacity in the index */

/* Returns true if the evictable objects together have at least `bytes` of metadata. */
static bool metadata_may_go(const Store *store, uint64_t bytes) {
    uint64_t found = 0;
    for (enum ring ring = 0; ring < RINGS; ring++)
        for (uint32_t id = store->rings[ring].first; id && found < bytes;
             id = store->records[id].links[QUEUE][AFTER])
            found +=
                store->records[id].refcount ? 0 : P2PKV_METADATA + store->entries[id].key_length;
    return found >= bytes;
}

/* Returns how many bytes of metadata must be freed before a key of this length fits. */
static uint64_t metadata_lacking(Store *store, size_t length) {
    uint64_t most = store->options.metadata_bytes - P2PKV_METADATA - length;
    uint64_t used = store->metrics.metadata_bytes;
    return used > most ? used - most : !table_has_capacity(store, length);
}

bool key_may_fit(Store *store, size_t length, uint64_t now) {
    uint64_t lacking = metadata_lacking(store, length);
    while (lacking && expire_one(store, now))
        lacking = metadata_lacking(store, length);
    return !lacking || metadata_may_go(store, lacking);
}

bool evict_for_key(Store *store, size_t length, uint64_t now) {
    while (key_may_fit(store, length, now)) {
        if (!metadata_lacking(store, length))
            return true;
        object_lose(store, next_victim(store, true, now), P2PKV_EVICTED);
    }
    return false;
}

/* -- why a put gets no memory */

uint32_t p2pkv_obstacles(Store *store, uint64_t size, size_t key_length, uint64_t now) {
    if (!key_may_fit(store, key_length, now))
        return P2PKV_OBSTACLE_FULL_INDEX;
    uint64_t length = p2pkv_extent_bytes(min(size, store->options.arena_bytes));
    if (length > memory_of(store))
        return P2PKV_OBSTACLE_SMALL_MEMORY;
    if (store->growing)
        return 0;
    if (length > store->usable - store->metrics.hard_pinned_bytes)
        return P2PKV_OBSTACLE_PINNED_BYTES;
    for (enum obstacle worst = SOFT; worst <= BUSY; worst++) {
        uint32_t first = window_for(store, length, worst);
        if (first)
            return window_obstacles(store, first, length);
    }
    return P2PKV_OBSTACLE_SCATTERED_PINS;
}
