#ifndef P2PKV_SERVER_H
#define P2PKV_SERVER_H

/*
 * Drives a node's data connections: sockets, clock and threads. What is said on them is decided in
 * connection.c.
 *
 * Python accepts and closes the sockets. In between, a *poller* watches each: a thread's, or the
 * event loop's where there are no threads or every request goes to Python anyway, which spares two
 * wake-ups. Whoever has a connection's lock may drive it. Locks are taken in the order connection,
 * then store or events, and nobody waits for the GIL under one.
 *
 * All functions are for the event loop's thread; `p2pkv_server_answer` is for any. Those that name
 * a connection that has ended do nothing.
 */

#include "connection.h"

struct p2pkv_server;

/* NULL with errno. A connection that stands still for `stall_ns` while it is busy is dropped. */
struct p2pkv_server *p2pkv_server_start(struct p2pkv_service *service, size_t threads,
                                        size_t connections_max, uint64_t stall_ns);
/* Whether calls may have to wait for the disk, or for a thread that does. */
bool p2pkv_server_awaits_disk(const struct p2pkv_server *server);
/* Ends all connections, without events. Nothing uses the service any more when this returns. */
void p2pkv_server_stop(struct p2pkv_server *server);

enum p2pkv_transport { P2PKV_OVER_TCP, P2PKV_OVER_LOOPBACK, P2PKV_OVER_UNIX, P2PKV_TRANSPORTS };

/* Serves a socket until the event ENDED; its id, or 0 if there are too many. `proven`: its session,
 * if the caller has read the preface; else NULL. */
uint64_t p2pkv_server_add(struct p2pkv_server *server, int fd, enum p2pkv_transport transport,
                          bool nodes_only, const uint8_t *proven);

/* Readable while there is something for `p2pkv_server_poll` to do, or events to be taken. */
int p2pkv_server_fd(const struct p2pkv_server *server);
/* A turn for the event loop's connections; the id of one that had one, or 0. Take events next. */
uint64_t p2pkv_server_poll(struct p2pkv_server *server);
/* Adds the events as an array. To be called until it is empty, or with `last`. */
void p2pkv_server_events(struct p2pkv_server *server, bool last, struct p2pkv_packer *out);

/* `p2pkv_resume`. `shares`: Python has let its client at memory of the arena. */
void p2pkv_server_resume(struct p2pkv_server *server, uint64_t id, bool shares,
                         const struct iovec *targets, size_t count);
/* `p2pkv_queue`, and sends it. */
void p2pkv_server_answer(struct p2pkv_server *server, uint64_t id, uint8_t kind, uint64_t number,
                         struct iovec body, const struct iovec *payload, size_t count);
void p2pkv_server_drop(struct p2pkv_server *server, uint64_t id);

/* Says which node is at the other end. `stream`: this one has connected, and sent the preface. */
void p2pkv_server_introduce(struct p2pkv_server *server, uint64_t id, struct p2pkv_partner partner,
                            bool stream);
/* Sends what the logs have for feeds and clients. */
void p2pkv_server_flush(struct p2pkv_server *server);

struct p2pkv_stream_state { /* senders.Flow */
    uint64_t sent, answered, queued, arrived;
};
struct p2pkv_stream_state p2pkv_server_stream_state(struct p2pkv_server *server, uint64_t id);

struct p2pkv_survey {
    uint64_t busy, reading;  /* connections; those that have had a read answered here */
    uint64_t remote_client;  /* when bytes last went to or from a client of another host */
};

/* Drops the connections that stand still at `now`; 0: only looks. */
struct p2pkv_survey p2pkv_server_sweep(struct p2pkv_server *server, uint64_t now);

/* Adds an array with the session of each connection that is in the middle of a message, and when
 * its bytes last moved. */
void p2pkv_server_transfers(struct p2pkv_server *server, struct p2pkv_packer *out);

/* How long a thread has worked, on average. Waiting for a core or a lock counts; polling not. */
uint64_t p2pkv_server_busy_ns(const struct p2pkv_server *server);

/* Adds an array of events.Tally. */
void p2pkv_server_counters(const struct p2pkv_server *server, struct p2pkv_packer *out);

#endif
