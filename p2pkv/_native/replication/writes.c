/* The primary's write path. The primary evaluates a write's conditions against the committed
 * objects *and* the prepared entries, and appends an unconditional operation. All replicas
 * therefore apply the same change, regardless of what each has evicted. A result that depends on a
 * log entry is returned only after that entry is committed. */

#include "private.h"
#include "tenant.h"

/* One chunk of a range deletion has at most this many keys, since other threads wait for it. */
enum { RANGE_KEYS_MAX = 1024 };

/* -- a key's state after all prepared entries */

static bool is_within(const struct p2pkv_op *range, const struct p2pkv_key *key) {
    if (key->length < range->key.length || memcmp(key->bytes, range->key.bytes, range->key.length))
        return false;
    if (p2pkv_range_spares(range->key.length, key->bytes, key->length))
        return false;
    if (!range->extra_length)
        return true;
    int order = memcmp(key->bytes, range->extra, least(key->length, range->extra_length));
    return order < 0 || (order == 0 && key->length <= range->extra_length);
}

static bool is_of(const struct entry *entry, const struct p2pkv_key *key) {
    const struct p2pkv_key *own = &entry->op.key;
    return own->hash == key->hash && own->length == key->length &&
           !memcmp(own->bytes, key->bytes, key->length);
}

static bool changes_value(const struct entry *entry) {
    return entry->op.kind <= P2PKV_OP_EVICT && !entry->done;
}

/* Returns the last uncommitted entry that sets or removes the key's value, or NULL. With `any`, the
 * key's other entries, such as EXPIRE and PIN, count too. */
static struct entry *in_flight(struct log *log, const struct p2pkv_key *key, bool any) {
    struct entry *found = entry_at(log, *chain_of(log, key));
    while (found && !(is_of(found, key) && (any || changes_value(found))))
        found = entry_at(log, found->earlier);
    uint64_t seq = MUTANT(norange) ? 0 : least(log->last_range, log->last);
    for (; seq > (found ? found->seq : log->applied); seq--) {
        struct entry *entry = entry_at(log, seq);
        if (entry->op.kind == P2PKV_OP_DELETE_RANGE && is_within(&entry->op, key))
            return entry;
    }
    return MUTANT(onlycommitted) ? NULL : found;
}

bool p2pkv_is_in_flight(Logs *logs, const struct p2pkv_key *key) {
    struct log *log = &logs->logs[key->bucket];
    const struct entry *entry = entry_at(log, *chain_of(log, key));
    while (entry && !(entry->op.kind == P2PKV_OP_EXPIRE && is_of(entry, key)))
        entry = entry_at(log, entry->earlier);
    return !log->terms.epoch || entry || in_flight(log, key, false);
}

/* A prospect is the state that a key will have once all prepared entries are committed. */
struct prospect {
    bool there;
    uint32_t flags;
    /* This uncommitted log entry decides the key's coming state. It is NULL if no entry changes the
     * key. */
    struct entry *by;
    bool on_disk; /* The value is on disk and not in memory. */
};

static struct prospect prospect_of(Logs *logs, const struct p2pkv_key *key, uint64_t now) {
    struct entry *entry = in_flight(&logs->logs[key->bucket], key, false);
    if (entry)
        return (struct prospect){entry->op.kind == P2PKV_OP_PUT, (uint32_t)entry->op.flags, entry};
    p2pkv_ref ref = p2pkv_find(logs->store, key, now);
    uint32_t flags = ref ? p2pkv_object_of(logs->store, ref).flags : 0;
    bool on_disk = !ref && p2pkv_is_on_disk(logs->store, key, &flags, now);
    return (struct prospect){ref || on_disk, flags, NULL, on_disk};
}

/* -- appending and responding */

enum p2pkv_status p2pkv_refusal(Logs *logs, uint32_t bucket, uint64_t min_replicas) {
    const struct log *log = log_of(logs, bucket);
    if (log == NULL || !log->terms.leading)
        return P2PKV_NOT_PRIMARY;
    if (!log->terms.serving)
        return P2PKV_MOVING;
    if (copies_without(log, 0) < most(min_replicas, logs->options.min_in_sync) &&
        !p2pkv_is_alone(logs->store, bucket))
        return P2PKV_NOT_ENOUGH_REPLICAS;
    return log->last - log->applied < logs->options.in_flight_max ? P2PKV_OK : P2PKV_STALLED;
}

/* Appends the entry to the primary's log, and queues it for the backups. Returns the entry, or NULL
 * if there is no memory. */
