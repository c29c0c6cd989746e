/* Binds the logs' functions for replication_log.py. This file only converts arguments and
 * results. */

#include "private.h"
#include "store/binding.h"

/* The first argument of each function is the logs' address. The second argument of a LOG function
 * is its bucket. */
#define LOGS(name)                                                          \
    static void name##_of(struct call *, Logs *);                           \
    BINDING(log, name, true) { name##_of(c, (void *)(uintptr_t)number(c)); } \
    static void name##_of(struct call *c, Logs *logs)
#define LOG(name)                                               \
    static void name##_in(struct call *, Logs *, struct log *); \
    LOGS(name) {                                                \
        struct log *log = log_of(logs, number(c));              \
        if (!(c->in.failed |= log == NULL))                     \
            name##_in(c, logs, log);                            \
    }                                                           \
    static void name##_in(struct call *c, Logs *logs, struct log *log)

static struct iovec take_bytes(struct call *c) {
    struct iovec bytes;
    bytes.iov_base = (void *)(uintptr_t)p2pkv_unpack_bytes(&c->in, &bytes.iov_len);
    return bytes;
}

/* Reads an array of numbers from Python's arguments, which the caller frees. Returns NULL, and
 * fails the call, if there is no memory. */
static void *take_numbers(struct call *c, size_t *count) {
    *count = p2pkv_unpack_array(&c->in);
    uint64_t *numbers = malloc((*count + 1) * sizeof *numbers);
    for (size_t i = 0; numbers && i < *count; i++)
        numbers[i] = number(c);
    c->out.failed |= numbers == NULL;
    return numbers;
}

/* -- all logs */

BINDING(log, open, true) {
    struct p2pkv_log_options options;
    number(c), TAKE(options);
    Logs *logs = p2pkv_logs_open(store, &options);
    c->out.failed |= logs == NULL;
    give(c, (uintptr_t)logs);
}

BINDING(log, close, false) {
    p2pkv_logs_close((void *)(uintptr_t)number(c));
}

LOGS(events) {
    p2pkv_take_events(logs, &c->out);
}

LOGS(counters) {
    GIVE(logs->counters);
}

LOGS(applied) {
    p2pkv_add_array(&c->out, logs->options.buckets);
    for (size_t i = 0; i < logs->options.buckets; i++)
        give(c, logs->logs[i].applied);
}

LOGS(resend) {
    uint64_t sent_until = number(c);
    struct p2pkv_items busy = {0};
    for (struct log *log = logs->logs; log < logs->logs + logs->options.buckets; log++)
        if (log->terms.leading && log->applied < log->last) {
            p2pkv_resend(logs, log->bucket, sent_until);
            p2pkv_add_uint(&busy.packed, log->bucket), busy.count++;
        }
    p2pkv_add_items(&c->out, &busy);
}

/* -- one log */

LOG(configure) {
    struct p2pkv_terms terms;
    size_t count;
    uint64_t now = number(c);
    TAKE(terms);
    struct p2pkv_follower_terms *followers = take_numbers(c, &count);
    count = count * sizeof(uint64_t) / sizeof *followers;
    if (followers && !c->in.failed)
        c->out.failed |= !p2pkv_configure(logs, log->bucket, &terms, followers, count, now);
    free(followers);
}

LOG(abandon) {
    p2pkv_abandon(logs, log->bucket);
}

LOG(restart) {
    p2pkv_restart(logs, log->bucket, number(c));
}

LOG(commit) {
    uint64_t now = number(c);
    p2pkv_take_commit(logs, log->bucket, number(c), now);
}

LOG(reconcile) {
    size_t count;
    uint64_t now = number(c), base = number(c), *origins = take_numbers(c, &count);
    if (origins)
        p2pkv_reconcile(logs, log->bucket, base, origins, count, now);
    free(origins);
}

LOG(span) {
    p2pkv_add_uints(&c->out, (uint64_t[]){log->applied, log->last}, 2);
}

LOG(entries) {
    p2pkv_add_array(&c->out, log->last - log->applied);
    for (uint64_t seq = log->applied + 1; seq <= log->last; seq++)
        add_entry(&c->out, entry_at(log, seq));
}

LOG(progress) {
    const struct follower *f = follower_of(log, number(c));
    if (f)
        p2pkv_add_uints(&c->out, (uint64_t[]){f->acked, f->tried, f->progress_at}, 3);
}

LOG(copies) {
    give(c, p2pkv_copies(logs, log->bucket));
}

/* -- writing */

LOGS(refusals) {
    uint64_t min_replicas = number(c);
    EACH give(c, p2pkv_refusal(logs, (uint32_t)number(c), min_replicas));
}

static bool is_idle(const Logs *logs, const struct log *log) {
    for (const struct follower *follower = log->followers; follower; follower = follower->next)
        if (!follower->terms.in_sync)
            return false;
    return log->applied == log->last && !log->terms.bound && log != logs->compared;
}

/* Returns what `Logs.idle` describes. */
LOGS(idle) {
    size_t bytes = (logs->options.buckets + 7) / 8, peers = 0;
    for (struct peer *peer = logs->peers; peer; peer = peer->next)
        peer->number = peers++;
    uint8_t *idle = calloc(2 + peers, bytes);
    if ((c->out.failed = idle == NULL))
        return;
    uint8_t *writable = idle + bytes, *followed = writable + bytes;
    for (uint32_t i = 0; i < logs->options.buckets; i++) {
        const struct log *log = &logs->logs[i];
        idle[i / 8] |= is_idle(logs, log) << i % 8;
        writable[i / 8] |= (p2pkv_refusal(logs, i, 1) == P2PKV_OK) << i % 8;
        for (const struct follower *follower = log->followers; follower; follower = follower->next)
            followed[follower->peer->number * bytes + i / 8] |= 1 << i % 8;
    }
    p2pkv_add_array(&c->out, 3);
    p2pkv_add_bytes(&c->out, idle, bytes), p2pkv_add_bytes(&c->out, writable, bytes);
    p2pkv_add_array(&c->out, peers);
    for (const struct peer *peer = logs->peers; peer; peer = peer->next) {
        p2pkv_add_array(&c->out, 2), give(c, peer->member);
        p2pkv_add_bytes(&c->out, followed + peer->number * bytes, bytes);
    }
    free(idle);
}

LOGS(settled) {
    uint64_t now = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        p2pkv_ref ref = log_of(logs, key.bucket) ? p2pkv_find(c->store, &key, now) : 0;
        p2pkv_mark(c->store, ref, now);
        p2pkv_add_object(&c->out, c->store, ref && !p2pkv_is_in_flight(logs, &key) ? ref : 0);
    }
}

