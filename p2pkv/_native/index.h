#ifndef P2PKV_INDEX_H
#define P2PKV_INDEX_H

/*
 * The index of a node's store, in memory that every process of the host may map. The store writes
 * it under its lock; others read it without asking or waiting.
 *
 *     read-only for them:  header | serving deadlines | chains | entries | cells
 *     writable:            counts | reference bits
 *
 * It is a chained hash table that grows by one chain at a time (W. Litwin, "Linear hashing", VLDB
 * 1980), so no put waits for a rehash. An entry holds the start of its key, cells hold the rest.
 * Both have one size each, so their memory never fragments. Number 0 stands for none.
 *
 * Why hits and misses are linearizable
 *
 * - A chain is a seqlock: `seq` is odd while the chain, or an entry in it, changes. Between two
 *   equal readings of `seq`, a reader sees that the chain is still its key's, walks it, and reads
 *   the bucket's gate. So at one moment that said "until t" and the key had this entry, or none.
 * - This is the store's only index, so that was the key's committed state, unless another node had
 *   taken over. None does before t, when fence or read leases end if the node hears nothing more.
 *   The clock is read later and is before t, so that moment was, too. It is that of clock.h, which
 *   runs while the host is suspended. Time namespaces shift it by a constant, which the reader adds;
 *   a reader that does not know the constant asks the node.
 * - A hand-over closes the gate before the new owner is proposed, and a gate opens only when the
 *   store has all of the bucket.
 * - A killed node may be replaced by its next boot before t. But the kernel marks `mutex` before it
 *   frees the lock that the next boot needs, and readers look at that mark after the chain.
 * - An expired entry is no miss, but left to the node, which may be prolonging it at that moment.
 * - A node with a disk has more than its index. There entry 0 has expired, so no miss counts.
 * - Hot copies of other nodes' values lie in one more bucket, and expire with their loans. Only hits
 *   count there, and its gate only says whether it has any.
 *
 * A reader copies the value and then looks at the header before it. That is cleared before the
 * memory is reused or the value moved, and versions never come back.
 */

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
    P2PKV_INDEX_LAYOUT = 5,
    P2PKV_KEY_MAX = 1024,
    P2PKV_SAMPLED_READS = 8192,
    P2PKV_VALUE_HEADER = 64,
    P2PKV_VALUE_COMMITTED = 1
};

#define P2PKV_VALUE_MAGIC 0x31766b703270ull     /* "p2pkv1" */
#define P2PKV_INDEX_MAGIC 0x3178656469766b70ull /* "pkvidex1" */

/* The 64 bytes before a value, as arena_layout.py reads them. */
struct p2pkv_value_header {
    uint64_t magic, key_hash, size, version, checksum;
    uint32_t state, has_checksum;
    uint64_t written_at, reserved; /* by clock.h; only for figures, as clients can write here */
};

/* How much an index can hold, and where its parts begin. Pages are taken as it fills. */
struct p2pkv_layout {
    uint64_t buckets, entries, cells;
    uint64_t serving_deadlines_at, chains_at, entries_at, cells_at, counts_at, reference_bits_at, bytes;
};

struct p2pkv_index {
    uint64_t magic;
    uint32_t version; /* P2PKV_INDEX_LAYOUT */
    uint32_t key_bytes_max;
    struct p2pkv_layout layout;

    /* A robust mutex that a thread of the node holds: the kernel marks `*alive_at` when the thread
     * ends, however it ends, before any lock or connection of the process is given back. */
    _Alignas(64) unsigned char mutex[64];
    _Atomic uint32_t alive_at;    /* offset of the mutex's word */
    _Atomic uint32_t alive_value; /* what it reads while the node lives; 0: not published */

    _Alignas(64) _Atomic uint32_t chains; /* in use */
    _Atomic uint64_t sampled_from; /* the least hash of the keys that store/curve.c follows */
};

struct p2pkv_chain {
    _Atomic uint32_t seq;
    uint32_t first;
};

struct p2pkv_entry {
    uint64_t offset : 47, bucket : 17; /* the value's offset in the arena, behind its header */
    uint64_t size : 48, key_length : 16;
    uint64_t version;
    uint64_t expires_at; /* by clock.h; 0: never. Before the commit: the time to live */
    uint32_t hash, next, cell;
    uint8_t key[20];
};

struct p2pkv_cell {
    uint32_t next;
    uint8_t key[28];
};

/* What readers did that the node never saw. */
struct p2pkv_counts {
    _Atomic uint64_t calls, bytes;    /* that read values */
    _Atomic uint64_t hits, misses;    /* of values */
    _Atomic uint64_t present, absent; /* of keys alone */
    _Atomic uint64_t torn;            /* values that changed while they were copied */

    /* A ring of the sampled entries that were read. One that is lost only blurs an estimate. */
    _Alignas(64) _Atomic uint32_t noted;
    _Atomic uint32_t sampled[P2PKV_SAMPLED_READS];
};

#define P2PKV_PART(type, name)                                          \
    static inline type *p2pkv_##name(const struct p2pkv_index *index) { \
        return (void *)((uintptr_t)index + index->layout.name##_at);    \
    }
