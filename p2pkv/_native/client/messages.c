/* The requests of direct calls, and their plain answers. protocol/wire.py defines both. */
#include "call.h"
#include "msgpack.h"

enum { VERSION = 1, FILLED = 29, VALUES = 50, STATUSES = 51, MATCHED = 52 };
enum { OK = 0, MISS = 1, EXISTS = 5 };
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

size_t call_buffer_bytes(const struct call *call, const struct subrequest *subrequest) {
    return BODY_AT + FIELDS_BYTES + call->options.iov_len + subrequest->key_bytes +
           3 * P2PKV_PACKED_MAX * subrequest->count + (call->kind == CALL_GET ? READ_AHEAD : 0);
}

/* -- requests */

enum { NO_KEYS_BYTES = 2, CHECKSUM_BYTES = 9 };

/* `tell_once` is false, `locate` true. An answer that lacks a value's bytes is left to Python. */
static const uint8_t LOCATE[] = {0xc2, 0xc3};

static size_t fields_of_options(const struct call *call) {
    const uint8_t *begin = call->options.iov_base;
    struct p2pkv_unpacker in = {begin, begin + call->options.iov_len, 0};
    return p2pkv_unpack_array(&in);
}

int call_has_options(const struct call *call) {
    return call->options.iov_len > NO_KEYS_BYTES;
}

static uint8_t *pack_put(uint8_t *at, const struct call *call, const struct subrequest *subrequest) {
    at = p2pkv_pack_array(at, subrequest->count);
    for (size_t i = 0; i < subrequest->count; i++)
        at = p2pkv_pack_uint(at, subrequest->items[i]->value.iov_len);
    at = mempcpy(at, call->options.iov_base, call->options.iov_len);
    if (subrequest->way == P2PKV_WAY_FILL)
        at = p2pkv_pack_uint(p2pkv_pack_uint(at, subrequest->reservation_start), subrequest->reservation_size);
    size_t checksums = call->routes->sums_puts ? subrequest->count : 0;
    return p2pkv_pack_array(at, checksums) + checksums * CHECKSUM_BYTES;
}

/* They end the head, each at full width, as they are known only when the value is copied. */
void call_write_checksum(const struct subrequest *subrequest, size_t item, uint64_t checksum) {
    uint8_t *end = subrequest->buffer + subrequest->iov[0].iov_len;
    p2pkv_pack_big(end - (subrequest->count - item) * CHECKSUM_BYTES, 0xcf, checksum, 8);
}

void call_write_request(const struct call *call, struct subrequest *subrequest) {
    int put = call->kind == CALL_PUT, filled = subrequest->way == P2PKV_WAY_FILL;
    uint8_t *begin = memset(subrequest->buffer, 0, BODY_AT);
    size_t fields = filled ? 6 : put ? 4 : call_has_options(call) ? fields_of_options(call) : 1;
    int locates = call->kind == CALL_GET && subrequest->connection->arena_bytes;
    uint8_t *at = p2pkv_pack_array(begin + BODY_AT, locates ? 1 + sizeof LOCATE : fields);
    at = p2pkv_pack_array(at, subrequest->count);
    for (size_t i = 0; i < subrequest->count; i++)
        at = p2pkv_pack_bytes(at, subrequest->items[i]->key, subrequest->items[i]->key_bytes);
    if (put)
        at = pack_put(at, call, subrequest);
    else if (locates)
        at = mempcpy(at, LOCATE, sizeof LOCATE);
    else if (fields > 1)
        at = mempcpy(at, (uint8_t *)call->options.iov_base + NO_KEYS_BYTES,
                     call->options.iov_len - NO_KEYS_BYTES);
    size_t head = (size_t)(at - begin), following = put && !filled ? subrequest->count : 0;
    uint64_t payload = following ? subrequest->bytes : 0;
    put_number(begin, head - HEAD_AT, 4);
    put_number(begin + 4, payload, 8);
    begin[HEAD_AT] = VERSION;
    begin[KIND_AT] = (uint8_t)(filled ? FILLED : call->kind);
    put_number(begin + REQUEST_AT, call->request, 8);
    subrequest->iov[0] = (struct iovec){begin, head};
    for (size_t i = 0; i < following; i++)
        subrequest->iov[1 + i] = subrequest->items[i]->value;
    subrequest->message = (struct p2pkv_pieces){1 + following, head + payload, NULL, subrequest->iov};
}

/* -- answers. Fields at the end of a body may be left out. */

/* A byte for each key; NULL: they are left out. */
static const uint8_t *unpack_each(struct p2pkv_unpacker *in, const struct subrequest *subrequest) {
    size_t length;
    const uint8_t *bytes = p2pkv_unpack_bytes(in, &length);
    in->failed |= length != 0 && length != subrequest->count;
    return length == subrequest->count ? bytes : NULL;
}

