/* Declares the client connection state that Python shares with direct calls (call.h). */
#pragma once
#include "native.h"
#include "rdma/rdma_api.h"

/* A reservation is shared memory that a local node has set aside for a connection's next puts. The
 * client copies values there first, so that a put needs only one round trip. */
typedef struct {
    uint64_t start, size;
    /* The number of the in-flight request whose response will report the next reservation, or 0.
     * The reservation must not be used until that response arrives. */
    uint64_t request;
    /* The arena bytes taken by the last put that was within the size limits for a reservation. */
    uint64_t last;
    /* After the node has rejected a reservation, this many more puts do not request one. */
    uint32_t passes;
} p2pkv_client_reservation;

typedef struct {
    int fd;
    /* The connection is in use or closed, so no native call may begin on it. */
    int busy;
    uintptr_t arena; /* The node's memory is mapped here. 0 means that it is not mapped. */
    /* This is the size of the node's arena, or 0 if neither a mapping nor UCX reaches it. */
    uint64_t arena_bytes;
    p2pkv_client_reservation room;
    /* This is the request number of a write that C may have sent and Python does not track yet, or
     * 0. */
    uint64_t unanswered;
    int64_t used_ns;
    /* The number of waits for a response since busy-polling last succeeded. The client uses it to
     * stop polling when that does not help. */
    uint32_t vain_spins;
    /* This is the position of the connection's request among those of the current call. */
    uint32_t subrequest;
    int has_disk; /* The node has a disk, so a key that its index lacks may still exist. */
    /* RDMA reaches the node's memory while this route is up. It may be NULL. */
    p2pkv_route *route;
    int needs_route; /* Large values wait for the RDMA route instead of taking the socket. */
    /* These are the request numbers of the native call's ALLOC that awaits its response, and of its
     * last COMMIT. */
    uint64_t allocating, committing;
    p2pkv_tls *tls; /* This is the connection's TLS state, or NULL if it is not encrypted. */
    /* The arena is mapped read-only until Python first writes to it, and sets this flag. */
    int is_writable;
} p2pkv_client_connection;

typedef struct {
    /* For each bucket, this has the number of the member that is its primary, or -1. */
    const int32_t *owners;
    /* For each member of the ring, this has the client's connection to it, or NULL. */
    p2pkv_client_connection **connections;
    uint32_t buckets, members;
    uint64_t key_bytes_max, value_bytes_max, keys_max, message_bytes_max;
    /* One native call may copy at most `copied_max` bytes into nodes' shared memory, and transfer
     * at most `sent_max` bytes by socket or RDMA. */
    uint64_t copied_max, sent_max;
    /* A copy of at least this many bytes bypasses the processor's caches. */
    uint64_t streaming_min;
    /* A call that waits for a socket polls for `spin_ns` and sleeps for up to `sleep_ns`. Then
     * Python takes over. */
    int64_t spin_ns, sleep_ns;
    int process;
    int sums_puts; /* The client sends a checksum with each value that it puts. */
    /* A call's socket waits are limited to its timeout divided by this number. RDMA may use the
     * whole timeout, since Python could not resume a transfer. */
    int64_t time_parts;
    /* The remaining fields are for hedged reads, in which a get queries another replica if the
     * primary is slow (calls/operations/hedging.py). */
    /* If this is not 0, a get sleeps at most this long before Python takes over, which may query
     * another replica. */
    int64_t overdue_ns;
    /* For each ring member, the time until which it is avoided for having been slow. Until then,
     * Python handles any get that includes one of its keys. */
    int64_t *rests_until;
    uint64_t gets;     /* This counts the GET requests that native calls have sent. */
    uint64_t revision; /* This is the highest revision of the ring that a response carried. */
} p2pkv_client_routes;

/* These are the ways in which a put's values can reach the node. */
enum {
    P2PKV_PUT_METHOD_SEND,  /* The put's values follow its message on the socket. */
    P2PKV_PUT_METHOD_FILL,  /* The client copies the put's values into its reservation. */
    P2PKV_PUT_METHOD_LEASE, /* The client has to renew or return its reservation before the put. */
    /* The client requests memory with ALLOC, writes the put's values there, and sends COMMIT. */
    P2PKV_PUT_METHOD_ALLOC
};

/* Returns the transfer method (P2PKV_PUT_METHOD_*) for a put whose `count` values total `bytes`,
 * and occupy `extents` bytes of the arena including headers and padding. Pass 0 for `extents` to
 * rule out using the reservation. */
P2PKV_EXPORT int p2pkv_client_put_method(const p2pkv_client_connection *connection, uint64_t bytes,
                                         uint64_t extents, uint64_t count);

/* Records the size of a put that is being sent. Returns how many bytes the client should request as
 * the reservation for the next put. */
P2PKV_EXPORT uint64_t p2pkv_client_note_put(p2pkv_client_connection *connection, uint64_t bytes,
                                            uint64_t extents);

/* Records the reservation that the node has granted. If it is misaligned or outside the arena, the
 * connection is left without a reservation. */
P2PKV_EXPORT void p2pkv_client_set_reservation(p2pkv_client_connection *connection, uint64_t start,
                                               uint64_t size);

enum {
    /* A put of fewer bytes than this uses no reservation, since the socket is as fast. */
    P2PKV_PUT_METHOD_FILL_MIN = 2048,
    /* A put of fewer bytes than this is not worth the extra round trip of an ALLOC. */
    P2PKV_PUT_METHOD_ALLOC_MIN = 131072,
    /* RDMA needs a write for each value, so values that are smaller on average take the socket. */
    P2PKV_PUT_METHOD_RDMA_VALUE_MIN = 8192,
    /* This many puts go without a reservation after the node has rejected one. */
    P2PKV_PUT_METHOD_PASSES = 64
};
