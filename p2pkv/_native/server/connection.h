#ifndef P2PKV_SERVER_CONNECTION_H
#define P2PKV_SERVER_CONNECTION_H

/* The node's side of a data connection; transport/stream.py describes the framing. It uses no
 * clock, socket or thread (sans-I/O): it consumes bytes, and produces bytes and events for Python.
 * Only one caller may drive a connection at a time, and it must not hold the store's lock.
 *
 * The connection itself handles requests that need only the store. Every other request becomes an
 * event, and the connection is paused until Python has handled it, so requests take effect in
 * order.
 *
 * Allocating many values and verifying large values are split into time slices (*turns*), between
 * which the caller serves its other connections. A commit runs in a single turn, so that a
 * cancelled write cannot overtake a later write. */

#include <sys/uio.h>

#include "copies.h"
#include "extents.h"
#include "request.h"
#include "sessions.h"

/* The fixed-size header (*frame*) of every message. A MessagePack body and an optional payload of
 * value bytes follow it. It is little-endian, like every supported host. */
struct __attribute__((packed)) p2pkv_frame {
    /* A message has this many bytes from its field `version` to the end of its body. */
    uint32_t head_bytes;
    uint64_t payload_bytes;
    uint8_t version, kind;
    uint16_t flags;
    uint64_t number, revision;
};

/* A connection reports these kinds of events to Python. server/requests/events.py explains each,
 * and has the same numbers. */
enum p2pkv_event {
    P2PKV_EVENT_REQUEST,
    P2PKV_EVENT_ARRIVED,
    P2PKV_EVENT_SEALED,
    P2PKV_EVENT_PAGES,
    P2PKV_EVENT_SENT,
    P2PKV_EVENT_ENDED,
    P2PKV_EVENT_LOGS,
    P2PKV_EVENT_QUARANTINED,
    P2PKV_EVENT_UNSYNCED
};

enum p2pkv_step {
    /* The connection waits for bytes, for Python, for the peer to read, or for its next turn. */
    P2PKV_STEP_WAITS,
    /* The connection made progress, and may make more. */
    P2PKV_STEP_WENT_ON,
    /* The connection's current request is done, and its response is queued or awaits a sync. */
    P2PKV_STEP_RESPONDED,
    /* The write is in the log. The response is sent once the replicas have it. */
    P2PKV_STEP_LOGGED,
    /* The connection has passed the request to Python, which handles it. */
    P2PKV_STEP_PASSED,
    /* The input is malformed, or there is no memory. The caller must close the connection. */
    P2PKV_STEP_BROKEN
};

/* The creator sets the first three fields of a connection, and zeroes the others. */
struct p2pkv_connection {
    struct p2pkv_service *service;
    uint64_t id;
    /* Clients are rejected on this connection, because the process is short of file descriptors and
     * keeps the remaining ones for other nodes. */
    bool nodes_only;

    enum {
        P2PKV_AT_PREFACE,
        P2PKV_AT_HEAD,
        P2PKV_AT_VALUES,
        P2PKV_AT_PAYLOAD,
        /* The connection is paused until Python has admitted or rejected an ALLOC. */
        P2PKV_AT_ADMISSION,
        P2PKV_AT_ALLOCATING,
        P2PKV_AT_VERIFYING,
        /* The connection is paused until this backup has read a batch's values from the primary by
         * RDMA (a *pull*). The caller runs `p2pkv_backup_fill` on a thread that may block, and then
         * calls `p2pkv_resume_pulled`. */
        P2PKV_AT_PULL,
        P2PKV_AT_PULLED
    } state;
    bool paused, asked_for_pages;
    uint8_t session[P2PKV_SESSION_ID];
    size_t session_index;
    /* The session lookup for the current request failed. The request is then passed to Python
     * without a session id, so that Python rejects it even if the session has been reopened
     * meanwhile. Python could not execute a request that uses the connection's reservation. */
    bool no_session;
    /* Arena memory set aside for the client's next puts. A paused client may resume writing to it
     * at any time, so it has no timeout. It is freed only when the client requests another
     * reservation, or when the connection closes. */
    struct p2pkv_reservation reservation;
    struct p2pkv_extents extents;
    /* The caller sets this before `p2pkv_connection_end` if the peer closed the socket. Such a peer
     * starts no more RDMA writes, so its extents need only a temporary quarantine. */
    bool closed_by_peer;

    /* This is the fixed-size header of the request that the connection is handling. */
    struct p2pkv_frame frame;
    struct p2pkv_request request;
    struct p2pkv_hasher hasher;
    uint64_t began;
    uint64_t progress_noted; /* When the store last heard that the request's values are arriving. */
    struct p2pkv_packer body; /* This is the body of the current request's response. */

    struct p2pkv_input {
        uint8_t *bytes;
        size_t start, end, capacity;
        /* The destination buffers for the incoming message's payload. If a buffer's address is
         * NULL, its part of the payload is discarded. */
        struct iovec *targets;
        size_t target, target_count;
    } in;

    struct p2pkv_output {
        struct p2pkv_answer *first, *last;
        uint64_t bytes;
        /* The connection's unsent responses keep this many bytes and values from being evicted. */
        uint64_t held_bytes, held_values;
    } out;

    struct p2pkv_partner partner;
    /* This is the batch of log entries that the connection is receiving from a primary. */
    struct p2pkv_arrival *arrival;
    /* The timeouts and cancellation flag of the connection's RDMA read from the primary. Setting
     * the flag is thread-safe. */
    p2pkv_rdma_limits pull_limits;
    /* This tracks the batches in flight if this node, as a primary, sends its logs on the
     * connection. Otherwise it is NULL. */
    struct p2pkv_stream *stream;
    /* The replication logs may have something to send on other connections. The caller clears
     * this. */
    bool needs_flush;

