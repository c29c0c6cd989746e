/* Applies a committed log entry to the store. The effect is the same on every replica, regardless
 * of what that replica has evicted. */

#include "private.h"

enum {
    /* The name of a slice, a part of a bucket's keys that copies compare, has this many bytes
     * (digests.Slice). */
    SLICE_BYTES = 3,
    /* A slice of a bucket's keys is selected by at most this many bits of their hashes, as in
     * digests.py. */
    SLICE_BITS_MAX = 16
};

static void remove_key(Logs *logs, const struct p2pkv_key *key, enum p2pkv_reason reason) {
    p2pkv_delete(logs->store, key, reason, 0);
}

static void apply_put(Logs *logs, const struct entry *entry, uint64_t now) {
    if (entry->done) {
        p2pkv_restamp(logs->store, entry->op.value, stamp_of(entry));
        return;
    }
    p2pkv_ref none = 0, *parent = entry->waiting ? &entry->waiting->outcome->parent : &none;
    if (p2pkv_commit(logs->store, entry->op.value, stamp_of(entry), *parent, now)) {
        /* The new value could not be committed, and the key's old one must not be served in its
         * place. */
        remove_key(logs, &entry->op.key, P2PKV_EVICTED);
        p2pkv_add_tombstone(logs->store, &entry->op.key);
    }
    *parent = entry->op.value;
}

/* Handles, on the primary, an EXPIRE whose value reached its old expiry time before the entry was
 * committed. Readers may already have seen a miss, so the value must not reappear. Backups cannot
 * detect this case and would extend the TTL, so an eviction is queued for them. */
static void miss_expiry(Logs *logs, struct log *log, const struct entry *entry) {
    p2pkv_remove(logs->store, p2pkv_find(logs->store, &entry->op.key, 0), P2PKV_EXPIRED);
    queue_eviction(log, &entry->op.key);
    if (entry->waiting)
        entry->waiting->status = P2PKV_MISS;
}

/* Sets a key's TTL. A backup applies the entry later than the primary, possibly after the old
 * expiry time, so it also accepts a value that expired up to `lapsed_kept_ns` ago. */
static void apply_expiry(Logs *logs, struct log *log, const struct entry *entry, uint64_t now) {
    const struct p2pkv_op *op = &entry->op;
    uint64_t late = log->terms.serving ? 0 : least(now, logs->options.lapsed_kept_ns);
    p2pkv_ref ref = p2pkv_find(logs->store, &op->key, now - late);
    p2pkv_add_tombstone(logs->store, &op->key);
    uint64_t expires_at = op->ttl_ms ? now + op->ttl_ms * MILLISECOND : 0;
    if (ref) {
        p2pkv_expire(logs->store, ref, expires_at);
        return;
    }
    if (MUTANT(keepend) || p2pkv_expire_on_disk(logs->store, &op->key, expires_at, now - late))
        return;
    /* A block that has expired or is not verified yet must not return with its old expiry. */
    p2pkv_invalidate_on_disk(logs->store, &op->key);
    if (log->terms.leading)
        miss_expiry(logs, log, entry);
}

static bool remove_object(void *store, p2pkv_ref ref, const struct p2pkv_key *key) {
    p2pkv_remove(store, ref, P2PKV_DELETED);
    return true;
}

/* Deletes a range. It does not use `p2pkv_delete_range`, which yields the lock and would let other
 * threads see half of this entry. */
static void apply_range(Logs *logs, const struct p2pkv_op *op) {
    struct p2pkv_range range = range_of(op);
    if (!MUTANT(rangeunnoted))
        p2pkv_add_range_tombstone(logs->store, &range);
    p2pkv_walk(logs->store, &range, remove_object, logs->store);
    p2pkv_invalidate_prefix_on_disk(logs->store, &range);
}

/* Reports a PIN or UNPIN to Python, because only Python tracks who pins what, and until when. */
static void apply_pin(Logs *logs, const struct p2pkv_op *op, uint64_t now) {
    p2pkv_ref ref = p2pkv_find(logs->store, &op->key, now);
    if (!ref) {
        if (op->kind == P2PKV_OP_UNPIN)
            p2pkv_unpin_on_disk(logs->store, &op->key);
        else /* The primary then checks the bucket's pins, and sends the value again. */
            note_lost(logs, &op->key, 0, 0);
        return;
    }
    if (op->kind == P2PKV_OP_UNPIN)
        p2pkv_repin(logs->store, ref, 0, P2PKV_SOFT_PIN | P2PKV_HARD_PIN);
    struct p2pkv_packer *out = event(logs, PINNED, 3);
    p2pkv_add_uint(out, op->key.bucket);
    p2pkv_add_uint(out, ref);
    add_op(out, op);
}

/* Appends the hashes of the keys with uncommitted entries or queued evictions, in which the copies
 * may legitimately differ. */
static void add_unsettled(struct p2pkv_packer *out, const struct log *log) {
    struct p2pkv_items hashes = {0};
    for (uint64_t seq = log->applied + 1; seq <= log->last; seq++, hashes.count++)
        p2pkv_add_uint(&hashes.packed, entry_at(log, seq)->op.key.hash);
    for (const struct entry *entry = log->evictions; entry; entry = entry->next, hashes.count++)
        p2pkv_add_uint(&hashes.packed, entry->op.key.hash);
    out->failed |= hashes.packed.failed;
    p2pkv_add_items(out, &hashes);
}

static void take_note(Logs *logs, struct log *log, const struct entry *entry) {
    collect_losses(logs);
    const uint8_t *slice = entry->op.extra;
    struct p2pkv_packer *out = event(logs, NOTED, 5);
    p2pkv_add_uint(out, log->bucket);
    p2pkv_add_uint(out, stamp_of(entry));
    p2pkv_add_summary(logs->store, log->bucket, out);
    if (entry->op.extra_length == SLICE_BYTES && slice[0] <= SLICE_BITS_MAX)
        p2pkv_add_stamps(logs->store, log->bucket, slice[0], slice[1] << 8 | slice[2], out);
    else
        p2pkv_add_nil(out);
    add_unsettled(out, log);
}

void apply(Logs *logs, struct log *log, const struct entry *entry, uint64_t now) {
    const struct p2pkv_op *op = &entry->op;
    switch (op->kind) {
    case P2PKV_OP_PUT:
        apply_put(logs, entry, now);
        break;
    case P2PKV_OP_DELETE:
        remove_key(logs, &op->key, P2PKV_DELETED);
        break;
    case P2PKV_OP_EVICT:
        remove_key(logs, &op->key, P2PKV_EVICTED);
        if (op->flags & NO_MEMORY)
            p2pkv_add_tombstone(logs->store, &op->key);
        break;
    case P2PKV_OP_EXPIRE:
        apply_expiry(logs, log, entry, now);
        break;
    case P2PKV_OP_DELETE_RANGE:
        apply_range(logs, op);
        break;
    case P2PKV_OP_PIN:
    case P2PKV_OP_UNPIN:
        if (!entry->done)
            apply_pin(logs, op, now);
        break;
    case P2PKV_OP_COMPARE:
        take_note(logs, log, entry);
    }
}
