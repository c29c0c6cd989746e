/* The wire protocol constants that C uses, in the server, the store and the client.
 *
 * protocol/wire/ defines the protocol and explains each name. tests/protocol/test_wire.py reads
 * this file through cffi, and compares every number with Python's. */
#ifndef P2PKV_WIRE_API_H
#define P2PKV_WIRE_API_H

enum { P2PKV_WIRE_VERSION = 1, P2PKV_CANCELS_MAX = 1024 };

/* These are the kinds of messages (wire.Kind) that C sends or handles. */
enum p2pkv_kind {
    P2PKV_KIND_BYE = 3,
    P2PKV_KIND_PING = 4,
    P2PKV_KIND_PONG = 5,
    P2PKV_KIND_GET = 10,
    P2PKV_KIND_PUT = 11,
    P2PKV_KIND_EXISTS = 12,
    P2PKV_KIND_MATCH = 13,
    P2PKV_KIND_DELETE = 14,
    P2PKV_KIND_TTL = 15,
    P2PKV_KIND_ALLOC = 20,
    P2PKV_KIND_COMMIT = 22,
    P2PKV_KIND_ABORT = 23,
    P2PKV_KIND_RESERVE = 28,
    P2PKV_KIND_FILLED = 29,
    P2PKV_KIND_PIN = 32,
    P2PKV_KIND_UNPIN = 33,
    P2PKV_KIND_EXPIRE = 34,
    P2PKV_KIND_VALUES = 50,
    P2PKV_KIND_STATUSES = 51,
    P2PKV_KIND_MATCHED = 52,
    P2PKV_KIND_ALLOCATED = 53,
    P2PKV_KIND_REPLICATE = 72,
    P2PKV_KIND_REPLICATED = 73,
    P2PKV_KIND_TTLS = 107
};

/* A response gives each key one of these statuses. wire.Status explains them. */
enum p2pkv_status {
    P2PKV_OK,
    P2PKV_MISS,
    P2PKV_NOT_PRIMARY,
    P2PKV_MOVING,
    P2PKV_STALLED,
    P2PKV_EXISTS,
    P2PKV_OUT_OF_MEMORY,
    P2PKV_QUOTA,
    P2PKV_TOO_LARGE,
    P2PKV_CONFLICT,
    P2PKV_CORRUPT,
    P2PKV_INVALID,
    P2PKV_INDETERMINATE,
    P2PKV_DEFERRED,
    P2PKV_LARGE,
    P2PKV_RANGE,
    P2PKV_NOT_ENOUGH_REPLICAS,
    P2PKV_ON_DISK
};

/* These levels say which values are verified by their checksums. wire.Checksums explains them. */
enum p2pkv_sums { P2PKV_SUMS_NONE, P2PKV_SUMS_SENT, P2PKV_SUMS_ALL };

/* The modes of a touch request, which updates keys' eviction order. wire.Touching explains them. */
enum p2pkv_touching {
    P2PKV_TOUCH_USED,
    P2PKV_TOUCH_REDUNDANT,
    P2PKV_TOUCH_SHARED,
    P2PKV_TOUCH_WRITTEN_BACK,
    P2PKV_TOUCH_BEFORE,
    P2PKV_TOUCH_UNWANTED,
    P2PKV_TOUCH_TAKEN
};

/* Each enum below gives the positions of a body's fields, and ends with their number. A sender may
 * leave out fields at the end that have defaults. A body of `n` fields therefore has the field at
 * position `p` if `n > p`. */

enum p2pkv_get_field {
    P2PKV_GET_KEYS,
    P2PKV_GET_TELL_ONCE,
    P2PKV_GET_LOCATE,
    P2PKV_GET_STARTS,
    P2PKV_GET_LENGTHS,
    P2PKV_GET_ANY_COPY,
    P2PKV_GET_CHECKSUMS,
    P2PKV_GET_HOLD,
    P2PKV_GET_WITHIN_MS,
    P2PKV_GET_BYTES_MAX,
    P2PKV_GET_DEFERS_LOADS,
    P2PKV_GET_FIELDS
};

enum p2pkv_put_field {
    P2PKV_PUT_KEYS,
    P2PKV_PUT_SIZES,
    P2PKV_PUT_OPTIONS,
    P2PKV_PUT_CHECKSUMS,
    P2PKV_PUT_FIELDS
};

enum p2pkv_filled_field {
    P2PKV_FILLED_KEYS,
    P2PKV_FILLED_SIZES,
    P2PKV_FILLED_OPTIONS,
    P2PKV_FILLED_START,
    P2PKV_FILLED_NEXT,
    P2PKV_FILLED_CHECKSUMS,
    P2PKV_FILLED_FIELDS
};

enum p2pkv_values_field {
    P2PKV_VALUES_STATUSES,
    P2PKV_VALUES_SIZES,
    P2PKV_VALUES_STARTS,
    P2PKV_VALUES_ONCE,
    P2PKV_VALUES_OFFSETS,
    P2PKV_VALUES_VERSIONS,
    P2PKV_VALUES_TOTALS,
    P2PKV_VALUES_CHECKSUMS,
    P2PKV_VALUES_TOKEN,
    P2PKV_VALUES_FIELDS
};

enum p2pkv_statuses_field {
    P2PKV_STATUSES_STATUSES,
    P2PKV_STATUSES_COPIES,
    P2PKV_STATUSES_ROOM,
    P2PKV_STATUSES_FIELDS
};

enum p2pkv_matched_field {
    P2PKV_MATCHED_COUNT,
    P2PKV_MATCHED_STATUS,
    P2PKV_MATCHED_FIELDS
};

enum p2pkv_ttls_field {
    P2PKV_TTLS_STATUSES,
    P2PKV_TTLS_TTLS_MS,
    P2PKV_TTLS_PINS,
    P2PKV_TTLS_FIELDS
};

#endif
