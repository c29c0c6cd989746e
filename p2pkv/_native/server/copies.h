#ifndef P2PKV_SERVER_COPIES_H
#define P2PKV_SERVER_COPIES_H

/*
 * Where connections meet the replication logs, under the store's lock:
 *
 *     client's connection   p2pkv_log_write                                 p2pkv_answer_finished
 *     primary's feed             p2pkv_stream_send                    p2pkv_stream_take
 *     backup's connection             p2pkv_backup_begin, _fill, _finish
 *
 * A *feed* is a data connection that a primary has opened to a backup, for REPLICATE alone.
 */

#include "replication/replication.h"
#include "sessions.h"

struct p2pkv_connection;
struct p2pkv_service;

enum { P2PKV_STREAM_BATCHES = 4 }; /* under way at once */

/* The node at the other end, as Python has introduced it. Python keeps what this points to. */
struct p2pkv_partner {
    p2pkv_member member;
    struct iovec source; /* packed: where the primary's arena is; empty: values go along */
    struct iovec memory; /* that arena, as a backup has mapped it */
};

struct p2pkv_stream {
    uint64_t sent, answered; /* batches */
    struct p2pkv_flight {
        uint64_t number; /* number 0: none */
        struct p2pkv_batch batch;
    } flights[P2PKV_STREAM_BATCHES];
};

/* -- a client's writes */

/* Who waits for one, and the reservation that its answer tells of. */
struct p2pkv_asker {
    uint64_t connection, number, began, reservation_start, room_bytes;
    size_t session_hint;
    uint8_t kind, session[P2PKV_SESSION_ID];
};

bool p2pkv_log_refuses(const struct p2pkv_connection *c);
/* Submits the put or delete in work, which renews the reservation too. False: nothing was done. */
bool p2pkv_log_write(struct p2pkv_connection *c, uint64_t now);
/* Remembers the answer of a write that has finished, and makes it `body`. False: there is none. */
bool p2pkv_answer_finished(struct p2pkv_service *service, struct p2pkv_asker *asker,
                           struct p2pkv_packer *body);

/* -- a feed. False: it is to be ended. */

bool p2pkv_stream_send(struct p2pkv_connection *c, uint64_t now);
bool p2pkv_stream_take(struct p2pkv_connection *c, struct iovec body, uint64_t now);

/* -- a backup's end */

/* Makes room for a REPLICATE, and expects its payload. False: it is left to Python. */
bool p2pkv_backup_begin(struct p2pkv_connection *c, struct iovec body, uint64_t now);
/* Without the lock: fetches and checks the values. False: the primary has given them up. */
bool p2pkv_backup_fill(struct p2pkv_connection *c);
/* Makes the answer's body. */
void p2pkv_backup_finish(struct p2pkv_connection *c);

/* Of any connection that ends. */
void p2pkv_copies_end(struct p2pkv_connection *c);

#endif