/* Each is OK, or the `other` one that is a result, too. */
static void unpack_statuses(struct p2pkv_unpacker *in, struct subrequest *subrequest, uint8_t other) {
    const uint8_t *statuses = unpack_each(in, subrequest);
    for (size_t i = 0; i < subrequest->count; i++) {
        subrequest->items[i]->found = !statuses || statuses[i] == OK;
        in->failed |= !subrequest->items[i]->found && statuses[i] != other;
    }
}

static void unpack_stored(struct p2pkv_unpacker *in, struct subrequest *subrequest, size_t fields) {
    unpack_statuses(in, subrequest, EXISTS);
    const uint8_t *copies = fields > 1 ? unpack_each(in, subrequest) : NULL;
    for (size_t i = 0; i < subrequest->count; i++)
        subrequest->items[i]->told = !subrequest->items[i]->found ? 0 : copies ? copies[i] : 1;
    in->failed |= fields > 2 && p2pkv_unpack_array(in) != 2;
    subrequest->reservation_start = fields > 2 ? p2pkv_unpack_uint(in) : 0;
    subrequest->reservation_size = fields > 2 ? p2pkv_unpack_uint(in) : 0;
}

/* They stand behind offsets, versions and totals, which a plain answer has none of. */
static void unpack_checksums(struct p2pkv_unpacker *in, struct subrequest *subrequest) {
    for (int column = 0; column < 3; column++)
        in->failed |= p2pkv_unpack_array(in) != 0;
    size_t count = p2pkv_unpack_array(in);
    in->failed |= count != 0 && count != subrequest->count;
    for (size_t i = 0; i < count && !in->failed; i++)
        subrequest->items[i]->checksum = p2pkv_unpack_uint(in);
}

/* Returns the bytes of all. Each has to fit, and to follow the one before without a gap. */
static uint64_t unpack_values(struct p2pkv_unpacker *in, struct subrequest *subrequest, size_t fields) {
    uint64_t bytes = 0;
    unpack_statuses(in, subrequest, MISS);
    in->failed |= p2pkv_unpack_array(in) != subrequest->count;
    for (size_t i = 0; i < subrequest->count; i++) {
        struct item *item = subrequest->items[i];
        item->told = p2pkv_unpack_uint(in);
        in->failed |= item->told > (item->found ? item->value.iov_len : 0);
        in->failed |= __builtin_add_overflow(bytes, item->told, &bytes);
    }
    in->failed |= p2pkv_unpack_array(in) != 0;
    if (fields > 3 && unpack_each(in, subrequest)) /* news of hot copies, which are Python's to use */
        in->failed = 1;
    if (fields > 7)
        unpack_checksums(in, subrequest);
    return bytes;
}

static void unpack_matched(struct p2pkv_unpacker *in, struct subrequest *subrequest) {
    uint64_t there = p2pkv_unpack_uint(in), status = p2pkv_unpack_uint(in);
    in->failed |= there > subrequest->count || (there < subrequest->count && status != MISS);
    for (size_t i = 0; i < subrequest->count; i++)
        subrequest->items[i]->found = i < there;
}

/* Returns the bytes of the payload that it announces. */
static uint64_t unpack_body(struct p2pkv_unpacker *in, int asked, int kind, struct subrequest *subrequest) {
    size_t fields = p2pkv_unpack_array(in);
    if (asked == CALL_GET && kind == VALUES && fields >= 3)
        return unpack_values(in, subrequest, fields);
    if (asked == CALL_PUT && kind == STATUSES && fields >= 1)
        unpack_stored(in, subrequest, fields);
    else if (asked == CALL_EXISTS && kind == STATUSES && fields >= 1)
        unpack_statuses(in, subrequest, MISS);
    else if (asked == CALL_MATCH && kind == MATCHED && fields == 2)
        unpack_matched(in, subrequest);
    else
        in->failed = 1;
    return 0;
}

int call_read_answer(const struct call *call, struct subrequest *subrequest) {
    const uint8_t *begin = subrequest->buffer;
    if (subrequest->moved < HEAD_AT)
        return 0;
    uint64_t head = HEAD_AT + number_at(begin, 4), payload = number_at(begin + 4, 8);
    if (head < BODY_AT || head > subrequest->buffer_bytes ||
        payload > least(call->routes->message_bytes_max, call->routes->sent_max - call->sent))
        return -1;
    if (subrequest->moved < head)
        return 0;
    struct p2pkv_unpacker in = {begin + BODY_AT, begin + head, 0};
    if (begin[HEAD_AT] != VERSION || number_at(begin + REQUEST_AT, 8) != call->request ||
        unpack_body(&in, call->kind, begin[KIND_AT], subrequest) != payload || in.failed ||
        subrequest->moved > head + payload)
        return -1;
    uint64_t revision = number_at(begin + REVISION_AT, 8);
    if (revision > call->routes->revision)
        call->routes->revision = revision;
    subrequest->iov[0].iov_len = head;
    subrequest->message = (struct p2pkv_pieces){1 + subrequest->count, head + payload, NULL, subrequest->iov};
    return 1;
}
