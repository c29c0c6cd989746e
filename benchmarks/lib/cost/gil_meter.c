/* Measures the CPU time for which each thread holds CPython's GIL. It is loaded by LD_PRELOAD.
 *
 * CPython signals one condition variable when it takes the GIL, and another when it drops it. It
 * does both under the GIL's mutex, and the other functions here are called with the GIL held, so
 * the table needs no lock.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <time.h>

#define THREADS_MAX 1024

struct thread {
    long held_ns, takes, taken_at_ns;
};

static struct thread threads[THREADS_MAX];
static int thread_count;
static __thread struct thread *own;
static __thread pthread_cond_t *last_signalled;
static pthread_cond_t *on_take, *on_drop;

static long cpu_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000L + now.tv_nsec;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    static int (*real)(pthread_cond_t *);
    if (!real) real = dlsym(RTLD_NEXT, "pthread_cond_signal");
    last_signalled = condition;
    if (condition == on_take) {
        /* Only one thread holds the GIL at a time, so further threads can share the last entry. */
        if (!own) own = &threads[thread_count < THREADS_MAX ? thread_count++ : THREADS_MAX - 1];
        own->takes++;
        own->taken_at_ns = cpu_ns();
    } else if (condition == on_drop && own) {
        own->held_ns += cpu_ns() - own->taken_at_ns;
    }
    return real(condition);
}

/* The two variables have no symbols. Call these right after dropping and after taking the GIL. */
void gil_meter_after_drop(void) { on_drop = last_signalled; }
void gil_meter_after_take(void) { on_take = last_signalled; }

/* The functions below need this to return 1. */
long gil_meter_works(void) { return own && on_drop && on_drop != on_take; }

long gil_meter_held_ns(void) { return own->held_ns + cpu_ns() - own->taken_at_ns; }
long gil_meter_takes(void) { return own->takes; }

long gil_meter_others_held_ns(void) {
    long sum = 0;
    for (int i = 0; i < thread_count; i++) sum += threads[i].held_ns;
    return sum - own->held_ns;
}

long gil_meter_others_takes(void) {
    long sum = 0;
    for (int i = 0; i < thread_count; i++) sum += threads[i].takes;
    return sum - own->takes;
}
