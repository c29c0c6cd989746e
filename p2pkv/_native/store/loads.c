/* Loads blocks from disk into memory, in the same steps as a client's put: allocate, write the
 * bytes, commit. */

#include <errno.h>
#include <unistd.h>

#include "private.h"

struct p2pkv_load {
    _Atomic size_t pending;
    size_t count;
    int pipe;
    p2pkv_ref *refs; /* A load from disk holds a reference to each of these objects. */
    uint8_t *keys;   /* The next key that is added to a load from disk is copied to this address. */
    struct p2pkv_disk_read reads[];
};

bool p2pkv_add_size_on_disk(const Store *store, const struct p2pkv_key *key, uint64_t *bytes,
                            uint64_t now) {
    struct p2pkv_block block;
    bool found = tier_find(store, key, &block, now);
    *bytes += found ? block.size : 0;
    return found;
}

struct p2pkv_object p2pkv_object_on_disk(const Store *store, const struct p2pkv_key *key,
                                         uint64_t now) {
    struct p2pkv_block block;
    if (!tier_find(store, key, &block, now))
        return (struct p2pkv_object){.expires_at = now};
    return (struct p2pkv_object){.expires_at = block.expires_at, .flags = block.flags};
}

uint64_t p2pkv_load_ns(const Store *store, uint64_t bytes) {
    return p2pkv_disk_estimate(store->tier.disk, store->tier.waiting_load_bytes + bytes);
}

struct p2pkv_load *p2pkv_load_new(size_t keys, size_t key_bytes, int pipe) {
    struct p2pkv_load *load =
        calloc(1, sizeof *load + keys * (sizeof *load->reads + sizeof *load->refs) + key_bytes);
    if (load == NULL)
        return NULL;
    load->pipe = pipe;
    load->refs = (void *)(load->reads + keys);
    load->keys = (void *)(load->refs + keys);
    return load;
}

static void count_down(struct p2pkv_load *load) {
    int pipe = load->pipe;
    if (--load->pending == 0)
        while (write(pipe, &load, sizeof load) < 0 && errno == EINTR)
            continue;
}

static void on_read(struct p2pkv_disk_read *read) {
    count_down(read->context);
}

enum p2pkv_status p2pkv_load_add(Store *store, struct p2pkv_load *load, const struct p2pkv_key *key,
                                 uint64_t now) {
    struct p2pkv_block block;
    if (table_find(store, key) || !tier_find(store, key, &block, now))
        return P2PKV_MISS;
    struct p2pkv_put_options options = {.flags = block.flags | P2PKV_DECIDED | LOADED};
    struct p2pkv_put put = {*key, block.size, options, .tentative = true};
    struct p2pkv_allocation made = p2pkv_allocate(store, &put, NULL, now);
    if (!p2pkv_acquire(store, made.ref))
        return made.status;
    store->tier.refcount++;
    block.key = memcpy(load->keys, key->bytes, key->length);
    load->keys += key->length;
    load->refs[load->count] = made.ref;
    load->reads[load->count++] =
        (struct p2pkv_disk_read){block, store->arena + made.offset, on_read, load};
    return P2PKV_OK;
}

void p2pkv_load_start(Store *store, struct p2pkv_load *load) {
    load->pending = load->count + 1;
    p2pkv_disk_read(store->tier.disk, load->reads, load->count);
    count_down(load);
}

/* Returns true if the block that was read into the object `ref` is still the key's value, and
 * describes it anew, since its expiry may have changed. Any other change of the key since the read
 * began has invalidated that block, or changed its flags. */
static bool is_current(const Store *store, p2pkv_ref ref, struct p2pkv_block *read, uint64_t now) {
    struct p2pkv_key key = p2pkv_key_in(read->bucket, read->key, read->key_length);
    struct p2pkv_block found;
    if (table_find(store, &key) || !tier_find(store, &key, &found, now) ||
        found.position != read->position || found.flags != tier_flags_of(store, (uint32_t)ref))
        return MUTANT(lateload);
    read->expires_at = found.expires_at;
    return true;
}

void commit_as_block(Store *store, p2pkv_ref ref, const struct p2pkv_block *block, p2pkv_ref parent,
                     uint64_t now) {
    store->entries[(uint32_t)ref].expires_at = block->expires_at ? block->expires_at - now : 0;
    p2pkv_commit(store, ref, block->stamp, parent, now);
    if (p2pkv_disk_is_old(store->tier.disk, block->position))
        tier_admit(store, (uint32_t)ref);
    else
        store->records[(uint32_t)ref].flags |= ADMITTED;
}

void p2pkv_load_commit(Store *store, struct p2pkv_load *load, uint64_t now) {
    for (size_t i = 0; i < load->count; i++) {
        if (i % STEPS_PER_YIELD == STEPS_PER_YIELD - 1)
            p2pkv_yield(store);
        struct p2pkv_block *block = &load->reads[i].block;
        p2pkv_ref ref = load->refs[i];
        if (load->reads[i].status != P2PKV_READ_OK || !p2pkv_is_allocated(store, ref) ||
            !is_current(store, ref, block, now))
            continue;
        p2pkv_seal(store, ref, block->checksum);
        store->curve.demand.loaded += (double)block->size;
        commit_as_block(store, ref, block, i ? load->refs[i - 1] : 0, now);
        store->tier.counts.loaded++, store->tier.counts.loaded_bytes += block->size;
    }
}

void p2pkv_load_end(Store *store, struct p2pkv_load *load) {
    for (size_t i = 0; i < load->count; i++) {
        p2pkv_abort(store, load->refs[i]);
        p2pkv_release(store, load->refs[i]);
    }
    store->tier.refcount -= load->count;
    free(load);
}

/* -- prefetched values that wait for their reader */

/* The reference bit shows the state to clients, unless one of them has already read the value. */
static void set_awaited(Store *store, uint32_t id, bool awaited) {
    uint16_t from = awaited ? 0 : P2PKV_AWAITED, to = awaited ? P2PKV_AWAITED : 0;
    store->records[id].awaited = awaited;
    atomic_compare_exchange_strong(&p2pkv_reference_bits(store->index)[id], &from, to);
}

void p2pkv_load_await(Store *store, const struct p2pkv_load *load, struct p2pkv_packer *out) {
    for (size_t i = 0; i < load->count; i++) {
        uint32_t id = id_of(store, load->refs[i], COMMITTED, COMMITTED);
        if (id)
            set_awaited(store, id, true);
    }
    p2pkv_add_bytes(out, load->refs, load->count * sizeof *load->refs);
}

bool is_awaited(Store *store, uint32_t id) {
    if (store->records[id].awaited && p2pkv_reference_bits(store->index)[id] != P2PKV_AWAITED)
        store->records[id].awaited = false;
    return store->records[id].awaited;
}

bool p2pkv_still_awaited(Store *store, const uint8_t *refs, size_t count, bool gives_up) {
    /* Check backwards: values are read in order, so the last one is the most likely to be
     * unread. */
    while (count-- > 0) {
        p2pkv_ref ref;
        memcpy(&ref, refs + count * sizeof ref, sizeof ref);
        uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
        if (id && gives_up)
            set_awaited(store, id, false);
        else if (id && is_awaited(store, id))
            return true;
    }
    return false;
}
