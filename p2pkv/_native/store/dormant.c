/* A *dormant* value is in memory but is not served, because its key may have changed on another
 * node, for example during a warm restart. store/recovery.py decides when it is served again.
 *
 * A dormant value keeps its position in the eviction order, and is evicted or moved like any other
 * value. It is indexed under a modified hash, so that lookups of its key do not find it. It is not
 * counted in its bucket, is never written to disk, and its removal is not reported. */

#include "private.h"
#include "tenant.h"

/* This bit of a dormant value's hash is flipped in the index, so that no lookup finds it. */
static const uint32_t HIDDEN = 1u << 31;

static struct p2pkv_key hidden(struct p2pkv_key key) {
    key.hash ^= (uint64_t)HIDDEN << 32;
    return key;
}

static uint32_t find_dormant(const Store *store, const struct p2pkv_key *key) {
    struct p2pkv_key other = hidden(*key);
    return table_find(store, &other);
}

p2pkv_ref p2pkv_find_dormant(const Store *store, const struct p2pkv_key *key) {
    return ref_of(store, find_dormant(store, key));
}

void dormant_enter(Store *store, uint32_t id, const struct p2pkv_key *key) {
    uint32_t older = find_dormant(store, key);
    if (older)
        dormant_remove(store, older);
    store->records[id].flags &= ~(SORTED | ADMITTED);
    object_set_dormant(store, id, true);
    store->entries[id].hash ^= HIDDEN;
    list_insert(store, &bucket_of(store, id)->dormant, ORDER, id, 0);
    store->metrics.dormant++, store->metrics.dormant_bytes += store->entries[id].size;
    table_replace(store, 0, id);
}

static void dormant_leave(Store *store, uint32_t id) {
    table_replace(store, id, 0);
    store->metrics.dormant--, store->metrics.dormant_bytes -= store->entries[id].size;
    list_remove(store, &bucket_of(store, id)->dormant, ORDER, id);
    store->entries[id].hash ^= HIDDEN;
    object_set_dormant(store, id, false);
}

uint32_t dormant_remove(Store *store, uint32_t id) {
    dormant_leave(store, id);
    return object_discard(store, id);
}

void dormant_hide(Store *store, uint32_t id) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    table_replace(store, id, 0);
    object_leave_bucket(store, id, &key);
    dormant_enter(store, id, &key);
}

/* -- serving them again */

/* Serves a dormant value again. Returns false if the key has received another value meanwhile. */
static bool wake(Store *store, uint32_t id, const struct p2pkv_key *key) {
    struct p2pkv_block block;
    bool on_disk = tier_peek(store, key, &block, 0);
    if (table_find(store, key) || (on_disk && block.stamp != store->records[id].stamp))
        return false;
    struct claim claim = claim_of(store, id);
    if (store->records[id].flags & P2PKV_HARD_PIN && !limit_allows(store, &claim, true))
        object_soften(store, id);
    dormant_leave(store, id);
    object_enter_bucket(store, id, key);
    table_replace(store, 0, id);
    if (on_disk) {
        store->records[id].flags |= ADMITTED;
        if (block.flags != tier_flags_of(store, id))
            tier_update_pin(store, id, key);
    } else if (store->tier.disk) {
        tier_replace(store, id, key);
    }
    return true;
}

/* Sets a dormant value's pin flags and P2PKV_BATCH from `flags`. If they are unchanged, the value
 * keeps its position in the eviction order. `wake` checks a hard pin against the limit. */
static void set_pins(Store *store, uint32_t id, uint32_t flags) {
    const uint32_t pins = P2PKV_HARD_PIN | P2PKV_SOFT_PIN | P2PKV_BATCH;
    if ((store->records[id].flags ^ flags) & pins)
        object_set_pins(store, id, flags & pins, ~flags & pins);
}

static bool is_on_disk_too(const Store *store, uint32_t id, const struct p2pkv_key *key) {
    struct p2pkv_block block;
    return tier_peek(store, key, &block, 0) && block.stamp == store->records[id].stamp &&
           !block.expires_at && !store->entries[id].expires_at && !(block.flags & P2PKV_HARD_PIN);
}

static bool is_chosen(Store *store, uint32_t id, const struct p2pkv_key *key,
                      enum p2pkv_waking which) {
    if (which == P2PKV_WAKE_SPARED)
        return tombstones_spare(&bucket_of(store, id)->tombstones, key->hash,
                                store->records[id].flags,
                                p2pkv_tenant_slot(key->bytes, key->length));
    if (which == P2PKV_WAKE_ALL)
        return true;
    if (!is_on_disk_too(store, id, key))
        return false;
    /* The primary has this value only on disk and without a pin, so this node's copy loses its pins
     * too. */
    set_pins(store, id, store->records[id].flags & P2PKV_BATCH);
    return true;
}

uint64_t p2pkv_wake(Store *store, uint32_t number, enum p2pkv_waking which, uint64_t steps) {
    if (!is_open(store, number))
        return 0;
    struct list *dormant = &store->buckets[number].dormant;
    uint64_t woken = 0;
    /* Always take the list's head, and rotate values that stay dormant to the tail. A cursor would
     * be unsafe, since its value could be evicted while the lock is yielded. */
    for (uint64_t left = steps; left > 0 && dormant->first; left--) {
        uint32_t id = dormant->first;
        uint8_t bytes[P2PKV_KEY_MAX];
        struct p2pkv_key key = key_read(store, id, bytes);
        if (is_chosen(store, id, &key, which) && wake(store, id, &key)) {
            woken++;
        } else {
            list_remove(store, dormant, ORDER, id);
            list_insert(store, dormant, ORDER, id, 0);
        }
        if (left % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
    return woken;
}

bool p2pkv_confirm(Store *store, const struct p2pkv_key *key, uint64_t stamp, uint64_t expires_at,
                   uint64_t flags) {
    uint32_t id = is_open(store, key->bucket) ? find_dormant(store, key) : 0;
    if (!id || store->records[id].stamp != stamp)
        return false;
    store->entries[id].expires_at = expires_at;
    set_pins(store, id, (uint32_t)flags);
    soft_pin_set_end(store, id, soft_pin_end_after(flags >> P2PKV_SOFT_PIN_SHIFT, store->now));
    return wake(store, id, key);
}

uint64_t p2pkv_drop_dormant(Store *store, uint32_t number, uint64_t steps) {
    uint64_t count = 0;
    while (count < steps && number < store->options.buckets && store->buckets[number].dormant.first) {
        dormant_remove(store, store->buckets[number].dormant.first);
        if (++count % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
    return count;
}
