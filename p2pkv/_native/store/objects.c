/* Adds, changes and removes the store's objects. All data structures that refer to an object are
 * updated here, together. */

#include "native.h"
#include "engine_keys.h"
#include "private.h"
#include "tenant.h"

/* A list of changed or evicted keys grows to at most this many bytes while nobody collects it. */
enum { NOTES_MAX = 64 << 20 };

/* -- updating each data structure. `sign` is 1 to add an object, and -1 to remove it. */

void note_change(Store *store, const struct p2pkv_key *key) {
    struct bucket *bucket = &store->buckets[key->bucket];
    if (bucket->watched) {
        bucket->changes.packed.failed |= bucket->changes.packed.length > NOTES_MAX;
        p2pkv_add_bytes(&bucket->changes.packed, key->bytes, key->length);
        bucket->changes.count++;
    }
}

static void note_write(Store *store, uint32_t id, const struct p2pkv_key *key) {
    note_change(store, key);
    if (store->tier.disk)
        tier_replace(store, id, key);
}

/* Updates the expiry heap for an object with a TTL, and the bucket's anti-entropy digest for any
 * other object. Digests omit objects with a TTL, because each replica expires them by its own
 * clock. */
static void count_life(Store *store, uint32_t id, const struct p2pkv_key *key, int sign) {
    if (store->entries[id].expires_at)
        (sign > 0 ? heap_add : heap_remove)(store, id);
    else
        bucket_of(store, id)->digest +=
            sign * p2pkv_hash_seeded(key->bytes, key->length, store->records[id].stamp);
}

static void count_usage(Store *store, uint32_t id, int sign) {
    struct usage *usage = usage_in(store, store->entries[id].bucket, slot_of(store, id));
    usage->memory += sign * cost_of(store, id, MEMORY);
    usage->metadata += sign * cost_of(store, id, METADATA);
    if (store->records[id].flags & HARD) {
        usage->pinned += sign * cost_of(store, id, MEMORY);
        bucket_of(store, id)->hard_pins += sign;
    }
}

static void count_value(Store *store, uint32_t id, int sign) {
    uint64_t size = store->entries[id].size;
    count_usage(store, id, sign);
    bucket_of(store, id)->objects += sign;
    bucket_of(store, id)->value_bytes += sign * size;
    store->metrics.objects += sign;
    store->metrics.value_bytes += sign * size;
}

void object_charge(Store *store, uint32_t id, int sign) {
    struct account *account = account_in(store, slot_of(store, id));
    for (enum resource resource = 0; resource < RESOURCES; resource++)
        account->used[resource] += sign * cost_of(store, id, resource);
    store->metrics.metadata_bytes += sign * cost_of(store, id, METADATA);
}

static void count_bytes(Store *store, uint32_t id, int sign) {
    if (ring_of(store, id) == HOT_RING)
        store->hot.bytes += sign * length_of(store, id);
    if (ring_of(store, id) == BATCH_RING) {
        store->metrics.batch_bytes += sign * length_of(store, id);
        account_of(store, id)->batch_bytes += sign * length_of(store, id);
    }
    if (ring_of(store, id) == REDUNDANT_RING)
        store->metrics.redundant_bytes += sign * length_of(store, id);
    if (ring_of(store, id) == DIRECTORY_RING)
        for (enum resource resource = 0; resource < RESOURCES; resource++)
            account_of(store, id)->directory[resource] += sign * cost_of(store, id, resource);
    if (store->records[id].flags & HARD) {
        store->metrics.hard_pinned += sign;
        store->metrics.hard_pinned_bytes += sign * length_of(store, id);
        struct account *account = account_of(store, id);
        for (enum resource resource = 0; resource < RESOURCES; resource++) {
            account->pinned[resource] += sign * cost_of(store, id, resource);
            if (store->records[id].flags & DORMANT)
                account->dormant_pinned[resource] += sign * cost_of(store, id, resource);
        }
        store->too_long = sign > 0 ? store->too_long : 0;
    }
}

void object_set_dormant(Store *store, uint32_t id, bool dormant) {
    count_bytes(store, id, -1);
    store->records[id].flags = (store->records[id].flags & ~DORMANT) | (dormant ? DORMANT : 0);
    count_bytes(store, id, 1);
}

