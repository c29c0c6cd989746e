/* Replaces `budget_of` in a temporary copy of disk/budgets.c; see disks.py. */

#include <fcntl.h>
#include <sys/mman.h>

/* The engine publishes its time in this file. */
static const volatile struct {
    uint64_t now, bytes_per_s, bytes_per_day, block_bytes;
} *playback;

__attribute__((constructor)) static void map_playback(void) {
    int file = open(getenv("PLAYBACK_CLOCK"), O_RDONLY);
    playback = mmap(NULL, sizeof *playback, PROT_READ, MAP_SHARED, file, 0);
}

static struct budget budget_of(Disk *disk, enum budget_kind kind) {
    static uint64_t paced_until, worn_until = DAY;
    /* The writer polls in real time, during which several virtual seconds may pass. */
    if (kind == PER_SECOND)
        return (struct budget){kind, &paced_until, playback->now, 4 * playback->bytes_per_s, 4 * SECOND};
    return (struct budget){kind, &worn_until, playback->now, playback->bytes_per_day, DAY};
}

/* Headers and directory entries are free, since they do not shrink with the blocks. */
static uint64_t charged(uint64_t bytes) {
    return bytes - bytes % playback->block_bytes;
}

