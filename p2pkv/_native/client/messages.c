/* Encodes the requests of direct calls, and parses the responses that need no decision from Python.
 * protocol/wire/ defines the messages. */
#include "call.h"
#include "msgpack.h"

enum { HEAD_AT = 12, KIND_AT = 13, REQUEST_AT = 16, REVISION_AT = 24, BODY_AT = 32 };
enum { FIELDS_BYTES = 128, READ_AHEAD = 16 << 10 };

static void put_number(uint8_t *to, uint64_t value, int bytes) {
    for (int i = 0; i < bytes; i++, value >>= 8)
        to[i] = (uint8_t)value;
}

static uint64_t number_at(const uint8_t *from, int bytes) {
    uint64_t value = 0;
    while (bytes-- > 0)
        value = value << 8 | from[bytes];
    return value;
}

size_t call_buffer_bytes(const struct call *call, const struct subrequest *sub) {
    return BODY_AT + FIELDS_BYTES + call->options.iov_len + sub->key_bytes +
           3 * P2PKV_PACKED_MAX * sub->count + (call->kind == P2PKV_KIND_GET ? READ_AHEAD : 0);
}

/* -- requests */

enum { NO_KEYS_BYTES = 2, CHECKSUM_BYTES = 9 };

/* These packed flags of a GET (`tell_once` false, `locate` true) request the arena offsets of large
 * values. */
static const uint8_t LOCATE[] = {0xc2, 0xc3};
/* These packed flags of a GET (`tell_once` and `locate` false) request the values' bytes. */
static const uint8_t SEND_VALUES[] = {0xc2, 0xc2};
enum { PACKED_FALSE = 0xc2, PACKED_TRUE = 0xc3 };
enum { ALLOC_FIELDS = 5, ALLOCATED_FIELDS = 3, COMMIT_FIELDS = 3, ABORT_FIELDS = 2 };
enum { MINUS_ONE = 0xff };

static size_t fields_of_options(const struct call *call) {
    const uint8_t *begin = call->options.iov_base;
    struct p2pkv_unpacker in = {begin, begin + call->options.iov_len, 0};
    return p2pkv_unpack_array(&in);
}

int call_is_change(const struct call *call) {
    return call->kind == P2PKV_KIND_DELETE || call->kind == P2PKV_KIND_EXPIRE ||
           call->kind == P2PKV_KIND_PIN || call->kind == P2PKV_KIND_UNPIN;
}

int call_has_options(const struct call *call) {
    return call->options.iov_len > NO_KEYS_BYTES;
}

int64_t call_wait_ns(const struct call *call, int64_t most_ns) {
    if (call->kind != P2PKV_KIND_GET || !call_has_options(call) ||
        fields_of_options(call) <= P2PKV_GET_WITHIN_MS)
        return most_ns;
    /* In a packed GET, the fields between the keys and `within_ms` have a byte each. */
    const uint8_t *begin = call->options.iov_base, *end = begin + call->options.iov_len;
    struct p2pkv_unpacker in = {begin + NO_KEYS_BYTES + P2PKV_GET_WITHIN_MS - 1, end, 0};
    uint64_t within_ms = p2pkv_unpack_uint(&in);
    return within_ms ? (int64_t)least((uint64_t)most_ns, within_ms * 1000000) : most_ns;
}

/* Leaves space in the request for the checksums of a put, if it has any. */
static uint8_t *pack_checksums(uint8_t *at, const struct call *call, const struct subrequest *sub) {
    size_t checksums = call->routes->sums_puts ? sub->count : 0;
    return p2pkv_pack_array(at, checksums) + checksums * CHECKSUM_BYTES;
}

static uint8_t *pack_put(uint8_t *at, const struct call *call, const struct subrequest *sub) {
    at = p2pkv_pack_array(at, sub->count);
    for (size_t i = 0; i < sub->count; i++)
        at = p2pkv_pack_uint(at, sub->items[i]->value.bytes);
    at = mempcpy(at, call->options.iov_base, call->options.iov_len);
    /* An ALLOC sets `shared`, since the client writes the values itself, and `remote` for RDMA. */
    if (sub->allocates)
        return mempcpy(at, (uint8_t[]){PACKED_TRUE, sub->by_rdma ? PACKED_TRUE : PACKED_FALSE}, 2);
    if (sub->put_method == P2PKV_PUT_METHOD_FILL)
        at = p2pkv_pack_uint(p2pkv_pack_uint(at, sub->reservation_start), sub->reservation_size);
    return pack_checksums(at, call, sub);
}