static void ring_enter(Store *store, uint32_t id, uint32_t parent) {
    enum ring ring = ring_of(store, id);
    if (ring != RINGS) {
        struct account *account = account_of(store, id);
        bool together = ring == ring_of(store, parent) && account == account_of(store, parent);
        list_insert(store, &account->rings[ring], QUEUE, id, together ? parent : 0);
        store->metrics.evictable_bytes += length_of(store, id);
    }
}

static void ring_leave(Store *store, uint32_t id) {
    enum ring ring = ring_of(store, id);
    if (ring != RINGS) {
        ring_remove(store, ring, id);
        store->metrics.evictable_bytes -= length_of(store, id);
    }
}

void object_leave_ring(Store *store, uint32_t id) {
    ring_leave(store, id);
    count_bytes(store, id, -1);
}

void object_enter_ring(Store *store, uint32_t id, uint32_t parent) {
    count_bytes(store, id, 1);
    ring_enter(store, id, parent);
}

void object_enter_bucket(Store *store, uint32_t id, const struct p2pkv_key *key) {
    list_insert(store, &bucket_of(store, id)->unsorted, ORDER, id, 0);
    count_life(store, id, key, 1);
    count_value(store, id, 1);
}

void object_leave_bucket(Store *store, uint32_t id, const struct p2pkv_key *key) {
    order_remove(store, id, key);
    count_life(store, id, key, -1);
    count_value(store, id, -1);
}

/* -- removing */

static uint32_t destroy(Store *store, uint32_t id) {
    *header_of(store, id) = (struct p2pkv_value_header){0};
    /* Readers must see a freed value's cleared header before any new bytes in its memory. */
    atomic_thread_fence(memory_order_release);
    object_charge(store, id, -1);
    if (is_erased(store, account_of(store, id), store->entries[id].key))
        erasing_wipe(store, id);
    soft_pin_set_end(store, id, 0);
    key_erase(store, id);
    return extent_free(store, id);
}

static uint32_t retire(Store *store, uint32_t id) {
    count_bytes(store, id, -1);
    if (!store->records[id].refcount)
        return destroy(store, id);
    store->records[id].state = RETIRED;
    store->metrics.retired++;
    store->metrics.retired_bytes += length_of(store, id);
    return 0;
}

uint32_t object_discard(Store *store, uint32_t id) {
    ring_leave(store, id);
    return retire(store, id);
}

static void remember_departure(Store *store, const struct p2pkv_key *key, enum p2pkv_reason reason,
                               uint32_t written) {
    *departure_of(store, key) = (struct departure){p2pkv_chain_hash(key), written,
                                                   store->now / SECOND, reason,
                                                   p2pkv_tenant_slot(key->bytes, key->length)};
}

static void note_departure(Store *store, uint32_t id, const struct p2pkv_key *key,
                           enum p2pkv_reason reason) {
    uint64_t written = min(header_of(store, id)->written_at, store->now);
    uint64_t age = (store->now - written) / SECOND;
    if (reason != P2PKV_OVERWRITTEN)
        remember_departure(store, key, reason,
                           store->records[id].flags & LOADED ? UNKNOWN_SECOND : written / SECOND);
    /* Evicting a redundant block loses no data, so its short lifetime does not indicate a memory
     * shortage. */
    if (reason == P2PKV_EVICTED && store->records[id].redundant) {
        store->counters.redundant_evicted_bytes += store->entries[id].size;
        if (p2pkv_is_overflow(key->bytes, key->length))
            account_of(store, id)->counters.redundant_overflow_bytes += store->entries[id].size;
        return;
    }
    if (reason == P2PKV_EVICTED) {
        store->counters.softened_evictions += soft_pin_end(store, id) == SOFTENED;
        bucket_of(store, id)->carried.evicted_bytes += store->entries[id].size;
        account_of(store, id)->counters.evictions++;
        account_of(store, id)->counters.evicted_bytes += store->entries[id].size;
    }
    store->lost.objects[reason]++;
    store->lost.bytes[reason] += store->entries[id].size;
    store->lost.seconds[reason] += age;
    store->lost.ages[reason][age ? min(64 - __builtin_clzll(age), AGES - 1) : 0]++;
}

