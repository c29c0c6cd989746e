/* The client's fast path. A *direct call* groups a batch of keys by primary, sends one request to
 * each primary and receives the responses, all in one native call.
 *
 * It does no failure handling. If a node is slow, a connection fails, a signal arrives, or a
 * response needs further action such as a retry, the call stops, even in the middle of a message.
 * Python then continues the same request on the same connection (calls/drivers/fast_path.py). */
#pragma once
#include "client_api.h"
#include "rdma/rdma.h"
#include "wire_api.h"

/* The header before each value in the arena has this many bytes, as in protocol/arena_layout.py. */
enum { EXTENT_HEADER = 64 };

/* An item holds one key of a client's call, with its value and its result. */
struct item {
    const char *key;
    size_t key_bytes;
    /* A put takes the key's value from this memory, and a get writes it there. */
    struct p2pkv_pieces value;
    struct p2pkv_byte_range range; /* A get with byte ranges reads this part of the key's value. */
    /* This is the request to the key's primary. If it is NULL, Python handles the key. */
    struct subrequest *subrequest;
    int found;
    /* The node reported this number for the key: the value's size for a get, its copies for a put,
     * or its remaining milliseconds for a TTL. */
    uint64_t reported;
    uint64_t checksum; /* The node sent this checksum with the value of a get. 0 means none. */
    /* The following fields are set for a value that the client reads by RDMA, or writes after an
     * ALLOC. `offset` is the value's offset in the node's arena, or 0. */
    uint64_t offset;
    /* A value that was read by RDMA is intact if its header still has this version and total
     * size. */
    uint64_t version, total;
    /* The node's response to ALLOC gave this id to the memory that the value is written to. */
    uint64_t allocation;
    int settled; /* The response to an ALLOC has already given this key's result. */
};

/* The stages of a call's request to one node. MOVING means that the node has responded with arena
 * offsets, and the client has yet to finish reading or writing the values there. */
enum stage { UNSENT, SENDING, AWAITING, RECEIVING, MOVING, ANSWERED };

/* A sub-request has those keys of a client's call that go to one node. */
struct subrequest {
    p2pkv_client_connection *connection;
    int32_t member;
    enum stage stage;
    int stopped, put_method;
    int kind; /* This is the message kind of the request that is in flight to the node. */
    /* The values are transferred by RDMA, so a get requests their locations, and a put requests
     * allocations. */
    int by_rdma;
    /* The put has two phases: the client sends ALLOC, writes the values by RDMA or through shared
     * memory, and sends COMMIT. */
    int allocates;
    size_t count, key_bytes, pieces;
    /* The values that are put to this node have `bytes` in all, and take `extents` bytes of its
     * arena with their headers. */
    uint64_t bytes, extents;
    /* In the request, these are the arena offset of the reservation that holds the put's values,
     * and the reservation size wanted for the next put. After the response, they describe the
     * reservation that the node has granted. */
    uint64_t reservation_start, reservation_size;
    struct item **items;
    /* This buffer holds the request without its values, and later the start of the response. */
    uint8_t *buffer;
    size_t buffer_bytes;
    /* These are the buffers of the message: first its header and body, and then the values'
     * memory. */
    struct iovec *iov;
    /* This describes the buffers of the message that is being sent or received now. */
    struct p2pkv_pieces message;
    uint64_t moved; /* This many bytes of the message were sent or received. */
};

