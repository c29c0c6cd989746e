/* Loaded before libc: the host has been suspended for an hour, during which CLOCK_MONOTONIC stood
 * still and CLOCK_BOOTTIME did not. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t id, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, id == CLOCK_BOOTTIME ? CLOCK_MONOTONIC : id, time);
    if (id == CLOCK_BOOTTIME)
        time->tv_sec += 3600;
    return result;
}
