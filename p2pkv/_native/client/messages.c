/* The requests of direct calls, and their plain answers. protocol/wire/ defines both. */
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

/* `tell_once` is false, `locate` true. An answer that lacks a value's bytes is left to Python. */
static const uint8_t LOCATE[] = {0xc2, 0xc3};
/* Both `tell_once` and `locate` are false. */
static const uint8_t SEND_VALUES[] = {0xc2, 0xc2};
enum { MINUS_ONE = 0xff };

static size_t fields_of_options(const struct call *call) {
    const uint8_t *begin = call->options.iov_base;
    struct p2pkv_unpacker in = {begin, begin + call->options.iov_len, 0};
    return p2pkv_unpack_array(&in);
}

int call_has_options(const struct call *call) {
    return call->options.iov_len > NO_KEYS_BYTES;
}

static uint8_t *pack_put(uint8_t *at, const struct call *call, const struct subrequest *sub) {
    at = p2pkv_pack_array(at, sub->count);
    for (size_t i = 0; i < sub->count; i++)
        at = p2pkv_pack_uint(at, sub->items[i]->value.bytes);
    at = mempcpy(at, call->options.iov_base, call->options.iov_len);
    if (sub->way == P2PKV_WAY_FILL)
        at = p2pkv_pack_uint(p2pkv_pack_uint(at, sub->reservation_start), sub->reservation_size);
    size_t checksums = call->routes->sums_puts ? sub->count : 0;
    return p2pkv_pack_array(at, checksums) + checksums * CHECKSUM_BYTES;
}

