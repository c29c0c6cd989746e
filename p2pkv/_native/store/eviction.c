/* The eviction policy. When memory is full, objects are evicted in this order:
 *
 * - expired objects;
 * - hot copies, batch job values and directory entries, where they exceed their allowances;
 * - redundant blocks, which their engines still cache (exclusive caching, see touch.c);
 * - the oldest unread objects;
 * - soft-pinned objects. Hard-pinned objects are never evicted.
 *
 * The algorithm is CLOCK (second chance), with one ring across all buckets (F. Corbato, "A paging
 * experiment with the Multics system", 1968). A read, in any process, only sets a reference bit.
 * When the scan reaches an object whose bit is set, it clears the bit and keeps the object for
 * another round. The scan is never cut short, because evicting out of order breaks a chain of
 * blocks and makes its tail useless. Instead, the scan runs ahead of demand.
 *
 * A *directory entry* points engines to blocks on another node, which may keep them much longer
 * than this node keeps its own blocks. Entries are tiny, so a small allowance lets them survive
 * many rounds of block eviction.
 *
 * Each tenant has its own rings. shares.c chooses the tenant to evict from, and reclaim.c decides
 * how much to evict for a put. */

#include "private.h"

enum {
    /* A read within this many seconds of the write is assumed to be a decode worker fetching a
     * prefill's result. It predicts no further use, so eviction ignores it. */
    EARLY_S = 5,
    /* An exception to EARLY_S: the early read does count if the eviction scan reaches the value
     * within this many seconds of its write. The cache then turns over so fast that there are
     * hardly any later reads. */
    YOUNG_S = 30
};

enum {
    /* Values of batch jobs are evicted first while they take at least 1/BATCH_PARTS of their
     * tenant's memory. */
    BATCH_PARTS = 10,
    /* The directory's allowance is 1/DIRECTORY_PARTS of its tenant's memory. */
    DIRECTORY_PARTS = 100,
    /* Directory entries may also use 1/DIRECTORY_KEY_PARTS of the tenant's metadata usage, or of
     * its metadata guarantee if that is higher. */
    DIRECTORY_KEY_PARTS = 4,
    /* A value survives one extra eviction scan if its compute time per byte is more than this many
     * times the tenant's average. */
    COSTLY = 2,
    /* The usual time to compute a byte is averaged over about this many values. */
    COSTS = 1024
};

enum {
    /* Eviction counts a value as young until this many quarters of the memory have been put after
     * it. */
    YOUNG_QUARTERS = 2,
    /* `place_as_old` skips at most this many old values when it searches for an insertion point. */
    OLD_STEPS = 1024
};

/* -- the eviction rings */

bool weigh_cost(struct account *account, const struct p2pkv_put *put) {
    double cost = put->options.cost_us / (double)p2pkv_extent_bytes(put->size);
    account->usual_cost += (cost - account->usual_cost) / (account->usual_cost > 0 ? COSTS : 1);
    return cost > COSTLY * account->usual_cost;
}

void ring_remove(Store *store, enum ring ring, uint32_t id) {
    struct account *account = account_of(store, id);
    if (id == account->last_old)
        account->last_old = store->records[id].links[QUEUE][BEFORE];
    list_remove(store, &account->rings[ring], QUEUE, id);
}

uint16_t clear_reference_bit(Store *store, uint32_t id) {
    _Atomic uint16_t *mark = &p2pkv_reference_bits(store->index)[id];
    uint16_t read = atomic_load_explicit(mark, memory_order_relaxed);
    if (read) {
        atomic_store_explicit(mark, 0, memory_order_relaxed);
        uses_note_cleared(store, id, read);
    }
    return read;
}

/* Clears the object's reference bit. Returns true if it showed a read that saves the object from
 * eviction this time. */
static bool take_reference_bit(Store *store, uint32_t id, uint64_t now) {
    uint16_t read = clear_reference_bit(store, id);
    if (!read)
        return false;
    tier_admit(store, id);
    uint16_t written = store->records[id].written;
    return (uint16_t)(read - written) >= EARLY_S ||
           (uint16_t)(p2pkv_second(now) - written) < YOUNG_S;
}

void refresh_age(Store *store, uint32_t id) {
    store->records[id].quarter = account_of(store, id)->quarter % 32;
    if (store->has_tenants)
        store->refreshed[id] = (uint32_t)store->version;
}

/* A refresh of an earlier value in the same entry precedes this value's write, so it has no
 * effect. */
uint64_t stored_since(const Store *store, uint32_t id) {
    uint32_t since_refresh = (uint32_t)store->version - store->refreshed[id];
    return min(store->version - store->entries[id].version, since_refresh);
}

static bool goes_round(Store *store, uint32_t id, uint64_t now) {
    if (is_awaited(store, id))
        return true;
    if (ring_of(store, id) != HOT_RING && take_reference_bit(store, id, now)) {
        refresh_age(store, id);
        return true;
    }
    bool costly = store->records[id].flags & P2PKV_COSTLY;
    store->records[id].flags &= ~P2PKV_COSTLY;
    return costly;
}

