/* Computes the summaries and stamps by which copies of a bucket are compared. See digests.py. */

#include "private.h"

struct slice {
    uint32_t bits, number;
    struct p2pkv_items stamps;
};

void p2pkv_add_summary(const Store *store, uint32_t number, struct p2pkv_packer *out) {
    const struct bucket *bucket = &store->buckets[number];
    p2pkv_add_uints(out, (uint64_t[]){bucket->objects, bucket->value_bytes, bucket->digest}, 3);
}

static void visit(const Store *store, uint32_t id, struct slice *slice) {
    const struct p2pkv_entry *entry = &store->entries[id];
    if ((uint64_t)entry->hash >> (32 - slice->bits) == slice->number && !entry->expires_at) {
        uint8_t key[P2PKV_KEY_MAX];
        const uint64_t pair[] = {key_read(store, id, key).hash, store->records[id].stamp};
        p2pkv_add_uints(&slice->stamps.packed, pair, 2);
        slice->stamps.count++;
    }
}

static void visit_tree(const Store *store, uint32_t id, struct slice *slice) {
    for (; id; id = store->records[id].links[ORDER][AFTER]) {
        visit_tree(store, store->records[id].links[ORDER][BEFORE], slice);
        visit(store, id, slice);
    }
}

void p2pkv_add_stamps(const Store *store, uint32_t bucket, uint32_t bits, uint32_t number,
                      struct p2pkv_packer *out) {
    struct slice slice = {bits, number};
    visit_tree(store, store->buckets[bucket].tree, &slice);
    uint32_t id = store->buckets[bucket].unsorted.first;
    for (; id; id = store->records[id].links[ORDER][AFTER])
        visit(store, id, &slice);
    p2pkv_add_items(out, &slice.stamps);
}
