#ifndef P2PKV_UCX_H
#define P2PKV_UCX_H

#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <ucp/api/ucp.h>

#include "ucx_api.h"

/*
 * libucp is loaded at run time, so that one build works with any libucp of UCX 1.x, be it the
 * system's with verbs or a wheel's without. The struct layouts come from the headers. That is safe
 * because UCX only appends fields, and a library reads no field whose mask bit it does not know.
 */
#define P2PKV_UCX_FUNCTIONS(F) \
    F(ucp_config_modify)       \
    F(ucp_config_read)         \
    F(ucp_config_release)      \
    F(ucp_cleanup)             \
    F(ucp_context_print_info)  \
    F(ucp_ep_close_nbx)        \
    F(ucp_ep_create)           \
    F(ucp_ep_flush_nbx)        \
    F(ucp_ep_query)            \
    F(ucp_ep_rkey_unpack)      \
    F(ucp_get_nbx)             \
    F(ucp_get_version)         \
    F(ucp_init_version)        \
    F(ucp_mem_map)             \
    F(ucp_mem_unmap)           \
    F(ucp_put_nbx)             \
    F(ucp_request_free)        \
    F(ucp_rkey_buffer_release) \
    F(ucp_rkey_destroy)        \
    F(ucp_rkey_pack)           \
    F(ucp_worker_arm)          \
    F(ucp_worker_create)       \
    F(ucp_worker_destroy)      \
    F(ucp_worker_get_address)  \
    F(ucp_worker_get_efd)      \
    F(ucp_worker_progress)     \
    F(ucp_worker_release_address) \
    F(ucs_status_string)

struct p2pkv_ucx_library {
    void *handle;
#define F(name) __typeof__(name) *name;
    P2PKV_UCX_FUNCTIONS(F)
#undef F
};

/* The oldest API version that has everything used here. A library refuses a request for a version
 * later than its own. */
enum { P2PKV_UCX_API_MAJOR = 1, P2PKV_UCX_API_MINOR = 12 };

/* -- Rings, which are circular doubly linked lists with a sentinel as their head */

struct ring {
    struct ring *prev, *next;
};

static inline void ring_init(struct ring *ring) {
    ring->prev = ring->next = ring;
}

static inline int ring_empty(const struct ring *head) {
    return head->next == head;
}

static inline void ring_append(struct ring *head, struct ring *entry) {
    entry->prev = head->prev, entry->next = head;
    head->prev->next = entry;
    head->prev = entry;
}

static inline void ring_remove(struct ring *entry) {
    entry->prev->next = entry->next;
    entry->next->prev = entry->prev;
}

static inline void ring_move(struct ring *head, struct ring *entry) {
    ring_remove(entry);
    ring_append(head, entry);
}

#define ENTRY(at, type) ((type *)((char *)(at) - offsetof(type, ring)))
#define EACH(at, after, head) \
    struct ring *at = (head)->next, *after = at->next; \
    at != (head); \
    at = after, after = at->next

/* -- An engine and the objects that it owns */

struct p2pkv_ucx_region {
    p2pkv_ucx_engine *engine;
    uint64_t address, length, chunk;
    uint64_t pieces; /* The number of pieces in flight that use the region. It is atomic. */
    int memory_type;
    size_t chunks;
    ucp_mem_h memh[];
};

struct remote {
    uint64_t address, length, chunk;
    uint64_t pieces; /* The number of pieces in flight that use this remote region. */
    size_t chunks;
    ucp_rkey_h rkey[];
};

struct p2pkv_ucx_engine {
    const p2pkv_ucx_library *ucx;
    ucp_context_h context;
    ucp_worker_h worker;
    int event_fd;
    /* `links` holds the links that are open or closing. `gone` holds the closed ones, which are
     * freed once they have been reported. */
    struct ring links, gone;
    struct ring active, done;  /* These hold the batches in flight and the finished ones. */
    uint64_t link_count, active_count, lost_count;
    pthread_mutex_t lock;      /* The lock protects the regions. All else belongs to one thread. */
    p2pkv_ucx_region **regions; /* The regions are sorted by address and do not overlap. */
    size_t region_count, region_room;
};

struct p2pkv_ucx_link {
    struct ring ring; /* The link is in the engine's `links`, and later in its `gone`. */
    p2pkv_ucx_engine *engine;
    uint64_t id;
    ucp_ep_h ep;
    uint64_t batches;
    /* `lost` is the status with which the link failed, or 0. `told` is set once that failure has
     * been reported to the event loop. */
    int lost, told;
    int closing, closed;
    struct remote **remotes; /* The key is the index. An entry is NULL if none is attached. */
    size_t remote_count;
};

struct batch {
    struct ring ring; /* The batch is in the engine's `active`, and later in its `done`. */
    p2pkv_ucx_link *link;
    uint64_t id;
    /* The number of requests in flight, plus one while the batch is being posted. */
    size_t waiting;
    ucs_status_t status;
    size_t count;
    struct place {
        p2pkv_ucx_region *region;
        struct remote *remote;
    } place[]; /* Each piece has one entry. */
};

static inline int inside(uint64_t address, uint64_t length, uint64_t base, uint64_t size) {
    return address >= base && address - base <= size && length <= size - (address - base);
}

/* Returns the index of the first region that ends after `address`, or the number of regions if
 * there is none. The caller holds engine->lock. */
size_t p2pkv_ucx_region_place(const p2pkv_ucx_engine *engine, uint64_t address);

void p2pkv_ucx_region_free(p2pkv_ucx_region *region);
void p2pkv_ucx_link_drop_remotes(p2pkv_ucx_link *link);

#endif