/* Copies a read's pre-encoded options, which follow its keys. A GET's options up to `checksums`
 * take one byte each, so they can be patched in place.
 *
 * With `locates`, the GET requests arena offsets, and the checksum level SENT is raised to ALL. At
 * level SENT, the node returns checksums with offsets only if it knows that the session reads by
 * RDMA, which it does not know of a re-established session. */
static uint8_t *pack_options(uint8_t *at, const struct call *call, int locates) {
    size_t fields = fields_of_options(call), bytes = call->options.iov_len - NO_KEYS_BYTES;
    memcpy(at, (uint8_t *)call->options.iov_base + NO_KEYS_BYTES, bytes);
    if (locates && fields > P2PKV_GET_LOCATE)
        at[P2PKV_GET_LOCATE - 1] = PACKED_TRUE;
    if (locates && fields > P2PKV_GET_CHECKSUMS && at[P2PKV_GET_CHECKSUMS - 1] == P2PKV_SUMS_SENT)
        at[P2PKV_GET_CHECKSUMS - 1] = P2PKV_SUMS_ALL;
    return at + bytes;
}

/* Packs the fields of a get after its keys, up to the starts and the lengths of its ranges. */
static uint8_t *pack_ranges(uint8_t *at, const struct subrequest *sub, int locates) {
    at = mempcpy(at, locates ? LOCATE : SEND_VALUES, sizeof LOCATE);
    at = p2pkv_pack_array(at, sub->count);
    for (size_t i = 0; i < sub->count; i++)
        at = p2pkv_pack_uint(at, sub->items[i]->range.start);
    at = p2pkv_pack_array(at, sub->count);
    for (size_t i = 0; i < sub->count; i++) {
        uint64_t length = sub->items[i]->range.length;
        if (length == P2PKV_TO_THE_END)
            *at++ = MINUS_ONE;
        else
            at = p2pkv_pack_uint(at, length);
    }
    return at;
}

/* A put's checksums are the last field of its body. Each uses the fixed 9-byte encoding, because
 * its space is reserved before the value is copied and hashed. */
void call_write_checksum(const struct subrequest *sub, size_t item, uint64_t checksum) {
    uint8_t *end = sub->buffer + sub->iov[0].iov_len;
    p2pkv_pack_big(end - (sub->count - item) * CHECKSUM_BYTES, 0xcf, checksum, 8);
}

static uint64_t number_of(const struct call *call, const struct subrequest *sub) {
    return call->request - (sub->kind == P2PKV_KIND_ALLOC);
}

/* Writes the header of the request whose body ends at `end`. The values of a PUT follow it. */
static void frame(const struct call *call, struct subrequest *sub, int kind, const uint8_t *end) {
    uint8_t *begin = memset(sub->buffer, 0, BODY_AT);
    size_t head = (size_t)(end - begin), following = kind == P2PKV_KIND_PUT ? sub->count : 0;
    uint64_t payload = following ? sub->bytes : 0;
    sub->kind = kind;
    put_number(begin, head - HEAD_AT, 4);
    put_number(begin + 4, payload, 8);
    begin[HEAD_AT] = P2PKV_WIRE_VERSION;
    begin[KIND_AT] = (uint8_t)kind;
    put_number(begin + REQUEST_AT, number_of(call, sub), 8);
    sub->iov[0] = (struct iovec){begin, head};
    size_t pieces = 1;
    for (size_t i = 0; i < following; i++) {
        const struct p2pkv_pieces *value = &sub->items[i]->value;
        pieces += p2pkv_cut(sub->iov + pieces, value->iov, value->bytes);
    }
    sub->message = (struct p2pkv_pieces){pieces, head + payload, NULL, sub->iov};
    sub->moved = 0;
}