static void note_removal(Store *store, const struct p2pkv_key *key, enum p2pkv_reason reason) {
    if (store->removals != NULL && reason != P2PKV_OVERWRITTEN && reason != P2PKV_DROPPED)
        store->removals[store->removed++ % REMOVALS] =
            (struct p2pkv_removal){key->hash, p2pkv_tenant_slot(key->bytes, key->length)};
}

void p2pkv_add_removals(Store *store, uint32_t tenant, uint64_t since, uint64_t most,
                        struct p2pkv_packer *out) {
    bool kept = store->removals != NULL;
    if (!kept)
        store->removals = malloc(REMOVALS * sizeof *store->removals);
    if (store->tier.disk && store->removals != NULL)
        store->removed = p2pkv_disk_take_gone(store->tier.disk, store->removals, store->removed);
    kept = kept && since <= store->removed && store->removed - since <= REMOVALS;
    uint64_t count = 0;
    for (uint64_t at = since; kept && at < store->removed; at++)
        count += store->removals[at % REMOVALS].tenant == tenant;
    p2pkv_add_array(out, 2);
    p2pkv_add_uint(out, store->removed);
    if (!kept || count > most) {
        p2pkv_add_nil(out);
        return;
    }
    p2pkv_add_array(out, count);
    for (; since < store->removed; since++)
        if (store->removals[since % REMOVALS].tenant == tenant)
            p2pkv_add_uint(out, store->removals[since % REMOVALS].hash);
}

/* Takes a committed object, which is already out of the index, out of all other structures. */
static uint32_t leave(Store *store, uint32_t id, const struct p2pkv_key *key,
                      enum p2pkv_reason reason) {
    object_leave_bucket(store, id, key);
    curve_leave(store, id, reason);
    note_departure(store, id, key, reason);
    return object_discard(store, id);
}

static void prefetch_extent(const Store *store, uint32_t id) {
    p2pkv_prefetch_bytes(&store->records[id], sizeof(struct record));
    __builtin_prefetch(&store->entries[id]);
}

static void prefetch_around(const Store *store, uint32_t id) {
    prefetch_extent(store, beside(store, id, BEFORE));
    prefetch_extent(store, beside(store, id, AFTER));
    __builtin_prefetch(&p2pkv_cells(store->index)[store->entries[id].cell]);
    __builtin_prefetch(header_of(store, id));
}

void object_prefetch_next(const Store *store, uint32_t id, enum link by) {
    if (!(id = store->records[id].links[by][AFTER]))
        return;
    prefetch_extent(store, store->records[id].links[by][AFTER]);
    prefetch_around(store, id);
    __builtin_prefetch(p2pkv_chain_of(store->index, store->entries[id].hash));
}

void p2pkv_prefetch_removals(const Store *store, const struct p2pkv_key *const *keys,
                             size_t count) {
    uint32_t ids[P2PKV_PREFETCHED];
    for (size_t i = 0; i < count; i++)
        p2pkv_prefetch(store, keys[i]);
    for (int depth = 0; depth < P2PKV_PREFETCH_DEPTH; depth++)
        for (size_t i = 0; i < count; i++)
            p2pkv_prefetch_entry(store, keys[i], depth);
    for (size_t i = 0; i < count; i++)
        prefetch_extent(store, ids[i] = table_guess(store, keys[i], P2PKV_PREFETCH_DEPTH));
    for (size_t i = 0; i < count; i++)
        if (ids[i])
            prefetch_around(store, ids[i]);
    for (size_t i = 0; i < count; i++)
        /* Freeing a value merges it with adjacent free extents, which are unlinked from their free
         * lists. So prefetch their neighbours in those lists too. */
        for (int side = BEFORE; side <= AFTER; side++) {
            const struct record *next = &store->records[beside(store, ids[i], side)];
            if (next->state == FREE)
                for (int end = BEFORE; end <= AFTER; end++)
                    __builtin_prefetch(&store->records[next->links[QUEUE][end]].links);
        }
}

static uint32_t remove_hot_copy(Store *store, uint32_t id) {
    table_replace(store, id, 0);
    ring_leave(store, id);
    if (--store->hot.count == 0)
        p2pkv_serving_deadlines(store->index)[store->options.buckets] = 0;
    return retire(store, id);
}

