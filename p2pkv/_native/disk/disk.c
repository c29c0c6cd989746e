/* Opens and closes the disk tier, starts its threads, and runs its housekeeping every second. */

#include "private.h"
#include "uring.h"

enum {
    /* With small segments, extra write buffers are allocated, up to this total size. */
    BUFFERED_BYTES = 64 << 20,
    SMALL_BUFFERS_MAX = 16, /* Extra buffers raise the buffer count to at most this. */
    RING_READERS = 4 /* With io_uring, each device gets this many reader threads. */
};

/* A bucket stays marked as dirty on disk for this long after a mutable value has changed, so that
 * further changes need no sync. */
#define DIRTY_FOR (30 * SECOND)

static void keep_house(Disk *disk, uint64_t now) {
    disk->now = max(disk->now, now);
    disk->busy_ns /= 2;
    disk->busy_bytes /= 2, disk->busy_net_bytes /= 2;
    if (disk->has_ends || disk->unsynced)
        disk_save_header(disk);
    disk_sync_blocks(disk);
    disk_sweep(disk);
    disk_clean(disk, disk->now - min(disk->now, DIRTY_FOR));
    disk_sync_marks(disk, disk->syncs_asked);
}

static void *keeper(void *argument) {
    Disk *disk = argument;
    lock(disk);
    while (!disk->closing) {
        if (!disk->crowded)
            disk_sleep(disk, &disk->to_keep, SECOND);
        disk->crowded = false;
        keep_house(disk, p2pkv_now_ns());
    }
    unlock(disk);
    return NULL;
}

void p2pkv_disk_work(Disk *disk, uint64_t now) {
    lock(disk);
    while (disk_write_some(disk) || disk_share_some(disk))
        continue;
    disk_read_all(disk);
    keep_house(disk, now);
    unlock(disk);
}

/* -- opening and closing */

static bool is_shape(const struct p2pkv_disk_shape *shape) {
    uint64_t blocks = shape->segment_blocks;
    return shape->buckets - 1 <= UINT16_MAX && shape->devices - 1 < P2PKV_DISK_DEVICES &&
           shape->segment_bytes - 1 < SEGMENT_MAX && shape->segment_bytes % PAGE == 0 &&
           blocks >= WORD_BLOCKS && blocks <= 1 << ORDINAL_BITS && !(blocks & (blocks - 1)) &&
           shape->segments > 0 && blocks * shape->segments + blocks * BUFFERS_MAX < UINT32_MAX;
}

static bool allows_uring(void) {
    struct p2pkv_uring *ring = p2pkv_uring_open(1);
    if (ring != NULL)
        p2pkv_uring_close(ring);
    return ring;
}

static bool allocate(Disk *disk) {
    disk->buffer_count =
        max(write_window(disk), min(BUFFERED_BYTES / disk->shape.segment_bytes, SMALL_BUFFERS_MAX));
    disk->rows = disk->shape.segments + disk->buffer_count;
    disk->buckets = calloc(disk->shape.buckets, sizeof *disk->buckets);
    disk->segments = calloc(disk->rows, sizeof *disk->segments);
    disk->lists = calloc(PREFIX_LISTS, sizeof *disk->lists);
    disk->key_syncs = calloc(KEY_SYNCS, sizeof *disk->key_syncs);
    for (uint32_t i = 0; i < disk->buffer_count; i++) {
        struct buffer *buffer = &disk->buffers[i];
        buffer->bytes = disk_pages(disk->shape.segment_bytes);
        buffer->supersedes = calloc(disk->shape.segment_blocks, sizeof *buffer->supersedes);
        if (buffer->bytes == NULL || buffer->supersedes == NULL)
            return false;
    }
    return disk->buckets && disk->segments && disk->lists && disk->key_syncs;
}

static void release(Disk *disk) {
    for (uint32_t i = 0; disk->buckets && i < disk->shape.buckets; i++)
        free(disk->buckets[i].chains), free(disk->buckets[i].ranges),
            free(disk->buckets[i].tenant_bytes);
    for (uint32_t i = 0; disk->segments && i < disk->rows; i++)
        free(disk->segments[i].entries), free(disk->segments[i].amendments);
    for (uint32_t i = 0; i < disk->buffer_count; i++) {
        disk_free_pages(disk->buffers[i].bytes, disk->shape.segment_bytes);
        free(disk->buffers[i].footer.bytes);
        free(disk->buffers[i].supersedes);
    }
    free(disk->table.free.bytes);
    free(disk->key_syncs);
    free(disk->lists);
    free(disk->buckets);
    free(disk->segments);
    free(disk->gone);
    free(disk->shares);
    free(disk);
}

