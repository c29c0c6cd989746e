/*
 * A direct call routes a batch, sends it to all owners and takes their answers in one native call.
 *
 * It makes no decision about failures. If a node is slow, a connection fails, a signal arrives, or
 * an answer is more than a plain result, the call stops at whatever byte it has reached. Python
 * then continues the same request on the same connection (drivers/direct.py).
 */
#pragma once
#include "client_api.h"
#include "rdma/rdma.h"
#include "wire_api.h"

/* This is HEADER_BYTES of protocol/arena_layout.py. */
enum { EXTENT_HEADER = 64 };

/* One key of a call. */
struct item {
    const char *key;
    size_t key_bytes;
    struct p2pkv_pieces value;     /* This is what is put, or where a value that is read goes. */
    struct p2pkv_byte_range range; /* It is used only if the call has ranges. */
    struct subrequest *subrequest; /* If this is NULL, the key is left to Python. */
    int found;
    uint64_t reported; /* The answer gave this size for a get, or this many copies for a put. */
    uint64_t checksum; /* The answer gave this checksum for a get. 0 means none. */
    /* These are set for a value that travels by RDMA. `offset` is its place in the arena, or 0. */
    uint64_t offset;
    uint64_t version, total; /* The header of a value that is read must show these. */
    uint64_t allocation;     /* This is the id of the extent that a value is written to. */
    int settled;             /* The answer to an ALLOC has already given this key's result. */
};

/* A sub-request is MOVING while its values wait for RDMA, or travel by it. */
enum stage { UNSENT, SENDING, AWAITING, RECEIVING, MOVING, ANSWERED };

/* The keys of one owner. */
struct subrequest {
    p2pkv_client_connection *connection;
    int32_t member;
    enum stage stage;
    int stopped, way;
    int kind;    /* This is the kind of the request that is under way. */
    int by_rdma; /* A get asks where the values lie, and a put allocates. */
    size_t count, key_bytes, pieces;
    uint64_t bytes, extents; /* The values of a put have these bytes, and take these of an arena. */
    uint64_t reservation_start, reservation_size; /* The request, then the answer, says these. */
    struct item **items;
    uint8_t *buffer; /* It holds the head of the request, and later that of the answer. */
    size_t buffer_bytes;
    struct iovec *iov;           /* The first piece is the head, and the values' pieces follow. */
    struct p2pkv_pieces message; /* These pieces of `iov` are being sent or received. */
    uint64_t moved;              /* This many bytes of the message were sent or received. */
};

struct call {
    p2pkv_client_routes *routes;
    int kind;
    int meets_slow_node; /* The owner of some key is being avoided because it was slow. */
    int has_ranges;      /* The call is a get that asks for a range of each value. */
    int uses_rdma;       /* Some sub-request is `by_rdma`. */
    uint64_t request;    /* An ALLOC has the number before this one. */
    struct iovec options; /* These are a put's packed options, or a read's body without keys. */
    int64_t began, until, deadline;
    uint64_t copied, sent;
    size_t count, subrequest_count, pieces;
    struct item *items;
    struct subrequest *subrequests;
    struct iovec *iov; /* One allocation has the pieces, items and buffers of all sub-requests. */
};

#define FOR_EACH_SUBREQUEST(sub, call)                                                             \
    for (struct subrequest *sub = (call)->subrequests;                                             \
         sub < (call)->subrequests + (call)->subrequest_count; sub++)

static inline uint64_t least(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

/* Returns whether large values go by the connection's route now, or have to wait for it. */
static inline int takes_route(const p2pkv_client_connection *connection) {
    return connection->needs_route || p2pkv_route_is_up(connection->route);
}

/* -- messages.c, which makes no system calls */

/* Returns whether a read says more than its keys. */
int call_has_options(const struct call *call);
/* Returns how long the call may wait for sockets: `most_ns`, or the `within_ms` of a get. */
int64_t call_wait_ns(const struct call *call, int64_t most_ns);
/* Returns a size that is enough for the head of the request, and for that of a plain answer. */
size_t call_buffer_bytes(const struct call *call, const struct subrequest *sub);
void call_write_request(const struct call *call, struct subrequest *sub);
/* These write the request that follows an ALLOC, for the allocations of all items. `late` says that
 * a write to them may still arrive. */
void call_write_commit(const struct call *call, struct subrequest *sub);
void call_write_abort(const struct call *call, struct subrequest *sub, int late);
/* Fills in the checksum of one value of a put. */
void call_write_checksum(const struct subrequest *sub, size_t item, uint64_t checksum);

/* Parses the answer whose first `moved` bytes are in the buffer. Returns 1 when the items have
 * their results and `message` has the answer's size, 0 if more bytes are needed, and -1 if it is
 * not a plain answer. */
int call_read_answer(const struct call *call, struct subrequest *sub);

/* -- call.c, whose functions are called in this order */

/* Finds the owners and writes their requests. Returns whether there is any request. */
int call_route(struct call *call);
/* Sends all requests, and then receives the heads of their answers. */
void call_ask(struct call *call);
/* Points each answer at its items' memory, and copies there what arrived with its head. Returns
 * how many bytes are still to come. */
uint64_t call_place(struct call *call);
/* Receives into the pieces of `call->iov` before position `end`. */
void call_receive(struct call *call, size_t end);
/* Reads the located values by RDMA. */
void call_pull(struct call *call);

/* -- remote.c, which moves the values of all sub-requests that are MOVING at once */

/* Reads located values, and leaves those to Python that did not arrive, or changed meanwhile. */
void call_read_values(struct call *call);
/* Writes values to their allocations, and prepares each sub-request's COMMIT. After a failure it
 * prepares an ABORT, and leaves the keys to Python. */
void call_write_values(struct call *call);
