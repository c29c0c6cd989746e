/*
 * The files that a killed disk left, changed by triples of bytes: which structure, where in it,
 * and to what. Its checksum is made right again if the first byte says so, or no parser would be
 * reached. Without that, whatever is read is what was written.
 */

#undef NDEBUG
#include <assert.h>

#include "disk/private.h"
#include "totals_api.h"

enum { MARKS, BLOCKS, SEGMENT = 3 * PAGE, KEYS = 40, SIZE = 50, KEY = 1 };

static struct files {
    _Alignas(8) uint8_t bytes[2][3 * SEGMENT];
} files, left;

static int64_t get(int file, void *bytes, uint64_t n, uint64_t at) {
    assert(file == MARKS || at + n <= sizeof files.bytes[file]);
    n = min(n, sizeof files.bytes[file] - at); /* The marks file is read to its end. */
    memcpy(bytes, files.bytes[file] + at, n);
    return n;
}

static int64_t put(int file, const void *bytes, uint64_t n, uint64_t at) {
    assert(at + n <= sizeof files.bytes[file]);
    memcpy(files.bytes[file] + at, bytes, n);
    return n;
}

static int64_t no_sync(int file) {
    return 0;
}

static const struct p2pkv_disk_options options = {
    {2, 1, 3, SEGMENT, 32}, {BLOCKS}, MARKS, -1, &(struct p2pkv_device){get, put, no_sync}};

static void write_all(Disk *disk) {
    for (uint8_t key = 0, value[SIZE]; key < KEYS; key++) {
        struct p2pkv_block block = {&key, KEY, key % 2, 1, SIZE};
        if (p2pkv_disk_begin(disk, &block, 0) == P2PKV_DISK_BEGUN)
            p2pkv_disk_fill(disk, &block, memset(value, key, SIZE));
    }
    p2pkv_disk_flush(disk);
}

/* Keys 0 and 1 are void, and key 2 has an amendment. */
static void leave_files(void) {
    Disk *disk = p2pkv_disk_open(&options);
    write_all(disk);
    p2pkv_disk_invalidate_range(disk, 0, &(struct p2pkv_disk_range){(uint8_t[]){0}, NULL, KEY}, 1);
    p2pkv_disk_invalidate(disk, 1, (uint8_t[]){1}, KEY);
    p2pkv_disk_set_expiry(disk, &(struct p2pkv_block){(uint8_t[]){2}, KEY, .expires_at = DAY}, 0);
    left = files;
    p2pkv_disk_close(disk);
}

static void change(const uint8_t how[3], bool sealed) {
    const struct {
        uint64_t file, at, length, place;
    } parts[] = {
        {MARKS, 0, sizeof(struct header), p2pkv_hash((void *)&options.shape, sizeof options.shape)},
        {MARKS, PAGE, sizeof(struct bucket_record) + sizeof(struct range_tombstone) + KEY, 0},
        {MARKS, 3 * PAGE, 48},
        {BLOCKS, SEGMENT, LINE, first_position(1)},
        {BLOCKS, 2 * SEGMENT - PAGE, 8 + 32 * described_bytes(KEY), first_position(1)},
        {BLOCKS, 2 * SEGMENT, LINE, first_position(2)},
        {BLOCKS, SEGMENT + 4 * LINE, LINE, first_position(1) + 2},
        {BLOCKS, SEGMENT + 5 * LINE, SIZE},
        {MARKS, sizeof files.bytes[MARKS] - sizeof(struct amendment), sizeof(struct amendment)},
    }, *part = &parts[how[0] % 9];
    uint8_t *bytes = files.bytes[part->file] + part->at;
    uint64_t salt = ((struct header *)files.bytes[MARKS])->salt;
    bytes[(how[0] / 9 * 256 + how[1]) % part->length] = how[2];
    if (sealed)
        *(uint64_t *)bytes = p2pkv_hash_seeded(bytes + 8, part->length - 8, salt + part->place);
}

static void read_all(Disk *disk, bool honest) {
    for (uint8_t key = 0; key < KEYS; key++) {
        Read read = {{&key, KEY, key % 2}};
        if (!p2pkv_disk_find(disk, &read.block, 0))
            continue;
        uint8_t *value = read.target = malloc(read.block.size);
        p2pkv_disk_read_now(disk, &read, 1);
        assert(!honest || (key > 1 && read.block.size == SIZE));
        if (honest && read.status == P2PKV_READ_OK)
            assert(*value == key && memcmp(value, value + 1, SIZE - 1) == 0);
        free(value);
    }
}

/* Follows all prefix lists, which were built from the footers, and sums all blocks. */
static void search_all(Disk *disk) {
    const struct p2pkv_disk_range all = {0};
    struct p2pkv_disk_cursor cursor = {.buckets = (uint8_t[]){1, 1}};
    while (!cursor.is_done)
        p2pkv_disk_free(p2pkv_disk_list_bucket(disk, &cursor, &all, 0));
    p2pkv_disk_free(cursor.positions);
    uint8_t marked = 0;
    p2pkv_disk_mark_buckets(disk, &all, &marked);
    assert(p2pkv_disk_most_in_range(disk, &all) >= p2pkv_disk_metrics(disk).blocks);
    struct p2pkv_totals *totals = calloc(1, sizeof *totals);
    totals->is_primary = cursor.buckets;
    for (uint64_t position = 0; (position = p2pkv_disk_sum(disk, totals, position, 0));)
        continue;
    free(totals);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    const struct p2pkv_disk_range all = {0};
    bool sealed = size > 0 && data[0] % 4;
    if (!((struct header *)left.bytes[MARKS])->magic)
        leave_files();
    files = left;
    /* So few cannot guess a checksum. */
    for (size_t at = 1; at + 3 <= (sealed ? size : min(size, 10)); at += 3)
        change(data + at, sealed);
    Disk *disk = p2pkv_disk_open(&options);
    assert(size > 3 || p2pkv_disk_metrics(disk).blocks == KEYS - 2);
    p2pkv_disk_free(p2pkv_disk_list(disk, (uint8_t[]){1, 1}, &all, &(uint64_t){0}, 0));
    struct p2pkv_disk_cursor of_bucket = {0};
    while (!of_bucket.is_done)
        p2pkv_disk_free(p2pkv_disk_list_bucket(disk, &of_bucket, &all, 0));
    p2pkv_disk_free(of_bucket.positions);
    search_all(disk);
    read_all(disk, !sealed);
    write_all(disk);
    search_all(disk);
    p2pkv_disk_close(disk);
    return 0;
}
