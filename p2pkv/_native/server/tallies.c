/* What each poller has done, by kind of request and transport. */

#include "private.h"

static void add(_Atomic uint64_t *counter, uint64_t more) {
    uint64_t sum = atomic_load_explicit(counter, memory_order_relaxed) + more;
    atomic_store_explicit(counter, sum, memory_order_relaxed);
}

void tally_duration(struct poller *by, const struct peer *peer, uint8_t kind, uint64_t ns) {
    struct tally *tally = &by->tallies[kind][peer->transport];
    int log = 63 - __builtin_clzll(ns | 1);
    add(&tally->duration_ns, ns);
    add(&tally->durations[log < DURATIONS ? log : DURATIONS - 1], 1);
}

void tally_request(struct poller *by, struct peer *peer) {
    const struct p2pkv_request *request = &peer->connection.request;
    uint8_t kind = request->kind;
    struct tally *tally = &by->tallies[kind][peer->transport];
    add(&tally->requests, 1);
    add(&tally->keys, request->count);
    P2PKV_EACH(item, request) add(&tally->misses, item->status == P2PKV_MISS);
    add(&tally->bytes, request->bytes);
    if (kind == P2PKV_KIND_GET || kind == P2PKV_KIND_EXISTS || kind == P2PKV_KIND_MATCH)
        peer->has_read = true;
}

void tally_passed(struct poller *by, const struct peer *peer) {
    if (peer->connection.frame.kind < TALLIED_KINDS)
        add(&by->tallies[peer->connection.frame.kind][peer->transport].passed, 1);
}

static void add_tally(struct p2pkv_items *all, const struct tally *tally, size_t poller,
                      size_t kind, size_t transport) {
    if (!tally->requests && !tally->passed && !tally->duration_ns)
        return;
    const uint64_t fields[] = {poller,        kind,        transport,     tally->requests,
                               tally->passed, tally->keys, tally->misses, tally->bytes,
                               tally->duration_ns};
    p2pkv_add_array(&all->packed, sizeof fields / sizeof *fields + 1);
    for (size_t i = 0; i < sizeof fields / sizeof *fields; i++)
        p2pkv_add_uint(&all->packed, fields[i]);
    p2pkv_add_array(&all->packed, DURATIONS);
    for (size_t i = 0; i < DURATIONS; i++)
        p2pkv_add_uint(&all->packed, tally->durations[i]);
    all->count++;
}

void p2pkv_server_tallies(const Server *server, struct p2pkv_packer *out) {
    struct p2pkv_items all = {0};
    for (size_t i = 0; i <= server->threads; i++)
        for (size_t kind = 0; kind < TALLIED_KINDS; kind++)
            for (size_t over = 0; over < P2PKV_TRANSPORTS; over++)
                add_tally(&all, &server->pollers[i].tallies[kind][over], i, kind, over);
    p2pkv_add_items(out, &all);
}

uint64_t p2pkv_server_busy_ns(const Server *server) {
    uint64_t mean = 0;
    for (size_t i = 1; i <= server->threads; i++)
        mean += server->pollers[i].busy_ns / server->threads;
    return mean;
}
