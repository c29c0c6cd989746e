/* File I/O for the disk tier: reads, writes, syncs, and the handling of drive failures. */

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include "private.h"

static int64_t or_error(int64_t result) {
    return result < 0 ? -errno : result;
}

static int64_t system_read(int file, void *bytes, uint64_t length, uint64_t at) {
    return or_error(pread(file, bytes, length, (off_t)at));
}

static int64_t system_write(int file, const void *bytes, uint64_t length, uint64_t at) {
    return or_error(pwrite(file, bytes, length, (off_t)at));
}

static int64_t system_sync(int file) {
    return or_error(TEMP_FAILURE_RETRY(fdatasync(file)));
}

const struct p2pkv_device disk_system = {system_read, system_write, system_sync};

/* Reads or writes `n` bytes, and returns 0 or an errno. Beyond its end a file reads as zeros. */
int disk_transfer(const Disk *disk, bool writes, int file, void *bytes, uint64_t n, uint64_t at) {
    const struct p2pkv_device *device = disk->options.device;
    for (uint8_t *rest = bytes; n > 0;) {
        int64_t done = writes ? device->write(file, rest, n, at) : device->read(file, rest, n, at);
        if (done == -EINTR)
            continue;
        if (done < 0 || (done == 0 && writes))
            return done ? (int)-done : EIO;
        if (done == 0)
            memset(rest, 0, done = n);
        rest += done, at += done, n -= done;
    }
    return 0;
}

static bool transfer(Disk *disk, bool writes, int file, void *bytes, uint64_t n, uint64_t at) {
    if (!is_on(disk))
        return false;
    unlock(disk);
    int error = disk_transfer(disk, writes, file, bytes, n, at);
    lock(disk);
    return disk_check(disk, error);
}

bool disk_get(Disk *disk, int file, void *bytes, uint64_t n, uint64_t at) {
    return transfer(disk, false, file, bytes, n, at);
}

bool disk_put(Disk *disk, int file, void *bytes, uint64_t n, uint64_t at) {
    return transfer(disk, true, file, bytes, n, at);
}

/* Returns true, and records it, if the error says that the drive is full. */
static bool note_full_drive(Disk *disk, uint64_t serial, int error) {
    if (error != ENOSPC && error != EDQUOT)
        return false;
    disk->starved_since = disk->starved ? disk->starved_since : disk->now;
    disk->starved |= 1u << device_of(disk, serial);
    return true;
}

/* Writes into a segment, and returns true on success. Running out of space does not disable the
 * disk: these bytes are not marked as valid yet, so the write can be retried. */
bool disk_put_blocks(Disk *disk, uint64_t serial, void *bytes, uint64_t n, uint64_t at) {
    if (!is_on(disk))
        return false;
    unlock(disk);
    int error =
        disk_transfer(disk, true, file_of(disk, serial), bytes, n, start_of(disk, serial) + at);
    lock(disk);
    if (note_full_drive(disk, serial, error))
        return false;
    disk->metrics.written_bytes += error ? 0 : n;
    return disk_check(disk, error);
}

void p2pkv_disk_punch(int file, uint64_t at, uint64_t length) {
    fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)at, (off_t)length);
}

void disk_punch_part(Disk *disk, uint64_t serial, uint64_t at, uint64_t length) {
    if (disk->options.device != &disk_system)
        return;
    unlock(disk);
    p2pkv_disk_punch(file_of(disk, serial), start_of(disk, serial) + at, length);
    lock(disk);
}

void disk_punch(Disk *disk, uint64_t serial) {
    disk_punch_part(disk, serial, 0, disk->shape.segment_bytes);
}

/* -- disabling a failed disk */

static bool write_tombstone(const Disk *disk, int file) {
    uint64_t tombstone = UINT64_MAX;
    return file >= 0 && !disk_transfer(disk, true, file, &tombstone, 8, TOMBSTONE_AT);
}

/* Turns the disk off unless `error` is 0. Returns true if the disk is still on. */
bool disk_check(Disk *disk, int error) {
    if (error && is_on(disk)) {
        bool taken = write_tombstone(disk, disk->options.witness);
        /* After a timeout, even a buffered write to the hung drive may block. In that case, write
         * the failure record to the marks file only if it could not be written to the witness file,
         * which is on another drive. */
        if (!taken || error != ETIMEDOUT)
            taken |= write_tombstone(disk, disk->options.marks);
        disk->metrics.error = error;
        disk->metrics.unrecorded = !taken && !disk->awaits_witness;
        disk->syncs_asked++;
        pthread_cond_broadcast(&disk->progress);
        pthread_cond_broadcast(&disk->settled);
        pthread_cond_signal(&disk->to_watch);
    }
    return is_on(disk);
}

static void note_synced(Disk *disk, uint64_t asked) {
    disk->syncs_done = max(disk->syncs_done, asked);
    pthread_cond_broadcast(&disk->settled);
}

static void end_tombstone_write(Disk *disk) {
    if (is_on(disk) || (disk->awaits_witness && !disk->tombstoned))
        return;
    disk->metrics.unrecorded = !disk->tombstoned;
    note_synced(disk, disk->syncs_asked);
}

/* Writes and syncs the record that the disk has failed, so that its blocks are never loaded
 * again. */
void disk_write_tombstones(Disk *disk) {
    const int files[] = {disk->options.witness, disk->options.marks};
    for (int i = 0; i < 2; i++) {
        unlock(disk);
        bool taken = write_tombstone(disk, files[i]) && !disk->options.device->sync(files[i]);
        lock(disk);
        disk->tombstoned |= taken;
        if (taken) /* One record is enough, and the next may be on a drive that hangs. */
            end_tombstone_write(disk);
    }
    end_tombstone_write(disk);
}

