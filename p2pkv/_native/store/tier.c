/* Connects the store to the disk tier: the admission policy and invalidation.
 *
 * The invariant is that a block found on disk in an open bucket is its key's committed value. Each
 * change to a key therefore invalidates its block in the same step, and a disk write starts only
 * for a committed object. Both happen under the store's lock. A KV block's copy in memory may be
 * another computation of that value (recomputed.c). A new expiry or hard pin is no new value, and is
 * stored with the existing block.
 *
 * Values are written soon after their commit, so a crash loses little and eviction never waits. A
 * disk with a write backlog (write_queues.c) admits the blocks of prompts only through
 * `tier_take`. */

#include "private.h"

enum {
    /* Eviction copies a value to the disk's buffer under the store's lock only up to this size. The
     * writer also ends a chunk after this many bytes. */
    COPIED_MAX = 1 << 20,
    /* When a block is evicted before it could be written, its queue is marked as backlogged only if
     * over 1/BACKLOG_PARTS of its tenant's memory is queued. A shorter queue does not show that the
     * drives are too slow. */
    BACKLOG_PARTS = 16,
    /* A batch job's value that expires within this many seconds is not written to disk, to save
     * drive wear. */
    FLEETING_S = 5,
    /* Hard-pinned values are rewritten before the disk evicts them, while they take at most
     * 1/PINNED_PARTS of it. More of them would cost too much of its write budget. */
    PINNED_PARTS = 4
};
_Static_assert((int)P2PKV_WRITE_ONCE == P2PKV_DISK_WRITE_ONCE, "the disk interprets this flag");
_Static_assert((int)P2PKV_HARD_PIN == P2PKV_DISK_PINNED, "the disk interprets this flag");

uint16_t tier_flags_of(const Store *store, uint32_t id) {
    uint32_t softened = soft_pin_end(store, id) == SOFTENED ? P2PKV_HARD_PIN : 0;
    return (store->records[id].flags & (P2PKV_WRITE_ONCE | P2PKV_BATCH | P2PKV_HARD_PIN)) | softened;
}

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

bool tier_peek(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now) {
    if (!store->tier.disk || !is_open(store, key->bucket))
        return false;
    *block = (struct p2pkv_block){key->bytes, key->length, key->bucket};
    return p2pkv_disk_find(store->tier.disk, block, now);
}

