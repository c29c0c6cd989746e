/* The state of a client's connections that both Python and direct calls (call.h) use. */
#pragma once
#include "native.h"
#include "rdma/rdma_api.h"

/* Memory of a node that a connection has reserved ahead of its puts. */
typedef struct {
    uint64_t start, size;
    /* If this is not 0, the reservation may not be used until the answer to this request says where
     * it is. */
    uint64_t request;
    uint64_t last;   /* The last put of a size that a reservation serves took this much. */
    uint32_t passes; /* This many more puts will not ask for a reservation. */
} p2pkv_client_reservation;

typedef struct {
    int fd;
    int busy;             /* The connection is in use or closed, so no direct call may begin. */
    uintptr_t arena;      /* The node's memory is mapped here. 0 means that it is not mapped. */
    uint64_t arena_bytes; /* This is 0 if neither a mapping nor UCX reaches the node's memory. */
    p2pkv_client_reservation room;
    uint64_t unanswered; /* This direct put may have been sent, and no operation knows of it yet. */
    int64_t used_ns;
    uint32_t vain_spins; /* This counts the waits since polling was last enough. */
    uint32_t subrequest; /* This is the connection's position in the call under way. */
    int has_disk;        /* If the node has a disk, its index cannot report a miss. */
    p2pkv_route *route;  /* RDMA reaches the node's memory while this is up. It may be NULL. */
    int needs_route;     /* Large values wait for the route instead of taking the socket. */
    /* These are the numbers of a direct put's ALLOC that awaits its answer, and of the last direct
     * COMMIT. */
    uint64_t allocating, committing;
    p2pkv_tls *tls; /* This is NULL unless the connection is encrypted. */
} p2pkv_client_connection;

typedef struct {
    const int32_t *owners;                 /* It has a member for each bucket, or -1. */
    p2pkv_client_connection **connections; /* It has a connection for each member, or NULL. */
    uint32_t buckets, members;
    uint64_t key_bytes_max, value_bytes_max, keys_max, message_bytes_max;
    uint64_t copied_max, sent_max; /* One call may copy and send this many bytes. */
    uint64_t streaming_min;        /* See `p2pkv_copy`. */
    /* While nothing moves, a call polls and then sleeps this long. */
    int64_t spin_ns, sleep_ns;
    int process;
    int sums_puts; /* Each value that is put is given its checksum. */
    /* A call waits for sockets for its timeout divided by this. RDMA may take all of the timeout,
     * since Python could not continue a transfer. */
    int64_t time_parts;
    /* The remaining fields are for hedging, which operations/hedging.py does. */
    int64_t overdue_ns; /* If this is not 0, a get sleeps no longer than this. */
    /* For each member, no get with one of its keys begins before this time. */
    int64_t *rests_until;
    uint64_t gets;        /* This counts the gets that were sent. */
    uint64_t revision;    /* This is the highest revision of the ring that an answer carried. */
} p2pkv_client_routes;

/* The ways in which a put can be sent. */
enum {
    P2PKV_WAY_SEND,  /* The values follow the message. */
    P2PKV_WAY_FILL,  /* The values are copied into the reservation. */
    P2PKV_WAY_LEASE, /* The reservation has to be changed first. */
    P2PKV_WAY_ALLOC  /* The values are copied into extents that are allocated for this put. */
};

/* Returns the way for values of `bytes` that take `extents` bytes of the arena. With 0 for
 * `extents`, the reservation is not used. */
P2PKV_EXPORT int p2pkv_client_way(const p2pkv_client_connection *connection, uint64_t bytes,
                                  uint64_t extents);

/* Is called once for each put that is sent. Returns the reservation's size that is wanted next. */
P2PKV_EXPORT uint64_t p2pkv_client_note_put(p2pkv_client_connection *connection, uint64_t bytes,
                                            uint64_t extents);

/* Notes the reservation that the node has given. One that is not within the arena counts as
 * none. */
P2PKV_EXPORT void p2pkv_client_set_reservation(p2pkv_client_connection *connection, uint64_t start,
                                               uint64_t size);

enum {
    P2PKV_WAY_FILL_MIN = 2048,    /* Fewer bytes travel as fast with their message. */
    P2PKV_WAY_ALLOC_MIN = 131072, /* Fewer bytes are not worth a second round trip. */
    P2PKV_WAY_PASSES = 64         /* This many puts go without a reservation after a refusal. */
};
