/* Implements the only path for adding a value (allocate, seal, commit), and decides when a put is
 * rejected. */

#include "private.h"

enum {
    /* One reservation takes at most 1/RESERVATION_PARTS of the memory that its tenant may use. */
    RESERVATION_PARTS = 16,
    /* All reservations together take at most 1/RESERVATIONS_PARTS of the memory, since they cannot
     * be evicted. */
    RESERVATIONS_PARTS = 8,
    /* A put yields the lock after this much `work`, which takes about a millisecond. */
    WORK_PER_HOLD = 4 << 20,
    /* A reservation is made while a response is built, and cannot yield. It gives up after this
     * much `work`, and the client then allocates its values one by one. */
    RESERVATION_WORK_MAX = 32 << 20
};

/* Transfers in flight can block the preparation of a large put. It retries at this interval if it
 * has evicted values already, or if this node is a backup, which would not get the put again. */
enum { RETRY_NS = 50 * MILLISECOND, RETRIES_MAX = 10 };

/* -- rejected puts */

bool p2pkv_keeps_old(uint32_t old, uint32_t put, enum p2pkv_status *status) {
    if (put & P2PKV_DECIDED || !(put & P2PKV_IF_ABSENT || old & P2PKV_WRITE_ONCE))
        return false;
    /* A second write-once put declares the same bytes, so it has succeeded already. */
    *status = put & P2PKV_WRITE_ONCE && !(put & P2PKV_IF_ABSENT) ? P2PKV_OK : P2PKV_EXISTS;
    return true;
}

/* Checks a put's write-once and if-absent conditions. Returns true, and sets `*status` to the put's
 * result, if the key's existing value in memory or on disk must be kept. */
static bool old_stays(Store *store, const struct p2pkv_key *key, uint32_t old, uint32_t flags,
                      uint64_t size, enum p2pkv_status *status, uint64_t now) {
    struct p2pkv_block block;
    if (!old)
        return store->tier.disk && tier_find(store, key, &block, now) &&
               !is_recomputation_of(&block, flags, size) &&
               p2pkv_keeps_old(block.flags, flags, status);
    /* The old value's header is prefetched, since it is cleared if the put replaces that value. */
    __builtin_prefetch(header_of(store, old), 1);
    if (has_expired(store, old, now) || !p2pkv_keeps_old(store->records[old].flags, flags, status))
        return false;
    if (*status == P2PKV_OK)
        p2pkv_index_mark(store->index, old, now);
    /* A client that is not a batch job has put the value too, so it is no longer evicted early. */
    if (*status == P2PKV_OK && store->records[old].flags & ~flags & P2PKV_BATCH)
        p2pkv_repin(store, ref_of(store, old), 0, P2PKV_BATCH);
    curve_note(store, old, USE_PUT_AGAIN);
    return true;
}

/* Returns true if the quota allows a put's hard pin or, for a copy, if the limit does. If the put
 * replaces a hard-pinned value, only the increase in size counts. Otherwise no pinned value could
 * be updated once the quota is used up. */
static bool may_pin(Store *store, const struct p2pkv_put *put, struct claim claim) {
    uint32_t old = table_find(store, &put->key);
    if (old && store->records[old].flags & P2PKV_HARD_PIN) {
        if (claim.bytes[MEMORY] <= length_of(store, old))
            return true;
        claim = (struct claim){claim.account, {claim.bytes[MEMORY] - length_of(store, old)}};
    }
    return put->options.flags & P2PKV_DECIDED ? limit_allows(store, &claim, true)
                                              : quota_allows(store, &claim);
}

/* Returns true, and sets `*status`, if the put stores nothing. This is checked before memory is
 * freed, so that nothing is evicted for such a put. */
