#ifndef P2PKV_SERVER_REQUEST_H
#define P2PKV_SERVER_REQUEST_H

/* Parses and executes the requests of protocol/wire/ that C handles. Nothing here uses a clock, a
 * socket or a thread. */

#include "store/store.h"

#include "checksum.h"
#include "server/api.h"
#include "server/sessions.h"
#include "wire_api.h"

/* An item holds one key of a request, and the result for that key. */
struct p2pkv_item {
    struct p2pkv_key key;
    /* `start` and `size` give the range of the value that a get reads. For a put, `size` is that of
     * the whole value. */
    uint64_t start, size;
    uint64_t checksum;
    uint64_t id; /* A COMMIT or ABORT names an allocation by this number instead of a key. */
    p2pkv_ref ref;
    uint64_t offset; /* The key's value begins at this offset of the arena. */
    /* This is the key's status in the response. Python rejects a key by setting it before the
     * request runs. */
    uint8_t status;
    /* The reader receives the value's arena offset instead of its bytes. */
    bool located;
    bool on_disk; /* The key's value is on disk and not in memory. */
    bool remote;  /* The client has written the value by RDMA. */
};

/* A byte range with this size reaches to the end of its value. */
#define P2PKV_TO_THE_END UINT64_MAX

struct p2pkv_request {
    /* The array of items is reused for the next request, and the request's owner frees it. */
    struct p2pkv_item *items;
    size_t count, room;
    uint8_t kind;
    /* This is the total size of the values that a put stores, or that a get's response carries. */
    uint64_t bytes;

    /* These flags are the options of a GET, EXISTS or MATCH, which protocol/wire/ explains. */
    uint32_t hit_percent;
    bool tell_once, locate, ranges, any_copy, touch, prefetch, defers_loads, refreshes;
    /* The client's session has declared by ATTACH that it reads the arena by RDMA. The caller sets
     * this after parsing. */
    bool attached;
    /* The total size of the values that the client will read from the arena after this response. */
    uint64_t located_bytes;
    uint8_t checksums;
    uint64_t within_ms;
    /* A GET's `bytes_max`, and how much of it the values in its response have used. */
    uint64_t bytes_max, bytes_used;

    struct p2pkv_put_options options;
    /* A put's values take this many bytes of the arena, with their headers and padding. */
    uint64_t extents;
    /* The values that a client has copied into its reservation begin at the offset `start`. The
     * client requests a reservation of `wants` bytes for its next put. */
    uint64_t start, wants;
    /* Request flags. `shared`: the client writes the values into the arena itself (ALLOC's
     * `shared`, or COMMIT's `filled`). `remote`: it writes them by RDMA (ALLOC). `late`: abandoned
     * RDMA writes may still arrive (ABORT). */
    bool shared, remote, late;

    /* The progress of a request that spans several time slices: `done` items are finished, and
     * `hashed` bytes of the next item's value have been checksummed. */
    size_t done;
    uint64_t hashed;
};

#define P2PKV_EACH(item, request)                                                      \
    for (struct p2pkv_item *item = (request)->items, *end_ = item + (request)->count; \
         item < end_; item++)

static inline bool p2pkv_names_allocations(const struct p2pkv_request *request) {
    return request->kind == P2PKV_KIND_COMMIT || request->kind == P2PKV_KIND_ABORT;
}

/* Parses the body of a request. Returns false if C does not handle this kind, or the body is
 * malformed or beyond a limit. The keys of the request point into `body`. */
bool p2pkv_parse(const struct p2pkv_service *service, uint8_t kind, const uint8_t *body,
                 size_t length, struct p2pkv_request *request);

/* Returns whether a session with these rights may send a request that was parsed. The rules are
 * those of protocol/permissions.py. */
bool p2pkv_is_permitted(const struct p2pkv_rights *rights, const struct p2pkv_request *request);

/* Gives the request's first `count` keys the statuses that Python has decided. */
void p2pkv_refuse_keys(struct p2pkv_request *request, const uint8_t *statuses, size_t count);

/* Appends to a response a status byte for each key of the request, or none if all are OK. */
void p2pkv_add_statuses(struct p2pkv_packer *out, const struct p2pkv_request *request);

