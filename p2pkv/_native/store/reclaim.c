/* Reclaims memory for a put: capacity in the index, a part of the tenant's share, and a contiguous
 * free extent (a *hole*). eviction.c chooses the victims, and compaction.c moves values.
 *
 * If all values have one size, each victim leaves a hole that fits. Otherwise these remedies are
 * tried in turn:
 *
 * 1. Evict more values in order. A prompt's blocks are mostly adjacent, so their holes merge. This
 *    leaves some memory unused, but loses only the values that would be evicted next anyway.
 * 2. Merge nearby holes, by moving the values between them.
 * 3. Clear a window of adjacent values, by moving them into other holes. For a value that fits into
 *    none, evict more values in order.
 * 4. Evict that value out of order. This is the last resort, since a block from the middle of a
 *    recent prompt makes all blocks after it useless.
 *
 * Quotas, pins and immovable values are checked before anything is evicted. The work is then done in
 * steps of one value, and the store's lock may be released between any two. Other requests can take
 * the freed memory meanwhile, so each step revalidates its state. */

#include "private.h"

typedef struct p2pkv_reclaim Reclaim;

enum {
    /* Up to 1/SLACK of the memory may be free but fragmented before values are moved. */
    SLACK = 32,
    /* The same limit while compaction has used up its allowance (`compaction_is_frequent`). */
    WIDE_SLACK = 16,
    /* Meanwhile, one tenant may lose 1/TENANT_WIDE_SLACK of its own memory. Other tenants' values
     * separate its holes, so it has to evict more before they merge. */
    TENANT_WIDE_SLACK = 8,
    /* Values are evicted out of order once 1/SLACK_MAX of the memory is free but unusable. */
    SLACK_MAX = 4,
    /* A put evicts up to this many times its size before it moves values. */
    EVICTED_BEFORE_MOVING = 16,
    /* A put evicts up to this many times its size in order. */
    EVICTED_MAX = 64,
    /* A put gives up after this many compactions have ended without a large enough hole. */
    RESTARTS_MAX = 32,
    /* A step counts as this many bytes of `work`, in addition to the bytes that it copies. */
    STEP_WORK = 2 << 10,
    /* A search for values to move counts as 1/SEARCH_PARTS of the size of the put. */
    SEARCH_PARTS = 16
};

/* Returns how much memory or metadata a tenant's evictable objects have, but at most `enough`. */
static uint64_t evictable_in(const Store *store, const struct account *account,
                             enum resource resource, uint64_t enough) {
    uint64_t found = 0;
    for (enum ring ring = 0; ring < RINGS; ring++)
        for (uint32_t id = account->rings[ring].first; id && found < enough;
             id = store->records[id].links[QUEUE][AFTER])
            found += store->records[id].refcount ? 0 : cost_of(store, id, resource);
    return min(found, enough);
}

/* -- freeing capacity in the index */

/* Returns true if the objects that a put may evict have at least `bytes` of metadata. */
static bool metadata_may_go(const Store *store, const struct claim *claim, uint64_t bytes) {
    for (uint32_t slot = 0; slot < store->slots && bytes; slot++) {
        const struct account *account = &store->accounts[slot];
        uint64_t allowed = share_to_give(store, claim, account, METADATA);
        bytes -= evictable_in(store, account, METADATA, min(bytes, allowed));
    }
    return !bytes;
}

/* Returns how many bytes of metadata must be freed before a put's key fits into the index. */
static uint64_t metadata_lacking(Store *store, const struct claim *claim) {
    uint64_t most = store->options.metadata_bytes - claim->bytes[METADATA];
    uint64_t used = store->metrics.metadata_bytes;
    return used > most ? used - most
                       : !table_has_capacity(store, claim->bytes[METADATA] - P2PKV_METADATA);
}

bool key_may_fit(Store *store, const struct claim *claim, uint64_t now) {
    uint64_t lacking = metadata_lacking(store, claim);
    while (lacking && expire_one(store, now))
        lacking = metadata_lacking(store, claim);
    return !lacking || metadata_may_go(store, claim, lacking);
}

bool evict_for_key(Store *store, const struct claim *claim, uint64_t now) {
    while (metadata_lacking(store, claim)) {
        if (!key_may_fit(store, claim, now))
            return false;
        if (metadata_lacking(store, claim))
            object_lose(store, next_victim(store, claim, METADATA, true, now), P2PKV_EVICTED);
    }
    return true;
}

