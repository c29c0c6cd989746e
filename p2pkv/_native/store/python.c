/* Binds the store's functions for store.py. This file only converts arguments and results. */

#include "binding.h"
#include "private.h"

#define METHOD(name) BINDING(store, name, true)
#define FUNCTION(name) BINDING(store, name, false)

/* -- arguments and results */

static p2pkv_ref row_ref(struct call *c) {
    p2pkv_unpack_array(&c->in);
    return number(c);
}

static struct p2pkv_range take_range(struct call *c) {
    struct p2pkv_range range = {.bucket = (uint32_t)number(c)};
    range.prefix = p2pkv_unpack_bytes(&c->in, &range.prefix_length);
    range.last = p2pkv_unpack_bytes(&c->in, &range.last_length);
    return range;
}

/* Appends a value's description (objects.Object) to the result for Python, or None if `ref` is
 * 0. */
static void give_object(struct call *c, p2pkv_ref ref) {
    p2pkv_add_object(&c->out, c->store, ref);
}

/* -- opening and housekeeping */

FUNCTION(index_bytes) {
    struct p2pkv_store_options options;
    TAKE(options);
    give(c, p2pkv_store_layout(&options).bytes);
}

FUNCTION(open) {
    struct p2pkv_store_options options;
    TAKE(options);
    uintptr_t arena = number(c), index = number(c), fd = number(c), at = number(c);
    if (!c->in.failed)
        give(c, (uintptr_t)p2pkv_store_open(&options, (void *)arena, (void *)index, (int)fd, at));
}

FUNCTION(close) {
    p2pkv_store_close(c->store);
}

METHOD(extend) {
    uint64_t bytes = number(c);
    p2pkv_extend(store, bytes, number(c));
    give(c, store->usable);
}

/* Returns the offset after which the usable arena is entirely free. */
METHOD(tail) {
    give(c, store->usable - free_length(store, store->places.last));
}

METHOD(tidy) {
    uint64_t steps = number(c), expired = number(c), now = number(c);
    curve_update(store, now);
    give(c, p2pkv_tidy(store, steps, expired, now));
}

METHOD(demand) {
    curve_update(store, number(c));
    p2pkv_add_bytes(&c->out, &store->curve.demand, sizeof store->curve.demand);
}

struct named {
    const char *name;
    uint64_t value;
};

/* Begins a dict for Python with these named numbers. The caller adds `more` entries after them. */
static void give_named(struct call *c, const struct named *table, size_t count, size_t more) {
    p2pkv_add_map(&c->out, (uint16_t)(count + more));
    for (size_t i = 0; i < count; i++) {
        p2pkv_add_name(&c->out, table[i].name);
        give(c, table[i].value);
    }
}

#define GIVE_NAMED(table, more) give_named(c, table, sizeof table / sizeof *table, more)

/* Appends the store's counters to the result for Python, as an objects.Counters. */
static void give_counters(struct call *c, const Store *store) {
#define X(name) {#name, store->counters.name},
    const struct named counters[] = {STORE_COUNTERS(X)};
#undef X
    GIVE_NAMED(counters, 4);
    p2pkv_add_name(&c->out, "lost"), GIVE(store->lost.objects);
    p2pkv_add_name(&c->out, "lost_bytes"), GIVE(store->lost.bytes);
    p2pkv_add_name(&c->out, "age_sums"), GIVE(store->lost.seconds);
    p2pkv_add_name(&c->out, "ages"), p2pkv_add_array(&c->out, P2PKV_REASONS);
    for (int reason = 0; reason < P2PKV_REASONS; reason++)
        GIVE(store->lost.ages[reason]);
}

/* Returns the store's gauges and counters, as an objects.StoreStats. Every number travels with the
 * name of its field in Python. */
