/* Connects the replication logs to data connections; see copies.h. The replication rules are
 * implemented in the logs. */

#include "clock.h"
#include "connection.h"

typedef struct p2pkv_connection Connection;

/* A server thread copies at most this many bytes of one batch from a primary's shared memory. A
 * larger batch goes to Python, since the copy would delay the thread's reads for too long. */
enum { PULLED_MAX = 64 << 20 };
/* An RDMA pull times out after this long, even if it still makes progress. */
static const int64_t PULL_NS_MAX = 120000000000;

/* -- a client's writes */

_Static_assert(sizeof(struct p2pkv_asker) <= sizeof((struct p2pkv_outcome *)0)->owner, "it fits");

bool p2pkv_log_refuses(const Connection *c) {
    struct p2pkv_logs *logs = c->service->logs;
    P2PKV_EACH(item, &c->request) {
        if (logs && !p2pkv_is_alone(c->service->store, item->key.bucket) &&
            p2pkv_refusal(logs, item->key.bucket, c->request.options.min_replicas))
            return true;
    }
    return false;
}

static void submit_put(struct p2pkv_service *service, struct p2pkv_item *item,
                       struct p2pkv_result *result, uint64_t now) {
    if (item->ref && !item->status) {
        /* The key is copied from the store. A PUT's own key points into the input buffer, which the
         * payload may have overwritten, and a COMMIT carries no keys. */
        uint8_t key[P2PKV_KEY_MAX];
        struct p2pkv_op op = {P2PKV_OP_PUT, item->key, .checksum = item->checksum};
        p2pkv_copy_key(service->store, item->ref, key);
        op.key.bytes = key, op.value = item->ref;
        p2pkv_submit(service->logs, &op, result, now);
    } else {
        p2pkv_abort(service->store, item->ref);
        p2pkv_decided(service->logs, item->key.bucket, item->status, result);
    }
    p2pkv_release(service->store, item->ref);
    item->ref = 0;
}

bool p2pkv_log_write(Connection *c, uint64_t now) {
    struct p2pkv_service *service = c->service;
    struct p2pkv_request *request = &c->request;
    if (!service->logs || !p2pkv_may_serve_request(service->store, request, now))
        return false;
    struct p2pkv_outcome *outcome =
        p2pkv_outcome_begin(request->count, request->options.min_replicas, 0);
    if (outcome == NULL)
        return false;
    for (int depth = 0; depth < 2 && request->count > 1; depth++)
        P2PKV_EACH(item, request) p2pkv_prefetch_log(service->logs, item->key.bucket, depth);
    P2PKV_EACH(item, request) {
        struct p2pkv_result *result = &outcome->results[item - request->items];
        result->bucket = item->key.bucket, result->hash = item->key.hash;
        const struct p2pkv_op delete = {P2PKV_OP_DELETE, item->key};
        if (request->kind == P2PKV_KIND_DELETE)
            p2pkv_submit(service->logs, &delete, result, now);
        else
            submit_put(service, item, result, now);
    }
    struct p2pkv_reservation next = p2pkv_next_reservation(c, now);
    struct p2pkv_asker asker = {c->id,      c->frame.number, c->began,     next.start,
                                next.bytes, c->session_index, request->kind};
    memcpy(asker.session, c->session, sizeof asker.session);
    memcpy(outcome->owner, &asker, sizeof asker);
    p2pkv_outcome_end(service->logs, outcome);
    return c->needs_flush = true;
}

/* Appends the response to a replicated write (wire.Statuses), with each key's status and number of
 * copies. The caller appends the last field, the reservation. */
static void add_results(struct p2pkv_packer *out, const struct p2pkv_outcome *outcome) {
    bool refused = false, several = false;
    for (size_t i = 0; i < outcome->count; i++)
        refused |= outcome->results[i].status, several |= outcome->results[i].copies > 1;
    p2pkv_add_array(out, 3);
    p2pkv_add_bytes_length(out, refused ? outcome->count : 0);
    for (size_t i = 0; refused && i < outcome->count; i++)
        p2pkv_add_packed(out, &outcome->results[i].status, 1);
    p2pkv_add_bytes_length(out, several ? outcome->count : 0);
    for (size_t i = 0; several && i < outcome->count; i++)
        p2pkv_add_packed(out, &outcome->results[i].copies, 1);
}