static bool is_refused(Store *store, const struct p2pkv_put *put, const struct claim *claim,
                       enum p2pkv_status *status, uint64_t now) {
    uint32_t flags = put->options.flags;
    bool hot = put->key.bucket == store->options.buckets && flags & P2PKV_DECIDED;
    if (!hot && !is_open(store, put->key.bucket))
        *status = P2PKV_NOT_PRIMARY;
    else if (store->frozen)
        *status = P2PKV_MOVING;
    else if (hot && p2pkv_extent_bytes(put->size) > hot_capacity(store))
        *status = P2PKV_QUOTA;
    else if (put->key.length == 0 || put->key.length > store->options.key_bytes_max)
        *status = P2PKV_INVALID;
    else if (put->size > store->options.value_bytes_max)
        *status = P2PKV_TOO_LARGE, store->counters.refused_size++;
    else if (is_erased(store, claim->account, put->key.bytes))
        *status = P2PKV_OUT_OF_MEMORY;
    else if (!store->buckets[put->key.bucket].deleting &&
             old_stays(store, &put->key, table_find(store, &put->key), flags, put->size, status,
                       now))
        return true;
    else if (flags & HARD && !(flags & P2PKV_DECIDED) && !may_pin(store, put, *claim))
        *status = P2PKV_QUOTA;
    else
        return false;
    return true;
}

bool p2pkv_lacks_pages(Store *store, uint64_t bytes) {
    return store->growing && free_length(store, store->places.last) < bytes;
}

/* -- reservations */

static void count_reserved(Store *store, uint32_t id, int64_t bytes) {
    struct account *account = &store->accounts[store->records[id].stamp];
    store->metrics.reserved_bytes += bytes;
    account->reserved_bytes += bytes, account->used[MEMORY] += bytes;
}

struct p2pkv_reservation p2pkv_reserve(Store *store, uint32_t slot, uint64_t least, uint64_t most,
                                       bool evict, uint64_t now) {
    const struct p2pkv_reservation none = {0};
    struct account *account = account_in(store, slot);
    uint64_t all = memory_of(store) / RESERVATIONS_PARTS;
    uint64_t share = min(memory_of(store), account->most[MEMORY]), own = share / RESERVATIONS_PARTS;
    uint64_t left = min(all - min(all, store->metrics.reserved_bytes),
                        own - min(own, account->reserved_bytes));
    uint64_t allowed = min(share / RESERVATION_PARTS, left);
    if (store->frozen || least == 0 || least > allowed - allowed % P2PKV_VALUE_HEADER)
        return none;
    least += -least % P2PKV_VALUE_HEADER;
    most = most > least ? min(most, allowed) / least * least : least;
    /* A reservation would be cut from the hole that a paused put is enlarging. */
    if (store->set_aside > most)
        return none;
    const struct claim claim = {account, {most}};
    if (evict ? !evict_for_share(store, &claim, true, now)
              : account->used[MEMORY] + most > account->most[MEMORY])
        return none;

    uint32_t hole = hole_for(store, most, 0);
    if (!hole && free_length(store, hole_large(store)) >= least)
        hole = hole_large(store);
    if (!hole && evict)
        reclaim(store, &claim, &(struct p2pkv_reclaim){P2PKV_EVICT_OLD},
                store->work + RESERVATION_WORK_MAX, &hole, now);
    if (!hole)
        hole = hole_for(store, least, 0);
    if (!hole || !table_has_capacity(store, 0))
        return none;
    uint64_t bytes = min(most, length_of(store, hole));
    uint32_t id = hole_take(store, hole, bytes, RESERVED);
    uint64_t offset = store->entries[id].offset;
    store->records[id].stamp = slot;
    count_reserved(store, id, bytes);
    return (struct p2pkv_reservation){ref_of(store, id), offset - P2PKV_VALUE_HEADER, bytes};
}

void p2pkv_unreserve(Store *store, struct p2pkv_reservation *reservation) {
    uint32_t id = id_of(store, reservation->ref, RESERVED, RESERVED);
    if (id) {
        count_reserved(store, id, -length_of(store, id));
        extent_free(store, id);
    }
    *reservation = (struct p2pkv_reservation){0};
}

static uint32_t cut_reserved(Store *store, uint32_t id, uint64_t length) {
    count_reserved(store, id, -length);
    return extent_cut(store, id, length, ALLOCATED);
}