METHOD(stats) {
    const struct named gauges[] = {
        {"buckets", store->metrics.buckets},
        {"objects", store->metrics.objects},
        {"allocated", store->metrics.allocated},
        {"value_bytes", store->metrics.value_bytes},
        {"evictable_bytes", store->metrics.evictable_bytes},
        {"hole_bytes", store->metrics.free_bytes},
        {"holes", store->metrics.free_extents},
        {"retiring", store->metrics.retired},
        {"retiring_bytes", store->metrics.retired_bytes},
        {"reserved_bytes", store->metrics.reserved_bytes},
        {"hard_pinned", store->metrics.hard_pinned},
        {"hard_pinned_bytes", store->metrics.hard_pinned_bytes},
        {"metadata_bytes", store->metrics.metadata_bytes},
        {"timed", store->metrics.timed},
        {"batch_bytes", store->metrics.batch_bytes},
        {"redundant_bytes", store->metrics.redundant_bytes},
        {"dormant", store->metrics.dormant},
        {"dormant_bytes", store->metrics.dormant_bytes},
        {"size_bytes", memory_of(store)},
        {"backed_bytes", store->usable},
        {"hard_pin_quota_bytes", hard_pin_quota(store)},
        {"hard_pin_limit_bytes", hard_pin_limit(store, memory_of(store))},
        {"softened", store->soft_pins.softened},
        {"large_hole_bytes", free_length(store, hole_large(store))},
        {"index_entries", store->numbers.backed},
    };
    const struct p2pkv_counts *counts = p2pkv_counts(store->index);
    const struct named readers[] = {
        {"calls", counts->calls},   {"bytes", counts->bytes},     {"hits", counts->hits},
        {"misses", counts->misses}, {"present", counts->present}, {"absent", counts->absent},
        {"torn", counts->torn},
    };
    GIVE_NAMED(gauges, 2);
    p2pkv_add_name(&c->out, "counters"), give_counters(c, store);
    p2pkv_add_name(&c->out, "readers"), GIVE_NAMED(readers, 0);
}

METHOD(audit) {
    const char *wrong = p2pkv_audit(store);
    if (wrong != NULL)
        p2pkv_add_bytes(&c->out, wrong, strlen(wrong));
}

/* -- buckets. Queries return None for a bucket that is not open. */

METHOD(open_bucket) {
    give(c, p2pkv_open_bucket(store, (uint32_t)number(c)));
}

METHOD(announce_close) {
    p2pkv_announce_close(store, (uint32_t)number(c));
}

METHOD(close_bucket) {
    give(c, p2pkv_close_bucket(store, (uint32_t)number(c)));
}

METHOD(empty_bucket) {
    uint64_t bucket = number(c), steps = number(c), keep = number(c);
    p2pkv_empty_bucket(store, (uint32_t)bucket, steps, keep);
}

METHOD(set_serving_deadlines) {
    size_t bytes;
    uint64_t first = number(c), until;
    const uint8_t *untils = p2pkv_unpack_bytes(&c->in, &bytes);
    for (size_t i = 0; i < bytes / sizeof until; i++) {
        memcpy(&until, untils + i * sizeof until, sizeof until);
        p2pkv_set_serving_deadline(store, (uint32_t)(first + i), until);
    }
}

METHOD(set_alone) {
    uint32_t bucket = (uint32_t)number(c);
    p2pkv_set_alone(store, bucket, number(c));
}

METHOD(summary) {
    uint64_t at = number(c);
    if (is_open(store, at))
        p2pkv_add_summary(store, (uint32_t)at, &c->out);
}

METHOD(take_carried) {
    EACH {
        struct bucket *bucket = &store->buckets[min(number(c), store->options.buckets)];
        const struct {
            uint64_t size;
            struct carried carried;
        } row = {bucket->value_bytes, bucket->carried};
        GIVE(row);
        bucket->carried = (struct carried){0};
    }
}

METHOD(take_reads) {
    struct read_sample *sample = &store->read_sample;
    uint64_t count = min(sample->reads, READS_SAMPLED);
    p2pkv_add_array(&c->out, 2);
    give(c, sample->reads);
    p2pkv_add_array(&c->out, count);
    for (uint64_t i = 0; i < count; i++)
        give_object(c, ref_of(store, id_of(store, sample->refs[i], COMMITTED, COMMITTED)));
    sample->reads = 0;
}

