/* Manages the disk write queues, and detects when a queue has a write backlog (`behind` in the
 * code).
 *
 * During a backlog, the disk admits a tenant's blocks only as whole prompts
 * (store/disk_admission.py). At the rate of a small daily write budget, a long prompt would be
 * evicted from memory before all of it was written. An admitted prompt is therefore written
 * immediately, ahead of the budget, and its bytes become the queue's *debt*. The queue then uses
 * its round-robin turns to charge that debt to the budget, just as if it were writing the blocks
 * then. */

#include "private.h"

/* A queue counts as backlogged for at most this long after it last had work. */
static const uint64_t BEHIND_NS = 60ull * SECOND;

uint32_t queue_slot(const Store *store, const struct write_queue *queue) {
    return (uint32_t)(queue - store->tier.queues) / QUEUE_KINDS;
}

bool queue_add(Store *store, struct write_queue *queue, uint32_t id) {
    if (queue->refs == NULL)
        queue->refs = malloc(QUEUE_MAX * sizeof *queue->refs);
    if (queue->refs == NULL || queue->count == QUEUE_MAX)
        return false;
    /* An empty queue restarts at index 0, so that most of the array is never touched, and uses
     * physical memory only during a backlog. */
    if (!queue->count)
        queue->first = 0, queue->over_budget = false;
    queue->refs[(queue->first + queue->count++) % QUEUE_MAX] = ref_of(store, id);
    queue->bytes += store->entries[id].size;
    store->tier.counts.queued++;
    writer_wake(store);
    return true;
}

void queue_advance(Store *store, struct write_queue *queue) {
    /* Subtract the average size, since the value may have been freed and its size is then
     * unknown. */
    queue->bytes -= queue->bytes / queue->count;
    queue->first++, queue->count--;
    store->tier.counts.taken++;
}

/* -- write backlogs */

bool queue_is_behind(const Store *store, struct write_queue *queue) {
    if (queue->behind_until <= store->now && !queue->count && !queue->debt)
        queue->behind_until = 0;
    return queue->behind_until;
}

void queue_fall_behind(Store *store, struct write_queue *queue) {
    /* Discard the queued blocks. Many would be evicted from memory before their turn, which would
     * leave only fragments of prompts on disk. */
    store->tier.counts.taken += queue->count;
    queue->count = 0, queue->bytes = 0;
    queue->behind_until = store->now + BEHIND_NS;
}

void queue_note_time(struct write_queue *queue, uint64_t now) {
    if (!queue->behind_until)
        return;
    /* Each busy second extends the backlogged state by 1.5 s. So the state expires if the queue is
     * idle for over a third of the time, and the disk then tries to admit all blocks again. */
    uint64_t gained = queue->busy_at ? beyond(now, queue->busy_at) * 3 / 2 : 0;
    queue->behind_until = min(queue->behind_until + gained, now + BEHIND_NS);
    queue->busy_at = queue->count || queue->debt ? now : 0;
}

/* -- the debt */

void queue_borrow(Store *store, struct write_queue *queue, const struct p2pkv_block *block) {
    queue->instalment = p2pkv_disk_cost(block);
    queue->debt += queue->instalment, store->tier.debt += queue->instalment;
}

bool queue_pay(Store *store, struct write_queue *queue, uint64_t now) {
    uint32_t slot = queue_slot(store, queue), paid = 0;
    for (; queue->debt && paid < STEPS_PER_YIELD; paid++) {
        if (!p2pkv_disk_may_wear(store->tier.disk, slot, now))
            break;
        uint64_t bytes = min(queue->debt, queue->instalment);
        p2pkv_disk_wear(store->tier.disk, slot, bytes);
        queue->debt -= bytes, store->tier.debt -= bytes;
    }
    return paid;
}