static struct entry *propose(struct log *log, struct entry *entry) {
    if (entry == NULL || !log_append(log, entry)) {
        free(entry);
        return NULL;
    }
    entry->origin = log->terms.epoch;
    for (struct follower *follower = log->followers; follower; follower = follower->next)
        follower_wake(follower);
    return entry;
}

static void wait_for(struct entry *entry, struct p2pkv_result *result, enum p2pkv_status status) {
    result->status = (uint8_t)status, result->next = entry->waiting;
    entry->waiting = result;
    result->outcome->waiting++;
}

void p2pkv_decided(Logs *logs, uint32_t bucket, enum p2pkv_status status,
                   struct p2pkv_result *result) {
    result_set(result, status, status ? 0 : p2pkv_copies(logs, bucket));
}

/* Completes an operation that changes nothing. If the result depends on the entry `because`, it
 * waits until that is committed. */
static void decline(Logs *logs, const struct p2pkv_op *op, struct entry *because,
                    enum p2pkv_status status, struct p2pkv_result *result) {
    p2pkv_abort(logs->store, op->value);
    if (because && !MUTANT(earlyrefusal))
        wait_for(because, result, status);
    else
        p2pkv_decided(logs, op->key.bucket, status, result);
}

static bool *written(Logs *logs, const struct p2pkv_key *key) {
    return &logs->written[p2pkv_chain_hash(key) % WRITTEN_PLACES];
}

/* Updates two kinds of state after a write is proposed. While a delete is uncommitted, the store is
 * told not to reject puts because of an existing value. And a key written since the last COMPARE is
 * flagged in `written`, so that an anti-entropy repair does not overwrite it. */
static void note_write(Logs *logs, struct log *log, const struct entry *entry) {
    enum p2pkv_op_kind kind = entry->op.kind;
    if (kind == P2PKV_OP_DELETE || kind == P2PKV_OP_DELETE_RANGE) {
        log->last_delete = entry->seq;
        p2pkv_set_deleting(logs->store, log->bucket, true);
    }
    if (kind == P2PKV_OP_COMPARE)
        logs->compared = log;
    if (log != logs->compared)
        return;
    if (kind == P2PKV_OP_COMPARE || kind == P2PKV_OP_DELETE_RANGE)
        memset(logs->written, kind == P2PKV_OP_DELETE_RANGE, sizeof logs->written);
    else
        *written(logs, &entry->op.key) = true;
}

/* The primary applies a PIN or UNPIN before it submits it. If an earlier entry has yet to change the
 * key, it must apply it again after that entry, as its backups do. */
static bool is_done_already(struct log *log, const struct p2pkv_op *op) {
    if (op->kind != P2PKV_OP_PIN && op->kind != P2PKV_OP_UNPIN)
        return false;
    const struct entry *last = in_flight(log, &op->key, true);
    return !in_flight(log, &op->key, false) && (!last || last->done);
}

static void append(Logs *logs, const struct p2pkv_op *op, enum p2pkv_status status,
                   struct p2pkv_result *result, uint64_t now) {
    struct log *log = &logs->logs[op->key.bucket];
    bool done = is_done_already(log, op);
    struct entry *entry = propose(log, entry_new(op));
    if (entry == NULL) {
        decline(logs, op, NULL, P2PKV_OUT_OF_MEMORY, result);
        return;
    }
    entry->done = done;
    note_write(logs, log, entry);
    wait_for(entry, result, status);
    if (!log->followers)
        advance(logs, log, now);
}

/* -- client operations */

/* Builds the PUT operation for a value. Its `extra` field points to `*soft_pin_s`, which must
 * therefore outlive the operation. */
static struct p2pkv_op put_of(Logs *logs, const struct p2pkv_key *key, p2pkv_ref value,
                              uint32_t *soft_pin_s, uint64_t now) {
    struct p2pkv_object object = p2pkv_object_of(logs->store, value);
    *soft_pin_s = object.soft_pin_s;
    if (object.expires_at)
        object.ttl_ms = (object.expires_at - now + MILLISECOND - 1) / MILLISECOND;
    return (struct p2pkv_op){P2PKV_OP_PUT, *key, object.size, object.ttl_ms, object.flags & COPIED,
                             p2pkv_checksum_of(logs->store, value), (const uint8_t *)soft_pin_s,
                             *soft_pin_s ? sizeof *soft_pin_s : 0, value};
}

