/* Serves GET, EXISTS, MATCH and TTL requests from any transport. */

#include "replication/replication.h"
#include "request.h"

/* Values below this size are sent as payload, even to a client that could read them from the
 * arena. */
enum { LOCATE_MIN = 8 << 10 };
/* When Python rejects a key, it adds this bit to the status if the local replica has a quorum read
 * lease (server/requests/admission.py). Under that lease no failover can happen, so the replica may
 * still serve a hit to a read with `any_copy`. */
enum { QUORUM_LEASED = 0x80 };

/* Returns true if the local replica may serve the key to a read with `any_copy`, although this node
 * is not serving the bucket as its primary. The value must be write-once or covered by a quorum
 * read lease. Such a value can be stale only if the replication log has a pending write to the key,
 * so that case is excluded. */
static bool copy_will_do(const struct p2pkv_service *service, const struct p2pkv_request *request,
                         const struct p2pkv_key *key, bool quorum_leased, uint64_t now) {
    p2pkv_ref ref = request->any_copy ? p2pkv_find(service->store, key, now) : 0;
    return ref &&
           (quorum_leased || p2pkv_object_of(service->store, ref).flags & P2PKV_WRITE_ONCE) &&
           !(service->logs && p2pkv_is_in_flight(service->logs, key));
}

/* For a GET, returns the key's hot copy (a temporary replica of a frequently read value), or 0.
 * Until its lease expires, a hot copy is as current as the primary's value. */
static p2pkv_ref hot_copy(const struct p2pkv_store *store, const struct p2pkv_request *request,
                          const struct p2pkv_item *item, uint64_t now) {
    return request->kind == P2PKV_KIND_GET ? p2pkv_find_hot(store, &item->key, now) : 0;
}

bool p2pkv_may_read(const struct p2pkv_service *service, const struct p2pkv_request *request,
                    uint64_t now) {
    P2PKV_EACH(item, request) {
        if (!p2pkv_may_serve(service->store, item->key.bucket, now) &&
            !hot_copy(service->store, request, item, now) &&
            !copy_will_do(service, request, &item->key, false, now))
            return false;
    }
    return true;
}

/* For a request with `bytes` of values that are only on disk, returns true if Python must handle
 * it. Either the request loads them (a GET or prefetch without `defers_loads`), or their estimated
 * load time reaches its `within_ms` limit. */
static bool needs_loads(const struct p2pkv_store *store, const struct p2pkv_request *request,
                        uint64_t bytes) {
    if ((request->kind == P2PKV_KIND_GET || request->prefetch) && !request->defers_loads)
        return true;
    bytes = request->hit_percent ? bytes / 100 * request->hit_percent : bytes;
    return request->within_ms && p2pkv_load_ns(store, bytes) / 1000000 >= request->within_ms;
}

bool p2pkv_look_up(const struct p2pkv_service *service, struct p2pkv_request *request,
                   uint64_t now) {
    struct p2pkv_store *store = service->store;
    bool get = request->kind == P2PKV_KIND_GET, decided = true, any_on_disk = false;
    uint64_t disk_bytes = 0;
    P2PKV_EACH(item, request) {
        if ((item->ref = hot_copy(store, request, item, now))) {
            item->status = P2PKV_OK;
            continue;
        }
        p2pkv_ref ref = p2pkv_find(store, &item->key, now);
        decided &= ref || !p2pkv_find(store, &item->key, 0);
        bool quorum_leased = item->status & QUORUM_LEASED;
        item->status &= (uint8_t)~QUORUM_LEASED;
        if (item->status && copy_will_do(service, request, &item->key, quorum_leased, now))
            item->status = P2PKV_OK;
        if (item->status)
            continue;
        uint64_t before = disk_bytes;
        item->on_disk = !ref && p2pkv_add_size_on_disk(store, &item->key, &disk_bytes, now);
        item->ref = ref, item->status = ref || (item->on_disk && !get) ? P2PKV_OK : P2PKV_MISS;
        if (item->on_disk && request->defers_loads)
            item->status = P2PKV_ON_DISK, item->size = disk_bytes - before;
        any_on_disk |= item->on_disk;
    }
    return decided && !(any_on_disk && needs_loads(store, request, disk_bytes));
}

