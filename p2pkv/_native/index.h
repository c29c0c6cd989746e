#ifndef P2PKV_INDEX_H
#define P2PKV_INDEX_H

/* The index of a node's store, in shared memory that every process on the host may map. The store
 * writes it under its lock. Other processes read it without locks and without sending a request.
 *
 *     read-only to readers:  header | serving deadlines | chains | entries | cells
 *     writable by readers:   counts | reference bits
 *
 * The index is a chained hash table that grows by one chain at a time (W. Litwin, "Linear hashing",
 * VLDB 1980), so no put waits for a rehash. An entry holds the start of its key, and cells hold the
 * rest. Entries and cells have fixed sizes, so their memory never fragments. They are linked by
 * array index, and index 0 means none.
 *
 * Why hits and misses are linearizable
 *
 * - Each chain is protected by a seqlock: `seq` is odd while the chain, or an entry in it, changes.
 *   Between two equal, even readings of `seq`, a reader checks that its key still maps to the
 *   chain, walks the chain, and reads the bucket's serving deadline t, until which this node may
 *   serve the bucket. So there was a moment m at which the deadline was t and the key had the entry
 *   that the reader found, or no entry.
 * - This is the store's only index, so the reader saw the key's committed state at m, unless
 *   another node had become the primary. No node does so before t, the time at which this node is
 *   fenced or its read leases expire if it receives no further message. After the lookup, the
 *   reader checks that the clock is still before t, so m was also before t. The clock is that of
 *   clock.h, which runs while the host is suspended. Linux time namespaces shift it by a constant,
 *   which the reader adds; a reader that does not know the constant sends a request to the node.
 * - A planned handover need not wait for t, so it clears the serving deadline before the new
 *   primary is proposed. A deadline is set only when the store has the complete bucket, so a key
 *   that has yet to arrive cannot appear as a miss.
 * - A killed node may restart and serve again before t. But the kernel marks the owner of `mutex`
 *   as dead before it releases the lock that the new process needs to start, and readers check that
 *   mark after reading the chain.
 * - For an expired entry, the reader sends a request instead of reporting a miss, because the node
 *   may be extending the entry's time to live at that moment.
 * - A node with a disk stores keys that are not in its index. Such a node marks entry 0, which
 *   every unsuccessful lookup returns, as expired. By the previous rule, readers then trust no
 *   miss.
 * - Hot copies (temporary replicas of other nodes' frequently read values) are stored in an extra
 *   bucket, and expire with their leases. Only hits are trusted there, and that bucket's serving
 *   deadline only indicates whether it has any hot copies.
 *
 * A reader copies the value and then checks the header that precedes it. The header is cleared
 * before the memory is reused or the value is moved, and versions are never reused. An unchanged
 * header therefore proves that the copy is intact. */

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
    /* This is the version of the index's layout. A reader rejects an index of any other version. */
    P2PKV_INDEX_LAYOUT = 5,
    /* A key has at most this many bytes. */
    P2PKV_KEY_MAX = 1024,
    /* The capacity of the circular buffer in which clients record sampled reads for the miss-ratio
     * curve. */
    P2PKV_SAMPLED_READS = 8192,
    /* The header before each value in the arena has this many bytes, and memory is allocated in
     * multiples of that. */
    P2PKV_VALUE_HEADER = 64,
    /* A value's header has this `state` once the value's bytes are complete. */
    P2PKV_VALUE_COMMITTED = 1
};

/* A value's header begins with this number, which spells "p2pkv1". */
#define P2PKV_VALUE_MAGIC 0x31766b703270ull
/* An index begins with this number, which spells "pkvidex1". */
#define P2PKV_INDEX_MAGIC 0x3178656469766b70ull

/* This header fills the 64 bytes before a value. arena_layout.py reads the same layout. */
struct p2pkv_value_header {
    uint64_t magic, key_hash, size, version, checksum;
    uint32_t state, has_checksum;
    /* `written_at` is the time of the value's commit, by clock.h. It is used only for metrics,
     * since clients can write here. */
    uint64_t written_at;
    /* The id of the engine that refreshed the value's recency with a touch request (store/touch.c),
     * or 0 for none. Only eviction uses it. */
    uint64_t engine;
};

/* Returns true if the header still describes the wanted value. After a copy, that proves the copy
 * intact, because a header is cleared before its memory is reused, and no version is used twice. */
static inline int p2pkv_header_is_of(const volatile struct p2pkv_value_header *header,
                                     uint64_t version, uint64_t size) {
    return header->magic == P2PKV_VALUE_MAGIC && header->state == P2PKV_VALUE_COMMITTED &&
           header->version == version && header->size == size;
}

/* The layout says how much an index can hold, and where its parts begin. Pages are allocated as the
 * index fills. */
struct p2pkv_layout {
    uint64_t buckets, entries, cells;
    uint64_t serving_deadlines_at, chains_at, entries_at, cells_at, counts_at, reference_bits_at;
    uint64_t bytes;
};