void p2pkv_disk_await_witness(Disk *disk, bool awaited) {
    lock(disk);
    disk->awaits_witness = awaited;
    pthread_cond_broadcast(&disk->settled);
    unlock(disk);
}

bool p2pkv_disk_await_failure(Disk *disk) {
    lock(disk);
    while (disk->awaits_witness && is_on(disk))
        pthread_cond_wait(&disk->settled, &disk->lock);
    bool awaited = disk->awaits_witness;
    unlock(disk);
    return awaited;
}

void p2pkv_disk_witnessed(Disk *disk) {
    lock(disk);
    disk->tombstoned = !is_on(disk);
    end_tombstone_write(disk);
    unlock(disk);
}

void *disk_need(Disk *disk, void *memory) {
    disk_check(disk, memory ? 0 : ENOMEM);
    return memory;
}

/* -- syncing */

/* Syncs the file, and returns 0 or an errno. */
static int try_sync(Disk *disk, int file) {
    if (!is_on(disk))
        return disk->metrics.error;
    disk->metrics.syncs++;
    unlock(disk);
    int error = (int)-disk->options.device->sync(file);
    lock(disk);
    return error;
}

static bool sync_file(Disk *disk, int file) {
    return disk_check(disk, try_sync(disk, file));
}

/* Syncs a segment. Returns true if everything written to it is durable.
 *
 * Some file systems detect a lack of space only during the sync, and discard the dirty pages. That
 * does not disable the disk. Only the segment being written has dirty pages, and its write buffer
 * still holds their data. Reads are served from that buffer, and after a crash, startup recovery
 * verifies each block of a segment that has no footer.
 *
 * Only the drive's writer thread may call this, since the kernel reports the error only once. */
bool disk_sync_segment(Disk *disk, uint64_t serial) {
    struct drive *drive = drive_of(disk, serial);
    drive->unsynced = false;
    int error = try_sync(disk, file_of(disk, serial));
    if (!note_full_drive(disk, serial, error))
        return disk_check(disk, error);
    drive->must_rewrite = serial >= disk->writing;
    return false;
}

/* Syncs the marks file. Only one thread syncs at a time, since the kernel reports a lost write to
 * only one caller. `needed` is a value of the request counter `syncs_asked`. The sync is skipped if
 * another thread's sync has already covered that request. Pass UINT64_MAX to force a sync. */
void disk_sync_marks(Disk *disk, uint64_t needed) {
    unlock(disk);
    pthread_mutex_lock(&disk->sync_lock);
    lock(disk);
    if (disk->syncs_done < needed) {
        uint64_t asked;
        do
            asked = disk->syncs_asked, disk->marks_syncs++;
        while (sync_file(disk, disk->options.marks) && disk_clean_notes(disk, asked));
        is_on(disk) ? note_synced(disk, asked) : disk_write_tombstones(disk);
    }
    pthread_mutex_unlock(&disk->sync_lock);
}

bool disk_sync(Disk *disk, int file) {
    if (file != disk->options.marks || !is_on(disk))
        return sync_file(disk, file);
    disk_sync_marks(disk, UINT64_MAX);
    return is_on(disk);
}

/* -- the system's other services */

static uint64_t mapped_bytes(uint64_t bytes) {
    return round_up(bytes, bytes < HUGE_PAGE ? PAGE : HUGE_PAGE);
}

/* Maps aligned memory for direct I/O, or returns NULL. Large buffers use huge pages, so that the
 * kernel has fewer pages to pin and to pass to the device. It uses mmap, because malloc would not
 * return freed buffers to the operating system. */
void *disk_pages(uint64_t bytes) {
    uint64_t size = mapped_bytes(bytes), padding = bytes < HUGE_PAGE ? 0 : HUGE_PAGE;
    uint8_t *mapped =
        mmap(NULL, size + padding, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapped == MAP_FAILED)
        return NULL;
    if (!padding)
        return mapped;
    uint64_t before = -(uintptr_t)mapped % HUGE_PAGE;
    if (before)
        munmap(mapped, before);
    munmap(mapped + before + size, padding - before);
    madvise(mapped + before, bytes, MADV_HUGEPAGE);
    return mapped + before;
}

/* Frees the result of disk_pages(bytes), which may be NULL. */
void disk_free_pages(void *pages, uint64_t bytes) {
    if (pages != NULL)
        munmap(pages, mapped_bytes(bytes));
}

/* Waits up to `ns` for a condition variable. Returns true if it was woken, and false on a
 * timeout. */
bool disk_sleep(Disk *disk, pthread_cond_t *signal, uint64_t ns) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    ns += time.tv_nsec;
    time = (struct timespec){time.tv_sec + ns / SECOND, ns % SECOND};
    return !pthread_cond_timedwait(signal, &disk->lock, &time);
}

/* Copies a value, and returns its checksum. Large values bypass the processor's caches, which are
 * better used for what is being served. */
uint64_t disk_copy(void *target, const void *source, uint64_t size) {
    struct p2pkv_pieces to = {1, size, NULL, &(struct iovec){target, size}};
    struct p2pkv_pieces from = {1, size, NULL, &(struct iovec){(void *)source, size}};
    int streaming = size >= 64 << 10;
    uint64_t checksum = p2pkv_copy_summed(&to, &from, size, streaming);
    if (streaming)
        p2pkv_copy_fence();
    return checksum;
}
