/* Recovery at startup: rebuilds the index from the marks file and the segment footers. A crash at
 * any step never causes the next startup to load more blocks than this one would have. */

#include "private.h"

/* Returns the host's boot id as the disk's header stores it. A process that keeps a digest of the
 * marks file stores the complement, so that the next one checks that digest. */
static uint64_t boot_to_write(const Disk *disk) {
    return disk->options.digests ? ~disk->options.host_boot : disk->options.host_boot;
}

static void load_buckets(Disk *disk, bool has_digest) {
    bool cache_kept = disk->header.host_boot == disk->options.host_boot ||
                      (disk->header.host_boot == boot_to_write(disk) && has_digest);
    for (uint32_t i = 0; i < disk->shape.buckets; i++) {
        struct bucket_record *record = &disk->buckets[i].record;
        bool loaded = disk_load_bucket(disk, i);
        uint32_t unsafe = cache_kept ? 0 : record->dirty;
        disk->metrics.dirty_dropped += unsafe != 0;
        disk->buckets[i].loses_mutable = unsafe == DIRTY_MUTABLE;
        if (!loaded || unsafe & ~DIRTY_MUTABLE) {
            disk->buckets[i].loss = record->dirty ? &disk->losses.unsynced : &disk->losses.damaged;
            *record = (struct bucket_record){record->sum, .floor = UINT64_MAX};
        }
    }
}

/* Resets each bucket's floor, dirty flags and range tombstones. They are no longer needed once the
 * live bits of the blocks that they invalidate have been cleared and synced. */
static void reset_buckets(Disk *disk) {
    for (uint32_t i = 0; i < disk->shape.buckets; i++) {
        struct bucket_record *record = &disk->buckets[i].record;
        bool changes = record->floor || record->dirty || record->range_bytes;
        record->floor = record->dirty = record->range_bytes = 0;
        if (changes && record->sum)
            disk_save_bucket(disk, i);
    }
}

static bool recover_block(Disk *disk, struct buffer *buffer, uint32_t at, uint64_t position) {
    const uint8_t *bytes = buffer->bytes + at;
    const struct description *block =
        disk_parse_block(disk, bytes, disk->shape.segment_bytes - at, position);
    if (block == NULL)
        return false;
    uint64_t end = at + block_bytes(block->key_length, block->size);
    if (!fits(disk, end, buffer->footer.length + described_bytes(block->key_length)) ||
        p2pkv_hash(bytes + value_offset(block->key_length), block->size) !=
            ((const struct block_head *)bytes)->checksum)
        return false;
    p2pkv_add_packed(&buffer->footer, block, described_bytes(block->key_length));
    buffer->used = end;
    return true;
}

/* Writes a footer for an unfinished segment. It covers the blocks before the first damaged one. */
static void recover(Disk *disk, uint64_t serial) {
    struct buffer *buffer = &disk->buffers[0];
    if (!disk_get(disk, file_of(disk, serial), buffer->bytes, disk->shape.segment_bytes,
                  start_of(disk, serial)))
        return;
    disk_begin_footer(buffer);
    uint64_t position = first_position(serial);
    while (recover_block(disk, buffer, buffer->used, position) ||
           recover_block(disk, buffer, round_up(buffer->used, PAGE), position))
        position++;
    if (disk_check(disk, buffer->footer.failed ? ENOMEM : 0))
        disk_write_footer(disk, serial, buffer);
}

/* Handles a segment whose first live-bitmap word fails its checksum. If the segment starts with an
 * intact block header, that word must once have been written, so it is counted as damaged. The word
 * is then rewritten. */
static void check_unmarked(Disk *disk, uint64_t serial) {
    uint8_t *bytes = disk->buffers[0].bytes;
    if (disk_get(disk, file_of(disk, serial), bytes, PAGE, start_of(disk, serial)) &&
        disk_parse_block(disk, bytes, disk->shape.segment_bytes, first_position(serial)))
        disk->losses.damaged_marks++;
    disk_save_live(disk, first_position(serial));
}

/* Loads the segment's bitmap of valid blocks, and finds or rebuilds its footer. `footer_bytes`
 * stays 0 if no block is valid. */
static void find_footer(Disk *disk, uint64_t serial, uint64_t *row,
                        const struct found_amendments *amendments) {
    bool live = disk_find_amendment(amendments, first_position(serial), first_position(serial + 1));
    disk_load_row(disk, serial, row);
    for (uint32_t i = 1; i < row_words(disk); i++)
        live |= (uint32_t)row[i] != 0;
    segment_of(disk, serial)->serial = serial;
    if (live && row[0] >= 8 && fits(disk, 0, row[0]))
        segment_of(disk, serial)->footer_bytes = row[0];
    else if (live)
        recover(disk, serial);
    else if (row[1] == BAD_WORD)
        check_unmarked(disk, serial);
}

/* Returns true if the block may be loaded. Otherwise it counts the loss, unless the block was
 * invalidated. If the wall clock went back, the downtime is unknown, so every block with an expiry
 * counts as expired. */
static bool is_valid(Disk *disk, const struct description *described, uint64_t position,
                     uint64_t ends_ms) {
    struct p2pkv_block block = disk_block_of(described, position);
    uint64_t ends = ends_ms * MILLISECOND, wall = disk->options.wall;
    const struct bucket *bucket = &disk->buckets[block.bucket];
    if (bucket->loss != NULL)
        ++*bucket->loss;
    else if (bucket->record.floor == UINT64_MAX)
        disk->losses.unsynced++;
    if (position < bucket->record.floor || disk_is_covered(disk, &block))
        return false;
    if (bucket->loses_mutable && !(described->flags & P2PKV_DISK_WRITE_ONCE)) {
        disk->losses.unsynced++;
        return false;
    }
    bool expired = ends && (ends <= wall || wall < disk->header.wall);
    disk->losses.expired += expired;
    return !expired;
}