METHOD(take_changes) {
    uint64_t bucket = number(c);
    if (is_open(store, bucket)) {
        p2pkv_add_items(&c->out, &store->buckets[bucket].changes);
        store->buckets[bucket].watched = number(c);
    }
}

METHOD(removals) {
    uint64_t since = number(c), most = number(c);
    p2pkv_add_removals(store, (uint32_t)number(c), since, most, &c->out);
}

METHOD(take_uses) {
    p2pkv_take_uses(store, number(c), &c->out);
}

METHOD(obstacles) {
    uint32_t slot = number(c) % P2PKV_TENANT_SLOTS;
    uint64_t size = number(c), key_length = number(c);
    give(c, p2pkv_obstacles(store, slot, size, key_length, number(c)));
}

METHOD(cold_bytes) {
    give(c, p2pkv_cold_bytes(store, number(c) % P2PKV_TENANT_SLOTS));
}

METHOD(take_losses) {
    p2pkv_take_losses(store, &c->out);
}

/* Sorts up to `steps` of the bucket's unsorted keys, and returns true if none is left. It yields
 * the lock between chunks. Each chunk is larger than the last, so sorting eventually outpaces
 * concurrent puts. */
static bool sort_in_chunks(Store *store, uint32_t bucket, uint64_t steps) {
    uint64_t chunk = STEPS_PER_YIELD / 4;
    for (; !p2pkv_sort(store, bucket, min(chunk, steps)); chunk++) {
        if ((steps -= min(chunk, steps)) == 0)
            return false;
        p2pkv_yield(store);
    }
    return true;
}

METHOD(sort) {
    uint32_t bucket = (uint32_t)number(c);
    give(c, !is_open(store, bucket) || sort_in_chunks(store, bucket, number(c)));
}

METHOD(unsorted) {
    uint64_t bucket = number(c);
    give(c, is_open(store, bucket) ? store->buckets[bucket].unsorted.count : 0);
}

typedef void add_row(struct p2pkv_items *columns, const Store *store, p2pkv_ref ref);

/* Calls `add` for the objects that the arguments of `objects` or `listing` select, in key order. */
static void list_objects(struct call *c, add_row *add, struct p2pkv_items *columns) {
    Store *store = c->store;
    struct p2pkv_range range = take_range(c);
    size_t length;
    const uint8_t *after = p2pkv_unpack_bytes(&c->in, &length);
    uint64_t left = number(c), now = number(c);
    range.with_tenants = number(c);
    uint8_t key[P2PKV_KEY_MAX];
    p2pkv_ref refs[P2PKV_LISTED_MAX];
    while (left > 0 && is_open(store, range.bucket)) {
        /* Each step of a scan sorts again, since keys may have been overwritten while the lock was
         * released. */
        sort_in_chunks(store, range.bucket, UINT64_MAX);
        size_t count = p2pkv_list(store, &range, after, length, refs, min(left, P2PKV_LISTED_MAX));
        if (count == 0)
            break;
        for (size_t i = 0; i < count; i++)
            if (!has_expired(store, (uint32_t)refs[i], now))
                add(columns, store, refs[i]), left--;
        after = key, length = p2pkv_copy_key(store, refs[count - 1], key);
        p2pkv_yield(store);
    }
}

static void add_object(struct p2pkv_items *objects, const Store *store, p2pkv_ref ref) {
    p2pkv_add_object(&objects->packed, store, ref), objects->count++;
}

METHOD(objects) {
    struct p2pkv_items objects = {0};
    list_objects(c, add_object, &objects);
    p2pkv_add_items(&c->out, &objects);
}

static void add_key_and_size(struct p2pkv_items *columns, const Store *store, p2pkv_ref ref) {
    uint8_t key[P2PKV_KEY_MAX];
    p2pkv_add_bytes(&columns[0].packed, key, p2pkv_copy_key(store, ref, key));
    p2pkv_add_uint(&columns[1].packed, store->entries[(uint32_t)ref].size);
    columns[0].count++, columns[1].count++;
}

