/* Sends the requests of a direct call to their nodes, and receives the responses. See call.h. */
#include "call.h"

#include <errno.h>
#include <poll.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>

#include "clock.h"
#include "index.h"
#include "tls.h"
#include "yielding.h"

enum {
    IDLE_NS = 1000000,
    /* A client stops busy-polling for responses after this many consecutive unsuccessful polls. */
    SPIN_HOPE = 8,
    /* A client that has stopped busy-polling for responses tries it again once in this many
     * waits. */
    SPIN_RETRY = 64,
    SPIN_KEY_NS = 1000,
    SPIN_KEYS_MAX = 256
};

static uint64_t extent_of(uint64_t size) {
    return (size + 2 * EXTENT_HEADER - 1) & ~(uint64_t)(EXTENT_HEADER - 1);
}

/* -- routing */

/* Returns whether the fast path may send a GET on this connection. If the node's arena is mapped,
 * the get is left to Python, which reads the values from shared memory. The exception is a get
 * without options or ranges to a node with a disk. Such a node's index cannot confirm a miss, so
 * most keys that get here are misses, with no value to read. */
static int takes_get(const struct call *call, const p2pkv_client_connection *connection) {
    int is_plain = !call_has_options(call) && !call->has_ranges;
    return !connection->arena || (connection->has_disk && is_plain);
}

/* Returns whether the native call may use RDMA to this node. The route must be up, and the calling
 * thread must be allowed to block. */
static int may_move(const struct call *call, const p2pkv_client_connection *connection) {
    return call->routes->sleep_ns && p2pkv_route_is_up(connection->route);
}

static struct subrequest *subrequest_of(struct call *call, const struct item *item) {
    const p2pkv_client_routes *routes = call->routes;
    int32_t member = routes->owners[p2pkv_bucket_of(item->key, item->key_bytes, routes->buckets)];
    p2pkv_client_connection *connection = member < 0 ? NULL : routes->connections[member];
    call->meets_slow_node |= member >= 0 && call->began < routes->rests_until[member];
    if (!connection || connection->busy ||
        (call->kind == P2PKV_KIND_GET && !takes_get(call, connection)))
        return NULL;
    if (connection->subrequest >= call->subrequest_count ||
        call->subrequests[connection->subrequest].connection != connection) {
        connection->subrequest = (uint32_t)call->subrequest_count++;
        call->subrequests[connection->subrequest] =
            (struct subrequest){.connection = connection, .member = member};
    }
    return &call->subrequests[connection->subrequest];
}

static void divide(struct call *call) {
    for (struct item *item = call->items; item < call->items + call->count; item++) {
        struct subrequest *sub = item->subrequest = subrequest_of(call, item);
        if (!sub)
            continue;
        sub->count++;
        sub->key_bytes += item->key_bytes;
        sub->pieces += item->value.count;
        sub->bytes += item->value.bytes;
        sub->extents += extent_of(item->value.bytes);
    }
}

/* Allocates the arrays and the buffer for each of a call's requests. Returns false if there is no
 * memory. */
static int lay_out(struct call *call) {
    size_t buffers = 0;
    FOR_EACH_SUBREQUEST(sub, call) {
        buffers += sub->buffer_bytes = call_buffer_bytes(call, sub);
        call->pieces += 1 + sub->pieces;
    }
    call->iov = malloc(call->pieces * sizeof *call->iov + call->count * sizeof(void *) + buffers);
    if (!call->iov)
        return 0;
    struct iovec *iov = memset(call->iov, 0, call->pieces * sizeof *iov);
    struct item **items = (void *)(iov + call->pieces);
    uint8_t *buffer = (void *)(items + call->count);
    FOR_EACH_SUBREQUEST(sub, call) {
        sub->iov = iov, sub->items = items, sub->buffer = buffer;
        iov += 1 + sub->pieces, items += sub->count, buffer += sub->buffer_bytes;
        sub->count = 0;
    }
    for (struct item *item = call->items; item < call->items + call->count; item++)
        if (item->subrequest)
            item->subrequest->items[item->subrequest->count++] = item;
    return 1;
}

/* Returns whether the node closed the connection while it was idle. This is checked before a write
 * is sent, because after sending, the client could not tell whether the node had executed it. */
static int was_left(const p2pkv_client_connection *connection, int64_t now) {
    struct pollfd ready = {.fd = connection->fd, .events = POLLIN};
    return now - connection->used_ns > IDLE_NS && poll(&ready, 1, 0) != 0;
}

