/* The *marks file* records which blocks are valid. It contains a header, one page per bucket with
 * its range tombstones, one row of the live bitmap per segment, and the table of amendments
 * (amendments.c). It is written with system calls through the page cache. Such writes survive a
 * process crash, like writes to a mapping, but report a failure as an error instead of SIGBUS.
 *
 * A file system can lose any part of the page cache while the host stays up. A digest of the whole
 * file is therefore kept in memory that outlives the process. While a write is in flight, the
 * digests from before and after the write are both kept. If the file matches neither when it is
 * opened, writes were lost. */

#include "private.h"

static uint64_t page_at(uint32_t bucket) {
    return (1 + (uint64_t)bucket) * PAGE;
}

static uint64_t rows_end(const Disk *disk) {
    return page_at(disk->shape.buckets) + 8ull * disk->shape.segments * row_words(disk);
}

uint64_t disk_table_at(const Disk *disk) {
    return round_up(rows_end(disk), PAGE);
}

/* -- the digest. It sums a hash of each nonzero word together with its offset. */

/* This is added to the marks file's digest after writes were lost, so that the digest matches
 * nothing until the unsafe blocks have been dropped. */
enum { DISTRUST = 1 };

static uint64_t digest_of(const uint64_t *words, uint64_t n, uint64_t at) {
    uint64_t digest = 0;
    for (uint64_t end = at + n; at < end; at += 8, words++)
        if (*words && at != TOMBSTONE_AT)
            digest += p2pkv_hash_seeded((const uint8_t *)words, 8, at);
    return digest;
}

uint64_t p2pkv_disk_digest(const void *marks, uint64_t n) {
    return digest_of(marks, n & -8, 0);
}

static void keep_digests(Disk *disk, uint64_t next) {
    volatile uint64_t *digests = disk->options.digests;
    digests[0] = disk->digest;
    digests[1] = disk->digest = next;
}

/* Updates the digests of the marks file before a write of at most a page. Returns 0 or an errno. */
static int digest_write(Disk *disk, const void *bytes, uint64_t n, uint64_t at) {
    uint64_t words[PAGE / 8], length = round_up(n, 8);
    int error = disk_transfer(disk, false, disk->options.marks, words, length, at);
    if (error)
        return error;
    uint64_t rest = disk->digest - digest_of(words, length, at);
    memcpy(words, bytes, n);
    keep_digests(disk, rest + digest_of(words, length, at));
    return 0;
}

/* Reads up to `n` bytes of the marks file, and returns how many it has. */
static uint64_t read_some(Disk *disk, void *bytes, uint64_t n, uint64_t at) {
    int64_t done;
    unlock(disk);
    while ((done = disk->options.device->read(disk->options.marks, bytes, n, at)) == -EINTR)
        continue;
    lock(disk);
    return disk_check(disk, done < 0 ? (int)-done : 0) ? done : 0;
}

/* Reads the whole marks file at startup, to find the size of its table and to verify it against its
 * saved digest. Returns true if no write to the file was lost. After a mismatch, later startups fail
 * the check too, until `disk_vouch_for_marks` declares that the unsafe blocks have been dropped. */
bool disk_survey_marks(Disk *disk) {
    enum { CHUNK = 256 << 10 };
    uint64_t *words = disk_need(disk, malloc(CHUNK)), end = 0;
    for (uint64_t n; is_on(disk) && (n = read_some(disk, words, CHUNK, end) & -8); end += n)
        disk->digest += digest_of(words, n, end);
    free(words);
    uint64_t table_bytes = round_up(end - min(end, disk_table_at(disk)), PAGE);
    disk->table.records = min(table_bytes / sizeof(struct amendment), UINT32_MAX - PAGE + 1);
    const uint64_t *digests = disk->options.digests;
    if (digests == NULL)
        return false;
    bool whole = disk->digest == digests[0] || disk->digest == digests[1];
    disk->digest += whole ? 0 : DISTRUST;
    return whole;
}

void disk_vouch_for_marks(Disk *disk) {
    if (disk->options.digests != NULL && is_on(disk))
        keep_digests(disk, disk->digest -= DISTRUST);
}

