/* The backup side of replication. A backup accepts a batch (an *arrival*) in two steps: it
 * allocates memory, and later appends the entries. In between, the values are received without the
 * store's lock. The log's *terms* (role, epoch and primary) may change meanwhile, so the second
 * step repeats all checks.
 *
 * If the backup has no memory for a value, it continues without that key, reports this to the
 * primary, and does not count as a copy of the value. */

#include <errno.h>

#include "private.h"

/* The number of threads that copy a batch's values from the primary's shared memory. A client is
 * waiting for the copy, and one core cannot saturate the memory bandwidth. */
enum { PULL_THREADS = 2 };

/* Returns the log for received entries if their sender is its primary in the same epoch (I2), and
 * NULL otherwise. */
static struct log *following(Logs *logs, p2pkv_member from, const struct prepare *prepare) {
    struct log *log = log_of(logs, prepare->bucket);
    if (log == NULL || !log->terms.primary)
        return NULL;
    bool in_step = log->terms.primary == from && log->terms.epoch == prepare->epoch;
    return in_step || MUTANT(anyprimary) ? log : NULL;
}

static bool is_wanted(const struct prepare *prepare, const struct entry *entry) {
    return prepare->from && entry->seq >= prepare->from;
}

/* -- allocating */

/* Commits up to the primary's commit point, and applies the batch's EVICT entries early, before
 * they are committed. That is safe, because a backup may evict any value. It frees memory for the
 * batch's puts, which would otherwise evict different values than the primary did. */
static void commit_and_evict(Logs *logs, struct log *log, struct prepare *prepare, uint64_t now) {
    log_commit(logs, log, prepare->commit, now);
    if (prepare->entries && (prepare->entries->seq <= log->last + 1 || MUTANT(gap)))
        prepare->from = log->last + 1;
    for (const struct entry *entry = prepare->entries; entry; entry = entry->next) {
        p2pkv_prefetch_entry(logs->store, &entry->op.key, 0);
        if (entry->op.kind == P2PKV_OP_EVICT && is_wanted(prepare, entry))
            p2pkv_remove(logs->store, p2pkv_find(logs->store, &entry->op.key, 0), P2PKV_EVICTED);
    }
}

static enum p2pkv_status allocate(Logs *logs, const struct p2pkv_op *op,
                                  struct p2pkv_arriving *value, uint64_t now) {
    uint32_t flags = (op->flags & COPIED) | P2PKV_DECIDED;
    struct p2pkv_put put = {op->key, op->size, {.ttl_ms = op->ttl_ms, .flags = flags}};
    if (op->extra_length == sizeof put.options.soft_pin_s)
        memcpy(&put.options.soft_pin_s, op->extra, op->extra_length);
    struct p2pkv_allocation made = p2pkv_allocate(logs->store, &put, NULL, now);
    value->ref = made.ref;
    return made.status;
}

/* Prefetches these buckets' logs and their first uncommitted entries into the CPU cache. A batch
 * typically touches many buckets, with few entries each, and commits the entries of an earlier
 * batch. */
static void prefetch_logs(Logs *logs, const struct prepare *first, size_t count) {
    const struct p2pkv_key *keys[P2PKV_PREFETCHED];
    size_t waiting = 0;
    for (int depth = 0; depth < P2PKV_PREFETCH_DEPTH; depth++)
        for (size_t i = 0; i < count; i++)
            p2pkv_prefetch_log(logs, first[i].bucket, depth);
    for (size_t i = 0; i < count; i++) {
        const struct log *log = log_of(logs, first[i].bucket);
        if (log && log->applied < log->last)
            keys[waiting++] = &entry_at(log, log->applied + 1)->op.key;
    }
    p2pkv_prefetch_removals(logs->store, keys, waiting);
}

bool p2pkv_arrival_stage(Logs *logs, struct p2pkv_arrival *arrival, uint64_t now) {
    struct prepare *end = arrival->prepares + arrival->prepare_count;
    for (const struct prepare *prepare = arrival->prepares; prepare < end; prepare++)
        for (const struct entry *entry = prepare->entries; entry; entry = entry->next)
            p2pkv_prefetch(logs->store, &entry->op.key);
    for (struct prepare *prepare = arrival->prepares; prepare < end; prepare++) {
        if ((prepare - arrival->prepares) % P2PKV_PREFETCHED == 0)
            prefetch_logs(logs, prepare, least(P2PKV_PREFETCHED, (size_t)(end - prepare)));
        struct log *log = following(logs, arrival->from, prepare);
        if (log)
            commit_and_evict(logs, log, prepare, now);
    }
    bool stalled = false;
    struct p2pkv_arriving *value = arrival->values;
    for (const struct prepare *prepare = arrival->prepares; prepare < end; prepare++)
        for (const struct entry *entry = prepare->entries; entry; entry = entry->next) {
            if (entry->op.kind != P2PKV_OP_PUT)
                continue;
            if (is_wanted(prepare, entry) && !arrival->staged)
                stalled |= allocate(logs, &entry->op, value, now) == P2PKV_STALLED;
            if (p2pkv_acquire(logs->store, value->ref))
                value->offset = p2pkv_object_of(logs->store, value->ref).offset;
            else
                value->ref = 0;
            value++;
        }
    return !stalled;
}

/* -- receiving the bytes of replicated values */