LOGS(keep) {
    uint64_t now = number(c);
    EACH {
        struct p2pkv_key key = row_key(c);
        bool open = log_of(logs, key.bucket);
        enum p2pkv_status status = open ? p2pkv_keep(c->store, &key, now) : P2PKV_MOVING;
        give(c, status == P2PKV_MISS && p2pkv_is_in_flight(logs, &key) ? P2PKV_MOVING : status);
        if (rows % P2PKV_PREFETCHED == 0)
            p2pkv_yield(c->store);
    }
}

LOGS(submit) {
    uint64_t now = number(c), token = number(c), min_replicas = number(c);
    struct p2pkv_op op = {(enum p2pkv_op_kind)number(c)};
    op.ttl_ms = number(c);
    op.extra = p2pkv_unpack_bytes(&c->in, &op.extra_length);
    size_t count = p2pkv_unpack_array(&c->in);
    struct p2pkv_outcome *outcome = p2pkv_outcome_begin(count, min_replicas, token);
    if ((c->out.failed |= outcome == NULL))
        return;
    for (size_t i = 0; i < outcome->count; i++) {
        op.key = row_key(c), op.value = number(c), op.checksum = number(c);
        if (c->in.failed)
            outcome->results[i].status = P2PKV_INVALID;
        else
            p2pkv_submit(logs, &op, &outcome->results[i], now);
    }
    p2pkv_outcome_end(logs, outcome);
}

LOGS(submit_range) {
    uint64_t now = number(c), token = number(c), limit = number(c), answer[3] = {0};
    struct p2pkv_key prefix = row_key(c);
    struct p2pkv_outcome *outcome = c->in.failed ? NULL : p2pkv_outcome_begin(1, 1, token);
    if ((c->out.failed |= outcome == NULL))
        return;
    answer[1] = p2pkv_submit_range(logs, &prefix, limit, &answer[0], outcome->results, now);
    answer[2] = outcome->results->status;
    p2pkv_outcome_end(logs, outcome);
    GIVE(answer);
}

LOGS(repair) {
    uint64_t now = number(c);
    struct p2pkv_key key = row_key(c);
    give(c, p2pkv_repair(logs, &key, number(c), now));
}

/* -- sending */

LOGS(due) {
    struct p2pkv_items due = {0};
    void *cursor = NULL;
    for (p2pkv_member member; (member = p2pkv_next_due(logs, &cursor)); due.count++)
        p2pkv_add_uint(&due.packed, member);
    p2pkv_add_items(&c->out, &due);
}

LOGS(next_batch) {
    struct p2pkv_batch batch;
    uint64_t now = number(c), to = number(c), which = number(c);
    if (!p2pkv_next_batch(logs, to, take_bytes(c), (enum p2pkv_batching)which, &batch, now))
        return;
    p2pkv_add_array(&c->out, 2);
    p2pkv_add_packed(&c->out, batch.body.bytes, batch.body.length);
    p2pkv_add_array(&c->out, batch.count);
    for (size_t i = 0; i < batch.count; i++)
        GIVE(batch.values[i]);
    free(batch.body.bytes);
}

LOGS(release) {
    EACH give(c, p2pkv_release(logs->store, number(c)));
}

LOGS(take_acks) {
    uint64_t now = number(c), from = number(c);
    p2pkv_take_acks(logs, from, take_bytes(c), now);
}

LOGS(not_delivered) {
    p2pkv_not_delivered(logs, number(c));
}

/* -- receiving */

LOGS(stage) {
    uint64_t now = number(c), from = number(c), payload_bytes = number(c), staged = number(c);
    struct p2pkv_arrival *arrival = p2pkv_arrival_read(from, take_bytes(c));
    if (arrival == NULL)
        return;
    if (arrival->payload_bytes != payload_bytes) {
        p2pkv_arrival_end(logs, arrival);
        return;
    }
    if (arrival->staged)
        arrival->values->ref = staged;
    bool stalled = !p2pkv_arrival_stage(logs, arrival, now);
    struct p2pkv_items places = {0};
    P2PKV_EACH_VALUE(v, arrival)
        if (!v->source_offset && !arrival->staged)
            p2pkv_add_uints(&places.packed, (uint64_t[]){v->offset, v->size}, 2), places.count++;
    p2pkv_add_array(&c->out, 3);
    give(c, (uintptr_t)arrival), give(c, stalled);
    p2pkv_add_items(&c->out, &places);
}

LOGS(end_arrival) {
    struct p2pkv_arrival *arrival = (void *)(uintptr_t)number(c);
    if (number(c))
        p2pkv_arrival_accept(logs, arrival, &c->out);
    p2pkv_arrival_end(logs, arrival);
}
