/* A *mover* shares one UCX worker (an engine) among all threads of a process, because each worker
 * pins many megabytes, and each endpoint uses a queue pair on both hosts. It has no progress
 * thread: any waiting thread polls on behalf of all. This file opens movers and manages the links
 * of their routes. */
#include "ucx.h"

#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>

#include "clock.h"

enum {
    MEMORY_BYTES = SLOTS * SLOT_BYTES + PROBE_BYTES,
    SLEEP_MS = 2,
    POLLS_MAX = 64
};

/* -- Opening and closing */

static int map_slots(p2pkv_ucx_mover *mover, p2pkv_ucx_context *context) {
    void *memory =
        mmap(NULL, MEMORY_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED)
        return P2PKV_UCX_NO_MEMORY;
    madvise(memory, MEMORY_BYTES, MADV_DONTFORK);
    mover->memory = memory;
    int error = p2pkv_ucx_region_map(context, (uintptr_t)memory, MEMORY_BYTES, MEMORY_BYTES,
                                     P2PKV_UCX_HOST, P2PKV_UCX_FOR_LOCAL, &mover->region);
    if (error != 0)
        munmap(memory, MEMORY_BYTES);
    return error;
}

static void unmap_slots(p2pkv_ucx_mover *mover) {
    if (mover->region == NULL)
        return;
    p2pkv_ucx_region_unmap(mover->region);
    munmap(mover->memory, MEMORY_BYTES);
}

static p2pkv_ucx_mover *open_mover(p2pkv_ucx_context *context, int on_loop, int64_t drain_ns,
                                   char *why, size_t why_size) {
    p2pkv_ucx_mover *mover = calloc(1, sizeof *mover);
    if (mover == NULL || (!on_loop && map_slots(mover, context) != 0)) {
        snprintf(why, why_size, "%d MiB cannot be pinned; see `ulimit -l`", MEMORY_BYTES >> 20);
        free(mover);
        return NULL;
    }
    if ((mover->engine = p2pkv_ucx_engine_open(context, why, why_size)) == NULL) {
        unmap_slots(mover);
        free(mover);
        return NULL;
    }
    ring_init(&mover->jobs), ring_init(&mover->ended_jobs);
    mover->on_loop = on_loop, mover->drain_ns = drain_ns;
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(&mover->moved, &attributes);
    pthread_condattr_destroy(&attributes);
    pthread_mutex_init(&mover->lock, NULL);
    return mover;
}

p2pkv_ucx_mover *p2pkv_ucx_mover_open(p2pkv_ucx_context *context, int64_t drain_ns, char *why,
                                      size_t why_size) {
    return open_mover(context, 0, drain_ns, why, why_size);
}

p2pkv_ucx_mover *p2pkv_ucx_mover_open_on_loop(p2pkv_ucx_context *context, char *why,
                                              size_t why_size) {
    return open_mover(context, 1, INT64_MAX, why, why_size);
}

p2pkv_ucx_engine *p2pkv_ucx_mover_engine(const p2pkv_ucx_mover *mover) {
    return mover->engine;
}

int p2pkv_ucx_mover_close(p2pkv_ucx_mover *mover) {
    if (mover->frozen)
        return 1;
    p2pkv_ucx_jobs_discard(mover);
    p2pkv_ucx_engine_close(mover->engine, mover->on_loop ? 0 : p2pkv_now_ns() + mover->drain_ns);
    unmap_slots(mover);
    pthread_cond_destroy(&mover->moved);
    pthread_mutex_destroy(&mover->lock);
    free(mover);
    return 0;
}

/* -- Failures */

void p2pkv_ucx_mover_drop(p2pkv_ucx_link *link, int status) {
    if (link->closing)
        return;
    p2pkv_route *route = link->route;
    route->status = status;
    route->link = NULL;
    __atomic_store_n(&route->up, 0, __ATOMIC_RELEASE);
    p2pkv_ucx_link_close(link);
}

