/* Keeps a bucket's keys sorted, for scans and range operations.
 *
 * Sorting is lazy: a put only appends to the bucket's `unsorted` list. An operation that needs
 * sorted keys first moves them into the bucket's tree, so a cache that is never scanned pays
 * nothing. The tree is a treap (R. Seidel, C. Aragon, "Randomized search trees", 1996) whose
 * priorities are the keys' hashes. */

#include "key_paths.h"
#include "native.h"
#include "private.h"

/* One walk through a range of keys sorts at most this many of the unsorted keys that it passes. */
enum { SORTED_IN_PASSING = 256 };
/* One chunk of a range deletion sorts at most this many keys that are outside the range. */
enum { SORTED_PER_CHUNK = 4096 };

static uint32_t *child(const Store *store, uint32_t id, int side) {
    return &store->records[id].links[ORDER][side];
}

static int compare(const Store *store, const uint8_t *key, size_t length, uint32_t id) {
    return p2pkv_key_compare(store->index, key, length, &store->entries[id]);
}

static bool outranks(const Store *store, uint32_t one, uint32_t other) {
    return store->entries[one].hash > store->entries[other].hash;
}

uint64_t order_component(const uint8_t *key, size_t length) {
    size_t end = p2pkv_first_component(key, length);
    return end ? p2pkv_hash(key, end) | 1 : 0;
}

static size_t counter_of(const struct bucket *bucket, uint64_t component, int which) {
    return (component >> (16 + 16 * which)) % sizeof bucket->components;
}

/* A counter that has reached its maximum stays there, until the tree is empty. */
static void count_component(struct bucket *bucket, const uint8_t *key, size_t length, int sign) {
    uint64_t component = order_component(key, length);
    for (int which = 0; component && which < 2; which++) {
        uint8_t *counter = &bucket->components[counter_of(bucket, component, which)];
        *counter += *counter < UINT8_MAX ? sign : 0;
    }
}

bool order_may_have(const struct bucket *bucket, uint64_t component) {
    return bucket->tree && (!component || (bucket->components[counter_of(bucket, component, 0)] &&
                                           bucket->components[counter_of(bucket, component, 1)]));
}

void listing_begin(struct bucket *bucket) {
    bucket->listing.next = bucket->unsorted.first, bucket->listing.last = bucket->unsorted.last;
    bucket->listing.is_lost = false;
}

uint32_t listing_next(const Store *store, struct bucket *bucket) {
    uint32_t id = bucket->listing.next;
    if (id == bucket->listing.last)
        bucket->listing.next = bucket->listing.last = 0;
    else
        bucket->listing.next = *child(store, id, AFTER);
    return id;
}

static void unsorted_remove(Store *store, struct bucket *bucket, uint32_t id) {
    if (id == bucket->listing.next)
        listing_next(store, bucket);
    else if (id == bucket->listing.last)
        bucket->listing.last = *child(store, id, BEFORE);
    list_remove(store, &bucket->unsorted, ORDER, id);
}

static void sort_one(Store *store, struct bucket *bucket, uint32_t id) {
    uint8_t key[P2PKV_KEY_MAX];
    size_t length = p2pkv_copy_key(store, id, key);
    __builtin_prefetch(&store->entries[*child(store, id, AFTER)]); /* The next unsorted key. */
    unsorted_remove(store, bucket, id);
    store->records[id].flags |= SORTED;
    if (!bucket->tree)
        memset(bucket->components, 0, sizeof bucket->components);
    count_component(bucket, key, length, 1);

    uint32_t *link = &bucket->tree;
    while (outranks(store, *link, id))
        link = child(store, *link, compare(store, key, length, *link) > 0);

    /* The subtree whose place the new key takes is split into that key's two children. */
    uint32_t rest = *link, *ends[2] = {child(store, id, BEFORE), child(store, id, AFTER)};
    for (*link = id; rest;) {
        int side = compare(store, key, length, rest) < 0;
        *ends[side] = rest;
        ends[side] = child(store, rest, !side);
        rest = *ends[side];
    }
    *ends[BEFORE] = *ends[AFTER] = 0;
}