bool p2pkv_answer_finished(struct p2pkv_service *service, struct p2pkv_asker *asker,
                           struct p2pkv_packer *body, uint64_t *sync) {
    struct p2pkv_outcome *outcome = p2pkv_take_finished(service->logs);
    if (outcome == NULL)
        return false;
    memcpy(asker, outcome->owner, sizeof *asker);
    body->length = 0;
    add_results(body, outcome);
    *sync = 0;
    for (size_t i = 0; i < outcome->count; i++)
        p2pkv_add_needed_sync(service->store, outcome->results[i].bucket, outcome->results[i].hash,
                              sync);
    free(outcome);

    /* The response in the reply cache names no reservation, since that memory may be another
     * client's by the time the write is retried. */
    size_t results = body->length;
    p2pkv_add_uints(body, (uint64_t[]){0, 0}, 2);
    struct p2pkv_session *session = &service->sessions->all[asker->session_index];
    enum p2pkv_reply_state reply_state =
        body->failed ? P2PKV_WRITE_FORGOTTEN : P2PKV_WRITE_RESPONDED;
    if (session->open && !memcmp(session->id, asker->session, sizeof session->id))
        p2pkv_remember(session, asker->number, reply_state, P2PKV_KIND_STATUSES, body->bytes,
                       body->length);
    body->length = results;
    p2pkv_add_uints(body, (uint64_t[]){asker->reservation_start, asker->reservation_bytes}, 2);
    return true;
}

/* -- a replication stream */

static struct p2pkv_flight *flight_of(struct p2pkv_stream *stream, uint64_t number) {
    for (size_t i = 0; i < P2PKV_STREAM_BATCHES; i++)
        if (stream->flights[i].number == number)
            return &stream->flights[i];
    return NULL;
}

static bool flight_begin(Connection *c, struct p2pkv_flight *flight) {
    struct iovec payload[P2PKV_BATCH_OPS];
    const struct p2pkv_batch *batch = &flight->batch;
    size_t count = 0;
    for (const struct p2pkv_sent *v = batch->values; v < batch->values + batch->count; v++) {
        payload[count] = (struct iovec){p2pkv_arena(c->service->store) + v->offset, v->bytes};
        count += v->bytes > 0;
    }
    flight->number = ++c->stream->sent;
    struct iovec body = {batch->body.bytes, batch->body.length};
    bool queued = p2pkv_queue(c, P2PKV_KIND_REPLICATE, flight->number, body, payload, count);
    free(batch->body.bytes);
    return queued;
}

static void flight_end(Connection *c, struct p2pkv_flight *flight) {
    while (flight->batch.count)
        p2pkv_release(c->service->store, flight->batch.values[--flight->batch.count].ref);
    flight->number = 0;
}

bool p2pkv_stream_send(Connection *c, uint64_t now) {
    for (struct p2pkv_flight *flight; (flight = flight_of(c->stream, 0));) {
        if (!p2pkv_next_batch(c->service->logs, c->partner.member, c->partner.source,
                              P2PKV_SEND_MESSAGES, &flight->batch, now))
            break;
        if (!flight_begin(c, flight))
            return false;
    }
    return true;
}

bool p2pkv_stream_take(Connection *c, struct iovec body, uint64_t now) {
    struct p2pkv_flight *flight = c->frame.number ? flight_of(c->stream, c->frame.number) : NULL;
    c->needs_flush = true;
    if (!flight || c->frame.kind != P2PKV_KIND_REPLICATED || c->frame.payload_bytes ||
        !p2pkv_take_acks(c->service->logs, c->partner.member, body, now))
        return false;
    flight_end(c, flight);
    c->stream->answered++;
    return true;
}

