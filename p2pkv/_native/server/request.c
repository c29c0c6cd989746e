/* Parses the MessagePack bodies of requests. A rejected body is passed to Python, which reports the
 * error to the client. */

#include "request.h"

#define TTL_MS_MAX (1ull << 40)
#define POSITION_MAX ((1ull << 62) - 1)
/* A value has at most this many bytes, so that no sum over a batch overflows. */
#define VALUE_MAX (1ull << 46)

enum { KEY_PACKED_MIN = 3, PACKED_FALSE = 0xc2, PACKED_TRUE = 0xc3 };

struct parser {
    struct p2pkv_unpacker in;
    /* This many fields of the message are still unread. Fields that the sender left out at the end
     * get their defaults. */
    size_t fields;
    const struct p2pkv_service *service;
    struct p2pkv_request *request;
};

static bool expect(struct parser *p, bool holds) {
    p->in.failed |= !holds;
    return !p->in.failed;
}

static bool has_field(struct parser *p) {
    return p->fields > 0 && p->fields--;
}

static uint64_t bounded(struct parser *p, uint64_t most) {
    uint64_t value = p2pkv_unpack_uint(&p->in);
    return expect(p, value <= most) ? value : 0;
}

static uint64_t number(struct parser *p, uint64_t most) {
    return has_field(p) ? bounded(p, most) : 0;
}

static bool flag(struct parser *p) {
    uint64_t mark = has_field(p) ? p2pkv_unpack_big(&p->in, 1) : PACKED_FALSE;
    return mark != PACKED_FALSE && expect(p, mark == PACKED_TRUE);
}

/* Reads the length of a list that must be empty or have an element for each key of the request.
 * Returns true if it has elements. */
static bool column(struct parser *p) {
    size_t count = has_field(p) ? p2pkv_unpack_array(&p->in) : 0;
    return count > 0 && expect(p, count == p->request->count);
}

/* Skips the fields that are left. They are options of a later version, which a node may ignore. */
static void skip_unknown_options(struct parser *p) {
    p2pkv_unpack_skip(&p->in, p->fields);
    p->fields = 0;
}

static bool make_room(struct p2pkv_request *request, size_t count) {
    if (count >= request->room) {
        free(request->items);
        request->items = malloc((count + 1) * sizeof *request->items);
        request->room = request->items ? count + 1 : 0;
    }
    return request->items != NULL;
}

static void keys(struct parser *p) {
    size_t count = expect(p, has_field(p)) ? p2pkv_unpack_array(&p->in) : 0, length;
    if (!expect(p, count <= p->service->batch_keys_max) ||
        !expect(p, count <= (size_t)(p->in.end - p->in.at) / KEY_PACKED_MIN) ||
        !expect(p, make_room(p->request, count)))
        return;
    p->request->count = count;
    P2PKV_EACH(item, p->request) {
        const uint8_t *bytes = p2pkv_unpack_bytes(&p->in, &length);
        if (!expect(p, length > 0 && length <= p->service->key_bytes_max))
            return;
        *item = (struct p2pkv_item){.key = p2pkv_key_of(bytes, length, p->service->buckets)};
        p2pkv_prefetch(p->service->store, &item->key);
    }
}

static void ranges(struct parser *p) {
    if ((p->request->ranges = column(p)))
        P2PKV_EACH(item, p->request) item->start = bounded(p, POSITION_MAX);
    if (!expect(p, column(p) == p->request->ranges))
        return;
    P2PKV_EACH(item, p->request) {
        /* A length of -1, which is packed as 0xff, requests the rest of the value. */
        bool all = !p->request->ranges || p2pkv_unpack_same(&p->in, "\xff", 1);
        item->size = all ? P2PKV_TO_THE_END : bounded(p, POSITION_MAX);
    }
}

static void get(struct parser *p, struct p2pkv_request *request) {
    keys(p);
    request->tell_once = flag(p);
    request->locate = flag(p);
    ranges(p);
    request->any_copy = flag(p);
    request->checksums = (uint8_t)number(p, UINT8_MAX);
    /* `hold` requests that values stay pinned while the client reads them from the arena. Nodes do
     * not support that, so they send the values as payload instead. */
    if (flag(p))
        request->locate = false;
    request->within_ms = number(p, TTL_MS_MAX);
    request->bytes_max = number(p, POSITION_MAX);
    request->defers_loads = flag(p);
    skip_unknown_options(p);
}

