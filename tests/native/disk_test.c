/* A disk on real files under threads, each of which writes, voids, reads and lists one bucket. */

#undef NDEBUG
#include <assert.h>
#include <errno.h>
#include <semaphore.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "clock.h"
#include "disk/disk_api.h"

enum { BUCKETS = 3, KEYS = 64, VALUE_MAX = 9000, CALLS = 1000, BATCH = 8 };

static struct p2pkv_disk *disk;
static uint8_t keys[KEYS][2];
static uint64_t stamps[BUCKETS][KEYS]; /* 0: void */
static _Atomic uint64_t last_stamp, hits;

static void put(uint32_t bucket, unsigned key, uint64_t stamp) {
    uint8_t value[VALUE_MAX];
    struct p2pkv_block block = {keys[key], 2, bucket, stamp, stamp * 613 % VALUE_MAX};
    stamps[bucket][key] = stamp;
    if (p2pkv_disk_begin(disk, &block, p2pkv_now_ns()) == P2PKV_DISK_BEGUN)
        p2pkv_disk_fill(disk, &block, memset(value, (uint8_t)stamp, block.size));
}

static void post(struct p2pkv_disk_read *read) {
    sem_post(read->context);
}

/* Another thread's blocks may be anything but torn, and may not be filled yet. */
static void get(uint32_t bucket, unsigned first, bool own) {
    struct p2pkv_disk_read reads[BATCH];
    size_t n = 0;
    sem_t done;
    sem_init(&done, 0, 0);
    for (unsigned key = first; key < first + BATCH && key < KEYS; key++) {
        struct p2pkv_block block = {keys[key], 2, bucket};
        if (p2pkv_disk_find(disk, &block, 0)) {
            assert(!own || block.stamp == stamps[bucket][key]);
            reads[n++] =
                (struct p2pkv_disk_read){block, malloc(block.size), own ? NULL : post, &done};
        }
    }
    (own ? p2pkv_disk_read_now : p2pkv_disk_read)(disk, reads, n);
    for (size_t i = 0; i < n && !own; i++)
        TEMP_FAILURE_RETRY(sem_wait(&done));
    for (struct p2pkv_disk_read *read = reads; read < reads + n; read++) {
        const uint8_t *value = read->target;
        assert(read->status == P2PKV_READ_OK || read->status == P2PKV_READ_GONE);
        if (read->status == P2PKV_READ_OK && read->block.size > 0) {
            assert(*value == (uint8_t)read->block.stamp);
            assert(memcmp(value, value + 1, read->block.size - 1) == 0);
            hits++;
        }
        free(read->target);
    }
}

static void list(uint32_t bucket) {
    struct p2pkv_disk_range all = {0};
    uint64_t cursor = 0;
    struct p2pkv_disk_cursor of_bucket = {bucket};
    while (!of_bucket.is_done)
        p2pkv_disk_free(p2pkv_disk_list_bucket(disk, &of_bucket, &all, 0));
    p2pkv_disk_free(of_bucket.positions);
    p2pkv_disk_free(p2pkv_disk_list(disk, (uint8_t[BUCKETS]){1, 1, 1}, &all, &cursor, 0));
}

/* Only this thread writes to the bucket, so a block that is there afterwards was there before. */
static void search(uint32_t bucket, unsigned key) {
    struct p2pkv_disk_range range = {keys[key], NULL, key % 3};
    struct p2pkv_disk_cursor cursor = {.buckets = (uint8_t[BUCKETS]){1, 1, 1}};
    while (!cursor.is_done)
        p2pkv_disk_free(p2pkv_disk_list_bucket(disk, &cursor, &range, 0));
    p2pkv_disk_free(cursor.positions);
    uint8_t marked = 0;
    p2pkv_disk_mark_buckets(disk, &range, &marked);
    uint64_t most = p2pkv_disk_most_in_range(disk, &range);
    if (p2pkv_disk_find(disk, &(struct p2pkv_block){keys[key], 2, bucket}, 0))
        assert(marked >> bucket & 1 && most > 0);
}

static void *use(void *argument) {
    uint32_t bucket = (uintptr_t)argument;
    uint64_t *own = stamps[bucket];
    unsigned seed = ++last_stamp;
    for (int i = 0; i < CALLS; i++) {
        unsigned key = rand_r(&seed) % KEYS, kind = rand_r(&seed) % 200;
        if (kind < 120) {
            put(bucket, key, kind < 40 && own[key] ? own[key] : ++last_stamp);
        } else if (kind < 130) {
            search(bucket, key);
        } else if (kind < 170) {
            get(kind % BUCKETS, key, kind % BUCKETS == bucket);
        } else if (kind < 180) {
            p2pkv_disk_invalidate(disk, bucket, keys[key], 2);
            own[key] = 0;
        } else if (kind < 190) {
            p2pkv_disk_invalidate_range(disk, bucket, &(struct p2pkv_disk_range){keys[key], NULL, 1}, -1);
            own[key] = own[key ^ 1] = 0;
        } else if (kind < 199) {
            kind % 2 ? p2pkv_disk_flush(disk) : list(kind % BUCKETS);
        } else {
            p2pkv_disk_drop(disk, bucket);
            memset(own, 0, sizeof stamps[bucket]);
        }
        p2pkv_disk_settle(disk);
    }
    return NULL;
}