/* -- keeping a tenant within its maximum share */

/* Returns the level to which eviction must reduce a tenant's usage before its put is added. If the
 * tenant already exceeds its maximum share, only the put's own size is evicted, so that no single
 * put has to evict the whole excess. */
static uint64_t usage_allowed(const struct claim *claim, enum resource resource) {
    uint64_t used = claim->account->used[resource], most = claim->account->most[resource];
    return (used > most ? used : most) - claim->bytes[resource];
}

bool share_may_fit(const Store *store, const struct claim *claim) {
    const struct account *account = claim->account;
    if (account->shares.most_ppm >= MILLION)
        return true;
    for (enum resource resource = 0; resource < RESOURCES; resource++) {
        if (claim->bytes[resource] > account->most[resource])
            return false;
        uint64_t used = account->used[resource];
        uint64_t lacking = used - min(used, usage_allowed(claim, resource));
        if (evictable_in(store, account, resource, lacking) < lacking)
            return false;
    }
    return true;
}

static bool begin_share(const Store *store, const struct claim *claim, Reclaim *state) {
    if (claim->account->shares.most_ppm < MILLION) {
        state->memory_allowed = usage_allowed(claim, MEMORY);
        state->metadata_allowed = usage_allowed(claim, METADATA);
    } else {
        state->memory_allowed = state->metadata_allowed = NO_LIMIT;
    }
    return share_may_fit(store, claim);
}

static bool exceeds_share(const struct claim *claim, const Reclaim *state) {
    return claim->account->used[MEMORY] > state->memory_allowed ||
           claim->account->used[METADATA] > state->metadata_allowed;
}

static bool evicts_any(const Reclaim *state) {
    return state->victims == P2PKV_EVICT_ANY;
}

/* Evicts a victim of the eviction order. Returns false if there is none, or if it must stay. */
static bool evict(Store *store, uint32_t victim, Reclaim *state) {
    if (!victim || state->victims == P2PKV_EVICT_NONE ||
        (state->victims == P2PKV_EVICT_OLD && is_young(store, victim)))
        return false;
    object_prefetch_next(store, victim, QUEUE);
    state->evicted_bytes += length_of(store, victim);
    object_lose(store, victim, P2PKV_EVICTED);
    return true;
}

static bool shrink_share(Store *store, const struct claim *claim, Reclaim *state, uint64_t now) {
    return expire_one(store, now) ||
           evict(store, victim_in(store, claim->account, evicts_any(state), now), state);
}

bool evict_for_share(Store *store, const struct claim *claim, bool only_old, uint64_t now) {
    Reclaim state = {only_old ? P2PKV_EVICT_OLD : P2PKV_EVICT_ANY};
    bool may_fit = begin_share(store, claim, &state);
    while (may_fit && exceeds_share(claim, &state))
        may_fit = shrink_share(store, claim, &state, now);
    return may_fit;
}

/* -- whether a hole can be made */

/* Returns how many bytes of unevictable values a put may move aside. If a tenant is guaranteed 1/n
 * of the memory, there are on average n - 1 bytes of other tenants for each of its own. */
static uint64_t pinned_budget(const Store *store, const struct claim *claim) {
    uint64_t length = claim->bytes[MEMORY], least = claim->account->least[MEMORY];
    uint64_t usual = move_budget(length, DEAR);
    if (!store->has_tenants || length > least)
        return usual;
    return usual + 2 * (store->usable / least) * length;
}

static bool is_too_long(const Store *store, const struct claim *claim) {
    uint64_t length = claim->bytes[MEMORY];
    return length > shares_obtainable(store, claim) ||
           (store->too_long && length >= store->too_long &&
            pinned_budget(store, claim) == move_budget(length, DEAR));
}

static bool has_window(const Store *store, const struct claim *claim, enum obstacle worst,
                       Slots spared) {
    return window_for(store, claim->bytes[MEMORY], worst, spared, pinned_budget(store, claim));
}

static bool hole_is_possible(Store *store, const struct claim *claim) {
    uint64_t length = claim->bytes[MEMORY];
    uint32_t oldest = oldest_in(store, share_donor(store, claim, MEMORY, 0));
    if (oldest && !store->records[oldest].refcount && length_of(store, oldest) >= length)
        return true;
    if (is_too_long(store, claim))
        return false;
    if (has_window(store, claim, SOFT, shares_spared(store, claim)))
        return true;
    if (!has_window(store, claim, BUSY, 0))
        /* The length that cannot be freed is remembered, so that the next put need not search the
         * whole arena. */
        store->too_long = length;
    return false;
}

