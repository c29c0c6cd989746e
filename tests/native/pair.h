/* A primary and its backup, for the log's tests and fuzzers. */

#include "service.h"

enum { PRIMARY = 1, BACKUP = 2, EPOCH = 1 };

static inline void configure(struct node *node, p2pkv_member me, uint32_t bucket, bool bound) {
    const struct p2pkv_follower_terms backup = {BACKUP, {EPOCH}, .in_sync = true};
    bool leads = me == PRIMARY;
    struct p2pkv_terms terms = {EPOCH, leads ? 0 : PRIMARY, {EPOCH}, leads, leads, bound};
    assert(p2pkv_configure(node->service.logs, bucket, &terms, &backup, leads, 1));
}

static inline struct p2pkv_logs *member_open(struct node *node, p2pkv_member me) {
    const struct p2pkv_log_options options = {BUCKETS,     1,           1024,        8,
                                              MESSAGE_MAX, MESSAGE_MAX, MESSAGE_MAX, 1000};
    struct p2pkv_store *store = node_open(node);
    node->service.logs = p2pkv_logs_open(store, &options);
    for (uint32_t bucket = 0; bucket < BUCKETS; bucket++)
        configure(node, me, bucket, false);
    return node->service.logs;
}

static inline void drop_events(struct p2pkv_logs *logs) {
    struct p2pkv_packer events = {0};
    p2pkv_take_events(logs, &events);
    free(events.bytes);
}

static inline void member_close(struct node *node) {
    for (uint32_t bucket = 0; bucket < BUCKETS; bucket++)
        p2pkv_restart(node->service.logs, bucket, 0);
    p2pkv_logs_close(node->service.logs);
    node_close(node);
}
