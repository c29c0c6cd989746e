/*
 * A library for LD_PRELOAD that delays threads where they wake each other, so that a test which
 * relies on the usual order of two threads fails often instead of rarely. `scripts/jitter` loads it.
 *
 * A thread alternates between fast and slow periods. A single delay would not do, since some tests
 * fail only if the same thread loses many races in a row.
 *
 * If P2PKV_JITTER_PROMPT is set, main threads instead pause after each message that they send. The
 * answer is then there when they look for it, as on a machine with many fast cores.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum {
    PERIOD_US = 150000,
    /* One of this many periods is slow. */
    SLOW_ONE_IN = 3,
    /* The delays of a slow period are this long, doubled up to DOUBLINGS times. The longest exceed
     * Python's switch interval, so that the thread loses the GIL too. */
    DELAY_US = 125,
    DOUBLINGS = 7,
    /* One of this many periods begins with a stall, as on a host that is overloaded. */
    STALL_ONE_IN = 60,
    STALL_US = 300000,
    ANSWER_US = 600
};

static int prompt;
static __thread uint64_t period_end_us, delay_us;

__attribute__((constructor)) static void start(void) { prompt = !!getenv("P2PKV_JITTER_PROMPT"); }

static void sleep_us(uint64_t us) { nanosleep(&(struct timespec){.tv_nsec = us * 1000}, NULL); }

static void delay(void) {
    if (prompt)
        return;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    uint64_t now_us = now.tv_sec * 1000000ull + now.tv_nsec / 1000;
    /* A seed could not repeat a schedule, so the clock serves as the source of chance. */
    uint64_t chance = now.tv_nsec * 0x9e3779b97f4a7c15ull >> 16;
    if (now_us >= period_end_us) {
        period_end_us = now_us + PERIOD_US;
        delay_us = chance % SLOW_ONE_IN ? 0 : DELAY_US << (chance >> 16) % (DOUBLINGS + 1);
        if ((chance >> 32) % STALL_ONE_IN == 0)
            sleep_us(STALL_US);
    }
    if (delay_us)
        sleep_us(delay_us);
}

static void delay_sender(void) {
    if (prompt && gettid() == getpid())
        sleep_us(ANSWER_US);
    delay();
}

#define WRAP(then, type, name, parameters, arguments)                                              \
    type name parameters {                                                                         \
        static type(*real) parameters;                                                             \
        if (!real)                                                                                 \
            real = dlsym(RTLD_NEXT, #name);                                                        \
        type result = real arguments;                                                              \
        int error = errno;                                                                         \
        then();                                                                                    \
        errno = error;                                                                             \
        return result;                                                                             \
    }

/* A delay after one of these calls lets the thread that it wakes go first. */
WRAP(delay_sender, ssize_t, send, (int fd, const void *p, size_t n, int flags), (fd, p, n, flags))
WRAP(delay_sender, ssize_t, sendmsg, (int fd, const struct msghdr *m, int flags), (fd, m, flags))
WRAP(delay_sender, ssize_t, write, (int fd, const void *p, size_t n), (fd, p, n))
WRAP(delay_sender, ssize_t, writev, (int fd, const struct iovec *parts, int n), (fd, parts, n))
WRAP(delay, int, sem_post, (sem_t *lock), (lock))

/* A delay after one of these makes a thread wake late. */
WRAP(delay, int, poll, (struct pollfd *fds, nfds_t n, int ms), (fds, n, ms))
WRAP(delay, int, epoll_wait, (int fd, struct epoll_event *e, int n, int ms), (fd, e, n, ms))
WRAP(delay, int, sem_wait, (sem_t *lock), (lock))
WRAP(delay, int, sem_clockwait, (sem_t *lock, clockid_t clock, const struct timespec *end),
     (lock, clock, end))
