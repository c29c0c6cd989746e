/* Schedules disk reads (an elevator algorithm). Each drive's reads are served in passes, in on-disk
 * order. Reads that arrive during a pass wait for the next pass, so no read starves. Adjacent reads
 * are merged into one transfer, a *run*. Direct I/O requires whole pages, so a run is read into a
 * bounce buffer, and each value is checksummed while it is copied to its target. */

#include "private.h"
#include "uring.h"

enum {
    /* Reads of neighbouring blocks are joined into one transfer, a run, of up to this size. */
    RUN_BYTES = HUGE_PAGE,
    /* A transfer of up to this size uses ordinary pages, to avoid the latency of the kernel zeroing
     * a huge page. */
    SMALL_RUN_BYTES = 256 << 10,
    /* A thread frees its buffers once it has had nothing to read for this long. A busy engine
     * pauses for less between two hits, each of which would make the kernel zero the buffers. */
    IDLE_NS = 3 * SECOND,
    /* Two reads from disk are joined if at most this many bytes are between them. */
    GAP_MAX = 32 << 10,
    DEPTH = 8, /* One thread has up to this many transfers from the drive in flight. */
    /* Starting a transfer from the drive is assumed to take as long as reading this many bytes. */
    SEEK_BYTES = 64 << 10,
    /* The disk's speed counts as measured after this many bytes, or this long. */
    MEASURED_BYTES = 1 << 20,
    MEASURED_NS = 100 * MILLISECOND,
    /* The recent speed includes this much fictitious time at the disk's best speed. The estimate
     * thus returns to that while the disk is idle, or reads only a few directory entries. */
    FICTITIOUS_NS = 5 * MILLISECOND,
    /* Before its first reads, a disk is assumed to be this fast, so that it gets to be measured. */
    FIRST_BYTES_PER_NS = 32
};

struct run {
    /* One transfer from the drive serves this list of reads, which is linked by `right`. It is NULL
     * while the struct is unused. */
    Read *reads;
    uint64_t serial;
    uint32_t start;
    struct iovec pages;
    size_t capacity;
};

/* -- each drive's queue, which consists of two skew heaps */

static uint64_t place_of(const Read *read) {
    return serial_of(read->block.position) * SEGMENT_MAX + read->offset;
}

static Read *merge(Read *a, Read *b) {
    Read *root, **to = &root;
    while (a != NULL && b != NULL) {
        Read *first = place_of(a) <= place_of(b) ? a : b;
        b = first == a ? b : a;
        a = first->right;
        first->right = first->left;
        *to = first;
        to = &first->left;
    }
    *to = a ? a : b;
    return root;
}

static Read *pop(Disk *disk, struct drive *drive) {
    disk->queued_reads--;
    Read *read = drive->this_pass;
    drive->this_pass = merge(read->left, read->right);
    read->right = NULL;
    return read;
}

static bool has_queue(const Disk *disk) {
    return disk->queued_reads;
}

/* Returns the drive with the fewest transfers in flight, among those with queued reads. Ties are
 * broken round robin. With one sorted queue for all drives, all reader threads would work on the
 * same segment, and so wait for a single drive. */
static struct drive *choose_drive(Disk *disk) {
    struct drive *best = NULL;
    for (uint32_t i = 1; i <= disk->shape.devices; i++) {
        struct drive *drive = &disk->drives[(disk->last_read_drive + i) % disk->shape.devices];
        if ((drive->this_pass || drive->next_pass) &&
            (best == NULL || drive->runs_in_flight < best->runs_in_flight))
            best = drive;
    }
    disk->last_read_drive = best - disk->drives;
    return best;
}

void disk_enqueue(Disk *disk, Read *read) {
    struct drive *drive = drive_of(disk, serial_of(read->block.position));
    if (disk->queued_reads++ == 0)
        pthread_cond_signal(&disk->to_read);
    read->status = P2PKV_READ_QUEUED;
    read->left = read->right = NULL;
    read->context = read->done ? read->context : NULL;
    drive->next_pass = merge(drive->next_pass, read);
    disk->metrics.queued_bytes += read->length;
}