static _Atomic int writes_left = 200;

static int64_t plain_read(int file, void *bytes, uint64_t n, uint64_t at) {
    return pread(file, bytes, n, at);
}

static int64_t failing_write(int file, const void *bytes, uint64_t n, uint64_t at) {
    return --writes_left == 0 ? -EIO : pwrite(file, bytes, n, at);
}

static int64_t plain_sync(int file) {
    return fdatasync(file);
}

static _Atomic int hung = -1; /* a file */

static int when_it_answers(int file) {
    while (file == hung)
        usleep(1000);
    return file;
}

static int64_t hanging_read(int file, void *bytes, uint64_t n, uint64_t at) {
    return pread(when_it_answers(file), bytes, n, at);
}

static int64_t hanging_sync(int file) {
    return fdatasync(when_it_answers(file));
}

enum hang { IN_A_READ, IN_AN_AWAITED_SYNC, IN_A_POLLED_SYNC, IN_PERSISTING, HANGS };

static void a_drive_that_hangs_is_given_up(struct p2pkv_disk_options options, enum hang hang) {
    options.device = &(struct p2pkv_device){hanging_read, failing_write, hanging_sync};
    options.shape.devices = 1;
    options.witness = memfd_create("witness", 0);
    disk = p2pkv_disk_open(&options);
    put(0, 0, 1), put(0, 1, 1);
    p2pkv_disk_close(disk);
    options.timeout_ns = 10e6;
    disk = p2pkv_disk_open(&options);
    struct p2pkv_disk_read read = {{keys[0], 2}, (uint8_t[VALUE_MAX]){0}};
    assert(p2pkv_disk_find(disk, &read.block, 0));
    if (hang == IN_A_READ) {
        hung = options.files[0];
        p2pkv_disk_read(disk, &read, 1);
        while (!p2pkv_disk_metrics(disk).error)
            usleep(1000);
    } else if (hang == IN_PERSISTING) {
        hung = options.files[0];
        put(0, 2, 1);
        for (uint64_t end = p2pkv_disk_end(disk); !p2pkv_disk_persist(disk, end);)
            usleep(1000);
    } else {
        hung = options.marks;
        p2pkv_disk_invalidate(disk, 0, keys[0], 2);
    }
    if (hang == IN_A_POLLED_SYNC) {
        for (uint64_t sync = p2pkv_disk_begin_bucket_sync(disk, 0); !p2pkv_disk_is_synced(disk, sync);)
            usleep(1000);
    }
    p2pkv_disk_settle(disk);
    assert(p2pkv_disk_metrics(disk).error == ETIMEDOUT && p2pkv_disk_is_settled(disk));
    hung = -1;
    p2pkv_disk_close(disk);
    disk = p2pkv_disk_open(&options);
    assert(p2pkv_disk_metrics(disk).blocks == 0);
    p2pkv_disk_close(disk);
}

int main(void) {
    const struct p2pkv_device failing = {plain_read, failing_write, plain_sync};
    struct p2pkv_disk_options options = {
        .shape = {BUCKETS, 3, 10, 64 << 10, 32},
        .files = {memfd_create("a", 0), memfd_create("b", 0), memfd_create("c", 0)},
        .marks = memfd_create("marks", 0),
        .witness = -1,
        .timeout_ns = 600e9,
        .threads = true,
    };
    for (int key = 0; key < KEYS; key++)
        keys[key][0] = key / 2, keys[key][1] = key; /* Two of these end with a separator. */
    for (int life = 0; life < 4; life++) {
        pthread_t threads[BUCKETS];
        options.uring = life % 2;
        options.index_bytes_max = life == 3 ? 48 * 100 : 0;
        options.device = life == 2 ? &failing : NULL;
        disk = p2pkv_disk_open(&options);
        assert(life != 3 || p2pkv_disk_metrics(disk).blocks == 0);
        for (uintptr_t i = 0; i < BUCKETS; i++)
            assert(pthread_create(&threads[i], NULL, use, (void *)i) == 0);
        for (int i = 0; i < BUCKETS; i++)
            pthread_join(threads[i], NULL);
        struct p2pkv_disk_metrics figures = p2pkv_disk_metrics(disk);
        assert(figures.corrupt == 0 && figures.error == (life == 2 ? EIO : 0));
        p2pkv_disk_close(disk);
    }
    assert(hits > CALLS);
    for (enum hang hang = 0; hang < HANGS; hang++)
        a_drive_that_hangs_is_given_up(options, hang);
    return 0;
}
