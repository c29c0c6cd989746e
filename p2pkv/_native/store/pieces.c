/* Describes the values of a bucket that moves, and stores them on the learner. See pieces.h.
 *
 * A learner may receive more than fits in its memory, and does not know which values are in use. So
 * a recently read or written value gets the flag COSTLY, which gives it a second chance at eviction.
 * The learner inserts other values as old ones, so that they evict no recent value.
 *
 * That priority would include *placed* blocks, whose keys an engine chose so that they are stored on
 * its own host. A full learner would evict its own host's blocks for those of a drained host. So
 * these are *demoted* when their bucket leaves the node, unless they are pinned. One that has been
 * read since eviction last passed it is inserted like an old value, and an unread one only into free
 * memory. */

#include "pieces.h"

#include "engine_keys.h"
#include "private.h"

enum {
    PINS = P2PKV_SOFT_PIN | P2PKV_HARD_PIN,
    /* These flags of a value are replicated, as in replica_messages.COPIED. */
    COPIED = P2PKV_WRITE_ONCE | PINS | P2PKV_BATCH | P2PKV_COSTLY
};

/* Prefetches what finding the next few keys will read. */
static void prefetch_keys(const Store *store, const struct p2pkv_moved *values, size_t count) {
    count = min(count, P2PKV_PREFETCHED);
    for (size_t i = 0; i < count; i++)
        p2pkv_prefetch(store, &values[i].key);
    for (int depth = 0; depth < P2PKV_PREFETCH_DEPTH; depth++)
        for (size_t i = 0; i < count; i++)
            p2pkv_prefetch_entry(store, &values[i].key, depth);
}

/* -- sending */

static uint64_t flags_of(const Store *store, const struct p2pkv_moved *value, bool demotes) {
    uint32_t id = (uint32_t)value->ref;
    const struct p2pkv_key *key = &value->key;
    uint64_t flags = store->records[id].flags & COPIED;
    if (store->records[id].flags & P2PKV_CLIENT_PIN)
        flags |= P2PKV_COSTLY | P2PKV_PIN_FOLLOWS;
    else if (demotes && !(flags & PINS) && p2pkv_end_of_home(key->bytes, key->length))
        return (flags & ~P2PKV_COSTLY) | (p2pkv_was_read(store, value->ref) ? 0 : P2PKV_IF_FREE);
    return flags | (p2pkv_is_warm(store, value->ref) ? P2PKV_COSTLY : 0) |
           (uint64_t)soft_pin_seconds(store, id, store->now) << P2PKV_SOFT_PIN_SHIFT;
}

static void describe(const Store *store, struct p2pkv_moved *value,
                     const struct p2pkv_piece_limits *limits, uint64_t now) {
    uint32_t id = (uint32_t)value->ref;
    const struct p2pkv_entry *entry = &store->entries[id];
    uint64_t flags = id ? flags_of(store, value, limits->demotes) : 0;
    uint64_t too_large = flags & P2PKV_IF_FREE ? limits->too_large[slot_of(store, id)] : 0;
    if (!id || (too_large && entry->size >= too_large)) {
        *value = (struct p2pkv_moved){value->key, .is_gone = true, .flags = flags & P2PKV_IF_FREE};
        return;
    }
    value->size = entry->size, value->flags = flags, value->stamp = store->records[id].stamp;
    value->checksum = header_of(store, id)->checksum;
    if (entry->expires_at)
        value->ttl_ms = (entry->expires_at - now) / MILLISECOND;
    value->ttl_ms += entry->expires_at && !value->ttl_ms; /* 0 would mean no expiry. */
}

/* Finds the next few keys, and prefetches their records and the start of their values. */
static void find_keys(const Store *store, struct p2pkv_moved *values, size_t count, uint64_t now) {
    prefetch_keys(store, values, count);
    for (size_t i = 0; i < min(count, P2PKV_PREFETCHED); i++) {
        uint32_t id = (uint32_t)(values[i].ref = p2pkv_find(store, &values[i].key, now));
        if (id)
            p2pkv_prefetch_bytes(header_of(store, id), 3 * P2PKV_VALUE_HEADER);
    }
}

size_t p2pkv_describe_piece(const Store *store, struct p2pkv_moved *values, size_t count,
                            const struct p2pkv_piece_limits *limits, uint64_t now) {
    uint64_t bytes = 0;
    for (size_t i = 0; i < count; i++) {
        if (i % P2PKV_PREFETCHED == 0)
            find_keys(store, values + i, count - i, now);
        describe(store, &values[i], limits, now);
        bytes += values[i].size;
        if (values[i].size && bytes > limits->bytes && (i || !limits->takes_first))
            return i;
    }
    return count;
}

void p2pkv_hold_moved(Store *store, p2pkv_ref ref) {
    store->held_by_moves += p2pkv_acquire(store, ref);
}

void p2pkv_release_moved(Store *store, p2pkv_ref ref) {
    store->held_by_moves -= p2pkv_release(store, ref);
}

/* -- receiving */

void p2pkv_delete_replaced(Store *store, const struct p2pkv_moved *values, size_t count,
                           uint64_t now) {
    for (size_t i = 0; i < count; i++) {
        if (i % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
        if (i % P2PKV_PREFETCHED == 0)
            prefetch_keys(store, values + i, count - i);
        p2pkv_delete(store, &values[i].key, P2PKV_DELETED, now);
    }
}

bool p2pkv_put_moved(Store *store, const struct p2pkv_moved *value, bool evicts, uint64_t now) {
    struct p2pkv_put put = {value->key, value->size};
    put.options.flags = (uint32_t)(value->flags & (COPIED | P2PKV_COLD)) | P2PKV_DECIDED |
                        (value->flags & P2PKV_PIN_FOLLOWS ? P2PKV_CLIENT_PIN : 0) |
                        (evicts ? 0 : P2PKV_NO_EVICTION);
    put.options.ttl_ms = value->ttl_ms;
    put.options.soft_pin_s = (uint32_t)(value->flags >> P2PKV_SOFT_PIN_SHIFT);
    struct p2pkv_allocation made = p2pkv_allocate(store, &put, NULL, now);
    if (!made.ref)
        return false;
    if (value->size)
        memcpy(store->arena + made.offset, value->bytes, value->size);
    if (value->checksum)
        p2pkv_seal(store, made.ref, value->checksum);
    p2pkv_commit_copy(store, made.ref, value->stamp, now);
    return true;
}