METHOD(listing) {
    struct p2pkv_items columns[2] = {0};
    list_objects(c, add_key_and_size, columns);
    p2pkv_add_array(&c->out, 2);
    p2pkv_add_items(&c->out, &columns[0]), p2pkv_add_items(&c->out, &columns[1]);
}

/* Adds a hard-pinned object to the first column. The second keeps the last key of any object. */
static void add_if_hard_pinned(struct p2pkv_items *columns, const Store *store, p2pkv_ref ref) {
    uint8_t key[P2PKV_KEY_MAX];
    if (store->records[(uint32_t)ref].flags & HARD)
        add_object(&columns[0], store, ref);
    columns[1].packed.length = 0, columns[1].count = 1;
    p2pkv_add_bytes(&columns[1].packed, key, p2pkv_copy_key(store, ref, key));
}

METHOD(hard_pinned) {
    struct p2pkv_items columns[2] = {0};
    list_objects(c, add_if_hard_pinned, columns);
    p2pkv_add_array(&c->out, 2);
    p2pkv_add_items(&c->out, &columns[0]), p2pkv_add_items(&c->out, &columns[1]);
}

METHOD(hard_pins) {
    uint64_t bucket = number(c);
    give(c, is_open(store, bucket) ? store->buckets[bucket].hard_pins : 0);
}

METHOD(with_hashes) {
    uint64_t bucket = number(c), now = number(c);
    EACH give_object(c, p2pkv_find_hash(store, (uint32_t)bucket, number(c), now));
}

METHOD(delete_range) {
    struct p2pkv_range range = take_range(c);
    uint64_t limit = number(c), now = number(c), count_and_more[2] = {0};
    if (!c->in.failed && is_open(store, range.bucket))
        count_and_more[1] = p2pkv_delete_range(store, &range, limit, count_and_more, now);
    GIVE(count_and_more);
}

METHOD(prune) {
    struct p2pkv_range range = take_range(c);
    uint64_t for_deletion = number(c), now = number(c), bytes = (store->options.buckets + 7) / 8;
    uint8_t empty[P2PKV_BITMAP_BYTES] = {0}, served[P2PKV_BITMAP_BYTES] = {0};
    if ((c->in.failed |= bytes > sizeof empty))
        return;
    p2pkv_add_array(&c->out, 3);
    give(c, p2pkv_prune(store, range, for_deletion, empty, served, now));
    p2pkv_add_bytes(&c->out, empty, bytes), p2pkv_add_bytes(&c->out, served, bytes);
}

METHOD(sum) {
    uint64_t totals = number(c), id = number(c), now = number(c);
    if (!c->in.failed)
        give(c, p2pkv_sum(store, (void *)(uintptr_t)totals, id, now));
}

/* -- putting */

METHOD(reserve) {
    uint32_t slot = number(c) % P2PKV_TENANT_SLOTS;
    uint64_t least = number(c), most = number(c), evict = number(c), now = number(c);
    struct p2pkv_reservation reservation = p2pkv_reserve(store, slot, least, most, evict, now);
    GIVE(reservation);
}

METHOD(unreserve) {
    struct p2pkv_reservation reservation;
    TAKE(reservation);
    p2pkv_unreserve(store, &reservation);
}

METHOD(allocate) {
    struct p2pkv_put put = {0};
    struct p2pkv_reservation from;
    uint64_t now = number(c), hold = number(c), reserved = number(c);
    put.options.flags = (uint32_t)number(c), put.options.ttl_ms = number(c);
    put.options.soft_pin_s = (uint32_t)number(c);
    TAKE(from);
    p2pkv_add_array(&c->out, 2);
    EACH {
        put.key = row_key(c), put.size = number(c);
        if (c->in.failed)
            return;
        struct p2pkv_allocation made = p2pkv_allocate(store, &put, reserved ? &from : NULL, now);
        if (hold)
            p2pkv_acquire(store, made.ref);
        made.ref ? give_object(c, made.ref) : give(c, made.status);
    }
    GIVE(from);
}

METHOD(note_progress) {
    uint64_t at = number(c);
    EACH p2pkv_note_progress(store, number(c), at), give(c, 0);
}