bool has_space_soon(const Store *store, const struct claim *claim, bool was_interrupted) {
    /* If the node has less memory than it has advertised, the clients' own reservations may be what
     * blocks the put, so they count as a temporary obstacle. */
    bool lacks_memory = store->usable < store->options.arena_bytes;
    bool all_pass = lacks_memory || store->tier.refcount || store->held_by_moves || was_interrupted;
    return store->growing ||
           (!is_too_long(store, claim) &&
            has_window(store, claim, all_pass ? BUSY : IN_FLIGHT, shares_spared(store, claim)));
}

/* -- making a hole */

static bool is_roomy(const Store *store, uint64_t length) {
    return store->metrics.free_bytes >= length + store->usable / WIDE_SLACK;
}

bool may_fit_into_free(Store *store, const struct claim *claim) {
    uint64_t length = claim->bytes[MEMORY];
    return !metadata_lacking(store, claim) &&
           (store->growing || is_roomy(store, length) || hole_for(store, length, 0));
}

/* Evicts the next value in order, unless the put has evicted `times` its size already, or the free
 * memory exceeds its size by 1/`slack` of the node. That could be all that a small tenant has, so
 * the tenant's loss is also limited to a fraction of its own memory. */
static bool evict_in_order(Store *store, const struct claim *claim, Reclaim *state, uint64_t times,
                           uint64_t slack, uint64_t now) {
    uint64_t length = claim->bytes[MEMORY], free_bytes = store->metrics.free_bytes;
    if (state->evicted_bytes >= times * length)
        return false;
    if (free_bytes < length)
        return evict(store, next_victim(store, claim, MEMORY, evicts_any(state), now), state);
    const struct account *donor = share_donor(store, claim, MEMORY, 0);
    uint64_t tenant_slack = slack == WIDE_SLACK && store->has_tenants ? TENANT_WIDE_SLACK : slack;
    uint64_t loss_max = length + memory_in(donor) / tenant_slack;
    return free_bytes < length + store->usable / slack && state->evicted_bytes < loss_max &&
           beyond(donor->least[MEMORY], donor->used[MEMORY]) < loss_max &&
           evict(store, next_victim(store, claim, MEMORY, false, now), state);
}

static uint32_t evict_out_of_order(Store *store, uint32_t id, Reclaim *state) {
    bool is_due = store->records[id].redundant || id == oldest_in(store, account_of(store, id));
    store->counters.out_of_order_evictions += !is_due;
    state->evicted_bytes += length_of(store, id);
    return object_lose(store, id, P2PKV_EVICTED);
}

/* Chooses a window with no obstacle above `worst`, and the tenants whose values in it must not be
 * evicted. If another tenant is next in line for eviction, it first tries to spare the put's own
 * tenant as well. */
static uint32_t window_up_to(Store *store, const struct claim *claim, Reclaim *state,
                             enum obstacle worst, uint64_t budget) {
    uint64_t length = claim->bytes[MEMORY];
    Slots others = shares_spared(store, claim);
    uint32_t first = 0;
    state->spared = others | slot_bit(store, claim->account);
    if (share_donor(store, claim, MEMORY, 0) != claim->account)
        first = window_for(store, length, worst, state->spared, move_budget(length, DEAR));
    return first ? first : window_for(store, length, worst, state->spared = others, budget);
}

