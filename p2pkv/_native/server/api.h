#ifndef P2PKV_SERVER_API_H
#define P2PKV_SERVER_API_H

/* The service has what native code needs to answer a node's requests. Python fills it in
 * (server/core.py). */
struct p2pkv_service {
    struct p2pkv_store *store;
    struct p2pkv_sessions *sessions;
    uint32_t buckets;
    uint32_t checksums; /* This wire.Checksums says which values are verified as they arrive. */
    uint64_t batch_keys_max, key_bytes_max, value_bytes_max, head_bytes_max, message_bytes_max;
    uint64_t revision; /* This is the ring's revision. It changes while threads run. */
    /* This counts values that arrived damaged. It also changes while threads run. */
    uint64_t corrupt;
    /* This counts values that were located for readers on other hosts. The store's lock covers
     * its changes. */
    uint64_t located_remotely;
    struct p2pkv_logs *logs; /* If this is NULL, all writes that need a log go to Python. */
};

#endif