/* -- GET */

/* Checks the requested byte range, and decides how the value reaches the client: as an arena offset
 * from which the client reads (`located`), or as payload. Returns OK, RANGE for an invalid range,
 * LARGE if the value fits in no message, or DEFERRED if this response has no space left for it. */
static enum p2pkv_status place(const struct p2pkv_service *service, struct p2pkv_request *get,
                               struct p2pkv_item *item) {
    struct p2pkv_object object = p2pkv_object_of(service->store, item->ref);
    if (item->start > object.size)
        return P2PKV_RANGE;
    if (item->size == P2PKV_TO_THE_END)
        item->size = object.size - item->start;
    if (item->size > object.size - item->start)
        return P2PKV_RANGE;
    if (get->bytes_max && item->size > get->bytes_max - get->bytes_used)
        return P2PKV_DEFERRED;
    get->bytes_used += item->size;
    item->offset = object.offset;
    if ((item->located = get->locate && item->size >= LOCATE_MIN))
        return P2PKV_OK;
    if (item->size > service->message_bytes_max)
        return P2PKV_LARGE;
    if (get->bytes + item->size > service->message_bytes_max)
        return P2PKV_DEFERRED;
    get->bytes += item->size;
    return P2PKV_OK;
}

/* Returns true if the item's value crosses a connection or the network, as payload or by UCX. */
static bool travels(const struct p2pkv_request *get, const struct p2pkv_item *item) {
    return !item->status && (!item->located || p2pkv_reads_remotely(get));
}

static bool sends_checksum(const struct p2pkv_request *get, const struct p2pkv_item *item) {
    return travels(get, item) || (!item->status && get->checksums == P2PKV_SUMS_ALL);
}

static void add_once(struct p2pkv_packer *out, const struct p2pkv_store *store,
                     const struct p2pkv_request *get) {
    size_t count = get->tell_once || p2pkv_touches_hot_lease(store, get) ? get->count : 0;
    p2pkv_add_bytes_length(out, count);
    for (const struct p2pkv_item *item = get->items; count--; item++) {
        uint8_t once = !item->status && p2pkv_object_of(store, item->ref).flags & P2PKV_WRITE_ONCE;
        /* A key's byte in the response is 1 for a write-once value, and wire.HOT_LEASED if that
         * also has hot copies. */
        once += once && p2pkv_is_hot_leased(store, p2pkv_chain_hash(&item->key));
        p2pkv_add_packed(out, &once, 1);
    }
}

/* Appends to a get's response a list that has `value` for each item for which `has` is true, and 0
 * for the others. The list is empty unless it is `wanted`. */
#define COLUMN(wanted, has, value)                                          \
    do {                                                                    \
        p2pkv_add_array(out, (wanted) ? get->count : 0);                    \
        if (wanted)                                                         \
            P2PKV_EACH(item, get) p2pkv_add_uint(out, (has) ? (value) : 0); \
    } while (0)

/* Appends the body of a get's response (wire.Values), with each value's status, size and
 * location. */
static void add_values(struct p2pkv_packer *out, const struct p2pkv_service *service,
                       struct p2pkv_request *get) {
    const struct p2pkv_store *store = service->store;
    bool located = false, deferred = false;
    P2PKV_EACH(item, get) {
        if (item->ref)
            item->status = place(service, get, item);
        located |= item->located;
        deferred |= item->status == P2PKV_DEFERRED || item->status == P2PKV_ON_DISK;
    }
    p2pkv_add_array(out, P2PKV_VALUES_FIELDS);
    p2pkv_add_statuses(out, get);
    COLUMN(true, !item->status, item->size);
    /* The response lists no offsets into its payload, since the values are stored back to back
     * there. */
    p2pkv_add_array(out, 0);
    add_once(out, store, get);
    COLUMN(located, item->located, item->offset);
    COLUMN(located, item->located, p2pkv_object_of(store, item->ref).version);
    COLUMN(get->ranges || (get->bytes_max && deferred), item->ref || item->status == P2PKV_ON_DISK,
           item->ref ? p2pkv_object_of(store, item->ref).size : item->size);
    COLUMN(get->checksums && !get->ranges, sends_checksum(get, item),
           p2pkv_checksum_of(store, item->ref));
    /* The response's `token` field is always 0, since the node pins no value for a reader. */
    p2pkv_add_uint(out, 0);
}

