/*
 * Decides what is written to the disk below the memory, and what is invalidated there.
 *
 * There is one rule: a block that the disk finds in an open bucket is its key's committed value. So
 * each change invalidates the key's block in the same step, and a block is begun only for a
 * committed object. Both happen under the store's lock.
 *
 * Values are written soon after their commit. Then a crash loses little, and eviction never waits.
 */

#include "private.h"

enum {
    /* A queue for the disk holds this many values. One that does not fit is written when it is
     * evicted. */
    QUEUE_MAX = 1 << 18,
    /* Eviction copies a value to the disk's buffer under the store's lock only up to this size. The
     * writer also ends a chunk after this many bytes. */
    COPIED_MAX = 1 << 20,
    /* A batch job's value that lives for at most this many seconds is not worth the drive's wear. */
    FLEETING_S = 5,
    /* These flags of a value are stored with its block on disk. Pins concern only the memory. */
    KEPT = P2PKV_WRITE_ONCE | P2PKV_BATCH
};

bool p2pkv_tier_open(Store *store, const struct p2pkv_tier_options *options) {
    struct tier *tier = &store->tier;
    tier->options = *options;
    tier->ghosts = calloc(options->ghosts + 1, sizeof *tier->ghosts);
    if (tier->ghosts == NULL)
        return false;
    tier->disk = (void *)(uintptr_t)options->disk;
    /* Entry 0 is marked as expired, which tells clients that a key missing from the index may be on
     * disk (index.h). */
    store->entries[0].expires_at = 1;
    return !options->thread || writer_start(store);
}

/* -- finding */

bool tier_find(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now) {
    if (!store->tier.disk || !is_open(store, key->bucket))
        return false;
    *block = (struct p2pkv_block){key->bytes, key->length, key->bucket};
    return p2pkv_disk_find(store->tier.disk, block, now);
}

bool p2pkv_is_on_disk(const Store *store, const struct p2pkv_key *key, uint32_t *flags,
                      uint64_t now) {
    struct p2pkv_block block;
    bool found = tier_find(store, key, &block, now);
    if (found && flags != NULL)
        *flags = block.flags;
    return found;
}

/* -- invalidating */

void p2pkv_invalidate_on_disk(Store *store, const struct p2pkv_key *key) {
    if (!store->tier.disk || !is_open(store, key->bucket))
        return;
    p2pkv_disk_invalidate(store->tier.disk, key->bucket, key->bytes, key->length);
    /* The change is noted even without a block, because the disk may have evicted the block after
     * it was sent to a learner. */
    if (!MUTANT(quietvoid))
        note_change(store, key);
}

void p2pkv_invalidate_prefix_on_disk(Store *store, const struct p2pkv_range *range) {
    if (!store->tier.disk || !is_open(store, range->bucket) || MUTANT(keeprange))
        return;
    struct p2pkv_disk_range all = {range->prefix, range->prefix, (uint32_t)range->prefix_length, 0};
    p2pkv_disk_invalidate_range(store->tier.disk, range->bucket, &all, UINT64_MAX);
    note_change(store, &(struct p2pkv_key){range->prefix, 0, range->bucket});
}

uint64_t p2pkv_revive_on_disk(Store *store, uint32_t bucket) {
    if (!store->tier.disk || !is_open(store, bucket))
        return 0;
    return p2pkv_disk_confirm_if(store->tier.disk, bucket, tombstones_spare,
                                 &store->buckets[bucket].tombstones);
}

void p2pkv_settle(const Store *store) {
    if (store->tier.disk)
        p2pkv_disk_settle(store->tier.disk);
}

bool p2pkv_is_settled(const Store *store) {
    return !store->tier.disk || p2pkv_disk_is_settled(store->tier.disk);
}

/* -- admission */

/* Returns the slot that remembers this key if it was evicted without a second use, and sets `*name`
 * to the short hash that the slot then holds. */
static uint16_t *ghost_of(const Store *store, const struct p2pkv_key *key, uint16_t *name) {
    *name = (uint16_t)(key->hash >> 16) | 1;
    return &store->tier.ghosts[p2pkv_chain_hash(key) % store->tier.options.ghosts];
}