static void put_options(struct parser *p, struct p2pkv_put_options *options) {
    size_t behind = p->fields - 1;
    p->fields = p2pkv_unpack_array(&p->in);
    bool if_absent = flag(p), once = flag(p), soft = flag(p), hard = flag(p);
    options->flags = if_absent * P2PKV_IF_ABSENT | once * P2PKV_WRITE_ONCE |
                     (hard ? P2PKV_HARD_PIN : soft * P2PKV_SOFT_PIN);
    options->ttl_ms = number(p, TTL_MS_MAX);
    options->min_replicas = (uint32_t)number(p, UINT8_MAX);
    options->flags |= flag(p) * P2PKV_BATCH;
    options->cost_us = (uint32_t)number(p, UINT32_MAX);
    options->flags |= flag(p) * P2PKV_OFFERED;
    options->soft_pin_s = (uint32_t)number(p, UINT32_MAX);
    options->kept_pins = (uint32_t)number(p, UINT8_MAX);
    options->flags |= flag(p) * P2PKV_RECOMPUTED;
    skip_unknown_options(p);
    p->fields = behind;
}

static void checksums(struct parser *p) {
    if (column(p))
        P2PKV_EACH(item, p->request) item->checksum = p2pkv_unpack_uint(&p->in);
}

/* Reads the fields with which PUT, FILLED and ALLOC begin. */
static void put(struct parser *p, struct p2pkv_request *request) {
    bool filled = request->kind == P2PKV_KIND_FILLED;
    expect(p, filled ? p->fields > P2PKV_FILLED_NEXT : p->fields > P2PKV_PUT_OPTIONS);
    keys(p);
    if (!expect(p, column(p) || request->count == 0))
        return;
    P2PKV_EACH(item, request) {
        item->size = bounded(p, VALUE_MAX);
        expect(p, item->size <= p->service->value_bytes_max);
        request->bytes += item->size;
        request->extents += p2pkv_extent_bytes(item->size);
    }
    put_options(p, &request->options);
    if (filled) {
        request->start = number(p, POSITION_MAX);
        request->wants = number(p, POSITION_MAX);
    }
}

static void ids(struct parser *p) {
    size_t count = expect(p, has_field(p)) ? p2pkv_unpack_array(&p->in) : 0;
    if (!expect(p, count <= P2PKV_ALLOCS_MAX && count <= (size_t)(p->in.end - p->in.at)) ||
        !expect(p, make_room(p->request, count)))
        return;
    p->request->count = count;
    P2PKV_EACH(item, p->request) *item = (struct p2pkv_item){.id = p2pkv_unpack_uint(&p->in)};
}

bool p2pkv_parse(const struct p2pkv_service *service, uint8_t kind, const uint8_t *body,
                 size_t length, struct p2pkv_request *request) {
    struct parser parser = {{body, body + length, 0}, 0, service, request}, *p = &parser;
    *request = (struct p2pkv_request){.items = request->items, .room = request->room, .kind = kind};
    expect(p, make_room(request, 0));
    p->fields = p2pkv_unpack_array(&p->in);
    switch (kind) {
    case P2PKV_KIND_PING:
        break;
    case P2PKV_KIND_GET:
        get(p, request);
        break;
    case P2PKV_KIND_EXISTS:
    case P2PKV_KIND_MATCH:
        keys(p);
        request->touch = flag(p);
        request->prefetch = flag(p);
        request->within_ms = number(p, TTL_MS_MAX);
        flag(p); /* Python handles the lookups for which `any_copy` matters. */
        request->defers_loads = flag(p) && kind == P2PKV_KIND_EXISTS;
        request->hit_percent = (uint32_t)number(p, UINT32_MAX);
        number(p, TTL_MS_MAX); /* `spare_ms` matters only to Python. */
        request->refreshes = flag(p);
        skip_unknown_options(p);
        break;
    case P2PKV_KIND_DELETE:
    case P2PKV_KIND_TTL:
        keys(p);
        break;
    case P2PKV_KIND_PUT:
    case P2PKV_KIND_FILLED:
        put(p, request);
        checksums(p);
        break;
    case P2PKV_KIND_ALLOC:
        put(p, request);
        request->shared = flag(p);
        request->remote = flag(p);
        break;
    case P2PKV_KIND_COMMIT:
        ids(p);
        request->shared = flag(p);
        checksums(p);
        break;
    case P2PKV_KIND_ABORT:
        ids(p);
        request->late = flag(p);
        break;
    case P2PKV_KIND_RESERVE:
        expect(p, p->fields == 1);
        request->wants = number(p, POSITION_MAX);
        break;
    default:
        return false;
    }
    return expect(p, p->fields == 0 && p->in.at == p->in.end);
}

