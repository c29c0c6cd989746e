/* A store with a disk under threads: each puts, deletes and loads keys of its own. */

#undef NDEBUG
#include <assert.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

#include "clock.h"
#include "disk/disk_api.h"
#include "store/store.h"
#include "totals_api.h"

enum { ARENA = 128 << 10, SIZE = 2000, KEYS = 100, STEPS = 2000, THREADS = 3, SEGMENT = 256 << 10 };

static struct p2pkv_store *store;
static struct p2pkv_disk *disk;
static _Atomic unsigned loaded;

static void put(const struct p2pkv_key *key, uint8_t filling, uint64_t now) {
    struct p2pkv_allocation made;
    while (!(made = p2pkv_allocate(store, &(struct p2pkv_put){*key, SIZE}, NULL, now)).ref) {
        assert(made.status == P2PKV_STALLED);
        p2pkv_unlock(store), usleep(100), p2pkv_lock(store);
    }
    memset(p2pkv_arena(store) + made.offset, filling, SIZE);
    assert(p2pkv_commit(store, made.ref, 0, 0, now) == P2PKV_OK);
}

static void get(const struct p2pkv_key *key, uint8_t filling, const int ends[2], uint64_t now) {
    struct p2pkv_load *load = p2pkv_load_new(1, key->length, ends[1]), *told;
    bool from_disk = p2pkv_load_add(store, load, key, now) == P2PKV_OK;
    p2pkv_load_start(store, load);
    p2pkv_unlock(store);
    assert(read(ends[0], &told, sizeof told) == sizeof told && told == load);
    p2pkv_lock(store);
    p2pkv_load_commit(store, load, now);
    p2pkv_ref ref = p2pkv_get(store, key, now);
    if (ref) {
        const uint8_t *value = p2pkv_arena(store) + p2pkv_object_of(store, ref).offset;
        assert(value[0] == filling && memcmp(value, value + 1, SIZE - 1) == 0);
        loaded += from_disk;
    }
    p2pkv_load_end(store, load);
}

/* Returns the number of keys, which is exact only while nothing is written. */
static uint64_t sum_keys(uint64_t now) {
    struct p2pkv_totals *totals = calloc(1, sizeof *totals);
    totals->is_primary = (uint8_t[]){1};
    uint64_t position = 0, keys = 0;
    p2pkv_lock(store);
    while ((position = p2pkv_sum(store, totals, position, now)))
        continue;
    p2pkv_unlock(store);
    while ((position = p2pkv_disk_sum(disk, totals, position, now)))
        continue;
    for (uint32_t i = 0; i < totals->count; i++)
        keys += totals->groups[i].keys;
    free(totals);
    return keys;
}

static void *work(void *number) {
    unsigned seed = (unsigned)(uintptr_t)number;
    uint8_t fillings[KEYS] = {0};
    int ends[2];
    assert(pipe(ends) == 0);
    for (int step = 0; step < STEPS; step++) {
        uint8_t name[] = {(uintptr_t)number, rand_r(&seed) % KEYS}, *filling = &fillings[name[1]];
        struct p2pkv_key key = p2pkv_key_in(0, name, sizeof name);
        uint64_t now = p2pkv_now_ns();
        p2pkv_lock(store);
        if (step % 2)
            get(&key, *filling, ends, now);
        else if (step % 16)
            put(&key, ++*filling, now);
        else
            p2pkv_delete(store, &key, P2PKV_DELETED, now), ++*filling;
        p2pkv_unlock(store);
        p2pkv_disk_settle(disk);
        if (step % 100 == 0)
            sum_keys(now);
    }
    return NULL;
}

int main(void) {
    disk = p2pkv_disk_open(&(struct p2pkv_disk_options){
        .shape = {1, 1, 8, SEGMENT, 128},
        .files = {memfd_create("segments", 0)},
        .marks = memfd_create("marks", 0),
        .witness = -1,
        .now = p2pkv_now_ns(),
        .wall = 1ull << 60,
        .random = 1,
        .timeout_ns = 600e9,
        .threads = true,
    });
    const struct p2pkv_store_options options = {ARENA, 1 << 20, 1, 128, SIZE};
    uint8_t *memory = mmap(NULL, ARENA + p2pkv_store_layout(&options).bytes, PROT_READ | PROT_WRITE,
                           MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    store = p2pkv_store_open(&options, memory, memory + ARENA, -1, 0);
    p2pkv_lock(store);
    p2pkv_extend(store, ARENA, false);
    assert(p2pkv_tier_open(store, &(struct p2pkv_tier_options){(uintptr_t)disk, .thread = true}));
    p2pkv_open_bucket(store, 0);
    p2pkv_unlock(store);

    pthread_t threads[THREADS];
    for (uintptr_t i = 0; i < THREADS; i++)
        pthread_create(&threads[i], NULL, work, (void *)i);
    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    assert(sum_keys(p2pkv_now_ns()) > 0);
    p2pkv_lock(store);
    assert(loaded > 0 && p2pkv_audit(store) == NULL);
    p2pkv_unlock(store);
    p2pkv_store_close(store);
    p2pkv_disk_close(disk);
    return 0;
}