struct p2pkv_index {
    uint64_t magic;
    uint32_t version; /* The node writes the version of its index's layout here. */
    uint32_t key_bytes_max;
    struct p2pkv_layout layout;

    /* A thread of the node holds this robust mutex, so that readers can detect the node's death.
     * However that thread exits, the kernel changes the mutex's lock word (at `alive_at`) before it
     * releases any other lock or connection of the process. */
    _Alignas(64) unsigned char mutex[64];
    /* The word that the kernel changes when the node dies is at this offset of the index. */
    _Atomic uint32_t alive_at;
    /* The lock word of the index's mutex has this value while the node lives. It is 0 if the index
     * is not published. */
    _Atomic uint32_t alive_value;

    _Alignas(64) _Atomic uint32_t chains; /* The index uses this many hash chains now. */
    /* The miss-ratio curve, which estimates the hits with more or less memory, samples the keys
     * whose hashes are at least this. */
    _Atomic uint64_t sampled_from;
};

struct p2pkv_chain {
    _Atomic uint32_t seq;
    uint32_t first;
};

struct p2pkv_entry {
    /* `offset` is where the value begins in the arena, after its header. */
    uint64_t offset : 47, bucket : 17;
    uint64_t size : 48, key_length : 16;
    uint64_t version;
    /* This is the value's expiry time by clock.h, or 0 for never. Before the commit it is the time
     * to live. */
    uint64_t expires_at;
    uint32_t hash, next, cell;
    uint8_t key[20];
};

struct p2pkv_cell {
    uint32_t next;
    uint8_t key[28];
};

/* Clients that read the node's shared memory count their reads here, since the node does not see
 * them. */
struct p2pkv_counts {
    /* These count the clients' calls that read values from shared memory, and their bytes. */
    _Atomic uint64_t calls, bytes;
    /* These count the values that clients did and did not find in the index. */
    _Atomic uint64_t hits, misses;
    /* These count the keys that clients' checks for existence did and did not find. */
    _Atomic uint64_t present, absent;
    /* This counts values that changed while a client copied them. */
    _Atomic uint64_t torn;

    /* Clients record their reads of sampled keys in this circular buffer, for the miss-ratio curve.
     * A lost record only makes that estimate less accurate. */
    _Alignas(64) _Atomic uint32_t noted;
    _Atomic uint32_t sampled[P2PKV_SAMPLED_READS];
};

#define P2PKV_PART(type, name)                                          \
    static inline type *p2pkv_##name(const struct p2pkv_index *index) { \
        return (void *)((uintptr_t)index + index->layout.name##_at);    \
    }
/* Each bucket has a serving deadline: no other node serves the bucket before that time. It is 0 if
 * this node may not serve the bucket. */
P2PKV_PART(_Atomic uint64_t, serving_deadlines)
P2PKV_PART(struct p2pkv_chain, chains)
P2PKV_PART(struct p2pkv_entry, entries)
P2PKV_PART(struct p2pkv_cell, cells)
P2PKV_PART(struct p2pkv_counts, counts)
/* Each entry has a "reference bit" for CLOCK eviction, which is really a 16-bit timestamp: the
 * `p2pkv_second` of the entry's last read, or 0 if the entry is unread. */
P2PKV_PART(_Atomic uint16_t, reference_bits)

struct p2pkv_layout p2pkv_layout_for(uint32_t buckets, uint32_t entries, uint32_t cells);

/* -- keys */

struct p2pkv_key {
    const uint8_t *bytes; /* The caller owns the key's bytes. */
    uint32_t length, bucket;
    uint64_t hash; /* This is the XXH3 hash of the whole key. */
};

/* Returns the key with its hash and its bucket, which is computed as in ring.py. `buckets` is a
 * power of two. */
struct p2pkv_key p2pkv_key_of(const void *bytes, size_t length, uint32_t buckets);
/* Returns the key with its hash, for a caller that already knows its bucket. */
struct p2pkv_key p2pkv_key_in(uint32_t bucket, const void *bytes, size_t length);

static inline uint32_t p2pkv_bucket_of(const void *bytes, size_t length, uint32_t buckets) {
    return p2pkv_key_of(bytes, length, buckets).bucket;
}

/* Returns the upper 32 bits of the key's hash, which select its hash chain. The low bits select the
 * bucket, so they are not uniformly distributed among the keys of one node. */
static inline uint32_t p2pkv_chain_hash(const struct p2pkv_key *key) {
    return (uint32_t)(key->hash >> 32);
}

static inline struct p2pkv_chain *p2pkv_chain_of(const struct p2pkv_index *index, uint32_t hash) {
    uint32_t chains = atomic_load_explicit(&index->chains, memory_order_acquire);
    uint32_t mask = UINT32_MAX >> __builtin_clz(chains);
    return &p2pkv_chains(index)[hash & ((hash & mask) < chains ? mask : mask >> 1)];
}

