/* Tracks which sync of the marks file each write needs, and waits for it. File system calls have no
 * timeout, so a background thread syncs while the callers wait for that thread. Time is counted in
 * short sleeps (*naps*), so that a long process pause counts as only one nap. */

#include "private.h"

enum {
    /* The disk's timeout is waited out in this many short sleeps, called naps. */
    NAPS = 5,
    /* The drive counts as failed if a sync, a write or all reads take this many naps, which make
     * six times the disk's timeout. */
    HUNG_NAPS = 6 * NAPS
};

/* -- which sync a write needs */

/* Returns the number of a sync that covers all that the caller writes before it releases the lock.
 * It begins when somebody waits for it, or else within a second. */
uint64_t disk_request_sync(Disk *disk) {
    return is_on(disk) ? ++disk->syncs_asked : disk->syncs_asked;
}

/* Records that this sync makes the invalidation of a key's block durable. */
void disk_record_key_sync(Disk *disk, uint64_t hash, uint64_t sync) {
    if (sync <= disk->syncs_done)
        return;
    struct key_syncs *syncs = &disk->key_syncs[hash % KEY_SYNCS];
    syncs->hash = syncs->any <= disk->syncs_done || syncs->hash == hash ? hash : 0;
    syncs->any = max(syncs->any, sync);
}

static struct key_syncs *syncs_of(Disk *disk, uint64_t hash) {
    struct key_syncs *syncs = &disk->key_syncs[hash % KEY_SYNCS];
    return !syncs->hash || syncs->hash == hash ? syncs : NULL;
}

/* Makes the key's writes, and a handover of its bucket, wait until all its invalidations so far are
 * durable. */
void disk_require_key_sync(Disk *disk, uint32_t bucket, uint64_t hash) {
    struct key_syncs *syncs = syncs_of(disk, hash);
    if (syncs == NULL)
        return;
    syncs->needed = syncs->any;
    disk->buckets[bucket].syncs.needed = max(disk->buckets[bucket].syncs.needed, syncs->needed);
}

uint64_t p2pkv_disk_needed_sync(Disk *disk, uint32_t bucket, uint64_t hash) {
    if (p2pkv_disk_is_settled(disk))
        return 0;
    lock(disk);
    const struct key_syncs *syncs = syncs_of(disk, hash);
    /* A failed disk invalidates nothing, so every write needs the record of its failure. */
    uint64_t sync = is_on(disk) ? max(syncs ? syncs->needed : 0, disk->buckets[bucket].syncs.floor)
                                : disk->syncs_asked;
    unlock(disk);
    return sync > disk->syncs_done ? sync : 0;
}

uint64_t p2pkv_disk_pending_sync(const Disk *disk) {
    uint64_t asked = disk->syncs_asked;
    return asked > disk->syncs_done ? asked : 0;
}

bool p2pkv_disk_is_settled(const Disk *disk) {
    return !p2pkv_disk_pending_sync(disk);
}

/* -- waiting */

/* Has the background thread do this sync now. */
void disk_begin_sync(Disk *disk, uint64_t sync) {
    disk->syncs_urgent = max(disk->syncs_urgent, sync);
    pthread_cond_signal(&disk->to_sync);
}

uint64_t p2pkv_disk_begin_bucket_sync(Disk *disk, uint32_t bucket) {
    lock(disk);
    const struct bucket_syncs *syncs = &disk->buckets[bucket].syncs;
    uint64_t sync = max(syncs->needed, max(syncs->floor, syncs->page));
    /* A failed disk invalidates nothing, so the record of its failure is needed instead. */
    sync = is_on(disk) ? sync : disk->syncs_asked;
    disk_begin_sync(disk, sync);
    unlock(disk);
    return sync;
}

bool p2pkv_disk_is_synced(const Disk *disk, uint64_t sync) {
    return disk->syncs_done >= sync;
}

/* Sleeps for a fraction of the disk's timeout. Returns true if it slept the whole time, and false
 * if it was woken. */
static bool nap(Disk *disk, pthread_cond_t *signal) {
    return !disk_sleep(disk, signal, disk->options.timeout_ns / NAPS);
}

/* Waits for the sync, or else for the record of the disk's failure. */
static void await_syncer(Disk *disk, uint64_t sync) {
    disk_begin_sync(disk, sync);
    for (int naps = HUNG_NAPS; disk->syncs_done < sync && is_on(disk) && naps > 0;) {
        uint64_t done = disk->syncs_done;
        naps -= nap(disk, &disk->settled);
        naps = disk->syncs_done > done ? HUNG_NAPS : naps;
    }
    disk_check(disk, disk->syncs_done < sync ? ETIMEDOUT : 0);
    for (int naps = NAPS + 1; disk->syncs_done < sync && naps > 0;)
        naps -= nap(disk, &disk->settled);
    if (disk->syncs_done < sync) {
        disk->metrics.unrecorded = !disk->tombstoned;
        disk->syncs_done = disk->syncs_asked;
        pthread_cond_broadcast(&disk->settled);
    }
}

void p2pkv_disk_await_sync(Disk *disk, uint64_t sync) {
    if (disk->syncs_done >= sync)
        return;
    lock(disk);
    (disk->options.threads ? await_syncer : disk_sync_marks)(disk, sync);
    unlock(disk);
}

void p2pkv_disk_settle(Disk *disk) {
    p2pkv_disk_await_sync(disk, disk->syncs_asked);
}

void *disk_syncer(void *argument) {
    Disk *disk = argument;
    lock(disk);
    while (!disk->closing && is_on(disk)) {
        if (disk->syncs_done >= disk->syncs_urgent)
            pthread_cond_wait(&disk->to_sync, &disk->lock);
        else
            disk_sync_marks(disk, disk->syncs_urgent);
    }
    unlock(disk);
    return NULL;
}

/* Counts the naps for which some awaited work has made no progress. */
struct watch {
    uint64_t progress, naps;
};

static void keep_watch(Disk *disk, struct watch *watch, bool is_awaited, uint64_t progress) {
    watch->naps = is_awaited && progress == watch->progress ? watch->naps + 1 : 0;
    watch->progress = progress;
    disk_check(disk, watch->naps > HUNG_NAPS ? ETIMEDOUT : 0);
}

/* The watchdog thread disables the disk if a drive's reads make no progress, or the writes and
 * syncs that a caller polls for. After any failure, it also writes and syncs the failure records,
 * since the other threads may be blocked in I/O. */
void *disk_watchdog(void *argument) {
    Disk *disk = argument;
    lock(disk);
    struct watch reads[P2PKV_DISK_DEVICES] = {{0}}, writes[P2PKV_DISK_DEVICES] = {{0}}, marks = {0};
    while (!disk->closing && is_on(disk)) {
        nap(disk, &disk->to_watch);
        for (uint32_t i = 0; i < disk->shape.devices; i++) {
            const struct drive *drive = &disk->drives[i];
            keep_watch(disk, &reads[i], drive->runs_in_flight, drive->runs_done);
            keep_watch(disk, &writes[i], drive->is_stepping && drive->synced_to < disk->persist_to,
                       drive->steps + disk->metrics.written_bytes);
        }
        keep_watch(disk, &marks, disk->syncs_done < disk->syncs_urgent, disk->marks_syncs);
    }
    if (!is_on(disk))
        disk_write_tombstones(disk);
    unlock(disk);
    return NULL;
}
