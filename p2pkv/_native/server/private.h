#ifndef P2PKV_SERVER_PRIVATE_H
#define P2PKV_SERVER_PRIVATE_H

/* threads.c, sockets.c, streams.c, pulls.c and counters.c share these declarations. */

#include <pthread.h>

#include "clock.h"
#include "server.h"
#include "tls.h"

typedef struct p2pkv_server Server;

enum {
    COUNTED_KINDS = P2PKV_KIND_REPLICATE + 1, /* Message kinds below this one are counted. */
    DURATIONS = 36, /* A histogram of durations has this many bins, by powers of two. */
    PULLERS_MAX = 16 /* At most this many connections pull by RDMA at once. */
};

/* These are the numbers of events.Ending. */
enum ending {
    /* The connection has not ended. */
    GOES_ON,
    /* The peer or its kernel has closed the connection, so the peer begins no more writes to the
     * arena. */
    CLOSED,
    /* The socket has failed with another error, so the peer may still be running. */
    LOST,
    /* This node has ended the connection. */
    DROPPED
};

/* Only one thread writes these counters. events.RequestCounters explains them. */
struct counter {
    _Atomic uint64_t requests, passed, keys, misses, bytes, duration_ns;
    _Atomic uint64_t durations[DURATIONS];
};

struct poller {
    Server *server;
    int epoll, wake;
    pthread_t thread;
    bool started;
    bool needs_flush; /* One of its connections has asked for a flush since the last one. */
    _Atomic uint64_t busy_ns;
    struct counter request_counters[COUNTED_KINDS][P2PKV_TRANSPORTS];
};

/* A peer is a connection together with its socket. */
struct peer {
    struct p2pkv_connection connection;
    int fd;
    p2pkv_tls *tls; /* This is NULL unless the connection is encrypted. */
    enum p2pkv_transport transport;
    struct poller *watcher;
    /* epoll watches for these events. It is 0 if the socket is in no epoll set. */
    uint32_t watched;
    unsigned passed; /* This many requests in a row went to Python. */
    bool shares, no_tcp_timeout, has_read;
    uint64_t progress; /* Bytes last moved in either direction at this time. */
    /* The peer's kernel had not acknowledged this many bytes at the last check. */
    int on_way;
    uint64_t sent_bytes;
    struct peer *next_stream, *next_pull;
    /* A puller has the connection's arrival and partner, or is about to take them. */
    bool pulling;
    enum ending ending; /* The connection ends in this way once its pull has stopped. */
};

/* Slots outlive their peers, so an event for one that has ended finds another id. An id is the
 * slot's number, with a serial number in the upper half. */
struct slot {
    pthread_mutex_t lock;
    _Atomic int waiting;
    _Atomic uint64_t id; /* This is 0 if the slot is free. */
    struct peer peer;
};

struct pulls {
    pthread_mutex_t lock;
    pthread_cond_t wanted;
    struct peer *first; /* These connections wait for a puller, oldest first. */
    _Atomic size_t threads, unfinished;
    bool stopping;
};

struct p2pkv_server {
    struct p2pkv_service *service;
    uint64_t stall_ns;
    _Atomic bool stopping;

    struct slot *slots;
    size_t slots_used, slots_max;
    uint32_t serial;
    struct peer *streams; /* The store's lock covers this list. */

    pthread_mutex_t events_lock;
    struct p2pkv_items events;
    bool loop_will_look; /* The event loop will look for events anyway, so it need not be woken. */

    struct pulls pulls;
    size_t threads;
    /* The event loop's poller comes first, and then those of the threads. The pullers follow. They
     * watch no sockets, but go on with a connection after its pull. */
    struct poller pollers[];
};

/* -- threads.c */

/* Locks the connection with this id until `peer_leave`, and returns it. Returns NULL if it has
 * ended. */
struct peer *peer_enter(Server *server, uint64_t id);
void peer_leave(Server *server, struct peer *peer, enum ending ending);
/* Sends what the poller's connections have given the logs since its last flush. */
void poller_flush(struct poller *by);

/* -- pulls.c */

/* Passes a connection in the state P2PKV_AT_PULL to a puller. Returns false if none can start. */
bool pull_begin(Server *server, struct peer *peer);
/* Returns once the pullers have ended. All connections must have been dropped. */
void pulls_stop(Server *server);

/* -- streams.c */

/* Does the work of `p2pkv_server_flush` on any poller. Returns false if Python has to do the
 * rest. */
bool streams_flush(struct poller *by);
void stream_forget(Server *server, struct peer *peer);

/* -- sockets.c. The caller holds the slot's lock. */

/* Receives, answers and sends, until nothing is left to do or the time slice is used up. */
enum ending peer_serve(struct peer *peer, struct poller *by, bool readable);
enum ending peer_send(struct peer *peer);
/* Returns true if the peer may be using memory of the arena that its connection holds. */
bool peer_shares_memory(const struct peer *peer);
/* Returns how many bytes the peer's kernel has acknowledged. */
uint64_t peer_arrived(const struct peer *peer);
bool peer_stands_still(struct peer *peer, uint64_t limit, uint64_t now);

/* -- counters.c */

void count_request(struct poller *by, struct peer *peer);
void count_duration(struct poller *by, const struct peer *peer, uint8_t kind, uint64_t ns);
void count_passed(struct poller *by, const struct peer *peer);

#endif