void p2pkv_ucx_mover_freeze(p2pkv_ucx_mover *mover) {
    p2pkv_ucx_engine *engine = mover->engine;
    mover->frozen = 1;
    for (EACH(at, after, &engine->links)) {
        p2pkv_ucx_link *link = ENTRY(at, p2pkv_ucx_link);
        if (link->closing)
            continue;
        link->route->status = P2PKV_RDMA_SHARED_FAILURE;
        link->route->link = NULL;
        __atomic_store_n(&link->route->up, 0, __ATOMIC_RELEASE);
    }
    for (EACH(at, after, &engine->active)) {
        const struct batch *batch = ENTRY(at, struct batch);
        for (size_t i = 0; i < batch->count; i++) {
            p2pkv_ucx_region_revoke(batch->place[i].region);
            __atomic_fetch_sub(&batch->place[i].region->pieces, 1, __ATOMIC_RELEASE);
        }
    }
    pthread_cond_broadcast(&mover->moved);
}

/* -- Progress */

static int report_batches(p2pkv_ucx_mover *mover) {
    int any = 0;
    while (!ring_empty(&mover->engine->done)) {
        struct batch *batch = ENTRY(mover->engine->done.next, struct batch);
        struct tally *tally = batch->tally;
        tally->waiting--;
        tally->status = tally->status ? tally->status : batch->status;
        mover->probes_ended += tally == &batch->link->probe;
        if (batch->status != UCS_OK)
            p2pkv_ucx_mover_drop(batch->link, batch->status);
        ring_remove(&batch->ring);
        free(batch);
        any = 1;
    }
    return any;
}

int p2pkv_ucx_mover_progress(p2pkv_ucx_mover *mover) {
    p2pkv_ucx_engine *engine = mover->engine;
    int polls = 0;
    if (mover->frozen)
        return 0;
    while (polls < POLLS_MAX && engine->ucx->ucp_worker_progress(engine->worker) != 0)
        polls++;
    for (EACH(at, after, &engine->links)) {
        if (engine->lost_count == 0)
            break;
        p2pkv_ucx_link *link = ENTRY(at, p2pkv_ucx_link);
        if (link->lost != 0)
            p2pkv_ucx_mover_drop(link, link->lost);
    }
    int ended = report_batches(mover);
    for (EACH(at, after, &engine->gone)) {
        ring_remove(at);
        free(ENTRY(at, p2pkv_ucx_link));
    }
    if (ended)
        pthread_cond_broadcast(&mover->moved);
    return polls || ended;
}

/* Only one thread at a time arms and polls the UCX worker's descriptor, because arming consumes
 * events that would wake another thread. The other threads wait on the condition variable. */
void p2pkv_ucx_mover_sleep(p2pkv_ucx_mover *mover) {
    p2pkv_ucx_engine *engine = mover->engine;
    if (mover->has_sleeper || mover->frozen) {
        struct timespec until;
        clock_gettime(CLOCK_MONOTONIC, &until);
        until.tv_nsec += SLEEP_MS * 1000000;
        until.tv_sec += until.tv_nsec / 1000000000, until.tv_nsec %= 1000000000;
        pthread_cond_timedwait(&mover->moved, &mover->lock, &until);
        return;
    }
    int is_busy = engine->ucx->ucp_worker_arm(engine->worker) == UCS_ERR_BUSY;
    struct pollfd ready = {.fd = engine->event_fd, .events = POLLIN};
    mover->has_sleeper = 1;
    pthread_mutex_unlock(&mover->lock);
    if (is_busy)
        sched_yield();
    else
        poll(&ready, 1, SLEEP_MS);
    pthread_mutex_lock(&mover->lock);
    mover->has_sleeper = 0;
    /* Another waiting thread may now have to sleep on the UCX worker's descriptor. */
    pthread_cond_signal(&mover->moved);
}

void p2pkv_ucx_mover_poll(p2pkv_ucx_mover *mover, int64_t wait_ns) {
    int64_t until = p2pkv_now_ns() + wait_ns;
    pthread_mutex_lock(&mover->lock);
    for (uint64_t before = mover->probes_ended;; p2pkv_ucx_mover_sleep(mover)) {
        p2pkv_ucx_mover_progress(mover);
        if (mover->probes_ended != before || p2pkv_now_ns() >= until)
            break;
    }
    pthread_mutex_unlock(&mover->lock);
}

/* -- Routes */

/* Posts the read that tests a route. The read is large enough to need full-size (MTU) packets and
 * to be striped over all NICs, so that it detects a problem with either. */