METHOD(seal) {
    EACH {
        p2pkv_ref ref = row_ref(c);
        p2pkv_seal(store, ref, number(c));
        give(c, 0);
    }
}

METHOD(commit) {
    uint64_t now = number(c), copied = number(c);
    p2pkv_ref parent = 0;
    EACH {
        p2pkv_ref ref = row_ref(c);
        uint64_t stamp = number(c), checksum = number(c);
        if (checksum && id_of(store, ref, ALLOCATED, SEALED))
            p2pkv_seal(store, ref, checksum);
        give(c, copied ? p2pkv_commit_copy(store, ref, stamp, now)
                       : p2pkv_commit(store, ref, stamp, parent, now));
        parent = ref;
    }
}

METHOD(abort) {
    EACH give(c, p2pkv_abort(store, number(c)));
}

/* -- reading */

METHOD(find) {
    uint64_t now = number(c), use = number(c), hold = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        p2pkv_ref ref = use ? p2pkv_get(store, &key, now) : p2pkv_find(store, &key, now);
        if (hold)
            p2pkv_acquire(store, ref);
        give_object(c, ref);
    }
}

METHOD(hold) {
    EACH {
        p2pkv_ref ref = number(c);
        give_object(c, p2pkv_acquire(store, ref) ? ref : 0);
    }
}

METHOD(release) {
    EACH give(c, p2pkv_release(store, number(c)));
}

static void give_if(struct call *c, bool is_known, uint64_t value) {
    if (is_known)
        give(c, value);
    else
        p2pkv_add_nil(&c->out);
}

/* Returns how long ago a key was written, and read or removed (objects.KeyAges), or None if the
 * store does not know. */
METHOD(history) {
    uint64_t now = number(c), second = now / SECOND;
    struct p2pkv_key key = row_key(c);
    const struct departure *gone = departure_of(store, &key);
    uint32_t id = table_find(store, &key);
    if (id) {
        uint16_t mark = p2pkv_reference_bits(store->index)[id];
        uint64_t age = second - min(second, header_of(store, id)->written_at / SECOND);
        bool is_loaded = store->records[id].flags & LOADED;
        p2pkv_add_array(&c->out, 5);
        give_if(c, !is_loaded, age);
        give_if(c, mark && mark != P2PKV_AWAITED,
                (p2pkv_second(now) + UINT16_MAX - mark) % UINT16_MAX);
        p2pkv_add_nil(&c->out), p2pkv_add_nil(&c->out);
        give_if(c, is_loaded, age);
    } else if (is_departure_of(gone, &key)) {
        p2pkv_add_array(&c->out, 4);
        give_if(c, gone->written != UNKNOWN_SECOND, second - min(second, gone->written));
        p2pkv_add_nil(&c->out);
        give(c, second - min(second, gone->left)), give(c, gone->reason);
    }
}

/* Returns whether an object is allocated, committed, removed but still referenced, or gone
 * (arena_layout.ObjectState). */
METHOD(state) {
    static const uint8_t states[] = {[UNUSED] = 3, [COMMITTED] = 1, [RETIRED] = 2};
    give(c, states[store->records[id_of(store, number(c), ALLOCATED, RETIRED)].state]);
}

/* -- changing */

METHOD(delete) {
    uint64_t now = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        give(c, p2pkv_delete(store, &key, P2PKV_DELETED, now));
    }
}

METHOD(remove) {
    enum p2pkv_reason reason = number(c) % P2PKV_REASONS;
    EACH give(c, p2pkv_remove(store, number(c), reason));
}

METHOD(expire) {
    uint64_t now = number(c), expires_at = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        give(c, p2pkv_expire(store, p2pkv_find(store, &key, now), expires_at));
    }
}

METHOD(restamp) {
    p2pkv_ref ref = number(c);
    give(c, p2pkv_restamp(store, ref, number(c)));
}

METHOD(repin) {
    uint64_t ref = number(c), set = number(c), clear = number(c);
    give(c, p2pkv_repin(store, ref, (uint32_t)set, (uint32_t)clear));
}

/* -- touches */