/* -- what reads and writes have in common */

static bool may_send(const struct p2pkv_rights *rights, const struct p2pkv_request *request) {
    switch (request->kind) {
    case P2PKV_KIND_PING:
    case P2PKV_KIND_TTL:
        return true;
    case P2PKV_KIND_EXISTS:
    case P2PKV_KIND_MATCH:
        return rights->writes || !request->refreshes;
    case P2PKV_KIND_GET:
        return rights->shares_memory || !request->locate;
    case P2PKV_KIND_PUT:
    case P2PKV_KIND_DELETE:
    case P2PKV_KIND_ABORT:
        return rights->writes;
    case P2PKV_KIND_ALLOC:
    case P2PKV_KIND_COMMIT:
        return rights->writes && (rights->shares_memory || !(request->shared || request->remote));
    case P2PKV_KIND_RESERVE:
    case P2PKV_KIND_FILLED:
        return rights->writes && rights->shares_memory;
    default:
        return false;
    }
}

bool p2pkv_is_permitted(const struct p2pkv_rights *rights, const struct p2pkv_request *request) {
    if (!rights->of_tenant)
        return true;
    if (p2pkv_names_allocations(request))
        return may_send(rights, request);
    P2PKV_EACH(item, request) {
        if (item->key.length < sizeof rights->prefix ||
            memcmp(item->key.bytes, rights->prefix, sizeof rights->prefix))
            return false;
    }
    return may_send(rights, request);
}

bool p2pkv_may_serve_request(const struct p2pkv_store *store, const struct p2pkv_request *request,
                      uint64_t now) {
    bool open = true;
    P2PKV_EACH(item, request) open &= p2pkv_may_serve(store, item->key.bucket, now);
    return open;
}

bool p2pkv_touches_hot_lease(const struct p2pkv_store *store, const struct p2pkv_request *request) {
    if (!p2pkv_has_hot_leases(store))
        return false;
    P2PKV_EACH(item, request) {
        if ((item->ref || request->kind == P2PKV_KIND_DELETE) &&
            p2pkv_is_hot_leased(store, p2pkv_chain_hash(&item->key)))
            return true;
    }
    return false;
}

void p2pkv_refuse_keys(struct p2pkv_request *request, const uint8_t *statuses, size_t count) {
    for (size_t i = 0; i < request->count && i < count; i++)
        request->items[i].status = statuses[i];
}

void p2pkv_add_statuses(struct p2pkv_packer *out, const struct p2pkv_request *request) {
    uint8_t any = 0;
    P2PKV_EACH(item, request) any |= item->status;
    p2pkv_add_bytes_length(out, any ? request->count : 0);
    if (any)
        P2PKV_EACH(item, request) p2pkv_add_packed(out, &item->status, 1);
}

void p2pkv_add_outcome(struct p2pkv_packer *out, const struct p2pkv_request *request,
                       struct p2pkv_reservation reservation) {
    p2pkv_add_array(out, P2PKV_STATUSES_FIELDS);
    p2pkv_add_statuses(out, request);
    p2pkv_add_bytes_length(out, 0);
    p2pkv_add_uints(out, (uint64_t[]){reservation.start, reservation.bytes}, 2);
}
