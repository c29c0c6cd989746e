/*
 * The C sources without Python, for the sanitizers and their leak detection. Every check that fails
 * names its line; the exit status tells.
 */
#include "index.h"
#include "native.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

static int failures;

#define CHECK(condition)                                                       \
    do {                                                                       \
        if (!(condition)) {                                                    \
            fprintf(stderr, "%s:%d: not so: %s\n", __FILE__, __LINE__, #condition); \
            failures++;                                                        \
        }                                                                      \
    } while (0)

enum { SECOND = 1000000000, NEVER_STREAMING = 1 << 30 };

static int64_t in_ns(int64_t ns) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (int64_t)t.tv_sec * SECOND + t.tv_nsec + ns;
}

static uintptr_t at(const struct p2pkv_pieces *pieces) {
    return (uintptr_t)pieces;
}

/* `bytes` of memory cut into `count` pieces of random lengths, none included, each its own
 * allocation, so that a step over its end is seen. */
static struct p2pkv_pieces *cut(size_t count, size_t bytes, int fill) {
    struct p2pkv_pieces *pieces = malloc(sizeof *pieces + count * sizeof(struct iovec));
    struct iovec *iov = (struct iovec *)(void *)(pieces + 1);
    size_t left = bytes;
    for (size_t i = 0; i < count; i++) {
        size_t n = i + 1 == count ? left : (size_t)rand() % (2 * bytes / count + 1);
        n = n < left ? n : left;
        iov[i] = (struct iovec){malloc(n), n};
        for (size_t k = 0; k < n; k++)
            ((uint8_t *)iov[i].iov_base)[k] = fill ? (uint8_t)rand() : 0;
        left -= n;
    }
    *pieces = (struct p2pkv_pieces){.count = count, .bytes = bytes, .owner = NULL, .iov = iov};
    return pieces;
}

static void drop(struct p2pkv_pieces *pieces) {
    for (size_t i = 0; i < pieces->count; i++)
        free(pieces->iov[i].iov_base);
    free(pieces);
}

static uint8_t *joined(const struct p2pkv_pieces *pieces) {
    uint8_t *all = malloc(pieces->bytes + 1), *to = all;
    for (size_t i = 0; i < pieces->count; i++) {
        memcpy(to, pieces->iov[i].iov_base, pieces->iov[i].iov_len);
        to += pieces->iov[i].iov_len;
    }
    return all;
}

static int same(const struct p2pkv_pieces *a, const struct p2pkv_pieces *b) {
    uint8_t *x = joined(a), *y = joined(b);
    int equal = a->bytes == b->bytes && memcmp(x, y, a->bytes) == 0;
    free(x);
    free(y);
    return equal;
}

static void copies(void) {
    static const size_t sizes[] = {0, 1, 63, 64, 4096, 100003, 9 << 20};
    for (size_t i = 0; i < sizeof sizes / sizeof *sizes; i++)
        for (int threads = 1; threads <= 3; threads++)
            for (int streaming = 0; streaming < 2; streaming++) {
                struct p2pkv_pieces *from = cut(1 + (size_t)rand() % 50, sizes[i], 1);
                struct p2pkv_pieces *to = cut(1 + (size_t)rand() % 50, sizes[i], 0);
                uint64_t least = streaming ? 0 : NEVER_STREAMING;
                CHECK(p2pkv_copy(at(to), at(from), threads, least) == 0);
                CHECK(same(to, from));
                drop(from);
                drop(to);
            }
}

static void refused_copies(void) {
    struct iovec null = {NULL, 8};
    struct p2pkv_pieces nowhere = {.count = 1, .bytes = 8, .iov = &null};
    struct p2pkv_pieces *eight = cut(2, 8, 1), *nine = cut(2, 9, 1), *before = cut(1, 8, 0);
    CHECK(p2pkv_copy(at(before), at(eight), 1, NEVER_STREAMING) == 0);
    CHECK(p2pkv_copy(at(eight), at(nine), 1, NEVER_STREAMING) == EINVAL);
    CHECK(p2pkv_copy(at(eight), at(&nowhere), 1, NEVER_STREAMING) == EFAULT);
    CHECK(p2pkv_copy(at(&nowhere), at(eight), 1, NEVER_STREAMING) == EFAULT);
    CHECK(same(before, eight));
    drop(eight);
    drop(nine);
    drop(before);
}

