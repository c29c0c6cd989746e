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
