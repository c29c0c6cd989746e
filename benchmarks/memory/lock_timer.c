/* Preloaded into a node by large_puts.py. Records the longest hold of the store's lock, in
 * nanoseconds of the holder's CPU time, in the first 8 bytes of the file $LOCK_TIMER_FILE. The lock
 * is recognized as the first mutex that libp2pkv passes to pthread_mutex_trylock. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>

typedef int (*Call)(pthread_mutex_t *);

static pthread_mutex_t *_Atomic timed;
static uint64_t *longest, began;

static uint64_t cpu_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000ull + now.tv_nsec;
}

static Call original(Call *cached, const char *name) {
    return *cached ? *cached : (*cached = (Call)dlsym(RTLD_NEXT, name));
}

static int acquired(pthread_mutex_t *mutex, int error) {
    if (mutex == timed && !error)
        began = cpu_ns();
    return error;
}

int pthread_mutex_trylock(pthread_mutex_t *mutex) {
    static Call call;
    Dl_info caller;
    if (!timed && dladdr(__builtin_return_address(0), &caller) &&
        strstr(caller.dli_fname, "libp2pkv")) {
        int file = open(getenv("LOCK_TIMER_FILE"), O_RDWR);
        longest = mmap(NULL, sizeof *longest, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        timed = mutex;
    }
    return acquired(mutex, original(&call, __func__)(mutex));
}

int pthread_mutex_lock(pthread_mutex_t *mutex) {
    static Call call;
    return acquired(mutex, original(&call, __func__)(mutex));
}

int pthread_mutex_unlock(pthread_mutex_t *mutex) {
    static Call call;
    uint64_t held = mutex == timed ? cpu_ns() - began : 0;
    if (held && held > *longest)
        *longest = held;
    return original(&call, __func__)(mutex);
}