/* Touches all keys of one block. Each key is one of the prefixes in `heads`, followed by `tail`.
 * Returns the worst of their results. */
static enum p2pkv_touched touch_block(Store *store, struct p2pkv_touches *touches,
                                      struct p2pkv_unpacker heads, const uint8_t *tail,
                                      size_t tail_bytes, uint64_t now) {
    enum p2pkv_touched worst = P2PKV_FOUND;
    for (size_t left = p2pkv_unpack_array(&heads); left > 0; left--) {
        uint8_t bytes[P2PKV_KEY_MAX];
        size_t length;
        const uint8_t *head = p2pkv_unpack_bytes(&heads, &length);
        if (!length || length + tail_bytes > sizeof bytes)
            return P2PKV_NOT_FOUND;
        memcpy(bytes, head, length), memcpy(bytes + length, tail, tail_bytes);
        struct p2pkv_key key = p2pkv_key_of(bytes, length + tail_bytes, store->options.buckets);
        enum p2pkv_touched found = p2pkv_touch_key(store, touches, &key, now);
        worst = worst == P2PKV_FOUND || found == P2PKV_NOT_FOUND ? found : worst;
    }
    return worst;
}

/* Takes a list of wire.TouchSpan, and returns for each of their blocks whether it is there. */
METHOD(touch) {
    uint64_t now = store->now = number(c);
    struct p2pkv_touches touches = {.engine = number(c)};
    struct p2pkv_items found = {0};
    for (size_t spans = p2pkv_unpack_array(&c->in); spans > 0 && !c->in.failed; spans--) {
        size_t bytes;
        p2pkv_unpack_array(&c->in);
        struct p2pkv_unpacker heads = c->in;
        for (size_t left = p2pkv_unpack_array(&c->in); left > 0 && !c->in.failed; left--)
            p2pkv_unpack_bytes(&c->in, &bytes);
        const uint8_t *tails = p2pkv_unpack_bytes(&c->in, &bytes);
        size_t each = number(c);
        touches.how = (enum p2pkv_touching)number(c);
        if (number(c))
            touches.last[0] = touches.last[1] = 0;
        for (size_t at = 0; !c->in.failed && each && each <= bytes - at; at += each) {
            p2pkv_add_uint(&found.packed, touch_block(store, &touches, heads, tails + at, each, now));
            if (++found.count % 8 == 0)
                p2pkv_yield(store);
        }
    }
    p2pkv_add_items(&c->out, &found);
}

/* Returns the memory that a tenant uses, and what it could use before anything is evicted. */
METHOD(memory_for) {
    const struct account *account = &store->accounts[number(c) % P2PKV_TENANT_SLOTS];
    uint64_t unused = store->metrics.free_bytes + memory_of(store) - store->usable;
    uint64_t used = account->used[MEMORY], guaranteed = beyond(account->least[MEMORY], used);
    uint64_t most = min(used + (unused > guaranteed ? unused : guaranteed), account->most[MEMORY]);
    p2pkv_add_uints(&c->out, (uint64_t[]){used, most}, 2);
}

/* -- hot copies */

METHOD(hot_capacity) {
    give(c, hot_capacity(store));
}

METHOD(renew) {
    EACH {
        uint32_t id = id_of(store, row_ref(c), COMMITTED, COMMITTED);
        uint64_t until = number(c);
        ring_of(store, id) == HOT_RING ? give(c, hot_renew(store, id, until))
                                       : p2pkv_add_nil(&c->out);
    }
}

METHOD(set_hot_leased) {
    size_t count = p2pkv_unpack_array(&c->in);
    uint32_t *hashes = calloc(count + 1, sizeof *hashes);
    if ((c->out.failed = hashes == NULL))
        return;
    for (size_t i = 0; i < count; i++) {
        struct p2pkv_key key = row_key(c);
        hashes[i] = p2pkv_chain_hash(&key);
    }
    hot_set_leased(store, hashes, count);
}

/* -- the disk tier */

METHOD(open_tier) {
    struct p2pkv_tier_options options;
    TAKE(options);
    give(c, !c->in.failed && p2pkv_tier_open(store, &options));
}