static int post_probe(p2pkv_ucx_mover *mover, p2pkv_ucx_link *link) {
    const struct remote *arena = link->remotes[0];
    const p2pkv_ucx_piece piece = {(uintptr_t)mover->memory + SLOTS * SLOT_BYTES, 0, arena->address,
                                   least(PROBE_BYTES, arena->length)};
    int error = p2pkv_ucx_post(link, P2PKV_UCX_READ, &link->probe, &piece, 1);
    link->probe.waiting = error == 0;
    return error;
}

int p2pkv_ucx_route_probe(p2pkv_ucx_mover *mover, uintptr_t route_address, const uint8_t *worker,
                          uint64_t address, uint64_t length, uint64_t chunk, const uint8_t *packed,
                          const uint64_t *ends, uint64_t chunks) {
    p2pkv_route *route = (p2pkv_route *)route_address;
    p2pkv_ucx_link *link;
    pthread_mutex_lock(&mover->lock);
    int error = mover->frozen ? UCS_ERR_CANCELED
                              : p2pkv_ucx_link_open(mover->engine, route, worker, &link);
    if (error == 0) {
        __atomic_store_n(&route->mover, mover, __ATOMIC_RELEASE);
        route->link = link, route->move = p2pkv_ucx_move;
        error = p2pkv_ucx_link_attach(link, 0, address, length, chunk, packed, ends, chunks);
        error = error ? error : post_probe(mover, link);
        link->probe.status = error;
        /* Before UCX 1.14, a link whose probe could not be posted stays open, because closing an
         * endpoint that is not yet connected aborts the process. */
        unsigned version[3];
        p2pkv_ucx_library_version(mover->engine->ucx, version);
        if (error && version[1] >= 14)
            p2pkv_ucx_mover_drop(link, error);
    }
    route->status = error ? error : route->status;
    pthread_mutex_unlock(&mover->lock);
    return error;
}

int p2pkv_ucx_route_open(p2pkv_ucx_mover *mover, uintptr_t route_address, const uint8_t *worker) {
    p2pkv_route *route = (p2pkv_route *)route_address;
    p2pkv_ucx_link *link;
    int error = p2pkv_ucx_link_open(mover->engine, route, worker, &link);
    /* The route sets no bounds, since a job checks each piece against the region that it names. */
    if (error == 0)
        *route = (p2pkv_route){.up = 1, .arena_bytes = UINT64_MAX, .mover = mover, .link = link};
    return error;
}

static int state_of(const p2pkv_ucx_mover *mover, const p2pkv_route *route) {
    const p2pkv_ucx_link *link = route->link;
    if (mover->frozen)
        return P2PKV_UCX_ROUTE_FROZEN;
    if (link == NULL)
        return P2PKV_UCX_ROUTE_CLOSED;
    int is_proven = !link->probe.waiting && !link->probe.status;
    return is_proven ? P2PKV_UCX_ROUTE_PROVEN : P2PKV_UCX_ROUTE_PROBED;
}

int p2pkv_ucx_route_state(p2pkv_ucx_mover *mover, uintptr_t route_address, int raise) {
    p2pkv_route *route = (p2pkv_route *)route_address;
    pthread_mutex_lock(&mover->lock);
    int state = state_of(mover, route);
    if (raise && state == P2PKV_UCX_ROUTE_PROVEN)
        __atomic_store_n(&route->up, 1, __ATOMIC_RELEASE);
    pthread_mutex_unlock(&mover->lock);
    return state;
}

int p2pkv_ucx_route_close(p2pkv_ucx_mover *mover, uintptr_t route_address) {
    p2pkv_route *route = (p2pkv_route *)route_address;
    pthread_mutex_lock(&mover->lock);
    int state = state_of(mover, route), is_in_use = state == P2PKV_UCX_ROUTE_PROBED;
    if (state == P2PKV_UCX_ROUTE_PROVEN) {
        p2pkv_ucx_link *link = route->link;
        __atomic_store_n(&route->up, 0, __ATOMIC_RELEASE);
        is_in_use = link->batches != 0 && !mover->on_loop;
        if (!is_in_use)
            p2pkv_ucx_mover_drop(link, P2PKV_RDMA_DOWN);
    }
    pthread_mutex_unlock(&mover->lock);
    return is_in_use ? P2PKV_UCX_IN_USE : 0;
}