static void submit_put(Logs *logs, const struct p2pkv_op *op, struct p2pkv_result *result,
                       uint64_t now) {
    struct prospect old = prospect_of(logs, &op->key, now);
    enum p2pkv_status status;
    if (!p2pkv_is_allocated(logs->store, op->value)) {
        result_set(result, P2PKV_CONFLICT, 0);
        return;
    }
    p2pkv_seal(logs->store, op->value, op->checksum);
    p2pkv_ref *parent = &result->outcome->parent;
    if (old.on_disk && p2pkv_commit_recomputed(logs->store, op->value, &op->key, *parent, now)) {
        *parent = op->value;
        p2pkv_decided(logs, op->key.bucket, P2PKV_OK, result);
    } else if (old.there &&
               p2pkv_keeps_old(old.flags, p2pkv_object_of(logs->store, op->value).flags, &status)) {
        decline(logs, op, old.by, status, result);
    } else {
        uint32_t soft_pin_s;
        struct p2pkv_op put = put_of(logs, &op->key, op->value, &soft_pin_s, now);
        append(logs, &put, P2PKV_OK, result, now);
    }
}

void p2pkv_submit(Logs *logs, const struct p2pkv_op *op, struct p2pkv_result *result,
                  uint64_t now) {
    enum p2pkv_status refusal = p2pkv_refusal(logs, op->key.bucket, result->outcome->min_replicas);
    if (refusal) {
        decline(logs, op, NULL, refusal, result);
    } else if (op->kind == P2PKV_OP_PUT) {
        submit_put(logs, op, result, now);
    } else {
        struct prospect old = prospect_of(logs, &op->key, now);
        /* A missing key is deleted too, because another replica may have kept a value that this
         * replica evicted. */
        bool missed = op->kind == P2PKV_OP_DELETE && !old.there;
        if (op->kind == P2PKV_OP_EXPIRE && !old.there)
            decline(logs, op, old.by, P2PKV_MISS, result);
        else
            append(logs, op, missed ? P2PKV_MISS : P2PKV_OK, result, now);
    }
}

/* -- range deletions. A DELETE_RANGE entry is applied without yielding the lock. So a large range
 * is first reduced by chunks of single DELETE entries, until the rest fits into one chunk. */

/* Collects up to `limit` objects that a range deletion is to remove. */
struct finding {
    Logs *logs;
    uint64_t now, limit;
    /* `count` counts the objects found in the range, and `settled` those that no uncommitted log
     * entry changes. */
    uint64_t count, settled;
    p2pkv_ref refs[RANGE_KEYS_MAX];
};

static bool find_one(void *context, p2pkv_ref ref, const struct p2pkv_key *key) {
    struct finding *found = context;
    const struct entry *by = in_flight(&found->logs->logs[key->bucket], key, false);
    uint64_t end = p2pkv_object_of(found->logs->store, ref).expires_at;
    if (by ? by->op.kind != P2PKV_OP_PUT : end && end <= found->now)
        return true;
    if (found->count == found->limit)
        return false;
    /* The index wraps around only in a deletion without a limit, which uses the counts and never
     * reads `refs`. */
    found->refs[found->count++ % RANGE_KEYS_MAX] = ref;
    found->settled += !by;
    return true;
}

/* Proposes a DELETE for each object that was found in a range. Entries commit in order, so `result`
 * waits only for the last. */
static void delete_each(struct log *log, const struct finding *found, struct p2pkv_result *result) {
    Logs *logs = found->logs;
    uint8_t key[P2PKV_KEY_MAX];
    for (uint64_t i = 0; i < found->count; i++) {
        size_t length = p2pkv_copy_key(logs->store, found->refs[i], key);
        struct p2pkv_op op = {P2PKV_OP_DELETE, p2pkv_key_in(log->bucket, key, length)};
        struct entry *entry = i + 1 < found->count ? propose(log, entry_new(&op)) : NULL;
        if (entry == NULL) {
            append(logs, &op, P2PKV_OK, result, found->now);
            return;
        }
        note_write(logs, log, entry);
    }
}

static uint64_t count_prepared(struct log *log, const struct p2pkv_op *range) {
    uint64_t count = 0;
    for (uint64_t seq = log->applied + 1; seq <= log->last; seq++) {
        const struct entry *entry = entry_at(log, seq);
        count += entry->op.kind == P2PKV_OP_PUT && is_within(range, &entry->op.key) &&
                 in_flight(log, &entry->op.key, false) == entry;
    }
    return count;
}