METHOD(write) {
    give(c, p2pkv_tier_write(store, number(c)));
}

METHOD(keep_evicted) {
    store->tier.keeps_evicted = number(c);
}

METHOD(set_draining) {
    store->tier.is_draining = number(c);
}

METHOD(pause_queues) {
    store->tier.paused_until = number(c);
}

/* Returns the fields of a PromptBacklog for each tenant whose blocks have a disk write backlog. */
METHOD(backlogs) {
    struct p2pkv_items rows = {0};
    for (uint32_t slot = 0; slot < store->slots; slot++) {
        struct write_queue *queue = prompts_of(store, slot);
        if (!queue_is_behind(store, queue))
            continue;
        uint64_t owed = queue->debt ? queue->debt + queue->bytes : 0;
        double debt_ms = 1000 * p2pkv_disk_wear_seconds(store->tier.disk, owed);
        uint64_t row[] = {slot, debt_ms < 1e15 ? (uint64_t)debt_ms : (uint64_t)1e15, queue->bytes,
                          memory_in(&store->accounts[slot]), queue->count, QUEUE_MAX};
        p2pkv_add_uints(&rows.packed, row, sizeof row / sizeof *row);
        rows.count++;
    }
    p2pkv_add_items(&c->out, &rows);
}

METHOD(prompt_needs) {
    uint64_t now = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        give(c, tier_need(store, &key, now));
        if (rows % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
}

/* Queues a prompt's blocks for the disk, and returns a status for each. It stops at the first block
 * that is missing or rejected, and returns that block's status for all later ones. */
METHOD(take_prompt) {
    uint64_t now = number(c);
    enum p2pkv_status status = P2PKV_OK;
    EACH {
        struct p2pkv_key key = row_key(c);
        if (status == P2PKV_OK)
            status = tier_take(store, &key, now);
        give(c, status);
        if (rows % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
}

METHOD(tier_counts) {
    GIVE(store->tier.counts);
}

/* Returns for each key its value's size and stamp, and whether it is only on disk
 * (objects.Presence), or None for a miss. */
METHOD(presence) {
    uint64_t now = number(c), use = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        struct p2pkv_block block;
        uint32_t id = (uint32_t)p2pkv_find(store, &key, now);
        if (use)
            p2pkv_mark(store, id, now);
        if (id)
            block.size = store->entries[id].size, block.stamp = store->records[id].stamp;
        if (id || tier_find(store, &key, &block, now))
            p2pkv_add_uints(&c->out, (uint64_t[]){block.size, block.stamp, !id}, 3);
        else
            p2pkv_add_nil(&c->out);
    }
}

METHOD(load) {
    uint64_t now = number(c), pipe = number(c);
    struct p2pkv_unpacker ahead = c->in;
    size_t keys = p2pkv_unpack_array(&ahead);
    struct p2pkv_load *load = p2pkv_load_new(keys, (size_t)(ahead.end - ahead.at), (int)pipe);
    if ((c->out.failed = load == NULL))
        return;
    p2pkv_add_array(&c->out, 2);
    give(c, (uintptr_t)load);
    EACH {
        struct p2pkv_key key = row_key(c);
        give(c, p2pkv_load_add(store, load, &key, now));
        if (rows % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
    }
    p2pkv_load_start(store, load);
}

METHOD(commit_load) {
    uintptr_t load = number(c);
    p2pkv_load_commit(store, (void *)load, number(c));
}

METHOD(end_load) {
    p2pkv_load_end(store, (void *)(uintptr_t)number(c));
}

METHOD(await_load) {
    p2pkv_load_await(store, (void *)(uintptr_t)number(c), &c->out);
}

METHOD(still_awaited) {
    size_t bytes = 0;
    const uint8_t *refs = p2pkv_unpack_bytes(&c->in, &bytes);
    bool gives_up = number(c);
    if (!c->in.failed)
        give(c, p2pkv_still_awaited(store, refs, bytes / sizeof(p2pkv_ref), gives_up));
}

METHOD(note_waiting_loads) {
    store->tier.waiting_load_bytes = number(c);
}
