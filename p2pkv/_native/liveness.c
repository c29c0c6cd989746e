/* Lets the readers of an index check, without a system call, that its node is alive. The node holds
 * a robust mutex in the index, whose lock word the kernel changes when the node dies. */

#include <errno.h>
#include <limits.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "clock.h"
#include "index.h"
#include "native.h"

_Static_assert(sizeof(pthread_mutex_t) <= 64, "a mutex must fit into the header");

/* The keeper is a thread that holds the index's mutex until the index is withdrawn. A dedicated
 * thread is needed because a mutex belongs to the thread that locked it, and the thread that
 * publishes the index need not be the one that withdraws it. */
struct keeper {
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t changed;
    struct p2pkv_index *index;
    int holds, ends, error;
};

static int hold_mutex(struct p2pkv_index *index) {
    pthread_mutexattr_t attributes;
    pthread_mutex_t *mutex = (void *)index->mutex;
    int error = pthread_mutexattr_init(&attributes);
    if (error)
        return error;
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
    error = pthread_mutex_init(mutex, &attributes);
    pthread_mutexattr_destroy(&attributes);
    if (error)
        return error;
    uint32_t before[16], after[16];
    memcpy(before, index->mutex, sizeof(before));
    if ((error = pthread_mutex_lock(mutex)))
        return error;
    memcpy(after, index->mutex, sizeof(after));
    for (uint32_t i = 0; i < 16; i++)
        /* In every libc, a mutex's lock word is the first word that locking changes. */
        if (before[i] == 0 && after[i] != 0) {
            atomic_store(&index->alive_at, (uint32_t)offsetof(struct p2pkv_index, mutex) + 4 * i);
            atomic_store(&index->alive_value, after[i]);
            return 0;
        }
    pthread_mutex_unlock(mutex);
    return ENOTSUP;
}

static void *keep(void *argument) {
    struct keeper *keeper = argument;
    int error = hold_mutex(keeper->index);
    pthread_mutex_lock(&keeper->lock);
    keeper->error = error;
    keeper->holds = 1;
    pthread_cond_broadcast(&keeper->changed);
    while (!keeper->ends)
        pthread_cond_wait(&keeper->changed, &keeper->lock);
    pthread_mutex_unlock(&keeper->lock);
    if (!error) {
        atomic_store(&keeper->index->alive_value, 0);
        pthread_mutex_unlock((void *)keeper->index->mutex);
    }
    return NULL;
}

static int start_keeper(struct keeper *keeper) {
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, PTHREAD_STACK_MIN + (64 << 10));
    int error = p2pkv_thread(&keeper->thread, &attributes, keep, keeper);
    pthread_attr_destroy(&attributes);
    if (error)
        return error;
    pthread_mutex_lock(&keeper->lock);
    while (!keeper->holds)
        pthread_cond_wait(&keeper->changed, &keeper->lock);
    error = keeper->error;
    pthread_mutex_unlock(&keeper->lock);
    return error;
}

void p2pkv_index_withdraw(uintptr_t opaque) {
    struct keeper *keeper = (void *)opaque;
    pthread_mutex_lock(&keeper->lock);
    keeper->ends = 1;
    pthread_cond_broadcast(&keeper->changed);
    pthread_mutex_unlock(&keeper->lock);
    pthread_join(keeper->thread, NULL);
    pthread_cond_destroy(&keeper->changed);
    pthread_mutex_destroy(&keeper->lock);
    free(keeper);
}

uintptr_t p2pkv_index_publish(uintptr_t memory) {
    struct keeper *keeper = calloc(1, sizeof(*keeper));
    if (keeper == NULL)
        return 0;
    pthread_mutex_init(&keeper->lock, NULL);
    pthread_cond_init(&keeper->changed, NULL);
    keeper->index = (void *)memory;
    int error = start_keeper(keeper);
    if (!error)
        return (uintptr_t)keeper;
    if (keeper->holds)
        p2pkv_index_withdraw((uintptr_t)keeper);
    else
        free(keeper);
    errno = error;
    return 0;
}

static int alive(const struct p2pkv_index *index) {
    uint32_t at = atomic_load_explicit(&index->alive_at, memory_order_acquire);
    uint32_t value = atomic_load_explicit(&index->alive_value, memory_order_acquire);
    if (value == 0 || at > sizeof(*index) - 4)
        return 0;
    const _Atomic uint32_t *word = (const void *)((uintptr_t)index + (at & ~3u));
    return atomic_load_explicit(word, memory_order_acquire) == value;
}

int p2pkv_index_alive(uintptr_t memory) {
    return alive((const void *)memory);
}

uint64_t p2pkv_index_now(const struct p2pkv_index *index, int64_t ahead_ns) {
    atomic_thread_fence(memory_order_acquire);
    uint64_t now = (uint64_t)p2pkv_now_ns() + (uint64_t)ahead_ns;
    return alive(index) ? now : UINT64_MAX;
}