uint32_t object_remove(Store *store, uint32_t id, enum p2pkv_reason reason) {
    if (ring_of(store, id) == HOT_RING)
        return remove_hot_copy(store, id);
    if (store->records[id].flags & DORMANT)
        return dormant_remove(store, id);
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    table_replace(store, id, 0);
    note_change(store, &key);
    note_removal(store, &key, reason);
    if (reason == P2PKV_DELETED)
        p2pkv_invalidate_on_disk(store, &key);
    return leave(store, id, &key, reason);
}

/* Evicts a value that stays on disk. The eviction is not reported, because the key keeps its
 * value. */
static uint32_t leave_for_disk(Store *store, uint32_t id) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    table_replace(store, id, 0);
    return leave(store, id, &key, P2PKV_EVICTED);
}

uint32_t object_lose(Store *store, uint32_t id, enum p2pkv_reason reason) {
    if (ring_of(store, id) == HOT_RING || store->records[id].flags & DORMANT)
        return object_remove(store, id, reason);
    if (!bucket_of(store, id)->open)
        return object_remove(store, id, P2PKV_DROPPED);
    if (store->tier.disk && reason == P2PKV_EVICTED && tier_keeps(store, id))
        return leave_for_disk(store, id);
    struct p2pkv_packer *out = &store->losses.packed;
    /* An evicted or corrupt value that is not recorded here is found by anti-entropy. */
    if (!bucket_of(store, id)->alone && out->length < NOTES_MAX) {
        uint8_t key[P2PKV_KEY_MAX];
        p2pkv_add_array(out, 5);
        p2pkv_add_uint(out, store->entries[id].bucket);
        p2pkv_add_bytes(out, key, p2pkv_copy_key(store, id, key));
        p2pkv_add_uint(out, store->records[id].stamp);
        p2pkv_add_uint(out, p2pkv_checksum_of(store, id));
        p2pkv_add_uint(out, reason);
        store->losses.count++;
    }
    return object_remove(store, id, reason);
}

void p2pkv_take_losses(Store *store, struct p2pkv_packer *out) {
    p2pkv_add_items(out, &store->losses);
}

enum p2pkv_status p2pkv_remove(Store *store, p2pkv_ref ref, enum p2pkv_reason reason) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    if (!id)
        return P2PKV_MISS;
    (reason == P2PKV_CORRUPTED ? object_lose : object_remove)(store, id, reason);
    return P2PKV_OK;
}

enum p2pkv_status p2pkv_delete(Store *store, const struct p2pkv_key *key, enum p2pkv_reason reason,
                               uint64_t now) {
    enum p2pkv_status status = p2pkv_remove(store, p2pkv_find(store, key, now), reason);
    if (status && p2pkv_is_on_disk(store, key, NULL, now)) {
        const struct departure *last = departure_of(store, key);
        remember_departure(store, key, reason,
                           is_departure_of(last, key) ? last->written : UNKNOWN_SECOND);
        note_removal(store, key, reason);
        status = P2PKV_OK;
    }
    if (reason == P2PKV_DELETED)
        p2pkv_add_tombstone(store, key);
    if (!MUTANT(keepdeleted))
        p2pkv_invalidate_on_disk(store, key);
    return status;
}

/* -- adding */

void object_begin(Store *store, uint32_t id, const struct p2pkv_put *put) {
    struct p2pkv_entry *entry = &store->entries[id];
    key_write(store, id, &put->key);
    entry->size = put->size;
    entry->version = ++store->version;
    entry->expires_at = put->options.ttl_ms * MILLISECOND;
    store->records[id].flags = put->options.flags & (DORMANT - 1);
    /* `of_prompt` stays set only if the engine will request disk admission for the whole prompt
     * (P2PKV_OFFERED). A replicated block, or one loaded from disk (P2PKV_DECIDED), does not carry
     * that flag, so it is treated as if it did, unless it is P2PKV_COLD. */
    if (!(put->options.flags & (P2PKV_OFFERED | P2PKV_DECIDED)) || put->options.flags & P2PKV_COLD)
        store->records[id].of_prompt = false;
    store->records[id].recomputed = (put->options.flags & P2PKV_RECOMPUTED) != 0;
    store->records[id].stamp = 0;
    store->records[id].written = p2pkv_second(store->now);
    list_insert(store, &bucket_of(store, id)->allocated, ORDER, id, 0);
    count_bytes(store, id, 1);
    store->metrics.allocated++;
    object_charge(store, id, 1);
    struct account *account = account_of(store, id);
    account->allocated++, account->allocated_at = store->records[id].written;
    __builtin_prefetch(header_of(store, id), 1);
}

