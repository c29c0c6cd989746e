/* Any order of sends, receives and interference: what arrives is a prefix of what was sent, and all
 * of it arrives by poll() alone unless the link has interfered. */
#include "tls.h"

#include <assert.h>
#include <errno.h>
#include <poll.h>
#include <stdbool.h>
#include <string.h>
#include <unistd.h>

enum { STREAM = 1 << 18, SEND = 0, FORWARD, RECEIVE, ALTER, CUT, STEPS };

static uint8_t stream[STREAM], buffer[STREAM];

/* The client writes to `near[0]`, and the link forwards from `near[1]` to `far[0]`. */
struct link {
    int near[2], far[2];
    p2pkv_tls *client, *node;
    size_t sent, received;
};

static bool is_ready(int fd, short events) {
    return poll(&(struct pollfd){fd, events}, 1, 0) > 0;
}

static int shake(p2pkv_tls *tls, int fd, int to) {
    int error = p2pkv_tls_handshake(tls, fd);
    size_t bytes = p2pkv_tls_take_output(tls, (char *)buffer, sizeof buffer);
    assert(send(to, buffer, bytes, MSG_NOSIGNAL) == (ssize_t)bytes || error == EBADMSG);
    return error;
}

static void send_some(struct link *link, size_t bytes) {
    bytes = bytes < STREAM - link->sent ? bytes : STREAM - link->sent;
    uint8_t *from = stream + link->sent;
    struct iovec pieces[] = {{from, bytes / 3}, {from, 0}, {from + bytes / 3, bytes - bytes / 3}};
    ssize_t sent = p2pkv_send(link->near[0], link->client, pieces, 3);
    assert(sent >= 0 || errno == EAGAIN);
    link->sent += sent > 0 ? (size_t)sent : 0;
}

static bool forward(struct link *link, size_t bytes, int step) {
    ssize_t got = recv(link->near[1], buffer, bytes, MSG_DONTWAIT | MSG_PEEK);
    if (got > 0 && step == ALTER)
        buffer[got - 1] ^= 1;
    if (got > 0 && step != CUT)
        got = send(link->far[0], buffer, (size_t)got, MSG_DONTWAIT | MSG_NOSIGNAL);
    return got > 0 && recv(link->near[1], buffer, (size_t)got, 0) > 0;
}

static bool receive(struct link *link, size_t bytes) {
    if (!is_ready(link->far[1], POLLIN))
        return false;
    struct iovec pieces[] = {{buffer, bytes / 2}, {buffer + bytes / 2, bytes - bytes / 2}};
    ssize_t got = p2pkv_receive(link->far[1], link->node, pieces, 2);
    if (got < 0)
        return errno == EAGAIN;
    assert(link->received + (size_t)got <= link->sent);
    assert(memcmp(buffer, stream + link->received, (size_t)got) == 0);
    link->received += (size_t)got;
    return true;
}

static void play(struct link *link, const uint8_t *steps, size_t size) {
    bool interfered = false;
    for (const uint8_t *step = steps; step + 3 <= steps + size; step += 3) {
        size_t bytes = 1 + ((size_t)step[1] << step[2] % 10);
        if (*step % STEPS == SEND)
            send_some(link, bytes);
        else if (*step % STEPS == RECEIVE)
            receive(link, bytes);
        else
            interfered |= forward(link, bytes, *step % STEPS) && *step % STEPS != FORWARD;
    }
    for (bool moved = true; moved;) {
        moved = forward(link, STREAM, FORWARD);
        moved |= receive(link, 1000);
        if (p2pkv_tls_is_ahead(link->client) && is_ready(link->near[0], POLLOUT))
            send_some(link, 1), moved = true;
    }
    assert(interfered || (link->received == link->sent && !p2pkv_tls_is_ahead(link->client)));
}

/* If the first byte is odd, the others are steps. Otherwise they are a peer's handshake. */
int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t size) {
    static const uint8_t key[P2PKV_TLS_KEY_BYTES] = {1};
    if (stream[1] == 0) {
        assert(p2pkv_tls_load("libssl.so.3") == NULL);
        for (size_t i = 0; i < STREAM; i++)
            stream[i] = (uint8_t)(i % 251);
    }
    if (size < 2)
        return 0;
    struct link link = {.client = p2pkv_tls_new(key, 0, 7), .node = p2pkv_tls_new(key, 1, 7)};
    assert(!socketpair(AF_UNIX, SOCK_STREAM, 0, link.near));
    assert(!socketpair(AF_UNIX, SOCK_STREAM, 0, link.far));
    setsockopt(link.near[0], SOL_SOCKET, SO_SNDBUF, &(int){10000}, sizeof(int));
    if (bytes[0] & 1) {
        shake(link.client, -1, link.far[0]);
        shake(link.node, link.far[1], link.near[1]);
        assert(!shake(link.client, link.near[0], link.far[0]));
        assert(!shake(link.node, link.far[1], link.near[1]));
        play(&link, bytes + 1, size - 1);
    } else {
        send(link.far[0], bytes + 1, size - 1, MSG_DONTWAIT);
        assert(p2pkv_tls_handshake(bytes[0] & 2 ? link.client : link.node, link.far[1]) != 0);
    }
    p2pkv_tls_release(link.client), p2pkv_tls_release(link.node);
    close(link.near[0]), close(link.near[1]), close(link.far[0]), close(link.far[1]);
    return 0;
}
