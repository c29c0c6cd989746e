/* The one way for a value to come in: allocate, seal, commit. And why a put is refused. */

#include "private.h"

enum {
    RESERVATION_SHARE = 16, /* one is at most one part in so many of the memory, */
    RESERVATIONS_SHARE = 8  /* and all together one in so many: nothing in them can be evicted */
};

/* -- refusals */

bool p2pkv_keeps_old(uint32_t old, uint32_t put, enum p2pkv_status *told) {
    if (put & P2PKV_DECIDED || !(put & P2PKV_IF_ABSENT || old & P2PKV_WRITE_ONCE))
        return false;
    /* A second write-once put promises the same bytes, so it has what it wants. */
    *told = put & P2PKV_WRITE_ONCE && !(put & P2PKV_IF_ABSENT) ? P2PKV_OK : P2PKV_EXISTS;
    return true;
}

static bool old_stays(Store *store, const struct p2pkv_key *key, uint32_t old, uint32_t flags,
                      enum p2pkv_status *told, uint64_t now) {
    uint32_t stored;
    if (!old)
        return store->tier.disk && p2pkv_is_on_disk(store, key, &stored, now) &&
               p2pkv_keeps_old(stored, flags, told);
    __builtin_prefetch(header_of(store, old), 1); /* for when it leaves */
    if (has_expired(store, old, now) || !p2pkv_keeps_old(store->records[old].flags, flags, told))
        return false;
    if (*told == P2PKV_OK)
        p2pkv_index_mark(store->index, old, now);
    if (*told == P2PKV_OK && store->records[old].flags & ~flags & P2PKV_BATCH)
        p2pkv_repin(store, ref_of(store, old), 0, P2PKV_BATCH); /* no longer the job's alone */
    curve_note(store, old, USE_PUT_AGAIN);
    return true;
}

/* Asked before room is made, so that nothing is evicted for it. */
static bool is_refused(Store *store, const struct p2pkv_put *put, enum p2pkv_status *told,
                       uint64_t now) {
    bool hot = put->key.bucket == store->options.buckets && put->flags & P2PKV_DECIDED;
    if (!hot && !is_open(store, put->key.bucket))
        *told = P2PKV_NOT_PRIMARY;
    else if (hot && p2pkv_extent_bytes(put->size) > hot_room(store))
        *told = P2PKV_QUOTA;
    else if (put->key.length == 0 || put->key.length > store->options.key_bytes_max)
        *told = P2PKV_INVALID;
    else if (put->size > store->options.value_bytes_max)
        *told = P2PKV_TOO_LARGE, store->counters.refused_size++;
    else if (!store->buckets[put->key.bucket].deleting &&
             old_stays(store, &put->key, table_find(store, &put->key), put->flags, told, now))
        return true;
    else if (put->flags & HARD && !quota_allows(store, p2pkv_extent_bytes(put->size)))
        *told = P2PKV_QUOTA;
    else
        return false;
    return true;
}

bool p2pkv_lacks_pages(Store *store, uint64_t bytes) {
    return store->growing && free_length(store, store->places.last) < bytes;
}

/* -- reservations */

struct p2pkv_reservation p2pkv_reserve(Store *store, uint64_t least, uint64_t most, bool evict,
                                       uint64_t now) {
    const struct p2pkv_reservation none = {0};
    uint64_t all = memory_of(store) / RESERVATIONS_SHARE;
    uint64_t left = all - min(all, store->figures.reserved_bytes);
    uint64_t allowed = min(memory_of(store) / RESERVATION_SHARE, left);
    if (least == 0 || least > allowed - allowed % P2PKV_VALUE_HEADER)
        return none;
    least += -least % P2PKV_VALUE_HEADER;
    most = most > least ? min(most, allowed) / least * least : least;

    uint32_t hole = hole_for(store, most, 0);
    if (!hole && free_length(store, hole_large(store)) >= least)
        hole = hole_large(store);
    if (!hole && evict)
        hole = make_room_ahead(store, most, now);
    if (!hole)
        hole = hole_for(store, least, 0);
    if (!hole || !table_has_room(store, 0))
        return none;
    uint64_t bytes = min(most, length_of(store, hole));
    uint32_t id = extent_cut(store, hole, bytes, RESERVED);
    uint64_t offset = store->entries[id].offset;
    store->figures.reserved_bytes += bytes;
    return (struct p2pkv_reservation){ref_of(store, id), offset - P2PKV_VALUE_HEADER, bytes};
}

