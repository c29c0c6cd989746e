/* Declares the server state that Python shares with native code. cffi parses this file too. */
#ifndef P2PKV_SERVER_API_H
#define P2PKV_SERVER_API_H

/* A session, and each of its data connections, may have this many uncommitted allocations. */
enum { P2PKV_ALLOCS_MAX = 65536 };

/* The store, sessions, limits and counters with which native code serves a node's requests. Python
 * fills this in (server/requests/core.py). */
struct p2pkv_service {
    struct p2pkv_store *store;
    struct p2pkv_sessions *sessions;
    uint32_t buckets;
    /* This level (wire.Checksums) says which values' checksums are verified as they arrive. */
    uint32_t checksums;
    uint64_t batch_keys_max, key_bytes_max, value_bytes_max, head_bytes_max, message_bytes_max;
    uint64_t alloc_ns; /* An allocation expires unless it is committed within this time. */
    /* The length of a time slice (*turn*). A thread hashes this many bytes for one request, or does
     * an equivalent amount of allocation work, before it serves its other connections. */
    uint64_t turn_bytes;
    /* Whether native threads may serve an RDMA writer's ALLOC without Python's approval. They reset
     * it to 0 when they quarantine memory, because Python must then check whether the quarantine is
     * full (server/requests/quarantine.py). It changes while threads run. */
    uint32_t admits_remote;
    /* The number of arena ranges (extents) allocated for clients to write directly, and how many of
     * them were for RDMA writers on other hosts. Both change only under the store's lock. */
    uint64_t extents_allocated, allocated_remotely;
    /* Every response carries this revision of the ring. It changes while threads run. */
    uint64_t revision;
    /* Counts received values whose checksum did not match. It changes while threads run. */
    uint64_t corrupt;
    /* This counts values whose arena offset was sent to readers on other hosts. The store's lock
     * protects its changes. */
    uint64_t located_remotely;
    /* These are the node's replication logs. If this is NULL, all writes that need a log go to
     * Python. */
    struct p2pkv_logs *logs;
};

#endif