void order_remove(Store *store, uint32_t id, const struct p2pkv_key *key) {
    struct bucket *bucket = bucket_of(store, id);
    if (!(store->records[id].flags & SORTED)) {
        unsorted_remove(store, bucket, id);
        return;
    }
    count_component(bucket, key->bytes, key->length, -1);
    uint32_t *link = &bucket->tree;
    while (*link != id)
        link = child(store, *link, compare(store, key->bytes, key->length, *link) > 0);

    /* The removed key's two subtrees are merged in its place. */
    uint32_t tops[2] = {*child(store, id, BEFORE), *child(store, id, AFTER)};
    while (tops[BEFORE] && tops[AFTER]) {
        int side = outranks(store, tops[AFTER], tops[BEFORE]);
        *link = tops[side];
        link = child(store, tops[side], !side);
        tops[side] = *link;
    }
    *link = tops[BEFORE] ? tops[BEFORE] : tops[AFTER];
}

/* Chooses the lowest key of the tree. It has no left child, so removing it merges no subtrees, and
 * the path to it stays in the CPU cache. Removing the root instead would cause a cache miss at each
 * level of the tree. */
uint32_t order_cheapest(const Store *store, const struct bucket *bucket) {
    uint32_t lowest = bucket->unsorted.first;
    for (uint32_t id = bucket->tree; id; id = *child(store, id, BEFORE))
        lowest = id;
    return lowest;
}

bool p2pkv_sort(Store *store, uint32_t number, uint64_t steps) {
    struct bucket *bucket = &store->buckets[number];
    for (; bucket->unsorted.first && steps > 0; steps--)
        sort_one(store, bucket, bucket->unsorted.first);
    return !bucket->unsorted.first;
}

/* -- ranges */

enum place { OUTSIDE, WITHIN, SPARED };

static enum place place_of(const Store *store, const struct p2pkv_range *range, uint32_t id) {
    uint8_t key[P2PKV_KEY_MAX];
    size_t length = p2pkv_copy_key(store, id, key);
    if (length < range->prefix_length || memcmp(key, range->prefix, range->prefix_length) ||
        (range->last_length && compare(store, range->last, range->last_length, id) < 0))
        return OUTSIDE;
    bool spared = !range->with_tenants && p2pkv_range_spares(range->prefix_length, key, length);
    return spared ? SPARED : WITHIN;
}

static bool is_within(const Store *store, const struct p2pkv_range *range, uint32_t id) {
    return place_of(store, range, id) == WITHIN;
}

size_t p2pkv_list(const Store *store, const struct p2pkv_range *range, const uint8_t *after,
                  size_t length, p2pkv_ref *refs, size_t most) {
    /* This stack has the keys at which the walk went left, and which are still to be listed. A deep
     * tree overwrites its oldest entries, but those come after more keys than one call lists. */
    uint32_t stack[P2PKV_LISTED_MAX];
    size_t depth = 0, count = 0;
    for (uint32_t id = store->buckets[range->bucket].tree; id;) {
        bool early = (length && compare(store, after, length, id) >= 0) ||
                     compare(store, range->prefix, range->prefix_length, id) > 0;
        if (!early)
            stack[depth++ % P2PKV_LISTED_MAX] = id;
        id = *child(store, id, early);
    }
    enum place place = OUTSIDE;
    while (depth > 0) {
        uint32_t id = stack[--depth % P2PKV_LISTED_MAX];
        if ((place = place_of(store, range, id)) != WITHIN)
            break;
        refs[count++] = ref_of(store, id);
        if (count == most)
            break;
        for (id = *child(store, id, AFTER); id; id = *child(store, id, BEFORE)) {
            __builtin_prefetch(&store->entries[id]);
            __builtin_prefetch(child(store, *child(store, id, AFTER), BEFORE));
            stack[depth++ % P2PKV_LISTED_MAX] = id;
        }
    }
    if (count > 0 || place != SPARED)
        return count;
    /* The keys of all tenants sort together, so the scan skips them by resuming after the greatest
     * possible tenant key. */
    uint8_t greatest[P2PKV_KEY_MAX];
    memset(greatest, 0xff, sizeof greatest);
    memcpy(greatest, P2PKV_TENANT_MAGIC, P2PKV_TENANT_MAGIC_BYTES);
    return p2pkv_list(store, range, greatest, sizeof greatest, refs, most);
}

