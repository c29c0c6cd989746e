/* Runs the thread that copies queued values to the disk's buffers. tier.c decides which values. */

#include "clock.h"
#include "private.h"

/* A node that stops continues writing values to disk for at most this long. */
static const int64_t SHUTDOWN_NS = 10ll * SECOND;

static bool has_work(const struct tier *tier) {
    return tier->counts.taken < tier->counts.queued;
}

/* Writes some queued values to disk. If that makes no progress, it sleeps briefly before it blocks
 * on the condition variable. Under a steady stream of puts, new work arrives during the sleep, so
 * no put pays for waking this thread. */
static void write_chunk(Store *store) {
    if (p2pkv_tier_write(store, p2pkv_now_ns()))
        return;
    long pause = store->tier.counts.over_budget ? 10 * MILLISECOND : MILLISECOND / 2;
    p2pkv_unlock(store);
    nanosleep(&(struct timespec){0, pause}, NULL);
    p2pkv_lock(store);
    while (!has_work(&store->tier) && !store->tier.debt && store->tier.writing)
        pthread_cond_wait(&store->tier.wake, &store->lock);
}

static void *run(void *argument) {
    Store *store = argument;
    struct tier *tier = &store->tier;
    pthread_setname_np(pthread_self(), "p2pkv-tier");
    p2pkv_lock(store);
    while (tier->writing)
        write_chunk(store);
    tier->is_draining = false; /* What has not moved by now stays here. */
    tier_sweep(store, UINT64_MAX);
    int64_t end = p2pkv_now_ns() + SHUTDOWN_NS;
    uint32_t id = 0;
    do {
        while (!has_work(tier) && id < store->numbers.used)
            tier_readmit(store, id++);
        write_chunk(store);
    } while ((has_work(tier) || id < store->numbers.used) && !tier->counts.over_budget &&
             p2pkv_now_ns() < end);
    p2pkv_unlock(store);
    return NULL;
}

bool writer_start(Store *store) {
    pthread_cond_init(&store->tier.wake, NULL);
    return store->tier.writing = pthread_create(&store->tier.writer, NULL, run, store) == 0;
}

void writer_wake(Store *store) {
    if (store->tier.writing)
        pthread_cond_signal(&store->tier.wake);
}

void writer_stop(Store *store) {
    if (!store->tier.writing)
        return;
    p2pkv_lock(store);
    writer_wake(store);
    store->tier.writing = false;
    p2pkv_unlock(store);
    pthread_join(store->tier.writer, NULL);
    pthread_cond_destroy(&store->tier.wake);
}
