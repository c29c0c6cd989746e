/* Binds pieces.h, and the listing of a bucket that moves, for store/pieces.py. This file only
 * converts arguments and results. */

#include "binding.h"
#include "pieces.h"
#include "private.h"

#define METHOD(name) BINDING(pieces, name, true)

enum {
    /* Smaller values are copied together, which costs less than a buffer for each. */
    JOINED_BYTES_MAX = 4 << 10,
    YIELD_BYTES = 32 << 10, /* The lock is yielded after each value of this size is copied. */
    ENTRY_FIELDS = 8,
    MINUS_ONE = 0xff /* in MessagePack */
};

/* -- listing */

static void give_key(struct p2pkv_items *keys, const Store *store, uint32_t id) {
    uint8_t key[P2PKV_KEY_MAX];
    p2pkv_add_bytes(&keys->packed, key, p2pkv_copy_key(store, id, key));
    keys->count++;
}

METHOD(begin_listing) {
    uint64_t bucket = number(c);
    if (is_open(store, bucket))
        listing_begin(&store->buckets[bucket]);
}

METHOD(unsorted_keys) {
    uint64_t at = number(c), limit = number(c);
    struct p2pkv_items keys = {0};
    if (is_open(store, at) && store->buckets[at].listing.is_lost)
        return;
    for (uint32_t id; is_open(store, at) && keys.count < limit &&
                      (id = listing_next(store, &store->buckets[at]));)
        give_key(&keys, store, id);
    c->out.failed = keys.packed.failed;
    p2pkv_add_items(&c->out, &keys);
}

METHOD(sorted_keys) {
    uint64_t bucket = number(c), limit = number(c);
    const struct p2pkv_range range = {(uint32_t)bucket, (const uint8_t *)"", .with_tenants = true};
    size_t length, count = 1;
    const uint8_t *after = p2pkv_unpack_bytes(&c->in, &length);
    uint8_t key[P2PKV_KEY_MAX];
    p2pkv_ref refs[P2PKV_LISTED_MAX];
    struct p2pkv_items keys = {0};
    while (count && keys.count < limit && !c->in.failed && is_open(store, bucket)) {
        size_t most = min(limit - keys.count, P2PKV_LISTED_MAX);
        count = p2pkv_list(store, &range, after, length, refs, most);
        for (size_t i = 0; i < count; i++)
            give_key(&keys, store, (uint32_t)refs[i]);
        if (count)
            after = key, length = p2pkv_copy_key(store, refs[count - 1], key);
        p2pkv_yield(store);
    }
    c->out.failed = keys.packed.failed;
    p2pkv_add_items(&c->out, &keys);
}

/* -- sending */

static struct p2pkv_moved *new_values(struct call *c, size_t *count) {
    *count = p2pkv_unpack_array(&c->in);
    struct p2pkv_moved *values = calloc(*count + 1, sizeof *values);
    c->out.failed |= values == NULL;
    return values;
}

static struct p2pkv_key take_key(struct call *c, uint64_t bucket) {
    size_t length;
    const uint8_t *bytes = p2pkv_unpack_bytes(&c->in, &length);
    return p2pkv_key_in((uint32_t)min(bucket, UINT32_MAX), bytes, length);
}

static void give_minus_one(struct call *c) {
    p2pkv_add_packed(&c->out, (uint8_t[]){MINUS_ONE}, 1);
}

static void give_entry(struct call *c, const struct p2pkv_moved *value) {
    p2pkv_add_array(&c->out, ENTRY_FIELDS);
    p2pkv_add_bytes(&c->out, value->key.bytes, value->key.length);
    value->is_gone ? give_minus_one(c) : give(c, value->size);
    give(c, value->ttl_ms), give(c, value->flags), give(c, value->checksum);
    give(c, 0), give_minus_one(c), give(c, value->stamp);
}

/* Returns the end of the payload's buffer that begins with the value `at`, and sets its size. */
static size_t end_of_buffer(const struct p2pkv_moved *values, size_t at, size_t count,
                            uint64_t *bytes) {
    if ((*bytes = values[at++].size) < JOINED_BYTES_MAX)
        for (; at < count && values[at].size < JOINED_BYTES_MAX; at++)
            *bytes += values[at].size;
    return at;
}

/* Appends the payload's buffers: the bytes of small values, and the places of the others. */
static void give_payload(struct call *c, const struct p2pkv_moved *values, size_t count) {
    const Store *store = c->store;
    uint64_t bytes, buffers = 0;
    for (size_t at = 0; at < count; buffers += bytes > 0)
        at = end_of_buffer(values, at, count, &bytes);
    p2pkv_add_array(&c->out, buffers);
    for (size_t at = 0, end; at < count; at = end) {
        end = end_of_buffer(values, at, count, &bytes);
        if (values[at].size >= JOINED_BYTES_MAX) {
            uint64_t place[] = {store->entries[(uint32_t)values[at].ref].offset, bytes};
            p2pkv_add_uints(&c->out, place, 2);
        } else if (bytes) {
            p2pkv_add_bytes_length(&c->out, bytes);
            for (const struct p2pkv_moved *value = values + at; value < values + end; value++)
                if (value->size)
                    p2pkv_add_packed(&c->out, header_of(store, (uint32_t)value->ref) + 1, value->size);
        }
    }
}

