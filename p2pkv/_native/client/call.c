/* See call.h. */
#include "call.h"

#include <errno.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

#include "clock.h"
#include "index.h"

enum {
    IDLE_NS = 1000000,
    SPIN_HOPE = 8,   /* so often in a row polling may be in vain; */
    SPIN_RETRY = 64, /* then it is tried once in so many waits */
    SPIN_KEY_NS = 1000,
    SPIN_KEYS_MAX = 256
};

static uint64_t extent_of(uint64_t size) {
    return (size + 2 * EXTENT_HEADER - 1) & ~(uint64_t)(EXTENT_HEADER - 1);
}

/* -- routing */

/* Where the node's memory is within reach, values are read from there. But what the index of a node
 * with a disk leaves open is a miss as a rule. */
static int takes_get(const struct call *call, const p2pkv_client_connection *connection) {
    return !connection->arena_bytes ||
           (connection->arena && connection->has_disk && !call_has_options(call));
}

static struct subrequest *subrequest_of(struct call *call, const struct item *item) {
    const p2pkv_client_routes *routes = call->routes;
    int32_t member = routes->owners[p2pkv_bucket_of(item->key, item->key_bytes, routes->buckets)];
    p2pkv_client_connection *connection = member < 0 ? NULL : routes->connections[member];
    call->meets_late |= member >= 0 && call->began < routes->rests_until[member];
    if (!connection || connection->busy || (call->kind == CALL_GET && !takes_get(call, connection)))
        return NULL;
    if (connection->subrequest >= call->subrequests ||
        call->subrequest[connection->subrequest].connection != connection) {
        connection->subrequest = (uint32_t)call->subrequests++;
        call->subrequest[connection->subrequest] = (struct subrequest){.connection = connection, .member = member};
    }
    return &call->subrequest[connection->subrequest];
}

static void divide(struct call *call) {
    for (struct item *item = call->items; item < call->items + call->count; item++) {
        struct subrequest *subrequest = item->subrequest = subrequest_of(call, item);
        if (!subrequest)
            continue;
        subrequest->count++;
        subrequest->key_bytes += item->key_bytes;
        subrequest->bytes += item->value.iov_len;
        subrequest->extents += extent_of(item->value.iov_len);
    }
}

/* Gives each share its items, pieces and buffer. Whether there is memory for them. */
static int lay_out(struct call *call) {
    size_t buffers = 0;
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++) {
        buffers += subrequest->buffer_bytes = call_buffer_bytes(call, subrequest);
        call->pieces += 1 + subrequest->count;
    }
    call->iov = malloc(call->pieces * (sizeof(struct iovec) + sizeof(struct item *)) + buffers);
    if (!call->iov)
        return 0;
    struct iovec *iov = memset(call->iov, 0, call->pieces * sizeof *iov);
    struct item **items = (void *)(iov + call->pieces);
    uint8_t *buffer = (void *)(items + call->pieces);
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++) {
        subrequest->iov = iov, subrequest->items = items, subrequest->buffer = buffer;
        iov += 1 + subrequest->count, items += subrequest->count, buffer += subrequest->buffer_bytes;
        subrequest->count = 0;
    }
    for (struct item *item = call->items; item < call->items + call->count; item++)
        if (item->subrequest)
            item->subrequest->items[item->subrequest->count++] = item;
    return 1;
}

/* Whether the node closed it while it was idle: of a put on it nobody could tell whether it ran. */
static int was_left(const p2pkv_client_connection *connection, int64_t now) {
    struct pollfd ready = {.fd = connection->fd, .events = POLLIN};
    return now - connection->used_ns > IDLE_NS && poll(&ready, 1, 0) != 0;
}

