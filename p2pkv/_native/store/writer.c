/* The thread that copies admitted values to the disk's buffers. tier.c decides which. */

#include "clock.h"
#include "private.h"

static const int64_t FAREWELL_NS = 10ll * SECOND; /* so long it goes on writing as the node stops */

static bool has_moves(const struct tier *tier) {
    return tier->counts.moves_taken < tier->counts.moves_queued;
}

static bool has_work(const struct tier *tier) {
    return tier->counts.taken < tier->counts.queued || has_moves(tier);
}

/* Pauses when it does not get on. So in a stream of puts, none has to wake it. */
static void take_turn(Store *store) {
    if (p2pkv_tier_write(store, p2pkv_now_ns()))
        return;
    long pause = store->tier.counts.over_budget ? 10 * MILLISECOND : MILLISECOND / 2;
    p2pkv_unlock(store);
    nanosleep(&(struct timespec){0, pause}, NULL);
    p2pkv_lock(store);
    while (!has_work(&store->tier) && store->tier.writing)
        pthread_cond_wait(&store->tier.wake, &store->lock);
}

static void *run(void *argument) {
    Store *store = argument;
    struct tier *tier = &store->tier;
    pthread_setname_np(pthread_self(), "p2pkv-tier");
    p2pkv_lock(store);
    while (tier->writing)
        take_turn(store);
    tier_sweep(store, UINT64_MAX);
    int64_t end = p2pkv_now_ns() + FAREWELL_NS;
    uint32_t id = 0;
    do {
        while (!has_work(tier) && id < store->numbers.used)
            tier_readmit(store, id++);
        take_turn(store);
    } while ((has_work(tier) || id < store->numbers.used) &&
             (!tier->counts.over_budget || has_moves(tier)) && p2pkv_now_ns() < end);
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
