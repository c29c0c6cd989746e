/* Lists the blocks on disk. The index stores no keys, so keys are read from segment footers or from
 * block headers (*heads*). */

#include "private.h"

/* The keys of this many blocks are read from disk together. */
enum { HEADS_AT_ONCE = 256 };

static bool has_wanted(Disk *disk, uint64_t serial, const uint8_t *wanted) {
    const struct segment *segment = segment_of(disk, serial);
    for (uint32_t i = 0; i < segment->count; i++)
        if (wanted[segment->entries[i].bucket] && disk_live_entry(disk, first_position(serial) + i))
            return true;
    return false;
}

static void add_block(void *items, const struct p2pkv_block *block) {
    struct p2pkv_items *found = items;
    const uint64_t fields[] = {block->bucket, block->stamp,      block->size,
                               block->flags,  block->expires_at, block->position};
    p2pkv_add_array(&found->packed, 1 + sizeof fields / sizeof *fields);
    p2pkv_add_bytes(&found->packed, block->key, block->key_length);
    for (size_t i = 0; i < sizeof fields / sizeof *fields; i++)
        p2pkv_add_uint(&found->packed, fields[i]);
    found->count++;
}

/* Invalidates the block if a range tombstone covers it, and otherwise adds it to `found` if it is
 * in the range. The caller must not hold the lock. */
static void visit(Disk *disk, struct p2pkv_block block, const struct p2pkv_disk_range *range,
                  const struct collector *found) {
    lock(disk);
    if (disk_is_covered(disk, &block))
        disk_invalidate_at(disk, block.position, DISCARDED);
    bool counts = found != NULL && disk_describe(disk, &block, disk->now);
    unlock(disk);
    if (counts && disk_in_range(range, block.key, block.key_length))
        found->add(found->context, &block);
}

static struct p2pkv_disk_listing listing_of(Disk *disk, struct p2pkv_items *found) {
    struct p2pkv_packer out = {.failed = found->packed.failed};
    p2pkv_add_items(&out, found);
    disk_check(disk, out.failed ? ENOMEM : 0);
    return (struct p2pkv_disk_listing){out.bytes, out.failed ? 0 : out.length};
}

/* -- listing keys from the footers of segments */

/* Walks some segments from `cursor` on. It invalidates the blocks that range tombstones cover, and
 * adds the range's other blocks to `found` unless that is NULL. Returns the cursor at which to
 * continue, or 0 at the end. */
uint64_t disk_walk(Disk *disk, const uint8_t *wanted, uint64_t cursor,
                   const struct p2pkv_disk_range *range, const struct collector *found) {
    uint64_t serials[FOOTERS_AT_ONCE] = {0};
    Read footers[FOOTERS_AT_ONCE];
    size_t n = 0;
    cursor = max(cursor, disk->oldest);
    for (size_t seen = 0; cursor < disk->next && n < FOOTERS_AT_ONCE && seen < SEEN_MAX; cursor++) {
        seen += 1 + segment_of(disk, cursor)->count;
        if (has_wanted(disk, cursor, wanted))
            serials[n++] = cursor;
    }
    disk_read_footers(disk, serials, n, footers);
    /* All blocks of a segment with a damaged footer are invalidated, since a range deletion could
     * not find their keys. */
    for (size_t i = 0; i < n; i++)
        if (footers[i].status == P2PKV_READ_CORRUPT)
            for (uint32_t ordinal = 0; ordinal < disk->shape.segment_blocks; ordinal++)
                disk->metrics.corrupt +=
                    disk_invalidate_at(disk, first_position(serials[i]) + ordinal, DISCARDED);
    unlock(disk);
    for (size_t i = 0; i < n; i++) {
        const struct description *at = NULL;
        for (uint32_t ordinal = 0; (at = disk_next_description(disk, &footers[i], at)); ordinal++)
            if (wanted[at->bucket])
                visit(disk, disk_block_of(at, first_position(serials[i]) + ordinal), range, found);
        free(footers[i].target);
    }
    lock(disk);
    return cursor < disk->next && is_on(disk) ? cursor : 0;
}

struct p2pkv_disk_listing p2pkv_disk_list(Disk *disk, const uint8_t *wanted,
                                          const struct p2pkv_disk_range *range, uint64_t *cursor,
                                          uint64_t now) {
    struct p2pkv_items found = {0};
    lock(disk);
    disk->now = max(disk->now, now);
    *cursor = disk_walk(disk, wanted, *cursor, range, &(struct collector){add_block, &found});
    struct p2pkv_disk_listing listing = listing_of(disk, &found);
    unlock(disk);
    return listing;
}

