/* Adds the values in memory to the totals of totals_api.h. It goes through the index by id, which
 * needs no sorting and reads memory in order. */

#include "private.h"
#include "totals_api.h"

/* One call looks at this many ids, which takes about a millisecond. */
enum { IDS_MAX = 4096 };

static void add_value(const Store *store, struct p2pkv_totals *totals, uint32_t id, uint64_t now) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    struct p2pkv_group *group = p2pkv_group_of(totals, key.bytes, key.length);
    if (group == NULL)
        return;
    /* A key that is on disk is counted there. Hot copies are in no open bucket. */
    struct p2pkv_block block;
    group->keys += is_open(store, key.bucket) && totals->is_primary[key.bucket] &&
                   !tier_peek(store, &key, &block, now);
    group->memory_bytes += length_of(store, id);
    group->pinned_bytes += store->records[id].flags & HARD ? length_of(store, id) : 0;
}

uint64_t p2pkv_sum(Store *store, struct p2pkv_totals *totals, uint64_t id, uint64_t now) {
    for (uint64_t steps = 1; id < store->numbers.used; id++, steps++) {
        if (steps > IDS_MAX || totals->count == P2PKV_GROUPS_MAX)
            return id;
        const struct record *record = &store->records[id];
        if (record->state == COMMITTED && !(record->flags & DORMANT) &&
            !has_expired(store, (uint32_t)id, now))
            add_value(store, totals, (uint32_t)id, now);
        if (steps % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
    return 0;
}