/* -- estimating how long reads take */

static uint64_t busy_for(const Disk *disk) {
    return disk->runs_in_flight && disk->options.threads ? p2pkv_now_ns() - disk->busy_since : 0;
}

static void count_begin(Disk *disk, struct drive *drive) {
    drive->runs_in_flight++;
    if (disk->runs_in_flight++ == 0)
        disk->busy_since = p2pkv_now_ns();
}

static void count_end(Disk *disk, struct drive *drive, uint64_t bytes) {
    uint64_t ns = busy_for(disk);
    disk->busy_since += ns;
    disk->busy_ns += ns;
    disk->busy_bytes += disk->options.threads ? bytes + SEEK_BYTES : 0;
    disk->busy_net_bytes += bytes;
    if (disk->busy_ns && (disk->busy_net_bytes >= MEASURED_BYTES || disk->busy_ns >= MEASURED_NS)) {
        double speed = (double)disk->busy_net_bytes / disk->busy_ns;
        disk->best_speed = speed > disk->best_speed ? speed : disk->best_speed;
    }
    disk->runs_in_flight--;
    drive->runs_in_flight--;
    drive->runs_done++;
    disk->metrics.reads++;
    disk->metrics.read_bytes += bytes;
}

/* The estimate is the queued and requested bytes at the measured speed, plus the time for which
 * in-flight reads have made no progress. A stalled drive is thus assumed to stay stalled for as
 * long again. */
uint64_t p2pkv_disk_estimate(Disk *disk, uint64_t bytes) {
    lock(disk);
    double best = disk->best_speed ? disk->best_speed : FIRST_BYTES_PER_NS;
    double speed = (disk->busy_bytes + best * FICTITIOUS_NS) / (disk->busy_ns + FICTITIOUS_NS);
    bytes += disk->metrics.queued_bytes + SEEK_BYTES;
    uint64_t ns = bytes / (speed < best ? speed : best) + busy_for(disk);
    unlock(disk);
    return ns;
}

/* -- delivering */

/* Validates the block header at `bytes`, and returns the block's description. Returns NULL if the
 * header's checksum does not match for `position`, or the block exceeds `capacity` bytes. */
const struct description *disk_parse_block(const Disk *disk, const uint8_t *bytes,
                                           uint64_t capacity, uint64_t position) {
    const struct block_head *head = (const void *)bytes;
    const struct description *block = (const void *)(bytes + sizeof *head);
    bool sound = capacity >= LINE && block->key_length <= P2PKV_KEY_MAX &&
                 block_bytes(block->key_length, block->size) <= capacity &&
                 head->sum == sum_of(disk, head, value_offset(block->key_length), position);
    return sound ? block : NULL;
}

static bool copy_block(const Disk *disk, Read *read, const uint8_t *bytes) {
    struct p2pkv_block *wanted = &read->block;
    const struct description *found = disk_parse_block(disk, bytes, read->length, wanted->position);
    if (found == NULL || found->size != wanted->size || found->key_length != wanted->key_length ||
        memcmp(found->key, wanted->key, wanted->key_length))
        return false;
    const uint8_t *value = bytes + value_offset(found->key_length);
    wanted->checksum = disk_copy(read->target, value, found->size);
    return wanted->checksum == ((const struct block_head *)bytes)->checksum;
}

static enum p2pkv_read_status copy(Disk *disk, Read *read, const uint8_t *bytes) {
    unlock(disk);
    bool whole = read->copy(disk, read, bytes);
    lock(disk);
    if (read->block.key == NULL)
        return whole ? P2PKV_READ_OK : P2PKV_READ_CORRUPT;
    if (!disk_describe(disk, &read->block, disk->now))
        return P2PKV_READ_GONE;
    disk->metrics.read_blocks += whole && read->copy == copy_block;
    disk->metrics.corrupt += !whole && disk_invalidate_at(disk, read->block.position, DISCARDED);
    return whole ? P2PKV_READ_OK : P2PKV_READ_CORRUPT;
}

