/*
 * A store under threads: two write, evict and move, while one reads under holds and one as another
 * process does, by a mapping of its own and without the lock.
 */

#undef NDEBUG
#include <assert.h>
#include <pthread.h>
#include <stdio.h>
#include <sys/mman.h>
#include <unistd.h>

#include "store/store.h"

enum { ARENA = 512 << 10, VALUE_MAX = 8 << 10, KEYS = 3000, KEPT = 8, PUTS = 15000, NOW = 1 };

static struct p2pkv_store *store;
static _Atomic bool done;
static uint64_t deleted;

/* The first KEPT are pinned, and there whenever their gate is open. Number 0 has its own bucket. */
static struct p2pkv_key key_of(unsigned number, char bytes[128]) {
    return p2pkv_key_in(number > 0, bytes,
                        (size_t)sprintf(bytes, "%0*u", (int)number % 99, number));
}

static uint8_t filling(unsigned number, uint64_t size) {
    return (uint8_t)(number + size);
}

static bool is_whole(const uint8_t *value, unsigned number, uint64_t size) {
    return value[0] == filling(number, size) && memcmp(value, value + 1, size - 1) == 0;
}

static void put(unsigned number, uint64_t size) {
    char bytes[128];
    struct p2pkv_put_options options = {.flags = number < KEPT ? P2PKV_HARD_PIN : 0};
    struct p2pkv_put put = {key_of(number, bytes), size, options};
    p2pkv_lock(store);
    struct p2pkv_allocation made = p2pkv_allocate(store, &put, NULL, NOW);
    p2pkv_unlock(store);
    assert(made.ref);
    memset(p2pkv_arena(store) + made.offset, filling(number, size), size);
    p2pkv_lock(store);
    assert(p2pkv_commit(store, made.ref, 0, 0, NOW) == P2PKV_OK);
    p2pkv_unlock(store);
}

static void leave_and_come_back(void) {
    p2pkv_lock(store);
    p2pkv_empty_bucket(store, 0, p2pkv_close_bucket(store, 0), false);
    p2pkv_open_bucket(store, 0);
    p2pkv_unlock(store);
    put(0, 100);
    p2pkv_lock(store);
    p2pkv_set_serving_deadline(store, 0, UINT64_MAX);
    p2pkv_unlock(store);
}

static void *write_on(void *first) {
    unsigned seed = first != NULL;
    for (int i = 1; i < PUTS; i++) {
        unsigned number = 1 + rand_r(&seed) % (i % 4 ? KEYS : KEPT);
        put(number, 1 + rand_r(&seed) % (VALUE_MAX >> rand_r(&seed) % 8));
        if (first && i % 16 == 0)
            leave_and_come_back();
        if (i % 2048 == 0) {
            const uint8_t zeros[60] = {[0 ... 59] = '0'};
            uint64_t count = 0;
            uint8_t empty[P2PKV_BITMAP_BYTES] = {0}, served[P2PKV_BITMAP_BYTES] = {0};
            p2pkv_lock(store);
            p2pkv_prune(store, (struct p2pkv_range){0, zeros}, i % 4096, empty, served, NOW);
            assert(!(empty[0] & 2) || !p2pkv_next(store, &(struct p2pkv_range){1, zeros}, NULL, 0));
            p2pkv_delete_range(store, &(struct p2pkv_range){1, zeros, NULL, 60, 0}, KEYS, &count,
                               NOW);
            deleted += count; /* none, if the other writer has just done the same */
            assert(p2pkv_audit(store) == NULL);
            p2pkv_unlock(store);
        }
    }
    return NULL;
}

static void *read_held(void *unused) {
    for (unsigned number = 0; !done; number = (number + 1) % KEYS) {
        char bytes[128];
        struct p2pkv_key key = key_of(number, bytes);
        p2pkv_lock(store);
        p2pkv_ref ref = p2pkv_get(store, &key, NOW);
        if (p2pkv_acquire(store, ref)) {
            struct p2pkv_object object = p2pkv_object_of(store, ref);
            p2pkv_unlock(store);
            usleep(50);
            assert(is_whole(p2pkv_arena(store) + object.offset, number, object.size));
            p2pkv_lock(store);
            assert(p2pkv_release(store, ref));
        }
        p2pkv_unlock(store);
    }
    return unused;
}

static void *read_unlocked(void *memory) {
    const uint8_t *arena = memory;
    uint8_t value[VALUE_MAX];
    for (unsigned i = 0, hits = 0; !done || !hits; i++) {
        char bytes[128];
        unsigned number = i / 2 % (i % 2 ? KEYS : KEPT);
        struct p2pkv_key key = key_of(number, bytes);
        struct p2pkv_lookup_result lookup;
        if (!p2pkv_index_find((const void *)(arena + ARENA), &key, &lookup) || !lookup.until)
            continue;
        assert(lookup.entry || number >= KEPT);
        memcpy(value, arena + lookup.offset, lookup.size);
        if (lookup.entry && p2pkv_lookup_still_valid(&lookup, arena))
            assert(is_whole(value, number, lookup.size) && ++hits);
    }
    return NULL;
}

static void references_do_not_wrap_around(void) {
    char bytes[128];
    struct p2pkv_key key = key_of(1, bytes);
    put(1, 100);
    p2pkv_ref ref = p2pkv_find(store, &key, NOW);
    for (int i = 0; i < 1 << 23; i++)
        p2pkv_acquire(store, ref);
    assert(p2pkv_release(store, ref));
}

int main(void) {
    const struct p2pkv_store_options options = {ARENA, 1 << 20, 2, 128, VALUE_MAX, 250000, 0};
    size_t bytes = ARENA + p2pkv_store_layout(&options).bytes;
    int fd = memfd_create("store", 0);
    assert(ftruncate(fd, (off_t)bytes) == 0);
    uint8_t *ours = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    store = p2pkv_store_open(&options, ours, ours + ARENA, fd, ARENA);
    p2pkv_extend(store, ARENA, false);
    p2pkv_open_bucket(store, 1);
    for (unsigned number = 1; number < KEPT; number++)
        put(number, 100);
    p2pkv_set_serving_deadline(store, 1, UINT64_MAX);

    pthread_t threads[4];
    pthread_create(&threads[3], NULL, read_unlocked,
                   mmap(NULL, bytes, PROT_READ, MAP_SHARED, fd, 0));
    pthread_create(&threads[2], NULL, read_held, NULL);
    pthread_create(&threads[1], NULL, write_on, NULL);
    pthread_create(&threads[0], NULL, write_on, store);
    for (int i = 0; i < 4; i++) {
        done = i >= 2;
        pthread_join(threads[i], NULL);
    }
    assert(p2pkv_audit(store) == NULL);
    assert(deleted > 0);
    references_do_not_wrap_around();
    p2pkv_store_close(store);
    return 0;
}
