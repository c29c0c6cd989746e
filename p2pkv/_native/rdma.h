/* Declares what the library itself does with the routes of rdma_api.h. */
#pragma once
#include "index.h"
#include "native.h"
#include "rdma_api.h"

static inline int p2pkv_route_is_up(const p2pkv_route *route) {
    return route && __atomic_load_n(&route->up, __ATOMIC_ACQUIRE);
}

/* Returns whether a transfer that ended with this status has certainly posted nothing. */
static inline int p2pkv_rdma_was_refused(int status) {
    return status == P2PKV_RDMA_DOWN || status == P2PKV_RDMA_NOT_REGISTERED ||
           status == P2PKV_RDMA_OUTSIDE;
}

/* Returns the piece that reads the header of the value at `offset`. */
static inline p2pkv_rdma_piece p2pkv_rdma_header(struct p2pkv_value_header *to, uint64_t offset) {
    return (p2pkv_rdma_piece){(uintptr_t)to, offset - P2PKV_VALUE_HEADER, P2PKV_VALUE_HEADER};
}

/* Does what `p2pkv_pull` does, with a node's arena on another host as the source. Returns EIO if
 * the route has failed. */
int p2pkv_rdma_pull(p2pkv_route *route, uintptr_t target, const p2pkv_pulled *values, size_t n,
                    const p2pkv_rdma_limits *limits);
