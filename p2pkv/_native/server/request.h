#ifndef P2PKV_SERVER_REQUEST_H
#define P2PKV_SERVER_REQUEST_H

/* Parses and carries out the requests of protocol/wire/ that C handles. Nothing here uses a clock,
 * a socket or a thread. */

#include "store/store.h"

#include "server/api.h"
#include "server/sessions.h"
#include "wire_api.h"

/* One key of a request, and what became of it. */
struct p2pkv_item {
    struct p2pkv_key key;
    uint64_t start, size; /* of the value, or of the range that is read */
    uint64_t checksum;
    p2pkv_ref ref;
    uint64_t offset; /* of the value in the arena */
    uint8_t status;  /* if it is set beforehand, the key is refused */
    bool located;    /* the reader gets the value's place, not its bytes */
    bool on_disk;    /* and not in memory */
};

#define P2PKV_TO_THE_END UINT64_MAX /* the size of a range */

struct p2pkv_request {
    struct p2pkv_item *items; /* kept for the next request; to be freed */
    size_t count, room;
    uint8_t kind;
    uint64_t bytes; /* of the values that are put, or sent */

    bool tell_once, locate, ranges, any_copy, touch, prefetch; /* of reads */
    bool attached; /* The caller sets this after parsing, if the reader's session is attached. */
    uint64_t remote_bytes; /* These bytes were located for a reader on another host. */
    uint8_t checksums;
    uint64_t within_ms;

    struct p2pkv_put_options options;
    uint64_t extents;      /* bytes that the values take in the arena */
    uint64_t start, wants; /* where the reservation begins, and how long the next is to be */
};

#define P2PKV_EACH(item, request)                                                      \
    for (struct p2pkv_item *item = (request)->items, *end_ = item + (request)->count; \
         item < end_; item++)

/* Returns false if C does not handle this kind, or the body is malformed or beyond a limit. The
 * keys of the request point into `body`. */
bool p2pkv_parse(const struct p2pkv_service *service, uint8_t kind, const uint8_t *body,
                 size_t length, struct p2pkv_request *request);

/* Returns whether a session with these rights may send a request that was parsed. The rules are
 * those of protocol/permissions.py. */
bool p2pkv_is_permitted(const struct p2pkv_rights *rights, const struct p2pkv_request *request);

/* Adds a status byte for each key, or none if all are OK. */
void p2pkv_add_statuses(struct p2pkv_packer *out, const struct p2pkv_request *request);

/* Adds a wire.Statuses for values that have no copies on other nodes. */
void p2pkv_add_outcome(struct p2pkv_packer *out, const struct p2pkv_request *request,
                       struct p2pkv_reservation reservation);

/* All functions below need the store's lock, except for `p2pkv_verify_values`. */

bool p2pkv_may_serve_request(const struct p2pkv_store *store, const struct p2pkv_request *request,
                      uint64_t now);

/* Returns whether the request reads or changes a key that may have hot copies. Python handles such
 * writes. */
bool p2pkv_touches_hot_lease(const struct p2pkv_store *store, const struct p2pkv_request *request);

/* -- reads.c */

/* Returns whether the client reads the located values of this GET over the network. */
static inline bool p2pkv_reads_remotely(const struct p2pkv_request *get) {
    return get->locate && get->attached;
}

/* Returns whether each key is within its serving deadline, or may be read from this node's copy. */
bool p2pkv_may_read(const struct p2pkv_service *service, const struct p2pkv_request *request,
                    uint64_t now);

/* Finds each key's object. Returns false if Python has to answer, because some values must be
 * loaded from disk, or have expired while Python may be prolonging them. */
bool p2pkv_look_up(const struct p2pkv_service *service, struct p2pkv_request *request,
                   uint64_t now);

/* Writes the body that answers a GET, EXISTS or MATCH that was looked up, and returns its kind. The
 * items that still have a `ref` are those whose value is sent or located. */
uint8_t p2pkv_answer_read(struct p2pkv_service *service, struct p2pkv_request *request,
                          struct p2pkv_packer *body, uint64_t now);

/* -- writes.c. A put is: allocate, the bytes come, verify, and then commit, seal or abort. */

/* Gives each value an extent, with a reference, or else a status. If `tentative` is set and one
 * value does not fit, it allocates nothing and returns false. */
bool p2pkv_allocate_values(struct p2pkv_store *store, struct p2pkv_request *put,
                           struct p2pkv_reservation *from, bool tentative, uint64_t now);
void p2pkv_verify_values(struct p2pkv_service *service, struct p2pkv_request *put);

/* Returns whether the write may take effect here and now, without a log. */
bool p2pkv_may_commit(const struct p2pkv_store *store, const struct p2pkv_request *write,
                      uint64_t now);
void p2pkv_commit_values(struct p2pkv_store *store, struct p2pkv_request *put, uint64_t now);
/* Adds each value's object, or its status, to `out`. Python then commits or aborts the objects. */
void p2pkv_hand_over_values(struct p2pkv_store *store, struct p2pkv_request *put,
                            struct p2pkv_packer *out);
/* Seals the values, whose bytes have arrived, and hands them over for a log to commit. */
void p2pkv_seal_values(struct p2pkv_store *store, struct p2pkv_request *put,
                       struct p2pkv_packer *out);
void p2pkv_abort_values(struct p2pkv_store *store, struct p2pkv_request *put);

/* Deletes what was looked up. */
void p2pkv_delete_values(struct p2pkv_store *store, struct p2pkv_request *request, uint64_t now);

/* Replaces a reservation that has fewer than `wants` bytes left. A `wants` of 0 gives it up. */
void p2pkv_renew(struct p2pkv_store *store, struct p2pkv_reservation *reservation, uint32_t slot,
                 uint64_t wants, uint64_t now);

#endif