/* Prepares a put to one node. Returns false if Python has to send it, for example because it is too
 * large or needs a new reservation. */
static int begin_put(struct call *call, struct subrequest *sub) {
    p2pkv_client_connection *connection = sub->connection;
    if (call->fill)
        sub->extents = 0; /* Only the CPU fills a reservation. */
    sub->put_method = p2pkv_client_put_method(connection, sub->bytes, sub->extents, sub->count);
    if (call->fill && (sub->put_method != P2PKV_PUT_METHOD_ALLOC || !connection->arena ||
                       may_move(call, connection) || call->routes->sums_puts))
        return 0;
    int filled = sub->put_method == P2PKV_PUT_METHOD_FILL;
    sub->by_rdma = sub->put_method == P2PKV_PUT_METHOD_ALLOC && may_move(call, connection);
    /* ALLOC and COMMIT take two round trips. A call on an event loop (`sleep_ns` is 0) must not
     * block for them, so it leaves such a put to Python. */
    int may_copy = (connection->is_writable || call->fill) && call->routes->sleep_ns;
    sub->allocates = sub->by_rdma || (sub->put_method == P2PKV_PUT_METHOD_ALLOC && may_copy);
    int copies = filled || (sub->allocates && !sub->by_rdma);
    uint64_t *total = copies ? &call->copied : &call->sent;
    uint64_t allowed = (copies ? call->routes->copied_max : call->routes->sent_max) - *total;
    if ((!filled && !sub->allocates && sub->put_method != P2PKV_PUT_METHOD_SEND) ||
        sub->bytes > least(allowed, call->routes->message_bytes_max) ||
        was_left(connection, call->began))
        return 0;
    *total += sub->bytes;
    sub->reservation_start = connection->room.start;
    sub->reservation_size = p2pkv_client_note_put(connection, sub->bytes, sub->extents);
    if (sub->allocates)
        connection->allocating = call->request - 1;
    else
        connection->unanswered = call->request;
    if (filled)
        connection->room.request = call->request;
    return 1;
}

static int begin_change(const struct call *call, struct subrequest *sub) {
    if (was_left(sub->connection, call->began))
        return 0;
    sub->connection->unanswered = call->request;
    return 1;
}

int call_route(struct call *call) {
    int any = 0;
    divide(call);
    if (!call->subrequest_count || (call->meets_slow_node && call->kind == P2PKV_KIND_GET) ||
        !lay_out(call))
        return 0;
    FOR_EACH_SUBREQUEST(sub, call) {
        if (sub->count > call->routes->keys_max ||
            (call->kind == P2PKV_KIND_PUT && !begin_put(call, sub)) ||
            (call_is_change(call) && !begin_change(call, sub)))
            continue;
        if (call->kind == P2PKV_KIND_GET)
            sub->by_rdma = may_move(call, sub->connection);
        call->uses_rdma |= sub->by_rdma;
        call_write_request(call, sub);
        call->routes->gets += call->kind == P2PKV_KIND_GET;
        sub->stage = SENDING;
        sub->connection->used_ns = call->began;
        sub->connection->busy = any = 1;
    }
    return any;
}

/* -- moving bytes */

/* Waits for the socket, and returns whether it became ready. After a timeout or signal, all later
 * waits of this call fail immediately, so that Python takes over. */
static int wait_for(struct call *call, int fd, short events, int64_t spin_ns) {
    int64_t sleep_ns = call->routes->sleep_ns, overdue_ns = call->routes->overdue_ns;
    if (call->kind == P2PKV_KIND_GET && overdue_ns && overdue_ns < sleep_ns)
        sleep_ns = overdue_ns;
    int64_t until = p2pkv_now_ns() + spin_ns + sleep_ns;
    if (p2pkv_wait(fd, events, until < call->until ? until : call->until, spin_ns) == 0)
        return 1;
    call->until = 0;
    return 0;
}

/* Waits for a node's response, and busy-polls first if that has succeeded recently. Polling avoids
 * the wake-up latency of an idle core, but on busy cores it only takes time from other threads. */
