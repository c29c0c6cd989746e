/* A large allocation yields the store's lock, and copes with what other threads do meanwhile. */

#undef NDEBUG
#include <assert.h>
#include <sys/mman.h>

#include "store/private.h"

enum { ARENA = 32 << 20, SMALL = 960, COUNT = ARENA / 1024, LARGE_VALUE = 12 << 20, NOW = 1 };

static Store *store;
static void (*meanwhile)(void);
static uint64_t yields, moved, next_key;

/* Replaces the C library's function, which `p2pkv_yield` calls while the lock is free. So the test
 * acts at every yield, independently of how threads are scheduled. */
int sched_yield(void) {
    static uint64_t last;
    uint64_t progress = store->counters.moved_bytes + store->lost.bytes[P2PKV_EVICTED];
    if (progress != last) {
        assert(pthread_mutex_trylock(&store->lock) == 0);
        assert(store->counters.moved_bytes - moved <= 4 << 20);
        meanwhile();
        yields++, moved = store->counters.moved_bytes;
        last = moved + store->lost.bytes[P2PKV_EVICTED];
        p2pkv_unlock(store);
    }
    return 0;
}

static struct p2pkv_allocation allocate(uint32_t bucket, uint64_t size) {
    uint64_t name = next_key++;
    struct p2pkv_put put = {p2pkv_key_in(bucket, &name, sizeof name), size};
    return p2pkv_allocate(store, &put, NULL, NOW);
}

static void put_small(void) {
    assert(p2pkv_commit(store, allocate(0, SMALL).ref, 0, 0, NOW) == P2PKV_OK);
}

static void put_some(void) {
    for (int i = 0; i < 1000; i++)
        put_small();
}

static void close_bucket(void) {
    p2pkv_close_bucket(store, 1);
}

static p2pkv_ref get(uint64_t name) {
    struct p2pkv_key key = p2pkv_key_in(0, &name, sizeof name);
    return p2pkv_get(store, &key, NOW);
}

static void read_everywhere(void) {
    for (uint64_t name = 0; name < COUNT; name += 1024)
        p2pkv_acquire(store, get(name));
}

static enum p2pkv_status allocate_large(void (*action)(void)) {
    const struct p2pkv_store_options options = {ARENA, ARENA, 2, 128, ARENA, 250000, 0};
    size_t bytes = ARENA + p2pkv_store_layout(&options).bytes;
    uint8_t *memory = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    store = p2pkv_store_open(&options, memory, memory + ARENA, -1, 0);
    p2pkv_lock(store);
    p2pkv_extend(store, ARENA, false);
    p2pkv_open_bucket(store, 0), p2pkv_open_bucket(store, 1);
    for (next_key = 0; next_key < COUNT;)
        put_small();
    for (uint64_t name = 0; name < COUNT; name += 2)
        get(name);

    meanwhile = action, yields = moved = 0, store->waiting = 1;
    struct p2pkv_allocation made = allocate(1, LARGE_VALUE);
    store->waiting = 0;
    assert(yields > 0 && store->counters.moved_bytes - moved <= 4 << 20);
    assert(!made.ref == (made.status != P2PKV_OK));
    assert(store->counters.out_of_order_evictions == 0);
    assert(p2pkv_audit(store) == NULL);
    p2pkv_unlock(store);
    p2pkv_store_close(store);
    munmap(memory, bytes);
    return made.status;
}

int main(void) {
    assert(allocate_large(put_some) == P2PKV_OK);
    assert(allocate_large(read_everywhere) == P2PKV_STALLED);
    assert(allocate_large(close_bucket) == P2PKV_NOT_PRIMARY);
    return 0;
}
