/* Gather and scatter over a stream socket. */
#include "native.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <sys/socket.h>
#include <sys/time.h>

#include "clock.h"

enum {
    MAX_IOV = 1024, /* the kernel's UIO_MAXIOV */
    /* What one system call moves at most. Meanwhile what comes from the other side is only put aside:
     * bytes, until their sender has to stop, or that there is room again. Where nobody waits in the
     * call for the rest, the parts are smaller still. */
    SENT_MAX = 1 << 20,
    RECEIVED_MAX = 256 << 10,
    RECEIVED_AT_ONCE_MAX = 64 << 10,
    SOME_BYTES = 1 << 20, /* see `p2pkv_recv_some` */
    SECOND_NS = 1000000000,
    TICK_NS = 50000000 /* so long a call waits where its limit is kept from call to call */
};

struct wait {
    int64_t deadline_ns, spin_ns;
    int64_t *limit_ns; /* see `p2pkv_let_receive`; NULL: nobody keeps it */
};

struct window;

struct direction {
    int64_t (*once)(int fd, struct window *window, int flags); /* bytes, or the negative of an error */
    uint64_t bytes_max;
    short events;
    int timeout_option;
};

/* What one system call is to move. */
struct window {
    struct msghdr message;
    uint64_t bytes;
    struct iovec iov[MAX_IOV];
};

/* The pieces from `at` on, up to so many bytes. A cursor rests on no piece without length, so there
 * is something to receive, and a result of 0 is the end of the stream. */
static void open_window(struct window *window, const struct p2pkv_pieces *pieces,
                        struct p2pkv_cursor at, uint64_t bytes_max) {
    size_t n = 0, skip = at.offset;
    window->bytes = 0;
    for (size_t i = at.index; i < pieces->count && n < MAX_IOV && window->bytes < bytes_max; i++) {
        struct iovec piece = pieces->iov[i];
        piece.iov_base = (char *)piece.iov_base + skip;
        piece.iov_len -= skip;
        skip = 0;
        if (piece.iov_len > bytes_max - window->bytes)
            piece.iov_len = bytes_max - window->bytes;
        window->bytes += piece.iov_len;
        window->iov[n++] = piece;
    }
    window->message = (struct msghdr){.msg_iov = window->iov, .msg_iovlen = n};
}

/* EWOULDBLOCK may differ from EAGAIN by the standard; not on Linux. */
static int64_t send_once(int fd, struct window *window, int flags) {
    ssize_t n = sendmsg(fd, &window->message, flags | MSG_NOSIGNAL);
    return n >= 0 ? n : -errno;
}

static int64_t recv_once(int fd, struct window *window, int flags) {
    ssize_t n = recvmsg(fd, &window->message, flags | MSG_WAITALL);
    if (n == 0)
        return -P2PKV_CLOSED;
    return n > 0 ? n : -errno;
}

static const struct direction SENDING = {send_once, SENT_MAX, POLLOUT, SO_SNDTIMEO};
static const struct direction RECEIVING = {recv_once, RECEIVED_MAX, POLLIN, SO_RCVTIMEO};

/* Polls until ready or until the spin is over; as poll(). It leaves the socket's lock alone, which
 * tries to receive would take from the arriving data, and the core to whoever else wants it. */
static int spin(int fd, short events, int64_t until_ns) {
    struct pollfd ready = {.fd = fd, .events = events};
    int n;
    while ((n = poll(&ready, 1, 0)) == 0 && p2pkv_now_ns() < until_ns)
        sched_yield();
    return n;
}

/* 0 when the socket may be ready, ETIMEDOUT, or the errno of poll. */
static int wait_ready(int fd, short events, struct wait wait) {
    int64_t now = p2pkv_now_ns(), rest = wait.deadline_ns - now;
    if (rest <= 0)
        return ETIMEDOUT;
    if (wait.spin_ns > 0) {
        if (spin(fd, events, now + (wait.spin_ns < rest ? wait.spin_ns : rest)) > 0)
            return 0;
        rest = wait.deadline_ns - p2pkv_now_ns();
        if (rest <= 0)
            return ETIMEDOUT;
    }
    struct pollfd ready = {.fd = fd, .events = events};
    struct timespec timeout = {.tv_sec = rest / SECOND_NS, .tv_nsec = rest % SECOND_NS};
    int n = ppoll(&ready, 1, &timeout, NULL);
    if (n < 0)
        return errno;
    return n > 0 ? 0 : ETIMEDOUT;
}

int p2pkv_wait(int fd, short events, int64_t deadline_ns, int64_t spin_ns) {
    return wait_ready(fd, events, (struct wait){deadline_ns, spin_ns, NULL});
}