static bool is_admitted(const Store *store, uint32_t id, const struct p2pkv_key *key) {
    uint32_t proven = ADMITTED | LOADED | P2PKV_COLD | P2PKV_COSTLY;
    if (!store->tier.options.ghosts || store->records[id].flags & proven ||
        store->records[id].of_directory)
        return true;
    uint16_t name, *ghost = ghost_of(store, key, &name);
    return *ghost == name;
}

static bool is_fleeting(const Store *store, uint32_t id) {
    return store->records[id].flags & P2PKV_BATCH &&
           has_expired(store, id, store->now + (uint64_t)FLEETING_S * SECOND);
}

/* Queues a value to be written to disk. Returns false if the queue is full, or gets no memory. */
static bool enqueue(struct write_queue *queue, p2pkv_ref ref) {
    if (queue->refs == NULL)
        queue->refs = malloc(QUEUE_MAX * sizeof *queue->refs);
    if (queue->refs == NULL || queue->count == QUEUE_MAX)
        return false;
    /* An empty queue for the disk begins at the start of its array again, so that only a backlog
     * takes pages. */
    if (!queue->count)
        queue->first = 0, queue->over_budget = false;
    queue->refs[(queue->first + queue->count++) % QUEUE_MAX] = ref;
    return true;
}

void tier_admit(Store *store, uint32_t id) {
    struct tier *tier = &store->tier;
    if (!tier->disk || ring_of(store, id) == HOT_RING || store->records[id].flags & DORMANT ||
        is_fleeting(store, id))
        return;
    store->records[id].flags |= ADMITTED;
    tier->counts.queued += enqueue(&tier->queues[slot_of(store, id)], ref_of(store, id));
    writer_wake(store);
}

void p2pkv_tier_take_move(Store *store, p2pkv_ref ref) {
    struct tier *tier = &store->tier;
    if (tier->disk && ref)
        tier->counts.moves_queued += enqueue(&tier->moves, ref);
    writer_wake(store);
}

void tier_replace(Store *store, uint32_t id, const struct p2pkv_key *key) {
    if (!MUTANT(keepold))
        p2pkv_invalidate_on_disk(store, key);
    if (is_admitted(store, id, key))
        tier_admit(store, id);
}

/* This sweep finds the values that were read and so deserve the disk. Readers only set reference
 * bits, and eviction would not look at those before the memory is full. */
void tier_sweep(Store *store, uint64_t steps) {
    struct tier *tier = &store->tier;
    for (steps = tier->options.ghosts ? min(steps, store->numbers.used) : 0; steps > 0; steps--) {
        uint32_t id = tier->swept = (tier->swept + 1) % store->numbers.used;
        const struct record *record = &store->records[id];
        if (p2pkv_reference_bits(store->index)[id] && record->state == COMMITTED &&
            !(record->flags & ADMITTED))
            tier_admit(store, id);
    }
}

void tier_readmit(Store *store, uint32_t id) {
    const struct record *record = &store->records[id];
    if (record->state != COMMITTED || !(record->flags & ADMITTED))
        return;
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    if (!p2pkv_is_on_disk(store, &key, NULL, store->now))
        tier_admit(store, id);
}

/* -- writing */

static enum p2pkv_disk_answer begin(Store *store, uint32_t id, struct p2pkv_block *block,
                                    bool moved, uint64_t now) {
    uint8_t key[P2PKV_KEY_MAX];
    struct p2pkv_object object = p2pkv_object_of(store, id);
    *block = (struct p2pkv_block){
        .key = key,
        .key_length = (uint32_t)p2pkv_copy_key(store, id, key),
        .bucket = object.bucket,
        .stamp = object.stamp,
        .size = object.size,
        .expires_at = object.expires_at,
        .checksum = p2pkv_checksum_of(store, id),
        .flags = object.flags & KEPT,
        .moved = moved || store->records[id].flags & P2PKV_COLD,
    };
    enum p2pkv_disk_answer answer = p2pkv_disk_begin(store->tier.disk, block, now);
    block->key = NULL;
    return answer;
}

