/* What a client's Python and its direct calls (call.h) both know of its connections. */
#pragma once
#include "native.h"

/* Memory of a node that a connection has reserved ahead of its puts. */
typedef struct {
    uint64_t start, size;
    uint64_t request; /* not 0: nobody may use it until the answer to this tells where it is */
    uint64_t last;    /* what the last put took of the arena, of those that a room is for */
    uint32_t passes;  /* so many puts more do not ask for one */
} p2pkv_client_reservation;

typedef struct {
    int fd;
    int busy;             /* something is under way on it, or it is closed: no direct call begins */
    uintptr_t arena;      /* the node's memory; 0: it is not mapped */
    uint64_t arena_bytes; /* 0: it is not reached by UCX either */
    p2pkv_client_reservation room;
    uint64_t unanswered; /* a direct put that may have left, of which no operation knows yet */
    int64_t used_ns;
    uint32_t vain_spins; /* waits since the last one that polling was enough for */
    uint32_t subrequest;      /* its number in the call under way */
    int has_disk;        /* then its index tells no miss */
} p2pkv_client_connection;

typedef struct {
    const int32_t *owners;                 /* by bucket, a member; -1: none */
    p2pkv_client_connection **connections; /* by member; NULL: none */
    uint32_t buckets, members;
    uint64_t key_bytes_max, value_bytes_max, keys_max, message_bytes_max;
    uint64_t copied_max, sent_max; /* bytes of one call: through memory, and through sockets */
    uint64_t streaming_min;        /* see p2pkv_copy */
    int64_t spin_ns, sleep_ns;     /* so long a call polls, and then sleeps, while nothing moves */
    int process;
    int sums_puts; /* whether each value is given its checksum */
    /* For hedging (operations/hedging.py), which is Python's to do. */
    int64_t overdue_ns;   /* not 0: a get sleeps no longer */
    int64_t *rests_until; /* by member; until then no get with a key of its begins */
    uint64_t gets;        /* requests that were sent */
    uint64_t revision;    /* the highest of the ring that answers carried */
} p2pkv_client_routes;

/* How a put leaves. */
enum {
    P2PKV_WAY_SEND,  /* its bytes follow the message */
    P2PKV_WAY_FILL,  /* they go into the room */
    P2PKV_WAY_LEASE, /* the room is to be changed first */
    P2PKV_WAY_ALLOC  /* they go into extents that are reserved for this put */
};

/* The way of values of `bytes` that take `extents` bytes of the arena. 0: not through the room. */
P2PKV_EXPORT int p2pkv_client_way(const p2pkv_client_connection *connection, uint64_t bytes,
                                  uint64_t extents);

/* Once for each put that leaves. Returns how much room is wanted from now on. */
P2PKV_EXPORT uint64_t p2pkv_client_note_put(p2pkv_client_connection *connection, uint64_t bytes,
                                            uint64_t extents);

/* The node has said which room there is from now on. One that is not within the arena is none. */
P2PKV_EXPORT void p2pkv_client_set_reservation(p2pkv_client_connection *connection, uint64_t start,
                                         uint64_t size);

enum {
    P2PKV_WAY_FILL_MIN = 2048,    /* fewer bytes travel as fast with their message */
    P2PKV_WAY_ALLOC_MIN = 131072, /* fewer are not worth a second round trip */
    P2PKV_WAY_PASSES = 64         /* puts that go without a room after the node gave none */
};