/* -- a backup's end */

static uint64_t value_bytes(const struct p2pkv_arrival *arrival) {
    uint64_t bytes = 0;
    P2PKV_EACH_VALUE(v, arrival) bytes += v->size;
    return bytes;
}

static bool is_for_a_thread(const Connection *c, const struct p2pkv_arrival *arrival) {
    struct iovec source = arrival->source, known = c->partner.source;
    if (arrival->staged || arrival->payload_bytes != c->frame.payload_bytes)
        return false;
    /* If the RDMA route to the primary is down, the batch goes to Python, which may have a newer
     * route. */
    if (arrival->by_rdma)
        return p2pkv_route_is_up(c->partner.route);
    return !source.iov_len || (value_bytes(arrival) <= PULLED_MAX &&
                               source.iov_len == known.iov_len &&
                               !memcmp(source.iov_base, known.iov_base, known.iov_len));
}

bool p2pkv_backup_expect(Connection *c, struct p2pkv_arrival *arrival) {
    struct iovec *target = p2pkv_input_expect(&c->in, arrival->count);
    c->request.kind = P2PKV_KIND_REPLICATE, c->request.count = 0;
    c->request.bytes = value_bytes(arrival), c->arrival = arrival;
    if (target == NULL)
        return false;
    P2PKV_EACH_VALUE(v, arrival) {
        uint8_t *place = v->ref ? p2pkv_arena(c->service->store) + v->offset : NULL;
        *target++ = (struct iovec){place, v->source_offset ? 0 : v->size};
    }
    return true;
}

bool p2pkv_backup_begin(Connection *c, struct iovec body, uint64_t now) {
    struct p2pkv_arrival *arrival = p2pkv_arrival_read(c->partner.member, body);
    if (arrival == NULL)
        return false;
    if (is_for_a_thread(c, arrival) && p2pkv_arrival_stage(c->service->logs, arrival, now) &&
        p2pkv_backup_expect(c, arrival))
        return true;
    p2pkv_arrival_end(c->service->logs, arrival);
    c->arrival = NULL;
    return false;
}

static int pull(Connection *c, uintptr_t arena) {
    const struct p2pkv_partner *from = &c->partner;
    if (!c->arrival->by_rdma)
        return p2pkv_arrival_pull((uintptr_t)c->arrival, arena, (uintptr_t)from->memory.iov_base,
                                  from->memory.iov_len);
    c->pull_limits.deadline_ns = p2pkv_now_ns() + PULL_NS_MAX;
    c->pull_limits.silence_ns = from->silence_ns;
    return p2pkv_arrival_pull_by_rdma(c->arrival, arena, from->route, &c->pull_limits);
}

bool p2pkv_backup_fill(Connection *c) {
    uintptr_t arrival = (uintptr_t)c->arrival, arena = (uintptr_t)p2pkv_arena(c->service->store);
    if (pull(c, arena))
        return false;
    if (c->service->checksums >= P2PKV_SUMS_SENT)
        __atomic_fetch_add(&c->service->corrupt, p2pkv_arrival_verify(arrival, arena),
                           __ATOMIC_RELAXED);
    return true;
}

void p2pkv_backup_finish(Connection *c) {
    p2pkv_arrival_accept(c->service->logs, c->arrival, &c->body);
    p2pkv_arrival_end(c->service->logs, c->arrival);
    c->arrival = NULL;
}

void p2pkv_copies_end(Connection *c) {
    if (c->arrival)
        p2pkv_arrival_end(c->service->logs, c->arrival);
    for (size_t i = 0; c->stream && i < P2PKV_STREAM_BATCHES; i++)
        flight_end(c, &c->stream->flights[i]);
    if (c->stream && c->stream->answered < c->stream->sent)
        p2pkv_not_delivered(c->service->logs, c->partner.member);
    free(c->stream);
    c->arrival = NULL, c->stream = NULL;
}