static void end_read(Disk *disk, Read *read, enum p2pkv_read_status status) {
    disk->metrics.queued_bytes -= read->length;
    read->status = status;
    if (read->done != NULL) {
        unlock(disk);
        read->done(read);
        lock(disk);
    } else if (read->context != NULL) {
        pthread_cond_signal(read->context);
    }
}

static enum p2pkv_read_status copy_from_buffer(Disk *disk, Read *read) {
    struct buffer *buffer = buffer_of(disk, serial_of(read->block.position));
    enum p2pkv_read_status status = P2PKV_READ_GONE;
    buffer->readers++;
    if (disk_await_fill(disk, read->block.position))
        status = copy(disk, read, buffer->bytes + read->offset);
    buffer->readers--;
    return status;
}

/* -- runs */

static void join(Disk *disk, struct drive *drive, struct run *run, Read *last) {
    uint64_t end = last->offset + last->length;
    run->reads = last;
    run->serial = serial_of(last->block.position);
    run->start = last->offset & -PAGE;
    for (const Read *next; (next = drive->this_pass); last = last->right = pop(disk, drive)) {
        if (serial_of(next->block.position) != run->serial || !next->length ||
            next->offset > end + GAP_MAX ||
            next->offset + next->length > max(run->start + RUN_BYTES, end))
            break;
        end = max(end, next->offset + next->length);
    }
    run->pages.iov_len = round_up(end, PAGE) - run->start;
    count_begin(disk, drive);
}

/* Dequeues the next read, and merges it with adjacent reads into the transfer `run`. Returns false
 * if the read was completed without I/O, because its block is gone or still in a write buffer. */
static bool take_run(Disk *disk, struct run *run) {
    struct drive *drive = choose_drive(disk);
    if (drive->this_pass == NULL)
        drive->this_pass = drive->next_pass, drive->next_pass = NULL;
    Read *read = pop(disk, drive);
    if (!read->length || !is_on(disk))
        end_read(disk, read, P2PKV_READ_GONE);
    else if (serial_of(read->block.position) >= disk->writing)
        end_read(disk, read, copy_from_buffer(disk, read));
    else
        join(disk, drive, run, read);
    if (has_queue(disk))
        pthread_cond_signal(&disk->to_read);
    return run->reads;
}

static void free_pages(struct run *run) {
    disk_free_pages(run->pages.iov_base, run->capacity);
    run->pages.iov_base = NULL;
    run->capacity = 0;
}

/* Gives a transfer from the drive a buffer, and submits it to io_uring. Returns true if the kernel
 * has taken it. */
static bool start_run(Disk *disk, struct run *run, struct p2pkv_uring *ring) {
    unlock(disk);
    if (run->capacity < run->pages.iov_len) {
        free_pages(run);
        uint64_t length = run->pages.iov_len;
        run->capacity = length <= SMALL_RUN_BYTES ? SMALL_RUN_BYTES : max(length, RUN_BYTES);
        run->pages.iov_base = disk_pages(run->capacity);
    }
    bool taken = ring != NULL && run->pages.iov_base != NULL &&
                 p2pkv_uring_read(ring, file_of(disk, run->serial), &run->pages,
                                  start_of(disk, run->serial) + run->start, run);
    lock(disk);
    return taken;
}

/* Delivers the blocks of one transfer to their readers. Unless all bytes have `arrived` through
 * io_uring, they are first read with a plain system call, which also handles errors. */
static void end_run(Disk *disk, struct run *run, bool arrived) {
    uint8_t *pages = disk_need(disk, run->pages.iov_base);
    arrived = arrived || disk_get(disk, file_of(disk, run->serial), pages, run->pages.iov_len,
                                  start_of(disk, run->serial) + run->start);
    for (Read *read; (read = run->reads);) {
        run->reads = read->right;
        end_read(disk, read,
                 arrived ? copy(disk, read, pages + (read->offset - run->start)) : P2PKV_READ_GONE);
    }
    count_end(disk, drive_of(disk, run->serial), run->pages.iov_len);
}