/* Returns the extent at which compaction starts, or 0, and sets `state->clears` for a window. */
static uint32_t choose_start(Store *store, const struct claim *claim, Reclaim *state) {
    uint64_t length = claim->bytes[MEMORY], budget = move_budget(length, DEAR);
    /* Without eviction, compaction is the only remedy, so it may move more. */
    if (state->victims == P2PKV_EVICT_NONE && is_roomy(store, length))
        budget = DEAR * length + MOVED_MAX;
    uint32_t first = holes_near(store, length, budget, state->victims == P2PKV_EVICT_NONE);
    state->clears = false;
    if (first || !evicts_any(state))
        return first;
    /* A failing search scans the whole arena, so one search rules out all of those below. */
    uint32_t any = window_for(store, length, SOFT, 0, UINT64_MAX);
    if (!any)
        return 0;
    bool spares_soft_pins = oldest_in(store, share_donor(store, claim, MEMORY, 0));
    if (spares_soft_pins)
        first = window_up_to(store, claim, state, PLAIN, pinned_budget(store, claim));
    if (!first && (first = holes_near(store, length, budget, true)))
        return first;
    state->clears = true;
    /* Eviction may have brought a tenant down to its guarantee, so that more values have to move
     * than was foreseen. A put that has evicted values does not give up for that. */
    budget = state->evicted_bytes ? UINT64_MAX : pinned_budget(store, claim);
    for (enum obstacle worst = spares_soft_pins ? LARGE : SOFT; !first && worst <= SOFT; worst++)
        first = window_up_to(store, claim, state, worst, budget);
    /* As a last attempt, other tenants' values may fit into the holes outside a window. */
    return first || !state->evicted_bytes ? first : any;
}

/* Points the cursor at the extent `id` or, if that is a hole, at the value behind it. */
static void set_cursor(const Store *store, Reclaim *state, uint32_t id) {
    state->hole_bytes = free_length(store, id);
    state->cursor = ref_of(store, state->hole_bytes ? beside(store, id, AFTER) : id);
    state->compacts = id;
}

/* Enlarges the hole before the cursor by one value. Returns false if that is no longer possible. */
static bool grow_hole(Store *store, const struct claim *claim, Reclaim *state, uint64_t now) {
    uint32_t id = id_of(store, state->cursor, FREE, COMMITTED);
    id = free_length(store, id) ? beside(store, id, AFTER) : id;
    uint32_t before = beside(store, id, BEFORE), hole = free_length(store, before) ? before : 0;
    if (!may_move(store, id) || free_length(store, hole) < state->hole_bytes / 2)
        return false;
    uint32_t grown = value_evacuate(store, id, hole);
    if (grown) {
        set_cursor(store, state, grown);
    } else if (!state->clears || is_spared(store, id, state->spared) ||
               !share_to_give(store, claim, account_of(store, id), MEMORY)) {
        if (!hole)
            return false;
        set_cursor(store, state, value_slide(store, id, hole));
    } else {
        state->cursor = ref_of(store, id);
        if (!evict_in_order(store, claim, state, EVICTED_MAX, SLACK_MAX, now))
            set_cursor(store, state, evict_out_of_order(store, id, state));
    }
    return true;
}

/* Evicts a value, or starts a compaction. Returns false if neither is possible. */
static bool seek_hole(Store *store, const struct claim *claim, Reclaim *state, uint64_t now) {
    uint64_t length = claim->bytes[MEMORY], free_bytes = store->metrics.free_bytes;
    uint64_t slack = compaction_is_frequent(store) ? WIDE_SLACK : SLACK;
    /* A reservation only saves a round trip, which is worth neither more moves nor more slack. */
    if (slack == WIDE_SLACK && state->victims == P2PKV_EVICT_OLD)
        return evict_in_order(store, claim, state, EVICTED_BEFORE_MOVING, SLACK, now);
    if (state->evicted_bytes && free_bytes >= state->searched_at + length) {
        state->searched_at = free_bytes, state->clears = false;
        set_cursor(store, state, holes_near(store, length, move_budget(length, CHEAP), false));
    } else if (evict_in_order(store, claim, state, EVICTED_BEFORE_MOVING, slack, now)) {
        return true;
    } else {
        set_cursor(store, state, choose_start(store, claim, state));
        if (!state->compacts)
            return false;
    }
    store->work += length / SEARCH_PARTS;
    return true;
}

static bool step(Store *store, const struct claim *claim, Reclaim *state, uint64_t now) {
    store->work += STEP_WORK;
    if (exceeds_share(claim, state))
        return shrink_share(store, claim, state, now);
    if (state->compacts) {
        /* Replace the free memory that other puts have taken during a pause. */
        if (store->metrics.free_bytes < claim->bytes[MEMORY] &&
            evict_in_order(store, claim, state, EVICTED_MAX, SLACK, now))
            return true;
        state->compacts = grow_hole(store, claim, state, now);
        return state->compacts || ++state->restarts < RESTARTS_MAX;
    }
    return expire_one(store, now) || (!store->growing && seek_hole(store, claim, state, now));
}

