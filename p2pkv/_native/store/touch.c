/* A *touch* lets an engine update the recency of its blocks. See `Touch` in
 * protocol/wire/client_messages.py.
 *
 * A reference bit only delays a value's eviction until the next round, and a put orders only the
 * values of its own batch. A touch instead moves all blocks of a prompt to the most recently used
 * end of an eviction ring, so that each block is evicted before its predecessor. The prompt's
 * blocks then share one recency, and are evicted tail first. This takes constant time per block,
 * and adds no work to eviction.
 *
 * Touches also implement the node's side of exclusive caching. A *redundant* block is one that its
 * engine still caches, and will write back before evicting it. Redundant blocks have their own
 * ring, which is emptied before the main ring. A block is not redundant once a second engine has
 * touched it, since that engine cannot load it from the first. That ends when an engine *takes* the
 * block, which it does after it has told the others where to recall it from. */

#include "private.h"

/* The `engine` field of a value's header is set to SEVERAL once several engines have touched it,
 * and to SHARED once one of them has said that it cannot recall the value. */
static const uint64_t SEVERAL = UINT64_MAX - 1, SHARED = UINT64_MAX;

void object_set_redundant(Store *store, uint32_t id, bool redundant, uint32_t before) {
    object_leave_ring(store, id);
    store->records[id].redundant = redundant, store->records[id].redundant_when_written = false;
    object_enter_ring(store, id, before);
}

/* Notes who has touched a value. Returns true if no other engine needs it. */
static bool is_only_engine(Store *store, uint32_t id, const struct p2pkv_touches *touches) {
    uint64_t *engine = &header_of(store, id)->engine;
    if (touches->how == P2PKV_TOUCH_SHARED || *engine == SHARED)
        *engine = SHARED;
    else if (!*engine || touches->how == P2PKV_TOUCH_TAKEN)
        *engine = touches->engine;
    else if (*engine != touches->engine)
        *engine = SEVERAL;
    return *engine == touches->engine;
}

static void move(Store *store, struct p2pkv_touches *touches, uint32_t id) {
    struct record *record = &store->records[id];
    if (touches->how == P2PKV_TOUCH_WRITTEN_BACK && !header_of(store, id)->engine)
        curve_note(store, id, USE_NO_MISS);
    bool is_cached = touches->how == P2PKV_TOUCH_REDUNDANT || touches->how == P2PKV_TOUCH_TAKEN;
    bool may_go = is_only_engine(store, id, touches) && is_cached;
    /* Clear the reference bit, since the move below already gives credit for past reads. A read
     * still qualifies the value for the disk. */
    if (!is_awaited(store, id) && clear_reference_bit(store, id) && !tier_is_fresh(store, id))
        tier_admit(store, id);
    /* Any other unwritten block reaches the disk with its write-back. */
    bool waits = may_go && record->taken;
    bool redundant = may_go && !waits;
    uint32_t before = id_of(store, touches->last[redundant], COMMITTED, COMMITTED);
    if (before == id)
        return;
    if (!may_go && record->quarter != account_of(store, id)->quarter % 32)
        uses_note_touched(store, id);
    object_set_redundant(store, id, redundant, before);
    record->redundant_when_written = waits;
    refresh_age(store, id);
    touches->last[redundant] = ref_of(store, id);
    /* A block that its engine still caches leaves the simulated LRU stack. The miss-ratio curve
     * thus measures a block's age from the time when its engine evicted it. */
    curve_note(store, id, may_go ? USE_END : USE_MEMORY);
}

enum p2pkv_touched p2pkv_touch_key(Store *store, struct p2pkv_touches *touches,
                                   const struct p2pkv_key *key, uint64_t now) {
    uint32_t id = (uint32_t)p2pkv_find(store, key, now);
    if (!id)
        return p2pkv_is_on_disk(store, key, NULL, now) ? P2PKV_FOUND_ON_DISK : P2PKV_NOT_FOUND;
    enum ring ring = ring_of(store, id);
    if (ring != MAIN_RING && ring != REDUNDANT_RING)
        return P2PKV_FOUND;
    if (touches->how != P2PKV_TOUCH_BEFORE)
        move(store, touches, id);
    else if (!p2pkv_was_read(store, ref_of(store, id)))
        /* Position the following blocks relative to this value only if it is unread. Otherwise the
         * eviction scan would move it to the ring's tail, away from those blocks. */
        touches->last[ring == REDUNDANT_RING] = ref_of(store, id);
    return P2PKV_FOUND;
}
