/* Tenant quotas for memory and metadata. This file chooses the tenant to evict from, and eviction.c
 * chooses the value.
 *
 * Each tenant has an *account* (its quota counters), which is charged for its reservations and for
 * every extent that holds one of its keys, in any state. The account in slot 0 belongs to clients
 * that use the cluster key. Its guarantee is whatever is not guaranteed to a tenant.
 *
 * Usage above an account's guarantee is *borrowed*. When a resource runs out, values are evicted
 * from the account that has borrowed the most, counting the new value as already stored. A tenant
 * that floods the store therefore ends up evicting its own values. An account that has borrowed
 * nothing loses values only to its own puts.
 *
 * *Overflow* blocks, which engines on other hosts have saved here, have no claim to an equal part
 * of the borrowed memory. They would keep it for good once their tenant stops sending more, and the
 * tenants of this host would then overflow in turn. So they go first once they are the oldest.
 *
 * Hard-pinned memory cannot be reclaimed, so it must not come out of another tenant's guarantee.
 * If a tenant's pins leave too little of its guarantee for its other values, that guarantee grows at
 * the expense of slot 0.
 *
 * The *quota* applies to new pins. Each account may pin the fraction `hard_pin_ppm` of its
 * guarantee. A tenant's further pins count against the pin quota of slot 0.
 *
 * The higher *limit* applies to pins that were already acknowledged: on copies, after a restart,
 * and after the shares change. It is the same rule with a larger fraction (`hard_pin_limit`), so
 * that every account can still put values and load them from disk. A hard pin beyond the limit is
 * softened until there is room again (soft_pins.c).
 *
 * A node above its quota still accepts an overwrite of a hard-pinned value that is no larger. A put
 * that shares or pins rule out evicts nothing. */

#include "engine_keys.h"
#include "private.h"

/* -- the shares */

void shares_update(Store *store) {
    const uint64_t whole[] = {memory_of(store), store->options.metadata_bytes};
    for (struct account *a = store->accounts; a < store->accounts + store->slots; a++)
        for (enum resource resource = 0; resource < RESOURCES; resource++) {
            a->least[resource] = part_of(whole[resource], a->shares.least_ppm);
            a->most[resource] = a->shares.most_ppm < MILLION
                                    ? part_of(whole[resource], a->shares.most_ppm)
                                    : NO_LIMIT;
        }
}

void p2pkv_set_shares(Store *store, const struct p2pkv_tenant_shares *tenants, size_t count) {
    for (struct account *a = store->accounts; a < store->accounts + P2PKV_TENANT_SLOTS; a++) {
        a->known = false;
        a->shares.least_ppm = 0, a->shares.most_ppm = MILLION;
        a->most[MEMORY] = a->most[METADATA] = NO_LIMIT;
    }
    uint64_t rest = MILLION;
    for (const struct p2pkv_tenant_shares *tenant = tenants; count > 0; count--, tenant++) {
        struct account *account =
            account_in(store, p2pkv_tenant_slot(tenant->prefix, sizeof tenant->prefix));
        /* A tenant does not inherit the counters of an earlier one with the same number. */
        if (account->shares.prefix[0] &&
            memcmp(account->shares.prefix, tenant->prefix, sizeof tenant->prefix))
            account->counters = (struct account_counters){0};
        account->known = true;
        account->shares = *tenant;
        account->shares.least_ppm = min(min(tenant->least_ppm, tenant->most_ppm), rest);
        rest -= account->shares.least_ppm;
    }
    struct account *cluster = account_in(store, 0);
    cluster->known = true;
    cluster->shares = (struct p2pkv_tenant_shares){.least_ppm = rest, .most_ppm = MILLION};
    store->has_tenants = false;
    for (uint32_t slot = 1; slot < store->slots; slot++)
        store->has_tenants |= store->accounts[slot].known;
    shares_update(store);
}

/* -- choosing the tenant that gives up memory */

/* Returns how many bytes of a tenant's account are safe from eviction for this put. */
static uint64_t guarantee(const Store *store, const struct claim *claim,
                          const struct account *account, enum resource resource) {
    uint64_t least = account->least[resource];
    if (account != store->accounts)
        return least + beyond(needed_for_pins(store, account->pinned[resource]), least);
    /* If this node has not yet received the shares of the put's tenant, that tenant's guarantee is
     * still included in the guarantee of slot 0. So the put may evict from slot 0. */
    if (!claim->account->known)
        return 0;
    for (const struct account *a = account + 1; a < store->accounts + store->slots; a++)
        least = beyond(least, beyond(needed_for_pins(store, a->pinned[resource]), a->least[resource]));
    return least;
}

bool is_within_guarantee(const struct claim *claim) {
    const struct account *account = claim->account;
    return account->used[MEMORY] + claim->bytes[MEMORY] <= account->least[MEMORY] &&
           account->used[METADATA] + claim->bytes[METADATA] <= account->least[METADATA];
}

uint64_t share_to_give(const Store *store, const struct claim *claim, const struct account *account,
                       enum resource resource) {
    uint64_t used = account->used[resource], unpinned = used - account->pinned[resource];
    if (account == claim->account)
        return unpinned;
    return min(unpinned, beyond(used, guarantee(store, claim, account, resource)));
}

/* Returns true if the account's oldest value is an overflow block, and older than the donor's. Only
 * the main rings are compared, since values in the others are evicted regardless of their age. */
static bool has_older_overflow(const Store *store, const struct account *account,
                               const struct account *donor) {
    uint32_t id = account->rings[MAIN_RING].first, rival = donor->rings[MAIN_RING].first;
    if (!id || !rival || stored_since(store, id) <= stored_since(store, rival))
        return false;
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    return p2pkv_is_overflow(key.bytes, key.length);
}

