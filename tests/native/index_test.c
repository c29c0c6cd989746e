/*
 * Deterministic races between the store and a lock-free reader. The reader's code is compiled into
 * this file, so that the store can make a change before any one of the reader's atomic loads.
 */

#undef NDEBUG
#include <assert.h>
#include <errno.h>
#include <stdatomic.h>
#include <sys/mman.h>

static void (*racing_change)(void);
static int loads_left;

static void preempt(void) {
    void (*change)(void) = racing_change;
    if (change && loads_left-- == 0)
        racing_change = 0, change();
}

#undef atomic_load_explicit
#define atomic_load_explicit(pointer, order) (preempt(), *(pointer))
#define __atomic_load_n(pointer, order) (preempt(), *(pointer))
#include "index.c"

#include "rdma/pull_api.h"
#include "store/private.h"

enum { ARENA = 64 << 10, SIZE = 64, KEYS = 4, NOW = 1 };

static const struct p2pkv_store_options options = {ARENA, 1 << 20, 1, 128, SIZE, 250000, 0};
static Store *store;
static uint8_t sought; /* The reader looks up the key with this number. */

static struct p2pkv_key key_of(uint8_t number) {
    static uint8_t keys[256];
    keys[number] = number;
    return p2pkv_key_in(0, &keys[number], 1);
}

static void put(uint8_t number) {
    struct p2pkv_put put = {key_of(number), SIZE};
    assert(p2pkv_commit(store, p2pkv_allocate(store, &put, NULL, NOW).ref, 0, 0, NOW) == P2PKV_OK);
}

static struct p2pkv_lookup_result look_up(uint8_t number) {
    struct p2pkv_key key = key_of(number);
    struct p2pkv_lookup_result lookup;
    assert(p2pkv_index_find(store->index, &key, &lookup));
    return lookup;
}

static struct p2pkv_chain *chain_of(uint8_t number) {
    struct p2pkv_key key = key_of(number);
    return p2pkv_chain_of(store->index, p2pkv_chain_hash(&key));
}

/* Replaces the store with one that serves KEYS values. */
static void reset(void) {
    if (store)
        p2pkv_store_close(store);
    uint8_t *memory = mmap(NULL, ARENA + p2pkv_store_layout(&options).bytes, PROT_READ | PROT_WRITE,
                           MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    store = p2pkv_store_open(&options, memory, memory + ARENA, -1, ARENA);
    p2pkv_extend(store, ARENA, false);
    p2pkv_open_bucket(store, 0);
    for (int number = 0; number < KEYS; number++)
        put(number);
    p2pkv_set_serving_deadline(store, 0, UINT64_MAX);
}

/* -- changes, which remove no key */

/* It puts only into other chains, so that nothing but the split changes the reader's chain. */
static void grow_table(void) {
    const struct p2pkv_chain *spared = chain_of(sought);
    uint32_t chains = store->index->chains;
    for (int number = KEYS; store->index->chains < 4 * chains; number++)
        if (chain_of(number) != spared)
            put(number);
}

static void overwrite_all(void) {
    for (int number = 0; number < KEYS; number++)
        put(number);
}

static void delete_and_put(void) {
    struct p2pkv_key key = key_of(0);
    uint64_t offset = look_up(0).offset;
    p2pkv_delete(store, &key, P2PKV_DELETED, NOW);
    put(0);
    assert(look_up(0).offset == offset);
}

static void move_away(void) {
    assert(value_evacuate(store, look_up(0).entry, 0));
}

static void move_away_and_back(void) {
    uint64_t offset = look_up(0).offset;
    move_away(), move_away();
    assert(look_up(0).offset == offset);
}

static void set_expiry(void) {
    assert(p2pkv_expire(store, ref_of(store, look_up(0).entry), NOW + 1) == P2PKV_OK);
}

static void renew_lease(void) {
    hot_renew(store, look_up(0).entry, NOW + 1);
}

/* -- lookups */

static void a_lookup_returns_the_entry_from_before_or_after(void (*change)(void)) {
    for (sought = 0; sought < KEYS; sought++) {
        for (int loads = 0; !racing_change; loads++) {
            reset();
            uint64_t before = look_up(sought).version;
            racing_change = change, loads_left = loads;
            uint64_t seen = look_up(sought).version;
            assert(seen == before || seen == look_up(sought).version);
        }
        racing_change = NULL;
    }
}

static void the_chains_sequence_number_advances_with(void (*change)(void)) {
    reset();
    struct p2pkv_chain *chain = chain_of(0);
    uint32_t before = chain->seq;
    change();
    assert(chain->seq > before && chain->seq % 2 == 0);
}

static void a_closing_bucket_loses_its_serving_deadline_and_gets_no_new_one(bool is_announced) {
    reset();
    if (is_announced)
        p2pkv_announce_close(store, 0);
    else
        p2pkv_close_bucket(store, 0);
    assert(!look_up(0).until);
    p2pkv_set_serving_deadline(store, 0, UINT64_MAX);
    assert(!look_up(0).until);
}

/* -- copies */

/* Stands in for a NIC. The racing change follows the first transfer. */
static void read_arena(p2pkv_rdma_transfer *transfer, size_t count, int verb,
                       const p2pkv_rdma_limits *limits) {
    const p2pkv_rdma_piece *piece = transfer->pieces;
    memcpy((void *)(uintptr_t)piece->local, store->arena + piece->remote, piece->length);
    preempt();
}

static void a_copy_is_discarded_after(void (*change)(void)) {
    reset();
    struct p2pkv_lookup_result lookup = look_up(0);
    uint8_t copy[P2PKV_VALUE_HEADER + SIZE];
    uintptr_t source = (uintptr_t)store->arena, target = (uintptr_t)copy;
    p2pkv_pulled value = {lookup.offset, P2PKV_VALUE_HEADER, SIZE, lookup.version};
    p2pkv_route route = {.up = 1, .arena_bytes = ARENA, .move = read_arena};
    for (int changes = 0; changes < 2; changes++) {
        int expected = changes ? ESTALE : 0;
        racing_change = changes ? change : NULL, loads_left = 0;
        assert(p2pkv_rdma_pull(&route, target, &value, 1, NULL) == expected);
        assert(p2pkv_pull(source, ARENA, target, sizeof copy, &value, 1, 1, UINT64_MAX) == expected);
        assert(p2pkv_lookup_still_valid(&lookup, store->arena) == !changes);
    }
}

int main(void) {
    a_lookup_returns_the_entry_from_before_or_after(grow_table);
    a_lookup_returns_the_entry_from_before_or_after(overwrite_all);
    the_chains_sequence_number_advances_with(move_away);
    the_chains_sequence_number_advances_with(set_expiry);
    the_chains_sequence_number_advances_with(renew_lease);
    a_closing_bucket_loses_its_serving_deadline_and_gets_no_new_one(false);
    a_closing_bucket_loses_its_serving_deadline_and_gets_no_new_one(true);
    a_copy_is_discarded_after(delete_and_put);
    a_copy_is_discarded_after(move_away);
    a_copy_is_discarded_after(move_away_and_back);
    p2pkv_store_close(store);
    return 0;
}
