/* Appends, commits and discards log entries, and completes the writes that wait for them. */

#include "private.h"

/* -- writes and their results */

struct p2pkv_outcome *p2pkv_outcome_begin(size_t count, uint64_t min_replicas, uint64_t token) {
    struct p2pkv_outcome *outcome = malloc(sizeof *outcome + count * sizeof *outcome->results);
    if (outcome == NULL)
        return NULL;
    *outcome =
        (struct p2pkv_outcome){token, .min_replicas = min_replicas, .count = count, .waiting = 1};
    for (size_t i = 0; i < count; i++)
        outcome->results[i] = (struct p2pkv_result){outcome};
    return outcome;
}

static void finish_by_event(Logs *logs, struct p2pkv_outcome *outcome) {
    struct p2pkv_packer *out = event(logs, FINISHED, 2);
    p2pkv_add_uint(out, outcome->token);
    p2pkv_add_array(out, outcome->count);
    for (struct p2pkv_result *r = outcome->results; r < outcome->results + outcome->count; r++)
        p2pkv_add_uints(out, (uint64_t[]){r->status, r->copies}, 2);
    logs->urgent = true;
    free(outcome);
}

void p2pkv_outcome_end(Logs *logs, struct p2pkv_outcome *outcome) {
    if (--outcome->waiting)
        return;
    if (outcome->token)
        finish_by_event(logs, outcome);
    else
        *logs->finished_end = outcome, logs->finished_end = &outcome->next;
}

struct p2pkv_outcome *p2pkv_take_finished(Logs *logs) {
    struct p2pkv_outcome *outcome = logs->finished;
    if (outcome && !(logs->finished = outcome->next))
        logs->finished_end = &logs->finished;
    return outcome;
}

/* Sets the result of one key's write. A successful write with fewer than `min_replicas` copies is
 * reported as NOT_ENOUGH_REPLICAS, although it has taken effect. */
void result_set(struct p2pkv_result *result, enum p2pkv_status status, uint8_t copies) {
    bool few = !status && copies < result->outcome->min_replicas;
    result->status = (uint8_t)(few ? P2PKV_NOT_ENOUGH_REPLICAS : status);
    result->copies = copies;
}

static void respond_committed(Logs *logs, struct log *log, struct entry *entry) {
    for (struct p2pkv_result *result; (result = entry->waiting);) {
        entry->waiting = result->next;
        /* If a replica was lost while the entry was in flight, the remaining members have committed
         * it, and they may be fewer than `min_in_sync`. */
        if (!result->status && copies_without(log, 0) < logs->options.min_in_sync)
            result->status = P2PKV_NOT_ENOUGH_REPLICAS;
        result_set(result, result->status, copies_without(log, entry->without));
        p2pkv_outcome_end(logs, result->outcome);
    }
}

static void respond_unknown(Logs *logs, struct entry *entry) {
    for (struct p2pkv_result *result; (result = entry->waiting);) {
        entry->waiting = result->next;
        if (MUTANT(abandonok))
            result_set(result, result->status, 1);
        else
            result_set(result, P2PKV_INDETERMINATE, 0);
        p2pkv_outcome_end(logs, result->outcome);
    }
}

void p2pkv_abandon(Logs *logs, uint32_t bucket) {
    struct log *log = &logs->logs[bucket];
    for (uint64_t seq = log->applied + 1; seq <= log->last; seq++)
        respond_unknown(logs, entry_at(log, seq));
}

/* -- appending */

void p2pkv_prefetch_log(Logs *logs, uint64_t bucket, int depth) {
    const struct log *log = log_of(logs, bucket);
    if (log == NULL)
        return;
    if (depth == 0) {
        p2pkv_prefetch_bytes(log, sizeof *log);
    } else if (depth == 1) {
        if (log->followers)
            p2pkv_prefetch_bytes(log->followers, sizeof *log->followers);
        __builtin_prefetch(log->ring);
    } else if (log->applied < log->last) {
        p2pkv_prefetch_bytes(entry_at(log, log->applied + 1), sizeof(struct entry));
    }
}

struct entry *entry_new(const struct p2pkv_op *op) {
    struct entry *entry = malloc(sizeof *entry + op->key.length + op->extra_length);
    if (entry == NULL)
        return NULL;
    *entry = (struct entry){*op};
    entry->op.key.bytes = memcpy(entry->bytes, op->key.bytes, op->key.length);
    entry->op.extra = entry->bytes + op->key.length;
    if (op->extra_length)
        memcpy(entry->bytes + op->key.length, op->extra, op->extra_length);
    return entry;
}

void entries_free(struct entry *first) {
    for (struct entry *entry; (entry = first); free(entry))
        first = entry->next;
}

static bool grow(struct log *log) {
    uint64_t capacity = most(4, 2 * log->capacity);
    struct entry **ring = malloc(capacity * sizeof *ring);
    if (ring == NULL)
        return false;
    for (uint64_t seq = log->applied + 1; seq <= log->last; seq++)
        ring[seq & (capacity - 1)] = entry_at(log, seq);
    free(log->ring);
    log->ring = ring, log->capacity = capacity;
    return true;
}