/* Frees the part of a reservation that rejected puts have skipped, at its start. Returns false if
 * the index has no free entry with which to split the extent. */
static bool drop_passed(Store *store, uint32_t id, const struct p2pkv_reservation *reservation) {
    uint64_t passed = length_of(store, id) - reservation->bytes;
    if (passed && !table_has_capacity(store, 0))
        return false;
    if (passed)
        extent_free(store, cut_reserved(store, id, passed));
    return true;
}

/* -- allocating. Each function returns the extent, or 0 with the put's result in `*status`. */

static uint32_t allocate_reserved(Store *store, const struct p2pkv_put *put,
                                  const struct claim *claim, struct p2pkv_reservation *from,
                                  enum p2pkv_status *status, uint64_t now) {
    uint32_t whole = id_of(store, from->ref, RESERVED, RESERVED), id = 0;
    uint64_t length = p2pkv_extent_bytes(min(put->size, from->bytes));
    if (!whole || length > from->bytes || from->bytes > length_of(store, whole)) {
        *status = P2PKV_INVALID;
        return 0;
    }
    /* The reservation is already charged to its owner. So the value's memory needs further quota
     * only if its key belongs to a different tenant. */
    struct claim more = *claim;
    if (claim->account == &store->accounts[store->records[whole].stamp])
        more.bytes[MEMORY] = 0;
    if (!is_refused(store, put, claim, status, now) && drop_passed(store, whole, from) &&
        evict_for_share(store, &more, false, now) && evict_for_key(store, claim, now))
        id = cut_reserved(store, whole, length);
    from->start += length, from->bytes -= length;
    if (from->bytes == 0)
        p2pkv_unreserve(store, from);
    return id;
}

/* Returns true if a put that exceeds its tenant's maximum share should be retried, because values
 * that are now being written or transferred will soon be evictable. A replicated put on a backup is
 * never retried for this reason, since it would delay replication for all tenants. */
static bool has_share_soon(const Store *store, const struct p2pkv_put *put,
                           const struct claim *claim) {
    const struct account *account = claim->account;
    for (enum resource resource = 0; resource < RESOURCES; resource++)
        if (account->pinned[resource] + claim->bytes[resource] > account->most[resource])
            return false;
    bool writing = account->allocated &&
                   (uint16_t)(p2pkv_second(store->now) - account->allocated_at) < STUCK_S;
    bool is_copy = put->options.flags & P2PKV_DECIDED && !(put->options.flags & LOADED);
    return (writing || store->tier.refcount || store->held_by_moves) && !is_copy;
}

/* Returns a hole for the put, or 0. It yields the lock, and then repeats the put's checks. */
static uint32_t make_hole(Store *store, const struct p2pkv_put *put, const struct claim *claim,
                          enum p2pkv_status *status, uint64_t now) {
    bool evicts = !(put->options.flags & P2PKV_NO_EVICTION);
    struct p2pkv_reclaim state = {evicts ? P2PKV_EVICT_ANY : P2PKV_EVICT_NONE};
    bool was_interrupted = false;
    uint32_t hole;
    for (;; was_interrupted = state.begun) {
        if (is_refused(store, put, claim, status, now) ||
            !(evicts ? key_may_fit(store, claim, now) : may_fit_into_free(store, claim)))
            return 0;
        if (reclaim(store, claim, &state, WORK_PER_HOLD, &hole, now))
            break;
        p2pkv_yield(store);
    }
    if (!hole && (share_may_fit(store, claim) ? has_space_soon(store, claim, was_interrupted)
                                              : has_share_soon(store, put, claim)))
        *status = P2PKV_STALLED;
    return hole;
}

static uint32_t allocate_anywhere(Store *store, const struct p2pkv_put *put,
                                  const struct claim *claim, enum p2pkv_status *status,
                                  uint64_t now) {
    uint32_t hole;
    /* Evicting for space in the index may merge the hole with another, so it is looked for again. */
    do
        if (!(hole = make_hole(store, put, claim, status, now)) || !evict_for_key(store, claim, now))
            return 0;
    while (!free_length(store, hole));
    return hole_take(store, hole, claim->bytes[MEMORY], ALLOCATED);
}

