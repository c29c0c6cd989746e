/* Declares what the library itself does with the routes of rdma_api.h. */
#pragma once
#include "index.h"
#include "native.h"
#include "pull_api.h"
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