/* Compares these bytes with the key of an index entry, and returns their order as memcmp does. */
int p2pkv_key_compare(const struct p2pkv_index *index, const uint8_t *bytes, size_t length,
                      const struct p2pkv_entry *entry);

/* Returns the number of the key's entry, or 0. Without the store's lock, the result is valid only
 * if the chain still has this `seq` afterwards. */
uint32_t p2pkv_chain_search(const struct p2pkv_index *index, const struct p2pkv_chain *chain,
                            uint32_t seq, const struct p2pkv_key *key);

/* -- reading: lock-free, and safe from any thread or process */

/* A snapshot of one key's index entry. `until` is the earlier of the bucket's serving deadline and
 * the value's expiry time. The result is valid only if `p2pkv_index_now`, called after the lookup,
 * is less than `until`. */
struct p2pkv_lookup_result {
    uint32_t entry; /* This is the number of the key's entry in the index, or 0 if it has none. */
    uint64_t offset, size, version, until;
};

/* Looks the key up in the index, without a lock, and fills `*lookup`. Returns false if its hash
 * chain kept changing. */
bool p2pkv_index_find(const struct p2pkv_index *index, const struct p2pkv_key *key,
                      struct p2pkv_lookup_result *lookup);

/* Returns the current time on the node's clock, which is `ahead_ns` ahead of this process's.
 * Returns UINT64_MAX if the node has exited, so that every deadline check fails. */
uint64_t p2pkv_index_now(const struct p2pkv_index *index, int64_t ahead_ns);

/* Call this after copying a value. Returns true if its header is unchanged, which proves that the
 * value was not freed or moved during the copy. */
bool p2pkv_lookup_still_valid(const struct p2pkv_lookup_result *lookup, const void *arena);

/* A value that was prefetched from disk has this reference bit until it is first read. */
enum { P2PKV_AWAITED = UINT16_MAX };

static inline uint16_t p2pkv_second(uint64_t now) {
    uint16_t second = (uint16_t)(now / 1000000000 % UINT16_MAX + 1);
    return second - (second == P2PKV_AWAITED);
}

/* Sets the entry's reference bit for eviction. Returns true for the first use in this second. */
static inline bool p2pkv_index_mark(const struct p2pkv_index *index, uint32_t entry, uint64_t now) {
    _Atomic uint16_t *mark = &p2pkv_reference_bits(index)[entry];
    /* The reference bit is written only if it changes, so that a hot key's cache line does not
     * bounce between cores. */
    if (atomic_load_explicit(mark, memory_order_relaxed) == p2pkv_second(now))
        return false;
    atomic_store_explicit(mark, p2pkv_second(now), memory_order_relaxed);
    return true;
}

/* Sets the reference bit ahead of an expected read. The miss-ratio curve counts only a value's first
 * read in each second, so this stores the previous second. A prefetched value stays protected. */
static inline void p2pkv_note_lookup(const struct p2pkv_index *index, uint32_t entry, uint64_t now) {
    uint16_t mark = atomic_load_explicit(&p2pkv_reference_bits(index)[entry], memory_order_relaxed);
    if (mark != P2PKV_AWAITED && mark != p2pkv_second(now))
        p2pkv_index_mark(index, entry, now - 1000000000);
}

static inline bool p2pkv_is_hot_copy(const struct p2pkv_index *index, uint32_t entry) {
    return p2pkv_entries(index)[entry].bucket == index->layout.buckets;
}

static inline bool p2pkv_is_sampled(const struct p2pkv_index *index, uint32_t entry) {
    uint64_t least = atomic_load_explicit(&index->sampled_from, memory_order_relaxed);
    return p2pkv_entries(index)[entry].hash >= least && !p2pkv_is_hot_copy(index, entry);
}

/* Records a read for eviction and for the miss-ratio curve. A key is sampled at most once a second,
 * so that a hot key cannot flood the circular buffer of samples. */
static inline void p2pkv_note_read(const struct p2pkv_index *index, uint32_t entry, uint64_t now) {
    /* For a hot copy, the 16-bit field that otherwise serves as its reference bit counts its
     * reads. */
    if (p2pkv_is_hot_copy(index, entry)) {
        atomic_fetch_add_explicit(&p2pkv_reference_bits(index)[entry], 1, memory_order_relaxed);
    } else if (p2pkv_index_mark(index, entry, now) && p2pkv_is_sampled(index, entry)) {
        struct p2pkv_counts *counts = p2pkv_counts(index);
        uint32_t at = atomic_fetch_add_explicit(&counts->noted, 1, memory_order_relaxed);
        atomic_store_explicit(&counts->sampled[at % P2PKV_SAMPLED_READS], entry,
                              memory_order_relaxed);
    }
}

#endif
