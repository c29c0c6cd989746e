/* Opens, polls and closes an engine, which is one UCX worker with its links. */
#include "ucx.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "clock.h"

enum { POLLS_PER_CLOCK = 16 };

static ucs_status_t open_worker(p2pkv_ucx_engine *engine, char *why, size_t why_size) {
    const p2pkv_ucx_library *ucx = engine->ucx;
    ucp_worker_params_t params = {
        .field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE,
        .thread_mode = UCS_THREAD_MODE_SERIALIZED,
    };
    ucs_status_t status = ucx->ucp_worker_create(engine->context->ucp, &params, &engine->worker);
    if (status != UCS_OK) {
        snprintf(why, why_size, "ucp_worker_create: %s", ucx->ucs_status_string(status));
        return status;
    }
    status = ucx->ucp_worker_get_efd(engine->worker, &engine->event_fd);
    if (status != UCS_OK) {
        snprintf(why, why_size, "no event descriptor: %s", ucx->ucs_status_string(status));
        ucx->ucp_worker_destroy(engine->worker);
    }
    return status;
}

p2pkv_ucx_engine *p2pkv_ucx_engine_open(p2pkv_ucx_context *context, char *why, size_t why_size) {
    p2pkv_ucx_engine *engine = calloc(1, sizeof *engine);
    if (engine == NULL) {
        snprintf(why, why_size, "out of memory");
        return NULL;
    }
    engine->ucx = context->ucx, engine->context = context;
    engine->request_max = UINT64_MAX;
    ring_init(&engine->links), ring_init(&engine->gone);
    ring_init(&engine->active), ring_init(&engine->done);
    if (open_worker(engine, why, why_size) != UCS_OK) {
        free(engine);
        return NULL;
    }
    return engine;
}

int p2pkv_ucx_engine_event_fd(const p2pkv_ucx_engine *engine) {
    return engine->event_fd;
}

int p2pkv_ucx_engine_address(p2pkv_ucx_engine *engine, uint8_t *out, size_t size, size_t *length) {
    const p2pkv_ucx_library *ucx = engine->ucx;
    ucp_address_t *address;
    ucs_status_t status = ucx->ucp_worker_get_address(engine->worker, &address, length);
    if (status != UCS_OK)
        return status;
    int fits = *length <= size;
    if (fits)
        memcpy(out, address, *length);
    ucx->ucp_worker_release_address(engine->worker, address);
    return fits ? 0 : P2PKV_UCX_SMALL;
}

void p2pkv_ucx_engine_counts(p2pkv_ucx_engine *engine, p2pkv_ucx_counts *out) {
    pthread_mutex_lock(&engine->context->lock);
    out->regions = engine->context->region_count;
    pthread_mutex_unlock(&engine->context->lock);
    out->links = engine->link_count;
    out->batches = engine->active_count;
}

/* -- Progress */

/* Polls the worker. Returns 0 when no work is left and the event descriptor is armed, 1 when
 * `budget_ns` have passed, or a negative status after an error. */
static int poll_and_arm(p2pkv_ucx_engine *engine, int64_t spin_ns, int64_t budget_ns) {
    const p2pkv_ucx_library *ucx = engine->ucx;
    int64_t start = p2pkv_now_ns();
    for (unsigned polls = 0;;) {
        while (ucx->ucp_worker_progress(engine->worker) != 0)
            if (++polls % POLLS_PER_CLOCK == 0 && p2pkv_now_ns() - start > budget_ns)
                return 1;
        int64_t spent = p2pkv_now_ns() - start;
        if (spent < spin_ns && engine->active_count > 0 && ring_empty(&engine->done))
            continue;
        ucs_status_t status = ucx->ucp_worker_arm(engine->worker);
        if (status != UCS_ERR_BUSY)
            return status;
        if (spent > budget_ns)
            return 1;
    }
}

static int collect_batches(p2pkv_ucx_engine *engine, p2pkv_ucx_event *events, int size) {
    int n = 0;
    for (EACH(at, after, &engine->done)) {
        if (n == size)
            break;
        struct batch *batch = ENTRY(at, struct batch);
        events[n++] = (p2pkv_ucx_event){batch->id, P2PKV_UCX_BATCH_DONE, batch->status};
        ring_remove(at);
        free(batch);
    }
    return n;
}