/* -- GET, EXISTS, MATCH and TTL */

static void add_matched(struct p2pkv_packer *out, const struct p2pkv_request *match) {
    size_t count = 0;
    while (count < match->count && !match->items[count].status)
        count++;
    uint8_t ended_by = count < match->count ? match->items[count].status : P2PKV_MISS;
    p2pkv_add_uints(out, (uint64_t[]){count, ended_by}, P2PKV_MATCHED_FIELDS);
}

/* Returns the metadata of the value that a lookup has found, or zeros for a miss. */
static struct p2pkv_object found_object(const struct p2pkv_store *store,
                                        const struct p2pkv_item *item, uint64_t now) {
    if (item->on_disk)
        return p2pkv_object_on_disk(store, &item->key, now);
    return item->ref ? p2pkv_object_of(store, item->ref) : (struct p2pkv_object){0};
}

static void add_ttls(struct p2pkv_packer *out, const struct p2pkv_store *store,
                     const struct p2pkv_request *request, uint64_t now) {
    p2pkv_add_array(out, P2PKV_TTLS_FIELDS);
    p2pkv_add_statuses(out, request);
    p2pkv_add_array(out, request->count);
    P2PKV_EACH(item, request) {
        uint64_t end = found_object(store, item, now).expires_at;
        /* 0 means that the key never expires, so its last millisecond is rounded up. */
        p2pkv_add_uint(out, !end ? 0 : end < now + 1000000 ? 1 : (end - now) / 1000000);
    }
    p2pkv_add_bytes_length(out, request->count);
    P2PKV_EACH(item, request) {
        uint8_t pins = found_object(store, item, now).flags &
                       (P2PKV_SOFT_PIN | P2PKV_HARD_PIN | P2PKV_CLIENT_PIN);
        p2pkv_add_packed(out, &pins, 1);
    }
}

uint8_t p2pkv_answer_read(struct p2pkv_service *service, struct p2pkv_request *request,
                          struct p2pkv_packer *body, uint64_t now) {
    bool get = request->kind == P2PKV_KIND_GET, match = request->kind == P2PKV_KIND_MATCH;
    bool ttls = request->kind == P2PKV_KIND_TTL;
    if (get)
        add_values(body, service, request);
    else if (match)
        add_matched(body, request);
    else if (ttls)
        add_ttls(body, service->store, request, now);
    else
        p2pkv_add_outcome(body, request, (struct p2pkv_reservation){0});
    struct p2pkv_touches touches = {.how = P2PKV_TOUCH_SHARED};
    P2PKV_EACH(item, request) {
        /* A touch clears the reference bit, so it comes before the mark. */
        if (request->refreshes && item->ref)
            p2pkv_touch_key(service->store, &touches, &item->key, now);
        /* A deferred value counts as read when the client requests it again. */
        if (item->status == P2PKV_DEFERRED)
            item->ref = 0;
        bool counts = item->ref || (item->status == P2PKV_MISS && !item->on_disk);
        /* A prefetch marks the value as used but counts no hit, since the following get does. */
        if (request->prefetch)
            p2pkv_mark(service->store, item->ref, now);
        else if ((get || request->touch) && counts)
            p2pkv_use(service->store, &item->key, item->ref, now);
        bool carried = get && travels(request, item);
        if (item->ref)
            p2pkv_carry(service->store, item->ref, carried ? item->size : 0);
        if (get && !item->status && item->located)
            service->located_remotely += carried, request->located_bytes += item->size;
        if (!get || item->status)
            item->ref = 0;
    }
    if (ttls)
        return P2PKV_KIND_TTLS;
    return get ? P2PKV_KIND_VALUES : match ? P2PKV_KIND_MATCHED : P2PKV_KIND_STATUSES;
}