static int wait_for_response(struct call *call, struct subrequest *sub) {
    p2pkv_client_connection *connection = sub->connection;
    uint32_t vain = connection->vain_spins++;
    int64_t spin_ns = call->routes->spin_ns + SPIN_KEY_NS * least(sub->count, SPIN_KEYS_MAX);
    if (vain >= SPIN_HOPE && vain % SPIN_RETRY)
        spin_ns = 0;
    int64_t began = p2pkv_now_ns();
    int came = wait_for(call, connection->fd, POLLIN, spin_ns);
    if (came && p2pkv_now_ns() - began < spin_ns)
        connection->vain_spins = 0;
    return came;
}

/* Sends or receives up to the end of `pieces`. Returns false if it stopped before that. */
static int move(struct call *call, struct subrequest *sub, const struct p2pkv_pieces *pieces) {
    int fd = sub->connection->fd, sending = sub->stage == SENDING;
    p2pkv_tls *tls = sub->connection->tls;
    int64_t spin_ns = call->routes->sleep_ns ? 0 : call->routes->spin_ns;
    while (sub->moved < pieces->bytes && !sub->stopped) {
        int64_t n =
            (sending ? p2pkv_send_some : p2pkv_recv_some)(fd, tls, (uintptr_t)pieces, sub->moved);
        if (n > 0)
            sub->moved += (uint64_t)n;
        else if (n != -EAGAIN || !wait_for(call, fd, sending ? POLLOUT : POLLIN, spin_ns))
            sub->stopped = 1;
    }
    return !sub->stopped;
}

/* Copies the values of a put into its reservation, or into its allocations. */
static void copy_to_arena(const struct call *call, const struct subrequest *sub) {
    int streaming = call->copied >= call->routes->streaming_min;
    char *to = (char *)sub->connection->arena + sub->reservation_start;
    if (!sub->allocates)
        p2pkv_touch(to, sub->extents);
    for (size_t i = 0; i < sub->count; i++) {
        const struct p2pkv_pieces *value = &sub->items[i]->value;
        if (sub->allocates) {
            to = (char *)sub->connection->arena + sub->items[i]->offset - EXTENT_HEADER;
            p2pkv_touch(to + EXTENT_HEADER, value->bytes);
        }
        struct iovec extent = {to + EXTENT_HEADER, value->bytes};
        const struct p2pkv_pieces target = {1, value->bytes, NULL, &extent};
        if (call->routes->sums_puts)
            call_write_checksum(sub, i, p2pkv_copy_summed(&target, value, value->bytes, streaming));
        else
            p2pkv_copy_pieces(&target, value, 0, value->bytes, streaming);
        to += extent_of(value->bytes);
    }
    if (streaming)
        p2pkv_copy_fence();
}

static void sum_values(const struct subrequest *sub) {
    for (size_t i = 0; i < sub->count; i++) {
        const struct p2pkv_pieces *value = &sub->items[i]->value;
        call_write_checksum(sub, i, p2pkv_copy_summed(NULL, value, value->bytes, 0));
    }
}

static void send_request(struct call *call, struct subrequest *sub) {
    if (sub->put_method == P2PKV_PUT_METHOD_FILL ||
        (sub->kind == P2PKV_KIND_COMMIT && !sub->by_rdma && !call->fill))
        copy_to_arena(call, sub);
    else if ((sub->kind == P2PKV_KIND_PUT || sub->kind == P2PKV_KIND_COMMIT) &&
             call->routes->sums_puts)
        sum_values(sub);
    sub->stage = SENDING;
    if (!move(call, sub, &sub->message))
        return;
    sub->stage = AWAITING;
    sub->moved = 0;
    sub->iov[0].iov_len = sub->buffer_bytes;
}

/* Leaves corrupt values to Python, which reads them again and finds out where they were damaged. */
static void leave_corrupt(const struct subrequest *sub) {
    for (size_t i = 0; i < sub->count; i++) {
        struct item *item = sub->items[i];
        if (item->subrequest && item->checksum &&
            item->checksum != p2pkv_copy_summed(NULL, &item->value, item->reported, 0))
            item->subrequest = NULL;
    }
}

static void finish(struct subrequest *sub) {
    p2pkv_client_connection *connection = sub->connection;
    leave_corrupt(sub);
    if (sub->put_method == P2PKV_PUT_METHOD_FILL)
        p2pkv_client_set_reservation(connection, sub->reservation_start, sub->reservation_size);
    sub->stage = ANSWERED;
    connection->unanswered = 0;
    connection->busy = 0;
}

