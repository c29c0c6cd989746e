#ifndef P2PKV_UCX_H
#define P2PKV_UCX_H

#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <ucp/api/ucp.h>

#include "rdma_api.h"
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
    F(ucp_mem_query)           \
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

/* -- A context, its engines, and the objects that they own */

struct p2pkv_ucx_context {
    const p2pkv_ucx_library *ucx;
    ucp_context_h ucp;
    pthread_mutex_t lock;       /* The lock protects the table of regions. */
    p2pkv_ucx_region **regions; /* The regions are sorted by address and do not overlap. */
    size_t region_count, region_room;
};

struct p2pkv_ucx_region {
    p2pkv_ucx_context *context;
    int withdrawn; /* The region has left the table. */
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
    p2pkv_ucx_context *context;
    ucp_worker_h worker;
    int event_fd;
    /* `links` holds the links that are open or closing. `gone` holds the closed ones, which are
     * freed once they have been reported. */
    struct ring links, gone;
    struct ring active, done;  /* These hold the batches in flight and the finished ones. */
    uint64_t link_count, active_count, lost_count;
    uint64_t request_max; /* A piece is cut into requests of at most this many bytes. */
};

/* The batches of a mover report to the tally whose address is their id. */
struct tally {
    size_t waiting; /* This many batches are in flight. */
    int status;     /* This is the first failure among them. */
};

struct p2pkv_ucx_link {
    struct ring ring; /* The link is in the engine's `links`, and later in its `gone`. */
    p2pkv_ucx_engine *engine;
    uint64_t id;
    ucp_ep_h ep;
    uint64_t batches;
    uint64_t requests;    /* The batches in flight have posted this many requests. */
    uint64_t completions; /* This counts the requests that have succeeded. */
    struct tally probe;   /* Only a mover uses this. */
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
    size_t requests; /* The batch has posted this many. */
    ucs_status_t status;
    size_t count;
    struct place {
        p2pkv_ucx_region *region;
        struct remote *remote;
    } place[]; /* Each piece has one entry. */
};

static inline uint64_t least(uint64_t a, uint64_t b) {
    return a < b ? a : b;
}

static inline int inside(uint64_t address, uint64_t length, uint64_t base, uint64_t size) {
    return address >= base && address - base <= size && length <= size - (address - base);
}

/* Returns the region that holds all of this memory, or NULL. Most batches stay in one region, so
 * `likely` is tried first, unless it is NULL. The caller holds context->lock. */
p2pkv_ucx_region *p2pkv_ucx_region_find(const p2pkv_ucx_context *context, uint64_t address,
                                        uint64_t length, p2pkv_ucx_region *likely);
/* Takes the memory away from the adapters at once, whichever batches use it. Those batches must
 * never be polled again. */
void p2pkv_ucx_region_revoke(p2pkv_ucx_region *region);
void p2pkv_ucx_region_free(p2pkv_ucx_region *region);

void p2pkv_ucx_link_drop_remotes(p2pkv_ucx_link *link);
/* Ends one of the link's `batches`. A closed link is gone after the last. */
void p2pkv_ucx_link_release(p2pkv_ucx_link *link);

/* -- A mover. Its lock protects its engine, its slots, and the links of its routes. */

enum { SLOTS = 16, SLOT_BYTES = 1 << 20, PROBE_BYTES = 64 << 10 };

struct p2pkv_ucx_mover {
    pthread_mutex_t lock;
    pthread_cond_t moved;
    p2pkv_ucx_engine *engine;
    int64_t drain_ns;
    int has_sleeper; /* A thread sleeps on the engine's descriptor. The others wait for `moved`. */
    int frozen;      /* UCX did not let go of some memory, so the engine is never polled again. */
    uint64_t probes_ended;
    /* This memory has the slots, and behind them the target of all probes. */
    char *memory;
    p2pkv_ucx_region *region;
    uint32_t taken_slots; /* It has a bit for each slot. */
};

/* The caller of these four holds the mover's lock. */

/* Polls the engine, and reports what has ended to tallies and routes. Returns 0 if nothing
 * happened. */
int p2pkv_ucx_mover_progress(p2pkv_ucx_mover *mover);
/* Sleeps without the lock until something may have happened, and for a few milliseconds at most. */
void p2pkv_ucx_mover_sleep(p2pkv_ucx_mover *mover);
/* Closes a link, which ends its batches, and takes its route down. */
void p2pkv_ucx_mover_drop(p2pkv_ucx_link *link, int status);
/* Ends all access to memory without UCX's help, and the use of the mover with it. */
void p2pkv_ucx_mover_freeze(p2pkv_ucx_mover *mover);

/* This is `move` of each route. */
void p2pkv_ucx_move(p2pkv_rdma_transfer *transfers, size_t count, int verb,
                    const p2pkv_rdma_limits *limits);

#endif
