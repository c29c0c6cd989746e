/* Request metrics: counts the requests that each server thread has handled, by request kind and
 * transport. */

#include "private.h"

static void add(_Atomic uint64_t *counter, uint64_t more) {
    uint64_t sum = atomic_load_explicit(counter, memory_order_relaxed) + more;
    atomic_store_explicit(counter, sum, memory_order_relaxed);
}

/* Returns the counters for a completed request, selected by its kind and by the transport that
 * carries its values. For a GET or ALLOC, that transport depends on flags in `connection.request`.
 * The flags are still valid, because these requests complete before the next one is parsed. */
static struct counter *counter_of(struct poller *by, const struct peer *peer, uint8_t kind) {
    const struct p2pkv_request *request = &peer->connection.request;
    if (kind == P2PKV_KIND_ALLOC)
        return &by->request_counters[kind][request->remote ? P2PKV_OVER_UCX : P2PKV_OVER_UNIX];
    bool remote = kind == P2PKV_KIND_GET && p2pkv_reads_remotely(request);
    return &by->request_counters[kind][remote ? P2PKV_OVER_UCX : peer->transport];
}

void count_duration(struct poller *by, const struct peer *peer, uint8_t kind, uint64_t ns) {
    struct counter *counter = counter_of(by, peer, kind);
    int log = 63 - __builtin_clzll(ns | 1);
    add(&counter->duration_ns, ns);
    add(&counter->durations[log < DURATIONS ? log : DURATIONS - 1], 1);
}

void count_request(struct poller *by, struct peer *peer) {
    const struct p2pkv_request *request = &peer->connection.request;
    uint8_t kind = request->kind;
    struct counter *counter = counter_of(by, peer, kind);
    add(&counter->requests, 1);
    add(&counter->keys, request->count);
    P2PKV_EACH(item, request) add(&counter->misses, item->status == P2PKV_MISS);
    add(&counter->bytes, request->bytes + request->located_bytes);
    if (kind == P2PKV_KIND_GET || kind == P2PKV_KIND_EXISTS || kind == P2PKV_KIND_MATCH)
        peer->has_read = true;
}

void count_passed(struct poller *by, const struct peer *peer) {
    if (peer->connection.frame.kind < COUNTED_KINDS)
        add(&by->request_counters[peer->connection.frame.kind][peer->transport].passed, 1);
}

static void add_counters(struct p2pkv_items *all, const struct counter *counter, size_t poller,
                      size_t kind, size_t transport) {
    if (!counter->requests && !counter->passed && !counter->duration_ns)
        return;
    const uint64_t fields[] = {poller,        kind,        transport,     counter->requests,
                               counter->passed, counter->keys, counter->misses, counter->bytes,
                               counter->duration_ns};
    p2pkv_add_array(&all->packed, sizeof fields / sizeof *fields + 1);
    for (size_t i = 0; i < sizeof fields / sizeof *fields; i++)
        p2pkv_add_uint(&all->packed, fields[i]);
    p2pkv_add_array(&all->packed, DURATIONS);
    for (size_t i = 0; i < DURATIONS; i++)
        p2pkv_add_uint(&all->packed, counter->durations[i]);
    all->count++;
}

void p2pkv_server_counters(const Server *server, struct p2pkv_packer *out) {
    struct p2pkv_items all = {0};
    for (size_t i = 0; i <= server->threads + server->pulls.threads; i++)
        for (size_t kind = 0; kind < COUNTED_KINDS; kind++)
            for (size_t over = 0; over < P2PKV_TRANSPORTS; over++)
                add_counters(&all, &server->pollers[i].request_counters[kind][over], i, kind, over);
    p2pkv_add_items(out, &all);
}

uint64_t p2pkv_server_busy_ns(const Server *server) {
    uint64_t mean = 0;
    for (size_t i = 1; i <= server->threads; i++)
        mean += server->pollers[i].busy_ns / server->threads;
    return mean;
}
