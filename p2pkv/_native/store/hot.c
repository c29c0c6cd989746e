/* Hot-key replication: stores hot copies of other nodes' values, and tracks which local keys have
 * hot copies elsewhere. See cluster/membership/hot_leases.py.
 *
 * Hot copies are stored in an extra bucket that is never open, so logs, scans, digests and the disk
 * ignore them. A hot copy's `expires_at` is the expiry of its lease. The copy is kept after that
 * time, since the lease may be renewed. */

#include "private.h"

enum {
    /* Hot copies take at most 1/HOT_MOST of the memory. */
    HOT_MOST = 4,
    /* Once a node is full and evicts anyway, hot copies may displace other values to take up to
     * 1/HOT_PARTS of the memory. */
    HOT_PARTS = 64
};

/* -- on a node that holds hot copies */

uint64_t hot_part(const Store *store) {
    return store->lost.objects[P2PKV_EVICTED] ? memory_of(store) / HOT_PARTS : 0;
}

uint64_t hot_capacity(const Store *store) {
    uint64_t used = store->hot.bytes, most = memory_of(store) / HOT_MOST, share = hot_part(store);
    uint64_t unused = free_length(store, hole_large(store)) + memory_of(store) - store->usable;
    if (store->metrics.metadata_bytes + P2PKV_METADATA + store->options.key_bytes_max >
        store->options.metadata_bytes)
        unused = 0;
    uint64_t allowed = used + unused > share ? min(used + unused, most) : share;
    return allowed - min(allowed, used);
}

p2pkv_ref p2pkv_find_hot(const Store *store, const struct p2pkv_key *key, uint64_t now) {
    struct p2pkv_key copy = *key;
    copy.bucket = (uint32_t)store->options.buckets;
    return store->hot.bytes ? p2pkv_find(store, &copy, now) : 0;
}

uint16_t hot_renew(Store *store, uint32_t id, uint64_t until) {
    _Atomic uint64_t *deadline = &p2pkv_serving_deadlines(store->index)[store->options.buckets];
    if (until > store->entries[id].expires_at) {
        struct p2pkv_chain *chain = change_begin(store, id);
        store->entries[id].expires_at = until;
        change_end(chain);
        *deadline = UINT64_MAX;
    }
    return atomic_exchange(&p2pkv_reference_bits(store->index)[id], 0);
}

/* -- as a primary */

static int compare(const void *one, const void *other) {
    uint32_t a = *(const uint32_t *)one, b = *(const uint32_t *)other;
    return (a > b) - (a < b);
}

void hot_set_leased(Store *store, uint32_t *hashes, size_t count) {
    qsort(hashes, count, sizeof *hashes, compare);
    free(store->hot.leased);
    store->hot.leased = hashes, store->hot.leased_count = count;
}

bool p2pkv_is_hot_leased(const Store *store, uint32_t hash) {
    return store->hot.leased_count &&
           bsearch(&hash, store->hot.leased, store->hot.leased_count, sizeof hash, compare);
}

bool p2pkv_has_hot_leases(const Store *store) {
    return store->hot.leased_count;
}
