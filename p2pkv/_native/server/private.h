#ifndef P2PKV_SERVER_PRIVATE_H
#define P2PKV_SERVER_PRIVATE_H

/* What threads.c, sockets.c, feeds.c and tallies.c share. */

#include <pthread.h>

#include "clock.h"
#include "server.h"

typedef struct p2pkv_server Server;

enum { COUNTED_KINDS = P2PKV_KIND_REPLICATE + 1, DURATIONS = 36 };

struct counter { /* events.Tally; written by one thread */
    _Atomic uint64_t requests, passed, keys, misses, bytes, duration_ns;
    _Atomic uint64_t durations[DURATIONS];
};

struct poller {
    Server *server;
    int epoll, wake;
    pthread_t thread;
    bool started;
    bool needs_flush; /* one of its connections was, since the last flush */
    _Atomic uint64_t busy_ns;
    struct counter request_counters[COUNTED_KINDS][P2PKV_TRANSPORTS];
};

/* A connection with its socket. */
struct peer {
    struct p2pkv_connection connection;
    int fd;
    enum p2pkv_transport transport;
    struct poller *watcher;
    uint32_t watched;  /* events of epoll; 0: it is in none */
    unsigned passed;   /* requests in a row that went to Python */
    bool shares, patient, has_read;
    uint64_t progress; /* when bytes last went either way */
    int on_way;        /* bytes that the peer's kernel had not acknowledged when last asked */
    uint64_t sent_bytes;
    struct peer *next_stream;
};

/* Slots outlive their peers, so an event for one that has ended finds another id. An id is the
 * slot's number, with a serial number in the upper half. */
struct slot {
    pthread_mutex_t lock;
    _Atomic int waiting;
    _Atomic uint64_t id; /* 0: free */
    struct peer peer;
};

struct p2pkv_server {
    struct p2pkv_service *service;
    uint64_t stall_ns;
    _Atomic bool stopping;

    struct slot *slots;
    size_t slots_used, slots_max;
    uint32_t serial;
    struct peer *streams; /* under the store's lock */

    pthread_mutex_t events_lock;
    struct p2pkv_items events;
    bool loop_will_look; /* so it needs no waking */

    size_t threads;
    struct poller pollers[]; /* the event loop's, then those of the threads */
};

enum ending { /* events.Ending */
    GOES_ON,
    CLOSED, /* by the peer or its kernel, so it begins no write to the arena any more */
    LOST,
    DROPPED
};

/* -- threads.c */

/* Locked, until `peer_leave`; or NULL if it has ended. */
struct peer *peer_enter(Server *server, uint64_t id);
void peer_leave(Server *server, struct peer *peer, enum ending ending);

/* -- feeds.c */

/* `p2pkv_server_flush`, by any poller. False: Python has to do the rest. */
bool streams_flush(struct poller *by);
void stream_forget(Server *server, struct peer *peer);

/* -- sockets.c, under the slot's lock */

/* Receives, answers and sends, until nothing is there or others are to have their turn. */
enum ending peer_serve(struct peer *peer, struct poller *by, bool readable);
enum ending peer_send(struct peer *peer);
/* Bytes that the peer's kernel has acknowledged. */
uint64_t peer_arrived(const struct peer *peer);
bool peer_stands_still(struct peer *peer, uint64_t limit, uint64_t now);

/* -- tallies.c */

void count_request(struct poller *by, struct peer *peer);
void count_duration(struct poller *by, const struct peer *peer, uint8_t kind, uint64_t ns);
void count_passed(struct poller *by, const struct peer *peer);

#endif
