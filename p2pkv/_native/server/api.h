#ifndef P2PKV_SERVER_API_H
#define P2PKV_SERVER_API_H

/* What the requests of one node are answered from. Python fills it in (server/core.py). */
struct p2pkv_service {
    struct p2pkv_store *store;
    struct p2pkv_sessions *sessions;
    uint32_t buckets;
    uint32_t checksums; /* wire.Checksums: which values are compared as they arrive */
    uint64_t batch_keys_max, key_bytes_max, value_bytes_max, head_bytes_max, message_bytes_max;
    uint64_t revision; /* of the ring; changes while threads run */
    uint64_t corrupt;  /* values that did not arrive as they were sent; likewise */
    struct p2pkv_logs *logs; /* NULL: all writes that need one go to Python */
};

#endif