static void end_allocation(Store *store, uint32_t id) {
    list_remove(store, &bucket_of(store, id)->allocated, ORDER, id);
    store->metrics.allocated--;
    account_of(store, id)->allocated--;
}

bool p2pkv_is_allocated(const Store *store, p2pkv_ref ref) {
    return id_of(store, ref, ALLOCATED, SEALED);
}

bool p2pkv_abort(Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, ALLOCATED, SEALED);
    if (id) {
        end_allocation(store, id);
        retire(store, id);
        store->counters.aborts++;
    }
    return id;
}

static void note_age(Store *store, uint32_t id, uint64_t now) {
    struct account *account = account_of(store, id);
    account->quarter_bytes += length_of(store, id);
    if (account->quarter_bytes >= memory_in(account) / 4)
        account->quarter++, account->quarter_bytes = 0;
    store->records[id].quarter = account->quarter % 32;
    header_of(store, id)->written_at = store->now = now;
    store->records[id].written = p2pkv_second(now);
    atomic_store_explicit(&p2pkv_reference_bits(store->index)[id], 0, memory_order_relaxed);
    store->reported[id] = 0;
    store->records[id].awaited = false;
}

static void show_hot_copy(Store *store, uint32_t id, uint32_t old) {
    if (old)
        remove_hot_copy(store, old);
    /* A new hot copy has no lease yet, so it counts as expired. */
    store->entries[id].expires_at = 1;
    store->hot.count++;
    ring_enter(store, id, 0);
    table_replace(store, 0, id);
}

void object_show(Store *store, uint32_t id, const struct p2pkv_key *key, uint32_t old,
                 uint32_t parent, uint64_t now) {
    struct p2pkv_entry *entry = &store->entries[id];
    end_allocation(store, id);
    store->records[id].state = COMMITTED;
    entry->expires_at += entry->expires_at ? now : 0;
    note_age(store, id, now);
    /* A value that was allocated before its tenant was removed is still committed, since a log may
     * rely on that. It is erased afterwards. */
    if (is_erased(store, account_of(store, id), key->bytes))
        erasing_begin(store);
    if (ring_of(store, id) == HOT_RING) {
        show_hot_copy(store, id, old);
        return;
    }
    ring_enter(store, id, parent);
    object_enter_bucket(store, id, key);
    table_replace(store, old, id);
    if (old) {
        enum p2pkv_reason reason = has_expired(store, old, now) ? P2PKV_EXPIRED : P2PKV_OVERWRITTEN;
        note_removal(store, key, reason);
        leave(store, old, key, reason);
    }
    if (p2pkv_is_overflow(key->bytes, key->length))
        account_of(store, id)->counters.overflow_bytes += entry->size;
    if (store->records[id].flags & LOADED)
        return;
    note_write(store, id, key);
    /* All write-once puts of a key have the same bytes, so an older copy stays valid and no
     * tombstone is needed. */
    if (!(store->records[id].flags & P2PKV_WRITE_ONCE))
        p2pkv_add_tombstone(store, key);
    bucket_of(store, id)->carried.puts++;
    bucket_of(store, id)->carried.put_bytes += entry->size;
    if (p2pkv_end_of_home(key->bytes, key->length))
        bucket_of(store, id)->carried.placed_bytes += entry->size;
    store->counters.puts++;
    store->counters.put_bytes += entry->size;
}

/* -- changing */

static enum p2pkv_status rewrite(Store *store, uint32_t id, uint64_t expires_at, uint64_t stamp) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    if (store->records[id].flags & DORMANT)
        return P2PKV_MISS;
    if (expires_at != store->entries[id].expires_at)
        p2pkv_add_tombstone(store, &key);
    count_life(store, id, &key, -1);
    struct p2pkv_chain *chain = change_begin(store, id);
    store->entries[id].expires_at = expires_at;
    change_end(chain);
    bool is_same_write = store->records[id].stamp == stamp;
    store->records[id].stamp = stamp;
    count_life(store, id, &key, 1);
    if (!is_same_write || !p2pkv_expire_on_disk(store, &key, expires_at, 0))
        note_write(store, id, &key);
    return P2PKV_OK;
}