/* Serves reads from disk until none is queued, or in flight on this thread. Without io_uring, it
 * makes one transfer at a time. */
static void serve(Disk *disk, struct run *runs, struct p2pkv_uring *ring) {
    for (uint64_t in_flight = 0; in_flight || has_queue(disk);) {
        struct run *run = runs;
        if (has_queue(disk) && in_flight <= (DEPTH - 1) * RUN_BYTES) {
            while (run->reads != NULL)
                run++;
            if (!take_run(disk, run))
                continue;
            if (start_run(disk, run, ring))
                in_flight += max(run->pages.iov_len, RUN_BYTES);
            else
                end_run(disk, run, false);
        } else {
            int result;
            unlock(disk);
            run = p2pkv_uring_wait(ring, &result);
            lock(disk);
            in_flight -= max(run->pages.iov_len, RUN_BYTES);
            end_run(disk, run, result == (int)run->pages.iov_len);
            /* Only the first run keeps an oversized buffer. Otherwise each of the thread's DEPTH
             * runs could retain a buffer as large as a segment. */
            if (run != runs && run->capacity > RUN_BYTES)
                free_pages(run);
        }
    }
}

void disk_read_all(Disk *disk) {
    struct run run = {0};
    serve(disk, &run, NULL);
    free_pages(&run);
}

void *disk_reader(void *argument) {
    Disk *disk = argument;
    struct p2pkv_uring *ring = disk->options.uring ? p2pkv_uring_open(DEPTH) : NULL;
    struct run runs[DEPTH] = {0};
    lock(disk);
    while (has_queue(disk) || !disk->closing) {
        serve(disk, runs, ring);
        uint64_t wait_ns = runs[0].capacity ? IDLE_NS : 10 * SECOND;
        if (!disk->closing && !disk_sleep(disk, &disk->to_read, wait_ns)) {
            unlock(disk);
            for (int i = 0; i < DEPTH; i++)
                free_pages(&runs[i]);
            lock(disk);
        }
    }
    unlock(disk);
    for (int i = 0; i < DEPTH; i++)
        free_pages(&runs[i]);
    if (ring != NULL)
        p2pkv_uring_close(ring);
    return NULL;
}

/* -- requesting reads */

void p2pkv_disk_read(Disk *disk, Read *reads, size_t n) {
    lock(disk);
    for (Read *read = reads; read < reads + n; read++) {
        const struct entry *entry = disk_live_entry(disk, read->block.position);
        uint64_t length = block_bytes(read->block.key_length, read->block.size);
        read->offset = entry ? entry->line * LINE : 0;
        bool there =
            entry && entry->size == read->block.size && fits(disk, read->offset + length, 0);
        read->length = there ? length : 0;
        read->copy = copy_block;
        disk_enqueue(disk, read);
    }
    unlock(disk);
}

void disk_await(Disk *disk, Read *reads, size_t n) {
    pthread_cond_t done = PTHREAD_COND_INITIALIZER;
    if (!disk->options.threads || disk->closing)
        disk_read_all(disk);
    /* Waiting for the last of several reads from disk first causes fewer wake-ups. */
    while (n-- > 0)
        while (reads[n].status == P2PKV_READ_QUEUED) {
            reads[n].context = &done;
            pthread_cond_wait(&done, &disk->lock);
        }
    pthread_cond_destroy(&done);
}

void p2pkv_disk_wait(Disk *disk, Read *reads, size_t n) {
    lock(disk);
    disk_await(disk, reads, n);
    unlock(disk);
}

void p2pkv_disk_read_now(Disk *disk, Read *reads, size_t n) {
    p2pkv_disk_read(disk, reads, n);
    p2pkv_disk_wait(disk, reads, n);
}