static uint8_t *pack_keys(const struct subrequest *sub, size_t fields) {
    uint8_t *at = p2pkv_pack_array(p2pkv_pack_array(sub->buffer + BODY_AT, fields), sub->count);
    for (size_t i = 0; i < sub->count; i++)
        at = p2pkv_pack_bytes(at, sub->items[i]->key, sub->items[i]->key_bytes);
    return at;
}

static void write_put(const struct call *call, struct subrequest *sub) {
    int filled = sub->put_method == P2PKV_PUT_METHOD_FILL;
    size_t fields = filled ? P2PKV_FILLED_FIELDS : sub->allocates ? ALLOC_FIELDS : P2PKV_PUT_FIELDS;
    int kind = filled ? P2PKV_KIND_FILLED : sub->allocates ? P2PKV_KIND_ALLOC : P2PKV_KIND_PUT;
    frame(call, sub, kind, pack_put(pack_keys(sub, fields), call, sub));
}

/* Encodes any request but a put. A GET requests arena offsets for large values if the
 * client can access the arena. This call then reads those values if it uses RDMA, and otherwise
 * leaves them to Python. */
static void write_keys(const struct call *call, struct subrequest *sub) {
    int locates = call->kind == P2PKV_KIND_GET &&
                  (sub->by_rdma || sub->connection->arena || takes_route(sub->connection));
    uint8_t *end;
    if (call->has_ranges)
        end = pack_ranges(pack_keys(sub, P2PKV_GET_LENGTHS + 1), sub, locates);
    else if (call_has_options(call))
        end = pack_options(pack_keys(sub, fields_of_options(call)), call, locates);
    else if (locates)
        end = mempcpy(pack_keys(sub, 1 + sizeof LOCATE), LOCATE, sizeof LOCATE);
    else
        end = pack_keys(sub, 1);
    frame(call, sub, call->kind, end);
}

void call_write_request(const struct call *call, struct subrequest *sub) {
    (call->kind == P2PKV_KIND_PUT ? write_put : write_keys)(call, sub);
}

/* Packs the start of a COMMIT or ABORT: the ids of the put's allocations, and one flag. */
static uint8_t *pack_allocations(const struct subrequest *sub, size_t fields, int flag) {
    uint8_t *at = p2pkv_pack_array(p2pkv_pack_array(sub->buffer + BODY_AT, fields), sub->count);
    for (size_t i = 0; i < sub->count; i++)
        at = p2pkv_pack_uint(at, sub->items[i]->allocation);
    *at = flag ? PACKED_TRUE : PACKED_FALSE;
    return at + 1;
}

void call_write_commit(const struct call *call, struct subrequest *sub) {
    uint8_t *at = pack_allocations(sub, COMMIT_FIELDS, 1);
    frame(call, sub, P2PKV_KIND_COMMIT, pack_checksums(at, call, sub));
    sub->connection->unanswered = sub->connection->committing = call->request;
}

void call_write_abort(const struct call *call, struct subrequest *sub, int late) {
    frame(call, sub, P2PKV_KIND_ABORT, pack_allocations(sub, ABORT_FIELDS, late));
}

/* -- responses. Fields at the end of a body may be left out. */

/* Reads a field of a response that has a byte for each key. Returns NULL if the field is empty. */
static const uint8_t *unpack_each(struct p2pkv_unpacker *in, const struct subrequest *sub) {
    size_t length;
    const uint8_t *bytes = p2pkv_unpack_bytes(in, &length);
    in->failed |= length != 0 && length != sub->count;
    return length == sub->count ? bytes : NULL;
}

/* Reads the keys' statuses from a response. Any status but OK and `other` leaves the response to
 * Python. */
static void unpack_statuses(struct p2pkv_unpacker *in, struct subrequest *sub, uint8_t other) {
    const uint8_t *statuses = unpack_each(in, sub);
    for (size_t i = 0; i < sub->count; i++) {
        sub->items[i]->found = !statuses || statuses[i] == P2PKV_OK;
        in->failed |= !sub->items[i]->found && statuses[i] != other;
    }
}

