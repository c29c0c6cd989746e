/* Checks that a store's index, extents, rings and metrics agree. Only tests use this. */

#include "native.h"
#include "private.h"

#define CHECK(claim) \
    if (!(claim))    \
    return #claim

/* The audit recomputes these sums from the arena's extents, to compare them with the store's
 * own. */
struct sums {
    struct metrics metrics;
    uint64_t digest, usage, softened, hard_pins, ringed, cells, hot_bytes, hot_count;
    struct account_sums {
        uint64_t used[RESOURCES], pinned[RESOURCES], dormant_pinned[RESOURCES];
        uint64_t directory[RESOURCES], batch_bytes, reserved_bytes, allocated;
    } accounts[P2PKV_TENANT_SLOTS];
};

/* Returns a weighted sum of usage counters. Sums of these agree only if each value is counted for
 * the right bucket and tenant. */
static uint64_t mark_of(uint64_t bucket, uint32_t slot, struct usage usage) {
    const uint64_t place[] = {bucket, slot};
    const uint8_t *bytes = (const uint8_t *)place;
    return usage.memory * p2pkv_hash_seeded(bytes, sizeof place, 1) +
           usage.metadata * p2pkv_hash_seeded(bytes, sizeof place, 2) +
           usage.pinned * p2pkv_hash_seeded(bytes, sizeof place, 3);
}

static const char *add_committed(const Store *store, uint32_t id, struct sums *sums) {
    const struct record *record = &store->records[id];
    const struct p2pkv_entry *entry = &store->entries[id];
    const struct p2pkv_value_header *header = header_of(store, id);
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    bool dormant = record->flags & DORMANT;
    CHECK((table_find(store, &key) == id) != dormant);
    CHECK(header->version == entry->version && header->size == entry->size);
    CHECK(header->key_hash == key.hash);
    if (!(record->flags & HARD))
        sums->ringed++, sums->metrics.evictable_bytes += length_of(store, id);
    sums->metrics.dormant += dormant, sums->metrics.dormant_bytes += dormant * entry->size;
    sums->hot_count += ring_of(store, id) == HOT_RING;
    if (ring_of(store, id) == HOT_RING || dormant)
        return NULL;
    if (entry->expires_at) {
        CHECK(store->heap[store->heap_at[id]] == id);
        CHECK(store->entries[store->heap[store->heap_at[id] / 2]].expires_at <= entry->expires_at);
        sums->metrics.timed++;
    } else {
        sums->digest += p2pkv_hash_seeded(bytes, key.length, record->stamp);
    }
    if (record->flags & SORTED) {
        struct p2pkv_range from_it = {key.bucket, bytes, NULL, key.length, 0};
        CHECK((uint32_t)p2pkv_next(store, &from_it, NULL, 0) == id);
    }
    const struct usage usage = {length_of(store, id), cost_of(store, id, METADATA),
                                record->flags & HARD ? length_of(store, id) : 0};
    sums->hard_pins += (record->flags & HARD) != 0;
    sums->usage += mark_of(entry->bucket, slot_of(store, id), usage);
    sums->metrics.objects++, sums->metrics.value_bytes += entry->size;
    return NULL;
}

static const char *add_extent(const Store *store, uint32_t id, struct sums *sums) {
    const struct record *record = &store->records[id];
    struct metrics *metrics = &sums->metrics;
    uint64_t length = length_of(store, id);
    if (record->state == FREE) {
        CHECK(!free_length(store, beside(store, id, AFTER)));
        metrics->free_extents++, metrics->free_bytes += length;
        return NULL;
    }
    if (record->state == RESERVED) {
        CHECK(record->stamp < store->slots);
        metrics->reserved_bytes += length;
        sums->accounts[record->stamp].reserved_bytes += length;
        sums->accounts[record->stamp].used[MEMORY] += length;
        return NULL;
    }
    CHECK(slot_of(store, id) < store->slots);
    struct account_sums *account = &sums->accounts[slot_of(store, id)];
    for (enum resource resource = 0; resource < RESOURCES; resource++) {
        account->used[resource] += cost_of(store, id, resource);
        if (record->state != RETIRED && record->flags & HARD)
            account->pinned[resource] += cost_of(store, id, resource);
        if (record->flags & DORMANT && record->flags & HARD)
            account->dormant_pinned[resource] += cost_of(store, id, resource);
    }
    sums->softened += soft_pin_end(store, id) == SOFTENED;
    metrics->metadata_bytes += P2PKV_METADATA + store->entries[id].key_length;
    for (uint32_t cell = store->entries[id].cell; cell; cell = p2pkv_cells(store->index)[cell].next)
        sums->cells++;
    if (record->state == RETIRED) {
        CHECK(record->refcount > 0);
        metrics->retired++, metrics->retired_bytes += length;
        return NULL;
    }
    bool hot = ring_of(store, id) == HOT_RING;
    sums->hot_bytes += hot ? length : 0;
    const struct bucket *bucket = bucket_of(store, id);
    CHECK(record->state != UNUSED);
    CHECK(hot || record->flags & DORMANT || bucket->open ||
          (record->state == COMMITTED && bucket->objects));
    if (record->flags & HARD)
        metrics->hard_pinned++, metrics->hard_pinned_bytes += length;
    metrics->batch_bytes += ring_of(store, id) == BATCH_RING ? length : 0;
    metrics->redundant_bytes += ring_of(store, id) == REDUNDANT_RING ? length : 0;
    metrics->allocated += record->state != COMMITTED;
    account->batch_bytes += ring_of(store, id) == BATCH_RING ? length : 0;
    if (ring_of(store, id) == DIRECTORY_RING)
        for (enum resource resource = 0; resource < RESOURCES; resource++)
            account->directory[resource] += cost_of(store, id, resource);
    account->allocated += record->state != COMMITTED;
    return record->state == COMMITTED ? add_committed(store, id, sums) : NULL;
}

