/* Any bytes as REPLICATE at a backup, which is then promoted and gets them as REPLICATED. What it
 * passes on can be read again, the store stays sound, and nothing is leaked. */

#include "../native/pair.h"

static void arrive(struct node *node, struct iovec body, struct p2pkv_packer *answer) {
    static _Alignas(64) const uint8_t source[4096];
    struct p2pkv_arrival *arrival = p2pkv_arrival_read(PRIMARY, body);
    uintptr_t arena = (uintptr_t)p2pkv_arena(node->service.store);
    if (arrival == NULL)
        return;
    p2pkv_arrival_stage(node->service.logs, arrival, 1);
    if (!p2pkv_arrival_pull((uintptr_t)arrival, arena, (uintptr_t)source, sizeof source)) {
        p2pkv_arrival_verify((uintptr_t)arrival, arena);
        answer->length = 0;
        p2pkv_arrival_accept(node->service.logs, arrival, answer);
    }
    p2pkv_arrival_end(node->service.logs, arrival);
}

static void pass_on(struct p2pkv_service *service) {
    struct p2pkv_batch batch;
    while (p2pkv_next_batch(service->logs, BACKUP, (struct iovec){0}, P2PKV_SEND_MESSAGES, &batch,
                            1)) {
        struct iovec body = {batch.body.bytes, batch.body.length};
        struct p2pkv_arrival *again = p2pkv_arrival_read(PRIMARY, body);
        assert(again && again->count == batch.count);
        p2pkv_arrival_end(service->logs, again);
        while (batch.count)
            assert(p2pkv_release(service->store, batch.values[--batch.count].ref));
        free(batch.body.bytes);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t size) {
    struct node node;
    struct p2pkv_logs *logs = member_open(&node, BACKUP);
    struct iovec body = {(void *)(uintptr_t)bytes, size};
    struct p2pkv_packer answer = {0};
    arrive(&node, body, &answer), arrive(&node, body, &answer);

    struct p2pkv_outcome *outcome = p2pkv_outcome_begin(BUCKETS, 1, 0);
    for (uint32_t bucket = 0; bucket < BUCKETS; bucket++) {
        struct p2pkv_key prefix = p2pkv_key_in(bucket, "k", 1);
        configure(&node, PRIMARY, bucket, false);
        p2pkv_submit_range(logs, &prefix, 1, &(uint64_t){0}, &outcome->results[bucket], 1);
    }
    p2pkv_outcome_end(logs, outcome);
    pass_on(&node.service);
    p2pkv_take_acks(logs, BACKUP, body, 1);
    if (answer.length)
        assert(p2pkv_take_acks(logs, BACKUP, (struct iovec){answer.bytes, answer.length}, 1));
    free(answer.bytes);
    drop_events(logs);
    member_close(&node);
    return 0;
}