enum p2pkv_status p2pkv_expire(Store *store, p2pkv_ref ref, uint64_t expires_at) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    return id ? rewrite(store, id, expires_at, store->records[id].stamp) : P2PKV_MISS;
}

enum p2pkv_status p2pkv_restamp(Store *store, p2pkv_ref ref, uint64_t stamp) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    return id ? rewrite(store, id, store->entries[id].expires_at, stamp) : P2PKV_MISS;
}

void object_set_pins(Store *store, uint32_t id, uint32_t set, uint32_t clear) {
    const uint32_t pins = HARD | P2PKV_SOFT_PIN | P2PKV_BATCH;
    struct record *record = &store->records[id];
    bool committed = record->state == COMMITTED;
    bool in_bucket = committed && !(record->flags & DORMANT) && ring_of(store, id) != HOT_RING;
    committed ? object_leave_ring(store, id) : count_bytes(store, id, -1);
    if (in_bucket)
        count_usage(store, id, -1);
    record->flags = (record->flags & ~(clear & pins)) | (set & pins);
    if (in_bucket)
        count_usage(store, id, 1);
    if (clear & P2PKV_SOFT_PIN)
        soft_pin_set_end(store, id, 0);
    record->redundant = record->redundant_when_written = false;
    committed ? object_enter_ring(store, id, 0) : count_bytes(store, id, 1);
    if (committed) {
        uint8_t bytes[P2PKV_KEY_MAX];
        struct p2pkv_key key = key_read(store, id, bytes);
        note_change(store, &key);
    }
}

enum p2pkv_status p2pkv_repin(Store *store, p2pkv_ref ref, uint32_t set, uint32_t clear) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    if (!id)
        return P2PKV_MISS;
    struct claim claim = claim_of(store, id);
    bool is_copy = set & P2PKV_DECIDED;
    if (set & HARD && !(store->records[id].flags & HARD) &&
        !(is_copy ? limit_allows(store, &claim, true) : quota_allows(store, &claim))) {
        store->counters.softened_pins += is_copy;
        return P2PKV_QUOTA;
    }
    uint16_t stored_flags = tier_flags_of(store, id);
    object_set_pins(store, id, set, clear);
    if ((stored_flags ^ tier_flags_of(store, id)) & P2PKV_HARD_PIN &&
        !(store->records[id].flags & DORMANT)) {
        uint8_t bytes[P2PKV_KEY_MAX];
        struct p2pkv_key key = key_read(store, id, bytes);
        tier_update_pin(store, id, &key);
    }
    return P2PKV_OK;
}

void object_soften(Store *store, uint32_t id) {
    /* A client pin is just removed, since nothing would ever remove a soft pin that replaced it. */
    uint32_t soft = store->records[id].flags & P2PKV_HARD_PIN ? P2PKV_SOFT_PIN : 0;
    object_set_pins(store, id, soft, HARD);
    if (soft)
        soft_pin_set_end(store, id, SOFTENED);
    store->counters.softened_pins++;
}

static bool has_excess_pins(const Store *store, struct account *account, bool granted) {
    return store->has_tenants && account->pinned[MEMORY] &&
           !limit_allows(store, &(struct claim){account}, granted);
}

uint64_t objects_soften_pins(Store *store) {
    bool any = false;
    for (uint32_t slot = 0; slot < store->slots; slot++)
        any |= has_excess_pins(store, &store->accounts[slot], false);
    uint64_t count = 0;
    for (uint32_t id = any ? store->numbers.used : 0; id-- > 1;) {
        const struct record *record = &store->records[id];
        if (record->state >= ALLOCATED && record->state <= COMMITTED && record->flags & HARD &&
            has_excess_pins(store, account_of(store, id), !(record->flags & DORMANT)))
            object_soften(store, id), count++;
        if (id % (16 * STEPS_PER_YIELD) == 0)
            p2pkv_yield(store);
    }
    return count;
}

/* -- reading */

p2pkv_ref p2pkv_find(const Store *store, const struct p2pkv_key *key, uint64_t now) {
    if (!is_readable(store, key->bucket) && key->bucket != store->options.buckets)
        return 0;
    uint32_t id = table_find(store, key);
    return has_expired(store, id, now) ? 0 : ref_of(store, id);
}