/* Whether one message is all that it takes. */
static int begin_put(struct call *call, struct subrequest *subrequest) {
    p2pkv_client_connection *connection = subrequest->connection;
    subrequest->way = p2pkv_client_way(connection, subrequest->bytes, subrequest->extents);
    int filled = subrequest->way == P2PKV_WAY_FILL;
    uint64_t *total = filled ? &call->copied : &call->sent;
    uint64_t allowed = (filled ? call->routes->copied_max : call->routes->sent_max) - *total;
    if ((!filled && subrequest->way != P2PKV_WAY_SEND) ||
        subrequest->bytes > least(allowed, call->routes->message_bytes_max) ||
        was_left(connection, call->began))
        return 0;
    *total += subrequest->bytes;
    subrequest->reservation_start = connection->room.start;
    subrequest->reservation_size = p2pkv_client_note_put(connection, subrequest->bytes, subrequest->extents);
    connection->unanswered = call->request;
    if (filled)
        connection->room.request = call->request;
    return 1;
}

int call_route(struct call *call) {
    int any = 0;
    divide(call);
    if (!call->subrequests || (call->meets_late && call->kind == CALL_GET) || !lay_out(call))
        return 0;
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++) {
        if (subrequest->count > call->routes->keys_max ||
            (call->kind == CALL_PUT && !begin_put(call, subrequest)))
            continue;
        call_write_request(call, subrequest);
        call->routes->gets += call->kind == CALL_GET;
        subrequest->stage = SENDING;
        subrequest->connection->used_ns = call->began;
        subrequest->connection->busy = any = 1;
    }
    return any;
}

/* -- moving bytes */

/* Whether the socket became ready. Once one has not, or a signal has come, none is waited for. */
static int wait_for(struct call *call, int fd, short events, int64_t spin_ns) {
    int64_t sleep_ns = call->routes->sleep_ns, overdue_ns = call->routes->overdue_ns;
    if (call->kind == CALL_GET && overdue_ns && overdue_ns < sleep_ns)
        sleep_ns = overdue_ns;
    int64_t until = p2pkv_now_ns() + spin_ns + sleep_ns;
    if (p2pkv_wait(fd, events, until < call->until ? until : call->until, spin_ns) == 0)
        return 1;
    call->until = 0;
    return 0;
}

/* Polling spares the wake-up of an idle core. Where cores are busy it only takes others' time. */
static int wait_for_answer(struct call *call, struct subrequest *subrequest) {
    p2pkv_client_connection *connection = subrequest->connection;
    uint32_t vain = connection->vain_spins++;
    int64_t spin_ns = call->routes->spin_ns + SPIN_KEY_NS * least(subrequest->count, SPIN_KEYS_MAX);
    if (vain >= SPIN_HOPE && vain % SPIN_RETRY)
        spin_ns = 0;
    int64_t began = p2pkv_now_ns();
    int came = wait_for(call, connection->fd, POLLIN, spin_ns);
    if (came && p2pkv_now_ns() - began < spin_ns)
        connection->vain_spins = 0;
    return came;
}

/* Sends or receives up to the end of `pieces`. Whether it came so far. */
static int move(struct call *call, struct subrequest *subrequest, const struct p2pkv_pieces *pieces) {
    int fd = subrequest->connection->fd, sending = subrequest->stage == SENDING;
    int64_t spin_ns = call->routes->sleep_ns ? 0 : call->routes->spin_ns;
    while (subrequest->moved < pieces->bytes && !subrequest->stopped) {
        int64_t n =
            (sending ? p2pkv_send_some : p2pkv_recv_some)(fd, (uintptr_t)pieces, subrequest->moved);
        if (n > 0)
            subrequest->moved += (uint64_t)n;
        else if (n != -EAGAIN || !wait_for(call, fd, sending ? POLLOUT : POLLIN, spin_ns))
            subrequest->stopped = 1;
    }
    return !subrequest->stopped;
}

static void fill_reservation(const struct call *call, const struct subrequest *subrequest) {
    int streaming = call->copied >= call->routes->streaming_min;
    char *to = (char *)subrequest->connection->arena + subrequest->reservation_start;
    p2pkv_touch(to, subrequest->extents);
    for (size_t i = 0; i < subrequest->count; i++) {
        struct iovec value = subrequest->items[i]->value;
        if (call->routes->sums_puts)
            call_write_checksum(subrequest, i, p2pkv_copy_summed(to + EXTENT_HEADER, value, streaming));
        else if (value.iov_len)
            p2pkv_copy_run(to + EXTENT_HEADER, value.iov_base, value.iov_len, streaming);
        to += extent_of(value.iov_len);
    }
    if (streaming)
        p2pkv_copy_fence();
}

