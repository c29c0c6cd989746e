/* Non-blocking socket I/O for data connections. */

#include <errno.h>
#include <linux/sockios.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include "private.h"

enum {
    /* One system call sends or receives at most this many buffers. */
    PIECES = 1024,
    /* A thread turns to its other connections after moving about this many bytes on one. */
    SLICE_BYTES = 1 << 20,
    /* After this long without progress, the stall check also queries the size of the socket's send
     * queue, to see whether the peer is still receiving. */
    LOOK_NS = 1000000000
};

/* A new connection must deliver its whole preface (the handshake that identifies its session)
 * within this time. Receiving part of the preface does not extend the deadline. */
static const uint64_t ADMIT_NS = 5000000000;

static enum ending ending_of(int error) {
    if (error == EAGAIN || error == EINTR)
        return GOES_ON;
    return error == ECONNRESET || error == EPIPE ? CLOSED : LOST;
}

bool peer_shares_memory(const struct peer *peer) {
    return peer->shares || peer->connection.reservation.ref || peer->connection.extents.count > 0;
}

/* Disables TCP_USER_TIMEOUT for a peer with direct access to arena memory. If the peer were paused
 * and stopped reading, the timeout would close the connection. The node would then reuse memory
 * that the peer may write to when it resumes. */
static void disable_tcp_timeout(struct peer *peer) {
    if (peer->transport != P2PKV_OVER_UNIX)
        setsockopt(peer->fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &(int){0}, sizeof(int));
    peer->no_tcp_timeout = true;
}

enum ending peer_send(struct peer *peer) {
    struct iovec pieces[PIECES];
    if (!peer->no_tcp_timeout && peer_shares_memory(peer))
        disable_tcp_timeout(peer);
    for (size_t moved = 0; peer->connection.out.first != NULL && moved < SLICE_BYTES;) {
        size_t count = p2pkv_output_next(&peer->connection, pieces, PIECES);
        ssize_t sent = p2pkv_send(peer->fd, peer->tls, pieces, count);
        if (sent < 0)
            return ending_of(errno);
        p2pkv_output_sent(&peer->connection, (uint64_t)sent);
        peer->progress = p2pkv_now_ns();
        moved += (size_t)sent, peer->sent_bytes += (size_t)sent;
    }
    return GOES_ON;
}

static enum ending receive(struct peer *peer, size_t *bytes) {
    struct iovec pieces[PIECES];
    size_t count = p2pkv_input_buffers(&peer->connection.in, pieces, PIECES);
    if (count == 0)
        return DROPPED;
    ssize_t got = p2pkv_receive(peer->fd, peer->tls, pieces, count);
    if (got <= 0)
        return got == 0 ? CLOSED : ending_of(errno);
    p2pkv_input_received(&peer->connection.in, *bytes = (size_t)got);
    return GOES_ON;
}

/* Handles the requests that a connection has received, until it has to wait. */
static enum ending work(struct peer *peer, struct poller *by, uint64_t now) {
    for (;;) {
        switch (p2pkv_step(&peer->connection, now)) {
        case P2PKV_STEP_WAITS:
            return GOES_ON;
        case P2PKV_STEP_BROKEN:
            return DROPPED;
        case P2PKV_STEP_WENT_ON:
            break;
        case P2PKV_STEP_RESPONDED:
            now = p2pkv_now_ns();
            count_duration(by, peer, peer->connection.request.kind, now - peer->connection.began);
            /* fall through */
        case P2PKV_STEP_LOGGED:
            peer->passed = 0;
            count_request(by, peer);
            break;
        case P2PKV_STEP_PASSED:
            peer->passed++;
            count_passed(by, peer);
            break;
        }
    }
}

/* Reads from the socket and handles the input. Normally it reads only once, since epoll reports any
 * further input. In the middle of a payload more bytes are expected, so it keeps reading, up to
 * SLICE_BYTES. */
static enum ending take_input(struct peer *peer, struct poller *by) {
    struct p2pkv_connection *c = &peer->connection;
    for (size_t moved = 0; p2pkv_wants_input(c) && moved < SLICE_BYTES;) {
        size_t bytes = 0;
        enum ending ending = receive(peer, &bytes);
        if (ending || bytes == 0)
            return ending;
        uint64_t now = p2pkv_now_ns();
        ending = work(peer, by, now);
        if (c->state != P2PKV_AT_PREFACE)
            peer->progress = now;
        if (ending || c->in.target == c->in.target_count)
            return ending;
        moved += bytes;
    }
    return GOES_ON;
}

enum ending peer_serve(struct peer *peer, struct poller *by, bool readable) {
    struct p2pkv_connection *c = &peer->connection;
    enum ending ending = p2pkv_is_busy(c) ? work(peer, by, p2pkv_now_ns()) : GOES_ON;
    if (!ending && readable)
        ending = take_input(peer, by);
    bool held_back = !p2pkv_wants_input(c) && !p2pkv_wants_turn(c);
    if (!ending)
        ending = peer_send(peer);
    /* Sending may have lifted the backpressure. Requests that are already in the input buffer must
     * be handled now, since epoll reports only bytes that are still in the socket. */
    if (!ending && held_back)
        ending = work(peer, by, p2pkv_now_ns());
    by->needs_flush |= c->needs_flush, c->needs_flush = false;
    return ending;
}

uint64_t peer_arrived(const struct peer *peer) {
    int on_way = 0;
    ioctl(peer->fd, SIOCOUTQ, &on_way);
    return peer->sent_bytes > (uint64_t)on_way ? peer->sent_bytes - (uint64_t)on_way : 0;
}

/* Returns true if the connection has made no progress for `limit` ns, and should be dropped. A
 * connection that this node has paused is exempt. So is a peer that may be writing into the arena:
 * its memory stays reserved until the kernel reports that the connection has closed. */
bool peer_stands_still(struct peer *peer, uint64_t limit, uint64_t now) {
    const struct p2pkv_connection *c = &peer->connection;
    if (c->state == P2PKV_AT_PREFACE && limit > ADMIT_NS)
        limit = ADMIT_NS;
    /* Sent bytes may be on a slow link for a long time, so a change of the send queue counts as
     * progress. */
    int on_way;
    if (c->out.first != NULL && now > peer->progress + LOOK_NS &&
        ioctl(peer->fd, SIOCOUTQ, &on_way) == 0 && on_way != peer->on_way)
        peer->on_way = on_way, peer->progress = now;
    return now > peer->progress + limit && !c->paused && !peer_shares_memory(peer);
}