bool tier_keeps(Store *store, uint32_t id) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    struct p2pkv_block block;
    if (tier_find(store, &key, &block, store->now))
        return true;
    if (is_fleeting(store, id))
        return false;
    if (!is_admitted(store, id, &key)) {
        uint16_t name, *ghost = ghost_of(store, &key, &name);
        *ghost = name;
        return false;
    }
    bool begun = store->entries[id].size <= COPIED_MAX &&
                 begin(store, id, &block, false, store->now) == P2PKV_DISK_BEGUN;
    if (begun)
        p2pkv_disk_fill(store->tier.disk, &block, header_of(store, id) + 1);
    store->tier.counts.skipped += !begun;
    return begun;
}

struct write {
    p2pkv_ref ref; /* A write to disk holds a reference to this value while it copies the bytes. */
    const void *value;
    struct p2pkv_block block;
};

/* Begins the writes of one chunk of queued values, and returns how many were begun. A value that
 * the disk cannot take yet stays first in its queue. */
static size_t begin_chunk(Store *store, struct write_queue *queue,
                          struct write writes[STEPS_PER_YIELD], uint64_t now) {
    struct tier_counts *counts = &store->tier.counts;
    bool moved = queue == &store->tier.moves;
    uint64_t *taken = moved ? &counts->moves_taken : &counts->taken, count = 0, bytes = 0;
    uint64_t end = *taken + min(queue->count, STEPS_PER_YIELD);
    for (; *taken < end && bytes < COPIED_MAX; ++*taken, queue->first++, queue->count--) {
        struct write *write = &writes[count];
        write->ref = queue->refs[queue->first % QUEUE_MAX];
        uint32_t id = id_of(store, write->ref, COMMITTED, COMMITTED);
        if (!id || has_expired(store, id, now) || store->records[id].flags & DORMANT)
            continue;
        enum p2pkv_disk_answer answer = begin(store, id, &write->block, moved, now);
        queue->over_budget = answer == P2PKV_DISK_OVER_BUDGET;
        if (answer == P2PKV_DISK_OVER_BUDGET || answer == P2PKV_DISK_BUSY)
            break;
        if (answer == P2PKV_DISK_BEGUN) {
            p2pkv_acquire(store, write->ref);
            write->value = header_of(store, id) + 1;
            bytes += write->block.size, count++;
        }
    }
    return count;
}

/* Returns true if values are queued for the disk, and all of them wait for a write budget. */
static bool is_over_budget(const Store *store) {
    const struct tier *tier = &store->tier;
    for (uint32_t slot = 0; slot < store->slots; slot++)
        if (tier->queues[slot].count && !tier->queues[slot].over_budget)
            return false;
    return tier->counts.taken < tier->counts.queued;
}

/* Begins some writes to disk: of values that came with their bucket, or else of the next tenant
 * whose queue can advance. */
static size_t begin_queued(Store *store, struct write writes[STEPS_PER_YIELD], uint64_t now) {
    struct tier *tier = &store->tier;
    if (tier->moves.count)
        return begin_chunk(store, &tier->moves, writes, now);
    uint64_t before = tier->counts.taken, count = 0;
    for (uint32_t tried = 0; tried < store->slots && tier->counts.taken == before; tried++) {
        tier->last_slot = (tier->last_slot + 1) % store->slots;
        count = begin_chunk(store, &tier->queues[tier->last_slot], writes, now);
    }
    tier->counts.over_budget = is_over_budget(store);
    return count;
}

bool p2pkv_tier_write(Store *store, uint64_t now) {
    struct tier *tier = &store->tier;
    struct write writes[STEPS_PER_YIELD];
    uint64_t before = tier->counts.taken + tier->counts.moves_taken;
    uint64_t count = begin_queued(store, writes, now);
    tier->refcount += count;
    p2pkv_unlock(store);
    for (size_t i = 0; i < count; i++)
        p2pkv_disk_fill(tier->disk, &writes[i].block, writes[i].value);
    p2pkv_lock(store);
    for (size_t i = 0; i < count; i++)
        p2pkv_release(store, writes[i].ref);
    tier->refcount -= count;
    return tier->counts.taken + tier->counts.moves_taken > before;
}