int p2pkv_poll_readable(int fd, int64_t spin_ns) {
    return spin(fd, POLLIN, p2pkv_now_ns() + spin_ns) != 0;
}

int p2pkv_wait_readable(int fd, int64_t deadline_ns, int64_t spin_ns, int *slept) {
    struct wait wait = {deadline_ns, 0, NULL};
    int64_t now = p2pkv_now_ns(), rest = deadline_ns - now;
    *slept = spin_ns <= 0 || rest <= 0 ||
             spin(fd, POLLIN, now + (spin_ns < rest ? spin_ns : rest)) <= 0;
    return *slept ? wait_ready(fd, POLLIN, wait) : 0;
}

/* One such call is less than a try, a poll and a second try. */
static int set_limit(int fd, int timeout_option, int64_t limit_ns) {
    struct timeval limit = {.tv_sec = limit_ns / SECOND_NS, .tv_usec = limit_ns % SECOND_NS / 1000};
    if (limit_ns < 1000) /* a limit of 0 is none */
        return ETIMEDOUT;
    return setsockopt(fd, SOL_SOCKET, timeout_option, &limit, sizeof limit) < 0 ? errno : 0;
}

int p2pkv_let_receive(int fd, int64_t deadline_ns, int64_t spin_ns, int64_t *limit_ns) {
    int64_t now = p2pkv_now_ns(), rest = deadline_ns - now;
    if (rest <= 0)
        return ETIMEDOUT;
    if (spin_ns > 0 && spin(fd, POLLIN, now + (spin_ns < rest ? spin_ns : rest)) > 0)
        return 0;
    if (rest > TICK_NS)
        rest = TICK_NS;
    if (*limit_ns == TICK_NS && rest == TICK_NS)
        return EAGAIN;
    int error = set_limit(fd, SO_RCVTIMEO, rest);
    *limit_ns = error ? 0 : rest;
    return error ? error : EAGAIN;
}

/* Lets the next system call on a blocking socket wait until the deadline; 0, or an errno. */
static int let_wait(int fd, const struct direction *direction, struct wait wait) {
    if (wait.limit_ns != NULL) {
        int error = p2pkv_let_receive(fd, wait.deadline_ns, 0, wait.limit_ns);
        return error == EAGAIN ? 0 : error;
    }
    int64_t now = p2pkv_now_ns(), rest = wait.deadline_ns - now;
    int error = set_limit(fd, direction->timeout_option, rest);
    if (error == 0 && wait.spin_ns > 0)
        spin(fd, direction->events, now + (wait.spin_ns < rest ? wait.spin_ns : rest));
    return error;
}

static int is_blocking(int fd) {
    int flags = fcntl(fd, F_GETFL);
    return flags >= 0 && !(flags & O_NONBLOCK);
}

/* A transfer under way. */
struct job {
    const struct direction *direction;
    int fd;
    const struct p2pkv_pieces *pieces;
    struct p2pkv_cursor at;
    uint64_t done;
    struct wait wait;
};

static struct job job_from(const struct direction *direction, int fd,
                           const struct p2pkv_pieces *pieces, uint64_t start, struct wait wait) {
    struct job job = {direction, fd, pieces, {0, 0}, start, wait};
    p2pkv_advance(pieces, &job.at, start);
    return job;
}

/* One system call: 0, EAGAIN if it moved less than it was to, or another error. */
static int move(struct job *job, int flags) {
    struct window window;
    open_window(&window, job->pieces, job->at, job->direction->bytes_max);
    int64_t n = job->direction->once(job->fd, &window, flags);
    if (n < 0)
        return (int)-n;
    job->done += (uint64_t)n;
    p2pkv_advance(job->pieces, &job->at, (uint64_t)n);
    return (uint64_t)n < window.bytes ? EAGAIN : 0;
}

/* Waits after it has found nothing. */
static int move_polling(struct job *job) {
    int error = move(job, MSG_DONTWAIT);
    if (error == EAGAIN && job->done < job->pieces->bytes)
        error = wait_ready(job->fd, job->direction->events, job->wait);
    return error;
}

/* Waits in the call. It comes back early with something for a signal, whose handler is due, or for
 * an end that the next call will tell; with nothing at the deadline, or a tick of the kernel before. */
static int move_waiting(struct job *job) {
    uint64_t before = job->done;
    int error = let_wait(job->fd, job->direction, job->wait);
    if (error)
        return error == ETIMEDOUT ? move_polling(job) : error;
    error = move(job, 0);
    if (error == EAGAIN)
        error = job->done > before ? EINTR : wait_ready(job->fd, job->direction->events, job->wait);
    return error;
}

static p2pkv_transfer run(struct job job, int blocking) {
    int error = 0;
    while (job.done < job.pieces->bytes && !error)
        error = blocking ? move_waiting(&job) : move_polling(&job);
    return (p2pkv_transfer){job.done, error};
}