/* Returns the first block of the redundant ring that has not been requested since its engine marked
 * it redundant, or 0 if there is none within `steps`. Requested blocks move to the main ring, since
 * the reader may be another engine, which needs the store's copy. */
static uint32_t walk_redundant(Store *store, struct account *account, uint64_t steps) {
    for (uint32_t id; steps > 0 && (id = account->rings[REDUNDANT_RING].first); steps--) {
        bool is_requested = is_awaited(store, id) || clear_reference_bit(store, id);
        if (!is_requested && !store->records[id].refcount)
            return id;
        object_set_redundant(store, id, false, 0);
        /* The reference may only be that of a disk write. */
        store->records[id].redundant_when_written = !is_requested;
        refresh_age(store, id);
    }
    return 0;
}

/* Runs the CLOCK scan on one ring, and returns the next victim, or 0 if it finds none within
 * `steps`. Objects that are referenced, or that get a second chance, move to the ring's tail. */
static uint32_t walk(Store *store, struct account *account, enum ring which, uint64_t steps,
                     uint64_t now) {
    if (which == REDUNDANT_RING)
        return walk_redundant(store, account, steps);
    struct list *ring = &account->rings[which];
    for (uint64_t step = 0; step < min(steps, 2ull * ring->count); step++) {
        uint32_t id = ring->first;
        /* Ignore reference bits after one full pass. Readers can set them as fast as this loop
         * clears them, so it might otherwise find no victim. */
        if (!store->records[id].refcount && (step >= ring->count || !goes_round(store, id, now)))
            return id;
        ring_remove(store, which, id);
        list_insert(store, ring, QUEUE, id, 0);
    }
    return 0;
}

/* Returns the value's age: the data that its tenant has put since the value was written or last
 * refreshed, in quarters of the tenant's memory. */
static uint64_t quarters_since(const Store *store, uint32_t id) {
    return (store->accounts[slot_of(store, id)].quarter - store->records[id].quarter) % 32;
}

/* Returns true if directory entries should be evicted before ordinary values. With very small
 * blocks there are many entries, and their allowance alone would evict them sooner than the blocks.
 * So even above the allowance, the oldest entry stays until the tenant's memory has turned over
 * once (four quarters). The exception is when entries use over half of the tenant's metadata, and
 * would crowd other keys out of the index. */
static bool directory_has_its_share(const Store *store, const struct account *account) {
    uint64_t used = account->used[METADATA], least = account->least[METADATA];
    uint64_t metadata = used > least ? used : least;
    bool is_over = account->directory[MEMORY] > memory_in(account) / DIRECTORY_PARTS ||
                   account->directory[METADATA] > metadata / DIRECTORY_KEY_PARTS;
    if (account->directory[METADATA] > metadata / 2)
        return true;
    return is_over && quarters_since(store, account->rings[DIRECTORY_RING].first) > 4;
}

static bool has_its_share(const Store *store, const struct account *account, enum ring ring) {
    if (ring == DIRECTORY_RING)
        return directory_has_its_share(store, account);
    if (ring == HOT_RING)
        return store->hot.bytes > hot_part(store);
    return ring != BATCH_RING || account->batch_bytes >= memory_in(account) / BATCH_PARTS;
}

/* Returns the tenant's eviction ring from which the next value is to be evicted. */
static enum ring victim_ring(const Store *store, const struct account *account) {
    for (enum ring ring = 0; ring < SOFT_RING; ring++)
        if (account->rings[ring].count && has_its_share(store, account, ring))
            return ring;
    return BATCH_RING;
}

uint32_t victim_in(Store *store, struct account *account, bool soft, uint64_t now) {
    enum ring first = victim_ring(store, account);
    uint32_t id = walk(store, account, first, UINT64_MAX, now);
    if (!id && first == REDUNDANT_RING)
        id = walk(store, account, MAIN_RING, UINT64_MAX, now);
    for (enum ring ring = 0; !id && ring < (soft ? RINGS : SOFT_RING); ring++)
        id = walk(store, account, ring, UINT64_MAX, now);
    return id;
}

uint32_t oldest_in(const Store *store, const struct account *account) {
    return account->rings[victim_ring(store, account)].first;
}

uint32_t next_victim(Store *store, const struct claim *claim, enum resource resource, bool soft,
                     uint64_t now) {
    Slots passed = 0, scanned = 0;
    for (struct account *donor; (donor = share_donor(store, claim, resource, passed));) {
        uint32_t id = victim_in(store, donor, soft, now);
        /* The scan may have found the oldest values in use, so that another tenant's are older. */
        bool is_first_scan = !(scanned & slot_bit(store, donor));
        scanned |= slot_bit(store, donor);
        if (is_first_scan && share_donor(store, claim, resource, passed) != donor)
            continue;
        if (id || (!soft && donor->rings[SOFT_RING].count))
            return id;
        passed |= slot_bit(store, donor);
    }
    return 0;
}