/* Appends the body of a STATUSES response, without the numbers of copies that a replicated write
 * reports. */
void p2pkv_add_outcome(struct p2pkv_packer *out, const struct p2pkv_request *request,
                       struct p2pkv_reservation reservation);

/* All functions below need the store's lock, except for `p2pkv_verify_values`. */

bool p2pkv_may_serve_request(const struct p2pkv_store *store, const struct p2pkv_request *request,
                      uint64_t now);

/* Returns whether the request reads or changes a key that may have hot copies (temporary replicas
 * of a frequently read value) on other nodes. Python handles writes to such keys. */
bool p2pkv_touches_hot_lease(const struct p2pkv_store *store, const struct p2pkv_request *request);

/* -- reads.c */

/* Returns whether the client of this GET reads large values from the arena by RDMA. */
static inline bool p2pkv_reads_remotely(const struct p2pkv_request *get) {
    return get->locate && get->attached;
}

/* Returns whether this node may serve all keys of a read. For each key, the bucket's serving
 * deadline must not have passed, or the node must have a hot copy or write-once replica that the
 * request accepts. */
bool p2pkv_may_read(const struct p2pkv_service *service, const struct p2pkv_request *request,
                    uint64_t now);

/* Looks up each key, and sets its item's `ref` and `status`. Returns false if Python has to handle
 * the request: a value must be loaded from disk, or has expired while Python may be extending its
 * TTL. */
bool p2pkv_look_up(const struct p2pkv_service *service, struct p2pkv_request *request,
                   uint64_t now);

/* Writes the response body for a GET, EXISTS or MATCH after `p2pkv_look_up`, and returns the
 * response's message kind. An item keeps its `ref` only if the client gets the value, either as
 * payload or as an arena offset. */
uint8_t p2pkv_answer_read(struct p2pkv_service *service, struct p2pkv_request *request,
                          struct p2pkv_packer *body, uint64_t now);

/* -- writes.c. A put's values are allocated, received and verified. Then they are committed, sealed
 * (marked complete) for a replication log, or aborted. */

/* Allocates memory for each value of a put and holds a reference to it, or else sets the key's
 * status. If `tentative` is set and one value does not fit, it allocates nothing and returns
 * false. */
bool p2pkv_allocate_values(struct p2pkv_store *store, struct p2pkv_request *put,
                           struct p2pkv_reservation *from, bool tentative, uint64_t now);
/* Compares up to `budget` more bytes of the values with their checksums. Returns true once all are
 * done. Until then, call it again with the same `hasher`. */
bool p2pkv_verify_values(struct p2pkv_service *service, struct p2pkv_request *put,
                         struct p2pkv_hasher *hasher, uint64_t budget);

/* Returns whether a write may be committed immediately, without a replication log: `min_replicas`
 * is at most 1, none of its buckets has a backup, and this node may serve all of them. */
bool p2pkv_may_commit(const struct p2pkv_store *store, const struct p2pkv_request *write,
                      uint64_t now);
void p2pkv_commit_values(struct p2pkv_store *store, struct p2pkv_request *put, uint64_t now);
/* Adds each value's object, or its status, to `out`. Python then commits or aborts the objects. */
void p2pkv_hand_over_values(struct p2pkv_store *store, struct p2pkv_request *put,
                            struct p2pkv_packer *out);
/* Marks a put's values as complete, and appends them to `out` for Python to commit. */
void p2pkv_seal_values(struct p2pkv_store *store, struct p2pkv_request *put,
                       struct p2pkv_packer *out);
void p2pkv_abort_values(struct p2pkv_store *store, struct p2pkv_request *put);

/* Deletes the request's keys from the store, and sets the status of each. */
void p2pkv_delete_values(struct p2pkv_store *store, struct p2pkv_request *request, uint64_t now);

/* Replaces a client's reservation with a new one if fewer than `wants` bytes of it are left. If
 * `wants` is 0, only releases it. `slot` identifies the client's tenant. */
void p2pkv_renew(struct p2pkv_store *store, struct p2pkv_reservation *reservation, uint32_t slot,
                 uint64_t wants, uint64_t now);

#endif