/* Returns a pieces.HeldPiece, and holds the values whose places it has. */
METHOD(describe) {
    uint64_t bucket = number(c), now = number(c), located = number(c), bytes = 0;
    struct p2pkv_piece_limits limits = {number(c), located};
    limits.demotes = number(c);
    for (size_t left = p2pkv_unpack_array(&c->in); left > 0 && !c->in.failed; left--) {
        p2pkv_unpack_array(&c->in);
        uint64_t slot = number(c) % P2PKV_TENANT_SLOTS;
        limits.too_large[slot] = number(c);
    }
    size_t count;
    struct p2pkv_moved *values = new_values(c, &count);
    for (size_t i = 0; values && i < count; i++)
        values[i].key = take_key(c, bucket);
    count = values && !c->in.failed ? p2pkv_describe_piece(store, values, count, &limits, now) : 0;

    p2pkv_add_array(&c->out, 6);
    p2pkv_add_array(&c->out, count);
    for (size_t i = 0; i < count; i++)
        give_entry(c, &values[i]), bytes += values[i].size;
    give(c, bytes);
    give_payload(c, values, located ? 0 : count);
    p2pkv_add_array(&c->out, located ? count : 0);
    for (size_t i = 0; located && i < count; i++)
        give(c, values[i].ref ? store->entries[(uint32_t)values[i].ref].offset : 0);
    p2pkv_add_array(&c->out, located ? count : 0);
    for (size_t i = 0; located && i < count; i++)
        give(c, values[i].ref ? store->entries[(uint32_t)values[i].ref].version : 0);

    struct p2pkv_items held = {0};
    for (size_t i = 0; i < count; i++)
        if (values[i].ref && (located || values[i].size >= JOINED_BYTES_MAX))
            p2pkv_add_uint(&held.packed, values[i].ref), held.count++;
    c->out.failed |= held.packed.failed;
    p2pkv_add_items(&c->out, &held);
    for (size_t i = 0; i < count && !c->out.failed; i++)
        if (values[i].ref && (located || values[i].size >= JOINED_BYTES_MAX))
            p2pkv_hold_moved(store, values[i].ref);
    free(values);
}

METHOD(release) {
    EACH p2pkv_release_moved(store, number(c)), give(c, 0);
}

/* -- receiving */

static bool takes_minus_one(struct call *c) {
    bool is_next = c->in.at < c->in.end && *c->in.at == MINUS_ONE;
    c->in.at += is_next;
    return is_next;
}

/* Reads a wire.Entry. Returns false if it is only a part of a value. */
static bool take_entry(struct call *c, uint64_t bucket, struct p2pkv_moved *value) {
    c->in.failed |= p2pkv_unpack_array(&c->in) != ENTRY_FIELDS;
    value->key = take_key(c, bucket);
    value->is_gone = takes_minus_one(c);
    value->size = value->is_gone ? 0 : number(c);
    value->ttl_ms = number(c), value->flags = number(c), value->checksum = number(c);
    number(c);
    if (!takes_minus_one(c))
        return false;
    value->stamp = number(c);
    return true;
}

/* Reads the payload's place and its entries. Returns false if they do not match. */
static bool take_entries(struct call *c, uint64_t bucket, const uint8_t *payload, uint64_t bytes,
                         struct p2pkv_moved *values, size_t count) {
    for (struct p2pkv_moved *value = values; value < values + count; value++) {
        if (!take_entry(c, bucket, value) || c->in.failed || value->size > bytes)
            return false;
        if (value->size)
            value->bytes = payload, payload += value->size, bytes -= value->size;
    }
    return bytes == 0;
}

/* Stores the given rows of a piece, or replaces all its keys' values if `is_first` is set. Returns
 * the rows that got no memory, or None if the piece is malformed. */
METHOD(put) {
    uint64_t bucket = number(c), now = number(c), is_first = number(c), evicts = number(c);
    const uint8_t *payload = (const void *)(uintptr_t)number(c);
    uint64_t bytes = number(c);
    size_t count;
    struct p2pkv_moved *values = new_values(c, &count);
    if (values && take_entries(c, bucket, payload, bytes, values, count)) {
        struct p2pkv_items left = {0};
        size_t rows = is_first ? count : p2pkv_unpack_array(&c->in);
        if (is_first)
            p2pkv_delete_replaced(store, values, count, now);
        for (size_t i = 0; i < rows; i++) {
            uint64_t row = is_first ? i : number(c);
            if (row < count && !values[row].is_gone && !c->in.failed &&
                !p2pkv_put_moved(store, &values[row], evicts, now))
                p2pkv_add_uint(&left.packed, row), left.count++;
            if (i % STEPS_PER_YIELD == 0 || (row < count && values[row].size >= YIELD_BYTES))
                p2pkv_yield(store);
        }
        c->out.failed |= left.packed.failed;
        p2pkv_add_items(&c->out, &left);
    }
    free(values);
}
