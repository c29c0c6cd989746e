/* The arena allocator. It partitions the arena into extents, and never accesses their memory.
 *
 * It uses two-level segregated fit (M. Masmano et al., "TLSF: a new dynamic memory allocator for
 * real-time systems", ECRTS 2004): free extents (*holes*) are binned by size, sixteen bins per
 * power of two, and a bitmap finds the first bin that is large enough. Unlike plain TLSF it first
 * searches the bin that contains the requested size, since a cache mostly replaces a value by one
 * of the same size. */

#include "private.h"

enum {
    /* Free extents are sorted into 2^FINE_BITS size classes for each power of two. */
    FINE_BITS = 4,
    /* An allocation looks at up to this many free extents of a size class, since some may be too
     * small. */
    LOOKS = 16
};

static unsigned bin_of(uint64_t length) {
    uint64_t granules = length / P2PKV_VALUE_HEADER;
    int shift = 63 - __builtin_clzll(granules) - FINE_BITS;
    return (unsigned)(shift <= 0 ? granules : ((uint64_t)shift << FINE_BITS) + (granules >> shift));
}

static void bin_add(Store *store, uint32_t id) {
    unsigned bin = bin_of(length_of(store, id));
    list_insert(store, &store->bins[bin], QUEUE, id, store->bins[bin].first);
    store->bitmap[bin / 64] |= 1ull << bin % 64;
    store->metrics.free_bytes += length_of(store, id);
    store->metrics.free_extents++;
}

static void bin_remove(Store *store, uint32_t id) {
    unsigned bin = bin_of(length_of(store, id));
    list_remove(store, &store->bins[bin], QUEUE, id);
    if (!store->bins[bin].first)
        store->bitmap[bin / 64] &= ~(1ull << bin % 64);
    store->metrics.free_bytes -= length_of(store, id);
    store->metrics.free_extents--;
}

/* Returns the first size class from `bin` on that has a free extent, or BINS if there is none. */
static unsigned bin_from(const Store *store, unsigned bin) {
    for (; bin < BINS; bin = (bin | 63) + 1) {
        uint64_t rest = store->bitmap[bin / 64] >> bin % 64;
        if (rest)
            return bin + (unsigned)__builtin_ctzll(rest);
    }
    return BINS;
}

uint32_t hole_for(const Store *store, uint64_t length, uint32_t except) {
    if (store->metrics.free_bytes < length)
        return 0;
    for (unsigned bin = bin_of(length); bin < BINS; bin = bin_from(store, bin + 1)) {
        uint32_t id = store->bins[bin].first;
        for (int i = 0; id && i < LOOKS; i++, id = store->records[id].links[QUEUE][AFTER])
            if (id != except && length_of(store, id) >= length)
                return id;
    }
    return 0;
}

uint32_t hole_large(const Store *store) {
    for (int word = BINS / 64 - 1; word >= 0; word--)
        if (store->bitmap[word])
            return store->bins[64 * word + 63 - __builtin_clzll(store->bitmap[word])].first;
    return 0;
}

/* Creates an extent before `next` in the arena's list, and returns its number. */
static uint32_t extent_new(Store *store, uint64_t offset, uint64_t length, uint32_t next) {
    uint32_t id = number_take(store);
    store->entries[id].offset = offset;
    store->entries[id].size = length - P2PKV_VALUE_HEADER;
    list_insert(store, &store->places, PLACE, id, next);
    return id;
}

uint32_t extent_cut(Store *store, uint32_t from, uint64_t length, enum state state) {
    struct p2pkv_entry *whole = &store->entries[from];
    bool is_hole = store->records[from].state == FREE;
    uint32_t id = from;
    if (is_hole)
        bin_remove(store, from);
    if (length < length_of(store, from)) {
        id = extent_new(store, whole->offset, length, from);
        whole->offset += length;
        whole->size -= length;
        if (is_hole)
            bin_add(store, from);
    }
    store->records[id].state = state;
    store->records[id].generation++;
    return id;
}

uint32_t extent_cut_end(Store *store, uint32_t hole, uint64_t length, enum state state) {
    bin_remove(store, hole);
    store->entries[hole].size -= length;
    bin_add(store, hole);
    uint64_t offset = store->entries[hole].offset + length_of(store, hole);
    uint32_t id = extent_new(store, offset, length, beside(store, hole, AFTER));
    store->records[id].state = state;
    store->records[id].generation++;
    return id;
}

uint32_t extent_free(Store *store, uint32_t id) {
    struct p2pkv_entry *entry = &store->entries[id];
    entry->size = length_of(store, id) - P2PKV_VALUE_HEADER;
    for (int side = BEFORE; side <= AFTER; side++) {
        uint32_t other = beside(store, id, side);
        if (store->records[other].state != FREE)
            continue;
        entry->offset = min(entry->offset, store->entries[other].offset);
        entry->size += length_of(store, other);
        bin_remove(store, other);
        list_remove(store, &store->places, PLACE, other);
        number_return(store, other);
    }
    store->records[id].state = FREE;
    bin_add(store, id);
    return id;
}

void p2pkv_extend(Store *store, uint64_t bytes, bool growing) {
    bytes = min(bytes - bytes % P2PKV_VALUE_HEADER, store->options.arena_bytes);
    if (bytes > store->usable && table_has_capacity(store, 0)) {
        uint64_t offset = store->usable + P2PKV_VALUE_HEADER;
        extent_free(store, extent_new(store, offset, bytes - store->usable, 0));
        store->usable = bytes;
        store->too_long = 0;
    }
    store->growing = growing && bytes <= store->usable;
    shares_update(store);
}
