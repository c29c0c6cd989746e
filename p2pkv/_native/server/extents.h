#ifndef P2PKV_SERVER_EXTENTS_H
#define P2PKV_SERVER_EXTENTS_H

/* Tracks the uncommitted allocations of two-phase puts. The client requests arena ranges
 * (*extents*) with ALLOC, writes its values there through shared memory or RDMA, and sends COMMIT.
 *
 * The node cannot stop such a write: a paused client may resume it at any time, and a DMA may
 * arrive late. Reusing the memory could then corrupt another value. So the connection holds a
 * reference to each extent from its ALLOC until the client lists it in a COMMIT or ABORT, or the
 * connection closes. If the allocation expires or its bucket is dropped, the commit fails, but the
 * memory is not freed early. Extents that RDMA writes may reach even after an ABORT or a close are
 * *quarantined*: server/requests/quarantine.py delays their reuse.
 *
 * The caller holds the store's lock for all functions that take `service`. */

#include "request.h"

struct p2pkv_extent {
    uint64_t id, offset, size, allocated_at;
    p2pkv_ref ref;
    struct p2pkv_key key; /* `key.bytes` is NULL, since only the store keeps the key's bytes. */
    uint8_t min_replicas;
    bool remote;
};

struct p2pkv_extents {
    struct p2pkv_extent *all; /* Sorted by id, which is also by age. */
    size_t count;
    uint64_t bytes;
    uint32_t slot; /* The number of the tenant whose quota these extents count against. */
    struct p2pkv_reclaim preparation;
};

/* -- ALLOC. `p2pkv_extents_begin` is followed by either `_finish` or `_cancel`. */

/* Grows the array to hold `more` additional extents. Returns false if that would exceed
 * P2PKV_ALLOCS_MAX, or if out of memory. */
bool p2pkv_extents_grow(struct p2pkv_extents *extents, size_t more);
/* Adds the whole ALLOC to the tenant's quota counters in advance. Allocation may take several time
 * slices, during which another request must not be granted the same quota. */
void p2pkv_extents_begin(struct p2pkv_service *service, const struct p2pkv_extents *extents,
                         const struct p2pkv_request *alloc);
/* Returns the values to allocate in the next time slice, as a request that points into `alloc`'s
 * items. */
struct p2pkv_request p2pkv_extents_next(const struct p2pkv_service *service,
                                        const struct p2pkv_request *alloc);
/* Allocates memory for the values in `part`. Returns false if the time slice was used up by
 * eviction and compaction for a large value, in which case the caller retries in the next slice. */
bool p2pkv_extents_allocate(struct p2pkv_service *service, struct p2pkv_extents *extents,
                            struct p2pkv_request *part, uint64_t now);
/* Moves the allocations from `alloc` to `extents` and assigns their ids, refunds the quota of keys
 * that got no allocation, and appends the response (wire.Allocated) to `body`. */
void p2pkv_extents_finish(struct p2pkv_service *service, struct p2pkv_extents *extents,
                          struct p2pkv_request *alloc, struct p2pkv_packer *body, uint64_t now);
void p2pkv_extents_cancel(struct p2pkv_service *service, const struct p2pkv_extents *extents,
                          struct p2pkv_request *alloc);

/* -- COMMIT and ABORT. Objects in `quarantined` keep their reference, which Python takes over. */

/* Moves the extents whose ids a COMMIT or ABORT lists into the request's items. The request can
 * then be finished like a put whose payload has arrived. Unknown and expired ids get the status
 * CONFLICT. Returns false if none of the ids belongs to this connection. */
bool p2pkv_extents_take(struct p2pkv_service *service, struct p2pkv_extents *extents,
                        struct p2pkv_request *request);
/* Aborts the extents that `p2pkv_extents_take` has moved into the request. */
void p2pkv_extents_abort(struct p2pkv_service *service, struct p2pkv_request *request,
                         struct p2pkv_items *quarantined);

/* Aborts the allocations older than `alloc_ns`, so that their commit fails. Their memory stays
 * referenced, because the client may still write to it. */
void p2pkv_extents_expire(struct p2pkv_service *service, const struct p2pkv_extents *extents,
                          uint64_t now);
/* Aborts all extents of a connection that has closed. */
void p2pkv_extents_end(struct p2pkv_service *service, struct p2pkv_extents *extents,
                       struct p2pkv_items *quarantined);

#endif