void p2pkv_unreserve(Store *store, struct p2pkv_reservation *reservation) {
    uint32_t id = id_of(store, reservation->ref, RESERVED, RESERVED);
    if (id) {
        store->figures.reserved_bytes -= length_of(store, id);
        extent_free(store, id);
    }
    *reservation = (struct p2pkv_reservation){0};
}

static uint32_t cut_reserved(Store *store, uint32_t id, uint64_t length) {
    store->figures.reserved_bytes -= length;
    return extent_cut(store, id, length, ALLOCATED);
}

/* Frees what refused values have left at the start of a reservation's extent. */
static bool drop_passed(Store *store, uint32_t id, const struct p2pkv_reservation *reservation) {
    uint64_t passed = length_of(store, id) - reservation->bytes;
    if (passed && !table_has_room(store, 0))
        return false;
    if (passed)
        extent_free(store, cut_reserved(store, id, passed));
    return true;
}

/* -- allocating; each gives the extent, or 0 with what the put is told */

static uint32_t allocate_reserved(Store *store, const struct p2pkv_put *put,
                                  struct p2pkv_reservation *from, enum p2pkv_status *told,
                                  uint64_t now) {
    uint32_t whole = id_of(store, from->ref, RESERVED, RESERVED), id = 0;
    uint64_t length = p2pkv_extent_bytes(min(put->size, from->bytes));
    if (!whole || length > from->bytes || from->bytes > length_of(store, whole)) {
        *told = P2PKV_INVALID;
        return 0;
    }
    if (!is_refused(store, put, told, now) && drop_passed(store, whole, from) &&
        make_room_for_key(store, put->key.length, now))
        id = cut_reserved(store, whole, length);
    from->start += length, from->bytes -= length;
    if (from->bytes == 0)
        p2pkv_unreserve(store, from);
    return id;
}

static uint32_t allocate_anywhere(Store *store, const struct p2pkv_put *put,
                                  enum p2pkv_status *told, uint64_t now) {
    if (is_refused(store, put, told, now) || !key_may_fit(store, put->key.length, now))
        return 0;
    uint64_t length = p2pkv_extent_bytes(put->size);
    uint32_t hole = make_room(store, length, now);
    if (!hole && has_room_soon(store, length))
        *told = P2PKV_STALLED;
    if (!hole || !make_room_for_key(store, put->key.length, now))
        return 0;
    if (!free_length(store, hole)) /* it has joined what went for the key */
        hole = make_room(store, length, now);
    return hole && table_has_room(store, 0) ? extent_cut(store, hole, length, ALLOCATED) : 0;
}

struct p2pkv_allocation p2pkv_allocate(Store *store, const struct p2pkv_put *put,
                                       struct p2pkv_reservation *from, uint64_t now) {
    enum p2pkv_status told = P2PKV_OUT_OF_MEMORY;
    store->now = now > store->now ? now : store->now;
    uint32_t id = from ? allocate_reserved(store, put, from, &told, now)
                       : allocate_anywhere(store, put, &told, now);
    if (!id) {
        store->counters.refused_memory += told == P2PKV_OUT_OF_MEMORY && !put->tentative;
        return (struct p2pkv_allocation){.status = told};
    }
    object_begin(store, id, put);
    if (put->cost_us && weigh_cost(store, put))
        store->records[id].flags |= P2PKV_COSTLY;
    return (struct p2pkv_allocation){ref_of(store, id), store->entries[id].offset, P2PKV_OK};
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

/* The highest bit keeps it apart from those of the same epoch's log. */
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
    enum p2pkv_status told;
    if (!stamp && old_stays(store, &key, old, record->flags, &told, now)) { /* it came meanwhile */
        p2pkv_abort(store, ref);
        return told;
    }
    if (record->state == ALLOCATED)
        write_header(store, id, &key);
    record->stamp = stamp ? stamp : stamp_without_log(store, id);
    bool missed = !(record->flags & P2PKV_DECIDED) && (!old || has_expired(store, old, now));
    object_show(store, id, &key, old, id_of(store, parent, COMMITTED, COMMITTED), now);
    bool loaded = record->flags & LOADED;
    store->curve.demand.loaded += (double)(loaded * store->entries[id].size);
    curve_note(store, id, missed || loaded ? USE_PUT : USE_MEMORY);
    return P2PKV_OK;
}