struct call {
    p2pkv_client_routes *routes;
    int kind;
    /* The primary of one of the call's keys is being avoided, because it was slow. */
    int meets_slow_node;
    int has_ranges; /* The call is a get that requests a byte range of each value. */
    int uses_rdma;  /* The call transfers the values of at least one node by RDMA. */
    /* The request number of the call's messages. An ALLOC uses `request - 1`, and its COMMIT or
     * ABORT uses `request`. */
    uint64_t request;
    /* These MessagePack bytes are a put's options, or a read's request with an empty list of
     * keys. */
    struct iovec options;
    /* This is set for a put whose values are on a GPU, so that its items have only their sizes. It
     * writes the values to a node's allocations, and returns false if that failed. */
    int (*fill)(struct call *, const struct subrequest *);
    void *fill_context;
    int fill_failed;
    int64_t began, until, deadline;
    uint64_t copied, sent;
    size_t count, subrequest_count, pieces;
    struct item *items;
    struct subrequest *subrequests;
    /* This one allocation holds the arrays and buffers of the call's requests to all nodes. */
    struct iovec *iov;
};

#define FOR_EACH_SUBREQUEST(sub, call)                                                             \
    for (struct subrequest *sub = (call)->subrequests;                                             \
         sub < (call)->subrequests + (call)->subrequest_count; sub++)

static inline uint64_t least(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

/* Returns whether large values should use RDMA on this connection: either its route is up, or the
 * client must wait for the route instead of falling back to the socket. */
static inline int takes_route(const p2pkv_client_connection *connection) {
    return connection->needs_route || p2pkv_route_is_up(connection->route);
}

/* -- messages.c, which makes no system calls */

/* Returns whether the call is a write without values: a DELETE, EXPIRE, PIN or UNPIN. */
int call_is_change(const struct call *call);
/* Returns whether a request has options besides its keys. */
int call_has_options(const struct call *call);
/* Returns how long the call may wait for sockets: `most_ns`, or a get's `within_ms` if that is set
 * and shorter. */
int64_t call_wait_ns(const struct call *call, int64_t most_ns);
/* Returns the size of a buffer that holds a request to one node, or its usual response, without the
 * values. */
size_t call_buffer_bytes(const struct call *call, const struct subrequest *sub);
void call_write_request(const struct call *call, struct subrequest *sub);
/* These two functions encode the COMMIT or ABORT for all allocations of a sub-request. `late`
 * notifies the node that abandoned RDMA writes may still arrive, so that it delays reusing the
 * memory. */
void call_write_commit(const struct call *call, struct subrequest *sub);
void call_write_abort(const struct call *call, struct subrequest *sub, int late);
/* Fills in the checksum of one value in a put's packed request. */
void call_write_checksum(const struct subrequest *sub, size_t item, uint64_t checksum);

/* Parses as much of a node's response as has arrived. Returns 1 when the keys have their results
 * and `message` has the response's size, 0 if more bytes are needed, and -1 if Python has to handle
 * the response. */
int call_read_response(const struct call *call, struct subrequest *sub);

/* -- call.c, whose functions are called in this order */

/* Groups a call's keys by primary, and packs a request for each. Returns whether there is any
 * request. */
int call_route(struct call *call);
/* Sends the requests to all nodes, and then receives each response's header and body. For a put
 * that begins with ALLOC, it also writes the values and commits them. */
void call_ask(struct call *call);
/* Sets the caller's buffers as the destination of each GET response's payload, and copies to them
 * the payload bytes that arrived with the header. Returns the number of bytes still to receive. */
uint64_t call_place(struct call *call);
/* Receives a get's values into the buffers of `call->iov` before index `end`. */
void call_receive(struct call *call, size_t end);
/* Reads values by RDMA from the locations that the nodes returned, and finishes the get. */
void call_pull(struct call *call);

/* -- remote.c, which concurrently transfers the values of all MOVING sub-requests */

/* Reads a get's values by RDMA. Values that did not arrive, or changed during the read, are left to
 * Python. */
void call_read_values(struct call *call);
/* Writes values to their allocations, and prepares each sub-request's COMMIT. After a failure it
 * prepares an ABORT, and leaves the keys to Python. */
void call_write_values(struct call *call);
/* Removes from a put the keys for which the node has allocated nothing, since their results are
 * final. */
void call_keep_allocated(struct subrequest *sub);
