/* Four drives work side by side, also while one of them hangs, is full or fails. */

#undef NDEBUG
#include <assert.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "clock.h"
#include "disk/disk_api.h"

enum { DRIVES = 4, ALL = 15, SEGMENTS = 8, EACH = 64, SIZE = 33 << 10, SEGMENT = EACH * (34 << 10) };

static struct p2pkv_disk *disk;
static struct p2pkv_disk_options options;
static uint32_t keys[2 * SEGMENTS * EACH];
/* Each of these has a bit for each drive. */
static _Atomic unsigned hung, waiting, full, broken, synced;

/* The deadline only turns a hang into a failure. */
#define AWAIT(condition)                                                                           \
    for (int naps = 0; !(condition); usleep(1000))                                                 \
    assert(++naps < 30000)

static unsigned bit_of(int file) {
    for (int i = 0; i < DRIVES; i++)
        if (options.files[i] == file)
            return 1u << i;
    return 0;
}

static void await_drive(int file) {
    for (; hung & bit_of(file); usleep(1000))
        waiting |= bit_of(file);
}

static int64_t drive_read(int file, void *bytes, uint64_t n, uint64_t at) {
    await_drive(file);
    return pread(file, bytes, n, at);
}

static int64_t drive_write(int file, const void *bytes, uint64_t n, uint64_t at) {
    await_drive(file);
    return broken & bit_of(file) ? -EIO : full & bit_of(file) ? -ENOSPC : pwrite(file, bytes, n, at);
}

static int64_t drive_sync(int file) {
    synced |= bit_of(file);
    return 0;
}

static void open_new(void) {
    static const struct p2pkv_device device = {drive_read, drive_write, drive_sync};
    options = (struct p2pkv_disk_options){
        .shape = {1, DRIVES, SEGMENTS, SEGMENT, EACH}, .marks = memfd_create("marks", 0),
        .witness = -1, .device = &device, .timeout_ns = 600e9, .threads = true};
    for (int i = 0; i < DRIVES; i++)
        options.files[i] = memfd_create("drive", 0);
    hung = waiting = full = broken = synced = 0;
    disk = p2pkv_disk_open(&options);
}

static void reopen(void) {
    p2pkv_disk_close(disk);
    disk = p2pkv_disk_open(&options);
}

static struct p2pkv_block block_of(uint32_t n) {
    return (struct p2pkv_block){(uint8_t *)&keys[n], sizeof *keys, 0, 1, SIZE};
}

static void put(uint32_t first, uint32_t end) {
    static uint8_t value[SIZE];
    for (uint32_t n = first; n < end; n++) {
        struct p2pkv_block block = block_of(n);
        AWAIT(p2pkv_disk_begin(disk, &block, p2pkv_now_ns()) == P2PKV_DISK_BEGUN);
        p2pkv_disk_fill(disk, &block, memset(value, (uint8_t)n, SIZE));
    }
}

static bool has(uint32_t n) {
    static uint8_t value[SIZE];
    struct p2pkv_disk_read read = {block_of(n), value};
    if (!p2pkv_disk_find(disk, &read.block, 0))
        return false;
    p2pkv_disk_read_now(disk, &read, 1);
    return read.status == P2PKV_READ_OK && value[SIZE - 1] == (uint8_t)n;
}

static void all_write_at_once_also_over_old_segments(void) {
    open_new();
    for (uint32_t first = 0; first < 3 * DRIVES * EACH; first += DRIVES * EACH) {
        waiting = 0;
        hung = ALL;
        put(first, first + DRIVES * EACH);
        AWAIT(waiting == ALL);
        hung = 0;
        reopen();
    }
    for (uint32_t n = 0; n < 3 * DRIVES * EACH; n++)
        assert(has(n) == (n >= DRIVES * EACH));
    p2pkv_disk_close(disk);
}

/* Every other block is read, so that the first segment alone has a run for every thread. */
static void neighbouring_segments_are_read_at_once(void) {
    enum { COUNT = DRIVES * EACH / 2 };
    static uint8_t values[COUNT][SIZE];
    struct p2pkv_disk_read reads[COUNT];
    open_new();
    put(0, DRIVES * EACH);
    reopen();
    for (int i = 0; i < COUNT; i++) {
        reads[i] = (struct p2pkv_disk_read){block_of(2 * i), values[i]};
        assert(p2pkv_disk_find(disk, &reads[i].block, 0));
    }
    hung = ALL;
    p2pkv_disk_read(disk, reads, COUNT);
    AWAIT(waiting == ALL);
    hung = 0;
    p2pkv_disk_wait(disk, reads, COUNT);
    for (int i = 0; i < COUNT; i++)
        assert(reads[i].status == P2PKV_READ_OK && values[i][0] == 2 * i);
    p2pkv_disk_close(disk);
}

/* The first segment lies on drive 1. */
static void others_overtake_a_drive(_Atomic unsigned *trouble, bool fails) {
    open_new();
    *trouble = 2;
    put(0, DRIVES * EACH + 1);
    AWAIT(synced == ALL - 2);
    for (uint32_t n = 0; n < DRIVES * EACH; n += EACH) {
        assert(has(n + 1));
        assert(p2pkv_disk_invalidate(disk, 0, block_of(n).key, sizeof *keys));
    }
    p2pkv_disk_settle(disk);
    AWAIT(p2pkv_disk_metrics(disk).full == (trouble == &full));
    broken = fails ? 2 : 0;
    *trouble = 0;
    reopen();
    for (uint32_t n = 0; n < DRIVES * EACH; n++)
        assert(has(n) == (!fails && n % EACH));
    p2pkv_disk_close(disk);
}

static void reads_of_other_drives_do_not_hide_one_that_hangs(void) {
    open_new();
    put(0, 2 * EACH);
    options.timeout_ns = 20e6;
    reopen();
    struct p2pkv_disk_read read = {block_of(0), (uint8_t[SIZE]){0}};
    assert(p2pkv_disk_find(disk, &read.block, 0));
    hung = 2;
    p2pkv_disk_read(disk, &read, 1);
    AWAIT(!has(EACH));
    assert(p2pkv_disk_metrics(disk).error == ETIMEDOUT);
    hung = 0;
    p2pkv_disk_close(disk);
}

int main(void) {
    for (uint32_t n = 0; n < sizeof keys / sizeof *keys; n++)
        keys[n] = n;
    all_write_at_once_also_over_old_segments();
    neighbouring_segments_are_read_at_once();
    others_overtake_a_drive(&hung, false);
    others_overtake_a_drive(&hung, true);
    others_overtake_a_drive(&full, false);
    reads_of_other_drives_do_not_hide_one_that_hangs();
    return 0;
}