/* -- writing */

/* Writes to the marks file. With `unlocks`, the disk's lock is released during the write. Writes
 * still reach the file in call order, because `marks_lock` is acquired first. */
static void save(Disk *disk, void *bytes, uint64_t n, uint64_t at, bool unlocks) {
    if (!is_on(disk))
        return;
    pthread_mutex_lock(&disk->marks_lock);
    if (unlocks)
        unlock(disk);
    int error = disk->options.digests ? digest_write(disk, bytes, n, at) : 0;
    error = error ? error : disk_transfer(disk, true, disk->options.marks, bytes, n, at);
    if (disk->options.digests && !error)
        keep_digests(disk, disk->digest);
    pthread_mutex_unlock(&disk->marks_lock);
    if (unlocks)
        lock(disk);
    disk_check(disk, error);
}

void disk_save_marks(Disk *disk, void *bytes, uint64_t n, uint64_t at) {
    save(disk, bytes, n, at, false);
}

/* -- the header */

struct extended_header {
    struct header header;
    struct header_extension extension;
};

/* The header's own sum is left out, because a change of the disk's shape replaces it. */
static uint64_t extension_sum(const Disk *disk, const struct extended_header *stored) {
    return sum_of(disk, &stored->header, sizeof stored->header, stored->extension.evicted_in);
}

static uint64_t header_sum(const Disk *disk) {
    uint64_t shape = p2pkv_hash((const void *)&disk->shape, sizeof disk->shape);
    return sum_of(disk, &disk->header, sizeof disk->header, shape);
}

void disk_save_header(Disk *disk) {
    disk->header.wall = disk->now + disk->wall_offset;
    disk->header.sum = header_sum(disk);
    struct extended_header stored = {disk->header, {.evicted_in = disk->evicted_in}};
    stored.extension.sum = extension_sum(disk, &stored);
    save(disk, &stored, sizeof stored, 0, true);
}

/* Loads the disk's header. If it is damaged, or the disk is recorded as failed, this empties the
 * disk by choosing a new checksum salt, with which all stored records fail their checksums. */
void disk_load_header(Disk *disk) {
    const int files[] = {disk->options.witness, disk->options.marks};
    struct header *header = &disk->header;
    uint64_t tombstones[2] = {0}, none = 0;
    for (int i = files[0] < 0; i < 2; i++)
        disk_get(disk, files[i], &tombstones[i], 8, TOMBSTONE_AT);
    struct extended_header stored = {0};
    disk_get(disk, disk->options.marks, &stored, sizeof stored, 0);
    *header = stored.header;
    /* Even an emptied disk skips the serial numbers from before a drive was added, since each of
     * them shares its location with a later segment (see `successors`). */
    uint64_t least = disk->options.kept ? disk->options.first_kept + disk->options.kept - 1 : 0;
    bool sound = header->magic == MAGIC && header->sum == header_sum(disk) &&
                 header->newest >= least && header->newest < INT64_MAX / SEGMENT_MAX;
    disk->losses.failed = tombstones[0] || tombstones[1];
    disk->losses.no_header = !sound;
    if (!sound || disk->losses.failed) {
        uint64_t salt = sum_of(disk, header, sizeof *header, disk->options.random);
        *header = (struct header){.magic = MAGIC, .salt = salt, .newest = least};
        disk_save_header(disk);
        disk_sync(disk, disk->options.marks);
    } else if (stored.extension.sum == extension_sum(disk, &stored)) {
        disk->table.is_current = true;
        disk->evicted_in = stored.extension.evicted_in;
    }
    /* Always zero the failure records. This also allocates their space, so that a failure can later
     * be recorded even on a full drive. */
    for (int i = files[0] < 0; i < 2; i++)
        if (disk_put(disk, files[i], &none, 8, TOMBSTONE_AT) && tombstones[i])
            disk_sync(disk, files[i]);
}

/* -- buckets */

struct bucket_page {
    struct bucket_record record;
    uint8_t ranges[PAGE - sizeof(struct bucket_record)];
};

