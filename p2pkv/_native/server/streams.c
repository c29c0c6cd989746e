/* Dispatches the output of the replication logs: batches to replication streams, and write
 * responses to clients. */

#include "private.h"

/* One call sends log entries to at most this many backups. Their responses cause the next call. */
enum { DUE_MAX = 1024 };

/* -- the list of replication streams, which the store's lock protects */

static uint64_t stream_to(Server *server, p2pkv_member member) {
    for (const struct peer *peer = server->streams; peer; peer = peer->next_stream)
        if (peer->connection.partner.member == member)
            return peer->connection.id;
    return 0;
}

void stream_forget(Server *server, struct peer *peer) {
    p2pkv_lock(server->service->store);
    struct peer **link = &server->streams;
    while (*link != peer)
        link = &(*link)->next_stream;
    *link = peer->next_stream;
    p2pkv_unlock(server->service->store);
}

void p2pkv_server_introduce(Server *server, uint64_t id, struct p2pkv_partner partner,
                            bool stream) {
    struct peer *peer = peer_enter(server, id);
    if (peer == NULL)
        return;
    struct p2pkv_connection *c = &peer->connection;
    c->partner = partner;
    if (stream && c->state == P2PKV_AT_PREFACE && (c->stream = calloc(1, sizeof *c->stream))) {
        c->state = P2PKV_AT_HEAD;
        p2pkv_lock(server->service->store);
        peer->next_stream = server->streams, server->streams = peer;
        p2pkv_unlock(server->service->store);
    }
    peer_leave(server, peer, stream && !c->stream ? DROPPED : GOES_ON);
}

struct p2pkv_stream_state p2pkv_server_stream_state(Server *server, uint64_t id) {
    struct p2pkv_stream_state state = {0};
    struct peer *peer = peer_enter(server, id);
    if (peer == NULL)
        return state;
    const struct p2pkv_stream *stream = peer->connection.stream;
    uint64_t queued = peer->sent_bytes + peer->connection.out.bytes;
    state = (struct p2pkv_stream_state){stream->sent, stream->answered, queued, peer_arrived(peer)};
    peer_leave(server, peer, GOES_ON);
    return state;
}

/* -- sending. The store's lock is released while sockets are used. */

static void send_batches(Server *server, uint64_t id) {
    struct peer *peer = peer_enter(server, id);
    if (peer == NULL)
        return;
    p2pkv_lock(server->service->store);
    bool queued = p2pkv_stream_send(&peer->connection, p2pkv_now_ns());
    p2pkv_unlock(server->service->store);
    peer_leave(server, peer, queued ? peer_send(peer) : DROPPED);
}

/* Sends pending log entries to the backups. Returns false if some backup with such entries has no
 * replication stream. */
static bool send_due(Server *server) {
    uint64_t due[DUE_MAX], count = 0;
    bool all = true;
    void *cursor = NULL;
    for (p2pkv_member to; count < DUE_MAX && (to = p2pkv_next_due(server->service->logs, &cursor));)
        if ((due[count] = stream_to(server, to)))
            count++;
        else
            all = false;
    p2pkv_unlock(server->service->store);
    for (size_t i = 0; i < count; i++)
        send_batches(server, due[i]);
    p2pkv_lock(server->service->store);
    return all;
}

static void answer(struct poller *by, const struct p2pkv_asker *asker,
                   const struct p2pkv_packer *body, uint64_t sync) {
    struct peer *peer = peer_enter(by->server, asker->connection);
    if (peer == NULL)
        return;
    count_duration(by, peer, asker->kind, p2pkv_now_ns() - asker->began);
    if (sync && !body->failed)
        p2pkv_answer_after_sync(&peer->connection, asker->number, body, sync);
    peer_leave(by->server, peer, body->failed ? DROPPED : GOES_ON);
    if (!sync)
        p2pkv_server_answer(by->server, asker->connection, P2PKV_KIND_STATUSES, asker->number,
                            (struct iovec){body->bytes, body->length}, NULL, 0);
}

bool streams_flush(struct poller *by) {
    struct p2pkv_service *service = by->server->service;
    struct p2pkv_packer body = {0};
    p2pkv_lock(service->store);
    bool all = send_due(by->server);
    uint64_t sync;
    for (struct p2pkv_asker asker; p2pkv_answer_finished(service, &asker, &body, &sync);) {
        p2pkv_unlock(service->store);
        answer(by, &asker, &body, sync);
        p2pkv_lock(service->store);
    }
    all &= !p2pkv_take_urgency(service->logs);
    p2pkv_unlock(service->store);
    free(body.bytes);
    return all;
}

void p2pkv_server_flush(Server *server) {
    streams_flush(&server->pollers[0]);
}
