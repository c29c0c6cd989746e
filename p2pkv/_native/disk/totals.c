/* Adds the blocks on disk to the totals of totals_api.h. */

#include "private.h"
#include "totals_api.h"

struct summing {
    struct p2pkv_totals *totals;
    /* Blocks before `from` are already counted. `stop` is the first for which there was no room. */
    uint64_t from, stop;
};

static void add_block(void *context, const struct p2pkv_block *block) {
    struct summing *summing = context;
    if (block->position < summing->from || summing->stop)
        return;
    if (summing->totals->count == P2PKV_GROUPS_MAX) {
        summing->stop = block->position;
        return;
    }
    struct p2pkv_group *group = p2pkv_group_of(summing->totals, block->key, block->key_length);
    if (group != NULL) {
        group->keys += summing->totals->is_primary[block->bucket];
        group->disk_bytes += block->size;
    }
}

uint64_t p2pkv_disk_sum(Disk *disk, struct p2pkv_totals *totals, uint64_t position, uint64_t now) {
    struct summing summing = {totals, position};
    struct p2pkv_disk_range range = {totals->prefix, NULL, (uint32_t)totals->prefix_length};
    uint64_t serial = 0;
    lock(disk);
    disk->now = max(disk->now, now);
    uint8_t *all = disk_need(disk, malloc(disk->shape.buckets));
    if (all != NULL)
        serial = disk_walk(disk, memset(all, 1, disk->shape.buckets), serial_of(position), &range,
                           &(struct collector){add_block, &summing});
    unlock(disk);
    free(all);
    return summing.stop ? summing.stop : first_position(serial);
}