void p2pkv_use(Store *store, const struct p2pkv_key *key, p2pkv_ref ref, uint64_t now) {
    struct account *account = &store->accounts[p2pkv_tenant_slot(key->bytes, key->length)];
    if (ref)
        curve_read(store, (uint32_t)ref, now);
    ++*(ref ? &store->counters.hits : &store->counters.misses);
    ++*(ref ? &account->counters.hits : &account->counters.misses);
}

void p2pkv_mark(Store *store, p2pkv_ref ref, uint64_t now) {
    if (ref)
        p2pkv_note_lookup(store->index, (uint32_t)ref, now);
}

static void sample_read(struct read_sample *sample, p2pkv_ref ref) {
    uint64_t at = sample->reads++;
    sample->chance = sample->chance * 6364136223846793005u + 1;
    if (at >= READS_SAMPLED)
        at = (uint64_t)((unsigned __int128)sample->chance * sample->reads >> 64);
    if (at < READS_SAMPLED)
        sample->refs[at] = ref;
}

void p2pkv_carry(Store *store, p2pkv_ref ref, uint64_t bytes) {
    const struct p2pkv_entry *entry = &store->entries[(uint32_t)ref];
    /* Reads of a key with hot copies do not count as its bucket's load, as they are no reason to
     * move that bucket. */
    bool leased = p2pkv_is_hot_leased(store, entry->hash);
    uint64_t bucket = leased ? store->options.buckets : entry->bucket;
    struct carried *carried = &store->buckets[bucket].carried;
    carried->reads++, carried->read_bytes += bytes;
    if (bytes)
        sample_read(&store->read_sample, ref);
}

p2pkv_ref p2pkv_get(Store *store, const struct p2pkv_key *key, uint64_t now) {
    p2pkv_ref ref = p2pkv_find(store, key, now);
    p2pkv_use(store, key, ref, now);
    if (ref)
        p2pkv_carry(store, ref, store->entries[(uint32_t)ref].size);
    return ref;
}

struct p2pkv_object p2pkv_object_of(const Store *store, p2pkv_ref ref) {
    const struct p2pkv_entry *entry = &store->entries[(uint32_t)ref];
    const struct record *record = &store->records[(uint32_t)ref];
    return (struct p2pkv_object){
        .offset = entry->offset,
        .size = entry->size,
        .version = entry->version,
        .stamp = record->stamp,
        .ttl_ms = record->stamp ? 0 : entry->expires_at / MILLISECOND,
        .expires_at = record->stamp ? entry->expires_at : 0,
        .bucket = entry->bucket,
        .flags = record->flags & ~SORTED,
        .soft_pin_s = soft_pin_seconds(store, (uint32_t)ref, store->now),
    };
}

uint64_t p2pkv_checksum_of(const Store *store, p2pkv_ref ref) {
    uint32_t id = (uint32_t)ref;
    return store->records[id].state == ALLOCATED ? 0 : header_of(store, id)->checksum;
}

void p2pkv_add_object(struct p2pkv_packer *out, const Store *store, p2pkv_ref ref) {
    if (!ref) {
        p2pkv_add_nil(out);
        return;
    }
    uint8_t key[P2PKV_KEY_MAX];
    struct p2pkv_object o = p2pkv_object_of(store, ref);
    uint64_t checksum = p2pkv_checksum_of(store, ref);
    const uint64_t fields[] = {o.bucket, ref,          o.offset, o.size,   o.version,   o.flags,
                               o.ttl_ms, o.expires_at, o.stamp,  checksum, o.soft_pin_s};
    p2pkv_add_array(out, 1 + sizeof fields / sizeof *fields);
    p2pkv_add_bytes(out, key, p2pkv_copy_key(store, ref, key));
    for (size_t i = 0; i < sizeof fields / sizeof *fields; i++)
        p2pkv_add_uint(out, fields[i]);
}

bool p2pkv_acquire(Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, ALLOCATED, RETIRED);
    store->records[id].refcount += id && store->records[id].refcount < REFCOUNT_MAX;
    return id;
}

bool p2pkv_release(Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, ALLOCATED, RETIRED);
    struct record *record = &store->records[id];
    if (!record->refcount)
        return false;
    if (record->refcount < REFCOUNT_MAX && --record->refcount == 0 && record->state == RETIRED) {
        store->metrics.retired--;
        store->metrics.retired_bytes -= length_of(store, id);
        destroy(store, id);
    }
    return true;
}
