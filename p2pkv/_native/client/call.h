/*
 * A direct call: a batch is routed, sent to all owners, and answered, in one native call.
 *
 * It decides nothing about trouble. Where a node is slow, a connection fails, a signal comes, or an
 * answer is more than a plain result, it stops at whatever byte it is. Python then goes on with the
 * same request on the same connection (drivers/direct.py).
 */
#pragma once
#include "client_api.h"

/* As in protocol/wire.py and protocol/arena_layout.py. */
enum { CALL_GET = 10, CALL_PUT = 11, CALL_EXISTS = 12, CALL_MATCH = 13 };
enum { EXTENT_HEADER = 64 };

struct item {
    const char *key;
    size_t key_bytes;
    struct iovec value; /* to be put; or where it goes, and how much fits there */
    struct subrequest *subrequest; /* NULL: it is left to Python */
    int found;
    uint64_t told;     /* the size of its value; of a put, its copies */
    uint64_t checksum; /* of a value that is read; 0: none */
};

enum stage { UNSENT, SENDING, AWAITING, RECEIVING, ANSWERED };

/* The keys of one owner. */
struct subrequest {
    p2pkv_client_connection *connection;
    int32_t member;
    enum stage stage;
    int stopped, way;
    size_t count, key_bytes;
    uint64_t bytes, extents;        /* of the values that are put */
    uint64_t reservation_start, reservation_size; /* what the request, and then the answer, says of the room */
    struct item **items;
    uint8_t *buffer; /* for the head of the request, and then for that of the answer */
    size_t buffer_bytes;
    struct iovec *iov;           /* the head, then each value */
    struct p2pkv_pieces message; /* of these: what is being sent, or received */
    uint64_t moved;              /* bytes of it */
};

struct call {
    p2pkv_client_routes *routes;
    int kind;
    int meets_late; /* the owner of some key rests */
    uint64_t request;
    struct iovec options; /* packed: those of a put; of a read with any, its body without keys */
    int64_t began, until;
    uint64_t copied, sent;
    size_t count, subrequests, pieces;
    struct item *items;
    struct subrequest *subrequest;
    struct iovec *iov; /* of all shares; one allocation with their items and buffers */
};

static inline uint64_t least(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

/* -- messages.c: no system calls */

/* Returns whether a read says more than its keys. */
int call_has_options(const struct call *call);
/* Bytes that are enough for the head of its request, and of a plain answer. */
size_t call_buffer_bytes(const struct call *call, const struct subrequest *subrequest);
void call_write_request(const struct call *call, struct subrequest *subrequest);
/* Fills in the checksum of one value of a put. */
void call_write_checksum(const struct subrequest *subrequest, size_t item, uint64_t checksum);

/* Takes the answer that the `moved` bytes in the buffer begin. 1: the items are told, and the
 * message is the answer; 0: more has to come; -1: it is no plain one. */
int call_read_answer(const struct call *call, struct subrequest *subrequest);

/* -- call.c, in this order */

/* Finds the owners, and writes their requests. Whether there are any. */
int call_route(struct call *call);
/* Sends them all, and then takes the heads of the answers. */
void call_ask(struct call *call);
/* The items say where their values go: what came along with the heads is copied there. Returns how
 * many bytes are still to come. */
uint64_t call_place(struct call *call);
/* Receives the pieces before the one of this number. */
void call_receive(struct call *call, size_t end);
