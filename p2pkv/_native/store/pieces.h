#ifndef P2PKV_PIECES_H
#define P2PKV_PIECES_H

/* Builds and stores the *pieces* in which a bucket's values move to another node (a *learner*).
 * server/replicas/snapshots.py has the protocol. The caller holds the store's lock. */

#include "store.h"

/* Only a piece's values have these flags. protocol/replica_messages.py explains them. */
enum { P2PKV_IF_FREE = 512, P2PKV_PIN_FOLLOWS = 2048 };

/* One value of a piece, as in wire.Entry. */
struct p2pkv_moved {
    struct p2pkv_key key;
    bool is_gone; /* The key has no value, or none that is sent. */
    uint64_t size, ttl_ms, flags, checksum, stamp;
    p2pkv_ref ref;        /* The sender's object. */
    const uint8_t *bytes; /* The bytes that the learner has received. */
};

struct p2pkv_piece_limits {
    uint64_t bytes;
    bool takes_first; /* The first value is taken whatever its size. */
    /* The bucket is leaving this node, for one that has no disk to keep what it evicts. */
    bool demotes;
    /* By tenant slot, the size from which the learner has no free memory for a value, or 0. */
    uint64_t too_large[P2PKV_TENANT_SLOTS];
};

/* Fills in as many of the first `values` as fit into a piece, from their keys, and returns their
 * number. A value that the learner would drop is gone, but keeps the flag P2PKV_IF_FREE. */
size_t p2pkv_describe_piece(const struct p2pkv_store *store, struct p2pkv_moved *values,
                            size_t count, const struct p2pkv_piece_limits *limits, uint64_t now);

/* Acquires and releases a reference to a value that is being sent. Puts wait for such references,
 * instead of failing. */
void p2pkv_hold_moved(struct p2pkv_store *store, p2pkv_ref ref);
void p2pkv_release_moved(struct p2pkv_store *store, p2pkv_ref ref);

/* Deletes the values that a piece replaces. It periodically yields the store's lock. */
void p2pkv_delete_replaced(struct p2pkv_store *store, const struct p2pkv_moved *values, size_t count,
                           uint64_t now);
/* Stores a received value as a put does. Returns false if it gets no memory. It may yield the
 * store's lock. */
bool p2pkv_put_moved(struct p2pkv_store *store, const struct p2pkv_moved *value, bool evicts,
                     uint64_t now);

#endif
