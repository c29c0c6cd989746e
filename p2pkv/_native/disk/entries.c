/* The disk tier's in-memory index. Entries are stored in one array per segment. Each bucket links
 * its entries into a hash table that grows by one chain at a time (linear hashing, as in index.h).
 * Dropping a bucket therefore only discards its table: the entries that remain in the arrays are
 * below the bucket's *floor*, the position before which its blocks are invalid. */

#include "private.h"

/* When the disk's index is built, the hash chains of this many entries are prefetched together. */
enum { WARMED = 64 };
/* A pass over a bucket prefetches the first entry of the hash chain that is this far ahead. */
enum { CHAINS_AHEAD = 16 };

/* Returns the 32-bit number by which a hash chain refers to the block at this position. It is never
 * 0, which ends a chain. */
uint32_t disk_link_to(const Disk *disk, uint64_t position) {
    return serial_of(position) % disk->rows * disk->shape.segment_blocks + ordinal_of(position) + 1;
}

static struct segment *follow(const Disk *disk, uint32_t link, uint32_t *ordinal) {
    *ordinal = (link - 1) & (disk->shape.segment_blocks - 1);
    return &disk->segments[(link - 1) >> __builtin_ctz(disk->shape.segment_blocks)];
}

/* Reverses `disk_link_to`, for the segment that now has the link's row. */
uint64_t disk_position_of(const Disk *disk, uint32_t link) {
    uint32_t ordinal;
    uint64_t serial = follow(disk, link, &ordinal)->serial;
    return first_position(serial) + ordinal;
}

static struct entry *entry_of(const Disk *disk, uint32_t link) {
    uint32_t ordinal;
    struct segment *segment = follow(disk, link, &ordinal);
    return &segment->entries[ordinal];
}

static uint32_t more_hash(const Disk *disk, const uint8_t *key, size_t length) {
    return p2pkv_hash_seeded(key, length, disk->header.salt) % (1 << MORE_HASH_BITS);
}

static uint32_t *chain_of(const struct bucket *bucket, uint32_t hash) {
    uint32_t mask = UINT32_MAX >> __builtin_clz(bucket->chain_count);
    return &bucket->chains[hash & ((hash & mask) < bucket->chain_count ? mask : mask >> 1)];
}

static void push(Disk *disk, struct bucket *bucket, uint32_t link) {
    struct entry *entry = entry_of(disk, link);
    uint32_t *chain = chain_of(bucket, entry->more_hash);
    entry->next = *chain;
    *chain = link;
}

static bool add_chain(Disk *disk, struct bucket *bucket) {
    uint32_t n = bucket->chain_count;
    if (n == chain_capacity(n)) {
        size_t bytes = chain_capacity(n + 1ull) * sizeof *bucket->chains;
        uint32_t *grown = disk_need(disk, realloc(bucket->chains, bytes));
        if (grown == NULL)
            return false;
        bucket->chains = grown;
    }
    bucket->chains[n] = 0;
    uint32_t *split = n ? chain_of(bucket, n) : bucket->chains, link = *split;
    *split = 0;
    bucket->chain_count++;
    for (uint32_t next; link; link = next) {
        next = entry_of(disk, link)->next;
        push(disk, bucket, link);
    }
    return true;
}

/* Returns the index entry of the block at this position of the disk, or NULL if that block is not
 * in the index. */
struct entry *disk_live_entry(const Disk *disk, uint64_t position) {
    const struct segment *segment = segment_of(disk, serial_of(position));
    if (!is_on(disk) || segment->serial != serial_of(position) ||
        ordinal_of(position) >= segment->count)
        return NULL;
    struct entry *entry = &segment->entries[ordinal_of(position)];
    return entry->live && position >= disk->buckets[entry->bucket].record.floor ? entry : NULL;
}

/* Returns the position of the bucket's block with these key hashes, or 0. The tenant is compared
 * too, since one tenant could craft a key whose hash collides with another tenant's key. */
static uint64_t search(const Disk *disk, const struct bucket *bucket, uint64_t hash, uint32_t more,
                       uint32_t tenant) {
    for (uint32_t link = *chain_of(bucket, more), ordinal; link;) {
        const struct segment *segment = follow(disk, link, &ordinal);
        const struct entry *entry = &segment->entries[ordinal];
        if (entry->more_hash == more && entry->hash == hash && entry->tenant == tenant)
            return first_position(segment->serial) + ordinal;
        link = entry->next;
    }
    return 0;
}

/* Returns the position of the key's block, or 0. The block may be expired, unverified, or covered
 * by a range tombstone. */
