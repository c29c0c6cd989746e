/* Changes a block's expiry or pin without reading or rewriting the block.
 *
 * The new metadata is stored as an *amendment*, a small record in a table at the end of the marks
 * file. The record then takes over from the block's live bit, which is cleared: a block is valid if
 * it has either. So a record that is damaged, or that release 0.11 does not read, costs its block,
 * and cannot bring the block's former expiry back.
 *
 * A record is erased wherever a live bit would be cleared, and needs the same syncs. Only
 * a later expiry is acknowledged before its sync. */

#include "private.h"

enum { RECORDS_PER_PAGE = PAGE / sizeof(struct amendment) };

/* Records are numbered from 1, so that 0 can mean none. */
static uint64_t record_at(const Disk *disk, uint32_t number) {
    return disk_table_at(disk) + (number - 1) * (uint64_t)sizeof(struct amendment);
}

static uint64_t record_sum(const Disk *disk, const struct amendment *record) {
    return sum_of(disk, record, sizeof *record, 0);
}

static void erase_record(Disk *disk, uint32_t number) {
    disk_save_marks(disk, &(struct amendment){0}, sizeof(struct amendment), record_at(disk, number));
}

/* -- which block has which record */

uint32_t disk_amendment_of(const struct segment *segment, uint32_t ordinal) {
    return ordinal < segment->amendable ? segment->amendments[ordinal] : 0;
}

static bool assign(Disk *disk, uint64_t position, uint32_t number) {
    struct segment *segment = segment_of(disk, serial_of(position));
    if (ordinal_of(position) >= segment->amendable) {
        uint32_t *grown =
            disk_need(disk, realloc(segment->amendments, segment->count * sizeof *grown));
        if (grown == NULL)
            return false;
        memset(grown + segment->amendable, 0, (segment->count - segment->amendable) * sizeof *grown);
        disk->table.amendable += segment->count - segment->amendable;
        segment->amendments = grown, segment->amendable = segment->count;
    }
    segment->amendments[ordinal_of(position)] = number;
    return true;
}

static void add_free(Disk *disk, uint32_t number) {
    p2pkv_add_packed(&disk->table.free, &number, sizeof number);
    disk_check(disk, disk->table.free.failed ? ENOMEM : 0);
}

/* Appends an empty page to the table. A full drive is no failure here, since nothing is changed. */
static bool grow(Disk *disk) {
    uint8_t zeros[PAGE] = {0};
    uint32_t count = disk->table.records;
    if (count > UINT32_MAX - RECORDS_PER_PAGE)
        return false;
    int error = disk_transfer(disk, true, disk->options.marks, zeros, PAGE, record_at(disk, count + 1));
    if (error == ENOSPC || error == EDQUOT || !disk_check(disk, error))
        return false;
    disk->table.records += RECORDS_PER_PAGE;
    for (uint32_t number = disk->table.records; number > count; number--)
        add_free(disk, number);
    return is_on(disk);
}

/* Returns the number of an unused record, or 0. */
static uint32_t take_free(Disk *disk) {
    struct p2pkv_packer *free = &disk->table.free;
    uint32_t number = 0;
    if (free->length || grow(disk))
        memcpy(&number, free->bytes + (free->length -= sizeof number), sizeof number);
    return number;
}

void disk_erase_amendment(Disk *disk, uint64_t position) {
    struct segment *segment = segment_of(disk, serial_of(position));
    uint32_t number = disk_amendment_of(segment, ordinal_of(position));
    if (number) {
        segment->amendments[ordinal_of(position)] = 0;
        erase_record(disk, number);
        add_free(disk, number);
    }
}

/* Frees the records of an evicted segment. They need no erasing, as no startup loads the segment. */
void disk_forget_amendments(Disk *disk, struct segment *segment) {
    for (uint32_t i = 0; i < segment->amendable; i++)
        if (segment->amendments[i])
            add_free(disk, segment->amendments[i]);
    disk->table.amendable -= segment->amendable;
    free(segment->amendments);
}

/* -- changing a block */

/* Stores this metadata for the block. Returns false if that is impossible. */
static bool store(Disk *disk, uint64_t position, uint64_t ends, uint16_t flags) {
    const struct segment *segment = segment_of(disk, serial_of(position));
    /* A record would make a segment valid again that is being evicted (`disk_unpublish`). */
    if (serial_of(position) < disk->writing && !segment->written)
        return false;
    uint32_t number = disk_amendment_of(segment, ordinal_of(position));
    bool is_first = !number;
    if (is_first && !((number = take_free(disk)) && assign(disk, position, number)))
        return false;
    struct amendment record = {.position = position, .ends = ends, .flags = flags};
    record.sum = record_sum(disk, &record);
    disk_save_marks(disk, &record, sizeof record, record_at(disk, number));
    if (is_first)
        disk_save_live(disk, position);
    return is_on(disk);
}