bool expire_one(Store *store, uint64_t now) {
    uint32_t id = heap_due(store, now);
    if (id)
        object_remove(store, id, P2PKV_EXPIRED);
    return id;
}

/* Returns true if a tenant's memory or metadata usage exceeds `eighths`/8 of its limit. */
static bool uses_over(const struct account *account, const uint64_t limits[RESOURCES], int eighths) {
    return account->used[MEMORY] * 8 > limits[MEMORY] * eighths ||
           account->used[METADATA] * 8 > limits[METADATA] * eighths;
}

/* Evicts up to `steps` values that exceed a tenant's maximum share, which was lowered. */
static void trim(Store *store, struct account *account, uint64_t steps, uint64_t now) {
    for (uint32_t id; steps > 0 && uses_over(account, account->most, 8) &&
                      (id = victim_in(store, account, true, now));) {
        object_lose(store, id, P2PKV_EVICTED);
        if (--steps % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
}

uint64_t p2pkv_tidy(Store *store, uint64_t steps, uint64_t expired, uint64_t now) {
    uint64_t count = 0;
    store->now = now;
    store->set_aside = 0;
    while (count < steps && expire_one(store, expired))
        if (++count % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    soft_pins_sweep(store, steps, now);
    tier_sweep(store, steps);
    const struct metrics *metrics = &store->metrics;
    bool full = (!store->growing && metrics->free_bytes < store->usable / 8) ||
                metrics->metadata_bytes > store->options.metadata_bytes / 8 * 7;
    for (uint32_t slot = 0; slot < store->slots; slot++) {
        struct account *account = &store->accounts[slot];
        if (slot) {
            p2pkv_yield(store);
            trim(store, account, steps, now);
        }
        enum ring ring = victim_ring(store, account);
        /* With so few redundant blocks, the next put may evict them all and continue in the main
         * ring. So advance the main ring's scan instead. */
        if (ring == REDUNDANT_RING && account->rings[ring].count <= steps)
            ring = MAIN_RING;
        /* A short eviction ring is not advanced ahead of need, since a put gets through it
         * quickly. */
        if ((full || (slot && uses_over(account, account->most, 7))) &&
            account->rings[ring].count > steps)
            walk(store, account, ring, steps, now);
    }
    return count;
}

/* -- the age of values */

bool is_young(const Store *store, uint32_t id) {
    const struct account *account = &store->accounts[slot_of(store, id)];
    if (ring_of(store, id) < MAIN_RING && has_its_share(store, account, ring_of(store, id)))
        return false;
    return quarters_since(store, id) < YOUNG_QUARTERS;
}

uint64_t eviction_rank(const Store *store, uint32_t id) {
    if (store->records[id].state != COMMITTED)
        return 0;
    const struct account *account = &store->accounts[slot_of(store, id)];
    enum ring ring = ring_of(store, id), next = victim_ring(store, account);
    if (id == account->rings[next].first)
        return UINT64_MAX;
    if (ring == MAIN_RING)
        return 1 + quarters_since(store, id);
    return ring == next ? UINT64_MAX - 1 : 0;
}

bool p2pkv_was_read(const Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    return id && atomic_load_explicit(&p2pkv_reference_bits(store->index)[id], memory_order_relaxed);
}

bool p2pkv_is_warm(const Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    return id && (p2pkv_was_read(store, ref) || store->records[id].awaited || is_young(store, id));
}

/* Moves a value of the main eviction ring behind the old ones, so that it is evicted before all
 * that are young. */
static void place_as_old(Store *store, uint32_t id) {
    struct account *account = account_of(store, id);
    struct list *ring = &account->rings[MAIN_RING];
    ring_remove(store, MAIN_RING, id);
    uint32_t next = account->last_old ? store->records[account->last_old].links[QUEUE][AFTER]
                                      : ring->first;
    for (int step = 0; next && !is_young(store, next) && step < OLD_STEPS; step++)
        next = store->records[next].links[QUEUE][AFTER];
    list_insert(store, ring, QUEUE, id, next);
    store->records[id].quarter = (account->quarter - YOUNG_QUARTERS) % 32;
    account->last_old = id;
}

enum p2pkv_status p2pkv_commit_copy(Store *store, p2pkv_ref ref, uint64_t stamp, uint64_t now) {
    struct account *account = account_of(store, id_of(store, ref, ALLOCATED, SEALED));
    uint64_t quarter = account->quarter, quarter_bytes = account->quarter_bytes;
    enum p2pkv_status status = p2pkv_commit(store, ref, stamp, 0, now);
    account->quarter = quarter, account->quarter_bytes = quarter_bytes;
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    if (status != P2PKV_OK || !id)
        return status;
    store->records[id].quarter = quarter % 32;
    if (ring_of(store, id) == MAIN_RING && !(store->records[id].flags & P2PKV_COSTLY))
        place_as_old(store, id);
    return status;
}
