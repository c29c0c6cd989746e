/* Lists a bucket's keys in steps of every size, from trees of every shape. */

#undef NDEBUG
#include <assert.h>
#include <stdio.h>
#include <sys/mman.h>
#include <unistd.h>

#include "store/store.h"
#include "tenant.h"

enum { ARENA = 1 << 20, KEYS = 5 * P2PKV_LISTED_MAX, KEY_MAX = 64, NOW = 1 };
/* The bucket with this number has a tree of this shape. */
enum shape { BALANCED, ALL_LEFT, ALL_RIGHT, SHAPES };

static struct p2pkv_store *store;

/* The keys sort by their numbers. The second quarter belongs to tenants. */
static const char *start_of(unsigned number) {
    return number < KEYS / 4 ? "a" : number < KEYS / 2 ? P2PKV_TENANT_MAGIC : "\xff\xff";
}

/* A key's hash is its priority in the tree, so ordered hashes make the tree a single path. */
static p2pkv_ref put(enum shape shape, unsigned number) {
    char bytes[KEY_MAX];
    struct p2pkv_key key;
    uint64_t rank = shape == ALL_LEFT ? number : KEYS - 1 - number;
    unsigned attempt = 0;
    do {
        int length = sprintf(bytes, "%s%020u/%u", start_of(number), number, attempt++);
        key = p2pkv_key_in(shape, bytes, (size_t)length);
    } while (shape != BALANCED && (uint64_t)p2pkv_chain_hash(&key) * KEYS >> 32 != rank);
    p2pkv_ref ref = p2pkv_allocate(store, &(struct p2pkv_put){key, 1}, NULL, NOW).ref;
    assert(ref && p2pkv_commit(store, ref, 0, 0, NOW) == P2PKV_OK);
    return ref;
}

static void check(const struct p2pkv_range *range, const p2pkv_ref *wanted, size_t total) {
    for (size_t most = 1; most <= P2PKV_LISTED_MAX; most++) {
        uint8_t after[P2PKV_KEY_MAX];
        p2pkv_ref refs[most];
        size_t length = 0, seen = 0, count;
        while ((count = p2pkv_list(store, range, after, length, refs, most)) > 0) {
            assert(count <= most && seen + count <= total);
            assert(memcmp(refs, wanted + seen, count * sizeof *refs) == 0);
            seen += count, length = p2pkv_copy_key(store, refs[count - 1], after);
        }
        assert(seen == total);
    }
}

static void check_shape(enum shape shape) {
    p2pkv_ref refs[KEYS];
    p2pkv_open_bucket(store, shape);
    struct p2pkv_range all = {shape, (const uint8_t *)"", .with_tenants = true};
    check(&all, refs, 0);
    for (unsigned number = 0; number < KEYS; number++)
        refs[number] = put(shape, number);
    assert(p2pkv_sort(store, shape, KEYS));
    check(&all, refs, KEYS);
    check(&(struct p2pkv_range){shape, (const uint8_t *)"a", NULL, 1}, refs, KEYS / 4);
    check(&(struct p2pkv_range){shape, (const uint8_t *)"b", NULL, 1}, refs, 0);
    const uint8_t *magic = (const uint8_t *)P2PKV_TENANT_MAGIC;
    check(&(struct p2pkv_range){shape, magic, NULL, P2PKV_TENANT_MAGIC_BYTES}, refs + KEYS / 4,
          KEYS / 4);
    memmove(refs + KEYS / 4, refs + KEYS / 2, KEYS / 2 * sizeof *refs);
    all.with_tenants = false;
    check(&all, refs, KEYS - KEYS / 4);
}

static uint8_t empty_buckets(const char *prefix) {
    uint8_t empty[P2PKV_BITMAP_BYTES] = {0}, served[P2PKV_BITMAP_BYTES] = {0};
    struct p2pkv_range range = {0, (const uint8_t *)prefix, NULL, strlen(prefix)};
    while (range.bucket < SHAPES)
        range.bucket = p2pkv_prune(store, range, true, empty, served, NOW);
    return empty[0];
}

int main(void) {
    const struct p2pkv_store_options options = {ARENA, 1 << 20, 4, KEY_MAX, 64, 250000, 0};
    size_t bytes = ARENA + p2pkv_store_layout(&options).bytes;
    int fd = memfd_create("store", 0);
    assert(ftruncate(fd, (off_t)bytes) == 0);
    uint8_t *memory = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    store = p2pkv_store_open(&options, memory, memory + ARENA, fd, ARENA);
    p2pkv_extend(store, ARENA, false);
    p2pkv_lock(store);
    for (enum shape shape = 0; shape < SHAPES; shape++)
        check_shape(shape);
    assert(!empty_buckets("a") && !empty_buckets("a00000000000000000007/"));
    assert(empty_buckets("b") == 7 && empty_buckets("a0000000000000000007/") == 7);
    assert(p2pkv_audit(store) == NULL);
    p2pkv_unlock(store);
    p2pkv_store_close(store);
    return 0;
}