bool p2pkv_submit_range(Logs *logs, const struct p2pkv_key *prefix, uint64_t limit, uint64_t *count,
                        struct p2pkv_result *result, uint64_t now) {
    struct p2pkv_op op = {P2PKV_OP_DELETE_RANGE, *prefix};
    enum p2pkv_status refusal = p2pkv_refusal(logs, prefix->bucket, result->outcome->min_replicas);
    if (refusal) {
        decline(logs, &op, NULL, refusal, result);
        return false;
    }
    struct log *log = &logs->logs[prefix->bucket];
    struct p2pkv_range range = range_of(&op);
    uint64_t capacity = logs->options.in_flight_max - (log->last - log->applied);
    uint64_t chunk = most(1, least(least(limit, capacity / 2), RANGE_KEYS_MAX));
    struct finding found = {logs, now, limit >= P2PKV_ALL ? UINT64_MAX : chunk};
    if (p2pkv_walk(logs->store, &range, find_one, &found)) {
        *count += found.settled + count_prepared(log, &op);
        append(logs, &op, P2PKV_OK, result, now);
        return false;
    }
    *count += found.count;
    /* Invalidate the range on disk before the commit. That is safe, because a replica may drop disk
     * blocks at any time. It keeps the next chunk of the deletion from counting these keys
     * again. */
    p2pkv_invalidate_prefix_on_disk(logs->store, &range);
    delete_each(log, &found, result);
    return true;
}

/* -- operations that nobody waits for */

bool p2pkv_repair(Logs *logs, const struct p2pkv_key *key, p2pkv_ref value, uint64_t now) {
    struct log *log = log_of(logs, key->bucket);
    if (p2pkv_refusal(logs, key->bucket, 1) || !log->followers || in_flight(log, key, true))
        return false;
    p2pkv_ref there = p2pkv_find(logs->store, key, now);
    if (there ? value != there : value && !p2pkv_is_allocated(logs->store, value))
        return false;
    if (!there && p2pkv_is_on_disk(logs->store, key, NULL, now))
        return false;
    if (value && !there && log == logs->compared && *written(logs, key))
        return false;
    p2pkv_seal(logs->store, value, 0);
    uint32_t soft_pin_s;
    struct p2pkv_op op = value ? put_of(logs, key, value, &soft_pin_s, now)
                               : (struct p2pkv_op){P2PKV_OP_EVICT, *key};
    struct entry *entry = propose(log, entry_new(&op));
    if (entry && p2pkv_acquire(logs->store, there))
        entry->done = true, entry->held = there;
    return entry != NULL;
}

void queue_eviction(struct log *log, const struct p2pkv_key *key) {
    struct entry *entry = entry_new(&(struct p2pkv_op){P2PKV_OP_EVICT, *key});
    if (entry)
        entry->next = log->evictions, log->evictions = entry;
}

/* Appends the primary's queued evictions to the log, so that the backups free those values too. An
 * eviction is discarded if its key has been written again meanwhile. */
void propose_evictions(Logs *logs, struct log *log) {
    while (log->evictions && !p2pkv_refusal(logs, log->bucket, 1)) {
        struct entry *entry = log->evictions;
        log->evictions = entry->next;
        if (log->followers && (!prospect_of(logs, &entry->op.key, 0).there || MUTANT(evictnew)))
            propose(log, entry);
        else
            free(entry);
    }
}

void note_lost(Logs *logs, const struct p2pkv_key *key, uint64_t stamp, uint64_t checksum) {
    const uint64_t fields[] = {key->bucket, key->hash, stamp, checksum,
                               logs->logs[key->bucket].terms.leading};
    struct p2pkv_packer *out = event(logs, LOST, 5);
    for (size_t i = 0; i < 5; i++)
        p2pkv_add_uint(out, fields[i]);
}

static void collect_loss(Logs *logs, struct p2pkv_unpacker *in) {
    size_t length;
    p2pkv_unpack_array(in);
    struct log *log = &logs->logs[p2pkv_unpack_uint(in)];
    const uint8_t *bytes = p2pkv_unpack_bytes(in, &length);
    struct p2pkv_key key = p2pkv_key_in(log->bucket, bytes, length);
    uint64_t stamp = p2pkv_unpack_uint(in), checksum = p2pkv_unpack_uint(in);
    if (p2pkv_unpack_uint(in) == P2PKV_CORRUPTED || !log->terms.leading) {
        note_lost(logs, &key, stamp, checksum);
    } else {
        queue_eviction(log, &key);
        propose_evictions(logs, log);
    }
}

void collect_losses(Logs *logs) {
    struct p2pkv_packer losses = {0};
    p2pkv_take_losses(logs->store, &losses);
    /* If the list of evicted and corrupt values is lost for lack of memory, anti-entropy finds them
     * later. */
    if (!losses.failed) {
        struct p2pkv_unpacker in = {losses.bytes, losses.bytes + losses.length};
        for (size_t left = p2pkv_unpack_array(&in); left > 0; left--)
            collect_loss(logs, &in);
    }
    free(losses.bytes);
}
