#ifndef P2PKV_SERVER_H
#define P2PKV_SERVER_H

/* The server runs a node's data connections: it owns the socket I/O, the clock and the threads.
 * connection.c implements the protocol.
 *
 * Python accepts and closes the sockets. In between, each socket is watched by a *poller* (an epoll
 * set), normally that of a server thread. The event loop's poller is used if there are no threads,
 * or if every request goes to Python anyway, which saves two wake-ups. The thread that holds a
 * connection's lock may drive the connection. A connection's lock is taken before the store's lock
 * and the event queue's lock, and no thread waits for the GIL while it holds a lock.
 *
 * Only the event loop's thread may call these functions, except for `p2pkv_server_answer`, which is
 * thread-safe. A call on a closed connection does nothing. */

#include "connection.h"
#include "native.h"

struct p2pkv_server;

/* Starts a server, or returns NULL and sets errno. A busy connection that makes no progress for
 * `stall_ns` is dropped. */
struct p2pkv_server *p2pkv_server_start(struct p2pkv_service *service, size_t threads,
                                        size_t connections_max, uint64_t stall_ns);
/* Closes all connections without notifying Python, and frees the server. None of its threads runs
 * when this returns. Clients get a BYE, so the node must begin no write of theirs afterwards. */
void p2pkv_server_stop(struct p2pkv_server *server);

enum p2pkv_transport {
    P2PKV_OVER_TCP,
    P2PKV_OVER_LOOPBACK,
    P2PKV_OVER_UNIX,
    /* No socket has this transport. It is the metrics label for requests whose values are
     * transferred by UCX. */
    P2PKV_OVER_UCX,
    P2PKV_TRANSPORTS
};

/* Starts serving a socket, which the caller must keep open until the event ENDED. Returns the
 * connection's id, or 0 if there are too many connections. `proven` is the session id if the caller
 * has already authenticated the peer, or NULL if the server must read the preface (the opening
 * handshake). The server takes a reference to `tls`, which is NULL for a plain connection. */
uint64_t p2pkv_server_add(struct p2pkv_server *server, int fd, enum p2pkv_transport transport,
                          bool nodes_only, const uint8_t *proven, p2pkv_tls *tls);

/* Returns a descriptor that is readable while `p2pkv_server_poll` has work, or events wait to be
 * taken. */
int p2pkv_server_fd(const struct p2pkv_server *server);
/* Serves the ready connections of the event loop's poller once. Returns the id of one of them, or 0
 * if none was ready. The caller must call `p2pkv_server_events` next. */
uint64_t p2pkv_server_poll(struct p2pkv_server *server);
/* Moves the pending events for Python to `out`, as an array. New events do not wake the event loop
 * until a call returns an empty array or has `last` set, so keep calling until then. */
void p2pkv_server_events(struct p2pkv_server *server, bool last, struct p2pkv_packer *out);

/* Calls `p2pkv_admit_alloc` for a paused connection. */
bool p2pkv_server_admit_alloc(struct p2pkv_server *server, uint64_t id, struct iovec refused);
/* Resumes a connection that was paused for Python. `shares` says that Python has given the client
 * access to memory of the arena. */
void p2pkv_server_resume(struct p2pkv_server *server, uint64_t id, bool shares,
                         const struct iovec *targets, size_t count);
/* Queues a response on the connection with this id, and sends it as soon as possible. */
void p2pkv_server_answer(struct p2pkv_server *server, uint64_t id, uint8_t kind, uint64_t number,
                         struct iovec body, const struct iovec *payload, size_t count);
void p2pkv_server_drop(struct p2pkv_server *server, uint64_t id);
/* Drops a connection, unless that would free memory which its client may be using. Returns true if
 * the connection has closed. */
bool p2pkv_server_drop_unless_sharing(struct p2pkv_server *server, uint64_t id);

/* Records which node is at the other end. `stream` says that this node has opened the connection as
 * a replication stream, and has sent the preface. */
void p2pkv_server_introduce(struct p2pkv_server *server, uint64_t id, struct p2pkv_partner partner,
                            bool stream);
/* Lets a connection finish a REPLICATE for whose values Python has allocated memory. The server
 * owns `arrival` from here on. */
void p2pkv_server_adopt(struct p2pkv_server *server, uint64_t id, struct p2pkv_arrival *arrival);
/* Returns true if the connection waits for a pull by RDMA. */
bool p2pkv_server_is_pulling(struct p2pkv_server *server, uint64_t id);
/* Sends pending log entries to backups, and responds to the clients whose writes have finished. */
void p2pkv_server_flush(struct p2pkv_server *server);

/* This is the progress of a replication stream. senders.BatchProgress explains the fields. */
struct p2pkv_stream_state {
    uint64_t sent, answered, queued, arrived;
};
struct p2pkv_stream_state p2pkv_server_stream_state(struct p2pkv_server *server, uint64_t id);

struct p2pkv_survey {
    /* These count the connections that are in the middle of a message, and those on which C has
     * served a read. */
    uint64_t busy, reading;
    uint64_t remote_client; /* Bytes last went to or from a client on another host at this time. */
};

/* Periodic maintenance: drops stalled connections, aborts expired allocations and frees idle
 * connections' buffers. Returns a summary of the connections' activity. If `now` is 0, it only
 * returns the summary. */
struct p2pkv_survey p2pkv_server_sweep(struct p2pkv_server *server, uint64_t now);

/* Appends an array with the session id of each connection. */
void p2pkv_server_session_ids(struct p2pkv_server *server, struct p2pkv_packer *out);

/* Appends an array with the session of each connection that is in the middle of a message, and the
 * time when its bytes last moved. */
void p2pkv_server_transfers(struct p2pkv_server *server, struct p2pkv_packer *out);

/* Appends an array with a row for each connection that keeps values from eviction. A row has its
 * id, its `struct p2pkv_held`, and 1 if its client may be using memory of the arena. */
void p2pkv_server_held(struct p2pkv_server *server, struct p2pkv_packer *out);

/* Returns the cumulative busy time, averaged over the server threads. Waiting for a core or a lock
 * counts as busy, but polling for new requests does not. */
uint64_t p2pkv_server_busy_ns(const struct p2pkv_server *server);

/* Appends the request counters of each thread, kind and transport, as events.RequestCounters. */
void p2pkv_server_counters(const struct p2pkv_server *server, struct p2pkv_packer *out);

#endif
