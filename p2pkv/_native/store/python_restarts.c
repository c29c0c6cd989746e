/* Binds the store's functions for restarts. This file only converts arguments and results. */

#include "binding.h"
#include "private.h"

#define METHOD(name) BINDING(store, name, true)

/* A method that iterates over all values releases the GIL. It never waits for the GIL while holding
 * the store's lock. */
#define SLOW_METHOD(name)                           \
    static void name##_all(struct call *, Store *); \
    METHOD(name) {                                  \
        PyThreadState *state = PyEval_SaveThread(); \
        name##_all(c, store);                       \
        p2pkv_unlock(store);                        \
        PyEval_RestoreThread(state);                \
        p2pkv_lock(store);                          \
    }                                               \
    static void name##_all(struct call *c, Store *store)

/* -- dormant values */

METHOD(count_dormant) {
    give(c, store->buckets[min(number(c), store->options.buckets)].dormant.count);
}

METHOD(find_dormant) {
    EACH {
        struct p2pkv_key key = row_key(c);
        p2pkv_ref ref = c->in.failed ? 0 : p2pkv_find_dormant(store, &key);
        p2pkv_add_object(&c->out, store, ref);
    }
}

METHOD(wake) {
    uint64_t bucket = number(c), which = number(c), steps = number(c);
    give(c, p2pkv_wake(store, (uint32_t)bucket, (enum p2pkv_waking)which, steps));
}

METHOD(confirm) {
    EACH {
        struct p2pkv_key key = row_key(c);
        uint64_t stamp = number(c), expires_at = number(c), flags = number(c);
        give(c, !c->in.failed && p2pkv_confirm(store, &key, stamp, expires_at, flags));
    }
}

METHOD(drop_dormant) {
    uint32_t bucket = (uint32_t)number(c);
    give(c, p2pkv_drop_dormant(store, bucket, number(c)));
}

/* -- tombstones */

/* Returns a bucket's tombstones and the epoch since which they are complete (objects.Tombstones),
 * or None if they are incomplete. */
METHOD(tombstones) {
    uint64_t bucket = number(c);
    if (!is_open(store, bucket) || !store->buckets[bucket].tombstones.since)
        return;
    const struct tombstones *tombstones = &store->buckets[bucket].tombstones;
    p2pkv_add_array(&c->out, 2);
    give(c, tombstones->since);
    if (tombstones->bits != NULL)
        p2pkv_add_bytes(&c->out, tombstones->bits, P2PKV_TOMBSTONE_BYTES);
    else
        p2pkv_add_bytes(&c->out, "", 0);
}

/* Sets a bucket's tombstones. A Bloom filter of another size, as a later version might send it,
 * makes them count as incomplete. */
METHOD(set_tombstones) {
    size_t length;
    uint64_t bucket = number(c), since = number(c);
    const uint8_t *bits = p2pkv_unpack_bytes(&c->in, &length);
    bool whole = length == P2PKV_TOMBSTONE_BYTES;
    if (!c->in.failed)
        p2pkv_set_tombstones(store, (uint32_t)bucket, whole || !length ? since : 0,
                             whole ? bits : NULL);
}

METHOD(revive_on_disk) {
    uint64_t bucket = number(c), from = number(c), to = number(c);
    give(c, p2pkv_revive_on_disk(store, (uint32_t)bucket, (uint32_t)from, (uint32_t)to));
}

/* -- keeping the memory */

SLOW_METHOD(freeze) {
    p2pkv_freeze(store, &c->out);
}

/* Returns the list of values for the node's next process, as an objects.Inventory. */
SLOW_METHOD(inventory) {
    p2pkv_add_array(&c->out, 3);
    give(c, p2pkv_add_inventory(store, number(c), &c->out));
    give(c, store->version);
}

METHOD(set_aside) {
    EACH {
        uint64_t part[2];
        TAKE(part);
        give(c, p2pkv_set_aside(store, part[0], part[1]));
    }
}

/* The inventory is passed by address, since a MessagePack byte string is limited to 4 GiB. */
SLOW_METHOD(adopt) {
    struct p2pkv_earlier earlier;
    TAKE(earlier);
    const uint8_t *rows = (const void *)(uintptr_t)number(c);
    size_t length = number(c);
    if (!c->in.failed)
        c->out.failed = !p2pkv_adopt_values(store, &earlier, (struct p2pkv_unpacker){rows, rows + length});
}