struct account *share_donor(Store *store, const struct claim *claim, enum resource resource,
                            Slots passed) {
    struct account *donor = passed & slot_bit(store, claim->account) ? NULL : claim->account;
    if (store->slots == 1)
        return donor;
    uint64_t most = donor ? beyond(donor->used[resource] + claim->bytes[resource],
                                   guarantee(store, claim, donor, resource))
                          : 0;
    for (struct account *a = store->accounts; a < store->accounts + store->slots; a++) {
        if (a->used[resource] == a->pinned[resource] || passed & slot_bit(store, a))
            continue;
        uint64_t borrowed = beyond(a->used[resource], guarantee(store, claim, a, resource));
        if (borrowed > most)
            donor = a, most = borrowed;
    }
    for (struct account *a = store->accounts; donor && a < store->accounts + store->slots; a++)
        if (a != donor && !(passed & slot_bit(store, a)) && has_older_overflow(store, a, donor) &&
            a->used[resource] > guarantee(store, claim, a, resource))
            donor = a;
    return donor;
}

Slots shares_spared(const Store *store, const struct claim *claim) {
    Slots spared = 0;
    for (const struct account *a = store->accounts; a < store->accounts + store->slots; a++)
        if (a != claim->account && !share_to_give(store, claim, a, MEMORY))
            spared |= slot_bit(store, a);
    return spared;
}

uint64_t shares_obtainable(const Store *store, const struct claim *claim) {
    uint64_t bytes = store->metrics.free_bytes;
    for (const struct account *a = store->accounts; a < store->accounts + store->slots; a++)
        bytes += share_to_give(store, claim, a, MEMORY);
    return bytes;
}

/* -- hard pins */

uint64_t share_pin_limit(const Store *store, const struct account *account, enum resource resource) {
    uint64_t left = hard_pin_limit(store, store->accounts[0].least[resource]), own = 0;
    for (const struct account *a = store->accounts; a < store->accounts + store->slots; a++) {
        uint64_t guaranteed = a == store->accounts ? 0 : hard_pin_limit(store, a->least[resource]);
        if (a == account)
            own = guaranteed;
        else
            left = beyond(left, beyond(a->pinned[resource], guaranteed));
    }
    uint64_t most = min(account->most[resource], whole_of(store, resource));
    return min(own + left, hard_pin_limit(store, most));
}

static uint64_t pins_of(const struct account *account, enum resource resource, bool granted) {
    return account->pinned[resource] - (granted ? account->dormant_pinned[resource] : 0);
}

static uint64_t all_pins(const Store *store, const struct claim *claim, enum resource resource,
                         bool granted) {
    uint64_t pinned = claim->bytes[resource];
    for (const struct account *a = store->accounts; a < store->accounts + store->slots; a++)
        pinned += pins_of(a, resource, granted);
    return pinned;
}

/* Returns true if a pin fits, given that pins may take `ppm` of each guarantee, and `most` bytes in
 * the claim's account. */
static bool fits_guarantees(const Store *store, const struct claim *claim, enum resource resource,
                            uint64_t ppm, uint64_t most, bool granted) {
    uint64_t common = 0;
    for (const struct account *a = store->accounts; a < store->accounts + store->slots; a++) {
        uint64_t claimed = a == claim->account ? claim->bytes[resource] : 0;
        uint64_t pinned = pins_of(a, resource, granted) + claimed;
        uint64_t own = a == store->accounts ? 0 : part_of(a->least[resource], ppm);
        /* Hard pins may take only a part of a tenant's maximum share, or it could store nothing
         * else. */
        if (a == claim->account && (pinned > most || pinned <= own))
            return pinned <= most;
        common += beyond(pinned, own);
    }
    return common <= part_of(store->accounts[0].least[resource], ppm);
}

static bool fits_limit(const Store *store, const struct claim *claim, bool granted) {
    for (enum resource resource = 0; resource < RESOURCES; resource++) {
        uint64_t most = min(claim->account->most[resource], whole_of(store, resource));
        if (!fits_guarantees(store, claim, resource, hard_pin_limit(store, MILLION),
                             hard_pin_limit(store, most), granted) ||
            all_pins(store, claim, resource, granted) >
                hard_pin_limit(store, whole_of(store, resource)))
            return false;
    }
    return true;
}

static bool fits_tenant_quotas(const Store *store, const struct claim *claim) {
    uint64_t ppm = store->options.hard_pin_ppm;
    for (enum resource resource = 0; resource < RESOURCES; resource++) {
        uint64_t most = part_of(claim->account->most[resource], ppm);
        if (!fits_guarantees(store, claim, resource, ppm, most, false))
            return false;
    }
    return true;
}

static bool fits_node_quota(const Store *store, const struct claim *claim, bool granted) {
    return all_pins(store, claim, MEMORY, granted) <= hard_pin_quota(store);
}

bool limit_allows(const Store *store, const struct claim *claim, bool granted) {
    /* Without tenants, the quota does not cover the index. Whatever it allows may also be kept. */
    return fits_limit(store, claim, granted) ||
           (!store->has_tenants && fits_node_quota(store, claim, granted));
}

bool quota_allows(Store *store, const struct claim *claim) {
    /* The tenants' quotas add up to the node's. That is not checked as well, because copies may
     * exceed it, and would then use up the quotas of other tenants. */
    bool fits_own = !store->has_tenants || fits_tenant_quotas(store, claim);
    bool allows = store->has_tenants ? fits_own && fits_limit(store, claim, false)
                                     : fits_node_quota(store, claim, false);
    /* A pin that its tenant's own quota rejects is not counted in the node's metric. */
    store->counters.refused_quota += !allows && (fits_own || claim->account == store->accounts);
    claim->account->counters.refused_quota += !allows;
    return allows;
}