static void pair(int fds[2], int non_blocking) {
    int small = 4096;
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, fds) == 0);
    for (int i = 0; i < 2; i++) {
        setsockopt(fds[i], SOL_SOCKET, SO_SNDBUF, &small, sizeof small);
        setsockopt(fds[i], SOL_SOCKET, SO_RCVBUF, &small, sizeof small);
        if (non_blocking)
            fcntl(fds[i], F_SETFL, fcntl(fds[i], F_GETFL) | O_NONBLOCK);
    }
}

struct sending {
    int fd;
    const struct p2pkv_pieces *pieces;
};

static void *send_everything(void *argument) {
    struct sending *sending = argument;
    p2pkv_transfer sent = {0, EINTR};
    while (sent.error == EINTR)
        sent = p2pkv_send_all(sending->fd, NULL, at(sending->pieces), sent.bytes,
                              in_ns(20 * (int64_t)SECOND), 0);
    CHECK(sent.error == 0);
    CHECK(sent.bytes == sending->pieces->bytes);
    return NULL;
}

static p2pkv_transfer receive(int fd, const struct p2pkv_pieces *into, int64_t ns,
                              int64_t spin_ns) {
    p2pkv_transfer got = {0, EINTR};
    int64_t deadline = in_ns(ns);
    while (got.error == EINTR)
        got = p2pkv_recv_all(fd, NULL, at(into), got.bytes, deadline, spin_ns);
    return got;
}

static void transfers(void) {
    for (int mode = 0; mode < 4; mode++) {
        int fds[2];
        pthread_t thread;
        pair(fds, mode & 1);
        struct p2pkv_pieces *from = cut(3000, 1 << 18, 1), *to = cut(2000, 1 << 18, 0);
        struct sending sending = {fds[0], from};
        CHECK(pthread_create(&thread, NULL, send_everything, &sending) == 0);
        p2pkv_transfer got = receive(fds[1], to, 20 * (int64_t)SECOND, mode & 2 ? 20000 : 0);
        pthread_join(thread, NULL);
        CHECK(got.error == 0);
        CHECK(got.bytes == to->bytes);
        CHECK(same(to, from));
        drop(from);
        drop(to);
        close(fds[0]);
        close(fds[1]);
    }
}

static void deadlines(void) {
    for (int mode = 0; mode < 2; mode++) {
        int fds[2];
        pair(fds, mode);
        struct p2pkv_pieces *much = cut(5, 1 << 20, 1), *some = cut(3, 100, 0);
        p2pkv_transfer sent = {0, EINTR};
        while (sent.error == EINTR)
            sent = p2pkv_send_all(fds[0], NULL, at(much), sent.bytes, in_ns(SECOND / 50), 0);
        CHECK(sent.error == ETIMEDOUT);
        CHECK(sent.bytes > 0 && sent.bytes < much->bytes);
        p2pkv_transfer got = receive(fds[0], some, SECOND / 50, 1000);
        CHECK(got.error == ETIMEDOUT);
        CHECK(got.bytes == 0);
        got = receive(fds[1], some, -1, 0);
        CHECK(got.error == 0); /* what is there needs no time */
        drop(much);
        drop(some);
        close(fds[0]);
        close(fds[1]);
    }
}

static void ends(void) {
    int fds[2];
    pair(fds, 0);
    struct p2pkv_pieces *into = cut(3, 100, 0), *out = cut(1, 7, 1), *none = cut(4, 0, 0);
    CHECK(write(fds[0], "1234567", 7) == 7);
    close(fds[0]);
    p2pkv_transfer got = receive(fds[1], into, SECOND, 0);
    CHECK(got.error == P2PKV_CLOSED);
    CHECK(got.bytes == 7);
    CHECK(p2pkv_recv_some(fds[1], NULL, at(into), 0) == -P2PKV_CLOSED);
    CHECK(p2pkv_send_some(fds[1], NULL, at(out), 0) == -EPIPE);
    CHECK(p2pkv_recv_some(fds[1], NULL, at(none), 0) == 0);
    CHECK(receive(fds[1], none, SECOND, 0).error == 0);
    close(fds[1]);
    CHECK(receive(-1, into, SECOND, 0).error == EBADF);
    drop(into);
    drop(out);
    drop(none);
}