static void receive_head(struct call *call, struct subrequest *sub) {
    int taken = 0;
    while (!taken && wait_for_response(call, sub)) {
        struct iovec rest = {sub->buffer + sub->moved, sub->buffer_bytes - sub->moved};
        ssize_t n = p2pkv_receive(sub->connection->fd, sub->connection->tls, &rest, 1);
        if (n < 0 && errno == EAGAIN) /* Only a part of a TLS record has arrived. */
            continue;
        if (n <= 0)
            return;
        sub->moved += (uint64_t)n;
        taken = call_read_response(call, sub);
    }
    if (taken > 0 && sub->kind == P2PKV_KIND_ALLOC) {
        sub->connection->allocating = 0;
        sub->stage = MOVING;
    } else if (taken > 0 && call->kind != P2PKV_KIND_GET) {
        finish(sub);
    } else if (taken > 0) {
        sub->stage = RECEIVING;
        call->sent += sub->message.bytes - sub->iov[0].iov_len;
    }
}

/* Yields the core if another thread has sent a request since this one did. See yielding.h. */
static void yield_to_other_callers(void) {
    static struct yielding yielding;
    static _Thread_local char thread;
    static char *_Atomic last_thread;
    if (atomic_exchange(&last_thread, &thread) == &thread || !yield_pays(&yielding))
        return;
    int64_t began = p2pkv_now_ns();
    sched_yield();
    yield_took(&yielding, p2pkv_now_ns() - began);
}

static void exchange(struct call *call) {
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == SENDING)
            send_request(call, sub);
    /* A batch gains too little to risk a slow yield, and an event loop must not wait for one. */
    if (call->count == 1 && call->routes->sleep_ns)
        yield_to_other_callers();
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == AWAITING)
            receive_head(call, sub);
}

static void commit_locally(struct call *call, struct subrequest *sub) {
    call_keep_allocated(sub);
    if (sub->count == 0) {
        finish(sub);
        return;
    }
    if (call->fill && !call->fill(call, sub)) {
        call->fill_failed = 1;
        return;
    }
    call_write_commit(call, sub);
    send_request(call, sub);
}

void call_ask(struct call *call) {
    exchange(call);
    if (call->kind != P2PKV_KIND_PUT)
        return;
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == MOVING && !sub->by_rdma && !call->fill_failed)
            commit_locally(call, sub);
    if (call->fill_failed)
        return;
    if (call->uses_rdma)
        call_write_values(call);
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == MOVING && sub->kind == P2PKV_KIND_ALLOC)
            /* The node has allocated memory for no value, so the put needs no COMMIT. */
            finish(sub);
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == MOVING)
            send_request(call, sub);
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == AWAITING && sub->allocates && sub->kind != P2PKV_KIND_ALLOC)
            receive_head(call, sub);
}

/* Finishes a get whose response is complete, unless values remain to be read by RDMA. */
static void take_response(struct subrequest *sub) {
    if (sub->by_rdma)
        sub->stage = MOVING;
    else
        finish(sub);
}

uint64_t call_place(struct call *call) {
    uint64_t missing = 0;
    FOR_EACH_SUBREQUEST(sub, call) {
        if (sub->stage != RECEIVING)
            continue;
        struct p2pkv_pieces *message = &sub->message;
        message->count = 1;
        for (size_t i = 0; i < sub->count; i++) {
            const struct item *item = sub->items[i];
            uint64_t sent = item->offset ? 0 : item->reported;
            message->count += p2pkv_cut(sub->iov + message->count, item->value.iov, sent);
        }
        uint64_t head = sub->iov[0].iov_len;
        struct iovec read = {sub->buffer, sub->moved};
        const struct p2pkv_pieces received = {1, sub->moved, NULL, &read};
        p2pkv_copy_pieces(message, &received, head, sub->moved - head, 0);
        missing += message->bytes - sub->moved;
        if (sub->moved == message->bytes)
            take_response(sub);
    }
    return missing;
}

void call_receive(struct call *call, size_t end) {
    FOR_EACH_SUBREQUEST(sub, call) {
        if (sub->stage != RECEIVING)
            continue;
        struct p2pkv_pieces part = {.iov = sub->iov};
        while (part.count < sub->message.count && part.iov + part.count < call->iov + end)
            part.bytes += part.iov[part.count++].iov_len;
        if (move(call, sub, &part) && sub->moved == sub->message.bytes)
            take_response(sub);
    }
}

void call_pull(struct call *call) {
    call_read_values(call);
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage == MOVING)
            finish(sub);
}