/* -- listing keys by reading the start of each block */

struct heads {
    Read reads[HEADS_AT_ONCE];
    uint8_t keys[HEADS_AT_ONCE][P2PKV_KEY_MAX];
};

static bool copy_key(const Disk *disk, Read *read, const uint8_t *bytes) {
    uint64_t capacity = disk->shape.segment_bytes - read->offset;
    const struct description *found = disk_parse_block(disk, bytes, capacity, read->block.position);
    if (found != NULL)
        memcpy(read->target, found->key, read->block.key_length = found->key_length);
    return found;
}

static void read_heads(Disk *disk, const uint64_t *positions, size_t n, struct heads *heads) {
    for (size_t i = 0; i < n; i++) {
        const struct entry *entry = disk_live_entry(disk, positions[i]);
        Read *read = &heads->reads[i];
        *read = (Read){{heads->keys[i], .position = positions[i]}, heads->keys[i],
                       .copy = copy_key};
        if (entry != NULL && !entry->unverified) {
            read->offset = entry->line * LINE;
            /* The key's length is unknown, so read enough for the longest key. That stays within
             * the segment, since at least one page of footer follows the block. */
            read->length = value_offset(P2PKV_KEY_MAX);
        }
        disk_enqueue(disk, read);
    }
    disk_await(disk, heads->reads, n);
}

static int rising(const void *a, const void *b) {
    return (*(uint64_t *)a > *(uint64_t *)b) - (*(uint64_t *)a < *(uint64_t *)b);
}

struct collection {
    const struct p2pkv_disk_cursor *wanted;
    struct p2pkv_packer positions;
};

static bool collect(Disk *disk, struct entry *entry, uint64_t position, void *context) {
    struct collection *collection = context;
    struct p2pkv_packer *out = &collection->positions;
    const uint8_t *buckets = collection->wanted->buckets;
    if (position < collection->wanted->from || (buckets != NULL && !buckets[entry->bucket]) ||
        (collection->wanted->only_pinned && !has_pin(entry->flags)) ||
        !p2pkv_packer_grow(out, sizeof position))
        return false;
    memcpy(out->bytes + out->length, &position, sizeof position);
    out->length += sizeof position;
    return true;
}

/* Returns the collected positions, sorted and without repetitions, in an array that the caller
 * frees. It releases the disk's lock meanwhile. */
static uint64_t *sorted(Disk *disk, const struct collection *collection, uint64_t *count) {
    disk_check(disk, collection->positions.failed ? ENOMEM : 0);
    uint64_t *positions = (void *)collection->positions.bytes;
    uint64_t all = collection->positions.length / sizeof *positions;
    unlock(disk);
    if (all)
        qsort(positions, all, sizeof *positions, rising);
    for (uint64_t i = *count = 0; i < all; i++)
        if (i == 0 || positions[i] != positions[i - 1])
            positions[(*count)++] = positions[i];
    lock(disk);
    return positions;
}

/* These two return the `sorted` positions of the blocks that the cursor selects, from its bucket's
 * hash chains or from some prefix lists. They periodically release the disk's lock. */
static uint64_t *in_chains(Disk *disk, const struct p2pkv_disk_cursor *wanted, uint64_t *count) {
    struct collection collection = {wanted};
    const struct bucket *bucket = &disk->buckets[wanted->bucket];
    uint64_t end = wanted->end_chain ? wanted->end_chain : UINT32_MAX;
    for (uint64_t chain = wanted->first_chain; chain < min(end, bucket->chain_count);
         chain += SEEN_MAX) {
        if (chain > wanted->first_chain)
            disk_pause(disk);
        disk_visit_chains(disk, wanted->bucket, chain, min(end, chain + SEEN_MAX), collect,
                          &collection);
    }
    return sorted(disk, &collection, count);
}

static uint64_t *in_lists(Disk *disk, const struct chosen_lists *chosen,
                          struct p2pkv_disk_cursor *wanted, uint64_t *count) {
    struct collection collection = {wanted};
    struct list_search search = {collect, &collection, wanted->from, .may_pause = true};
    disk_search_lists(disk, chosen, &search);
    wanted->has_missed |= search.has_paused;
    return sorted(disk, &collection, count);
}

/* Invalidates those of the blocks that range tombstones cover, and those whose key cannot be read,
 * and frees `positions`. The keys of unverified blocks are not read. */