/* Most often everything fits: the first try waits for nothing, and asks for nothing before. */
p2pkv_transfer p2pkv_send_all(int fd, uintptr_t pieces, uint64_t start, int64_t deadline_ns,
                              int64_t spin_ns) {
    struct wait wait = {deadline_ns, spin_ns, NULL};
    struct job job = job_from(&SENDING, fd, (const void *)pieces, start, wait);
    int error = job.done < job.pieces->bytes ? move(&job, MSG_DONTWAIT) : 0;
    if (job.done == job.pieces->bytes || (error && error != EAGAIN))
        return (p2pkv_transfer){job.done, error == EAGAIN ? 0 : error};
    return run(job, is_blocking(fd));
}

p2pkv_transfer p2pkv_recv_all(int fd, uintptr_t pieces, uint64_t start, int64_t deadline_ns,
                              int64_t spin_ns) {
    struct wait wait = {deadline_ns, spin_ns, NULL};
    return run(job_from(&RECEIVING, fd, (const void *)pieces, start, wait), is_blocking(fd));
}

p2pkv_transfer p2pkv_recv_rest(int fd, const struct p2pkv_pieces *pieces, uint64_t start,
                               int64_t deadline_ns, int64_t *limit_ns) {
    struct wait wait = {deadline_ns, 0, limit_ns};
    return run(job_from(&RECEIVING, fd, pieces, start, wait), 1);
}

int64_t p2pkv_send_some(int fd, uintptr_t pieces, uint64_t start) {
    const struct p2pkv_pieces *all = (const void *)pieces;
    struct wait none = {0, 0, NULL};
    struct job job = job_from(&SENDING, fd, all, start, none);
    int error = start < all->bytes ? move(&job, MSG_DONTWAIT) : 0;
    return job.done > start || !error ? (int64_t)(job.done - start) : -(int64_t)error;
}

int64_t p2pkv_recv_some(int fd, uintptr_t pieces, uint64_t start) {
    const struct p2pkv_pieces *all = (const void *)pieces;
    struct window window;
    struct p2pkv_cursor at = {0, 0};
    uint64_t done = 0;
    p2pkv_advance(all, &at, start);
    while (start + done < all->bytes && done < SOME_BYTES) {
        open_window(&window, all, at, RECEIVED_AT_ONCE_MAX);
        int64_t n = recv_once(fd, &window, MSG_DONTWAIT);
        if (n < 0)
            return done ? (int64_t)done : n;
        done += (uint64_t)n;
        p2pkv_advance(all, &at, (uint64_t)n);
    }
    return (int64_t)done;
}

static uint64_t little_endian(const uint8_t *bytes, int n) {
    uint64_t value = 0;
    while (n-- > 0)
        value = value << 8 | bytes[n];
    return value;
}

/* Receives prefix and head up to the end of `control`. */
static int recv_control(int fd, const struct p2pkv_pieces *control, p2pkv_exchange *state,
                        struct wait wait, int blocking) {
    p2pkv_transfer got = run(job_from(&RECEIVING, fd, control, state->received, wait), blocking);
    state->received = got.bytes;
    return got.error;
}

/* The head came with the prefix: to try for it is less than to set a limit first. */
static int recv_head(int fd, const struct iovec *head, p2pkv_exchange *state, struct wait wait) {
    struct iovec iov[2] = {{state->prefix, P2PKV_PREFIX}, {head->iov_base, 0}};
    struct p2pkv_pieces control = {.count = 2, .bytes = P2PKV_PREFIX, .iov = iov};
    int error = recv_control(fd, &control, state, wait, is_blocking(fd));
    if (error)
        return error;
    state->head_length = (uint32_t)little_endian(state->prefix, 4);
    state->payload_length = little_endian(state->prefix + 4, 8);
    if (state->head_length > head->iov_len)
        return EMSGSIZE;
    iov[1].iov_len = state->head_length;
    control.bytes += state->head_length;
    return recv_control(fd, &control, state, wait, 0);
}

int p2pkv_call(int fd, uintptr_t request, uintptr_t head, p2pkv_exchange *state,
               int64_t deadline_ns, int64_t spin_ns) {
    const struct p2pkv_pieces *into = (const void *)head;
    struct wait wait = {deadline_ns, spin_ns, NULL};
    if (into->count != 1)
        return EINVAL;
    if (request) {
        p2pkv_transfer sent = p2pkv_send_all(fd, request, state->sent, deadline_ns, 0);
        state->sent = sent.bytes;
        if (sent.error)
            return sent.error;
    }
    return recv_head(fd, into->iov, state, wait);
}