static int collect_lost(p2pkv_ucx_engine *engine, p2pkv_ucx_event *events, int size) {
    int n = 0;
    for (EACH(at, after, &engine->links)) {
        if (n == size || engine->lost_count == 0)
            break;
        p2pkv_ucx_link *link = ENTRY(at, p2pkv_ucx_link);
        if (link->lost == 0 || link->told)
            continue;
        events[n++] = (p2pkv_ucx_event){link->id, P2PKV_UCX_LINK_LOST, link->lost};
        link->told = 1;
        engine->lost_count--;
    }
    return n;
}

static int collect_gone(p2pkv_ucx_engine *engine, p2pkv_ucx_event *events, int size) {
    int n = 0;
    for (EACH(at, after, &engine->gone)) {
        if (n == size)
            break;
        p2pkv_ucx_link *link = ENTRY(at, p2pkv_ucx_link);
        events[n++] = (p2pkv_ucx_event){link->id, P2PKV_UCX_LINK_GONE, 0};
        ring_remove(at);
        free(link);
    }
    return n;
}

/* Writes pending events to `events`, and returns their number. The loss of a link is reported
 * before the failures of its batches, because it carries the reason. */
static int collect(p2pkv_ucx_engine *engine, p2pkv_ucx_event *events, int size) {
    int n = collect_lost(engine, events, size);
    n += collect_batches(engine, events + n, size - n);
    return n + collect_gone(engine, events + n, size - n);
}

int p2pkv_ucx_progress(p2pkv_ucx_engine *engine, int64_t spin_ns, int64_t budget_ns,
                       p2pkv_ucx_event *events, int size, int *more, int *status) {
    int outcome = poll_and_arm(engine, spin_ns, budget_ns);
    *status = outcome < 0 ? outcome : 0;
    int n = collect(engine, events, size);
    *more = outcome == 1 || n == size;
    return n;
}

/* -- Shutdown */

static void free_events(p2pkv_ucx_engine *engine) {
    p2pkv_ucx_event events[64];
    while (collect(engine, events, 64) > 0)
        continue;
}

static void drain(p2pkv_ucx_engine *engine, int64_t deadline_ns) {
    const struct timespec pause = {.tv_nsec = 50000};
    for (EACH(at, after, &engine->links))
        p2pkv_ucx_link_close(ENTRY(at, p2pkv_ucx_link));
    for (;;) {
        while (engine->ucx->ucp_worker_progress(engine->worker) != 0)
            continue;
        if (ring_empty(&engine->links) || p2pkv_now_ns() >= deadline_ns)
            return;
        nanosleep(&pause, NULL);
    }
}

/* Destroys the worker, frees the links and batches that UCX did not finish, and returns the number
 * of those batches. Remote keys are freed before the worker. Batches are freed after it, because it
 * may still run their callbacks. */
static uint64_t destroy(p2pkv_ucx_engine *engine) {
    uint64_t unfinished = engine->active_count;
    for (EACH(at, after, &engine->links))
        p2pkv_ucx_link_drop_remotes(ENTRY(at, p2pkv_ucx_link));
    engine->ucx->ucp_worker_destroy(engine->worker);
    for (EACH(at, after, &engine->active)) {
        struct batch *batch = ENTRY(at, struct batch);
        for (size_t i = 0; i < batch->count; i++)
            __atomic_fetch_sub(&batch->place[i].region->pieces, 1, __ATOMIC_RELEASE);
        free(batch);
    }
    for (EACH(at, after, &engine->links))
        free(ENTRY(at, p2pkv_ucx_link));
    free_events(engine);
    return unfinished;
}

uint64_t p2pkv_ucx_engine_close(p2pkv_ucx_engine *engine, int64_t deadline_ns) {
    drain(engine, deadline_ns);
    free_events(engine);
    uint64_t unfinished = destroy(engine);
    free(engine);
    return unfinished;
}