uint64_t disk_lookup(const Disk *disk, uint32_t number, const uint8_t *key, size_t length) {
    const struct bucket *bucket = &disk->buckets[number];
    if (!bucket->blocks || !is_on(disk))
        return 0;
    return search(disk, bucket, p2pkv_hash(key, length), more_hash(disk, key, length),
                  p2pkv_tenant_slot(key, length));
}

/* Creates and counts a block's entry in the disk's index. The caller must then link it into its
 * hash chain. `ends` and `flags` are those of its description or, if it has one, its amendment. */
void disk_enter(Disk *disk, uint64_t position, const struct description *block, uint64_t ends,
                uint16_t flags) {
    *entry_of(disk, disk_link_to(disk, position)) = (struct entry){
        .hash = p2pkv_hash(block->key, block->key_length),
        .more_hash = more_hash(disk, block->key, block->key_length),
        .tenant = p2pkv_tenant_slot(block->key, block->key_length),
        .stamp = block->stamp,
        .ends = ends,
        .flags = flags,
        .size = block->size,
        .line = block->offset / LINE,
        .bucket = block->bucket,
        .live = true,
    };
    disk_enlist(disk, position, block->key, block->key_length);
    struct bucket *bucket = &disk->buckets[block->bucket];
    bucket->first = bucket->blocks++ ? min(bucket->first, position) : position;
    bucket->bytes += block->size;
    bucket->pinned += has_pin(flags);
    disk->has_ends |= ends != 0;
}

/* Returns the position of the earlier copy that the block at this position supersedes, or 0. */
uint64_t disk_superseded_by(Disk *disk, uint64_t position) {
    if (serial_of(position) < disk->writing)
        return 0;
    uint64_t earlier = buffer_of(disk, serial_of(position))->supersedes[ordinal_of(position)];
    return serial_of(earlier) >= disk->oldest ? earlier : 0;
}

/* Clears the live bit of the earlier copy that the block at this position supersedes, if any. */
void disk_drop_superseded(Disk *disk, uint64_t position) {
    uint64_t earlier = disk_superseded_by(disk, position);
    if (serial_of(position) >= disk->writing)
        buffer_of(disk, serial_of(position))->supersedes[ordinal_of(position)] = 0;
    if (earlier) {
        entry_of(disk, disk_link_to(disk, earlier))->next = 0;
        disk_save_invalid(disk, earlier);
    }
}

/* Links an entry into its bucket's hash table, replacing any earlier block of the key. While the
 * disk runs, that must be an identical copy from the same write. It stays valid in the marks file
 * until the new copy is durable, or a power failure would lose the blocks that are used most. */
void disk_link(Disk *disk, uint64_t position) {
    uint32_t link = disk_link_to(disk, position);
    const struct entry *entry = entry_of(disk, link);
    struct bucket *bucket = &disk->buckets[entry->bucket];
    while (2 * bucket->blocks > 3ull * bucket->chain_count)
        if (!add_chain(disk, bucket))
            return;
    uint64_t earlier = search(disk, bucket, entry->hash, entry->more_hash, entry->tenant);
    if (earlier) {
        disk_unlink(disk, earlier);
        if (serial_of(position) < disk->writing) {
            disk_save_invalid(disk, earlier);
        } else {
            entry_of(disk, disk_link_to(disk, earlier))->next = SUPERSEDED;
            buffer_of(disk, serial_of(position))->supersedes[ordinal_of(position)] = earlier;
        }
    }
    push(disk, bucket, link);
}

/* Prefetches the hash chains of these index entries in an interleaved order, so that their cache
 * misses overlap. */
static void warm_chains(const Disk *disk, const struct entry *entries, uint32_t n) {
    const uint32_t *links[WARMED];
    uint32_t count = 0;
    for (const struct entry *entry = entries; entry < entries + n; entry++) {
        const struct bucket *bucket = &disk->buckets[entry->bucket];
        if (entry->live && bucket->chain_count)
            __builtin_prefetch(links[count++] = chain_of(bucket, entry->more_hash));
    }
    while ((n = count))
        for (uint32_t i = count = 0; i < n; i++)
            if (*links[i]) {
                const uint32_t *next = &entry_of(disk, *links[i])->next;
                __builtin_prefetch(links[count++] = next);
            }
}

/* Links all entries into their buckets' hash tables at startup. Each bucket's block count is known
 * by then, so its table gets its final size while still empty, and nothing is rehashed. */
