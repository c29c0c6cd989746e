/* Expires soft pins that have a time limit. Each replica uses its own clock. Slightly late expiry
 * is harmless, so a periodic sweep is used instead of a heap. The same sweep restores hard pins
 * that had to be softened. */

#include "private.h"

/* One sweep looks at no more than this many entries of the index. */
enum { SWEPT_MAX = 1 << 16 };

uint32_t soft_pin_end_after(uint32_t seconds, uint64_t now) {
    if (seconds == 0 || seconds == SOFTENED)
        return seconds;
    return (uint32_t)min(now / SECOND + seconds, SOFTENED - 1);
}

uint32_t soft_pin_end(const Store *store, uint32_t id) {
    return store->soft_pins.count ? store->soft_pins.ends[id] : 0;
}

uint32_t soft_pin_seconds(const Store *store, uint32_t id, uint64_t now) {
    uint32_t end = soft_pin_end(store, id);
    if (end == SOFTENED)
        return SOFTENED;
    return end > now / SECOND ? (uint32_t)(end - now / SECOND) : end != 0;
}

void soft_pin_set_end(Store *store, uint32_t id, uint32_t end) {
    uint32_t old = soft_pin_end(store, id);
    if (!(store->records[id].flags & P2PKV_SOFT_PIN))
        end = 0;
    if (end != old) {
        store->soft_pins.count += (end != 0) - (old != 0);
        store->soft_pins.softened += (end == SOFTENED) - (old == SOFTENED);
        store->soft_pins.ends[id] = end;
    }
}

static void restore_hard_pin(Store *store, uint32_t id) {
    const struct record *record = &store->records[id];
    struct claim claim = claim_of(store, id);
    if (record->state == COMMITTED && !(record->flags & DORMANT) &&
        (record->flags & HARD || limit_allows(store, &claim, false)))
        object_set_pins(store, id, P2PKV_HARD_PIN, P2PKV_SOFT_PIN);
}

void soft_pins_sweep(Store *store, uint64_t steps, uint64_t now) {
    struct soft_pins *pins = &store->soft_pins;
    for (uint64_t left = min(SWEPT_MAX, store->numbers.used); left && steps && pins->count; left--) {
        uint32_t id = pins->swept = pins->swept + 1 < store->numbers.used ? pins->swept + 1 : 0;
        if (pins->ends[id] == SOFTENED)
            restore_hard_pin(store, id);
        else if (pins->ends[id] && pins->ends[id] < now / SECOND)
            p2pkv_repin(store, ref_of(store, id), 0, P2PKV_SOFT_PIN);
        else
            continue;
        if (--steps % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
}