    /* These messages for Python wait here until the connection's thread passes them on. */
    struct p2pkv_items events;
};

/* -- connection.c */

/* Passes a write's response to Python, which sends it after this sync of the disk. Meanwhile the
 * thread and the connection serve other requests. */
void p2pkv_answer_after_sync(struct p2pkv_connection *c, uint64_t number,
                             const struct p2pkv_packer *body, uint64_t sync);

/* Binds the connection to a session for which the peer has authenticated. Returns false if
 * `nodes_only` is set and the session belongs to a client. */
bool p2pkv_admit(struct p2pkv_connection *c, const uint8_t *session);

/* Advances the state machine by one step, using the input received so far. The caller must read the
 * clock for `now` after receiving that input. */
enum p2pkv_step p2pkv_step(struct p2pkv_connection *c, uint64_t now);

/* Resumes a paused connection after Python has handled its message. `targets` must cover the
 * request's whole payload. Returns false if the connection is broken. */
bool p2pkv_resume(struct p2pkv_connection *c, const struct iovec *targets, size_t count);

/* Records Python's approval of the ALLOC for which the connection is paused. Allocation starts once
 * the connection is resumed. `refused` is empty, or has a status byte per key, which is nonzero for
 * a rejected key. Returns false if no ALLOC is awaiting approval. */
bool p2pkv_admit_alloc(struct p2pkv_connection *c, struct iovec refused);

/* Aborts the allocations that the client has not committed within the service's `alloc_ns`. */
void p2pkv_expire_allocations(struct p2pkv_connection *c, uint64_t now);

/* Resumes a backup's connection after it has read values by RDMA. If that has failed, the caller
 * must close the connection. */
void p2pkv_resume_pulled(struct p2pkv_connection *c);

/* Takes back from Python a REPLICATE request whose values Python has allocated. Once resumed, the
 * connection receives the values or reads them from the primary's memory, and acknowledges the
 * batch. Returns false if the connection is broken. */
bool p2pkv_adopt(struct p2pkv_connection *c, struct p2pkv_arrival *arrival);

/* Returns true if `p2pkv_step` has more work to do without further input. */
bool p2pkv_wants_turn(const struct p2pkv_connection *c);
bool p2pkv_wants_input(const struct p2pkv_connection *c);
/* Returns true unless the connection is idle between requests: it is still receiving its preface
 * (the opening handshake), receiving or processing a request, or sending a response. */
bool p2pkv_is_busy(const struct p2pkv_connection *c);
bool p2pkv_is_client(const struct p2pkv_connection *c);

/* Frees the buffers of a connection that is between messages. */
void p2pkv_shrink(struct p2pkv_connection *c);
/* Releases all resources of a closing connection, except the events that it has queued for
 * Python. */
void p2pkv_connection_end(struct p2pkv_connection *c);

/* Returns the reservation that the client fills next, after renewing it if needed. For a request
 * other than FILLED or RESERVE it returns an empty one. The caller holds the store's lock. */
struct p2pkv_reservation p2pkv_next_reservation(struct p2pkv_connection *c, uint64_t now);

/* Begins a message from the connection to Python. The caller appends `fields` more fields to the
 * returned packer. */
struct p2pkv_packer *p2pkv_add_event(struct p2pkv_connection *c, enum p2pkv_event event,
                                     size_t fields);

/* -- input.c */

/* Fills `pieces` with up to `most` buffers for the next socket read. Call it after `p2pkv_step` has
 * returned WAITS. Returns the number of buffers, or 0 if out of memory. */
size_t p2pkv_input_buffers(struct p2pkv_input *in, struct iovec *pieces, size_t most);
void p2pkv_input_received(struct p2pkv_input *in, size_t bytes);

/* Returns an array of `count` payload targets for the caller to fill in, or NULL if there is no
 * memory. */
struct iovec *p2pkv_input_expect(struct p2pkv_input *in, size_t count);
/* Copies payload bytes that are already in the input buffer to their destination buffers. Returns
 * true if the payload is complete. */
bool p2pkv_input_fill(struct p2pkv_input *in);

/* -- output.c. The functions that queue return false if there is no memory. */

/* Queues the response to the current request, with `body` and its values. The values stay
 * referenced until they have been sent. The caller holds the store's lock. */
bool p2pkv_queue_values(struct p2pkv_connection *c, uint8_t kind);

/* Queues a message without taking references to values. Its payload is a borrowed buffer, which
 * must stay valid until the connection reports SENT or ENDED to Python. */
bool p2pkv_queue(struct p2pkv_connection *c, uint8_t kind, uint64_t number, struct iovec body,
                 const struct iovec *payload, size_t count);

/* Sets `pieces` to the buffers that the connection sends next, and returns their number. */
size_t p2pkv_output_next(const struct p2pkv_connection *c, struct iovec *pieces, size_t most);
/* Removes `bytes` from the connection's output queue, because they have been sent or never will
 * be. */
void p2pkv_output_sent(struct p2pkv_connection *c, uint64_t bytes);

/* The values that cannot be evicted because a connection references them, in an unfinished put, an
 * uncommitted allocation or an unsent response. */
struct p2pkv_held {
    uint64_t bytes, values;
    /* The oldest request for which the connection keeps values from eviction began at this time. */
    uint64_t since;
};
struct p2pkv_held p2pkv_held_by(const struct p2pkv_connection *c);

#endif