/* Loads the bucket's record and range tombstones. Returns false if they were never saved, or are
 * damaged. */
bool disk_load_bucket(Disk *disk, uint32_t number) {
    struct bucket *bucket = &disk->buckets[number];
    struct bucket_page page;
    if (!disk_get(disk, disk->options.marks, &page, PAGE, page_at(number)))
        return false;
    uint32_t n = page.record.range_bytes;
    if (n > sizeof page.ranges ||
        page.record.sum != sum_of(disk, &page, sizeof page.record + n, number))
        return false;
    if (n && (bucket->ranges = disk_need(disk, malloc(n))))
        memcpy(bucket->ranges, page.ranges, n);
    bucket->record = page.record;
    return is_on(disk);
}

static void save_bucket(Disk *disk, uint32_t number, bool unlocks) {
    struct bucket *bucket = &disk->buckets[number];
    struct bucket_page page = {bucket->record};
    /* If a bucket's range tombstones do not fit into its page, the stored record declares all its
     * blocks invalid until the tombstones have been applied. */
    if (page.record.range_bytes > sizeof page.ranges)
        page.record.floor = UINT64_MAX, page.record.range_bytes = 0;
    uint64_t length = sizeof page.record + page.record.range_bytes;
    if (page.record.range_bytes)
        memcpy(page.ranges, bucket->ranges, page.record.range_bytes);
    bucket->record.sum = page.record.sum = sum_of(disk, &page, length, number);
    save(disk, &page, length, page_at(number), unlocks);
}

void disk_save_bucket(Disk *disk, uint32_t number) {
    save_bucket(disk, number, false);
}

/* Returns true if some bucket's range tombstones do not fit into its page. */
bool disk_has_unsaved_ranges(const Disk *disk) {
    for (uint32_t number = 0; number < disk->shape.buckets; number++)
        if (disk->buckets[number].record.range_bytes > PAGE - sizeof(struct bucket_record))
            return true;
    return false;
}

/* Marks the bucket dirty, so that its mutable blocks are dropped if the page cache is lost before
 * it is clean again. Returns the sync that makes the mark durable, which is usually long done. */
uint64_t disk_mark_bucket_dirty(Disk *disk, uint32_t number) {
    struct bucket *bucket = &disk->buckets[number];
    bucket->changed_at = disk->now;
    if (!(bucket->record.dirty & DIRTY_MUTABLE)) {
        bucket->record.dirty |= DIRTY_MUTABLE;
        disk_save_bucket(disk, number);
        bucket->syncs.dirty = disk_request_sync(disk);
    }
    return bucket->syncs.dirty;
}

/* Clears DIRTY_ALL in the buckets that needed it only until the sync `synced`. Returns true if there
 * were any. */
bool disk_clean_notes(Disk *disk, uint64_t synced) {
    bool cleaned = false, left = false;
    for (uint32_t number = 0; disk->has_dirty_notes && number < disk->shape.buckets; number++) {
        struct bucket *bucket = &disk->buckets[number];
        if (bucket->record.dirty & DIRTY_ALL && bucket->syncs.note <= synced) {
            bucket->record.dirty &= ~DIRTY_ALL;
            disk_save_bucket(disk, number);
            cleaned = true;
        }
        left |= bucket->record.dirty & DIRTY_ALL;
    }
    disk->has_dirty_notes = left;
    return cleaned;
}

/* Syncs the marks file, and then clears DIRTY_MUTABLE in each bucket that has not changed since the
 * time `before`. Unless the disk is closing, `before` is in the past, so a bucket that changes
 * during the sync stays dirty. */
void disk_clean(Disk *disk, uint64_t before) {
    bool synced = false;
    for (uint32_t number = 0; number < disk->shape.buckets; number++) {
        struct bucket *bucket = &disk->buckets[number];
        if (!(bucket->record.dirty & DIRTY_MUTABLE) || bucket->changed_at >= before)
            continue;
        synced = synced || disk_sync(disk, disk->options.marks);
        if (synced && bucket->changed_at < before) {
            bucket->record.dirty &= ~DIRTY_MUTABLE;
            save_bucket(disk, number, true);
        }
    }
    if (synced)
        disk_sync(disk, disk->options.marks);
}

