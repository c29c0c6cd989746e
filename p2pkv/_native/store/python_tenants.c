/* Binds the store's functions for tenants. This file only converts arguments and results. */

#include "binding.h"
#include "private.h"

#define METHOD(name) BINDING(store, name, true)

METHOD(set_tenants) {
    struct p2pkv_tenant_shares tenants[P2PKV_TENANT_SLOTS];
    size_t count = p2pkv_unpack_array(&c->in), length;
    c->in.failed |= count >= P2PKV_TENANT_SLOTS;
    for (size_t i = 0; i < count && !c->in.failed; i++) {
        p2pkv_unpack_array(&c->in);
        const uint8_t *prefix = p2pkv_unpack_bytes(&c->in, &length);
        if ((c->in.failed |= length != sizeof tenants[i].prefix))
            return;
        memcpy(tenants[i].prefix, prefix, length);
        tenants[i].least_ppm = number(c), tenants[i].most_ppm = number(c);
    }
    const uint8_t *removed = p2pkv_unpack_bytes(&c->in, &length);
    if (c->in.failed)
        return;
    p2pkv_set_shares(store, tenants, count);
    c->out.failed = !p2pkv_set_removed(store, removed, length / P2PKV_TENANT_PREFIX_BYTES);
}

METHOD(soften_pins) {
    give(c, objects_soften_pins(store));
}

METHOD(erase) {
    give(c, p2pkv_erase(store));
}

METHOD(erasing) {
    give(c, store->erasing.left != 0);
}

/* Returns the usage, shares and counters of each given tenant, as an objects.Account. */
METHOD(accounts) {
    const uint64_t whole[] = {memory_of(store), store->options.metadata_bytes};
    EACH {
        const struct account *a = &store->accounts[number(c) % P2PKV_TENANT_SLOTS];
        const struct {
            uint64_t memory[3], metadata[3], pinned;
            struct account_counters counters;
        } row = {
            {a->used[MEMORY], a->least[MEMORY], min(a->most[MEMORY], whole[MEMORY])},
            {a->used[METADATA], a->least[METADATA], min(a->most[METADATA], whole[METADATA])},
            a->pinned[MEMORY],
            a->counters,
        };
        GIVE(row);
    }
}

/* Returns an objects.BucketUsage for each open bucket and each tenant that has values in it. */
METHOD(bucket_usage) {
    struct p2pkv_items rows = {0};
    for (uint32_t slot = 0; slot < store->slots; slot++) {
        uint64_t buckets = store->accounts[slot].used[MEMORY] ? store->options.buckets : 0;
        for (uint64_t at = 0; at < buckets; at++) {
            const struct usage *usage = usage_in(store, at, slot);
            if (!is_open(store, at) || !usage->memory)
                continue;
            const uint64_t row[] = {at, slot, usage->memory, usage->metadata, usage->pinned};
            p2pkv_add_uints(&rows.packed, row, sizeof row / sizeof *row);
            rows.count++;
        }
        p2pkv_yield(store);
    }
    p2pkv_add_items(&c->out, &rows);
}

/* Returns an objects.ShareLimits for each known tenant, and for the cluster key. */
METHOD(share_limits) {
    struct p2pkv_items rows = {0};
    for (uint32_t slot = 0; slot < store->slots; slot++) {
        const struct account *a = &store->accounts[slot];
        if (!a->known)
            continue;
        const uint64_t row[] = {slot, min(a->most[MEMORY], whole_of(store, MEMORY)),
                                share_pin_limit(store, a, MEMORY)};
        p2pkv_add_uints(&rows.packed, row, sizeof row / sizeof *row);
        rows.count++;
    }
    p2pkv_add_items(&c->out, &rows);
}
