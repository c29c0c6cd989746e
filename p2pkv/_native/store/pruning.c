/* Finds the buckets that a scan or a range deletion need not visit. server/requests/pruning.py says
 * how they are used. */

#include "key_paths.h"
#include "private.h"

enum {
    /* One call does about the work of sorting this many keys, which takes a few milliseconds. */
    WORK_MAX = 4096,
    SEARCH_WORK = 2 /* Searching a bucket's tree counts as this many. */
};

/* Returns true if the bucket's first unsorted key has the prefix. The bucket must then be visited
 * anyway, and a scan that sorts it at that time lists the keys while they are in the CPU's cache. */
static bool begins_with_match(const Store *store, const struct bucket *bucket,
                              const struct p2pkv_range *range) {
    uint8_t key[P2PKV_KEY_MAX];
    size_t length = p2pkv_copy_key(store, bucket->unsorted.first, key);
    return length >= range->prefix_length && !memcmp(key, range->prefix, range->prefix_length);
}

/* Sorts the buckets from `range->bucket` on, until the work of one call is done. Returns the bucket
 * after the last that it has looked at. */
static uint32_t sort_some(Store *store, const struct p2pkv_range *range, uint64_t component) {
    uint32_t number = range->bucket;
    for (uint64_t work = 0; number < store->options.buckets && work < WORK_MAX; number++) {
        const struct bucket *bucket = &store->buckets[number];
        uint64_t end = work + WORK_MAX;
        if (bucket->open && bucket->unsorted.count && begins_with_match(store, bucket, range)) {
            work += SEARCH_WORK;
            continue;
        }
        while (bucket->open && bucket->unsorted.count && work < end) {
            uint64_t steps = min(bucket->unsorted.count, STEPS_PER_YIELD);
            p2pkv_sort(store, number, steps);
            if ((work + steps) / STEPS_PER_YIELD > work / STEPS_PER_YIELD)
                p2pkv_yield(store);
            work += steps;
        }
        work += SEARCH_WORK * order_may_have(bucket, component);
    }
    return number;
}

static bool has_keys(const Store *store, const struct p2pkv_range *range, uint64_t component) {
    const struct bucket *bucket = &store->buckets[range->bucket];
    return bucket->unsorted.count ||
           (order_may_have(bucket, component) && p2pkv_next(store, range, NULL, 0));
}

/* Returns true if deleting the range would matter even without a key in it: to values that may be
 * served again, or to a copy of the bucket that is being made. */
static bool needs_deletion(const Store *store, const struct p2pkv_range *range) {
    const struct bucket *bucket = &store->buckets[range->bucket];
    return bucket->dormant.count || bucket->watched || tombstones_lack(store, range);
}

uint32_t p2pkv_prune(Store *store, struct p2pkv_range range, bool for_deletion, uint8_t *empty,
                     uint8_t *served, uint64_t now) {
    uint64_t component = order_component(range.prefix, range.prefix_length);
    uint32_t end = sort_some(store, &range, component);
    /* The lock is held from here on, so no value moves unseen between the memory and the disk. */
    uint8_t on_disk[P2PKV_BITMAP_BYTES] = {0};
    if (store->tier.disk) {
        struct p2pkv_disk_range keys = {range.prefix, NULL, (uint32_t)range.prefix_length, 0};
        p2pkv_disk_mark_buckets(store->tier.disk, &keys, on_disk);
    }
    for (; range.bucket < end; range.bucket++) {
        uint32_t at = range.bucket / 8, bit = 1u << range.bucket % 8;
        if (!is_readable(store, range.bucket) || on_disk[at] & bit ||
            has_keys(store, &range, component) || (for_deletion && needs_deletion(store, &range)))
            continue;
        empty[at] |= bit;
        served[at] |= now < p2pkv_serving_deadlines(store->index)[range.bucket] ? bit : 0;
    }
    return end;
}