p2pkv_ref p2pkv_next(const Store *store, const struct p2pkv_range *range, const uint8_t *after,
                     size_t length) {
    p2pkv_ref ref;
    return p2pkv_list(store, range, after, length, &ref, 1) ? ref : 0;
}

/* Visits the range's objects that are still in the bucket's unsorted list. It also moves a few keys
 * outside the range into the tree. That costs more than skipping them, but later walks then need
 * not examine them again. */
static bool walk_unsorted(Store *store, const struct p2pkv_range *range, p2pkv_visit *visit,
                          void *context) {
    struct bucket *bucket = &store->buckets[range->bucket];
    uint8_t bytes[P2PKV_KEY_MAX];
    for (uint32_t left = bucket->unsorted.count, sorted = 0; left > 0; left--) {
        uint32_t id = bucket->unsorted.first;
        bool within = is_within(store, range, id);
        if (!within && sorted++ < SORTED_IN_PASSING) {
            sort_one(store, bucket, id);
            continue;
        }
        if (within)
            object_prefetch_next(store, id, ORDER);
        /* The object goes to the end of the unsorted list, so that the next walk begins after
         * it. */
        bucket->listing.is_lost |= id == bucket->listing.next;
        unsorted_remove(store, bucket, id);
        list_insert(store, &bucket->unsorted, ORDER, id, 0);
        if (!within)
            continue;
        struct p2pkv_key key = key_read(store, id, bytes);
        if (!visit(context, ref_of(store, id), &key))
            return false;
    }
    return true;
}

bool p2pkv_walk(Store *store, const struct p2pkv_range *range, p2pkv_visit *visit, void *context) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = {bytes};
    for (p2pkv_ref ref; (ref = p2pkv_next(store, range, bytes, key.length));) {
        key = key_read(store, (uint32_t)ref, bytes);
        if (!visit(context, ref, &key))
            return false;
    }
    return walk_unsorted(store, range, visit, context);
}

bool p2pkv_delete_range(Store *store, const struct p2pkv_range *range, uint64_t limit,
                        uint64_t *count, uint64_t now) {
    struct bucket *bucket = &store->buckets[range->bucket];
    p2pkv_add_range_tombstone(store, range);
    uint64_t may_sort = limit < P2PKV_ALL ? SORTED_PER_CHUNK : UINT64_MAX;
    for (int64_t steps = 0;; steps--) {
        /* Do one extra step for each key that was put while the lock was yielded, so that the
         * deletion outpaces concurrent puts and terminates. */
        if (steps <= 0) {
            int64_t before = bucket->unsorted.count;
            p2pkv_yield(store);
            steps = 4 + (bucket->unsorted.count - before);
        }
        uint32_t id = bucket->unsorted.first;
        object_prefetch_next(store, id, ORDER);
        if (id && may_sort && !is_within(store, range, id)) {
            sort_one(store, bucket, id);
            may_sort--;
            continue;
        }
        id = id ? id : (uint32_t)p2pkv_next(store, range, NULL, 0);
        if (!id || !may_sort || *count >= limit) {
            p2pkv_invalidate_prefix_on_disk(store, range);
            return id != 0;
        }
        bool expired = has_expired(store, id, now);
        object_remove(store, id, expired ? P2PKV_EXPIRED : P2PKV_DELETED);
        *count += !expired;
    }
}
