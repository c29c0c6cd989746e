#ifndef P2PKV_SERVER_COPIES_H
#define P2PKV_SERVER_COPIES_H

/* Connects the replication logs to data connections. These functions run under the store's lock.
 *
 *     client's connection   p2pkv_log_write                                 p2pkv_answer_finished
 *     primary's stream            p2pkv_stream_send                    p2pkv_stream_take
 *     backup's connection             p2pkv_backup_begin, _fill, _finish
 *
 * A *replication stream* is a data connection that a primary has opened to a backup, only for
 * REPLICATE. */

#include "replication/replication.h"
#include "sessions.h"

struct p2pkv_connection;
struct p2pkv_service;

/* A primary has at most this many batches of log entries in flight on one connection. */
enum { P2PKV_STREAM_BATCHES = 4 };

/* The node at the other end of a replication connection, as set by `p2pkv_server_introduce`. Python
 * owns the memory that these fields point to. */
struct p2pkv_partner {
    p2pkv_member member;
    /* A MessagePack description of the primary's arena, from which the backup reads values
     * directly. If it is empty, the primary sends the values in the message payload. */
    struct iovec source;
    /* This is the primary's arena, as a backup on the same host has mapped it. */
    struct iovec memory;
    p2pkv_route *route; /* A backup reads the primary's arena by RDMA over this route. */
    int64_t silence_ns; /* An RDMA read fails if it makes no progress for this long. */
};

struct p2pkv_stream {
    /* These count the batches of log entries sent to a backup, and its responses. */
    uint64_t sent, answered;
    struct p2pkv_flight {
        /* This is the request number of an in-flight batch, or 0 if this slot holds no batch. */
        uint64_t number;
        struct p2pkv_batch batch;
    } flights[P2PKV_STREAM_BATCHES];
};

/* -- a client's writes */

/* Identifies the client request that is waiting for a replicated write, so that any thread can
 * respond once the write finishes. It includes the reservation (arena memory for the client's next
 * put) to report in that response. */
struct p2pkv_asker {
    uint64_t connection, number, began, reservation_start, reservation_bytes;
    size_t session_index;
    uint8_t kind, session[P2PKV_SESSION_ID];
};

/* Returns true if the replication log of any bucket in the current request is rejecting writes. */
bool p2pkv_log_refuses(const struct p2pkv_connection *c);
/* Submits the current put or delete to the replication logs, and renews the client's reservation.
 * Returns false, with nothing submitted, if there are no logs, this node may not serve one of the
 * buckets, or memory is short. */
bool p2pkv_log_write(struct p2pkv_connection *c, uint64_t now);
/* Dequeues one write whose replication has finished. Sets `asker` to the waiting request, builds
 * the response in `body`, and stores it in the reply cache. Sets `*sync` to the disk's sync that
 * must precede the response, or to 0. Returns false if no write has finished. */
bool p2pkv_answer_finished(struct p2pkv_service *service, struct p2pkv_asker *asker,
                           struct p2pkv_packer *body, uint64_t *sync);

/* -- a replication stream. These functions return false if the connection must be closed. */

bool p2pkv_stream_send(struct p2pkv_connection *c, uint64_t now);
bool p2pkv_stream_take(struct p2pkv_connection *c, struct iovec body, uint64_t now);

/* -- a backup's end */

/* Allocates memory for a REPLICATE, and prepares to receive its payload. Returns false if the
 * message is left to Python. */
bool p2pkv_backup_begin(struct p2pkv_connection *c, struct iovec body, uint64_t now);
/* Prepares the connection to receive the payload of a REPLICATE whose values are already allocated.
 * The connection takes ownership of `arrival`. Returns false if out of memory. */
bool p2pkv_backup_expect(struct p2pkv_connection *c, struct p2pkv_arrival *arrival);
/* Copies those values of a batch that were not in the payload from the primary's arena, and
 * verifies checksums if they are enabled. Call it without the store's lock; over RDMA it blocks on
 * the network. Returns false if the primary no longer has the values, or the RDMA route has
 * failed. */
bool p2pkv_backup_fill(struct p2pkv_connection *c);
/* Appends the entries that a backup has received to its logs, and builds the acknowledgement. */
void p2pkv_backup_finish(struct p2pkv_connection *c);

/* Releases the batches of log entries that a connection was sending or receiving. It is called for
 * every connection that closes. */
void p2pkv_copies_end(struct p2pkv_connection *c);

#endif