/* Copies the pins selected by `kept_pins` from the key's current value to the put. This must happen
 * before the allocation, which may evict the current value. */
static void keep_pins(const Store *store, struct p2pkv_put *put, uint32_t *pin_end, uint64_t now) {
    uint32_t old = (uint32_t)p2pkv_find(store, &put->key, now), *flags = &put->options.flags;
    uint32_t kept = old ? store->records[old].flags & put->options.kept_pins : 0;
    /* A softened pin is inherited by the puts that inherit a hard pin. */
    if (old && soft_pin_end(store, old) == SOFTENED) {
        if (put->options.kept_pins & P2PKV_HARD_PIN && !(*flags & P2PKV_HARD_PIN))
            *flags |= P2PKV_SOFT_PIN, *pin_end = SOFTENED;
    } else if (kept & P2PKV_HARD_PIN) {
        *flags = (*flags & ~P2PKV_SOFT_PIN) | P2PKV_HARD_PIN;
    } else if (kept & P2PKV_SOFT_PIN && !(*flags & (P2PKV_SOFT_PIN | P2PKV_HARD_PIN))) {
        *flags |= P2PKV_SOFT_PIN;
        *pin_end = soft_pin_end(store, old);
    }
}

static struct claim claim_of_put(Store *store, const struct p2pkv_put *put) {
    return (struct claim){account_in(store, p2pkv_tenant_slot(put->key.bytes, put->key.length)),
                          {p2pkv_extent_bytes(put->size), P2PKV_METADATA + put->key.length}};
}

bool p2pkv_prepare_room(Store *store, const struct p2pkv_put *put, struct p2pkv_reclaim *state,
                        uint64_t budget, uint64_t now) {
    const struct claim claim = claim_of_put(store, put);
    enum p2pkv_status status;
    store->now = now > store->now ? now : store->now;
    /* If the put inherits pins, evict nothing in advance: that could evict the old value before
     * `keep_pins` has read its pins. */
    bool keeps_pins = put->options.kept_pins && p2pkv_find(store, &put->key, now);
    if (store->growing || keeps_pins || is_refused(store, put, &claim, &status, now) ||
        !key_may_fit(store, &claim, now))
        return false;
    uint32_t hole;
    if (now < state->retry_at || !reclaim(store, &claim, state, store->work + budget, &hole, now))
        return true;
    state->retry_at = now + RETRY_NS;
    bool waits = !hole && (state->begun || put->options.flags & P2PKV_DECIDED);
    return waits && state->retries++ < RETRIES_MAX && share_may_fit(store, &claim) &&
           has_space_soon(store, &claim, true);
}

struct p2pkv_allocation p2pkv_allocate(Store *store, const struct p2pkv_put *put,
                                       struct p2pkv_reservation *from, uint64_t now) {
    enum p2pkv_status status = P2PKV_OUT_OF_MEMORY;
    store->now = now > store->now ? now : store->now;
    bool is_copy = put->options.flags & P2PKV_DECIDED;
    /* A client must not get a hard pin by claiming that it was softened. */
    uint32_t pin_end = soft_pin_end_after(min(put->options.soft_pin_s, SOFTENED - !is_copy), now);
    struct p2pkv_put pinned;
    if (pin_end == SOFTENED) {
        pinned = *put;
        pinned.options.flags = (put->options.flags & ~P2PKV_SOFT_PIN) | P2PKV_HARD_PIN;
        put = &pinned;
    } else if (put->options.kept_pins) {
        pinned = *put;
        keep_pins(store, &pinned, &pin_end, now);
        put = &pinned;
    }
    const struct claim claim = claim_of_put(store, put);
    struct account *account = claim.account;
    uint32_t id = from ? allocate_reserved(store, put, &claim, from, &status, now)
                       : allocate_anywhere(store, put, &claim, &status, now);
    if (!id) {
        if (status == P2PKV_OUT_OF_MEMORY && !put->tentative &&
            !(put->options.flags & P2PKV_NO_EVICTION)) {
            account->counters.refused_memory++;
            /* The node-wide counter omits rejections of a tenant that would exceed its guaranteed
             * share, since they do not show that the node lacks memory. */
            store->counters.refused_memory +=
                account == store->accounts || is_within_guarantee(&claim);
        }
        return (struct p2pkv_allocation){.status = status};
    }
    bool softens = is_copy && put->options.flags & HARD && !may_pin(store, put, claim);
    object_begin(store, id, put);
    compaction_earn(store, claim.bytes[MEMORY]);
    soft_pin_set_end(store, id, pin_end);
    if (softens)
        object_soften(store, id);
    if (put->options.cost_us && weigh_cost(account, put))
        store->records[id].flags |= P2PKV_COSTLY;
    return (struct p2pkv_allocation){ref_of(store, id), store->entries[id].offset, P2PKV_OK};
}