static void load_block(Disk *disk, const struct description *described, uint64_t position,
                       struct found_amendment *amendment) {
    uint64_t ends = amendment ? amendment->ends : described->ends;
    if (!is_valid(disk, described, position, ends))
        return;
    disk_enter(disk, position, described, ends, amendment ? amendment->flags : described->flags);
    if (amendment)
        disk_take_amendment(disk, amendment);
}

static void load_segment(Disk *disk, const Read *footer, const uint64_t *row,
                         const struct found_amendments *amendments) {
    const uint64_t *live = row + 1;
    uint64_t first = footer->block.position;
    struct segment *segment = segment_of(disk, serial_of(first));
    const struct description *at = NULL;
    uint32_t count = 0;
    while (count < disk->shape.segment_blocks && (at = disk_next_description(disk, footer, at)))
        count++;
    if (count && !(segment->entries = disk_need(disk, calloc(count, sizeof(struct entry)))))
        return;
    segment->count = segment->written = count;
    disk->entries += count;
    for (uint32_t i = 0; i < count; i++) {
        at = disk_next_description(disk, footer, i ? at : NULL);
        struct found_amendment *amendment = disk_find_amendment(amendments, first + i, first + i + 1);
        if (amendment || live[i / WORD_BLOCKS] >> i % WORD_BLOCKS & 1)
            load_block(disk, at, first + i, amendment);
    }
    for (uint32_t i = 0; i < disk->shape.segment_blocks; i += WORD_BLOCKS, live++) {
        if (*live == BAD_WORD ? i < count : *live != disk_live_bits(disk, first + i))
            disk_save_live(disk, first + i);
        /* A segment's live bitmap is written before its footer length (`row[0]`). So if that length
         * is intact, a bad bitmap word is damaged, and not merely unwritten. */
        disk->losses.damaged_marks += *live == BAD_WORD && i < count && row[0] != BAD_WORD;
        uint64_t described = min(count - min(count, i), WORD_BLOCKS);
        uint64_t lost = __builtin_popcountll((uint64_t)(uint32_t)*live >> described);
        *(footer->status == P2PKV_READ_OK ? &disk->losses.unsynced : &disk->losses.damaged) += lost;
    }
}

/* Drops the oldest segment while the disk is being opened, before its entries are in the hash
 * chains. */
static void unload_oldest(Disk *disk) {
    const struct segment *segment = segment_of(disk, disk->oldest);
    for (uint32_t i = 0; i < segment->count; i++) {
        const struct entry *entry = &segment->entries[i];
        disk->buckets[entry->bucket].blocks -= entry->live;
        disk->buckets[entry->bucket].bytes -= entry->live ? entry->size : 0;
        disk->buckets[entry->bucket].pinned -= entry->live && has_pin(entry->flags);
        disk->losses.unindexed += entry->live;
    }
    disk_unpublish(disk, disk->oldest);
    disk_forget_oldest(disk);
}

static void load_segments(Disk *disk) {
    uint64_t serials[FOOTERS_AT_ONCE], words = row_words(disk);
    uint64_t *rows = disk_need(disk, malloc(FOOTERS_AT_ONCE * words * sizeof *rows));
    Read footers[FOOTERS_AT_ONCE];
    struct found_amendments amendments;
    disk_read_amendments(disk, &amendments);
    for (uint64_t serial = disk->oldest; serial < disk->next && is_on(disk);) {
        size_t n = min(disk->next - serial, FOOTERS_AT_ONCE);
        for (size_t i = 0; i < n; i++)
            find_footer(disk, serials[i] = serial++, rows + i * words, &amendments);
        disk_read_footers(disk, serials, n, footers);
        for (size_t i = 0; i < n; i++) {
            load_segment(disk, &footers[i], rows + i * words, &amendments);
            free(footers[i].target);
            while (disk_has_large_index(disk))
                unload_oldest(disk);
        }
    }
    disk_erase_amendments(disk, &amendments);
    free(rows);
}

void disk_load(Disk *disk) {
    struct header *header = &disk->header;
    bool has_digest = disk_survey_marks(disk);
    disk_load_header(disk);
    disk->writing = disk->next = header->newest + 1;
    disk->oldest = disk->next - min(header->newest, disk->shape.segments);
    disk->oldest = max(disk->oldest, disk->options.first_kept);
    disk->placed = header->newest;
    while (successor_of(disk, disk->oldest) <= disk->placed)
        disk->oldest++;
    load_buckets(disk, has_digest);
    load_segments(disk);
    /* Recovery may have found a drive full while writing a footer. That write is not retried, so no
     * write is waiting for space. */
    disk->starved = 0;
    disk_link_all(disk);
    disk_sync(disk, disk->options.marks);
    reset_buckets(disk);
    if (!has_digest)
        disk_vouch_for_marks(disk);
    disk->metrics.corrupt += disk->losses.damaged;
    header->host_boot = boot_to_write(disk);
    header->worn_until =
        disk->options.bytes_per_day ? min(header->worn_until, disk->options.wall + DAY) : 0;
    disk_save_header(disk);
    disk_sync(disk, disk->options.marks);
}