bool tier_find(const Store *store, const struct p2pkv_key *key, struct p2pkv_block *block,
               uint64_t now) {
    return is_readable(store, key->bucket) && tier_peek(store, key, block, now);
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

static void invalidate(Store *store, const struct p2pkv_key *key, bool for_write_once) {
    if (!store->tier.disk || !is_open(store, key->bucket))
        return;
    if (for_write_once)
        p2pkv_disk_invalidate_for_write_once(store->tier.disk, key->bucket, key->bytes, key->length);
    else
        p2pkv_disk_invalidate(store->tier.disk, key->bucket, key->bytes, key->length);
    /* The change is noted even without a block, because the disk may have evicted the block after
     * it was sent to a learner. */
    if (!MUTANT(quietvoid))
        note_change(store, key);
}

void p2pkv_invalidate_on_disk(Store *store, const struct p2pkv_key *key) {
    invalidate(store, key, false);
}

void p2pkv_invalidate_prefix_on_disk(Store *store, const struct p2pkv_range *range) {
    if (!store->tier.disk || !is_open(store, range->bucket) || MUTANT(keeprange))
        return;
    struct p2pkv_disk_range all = {range->prefix, range->prefix, (uint32_t)range->prefix_length, 0};
    p2pkv_disk_invalidate_range(store->tier.disk, range->bucket, &all, UINT64_MAX);
    note_change(store, &(struct p2pkv_key){range->prefix, 0, range->bucket});
}

uint64_t p2pkv_revive_on_disk(Store *store, uint32_t bucket, uint32_t from, uint32_t to) {
    if (!store->tier.disk || !is_open(store, bucket))
        return 0;
    return p2pkv_disk_confirm_if(store->tier.disk, bucket, from, to, tombstones_spare,
                                 &store->buckets[bucket].tombstones);
}

void p2pkv_add_needed_sync(const Store *store, uint32_t bucket, uint64_t hash, uint64_t *sync) {
    uint64_t needed = store->tier.disk ? p2pkv_disk_needed_sync(store->tier.disk, bucket, hash) : 0;
    *sync = needed > *sync ? needed : *sync;
}

/* -- changing a block's metadata */

bool p2pkv_expire_on_disk(Store *store, const struct p2pkv_key *key, uint64_t expires_at,
                          uint64_t now) {
    struct p2pkv_block block = {key->bytes, key->length, key->bucket, .expires_at = expires_at};
    if (!store->tier.disk || !is_open(store, key->bucket) ||
        !p2pkv_disk_set_expiry(store->tier.disk, &block, now))
        return false;
    note_change(store, key);
    return true;
}

static void set_pin(Store *store, const struct p2pkv_key *key, uint16_t flags) {
    struct p2pkv_block block = {key->bytes, key->length, key->bucket, .flags = flags};
    if (store->tier.disk && is_open(store, key->bucket))
        p2pkv_disk_set_pin(store->tier.disk, &block);
}

void tier_update_pin(Store *store, uint32_t id, const struct p2pkv_key *key) {
    set_pin(store, key, tier_flags_of(store, id));
}

void p2pkv_unpin_on_disk(Store *store, const struct p2pkv_key *key) {
    set_pin(store, key, 0);
}

/* -- admission */

/* Returns the key's slot in the ghost cache, which remembers keys that were evicted without being
 * admitted to disk. Sets `*name` to the 16-bit hash that identifies the key in that slot. */
static uint16_t *ghost_of(const Store *store, const struct p2pkv_key *key, uint16_t *name) {
    *name = (uint16_t)(key->hash >> 16) | 1;
    return &store->tier.ghosts[p2pkv_chain_hash(key) % store->tier.options.ghosts];
}

static bool is_admitted(const Store *store, uint32_t id, const struct p2pkv_key *key) {
    uint32_t proven = ADMITTED | LOADED | P2PKV_COLD | P2PKV_COSTLY | P2PKV_HARD_PIN;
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

/* Returns true for a block that is written only if the disk takes its whole prompt. */
static bool awaits_prompt(Store *store, uint32_t id) {
    return store->records[id].of_prompt &&
           queue_is_behind(store, prompts_of(store, slot_of(store, id)));
}

bool tier_is_fresh(const Store *store, uint32_t id) {
    if (!store->tier.disk)
        return true;
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    struct p2pkv_block block;
    return tier_peek(store, &key, &block, store->now) &&
           !p2pkv_disk_is_old(store->tier.disk, block.position);
}

void tier_admit(Store *store, uint32_t id) {
    struct record *record = &store->records[id];
    if (!store->tier.disk || ring_of(store, id) == HOT_RING || record->flags & DORMANT ||
        is_fleeting(store, id) || awaits_prompt(store, id))
        return;
    record->flags |= ADMITTED;
    uint32_t kind = record->of_prompt ? OF_PROMPTS : OF_VALUES;
    struct write_queue *queue = &store->tier.queues[slot_of(store, id) * QUEUE_KINDS + kind];
    /* Once the queue is 25 % full, skip values that already have a recent block on disk. Reads
     * alone could otherwise fill the queue, and make the disk appear backlogged. */
    if (queue->count > QUEUE_MAX / 4 && tier_is_fresh(store, id))
        return;
    /* If the queue is full, a value that is not part of a prompt gets another chance to be written
     * when it is evicted. */
    if (!queue_add(store, queue, id) && record->of_prompt)
        queue_fall_behind(store, queue);
}

void tier_replace(Store *store, uint32_t id, const struct p2pkv_key *key) {
    if (!MUTANT(keepold))
        invalidate(store, key, store->records[id].flags & P2PKV_WRITE_ONCE);
    if (is_admitted(store, id, key))
        tier_admit(store, id);
}

/* Queues a hard-pinned value if the disk lacks it, or will soon evict its block. */
static void keep_pinned(Store *store, uint32_t id) {
    struct write_queue *queue = &store->tier.queues[slot_of(store, id) * QUEUE_KINDS + OF_PINS];
    if (queue->count > QUEUE_MAX / 4 || is_fleeting(store, id) || tier_is_fresh(store, id))
        return;
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    if (p2pkv_disk_takes(store->tier.disk, key.bytes, (uint32_t)key.length, store->entries[id].size))
        queue_add(store, queue, id);
}

/* Queues the values that eviction would queue too late or never. With admission on second use, these
 * are the values that have been read, since eviction examines reference bits only once the memory
 * is full. And it never examines hard-pinned values, whose blocks the disk evicts like any other. */
void tier_sweep(Store *store, uint64_t steps) {
    struct tier *tier = &store->tier;
    uint64_t pinned = store->metrics.hard_pinned_bytes;
    bool keeps_pins = pinned && !tier->is_draining && pinned <= tier->options.disk_bytes / PINNED_PARTS;
    if (!keeps_pins && !tier->options.ghosts)
        return;
    for (steps = min(steps, store->numbers.used); steps > 0; steps--) {
        uint32_t id = tier->swept = (tier->swept + 1) % store->numbers.used;
        const struct record *record = &store->records[id];
        if (record->state != COMMITTED || record->flags & DORMANT)
            continue;
        if (tier->options.ghosts && p2pkv_reference_bits(store->index)[id] &&
            !(record->flags & ADMITTED))
            tier_admit(store, id);
        else if (keeps_pins && record->flags & P2PKV_HARD_PIN && ring_of(store, id) != HOT_RING)
            keep_pinned(store, id);
        if (steps % (16 * STEPS_PER_YIELD) == 0)
            p2pkv_yield(store);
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

/* -- prompts */

static enum p2pkv_status need_of(Store *store, const struct p2pkv_key *key, uint32_t id,
                                 uint64_t now) {
    struct p2pkv_block block;
    if (id && (store->records[id].taken || is_fleeting(store, id)))
        return P2PKV_OK;
    if (!tier_find(store, key, &block, now))
        return id ? P2PKV_DEFERRED : P2PKV_MISS;
    /* The start of an ongoing conversation is written again before the disk evicts it. */
    return id && p2pkv_disk_is_old(store->tier.disk, block.position) ? P2PKV_DEFERRED : P2PKV_OK;
}

enum p2pkv_status tier_need(Store *store, const struct p2pkv_key *key, uint64_t now) {
    return need_of(store, key, (uint32_t)p2pkv_find(store, key, now), now);
}

enum p2pkv_status tier_take(Store *store, const struct p2pkv_key *key, uint64_t now) {
    uint32_t id = (uint32_t)p2pkv_find(store, key, now);
    enum p2pkv_status need = need_of(store, key, id, now);
    if (need != P2PKV_DEFERRED)
        return need;
    struct write_queue *queue = prompts_of(store, slot_of(store, id));
    if (!queue_is_behind(store, queue)) {
        tier_admit(store, id);
        return P2PKV_OK;
    }
    /* Queued bytes plus bytes written ahead of the budget are limited to the tenant's memory size,
     * however many prompts its clients submit for admission. */
    if (queue->bytes + queue->debt > memory_in(account_of(store, id)) || !queue_add(store, queue, id))
        return P2PKV_QUOTA;
    /* P2PKV_COSTLY makes eviction skip the block once, so that it stays in memory until written. */
    store->records[id].flags |= ADMITTED | P2PKV_COSTLY;
    store->records[id].taken = true;
    if (store->records[id].redundant) {
        object_set_redundant(store, id, false, 0);
        store->records[id].redundant_when_written = true;
    }
    return P2PKV_OK;
}

/* -- writing */

enum occasion { QUEUED, QUEUED_BEYOND_BUDGET, EVICTED, EVICTED_BY_MOVE };

static enum p2pkv_disk_answer begin(Store *store, uint32_t id, struct p2pkv_block *block,
                                    enum occasion occasion, uint64_t now) {
    bool beyond_budget = occasion == QUEUED_BEYOND_BUDGET || occasion == EVICTED_BY_MOVE;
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
        .flags = tier_flags_of(store, id),
        .moved = beyond_budget || store->records[id].flags & P2PKV_COLD,
        .urgent = beyond_budget && store->tier.keeps_evicted,
        .is_leaving = occasion == EVICTED,
    };
    enum p2pkv_disk_answer answer = p2pkv_disk_begin(store->tier.disk, block, now);
    block->key = NULL;
    return answer;
}

/* Writes a value that is being evicted, if the disk can take it immediately. */
static bool write_now(Store *store, uint32_t id) {
    const struct record *record = &store->records[id];
    /* A block that arrived during a write backlog is of no use without its prompt. */
    if (awaits_prompt(store, id) || (record->of_prompt && !(record->flags & ADMITTED)))
        return false;
    /* A write at eviction bypasses the queues' round robin. While queues have debt (bytes written
     * ahead of the daily budget), it would use up the budget that they need for repayment. */
    bool may = !store->tier.debt || record->flags & P2PKV_COLD;
    struct p2pkv_block block;
    enum p2pkv_disk_answer answer = P2PKV_DISK_BUSY;
    if (may && store->entries[id].size <= COPIED_MAX)
        answer = begin(store, id, &block, EVICTED, store->now);
    struct write_queue *prompts = prompts_of(store, slot_of(store, id));
    store->work += answer == P2PKV_DISK_BEGUN ? block.size : 0;
    if (answer == P2PKV_DISK_BEGUN)
        p2pkv_disk_fill(store->tier.disk, &block, header_of(store, id) + 1);
    else if (record->of_prompt && prompts->bytes > memory_in(account_of(store, id)) / BACKLOG_PARTS)
        queue_fall_behind(store, prompts);
    return answer == P2PKV_DISK_BEGUN;
}

/* Writes a value that a bucket transfer evicts. The transfer has waited for a free write buffer. */
static bool write_for_move(Store *store, uint32_t id) {
    struct p2pkv_block block;
    if (begin(store, id, &block, EVICTED_BY_MOVE, store->now) != P2PKV_DISK_BEGUN)
        return false;
    store->work += block.size;
    p2pkv_disk_fill(store->tier.disk, &block, header_of(store, id) + 1);
    return true;
}

bool tier_keeps(Store *store, uint32_t id) {
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    struct p2pkv_block block;
    if (tier_peek(store, &key, &block, store->now))
        return true;
    if (store->tier.keeps_evicted && write_for_move(store, id))
        return true;
    if (is_fleeting(store, id))
        return false;
    if (!is_admitted(store, id, &key)) {
        /* An evicted redundant block is not entered into the ghost cache. Its engine will write it
         * back, and that put must not count as a second use. */
        uint16_t name, *ghost = ghost_of(store, &key, &name);
        *ghost = store->records[id].redundant ? *ghost : name;
        return false;
    }
    bool written = write_now(store, id);
    store->tier.counts.skipped += !written;
    return written;
}

struct write {
    p2pkv_ref ref; /* A write to disk holds a reference to this value while it copies the bytes. */
    const void *value;
    struct p2pkv_block block;
};

/* Lets a block become redundant, since the disk has copied or rejected it. */
static void end_wait(Store *store, p2pkv_ref ref) {
    uint32_t id = id_of(store, ref, COMMITTED, COMMITTED);
    if (id && store->records[id].redundant_when_written)
        object_set_redundant(store, id, true, 0);
}

/* Begins the writes of one chunk of queued values, and returns how many were begun. A value that
 * the disk cannot take yet stays first in its queue. */
static size_t begin_chunk(Store *store, struct write_queue *queue,
                          struct write writes[STEPS_PER_YIELD], uint64_t now) {
    bool borrows = queue_is_behind(store, queue);
    uint64_t count = 0, bytes = 0;
    for (int step = 0; queue->count && step < STEPS_PER_YIELD && bytes < COPIED_MAX; step++) {
        struct write *write = &writes[count];
        write->ref = queue->refs[queue->first % QUEUE_MAX];
        uint32_t id = id_of(store, write->ref, COMMITTED, COMMITTED);
        enum p2pkv_disk_answer answer = P2PKV_DISK_OFF;
        if (id && !has_expired(store, id, now) && !(store->records[id].flags & DORMANT))
            answer = begin(store, id, &write->block, borrows ? QUEUED_BEYOND_BUDGET : QUEUED, now);
        queue->over_budget = answer == P2PKV_DISK_OVER_BUDGET;
        if (answer == P2PKV_DISK_OVER_BUDGET || answer == P2PKV_DISK_BUSY)
            break;
        queue_advance(store, queue);
        if (id && borrows)
            store->records[id].taken = false, store->records[id].flags &= ~P2PKV_COSTLY;
        if (answer != P2PKV_DISK_BEGUN) {
            end_wait(store, write->ref);
            continue;
        }
        if (borrows)
            queue_borrow(store, queue, &write->block);
        p2pkv_acquire(store, write->ref);
        write->value = header_of(store, id) + 1;
        bytes += write->block.size, count++;
    }
    return count;
}

/* Gives a tenant's queue its turn, and returns how many writes were begun. */
static size_t take_turn(Store *store, uint32_t turn, struct write writes[STEPS_PER_YIELD],
                        uint64_t now) {
    struct write_queue *queue = &store->tier.queues[turn];
    size_t count = begin_chunk(store, queue, writes, now);
    if (queue_pay(store, queue, now) || count)
        store->tier.last_turn = turn;
    if (turn % QUEUE_KINDS == OF_PROMPTS && queue->count && queue->over_budget &&
        !queue->behind_until && !p2pkv_disk_may_wear(store->tier.disk, turn / QUEUE_KINDS, now))
        queue_fall_behind(store, queue);
    queue_note_time(queue, now);
    return count;
}

/* Returns true if queues have work, and all of it waits for a write budget. */
static bool is_over_budget(const Store *store) {
    const struct tier *tier = &store->tier;
    for (uint32_t turn = 0; turn < store->slots * QUEUE_KINDS; turn++)
        if (tier->queues[turn].count && !tier->queues[turn].over_budget)
            return false;
    return tier->counts.taken < tier->counts.queued || tier->debt;
}

/* Begins a chunk of disk writes, and returns their number. The tenants' queues are tried round
 * robin, until one of them begins a write. */
static size_t begin_queued(Store *store, struct write writes[STEPS_PER_YIELD], uint64_t now) {
    struct tier *tier = &store->tier;
    uint32_t turns = store->slots * QUEUE_KINDS, last = tier->last_turn;
    size_t count = 0;
    for (uint32_t later = 1; later <= turns && !count; later++)
        count = take_turn(store, (last + later) % turns, writes, now);
    tier->counts.over_budget = is_over_budget(store);
    return count;
}

bool p2pkv_tier_write(Store *store, uint64_t now) {
    struct tier *tier = &store->tier;
    struct write writes[STEPS_PER_YIELD];
    uint64_t before = tier->counts.taken, debt = tier->debt;
    uint64_t count = now < tier->paused_until ? 0 : begin_queued(store, writes, now);
    tier->refcount += count;
    p2pkv_unlock(store);
    for (size_t i = 0; i < count; i++)
        p2pkv_disk_fill(tier->disk, &writes[i].block, writes[i].value);
    p2pkv_lock(store);
    for (size_t i = 0; i < count; i++) {
        p2pkv_release(store, writes[i].ref);
        end_wait(store, writes[i].ref);
    }
    tier->refcount -= count;
    return tier->counts.taken > before || tier->debt < debt;
}