/* Returns false, and invalidates the block, if the change cannot be stored. */
bool disk_amend(Disk *disk, uint64_t position, uint64_t ends, uint16_t flags) {
    struct entry *entry = disk_live_entry(disk, position);
    if (entry->ends == ends && entry->flags == flags)
        return true;
    if (!store(disk, position, ends, flags)) {
        disk_invalidate_at(disk, position, DISCARDED);
        return false;
    }
    /* Until a rewritten block is durable, a crash brings back its earlier copy instead. */
    uint64_t earlier = disk_superseded_by(disk, position);
    if (earlier && !store(disk, earlier, ends, flags))
        disk_drop_superseded(disk, position);
    struct bucket *bucket = &disk->buckets[entry->bucket];
    /* If a power failure undoes a later expiry, the block only ends sooner. */
    bool is_extension = entry->flags == flags && entry->ends && (!ends || ends > entry->ends);
    bucket->pinned += has_pin(flags) - has_pin(entry->flags);
    entry->ends = ends, entry->flags = flags;
    disk->has_ends |= ends != 0;
    uint64_t sync = disk_request_sync(disk);
    if (!is_extension) {
        disk_record_key_sync(disk, entry->hash, bucket->syncs.bits = sync);
        disk_require_key_sync(disk, entry->bucket, entry->hash);
    }
    return true;
}

/* Finds the valid block of `block`'s key, and returns its index entry or NULL. */
static const struct entry *find(Disk *disk, struct p2pkv_block *block, uint64_t now) {
    block->position = disk_lookup(disk, block->bucket, block->key, block->key_length);
    return disk_describe(disk, block, now) ? disk_live_entry(disk, block->position) : NULL;
}

bool p2pkv_disk_set_expiry(Disk *disk, const struct p2pkv_block *block, uint64_t now) {
    struct p2pkv_block old = *block;
    lock(disk);
    const struct entry *entry = find(disk, &old, now);
    bool changed = entry && disk_amend(disk, old.position, ends_of(disk, block), entry->flags);
    unlock(disk);
    return changed;
}

void p2pkv_disk_set_pin(Disk *disk, const struct p2pkv_block *block) {
    struct p2pkv_block old = *block;
    lock(disk);
    const struct entry *entry = find(disk, &old, 0);
    if (entry)
        disk_amend(disk, old.position, entry->ends, with_pin_of(block->flags, entry->flags));
    unlock(disk);
}

/* -- startup. The records are read first, and each is then either taken by its block or erased. */

static int by_position(const void *one, const void *other) {
    const struct found_amendment *a = one, *b = other;
    return (a->position > b->position) - (a->position < b->position);
}

void disk_read_amendments(Disk *disk, struct found_amendments *found) {
    struct amendment page[RECORDS_PER_PAGE];
    struct p2pkv_packer all = {0};
    for (uint32_t first = 1; first <= disk->table.records; first += RECORDS_PER_PAGE) {
        if (!disk_get(disk, disk->options.marks, page, PAGE, record_at(disk, first)))
            break;
        for (uint32_t i = 0; i < RECORDS_PER_PAGE; i++) {
            const struct amendment *record = &page[i];
            bool is_sound = record->sum == record_sum(disk, record);
            /* A record with the position 0 belongs to no block, and will be erased. */
            struct found_amendment one = {is_sound && disk->table.is_current ? record->position : 0,
                                          record->ends, record->flags, first + i};
            if (!record->sum && !record->position)
                add_free(disk, first + i);
            else
                p2pkv_add_packed(&all, &one, sizeof one);
            disk->losses.damaged_marks += !is_sound && (record->sum || record->position);
        }
    }
    size_t count = disk_check(disk, all.failed ? ENOMEM : 0) ? all.length / sizeof *found->all : 0;
    *found = (struct found_amendments){(void *)all.bytes, count};
    if (count)
        qsort(found->all, count, sizeof *found->all, by_position);
}

/* Returns the first record of a block from this position up to `end`, or NULL. */
struct found_amendment *disk_find_amendment(const struct found_amendments *found, uint64_t position,
                                            uint64_t end) {
    size_t low = 0, high = found->count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        if (found->all[middle].position < position)
            low = middle + 1;
        else
            high = middle;
    }
    return low < found->count && found->all[low].position < end ? &found->all[low] : NULL;
}

void disk_take_amendment(Disk *disk, struct found_amendment *record) {
    assign(disk, record->position, record->number);
    record->number = 0;
}

/* Erases the records that no block has taken, and frees the list. */
void disk_erase_amendments(Disk *disk, struct found_amendments *found) {
    for (size_t i = 0; i < found->count; i++)
        if (found->all[i].number) {
            erase_record(disk, found->all[i].number);
            add_free(disk, found->all[i].number);
        }
    free(found->all);
}