static void sweep(Disk *disk, uint64_t *positions, uint64_t count) {
    struct heads *heads = disk_need(disk, malloc(sizeof *heads));
    for (uint64_t at = 0, n; heads && (n = min(count - at, HEADS_AT_ONCE)) && !disk->closing;
         at += n) {
        read_heads(disk, positions + at, n, heads);
        for (Read *read = heads->reads; read < heads->reads + n; read++) {
            const struct entry *entry = disk_live_entry(disk, read->block.position);
            if (entry == NULL)
                continue;
            read->block.bucket = entry->bucket, read->block.stamp = entry->stamp;
            if (!read->block.key_length || disk_is_covered(disk, &read->block))
                disk_invalidate_at(disk, read->block.position, DISCARDED);
        }
    }
    free(positions);
    free(heads);
}

void disk_sweep_heads(Disk *disk, uint32_t bucket) {
    uint64_t count, *positions = in_chains(disk, &(struct p2pkv_disk_cursor){bucket}, &count);
    sweep(disk, positions, count);
}

/* A covered block is never rewritten, so one pass finds all. */
void disk_sweep_lists(Disk *disk, const struct chosen_lists *chosen, const uint8_t *wanted) {
    struct p2pkv_disk_cursor cursor = {.buckets = wanted};
    uint64_t count, *positions = in_lists(disk, chosen, &cursor, &count);
    sweep(disk, positions, count);
}

bool disk_prefers_footers(const Disk *disk, uint64_t blocks) {
    uint64_t bytes = 0;
    for (uint64_t serial = disk->oldest; serial < disk->writing && bytes <= blocks * PAGE; serial++)
        bytes += round_up(segment_of(disk, serial)->footer_bytes, PAGE);
    return bytes <= blocks * PAGE;
}

bool p2pkv_disk_prefers_footers(Disk *disk, uint64_t blocks) {
    lock(disk);
    bool prefers = disk_prefers_footers(disk, blocks);
    unlock(disk);
    return prefers;
}

/* Adds the cursor's next blocks to `found`. A block that has disappeared since its position was
 * collected may have been rewritten at a later position. In that case, a second pass lists the
 * blocks written since the first pass began. */
static void list_heads(Disk *disk, struct p2pkv_disk_cursor *cursor, struct heads *heads,
                       const struct p2pkv_disk_range *range, struct p2pkv_items *found) {
    uint64_t *positions = (void *)cursor->positions.bytes, count = cursor->positions.length;
    if (cursor->listed == count) {
        uint64_t later = next_position(disk);
        unlock(disk), free(positions), lock(disk);
        if (cursor->buckets != NULL) {
            struct chosen_lists chosen = {0};
            disk_choose_lists(disk, range, &chosen);
            positions = in_lists(disk, &chosen, cursor, &count);
        } else {
            positions = in_chains(disk, cursor, &count);
        }
        cursor->positions = (struct p2pkv_disk_listing){(void *)positions, count};
        cursor->from = later, cursor->listed = 0, cursor->passes++;
    }
    uint64_t n = min(count - cursor->listed, HEADS_AT_ONCE);
    if (n)
        read_heads(disk, positions + cursor->listed, n, heads);
    for (const Read *read = heads->reads; read < heads->reads + n; read++) {
        if (read->status != P2PKV_READ_OK)
            cursor->has_missed = true;
        else if (disk_in_range(range, read->block.key, read->block.key_length))
            add_block(found, &read->block);
    }
    cursor->listed += n;
    cursor->is_done = cursor->listed == count && (cursor->passes > 1 || !cursor->has_missed);
}

struct p2pkv_disk_listing p2pkv_disk_list_bucket(Disk *disk, struct p2pkv_disk_cursor *cursor,
                                                 const struct p2pkv_disk_range *range,
                                                 uint64_t now) {
    struct p2pkv_items found = {0};
    lock(disk);
    disk->now = max(disk->now, now);
    struct heads *heads = disk_need(disk, malloc(sizeof *heads));
    bool is_empty = cursor->buckets == NULL && !disk->buckets[cursor->bucket].blocks;
    if (!(cursor->is_done = heads == NULL || is_empty))
        list_heads(disk, cursor, heads, range, &found);
    free(heads);
    struct p2pkv_disk_listing listing = listing_of(disk, &found);
    unlock(disk);
    return listing;
}

void p2pkv_disk_free(struct p2pkv_disk_listing listing) {
    free(listing.bytes);
}