bool log_append(struct log *log, struct entry *entry) {
    if (log->last - log->applied == log->capacity && !grow(log))
        return false;
    uint64_t *chain = chain_of(log, &entry->op.key);
    entry->earlier = *chain;
    *chain = entry->seq = ++log->last;
    log->ring[entry->seq & (log->capacity - 1)] = entry;
    if (entry->op.kind == P2PKV_OP_DELETE_RANGE)
        log->last_range = entry->seq;
    if (entry->op.flags & NO_MEMORY)
        log->last_no_memory = entry->seq;
    return true;
}

/* -- committing and discarding */

void add_entry(struct p2pkv_packer *out, const struct entry *entry) {
    p2pkv_add_array(out, 3);
    p2pkv_add_uint(out, entry->seq);
    p2pkv_add_uint(out, entry->origin);
    add_op(out, &entry->op);
}

static void entry_end(Logs *logs, struct log *log, struct entry *entry, bool committed) {
    if (logs->options.traced) {
        struct p2pkv_packer *out = event(logs, TRACED, 4);
        p2pkv_add_uint(out, log->bucket);
        add_entry(out, entry);
        p2pkv_add_uint(out, committed);
        p2pkv_add_uint(out, log->terms.leading);
    }
    if (entry->seq == log->last_delete)
        p2pkv_set_deleting(logs->store, log->bucket, false);
    p2pkv_release(logs->store, entry->held);
    free(entry);
}

/* Prefetches what committing the next log entries will touch, so that their cache misses overlap.
 * Returns the sequence number of the last of them. */
static uint64_t prefetch(Logs *logs, const struct log *log, uint64_t end) {
    const struct p2pkv_key *keys[P2PKV_PREFETCHED];
    size_t count = least(end - log->applied, P2PKV_PREFETCHED);
    for (size_t i = 0; i < count; i++)
        keys[i] = &entry_at(log, log->applied + 1 + i)->op.key;
    if (count > 1)
        p2pkv_prefetch_removals(logs->store, keys, count);
    return log->applied + count;
}

void log_commit(Logs *logs, struct log *log, uint64_t end, uint64_t now) {
    for (uint64_t fetched = 0; log->applied < least(end, log->last);) {
        if (fetched <= log->applied)
            fetched = prefetch(logs, log, least(end, log->last));
        struct entry *entry = entry_at(log, log->applied + 1);
        log->applied++;
        apply(logs, log, entry, now);
        respond_committed(logs, log, entry);
        entry_end(logs, log, entry, true);
    }
}

void log_truncate(Logs *logs, struct log *log, uint64_t last) {
    for (; log->last > most(last, log->applied); log->last--) {
        struct entry *entry = entry_at(log, log->last);
        *chain_of(log, &entry->op.key) = entry->earlier;
        p2pkv_abort(logs->store, entry->op.value);
        respond_unknown(logs, entry);
        entry_end(logs, log, entry, false);
    }
}

void p2pkv_take_commit(Logs *logs, uint32_t bucket, uint64_t commit, uint64_t now) {
    log_commit(logs, &logs->logs[bucket], commit, now);
}

void p2pkv_reconcile(Logs *logs, uint32_t bucket, uint64_t base, const uint64_t *origins,
                     size_t count, uint64_t now) {
    struct log *log = &logs->logs[bucket];
    log_commit(logs, log, base, now);
    uint64_t common = log->applied;
    while (common < least(log->last, base + count) &&
           (entry_at(log, common + 1)->origin == origins[common - base] || MUTANT(origins)))
        common++;
    if (!MUTANT(keepsuffix))
        log_truncate(logs, log, common);
}

void p2pkv_restart(Logs *logs, uint32_t bucket, uint64_t base) {
    struct log *log = &logs->logs[bucket];
    log_truncate(logs, log, 0);
    log->applied = log->last = base;
    log->last_range = log->last_no_memory = 0;
    memset(log->chains, 0, sizeof log->chains);
}

/* -- all logs of a node */

Logs *p2pkv_logs_open(struct p2pkv_store *store, const struct p2pkv_log_options *options) {
    Logs *logs = calloc(1, sizeof *logs + options->buckets * sizeof *logs->logs);
    if (logs == NULL)
        return NULL;
    logs->options = *options, logs->store = store, logs->finished_end = &logs->finished;
    for (uint32_t bucket = 0; bucket < options->buckets; bucket++)
        logs->logs[bucket].bucket = bucket;
    return logs;
}

void p2pkv_logs_close(Logs *logs) {
    for (struct log *log = logs->logs; log < logs->logs + logs->options.buckets; log++) {
        p2pkv_abandon(logs, log->bucket);
        for (uint64_t seq = log->applied + 1; seq <= log->last; seq++)
            free(entry_at(log, seq));
        while (log->followers)
            follower_remove(logs, &log->followers);
        entries_free(log->evictions);
        free(log->ring);
    }
    while (logs->finished)
        free(p2pkv_take_finished(logs));
    free(logs->events.packed.bytes);
    free(logs);
}

void p2pkv_take_events(Logs *logs, struct p2pkv_packer *out) {
    collect_losses(logs);
    p2pkv_add_items(out, &logs->events);
    logs->urgent = false;
}

bool p2pkv_take_urgency(Logs *logs) {
    bool urgent = logs->urgent;
    logs->urgent = false;
    return urgent;
}