/* Checks that the put can succeed, once expired values are gone. Returns false if it cannot. */
static bool begin(Store *store, const struct claim *claim, Reclaim *state, bool has_hole,
                  uint64_t now) {
    if (!has_hole && expire_one(store, now)) {
        store->work += STEP_WORK;
        return true;
    }
    return state->begun = begin_share(store, claim, state) &&
                          (has_hole || store->growing || hole_is_possible(store, claim));
}

/* Returns true if other requests keep undoing the put's work, so that it must not pause any more. */
static bool starves(const struct claim *claim, const Reclaim *state) {
    return state->restarts >= RESTARTS_MAX / 2 ||
           (exceeds_share(claim, state) &&
            state->evicted_bytes / EVICTED_BEFORE_MOVING > claim->bytes[MEMORY]);
}

/* Evicts a value if the put would otherwise take memory that a larger, paused put has freed. */
static bool evict_for_paused(Store *store, const struct claim *claim, Reclaim *state, uint64_t now) {
    uint64_t length = claim->bytes[MEMORY];
    if (store->set_aside <= length || store->metrics.free_bytes >= store->set_aside + length ||
        state->evicted_bytes >= length)
        return false;
    store->work += STEP_WORK;
    return evict(store, next_victim(store, claim, MEMORY, false, now), state);
}

static bool run_steps(Store *store, const struct claim *claim, Reclaim *state, uint64_t work_max,
                      uint32_t *hole, uint64_t now) {
    for (*hole = 0;;) {
        uint32_t found = hole_for(store, claim->bytes[MEMORY], 0);
        if (!state->begun && !begin(store, claim, state, found, now))
            return true;
        bool fits = found && !exceeds_share(claim, state);
        if (fits && !evict_for_paused(store, claim, state, now)) {
            *hole = found;
            return true;
        }
        if (store->work >= work_max && !starves(claim, state))
            return false;
        if (!fits && state->begun && !step(store, claim, state, now))
            return true;
    }
}

bool reclaim(Store *store, const struct claim *claim, Reclaim *state, uint64_t work_max,
             uint32_t *hole, uint64_t now) {
    bool is_done = run_steps(store, claim, state, work_max, hole, now);
    if (store->set_aside <= claim->bytes[MEMORY])
        store->set_aside = is_done || !evicts_any(state) ? 0 : claim->bytes[MEMORY];
    return is_done;
}

/* -- placing a value in its hole */

uint32_t hole_take(Store *store, uint32_t hole, uint64_t length, enum state state) {
    uint32_t before = beside(store, hole, BEFORE), after = beside(store, hole, AFTER);
    bool has_choice = length < length_of(store, hole) && before && after;
    if (has_choice && eviction_rank(store, before) > eviction_rank(store, after))
        return extent_cut_end(store, hole, length, state);
    return extent_cut(store, hole, length, state);
}

/* -- why a put gets no memory */

uint32_t p2pkv_obstacles(Store *store, uint32_t slot, uint64_t size, size_t key_length,
                         uint64_t now) {
    uint64_t length = p2pkv_extent_bytes(min(size, store->options.arena_bytes));
    const struct claim claim = {account_in(store, slot), {length, P2PKV_METADATA + key_length}};
    if (!share_may_fit(store, &claim))
        return P2PKV_OBSTACLE_GREATEST_SHARE;
    if (!key_may_fit(store, &claim, now))
        return store->has_tenants ? P2PKV_OBSTACLE_GUARANTEES : P2PKV_OBSTACLE_FULL_INDEX;
    if (length > memory_of(store))
        return P2PKV_OBSTACLE_SMALL_MEMORY;
    if (store->growing)
        return 0;
    if (length > store->usable - store->metrics.hard_pinned_bytes)
        return P2PKV_OBSTACLE_PINNED_BYTES;
    if (length > shares_obtainable(store, &claim))
        return P2PKV_OBSTACLE_GUARANTEES;
    Slots spared = shares_spared(store, &claim);
    uint64_t budget = pinned_budget(store, &claim);
    for (enum obstacle worst = SOFT; worst <= BUSY; worst++) {
        uint32_t first = window_for(store, length, worst, spared, budget);
        if (first)
            return window_obstacles(store, first, length, spared);
    }
    return spared && window_for(store, length, BUSY, 0, budget) ? P2PKV_OBSTACLE_GUARANTEES
                                                                : P2PKV_OBSTACLE_SCATTERED_PINS;
}