static void make_locks(Disk *disk) {
    pthread_cond_t *signals[] = {&disk->to_read,  &disk->to_keep,  &disk->to_sync, &disk->to_watch,
                                 &disk->to_share, &disk->progress, &disk->settled};
    pthread_condattr_t monotonic;
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    for (size_t i = 0; i < sizeof signals / sizeof *signals; i++)
        pthread_cond_init(signals[i], &monotonic);
    for (uint32_t i = 0; i < disk->shape.devices; i++)
        pthread_cond_init(&disk->drives[i].to_write, &monotonic);
    disk->lock = disk->sync_lock = disk->marks_lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    disk->eviction_lock = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
}

void disk_start(Disk *disk, void *(*run)(void *), const char *name, uint64_t count) {
    while (disk->options.threads && count-- > 0) {
        int error = p2pkv_thread(&disk->threads[disk->thread_count], NULL, run, disk);
        if (!error)
            pthread_setname_np(disk->threads[disk->thread_count++], name);
        disk_check(disk, error);
    }
}

Disk *p2pkv_disk_open(const struct p2pkv_disk_options *options) {
    Disk *disk = is_shape(&options->shape) ? malloc(sizeof *disk) : NULL;
    if (disk == NULL)
        return NULL;
    *disk = (Disk){*options, options->shape, options->wall - options->now, .now = options->now};
    if (!allocate(disk)) {
        release(disk);
        return NULL;
    }
    bool uring = options->uring && options->threads && !options->device && allows_uring();
    disk->metrics.uring = disk->options.uring = uring;
    disk->options.device = options->device ? options->device : &disk_system;
    make_locks(disk);
    lock(disk);
    disk_start(disk, disk_reader, "p2pkv-disk-read",
               uring ? min(RING_READERS * disk->shape.devices, READERS_MAX) : READERS_MAX);
    disk_load(disk);
    disk_start(disk, disk_writer, "p2pkv-disk-put", disk->shape.devices);
    disk_start(disk, keeper, "p2pkv-disk-keep", 1);
    disk_start(disk, disk_syncer, "p2pkv-disk-sync", 1);
    disk_start(disk, disk_watchdog, "p2pkv-disk-dog", 1);
    unlock(disk);
    p2pkv_disk_settle(disk);
    return disk;
}

void p2pkv_disk_close(Disk *disk) {
    lock(disk);
    disk->closing = true;
    pthread_cond_broadcast(&disk->to_read);
    disk_wake_writers(disk);
    pthread_cond_signal(&disk->to_keep);
    pthread_cond_signal(&disk->to_sync);
    pthread_cond_signal(&disk->to_watch);
    pthread_cond_signal(&disk->to_share);
    unlock(disk);
    for (uint32_t i = 0; i < disk->thread_count; i++)
        pthread_join(disk->threads[i], NULL);
    lock(disk);
    disk->options.threads = false;
    disk_read_all(disk);
    disk_close_segment(disk);
    while (disk_write_some(disk))
        continue;
    /* The next start would drop a bucket whose range tombstones were not all saved. `closing` would
     * cut the sweep short, and the threads that it stops are gone. */
    disk->closing = false;
    if (disk_has_unsaved_ranges(disk))
        disk_sweep(disk);
    disk_clean(disk, UINT64_MAX);
    disk_save_header(disk);
    disk_sync(disk, disk->options.marks);
    unlock(disk);
    p2pkv_disk_settle(disk);
    release(disk);
}

/* -- the whole disk */

struct p2pkv_disk_metrics p2pkv_disk_metrics(Disk *disk) {
    lock(disk);
    struct p2pkv_disk_metrics metrics = disk->metrics;
    metrics.full = disk_is_full(disk);
    for (uint32_t i = 0; i < disk->shape.buckets; i++) {
        const struct bucket *bucket = &disk->buckets[i];
        uint64_t chains = chain_capacity(bucket->chain_count);
        metrics.blocks += is_on(disk) * bucket->blocks;
        metrics.value_bytes += is_on(disk) * bucket->bytes;
        metrics.index_bytes += sizeof *bucket + chains * sizeof *bucket->chains;
    }
    metrics.index_bytes += disk->rows * sizeof(struct segment) + disk->entries * sizeof(struct entry);
    metrics.index_bytes += (disk->table.amendable + disk->table.records) * sizeof(uint32_t);
    unlock(disk);
    return metrics;
}

struct p2pkv_disk_losses p2pkv_disk_losses(Disk *disk) {
    return disk->losses;
}

void p2pkv_disk_trim(Disk *disk) {
    lock(disk);
    for (uint64_t serial = disk->oldest; serial < disk->writing && is_on(disk); serial++) {
        bool used = false;
        for (uint32_t i = 0; i < segment_of(disk, serial)->count && !used; i++)
            used = disk_live_entry(disk, first_position(serial) + i);
        if (!used)
            disk_punch(disk, serial);
    }
    unlock(disk);
}
