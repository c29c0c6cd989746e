/* Opens and closes a store, and manages its lock and its buckets. */

#include <sched.h>
#include <sys/mman.h>

#include "private.h"

enum {
    SPINS = 2000, /* A thread tries the store's lock this many times before it sleeps. */
    /* `p2pkv_yield` calls sched_yield at most this many times before it retakes the lock. */
    YIELDS = 200
};

_Static_assert(sizeof(struct record) + sizeof(struct p2pkv_entry) + sizeof(struct p2pkv_chain) +
                       2 * sizeof(uint16_t) + 2 * sizeof(uint32_t) <= P2PKV_METADATA,
               "an object is charged what it costs");

static size_t tenant_usages(const Store *store) {
    return (P2PKV_TENANT_SLOTS - 1) * store->options.buckets;
}

/* Returns the size of the store's private arrays, which clients do not map. Address space is
 * reserved for the maximum number of objects, so the arrays are never reallocated. */
static size_t private_bytes(const Store *store) {
    size_t entries = p2pkv_store_layout(&store->options).entries;
    return tenant_usages(store) * sizeof(struct usage) +
           entries * (sizeof(struct record) + 4 * sizeof(uint32_t) + sizeof(uint16_t)) +
           DEPARTURES * sizeof(struct departure);
}

Store *p2pkv_store_open(const struct p2pkv_store_options *options, void *arena, void *index, int fd,
                        uint64_t index_at) {
    Store *store = calloc(1, sizeof *store + (options->buckets + 1) * sizeof(struct bucket));
    if (store == NULL)
        return NULL;
    store->options = *options;
    store->arena = arena, store->index = index, store->fd = fd, store->index_at = index_at;
    store->buckets = (void *)(store + 1);
    pthread_mutex_init(&store->lock, NULL);
    store->tenant_usage = mmap(NULL, private_bytes(store), PROT_READ | PROT_WRITE,
                               MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (store->tenant_usage != MAP_FAILED)
        store->records = (void *)(store->tenant_usage + tenant_usages(store));
    if (store->records == NULL || !table_open(store)) {
        p2pkv_store_close(store);
        return NULL;
    }
    store->heap = (void *)(store->records + store->index->layout.entries);
    store->heap_at = store->heap + store->index->layout.entries;
    store->soft_pins.ends = store->heap_at + store->index->layout.entries;
    store->refreshed = store->soft_pins.ends + store->index->layout.entries;
    store->departures = (void *)(store->refreshed + store->index->layout.entries);
    store->reported = (void *)(store->departures + DEPARTURES);
    p2pkv_set_shares(store, NULL, 0);
    return store;
}

void p2pkv_store_close(Store *store) {
    writer_stop(store);
    for (uint32_t turn = 0; turn < P2PKV_TENANT_SLOTS * QUEUE_KINDS; turn++)
        free(store->tier.queues[turn].refs);
    free(store->tier.ghosts);
    for (uint64_t i = 0; i < store->options.buckets; i++)
        free(store->buckets[i].changes.packed.bytes), free(store->buckets[i].tombstones.bits);
    free(store->losses.packed.bytes);
    free(store->removals), free(store->hot.leased), free(store->erasing.prefixes);
    if (store->tenant_usage != MAP_FAILED)
        munmap(store->tenant_usage, private_bytes(store));
    pthread_mutex_destroy(&store->lock);
    free(store);
}

uint8_t *p2pkv_arena(const Store *store) {
    return store->arena;
}

/* -- the lock */

void p2pkv_lock(Store *store) {
    if (pthread_mutex_trylock(&store->lock) == 0)
        return;
    store->waiting++;
    /* The thread spins first, since the store's lock is usually free again sooner than a sleeping
     * thread wakes. */
    int spins = SPINS;
    while (spins > 0 && pthread_mutex_trylock(&store->lock) != 0)
        spins--;
    if (spins == 0)
        pthread_mutex_lock(&store->lock);
    store->waiting--;
}

void p2pkv_unlock(Store *store) {
    store->work = 0;
    pthread_mutex_unlock(&store->lock);
}

void p2pkv_yield(Store *store) {
    if (!store->waiting && !store->work)
        return;
    p2pkv_unlock(store);
    /* A mutex is not fair, so this thread backs off until the waiters have had the lock. */
    for (int i = 0; i < YIELDS && store->waiting; i++)
        sched_yield();
    p2pkv_lock(store);
}

/* -- buckets */

bool p2pkv_open_bucket(Store *store, uint32_t bucket) {
    if (bucket >= store->options.buckets || is_open(store, bucket) || store->buckets[bucket].objects)
        return false;
    store->buckets[bucket].carried = (struct carried){0};
    store->buckets[bucket].open = true;
    store->metrics.buckets++;
    return true;
}

void p2pkv_announce_close(Store *store, uint32_t bucket) {
    if (bucket >= store->options.buckets)
        return;
    p2pkv_set_serving_deadline(store, bucket, 0);
    store->buckets[bucket].closing++;
}

uint64_t p2pkv_close_bucket(Store *store, uint32_t number) {
    if (number < store->options.buckets && store->buckets[number].closing)
        store->buckets[number].closing--;
    if (!is_open(store, number))
        return 0;
    struct bucket *bucket = &store->buckets[number];
    p2pkv_set_serving_deadline(store, number, 0);
    while (bucket->allocated.first)
        p2pkv_abort(store, ref_of(store, bucket->allocated.first));
    free(bucket->changes.packed.bytes);
    bucket->changes = (struct p2pkv_items){0};
    bucket->open = bucket->watched = bucket->deleting = false;
    bucket->alone = 0;
    tombstones_forget(store, number);
    store->metrics.buckets--;
    return bucket->objects;
}

void p2pkv_empty_bucket(Store *store, uint32_t number, uint64_t steps, bool keep) {
    if (number >= store->options.buckets || is_open(store, number))
        return;
    struct bucket *bucket = &store->buckets[number];
    for (; bucket->objects && steps > 0; steps--) {
        uint32_t id = order_cheapest(store, bucket);
        if (!bucket->tree)
            object_prefetch_next(store, id, ORDER);
        if (keep)
            dormant_hide(store, id);
        else
            object_remove(store, id, P2PKV_DROPPED);
        if (steps % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
}

void p2pkv_set_serving_deadline(Store *store, uint32_t bucket, uint64_t until) {
    if (is_readable(store, bucket))
        atomic_store_explicit(&p2pkv_serving_deadlines(store->index)[bucket], until,
                              memory_order_release);
}

bool p2pkv_may_serve(const Store *store, uint32_t bucket, uint64_t now) {
    return bucket < store->options.buckets && now < p2pkv_serving_deadlines(store->index)[bucket];
}

void p2pkv_set_alone(Store *store, uint32_t bucket, uint64_t epoch) {
    if (is_open(store, bucket))
        store->buckets[bucket].alone = epoch;
}

bool p2pkv_is_alone(const Store *store, uint32_t bucket) {
    return is_open(store, bucket) && store->buckets[bucket].alone;
}

void p2pkv_set_deleting(Store *store, uint32_t bucket, bool deleting) {
    if (is_open(store, bucket))
        store->buckets[bucket].deleting = deleting;
}