void p2pkv_note_progress(Store *store, p2pkv_ref ref, uint64_t at) {
    uint32_t id = id_of(store, ref, ALLOCATED, ALLOCATED);
    store->now = at > store->now ? at : store->now;
    if (id && store->now - at < SECOND)
        account_of(store, id)->allocated_at = store->records[id].written = p2pkv_second(store->now);
}

/* -- committing */

static void write_header(Store *store, uint32_t id, const struct p2pkv_key *key) {
    *header_of(store, id) = (struct p2pkv_value_header){
        .magic = P2PKV_VALUE_MAGIC,
        .key_hash = key->hash,
        .size = store->entries[id].size,
        .version = store->entries[id].version,
        .state = P2PKV_VALUE_COMMITTED,
    };
    store->records[id].state = SEALED;
}

void p2pkv_seal(Store *store, p2pkv_ref ref, uint64_t checksum) {
    uint32_t id = id_of(store, ref, ALLOCATED, COMMITTED);
    if (store->records[id].state == ALLOCATED) {
        uint8_t bytes[P2PKV_KEY_MAX];
        struct p2pkv_key key = key_read(store, id, bytes);
        write_header(store, id, &key);
    }
    if (id && checksum) {
        header_of(store, id)->checksum = checksum;
        __atomic_store_n(&header_of(store, id)->has_checksum, 1, __ATOMIC_RELEASE);
    }
}

/* Returns the stamp (write id) for a write that bypasses the replication log, in a bucket without
 * backups. The highest bit is set, so that it cannot collide with the stamp of a log entry in the
 * same epoch. */
static uint64_t stamp_without_log(const Store *store, uint32_t id) {
    return 1ull << 63 | p2pkv_stamp(bucket_of(store, id)->alone, store->entries[id].version);
}

enum p2pkv_status p2pkv_commit(Store *store, p2pkv_ref ref, uint64_t stamp, p2pkv_ref parent,
                               uint64_t now) {
    uint32_t id = id_of(store, ref, ALLOCATED, SEALED);
    if (!id)
        return P2PKV_CONFLICT;
    struct record *record = &store->records[id];
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    uint32_t old = table_find(store, &key);
    enum p2pkv_status status;
    if (!stamp && !old && p2pkv_commit_recomputed(store, ref, &key, parent, now))
        return P2PKV_OK;
    /* Another put may have committed the key since this one was allocated, so the put's conditions
     * are checked again. */
    uint64_t size = store->entries[id].size;
    if (!stamp && old_stays(store, &key, old, record->flags, size, &status, now)) {
        p2pkv_abort(store, ref);
        return status;
    }
    if (record->state == ALLOCATED)
        write_header(store, id, &key);
    record->stamp = stamp ? stamp : stamp_without_log(store, id);
    bool missed = !(record->flags & P2PKV_DECIDED) && (!old || has_expired(store, old, now));
    object_show(store, id, &key, old, id_of(store, parent, COMMITTED, COMMITTED), now);
    curve_note(store, id, missed || record->flags & LOADED ? USE_PUT : USE_MEMORY);
    return P2PKV_OK;
}