static void sum_values(const struct subrequest *subrequest) {
    for (size_t i = 0; i < subrequest->count; i++) {
        struct iovec value = subrequest->items[i]->value;
        call_write_checksum(subrequest, i, p2pkv_hash(value.iov_base, value.iov_len));
    }
}

static void send_request(struct call *call, struct subrequest *subrequest) {
    if (subrequest->way == P2PKV_WAY_FILL)
        fill_reservation(call, subrequest);
    else if (call->kind == CALL_PUT && call->routes->sums_puts)
        sum_values(subrequest);
    if (!move(call, subrequest, &subrequest->message))
        return;
    subrequest->stage = AWAITING;
    subrequest->moved = 0;
    subrequest->iov[0].iov_len = subrequest->buffer_bytes;
}

/* Python reads such a value again, and finds out where it went wrong. */
static void leave_corrupt(const struct subrequest *subrequest) {
    for (size_t i = 0; i < subrequest->count; i++) {
        struct item *item = subrequest->items[i];
        if (item->checksum && item->checksum != p2pkv_hash(item->value.iov_base, item->told))
            item->subrequest = NULL;
    }
}

static void finish(struct subrequest *subrequest) {
    p2pkv_client_connection *connection = subrequest->connection;
    leave_corrupt(subrequest);
    if (subrequest->way == P2PKV_WAY_FILL)
        p2pkv_client_set_reservation(connection, subrequest->reservation_start, subrequest->reservation_size);
    subrequest->stage = ANSWERED;
    connection->unanswered = 0;
    connection->busy = 0;
}

static void receive_head(struct call *call, struct subrequest *subrequest) {
    int taken = 0;
    while (!taken && wait_for_answer(call, subrequest)) {
        ssize_t n = recv(subrequest->connection->fd, subrequest->buffer + subrequest->moved,
                         subrequest->buffer_bytes - subrequest->moved, MSG_DONTWAIT);
        if (n <= 0)
            return;
        subrequest->moved += (uint64_t)n;
        taken = call_read_answer(call, subrequest);
    }
    if (taken > 0 && call->kind != CALL_GET) {
        finish(subrequest);
    } else if (taken > 0) {
        subrequest->stage = RECEIVING;
        call->sent += subrequest->message.bytes - subrequest->iov[0].iov_len;
    }
}

void call_ask(struct call *call) {
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++)
        if (subrequest->stage == SENDING)
            send_request(call, subrequest);
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++)
        if (subrequest->stage == AWAITING)
            receive_head(call, subrequest);
}

uint64_t call_place(struct call *call) {
    uint64_t missing = 0;
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++) {
        if (subrequest->stage != RECEIVING)
            continue;
        uint64_t at = subrequest->iov[0].iov_len;
        for (size_t i = 0; i < subrequest->count; i++) {
            const struct item *item = subrequest->items[i];
            subrequest->iov[1 + i] = (struct iovec){item->value.iov_base, item->told};
            if (at < subrequest->moved && item->told)
                memcpy(item->value.iov_base, subrequest->buffer + at,
                       least(item->told, subrequest->moved - at));
            at += item->told;
        }
        missing += at - subrequest->moved;
        if (at == subrequest->moved)
            finish(subrequest);
    }
    return missing;
}

void call_receive(struct call *call, size_t end) {
    for (struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++) {
        if (subrequest->stage != RECEIVING)
            continue;
        struct p2pkv_pieces part = {.iov = subrequest->iov};
        while (part.count < subrequest->message.count && part.iov + part.count < call->iov + end)
            part.bytes += part.iov[part.count++].iov_len;
        if (move(call, subrequest, &part) && subrequest->moved == subrequest->message.bytes)
            finish(subrequest);
    }
}