/* Lists the values that a backup has to pull from the primary's arena. The caller frees the list.
 * Returns NULL if there is no memory. */
static p2pkv_pulled *list_pulled(const struct p2pkv_arrival *arrival, size_t *count) {
    p2pkv_pulled *pulled = malloc((arrival->count + 1) * sizeof *pulled);
    *count = 0;
    P2PKV_EACH_VALUE(v, arrival)
        if (pulled && v->ref && v->source_offset)
            pulled[(*count)++] = (p2pkv_pulled){v->source_offset, v->offset, v->size, v->version};
    return pulled;
}

int p2pkv_arrival_pull(uintptr_t address, uintptr_t arena, uintptr_t source,
                       uint64_t source_bytes) {
    size_t count;
    p2pkv_pulled *pulled = list_pulled((void *)address, &count);
    /* Pulled values bypass the processor's caches whatever their size, since nobody reads a
     * backup's value soon. */
    int error = pulled ? 0 : ENOMEM;
    if (count)
        error = p2pkv_pull(source, source_bytes, arena, UINT64_MAX, pulled, count, PULL_THREADS, 0);
    free(pulled);
    return error;
}

int p2pkv_arrival_pull_by_rdma(const struct p2pkv_arrival *arrival, uintptr_t arena,
                               p2pkv_route *route, const p2pkv_rdma_limits *limits) {
    size_t count;
    p2pkv_pulled *pulled = list_pulled(arrival, &count);
    int error = pulled ? 0 : ENOMEM;
    if (count)
        error = p2pkv_rdma_pull(route, arena, pulled, count, limits);
    free(pulled);
    return error;
}

uint64_t p2pkv_arrival_verify(uintptr_t address, uintptr_t arena) {
    const struct p2pkv_arrival *arrival = (void *)address;
    uint64_t corrupt = 0;
    P2PKV_EACH_VALUE(v, arrival)
        if (v->ref && v->checksum)
            corrupt += v->corrupt = p2pkv_hash((void *)(arena + v->offset), v->size) != v->checksum;
    return corrupt;
}

/* -- appending */

static bool accept_put(Logs *logs, struct log *log, struct entry *entry,
                       struct p2pkv_arriving *value) {
    if (!value->ref || value->corrupt) {
        struct p2pkv_op *op = &entry->op;
        *op = (struct p2pkv_op){P2PKV_OP_EVICT, op->key, .flags = NO_MEMORY, .extra = op->extra};
        note_lost(logs, &op->key, stamp_of(entry), 0);
        return log_append(log, entry);
    }
    /* The received value is no longer allocated if the bucket was dropped and received again
     * meanwhile. */
    if (!p2pkv_is_allocated(logs->store, value->ref) || !log_append(log, entry))
        return false;
    /* A softened pin is reported like a dropped copy, so that the primary checks its pins. */
    if (entry->op.flags & P2PKV_HARD_PIN &&
        !(p2pkv_object_of(logs->store, value->ref).flags & P2PKV_HARD_PIN))
        note_lost(logs, &entry->op.key, stamp_of(entry), 0);
    p2pkv_seal(logs->store, value->ref, value->checksum);
    p2pkv_release(logs->store, value->ref);
    entry->op.value = value->ref, value->ref = 0;
    return true;
}

static void accept_prepare(Logs *logs, struct log *log, struct prepare *prepare,
                           struct p2pkv_arriving *value) {
    for (struct entry *entry; (entry = prepare->entries);) {
        prepare->entries = entry->next;
        bool put = entry->op.kind == P2PKV_OP_PUT;
        bool next = is_wanted(prepare, entry) && (entry->seq == log->last + 1 || MUTANT(gap)) &&
                    log->last - log->applied < LOG_ENTRIES_MAX;
        if (!next || !(put ? accept_put(logs, log, entry, value) : log_append(log, entry)))
            free(entry);
        value += put;
    }
}

static void count_bytes(Logs *logs, const struct p2pkv_arrival *arrival) {
    uint64_t *pulled = arrival->by_rdma ? &logs->counters.rdma_bytes : &logs->counters.pulled_bytes;
    P2PKV_EACH_VALUE(v, arrival)
        if (v->ref)
            *(v->source_offset ? pulled : &logs->counters.tcp_bytes) += v->size;
}

void p2pkv_arrival_accept(Logs *logs, struct p2pkv_arrival *arrival, struct p2pkv_packer *answer) {
    struct p2pkv_items acks = {0};
    count_bytes(logs, arrival);
    for (size_t i = 0; i < arrival->prepare_count; i++) {
        struct prepare *prepare = &arrival->prepares[i];
        struct log *log = following(logs, arrival->from, prepare);
        if (log) {
            accept_prepare(logs, log, prepare, &arrival->values[prepare->first_value]);
            add_ack(&acks.packed, log), acks.count++;
        }
    }
    p2pkv_add_array(answer, 1);
    p2pkv_add_items(answer, &acks);
}

void p2pkv_arrival_end(Logs *logs, struct p2pkv_arrival *arrival) {
    for (size_t i = 0; i < arrival->count; i++)
        if (arrival->values[i].ref) {
            p2pkv_abort(logs->store, arrival->values[i].ref);
            p2pkv_release(logs->store, arrival->values[i].ref);
        }
    arrival_free(arrival);
}
