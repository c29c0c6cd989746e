/* Records which keys were deleted, replaced or given an expiry since a bucket was reset. The node
 * that held the bucket before needs this when it returns; see store/recovery.py.
 *
 * The tombstones are a Bloom filter (B. Bloom, "Space/time trade-offs in hash coding with allowable
 * errors", CACM 1970). So they take the same memory however many there are, and a false positive
 * only drops a value that could have been served. A tenant's `delete_range` leaves one tombstone
 * for all keys of its slot. */

#include "private.h"
#include "tenant.h"

enum { BITS = 8 * P2PKV_TOMBSTONE_BYTES, BITS_PER_KEY = 2 };

/* Returns one of a key's bits in the Bloom filter of tombstones. It ignores the hash's low bits,
 * which have chosen the bucket and so are the same for all its keys. */
static uint32_t bit_of(uint64_t hash, int which) {
    return (uint32_t)(hash >> (32 + 16 * which)) % BITS;
}

void tombstones_forget(Store *store, uint32_t number) {
    free(store->buckets[number].tombstones.bits);
    store->buckets[number].tombstones = (struct tombstones){0};
}

static bool has_bits(Store *store, uint32_t number) {
    struct tombstones *tombstones = &store->buckets[number].tombstones;
    if (tombstones->bits == NULL && (tombstones->bits = calloc(1, P2PKV_TOMBSTONE_BYTES)) == NULL)
        tombstones_forget(store, number);
    return tombstones->bits != NULL;
}

void p2pkv_set_tombstones(Store *store, uint32_t number, uint64_t since, const uint8_t *bits) {
    if (!is_open(store, number))
        return;
    tombstones_forget(store, number);
    store->buckets[number].tombstones.since = since;
    if (bits != NULL && has_bits(store, number))
        memcpy(store->buckets[number].tombstones.bits, bits, P2PKV_TOMBSTONE_BYTES);
}

void p2pkv_add_tombstone(Store *store, const struct p2pkv_key *key) {
    if (!is_open(store, key->bucket) || !store->buckets[key->bucket].tombstones.since ||
        MUTANT(notombstone) || !has_bits(store, key->bucket))
        return;
    for (int which = 0; which < BITS_PER_KEY; which++) {
        uint32_t bit = bit_of(key->hash, which);
        store->buckets[key->bucket].tombstones.bits[bit / 8] |= (uint8_t)(1 << bit % 8);
    }
}

static uint64_t hash_of_slot(uint32_t tenant) {
    return tenant * UINT64_C(0x9e3779b97f4a7c15);
}

void p2pkv_add_range_tombstone(Store *store, const struct p2pkv_range *range) {
    uint32_t tenant = p2pkv_tenant_slot(range->prefix, range->prefix_length);
    if (tenant)
        p2pkv_add_tombstone(
            store, &(struct p2pkv_key){.bucket = range->bucket, .hash = hash_of_slot(tenant)});
    else
        p2pkv_set_tombstones(store, range->bucket, 0, NULL);
}

static bool covers(const struct tombstones *tombstones, uint64_t hash) {
    bool covered = tombstones->bits != NULL;
    for (int which = 0; which < BITS_PER_KEY && covered; which++)
        covered = tombstones->bits[bit_of(hash, which) / 8] >> bit_of(hash, which) % 8 & 1;
    return covered;
}

bool tombstones_lack(const Store *store, const struct p2pkv_range *range) {
    const struct tombstones *tombstones = &store->buckets[range->bucket].tombstones;
    if (!tombstones->since)
        return false;
    uint32_t tenant = p2pkv_tenant_slot(range->prefix, range->prefix_length);
    return !tenant || !covers(tombstones, hash_of_slot(tenant));
}

bool tombstones_spare(const void *of_bucket, uint64_t hash, uint32_t flags, uint32_t tenant) {
    const struct tombstones *tombstones = of_bucket;
    return tombstones->since && flags & P2PKV_WRITE_ONCE && !covers(tombstones, hash) &&
           !(tenant && covers(tombstones, hash_of_slot(tenant)));
}
