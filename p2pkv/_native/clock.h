#ifndef P2PKV_CLOCK_H
#define P2PKV_CLOCK_H

/*
 * Reads the same clock as `p2pkv/clock.py`. Every time that is compared with a time from Python or
 * from another process uses it: timeouts, serving deadlines and expiry times. The clock keeps
 * running while the host is suspended.
 */

#include <stdint.h>
#include <time.h>

#ifdef CLOCK_BOOTTIME
#define P2PKV_CLOCK CLOCK_BOOTTIME
#else
#define P2PKV_CLOCK CLOCK_MONOTONIC
#endif

static inline int64_t p2pkv_now_ns(void) {
    struct timespec time;
    clock_gettime(P2PKV_CLOCK, &time);
    return time.tv_sec * 1000000000ll + time.tv_nsec;
}

#endif