void disk_link_all(Disk *disk) {
    for (uint64_t serial = disk->oldest; serial < disk->next; serial++) {
        const struct segment *segment = segment_of(disk, serial);
        for (uint32_t i = 0; i < segment->count && is_on(disk); i++) {
            if (i % WARMED == 0)
                warm_chains(disk, &segment->entries[i], min(segment->count - i, WARMED));
            if (segment->entries[i].live)
                disk_link(disk, first_position(serial) + i);
        }
    }
}

void disk_unlink(Disk *disk, uint64_t position) {
    uint32_t link = disk_link_to(disk, position);
    struct entry *entry = entry_of(disk, link);
    struct bucket *bucket = &disk->buckets[entry->bucket];
    uint32_t *from = chain_of(bucket, entry->more_hash);
    while (*from != link)
        from = &entry_of(disk, *from)->next;
    *from = entry->next;
    entry->live = false;
    disk_drop_superseded(disk, position);
    disk_account(disk, position, entry, -1);
    bucket->blocks--;
    bucket->unverified -= entry->unverified;
    bucket->pinned -= has_pin(entry->flags);
    bucket->bytes -= entry->size;
}

/* Removes a block that no newer copy replaces from the index, and records its key for
 * `p2pkv_disk_take_gone`. */
void disk_give_up(Disk *disk, uint64_t position) {
    const struct entry *entry = entry_of(disk, disk_link_to(disk, position));
    if (disk->gone != NULL)
        disk->gone[disk->gone_count++ % P2PKV_REMOVALS] =
            (struct p2pkv_removal){entry->hash, entry->tenant};
    disk_unlink(disk, position);
}

uint64_t p2pkv_disk_take_gone(Disk *disk, struct p2pkv_removal *ring, uint64_t at) {
    lock(disk);
    for (uint64_t i = 0; i < min(disk->gone_count, P2PKV_REMOVALS); i++)
        ring[(at + i) % P2PKV_REMOVALS] = disk->gone[i];
    at += disk->gone_count;
    disk->gone_count = 0;
    if (is_on(disk) && disk->gone == NULL) {
        disk->gone = malloc(P2PKV_REMOVALS * sizeof *disk->gone);
    } else if (!is_on(disk) && disk->gone != NULL) {
        at += P2PKV_REMOVALS + 1;
        free(disk->gone), disk->gone = NULL;
    }
    unlock(disk);
    return at;
}

/* Fills in a block's size, stamp, flags and expiry from the disk's index. Returns true if the block
 * may be served. */
bool disk_describe(const Disk *disk, struct p2pkv_block *block, uint64_t now) {
    const struct entry *entry = disk_live_entry(disk, block->position);
    if (entry == NULL || entry->unverified)
        return false;
    uint64_t ends = entry->ends * MILLISECOND;
    block->bucket = entry->bucket;
    block->stamp = entry->stamp;
    block->size = entry->size;
    block->flags = entry->flags;
    block->expires_at = ends ? ends - disk->wall_offset : 0;
    return (!ends || ends > now + disk->wall_offset) && !disk_is_covered(disk, block);
}

bool p2pkv_disk_find(Disk *disk, struct p2pkv_block *block, uint64_t now) {
    lock(disk);
    block->position = disk_lookup(disk, block->bucket, block->key, block->key_length);
    bool found = block->position && disk_describe(disk, block, now);
    unlock(disk);
    return found;
}

/* Calls `visit` for each block in the bucket's hash chains `from` to `to`, and returns the number
 * of calls that returned true. `visit` may invalidate its block. */
uint64_t disk_visit_chains(Disk *disk, uint32_t number, uint32_t from, uint32_t to,
                           disk_visitor *visit, void *context) {
    const struct bucket *bucket = &disk->buckets[number];
    uint64_t count = 0;
    for (uint32_t i = from, ordinal; i < min(to, bucket->chain_count) && is_on(disk); i++) {
        if (i + CHAINS_AHEAD < bucket->chain_count && bucket->chains[i + CHAINS_AHEAD])
            __builtin_prefetch(&entry_of(disk, bucket->chains[i + CHAINS_AHEAD])->next);
        for (uint32_t link = bucket->chains[i]; link && is_on(disk);) {
            struct segment *segment = follow(disk, link, &ordinal);
            struct entry *entry = &segment->entries[ordinal];
            link = entry->next;
            count += visit(disk, entry, first_position(segment->serial) + ordinal, context);
        }
    }
    return count;
}

uint32_t p2pkv_disk_chains(Disk *disk, uint32_t number) {
    lock(disk);
    uint32_t count = disk->buckets[number].blocks ? disk->buckets[number].chain_count : 0;
    unlock(disk);
    return count;
}