static void unpack_stored(struct p2pkv_unpacker *in, struct subrequest *sub, size_t fields) {
    unpack_statuses(in, sub, P2PKV_EXISTS);
    const uint8_t *copies = fields > P2PKV_STATUSES_COPIES ? unpack_each(in, sub) : NULL;
    for (size_t i = 0; i < sub->count; i++)
        sub->items[i]->reported = !sub->items[i]->found ? 0 : copies ? copies[i] : 1;
    int has_reservation = fields > P2PKV_STATUSES_ROOM;
    in->failed |= has_reservation && p2pkv_unpack_array(in) != 2;
    sub->reservation_start = has_reservation ? p2pkv_unpack_uint(in) : 0;
    sub->reservation_size = has_reservation ? p2pkv_unpack_uint(in) : 0;
}

/* Decodes a list with one number per key, and stores each number at byte offset `field` of that
 * key's `struct item`. Returns false, leaving the items unchanged, if the list is empty. */
static int unpack_column(struct p2pkv_unpacker *in, const struct subrequest *sub, size_t field) {
    size_t count = p2pkv_unpack_array(in);
    in->failed |= count != 0 && count != sub->count;
    for (size_t i = 0; i < count && !in->failed; i++)
        *(uint64_t *)((char *)sub->items[i] + field) = p2pkv_unpack_uint(in);
    return count != 0;
}

/* Returns whether `bytes` at this offset, and the header before them, are within the node's
 * arena. */
static int is_in_arena(const struct subrequest *sub, uint64_t offset, uint64_t bytes) {
    uint64_t all = sub->connection->arena_bytes;
    return offset >= EXTENT_HEADER && bytes <= all && offset <= all - bytes;
}

/* Decodes the response to an ALLOC: each value's allocation id and arena offset. A key with id 0 is
 * already stored, so its result is final and it needs no COMMIT. */
static void unpack_allocated(struct p2pkv_unpacker *in, struct subrequest *sub) {
    unpack_statuses(in, sub, P2PKV_EXISTS);
    in->failed |= !unpack_column(in, sub, offsetof(struct item, allocation));
    in->failed |= !unpack_column(in, sub, offsetof(struct item, offset));
    for (size_t i = 0; i < sub->count; i++) {
        struct item *item = sub->items[i];
        if (item->allocation)
            in->failed |= !is_in_arena(sub, item->offset, item->value.bytes);
        else /* The key has a value already, and `offset` holds the number of its copies. */
            item->reported = !item->found ? 0 : item->offset ? least(item->offset, UINT8_MAX) : 1;
    }
}

/* Reads the values' offsets, versions, total sizes and checksums from a get's response. A response
 * with offsets is left to Python unless the call uses RDMA. */
static void unpack_places(struct p2pkv_unpacker *in, const struct call *call,
                          struct subrequest *sub, size_t fields) {
    int located = fields > P2PKV_VALUES_OFFSETS &&
                  unpack_column(in, sub, offsetof(struct item, offset));
    int versions = fields > P2PKV_VALUES_VERSIONS &&
                   unpack_column(in, sub, offsetof(struct item, version));
    int totals = fields > P2PKV_VALUES_TOTALS &&
                 unpack_column(in, sub, offsetof(struct item, total));
    in->failed |= located != versions || located > sub->by_rdma || totals != call->has_ranges;
    if (fields > P2PKV_VALUES_CHECKSUMS && !call->has_ranges)
        unpack_column(in, sub, offsetof(struct item, checksum));
    for (size_t i = 0; i < sub->count && (located || totals); i++) {
        struct item *item = sub->items[i];
        if (!totals)
            item->total = item->reported;
        else if (item->found)
            in->failed |= p2pkv_range_bytes(item->range, item->total) != (int64_t)item->reported;
        in->failed |= item->offset && !(item->found && is_in_arena(sub, item->offset, item->total));
    }
}

/* Parses a get's response, and returns the size of the values that follow it. Each value must fit
 * into the caller's buffer. */