static uint64_t queued(const Store *store, const struct list *lists, size_t n, enum state state) {
    uint64_t count = 0;
    for (size_t i = 0; i < n; i++)
        for (uint32_t id = lists[i].first; id; id = store->records[id].links[QUEUE][AFTER])
            count += store->records[id].state == state;
    return count;
}

static const char *audit_account(const Store *store, uint32_t slot, const struct account_sums *sums) {
    const struct account *account = &store->accounts[slot];
    CHECK(memcmp(account->used, sums->used, sizeof sums->used) == 0);
    CHECK(memcmp(account->pinned, sums->pinned, sizeof sums->pinned) == 0);
    CHECK(memcmp(account->dormant_pinned, sums->dormant_pinned, sizeof sums->pinned) == 0);
    CHECK(account->batch_bytes == sums->batch_bytes && account->allocated == sums->allocated);
    CHECK(memcmp(account->directory, sums->directory, sizeof sums->directory) == 0);
    CHECK(account->reserved_bytes == sums->reserved_bytes);
    for (enum ring ring = 0; ring < RINGS; ring++)
        for (uint32_t id = account->rings[ring].first; id; id = store->records[id].links[QUEUE][AFTER])
            CHECK(slot_of(store, id) == slot && ring_of(store, id) == ring);
    uint32_t old = account->last_old;
    CHECK(!old || (store->records[old].state == COMMITTED && ring_of(store, old) == MAIN_RING &&
                   slot_of(store, old) == slot));
    return NULL;
}

const char *p2pkv_audit(const Store *store) {
    struct sums sums = {0};
    uint64_t end = 0, digest = 0, objects = 0, dormant = 0, usage = 0, hard_pins = 0;
    for (uint32_t id = store->places.first; id; id = beside(store, id, AFTER)) {
        CHECK(store->entries[id].offset == end + P2PKV_VALUE_HEADER);
        end += length_of(store, id);
        const char *wrong = add_extent(store, id, &sums);
        if (wrong != NULL)
            return wrong;
    }
    for (uint64_t i = 0; i < store->options.buckets; i++) {
        sums.metrics.buckets += store->buckets[i].open;
        digest += store->buckets[i].digest, objects += store->buckets[i].objects;
        dormant += store->buckets[i].dormant.count, hard_pins += store->buckets[i].hard_pins;
        for (uint32_t slot = 0; slot < store->slots; slot++)
            if (usage_in(store, i, slot)->memory || usage_in(store, i, slot)->pinned)
                usage += mark_of(i, slot, *usage_in(store, i, slot));
    }
    CHECK(end == store->usable);
    CHECK(sums.hot_bytes == store->hot.bytes && sums.hot_count == store->hot.count);
    CHECK(memcmp(&sums.metrics, &store->metrics, sizeof sums.metrics) == 0);
    CHECK(digest == sums.digest && objects == sums.metrics.objects);
    CHECK(dormant == sums.metrics.dormant && hard_pins == sums.hard_pins);
    CHECK(usage == sums.usage && sums.softened == store->soft_pins.softened);
    uint64_t ringed = 0, guaranteed = 0;
    for (uint32_t slot = 0; slot < store->slots; slot++) {
        const char *wrong = audit_account(store, slot, &sums.accounts[slot]);
        if (wrong != NULL)
            return wrong;
        ringed += queued(store, store->accounts[slot].rings, RINGS, COMMITTED);
        guaranteed += store->accounts[slot].least[MEMORY];
    }
    CHECK(ringed == sums.ringed && guaranteed <= memory_of(store));
    CHECK(queued(store, store->bins, BINS, FREE) == sums.metrics.free_extents);
    CHECK(store->numbers.backed == 1 + store->numbers.spare + store->places.count);
    CHECK(store->cells.backed == 1 + store->cells.spare + sums.cells);
    CHECK(sums.metrics.metadata_bytes <= store->options.metadata_bytes);
    return NULL;
}