/* All lengths around the steps of the algorithm, cut at random: with and without vectors, alone and
 * while copying, the result is that of the bytes in one piece. */
static void checksums(void) {
    for (size_t size = 0; size < 2200; size += size < 300 ? 1 : 37) {
        struct p2pkv_pieces *whole = cut(1, size, 1), *parts = cut(7, size, 0);
        struct p2pkv_pieces *again = cut(4, size, 0);
        uint64_t length = size, wanted = 0, sum = 0;
        CHECK(p2pkv_checksums(at(whole), &length, 1, &wanted, 1) == 0);
        CHECK(p2pkv_copy_checksums(at(parts), at(whole), &length, 1, &sum, NEVER_STREAMING) == 0);
        CHECK(sum == wanted);
        CHECK(p2pkv_checksums(at(parts), &length, 1, &sum, 0) == 0);
        CHECK(sum == wanted);
        CHECK(p2pkv_copy_checksums(at(again), at(parts), &length, 1, &sum, 0) == 0);
        CHECK(sum == wanted);
        length++;
        CHECK(p2pkv_checksums(at(whole), &length, 1, &sum, 0) == EINVAL);
        drop(whole);
        drop(parts);
        drop(again);
    }
}

/* Two values from one memory to another, and the ways in which that can go wrong. */
static void pulls(void) {
    enum { BYTES = 64 << 10, SIZE = 20000, FIRST = 64, SECOND = 32768 };
    uint8_t *from = aligned_alloc(64, BYTES), *to = aligned_alloc(64, BYTES);
    for (int i = 0; i < BYTES; i++)
        from[i] = (uint8_t)rand();
    p2pkv_pulled values[] = {{FIRST, SECOND, SIZE, 7}, {SECOND, FIRST, SIZE, 8}};
    for (int i = 0; i < 2; i++) {
        struct p2pkv_value_header header = {.magic = P2PKV_VALUE_MAGIC, .size = SIZE,
                                            .version = values[i].version,
                                            .state = P2PKV_VALUE_COMMITTED};
        memcpy(from + values[i].from - sizeof header, &header, sizeof header);
    }
    for (int streaming = 0; streaming < 2; streaming++) {
        uint64_t least = streaming ? 0 : NEVER_STREAMING;
        memset(to, 0, BYTES);
        CHECK(p2pkv_pull((uintptr_t)from, BYTES, (uintptr_t)to, BYTES, values, 2, 2, least) == 0);
        CHECK(memcmp(to + FIRST, from + SECOND, SIZE) == 0);
        CHECK(memcmp(to + SECOND, from + FIRST, SIZE) == 0);
    }
    values[1].version = 9;
    CHECK(p2pkv_pull((uintptr_t)from, BYTES, (uintptr_t)to, BYTES, values, 2, 1, 0) == ESTALE);
    CHECK(p2pkv_pull((uintptr_t)from, SECOND, (uintptr_t)to, BYTES, values, 2, 1, 0) == EINVAL);
    CHECK(p2pkv_pull((uintptr_t)from, BYTES, (uintptr_t)to, SECOND, values, 2, 1, 0) == EINVAL);
    values[0].from = UINT64_MAX;
    CHECK(p2pkv_pull((uintptr_t)from, BYTES, (uintptr_t)to, BYTES, values, 2, 1, 0) == EINVAL);
    free(from);
    free(to);
}

int main(void) {
    srand(1);
    copies();
    refused_copies();
    pulls();
    checksums();
    transfers();
    deadlines();
    ends();
    return failures ? EXIT_FAILURE : EXIT_SUCCESS;
}