static uint64_t unpack_values(struct p2pkv_unpacker *in, const struct call *call,
                              struct subrequest *sub, size_t fields) {
    uint64_t bytes = 0;
    unpack_statuses(in, sub, P2PKV_MISS);
    in->failed |= p2pkv_unpack_array(in) != sub->count;
    for (size_t i = 0; i < sub->count; i++) {
        struct item *item = sub->items[i];
        item->reported = p2pkv_unpack_uint(in);
        in->failed |= item->reported > (item->found ? item->value.bytes : 0);
    }
    in->failed |= p2pkv_unpack_array(in) != 0;
    /* A response that says which values are write-once or have hot copies is left to Python. */
    if (fields > P2PKV_VALUES_ONCE && unpack_each(in, sub))
        in->failed = 1;
    unpack_places(in, call, sub, fields);
    for (size_t i = 0; i < sub->count; i++)
        if (!sub->items[i]->offset)
            in->failed |= __builtin_add_overflow(bytes, sub->items[i]->reported, &bytes);
    return bytes;
}

static void unpack_matched(struct p2pkv_unpacker *in, struct subrequest *sub) {
    uint64_t there = p2pkv_unpack_uint(in), status = p2pkv_unpack_uint(in);
    in->failed |= there > sub->count || (there < sub->count && status != P2PKV_MISS);
    for (size_t i = 0; i < sub->count; i++)
        sub->items[i]->found = i < there;
}

static void unpack_ttls(struct p2pkv_unpacker *in, struct subrequest *sub) {
    unpack_statuses(in, sub, P2PKV_MISS);
    in->failed |= !unpack_column(in, sub, offsetof(struct item, reported));
}

/* Reads the body of a node's response, and returns the size of the payload that it announces. */
static uint64_t unpack_body(struct p2pkv_unpacker *in, const struct call *call, int kind,
                            struct subrequest *sub) {
    int asked = call->kind;
    size_t fields = p2pkv_unpack_array(in);
    if (asked == P2PKV_KIND_GET && kind == P2PKV_KIND_VALUES && fields > P2PKV_VALUES_STARTS)
        return unpack_values(in, call, sub, fields);
    if (sub->kind == P2PKV_KIND_ALLOC && kind == P2PKV_KIND_ALLOCATED && fields == ALLOCATED_FIELDS)
        unpack_allocated(in, sub);
    else if (sub->kind == P2PKV_KIND_ALLOC)
        in->failed = 1;
    else if (sub->kind == P2PKV_KIND_ABORT)
        in->failed |= kind != P2PKV_KIND_STATUSES;
    else if (asked == P2PKV_KIND_PUT && kind == P2PKV_KIND_STATUSES && fields > 0)
        unpack_stored(in, sub, fields);
    else if ((asked == P2PKV_KIND_EXISTS || call_is_change(call)) &&
             kind == P2PKV_KIND_STATUSES && fields > 0)
        unpack_statuses(in, sub, P2PKV_MISS);
    else if (asked == P2PKV_KIND_MATCH && kind == P2PKV_KIND_MATCHED &&
             fields == P2PKV_MATCHED_FIELDS)
        unpack_matched(in, sub);
    else if (asked == P2PKV_KIND_TTL && kind == P2PKV_KIND_TTLS && fields >= P2PKV_TTLS_FIELDS)
        unpack_ttls(in, sub);
    else
        in->failed = 1;
    return 0;
}

int call_read_response(const struct call *call, struct subrequest *sub) {
    const uint8_t *begin = sub->buffer;
    if (sub->moved < HEAD_AT)
        return 0;
    uint64_t head = HEAD_AT + number_at(begin, 4), payload = number_at(begin + 4, 8);
    if (head < BODY_AT || head > sub->buffer_bytes ||
        payload > least(call->routes->message_bytes_max, call->routes->sent_max - call->sent))
        return -1;
    if (sub->moved < head)
        return 0;
    struct p2pkv_unpacker in = {begin + BODY_AT, begin + head, 0};
    if (begin[HEAD_AT] != P2PKV_WIRE_VERSION ||
        number_at(begin + REQUEST_AT, 8) != number_of(call, sub) ||
        unpack_body(&in, call, begin[KIND_AT], sub) != payload || in.failed ||
        sub->moved > head + payload)
        return -1;
    uint64_t revision = number_at(begin + REVISION_AT, 8);
    if (revision > call->routes->revision)
        call->routes->revision = revision;
    sub->iov[0].iov_len = head;
    sub->message = (struct p2pkv_pieces){1, head + payload, NULL, sub->iov};
    return 1;
}