/* -- rows. A row has the length of a segment's footer, and then its live bits. Half of each word is
 * a checksum of the other half. */

static uint64_t word_at(const Disk *disk, uint64_t serial, uint32_t word) {
    return page_at(disk->shape.buckets) +
           8 * (serial % disk->shape.segments * row_words(disk) + word);
}

static uint64_t checked(const Disk *disk, uint64_t serial, uint32_t word, uint32_t value) {
    const uint64_t bytes[] = {0, value, word};
    return sum_of(disk, bytes, sizeof bytes, first_position(serial)) << 32 | value;
}

/* Reads a segment's row of the marks file, which says which of its blocks are valid. Words that are
 * damaged, or left by an earlier segment, become BAD_WORD. */
void disk_load_row(Disk *disk, uint64_t serial, uint64_t *row) {
    uint32_t words = row_words(disk);
    bool read = disk_get(disk, disk->options.marks, row, 8 * words, word_at(disk, serial, 0));
    for (uint32_t i = 0; i < words; i++) {
        uint32_t value = read ? (uint32_t)row[i] : 0;
        row[i] = read && row[i] && row[i] == checked(disk, serial, i, value) ? value : BAD_WORD;
    }
}

static void save_word(Disk *disk, uint64_t serial, uint32_t word, uint32_t value, bool unlocks) {
    uint64_t bytes = checked(disk, serial, word, value);
    save(disk, &bytes, 8, word_at(disk, serial, word), unlocks);
}

void disk_save_footer_bytes(Disk *disk, uint64_t serial) {
    save_word(disk, serial, 0, segment_of(disk, serial)->footer_bytes, true);
}

/* Returns a bit for each block in the group of 32 that includes this position. The bit is set if
 * the block is written and valid, and has no amendment. */
uint32_t disk_live_bits(const Disk *disk, uint64_t position) {
    const struct segment *segment = segment_of(disk, serial_of(position));
    uint32_t first = ordinal_of(position) & -WORD_BLOCKS, bits = 0;
    for (uint32_t i = first; i < min(first + WORD_BLOCKS, segment->written); i++) {
        const struct entry *entry = &segment->entries[i];
        bool is_valid = entry->live || entry->next == SUPERSEDED;
        bits |= (uint32_t)(is_valid && !disk_amendment_of(segment, i)) << (i - first);
    }
    return bits;
}

static void save_live(Disk *disk, uint64_t position, bool unlocks) {
    /* Skip a buffered segment that has not yet claimed its ring slot in the disk's header. Until
     * then, its row in the marks file still belongs to the old segment in that slot. */
    if (serial_of(position) < disk->oldest + disk->shape.segments)
        save_word(disk, serial_of(position), 1 + ordinal_of(position) / WORD_BLOCKS,
                  disk_live_bits(disk, position), unlocks);
}

void disk_save_live(Disk *disk, uint64_t position) {
    save_live(disk, position, false);
}

/* Marks a block that has left the index as invalid on disk. */
void disk_save_invalid(Disk *disk, uint64_t position) {
    disk_erase_amendment(disk, position);
    disk_save_live(disk, position);
}

/* Marks the segment's first `count` blocks as valid on disk, now that they have been written. */
void disk_publish(Disk *disk, uint64_t serial, uint32_t count) {
    struct segment *segment = segment_of(disk, serial);
    uint32_t first = segment->written & -WORD_BLOCKS;
    segment->written = count;
    for (; first < count; first += WORD_BLOCKS)
        save_live(disk, first_position(serial) + first, true);
}

/* Marks all blocks of a finished segment as invalid on disk. They stay in the index in memory. */
void disk_unpublish(Disk *disk, uint64_t serial) {
    struct segment *segment = segment_of(disk, serial);
    segment->written = 0;
    for (uint32_t i = 0; i < segment->amendable; i++)
        disk_erase_amendment(disk, first_position(serial) + i);
    for (uint32_t first = 0; first < segment->count; first += WORD_BLOCKS)
        save_live(disk, first_position(serial) + first, true);
}