/* By bucket, the time before which no other node serves it; 0 if this node may not serve it. */
P2PKV_PART(_Atomic uint64_t, serving_deadlines)
P2PKV_PART(struct p2pkv_chain, chains)
P2PKV_PART(struct p2pkv_entry, entries)
P2PKV_PART(struct p2pkv_cell, cells)
P2PKV_PART(struct p2pkv_counts, counts)
/* By entry, the `p2pkv_second` of its last read; 0 if it is unread. */
P2PKV_PART(_Atomic uint16_t, reference_bits)

struct p2pkv_layout p2pkv_layout_for(uint32_t buckets, uint32_t entries, uint32_t cells);

/* -- keys */

struct p2pkv_key {
    const uint8_t *bytes; /* not owned */
    uint32_t length, bucket;
    uint64_t hash; /* XXH3 */
};

/* A key in the bucket that ring.py gives it; `buckets` is a power of two. */
struct p2pkv_key p2pkv_key_of(const void *bytes, size_t length, uint32_t buckets);
/* A key whose bucket is known. */
struct p2pkv_key p2pkv_key_in(uint32_t bucket, const void *bytes, size_t length);

static inline uint32_t p2pkv_bucket_of(const void *bytes, size_t length, uint32_t buckets) {
    return p2pkv_key_of(bytes, length, buckets).bucket;
}

/* The upper half, as a node's keys agree in the bits that chose their buckets. */
static inline uint32_t p2pkv_chain_hash(const struct p2pkv_key *key) {
    return (uint32_t)(key->hash >> 32);
}

static inline struct p2pkv_chain *p2pkv_chain_of(const struct p2pkv_index *index, uint32_t hash) {
    uint32_t chains = atomic_load_explicit(&index->chains, memory_order_acquire);
    uint32_t mask = UINT32_MAX >> __builtin_clz(chains);
    return &p2pkv_chains(index)[hash & ((hash & mask) < chains ? mask : mask >> 1)];
}

/* As memcmp orders these bytes before or behind the key of an entry. */
int p2pkv_key_compare(const struct p2pkv_index *index, const uint8_t *bytes, size_t length,
                      const struct p2pkv_entry *entry);

/* The number of a key's entry. Without the store's lock it counts only if `seq` still holds. */
uint32_t p2pkv_chain_search(const struct p2pkv_index *index, const struct p2pkv_chain *chain,
                            uint32_t seq, const struct p2pkv_key *key);

/* -- reading: any thread of any process, no locks */

/* What the index said of a key at one moment. It counts if `p2pkv_index_now` is before `until`. */
struct p2pkv_lookup_result {
    uint32_t entry; /* 0: there was no such key */
    uint64_t offset, size, version, until;
};

/* False: the chain kept changing. */
bool p2pkv_index_find(const struct p2pkv_index *index, const struct p2pkv_key *key,
                      struct p2pkv_lookup_result *lookup);

/* Returns the node's clock, which is `ahead_ns` ahead of ours; UINT64_MAX if the node has ended. */
uint64_t p2pkv_index_now(const struct p2pkv_index *index, int64_t ahead_ns);

/* Whether the bytes that were copied from the arena were this value all the time. */
bool p2pkv_lookup_still_valid(const struct p2pkv_lookup_result *lookup, const void *arena);

static inline uint16_t p2pkv_second(uint64_t now) {
    return (uint16_t)(now / 1000000000 % UINT16_MAX + 1);
}

/* Notes a use for eviction; whether it is the first in this second. */
static inline bool p2pkv_index_mark(const struct p2pkv_index *index, uint32_t entry, uint64_t now) {
    _Atomic uint16_t *mark = &p2pkv_reference_bits(index)[entry];
    /* Looked at first, so that a hot line of cache is not passed around. */
    if (atomic_load_explicit(mark, memory_order_relaxed) == p2pkv_second(now))
        return false;
    atomic_store_explicit(mark, p2pkv_second(now), memory_order_relaxed);
    return true;
}

static inline bool p2pkv_is_hot_copy(const struct p2pkv_index *index, uint32_t entry) {
    return p2pkv_entries(index)[entry].bucket == index->layout.buckets;
}

static inline bool p2pkv_is_sampled(const struct p2pkv_index *index, uint32_t entry) {
    uint64_t least = atomic_load_explicit(&index->sampled_from, memory_order_relaxed);
    return p2pkv_entries(index)[entry].hash >= least && !p2pkv_is_hot_copy(index, entry);
}

/* Notes a read, also for the miss-ratio curve: once a second, so no hot key floods the ring. */
static inline void p2pkv_note_read(const struct p2pkv_index *index, uint32_t entry, uint64_t now) {
    if (p2pkv_is_hot_copy(index, entry)) { /* its mark counts reads */
        atomic_fetch_add_explicit(&p2pkv_reference_bits(index)[entry], 1, memory_order_relaxed);
    } else if (p2pkv_index_mark(index, entry, now) && p2pkv_is_sampled(index, entry)) {
        struct p2pkv_counts *counts = p2pkv_counts(index);
        uint32_t at = atomic_fetch_add_explicit(&counts->noted, 1, memory_order_relaxed);
        atomic_store_explicit(&counts->sampled[at % P2PKV_SAMPLED_READS], entry,
                              memory_order_relaxed);
    }
}

#endif