/* Packs the fields of a get behind its keys, up to the starts and the lengths of its ranges. */
static uint8_t *pack_ranges(uint8_t *at, const struct subrequest *sub) {
    at = mempcpy(at, SEND_VALUES, sizeof SEND_VALUES);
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

/* The checksums end the head. Each has full width, as it is known only once its value is copied. */
void call_write_checksum(const struct subrequest *sub, size_t item, uint64_t checksum) {
    uint8_t *end = sub->buffer + sub->iov[0].iov_len;
    p2pkv_pack_big(end - (sub->count - item) * CHECKSUM_BYTES, 0xcf, checksum, 8);
}

void call_write_request(const struct call *call, struct subrequest *sub) {
    int put = call->kind == P2PKV_KIND_PUT, filled = sub->way == P2PKV_WAY_FILL;
    uint8_t *begin = memset(sub->buffer, 0, BODY_AT);
    size_t fields = filled                   ? P2PKV_FILLED_FIELDS
                    : put                    ? P2PKV_PUT_FIELDS
                    : call_has_options(call) ? fields_of_options(call)
                                             : 1;
    if (call->has_ranges)
        fields = P2PKV_GET_LENGTHS + 1;
    int locates = call->kind == P2PKV_KIND_GET && sub->connection->arena_bytes;
    uint8_t *at = p2pkv_pack_array(begin + BODY_AT, locates ? 1 + sizeof LOCATE : fields);
    at = p2pkv_pack_array(at, sub->count);
    for (size_t i = 0; i < sub->count; i++)
        at = p2pkv_pack_bytes(at, sub->items[i]->key, sub->items[i]->key_bytes);
    if (put)
        at = pack_put(at, call, sub);
    else if (call->has_ranges)
        at = pack_ranges(at, sub);
    else if (locates)
        at = mempcpy(at, LOCATE, sizeof LOCATE);
    else if (fields > 1)
        at = mempcpy(at, (uint8_t *)call->options.iov_base + NO_KEYS_BYTES,
                     call->options.iov_len - NO_KEYS_BYTES);
    size_t head = (size_t)(at - begin), following = put && !filled ? sub->count : 0;
    uint64_t payload = following ? sub->bytes : 0;
    put_number(begin, head - HEAD_AT, 4);
    put_number(begin + 4, payload, 8);
    begin[HEAD_AT] = P2PKV_WIRE_VERSION;
    begin[KIND_AT] = (uint8_t)(filled ? P2PKV_KIND_FILLED : call->kind);
    put_number(begin + REQUEST_AT, call->request, 8);
    sub->iov[0] = (struct iovec){begin, head};
    size_t pieces = 1;
    for (size_t i = 0; i < following; i++) {
        const struct p2pkv_pieces *value = &sub->items[i]->value;
        pieces += p2pkv_cut(sub->iov + pieces, value->iov, value->bytes);
    }
    sub->message = (struct p2pkv_pieces){pieces, head + payload, NULL, sub->iov};
}

/* -- answers. Fields at the end of a body may be left out. */

/* Returns a field with a byte for each key, or NULL if the field is empty. */
static const uint8_t *unpack_each(struct p2pkv_unpacker *in, const struct subrequest *sub) {
    size_t length;
    const uint8_t *bytes = p2pkv_unpack_bytes(in, &length);
    in->failed |= length != 0 && length != sub->count;
    return length == sub->count ? bytes : NULL;
}

/* Reads the statuses. Each must be OK or `other`, which is a plain result too. */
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

/* Reads the checksums. They follow offsets, versions and totals, which a plain answer lacks. */
static void unpack_checksums(struct p2pkv_unpacker *in, struct subrequest *sub) {
    for (int column = 0; column < 3; column++)
        in->failed |= p2pkv_unpack_array(in) != 0;
    size_t count = p2pkv_unpack_array(in);
    in->failed |= count != 0 && count != sub->count;
    for (size_t i = 0; i < count && !in->failed; i++)
        sub->items[i]->checksum = p2pkv_unpack_uint(in);
}

/* Checks that each size is that of the range which was asked for. The sizes of the whole values
 * stand behind offsets and versions, which a plain answer has none of. */
static void unpack_totals(struct p2pkv_unpacker *in, const struct subrequest *sub) {
    for (int column = 0; column < 2; column++)
        in->failed |= p2pkv_unpack_array(in) != 0;
    in->failed |= p2pkv_unpack_array(in) != sub->count;
    for (size_t i = 0; i < sub->count && !in->failed; i++) {
        const struct item *item = sub->items[i];
        int64_t size = p2pkv_range_bytes(item->range, p2pkv_unpack_uint(in));
        in->failed |= item->found && (size < 0 || (uint64_t)size != item->reported);
    }
}

/* Returns the bytes of all values. Each must fit its target, and follow the last without a gap. */
static uint64_t unpack_values(struct p2pkv_unpacker *in, const struct call *call,
                              struct subrequest *sub, size_t fields) {
    uint64_t bytes = 0;
    unpack_statuses(in, sub, P2PKV_MISS);
    in->failed |= p2pkv_unpack_array(in) != sub->count;
    for (size_t i = 0; i < sub->count; i++) {
        struct item *item = sub->items[i];
        item->reported = p2pkv_unpack_uint(in);
        in->failed |= item->reported > (item->found ? item->value.bytes : 0);
        in->failed |= __builtin_add_overflow(bytes, item->reported, &bytes);
    }
    in->failed |= p2pkv_unpack_array(in) != 0;
    /* Only Python can use news of hot copies. */
    if (fields > P2PKV_VALUES_ONCE && unpack_each(in, sub))
        in->failed = 1;
    if (call->has_ranges)
        unpack_totals(in, sub);
    else if (fields > P2PKV_VALUES_CHECKSUMS)
        unpack_checksums(in, sub);
    return bytes;
}

static void unpack_matched(struct p2pkv_unpacker *in, struct subrequest *sub) {
    uint64_t there = p2pkv_unpack_uint(in), status = p2pkv_unpack_uint(in);
    in->failed |= there > sub->count || (there < sub->count && status != P2PKV_MISS);
    for (size_t i = 0; i < sub->count; i++)
        sub->items[i]->found = i < there;
}

/* Reads the body, and returns the size of the payload that it announces. */
static uint64_t unpack_body(struct p2pkv_unpacker *in, const struct call *call, int kind,
                            struct subrequest *sub) {
    int asked = call->kind;
    size_t fields = p2pkv_unpack_array(in);
    if (asked == P2PKV_KIND_GET && kind == P2PKV_KIND_VALUES && fields > P2PKV_VALUES_STARTS)
        return unpack_values(in, call, sub, fields);
    if (asked == P2PKV_KIND_PUT && kind == P2PKV_KIND_STATUSES && fields > 0)
        unpack_stored(in, sub, fields);
    else if (asked == P2PKV_KIND_EXISTS && kind == P2PKV_KIND_STATUSES && fields > 0)
        unpack_statuses(in, sub, P2PKV_MISS);
    else if (asked == P2PKV_KIND_MATCH && kind == P2PKV_KIND_MATCHED &&
             fields == P2PKV_MATCHED_FIELDS)
        unpack_matched(in, sub);
    else
        in->failed = 1;
    return 0;
}

int call_read_answer(const struct call *call, struct subrequest *sub) {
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
    if (begin[HEAD_AT] != P2PKV_WIRE_VERSION || number_at(begin + REQUEST_AT, 8) != call->request ||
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
