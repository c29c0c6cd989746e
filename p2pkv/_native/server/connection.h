#ifndef P2PKV_SERVER_CONNECTION_H
#define P2PKV_SERVER_CONNECTION_H

/*
 * The node's end of a data connection (transport/stream.py has the framing), without clock, socket
 * or thread: bytes in; bytes, and events for Python, out. One caller at a time, without the store's
 * lock.
 *
 * It answers what needs nothing but the store. All else is an event, and the connection is paused
 * until Python has seen to it, so requests take effect in their order.
 */

#include <sys/uio.h>

#include "copies.h"
#include "request.h"
#include "sessions.h"

enum { P2PKV_WIRE_VERSION = 1 };

/* What begins each message; little-endian, as every host that this runs on. */
struct __attribute__((packed)) p2pkv_frame {
    uint32_t head_bytes; /* from `version` to the end of the body */
    uint64_t payload_bytes;
    uint8_t version, kind;
    uint16_t flags;
    uint64_t number, revision;
};

enum p2pkv_event { /* the tags in server/events.py, which has their fields */
    P2PKV_EVENT_REQUEST,
    P2PKV_EVENT_ARRIVED,
    P2PKV_EVENT_SEALED,
    P2PKV_EVENT_PAGES,
    P2PKV_EVENT_SENT,
    P2PKV_EVENT_ENDED,
    P2PKV_EVENT_LOGS
};

enum p2pkv_step {
    P2PKV_STEP_WAITS, /* for bytes, for Python, or for the peer to read */
    P2PKV_STEP_WENT_ON,
    P2PKV_STEP_ANSWERED, /* `request` is done */
    P2PKV_STEP_LOGGED,   /* it is answered when its copies have it */
    P2PKV_STEP_PASSED,   /* a request has gone to Python */
    P2PKV_STEP_BROKEN    /* nonsense, or no memory: it is to be ended */
};

struct p2pkv_connection { /* zeroed at first, but for the first three */
    struct p2pkv_service *service;
    uint64_t id;
    bool nodes_only; /* its descriptor is one of the last */

    enum { P2PKV_AT_PREFACE, P2PKV_AT_HEAD, P2PKV_AT_VALUES, P2PKV_AT_PAYLOAD } state;
    bool paused, asked_for_pages;
    uint8_t session[P2PKV_SESSION_ID];
    size_t session_hint;
    /* The request in work found none. Python must not either, though it may be back by then: it
     * could not run what needs the reservation. */
    bool no_session;
    /* Its client may be writing there, however long it is paused: this goes back only when the
     * client asks for another, or the connection ends. */
    struct p2pkv_reservation reservation;

    struct p2pkv_frame frame; /* of the request in work */
    struct p2pkv_request request;
    uint64_t began;
    struct p2pkv_packer body; /* of its answer */
    bool acknowledges;        /* a write, in this step */

    struct p2pkv_input {
        uint8_t *bytes;
        size_t start, end, room;
        struct iovec *targets; /* where the payload goes; without an address it is dropped */
        size_t target, target_count;
    } in;

    struct p2pkv_output {
        struct p2pkv_answer *first, *last;
        uint64_t bytes;
    } out;

    struct p2pkv_partner partner;
    struct p2pkv_arrival *arrival; /* the REPLICATE in work */
    struct p2pkv_stream *stream;       /* if this node is the one that asks */
    bool needs_flush; /* the logs may have something for other connections; for the caller to clear */

    struct p2pkv_items events; /* for the caller to take */
};

/* -- connection.c */

/* Its client has proved that the session is its own. False: there is no room for it. */
bool p2pkv_admit(struct p2pkv_connection *c, const uint8_t *session);

/* Goes on with what has been received. `now` is read after that was. */
enum p2pkv_step p2pkv_step(struct p2pkv_connection *c, uint64_t now);

/* Python has seen to the event. `targets`: for all of a request's payload. False: broken. */
bool p2pkv_resume(struct p2pkv_connection *c, const struct iovec *targets, size_t count);

bool p2pkv_wants_input(const struct p2pkv_connection *c);
/* Whether something is under way that the peer must go on with. */
bool p2pkv_is_busy(const struct p2pkv_connection *c);
bool p2pkv_is_client(const struct p2pkv_connection *c);

/* Frees the buffers of one that is not busy. */
void p2pkv_shrink(struct p2pkv_connection *c);
/* Gives back all that it has, but its events. */
void p2pkv_connection_end(struct p2pkv_connection *c);

/* What the client fills next, if this request is one that tells. Under the store's lock. */
struct p2pkv_reservation p2pkv_next_reservation(struct p2pkv_connection *c, uint64_t now);

/* Begins an event, to which so many fields are to be added. */
struct p2pkv_packer *p2pkv_add_event(struct p2pkv_connection *c, enum p2pkv_event event,
                                     size_t fields);

/* -- input.c */

/* Where the next bytes are to be received, once `p2pkv_step` waits for them; how many pieces.
 * 0: no memory. */
size_t p2pkv_input_room(struct p2pkv_input *in, struct iovec *pieces, size_t most);
void p2pkv_input_received(struct p2pkv_input *in, size_t bytes);

/* So many targets, to be filled in; NULL: no memory. */
struct iovec *p2pkv_input_expect(struct p2pkv_input *in, size_t count);
/* Moves what was read ahead to the targets; whether they are full. */
bool p2pkv_input_fill(struct p2pkv_input *in);

/* -- output.c. False: no memory. */

/* Queues the answer to the request in work: `body`, and the values that it sends, which are held
 * until they have left. Under the store's lock. */
bool p2pkv_queue_values(struct p2pkv_connection *c, uint8_t kind);

/* Queues any other answer. A payload is lent until the event SENT, or ENDED. */
bool p2pkv_queue(struct p2pkv_connection *c, uint8_t kind, uint64_t number, struct iovec body,
                 const struct iovec *payload, size_t count);

/* What is to be sent next; how many pieces. */
size_t p2pkv_output_next(const struct p2pkv_connection *c, struct iovec *pieces, size_t most);
/* So many bytes have left, or never will. */
void p2pkv_output_sent(struct p2pkv_connection *c, uint64_t bytes);

#endif
