#ifndef P2PKV_TOTALS_API_H
#define P2PKV_TOTALS_API_H

/* Sums the values with a prefix, grouped by the next component of their keys (key_paths.h), for
 * `p2pkv du`. store/totals.c and disk/totals.c add the values. */

#include "disk/disk_api.h"

enum {
    P2PKV_GROUPS_MAX = 2048,
    /* A key whose next component is longer counts as having none. */
    P2PKV_GROUP_NAME_MAX = 255
};

struct p2pkv_group {
    /* A key is counted only by its primary, and bytes by every node that has them. */
    uint64_t keys, memory_bytes, disk_bytes, pinned_bytes;
    /* The name follows the prefix in all of the group's keys. The group with the empty name has the
     * keys without a further component. */
    uint8_t length, name[P2PKV_GROUP_NAME_MAX];
};

/* The caller sets the first three fields and zeroes the others. One thread at a time may use it. */
struct p2pkv_totals {
    const uint8_t *prefix;
    size_t prefix_length;
    const uint8_t *is_primary; /* This has a byte for each bucket. */
    uint32_t count;
    struct p2pkv_group groups[P2PKV_GROUPS_MAX];
    uint16_t slots[2 * P2PKV_GROUPS_MAX]; /* This hash table has the groups' numbers plus one. */
};

/* Returns the key's group, or NULL if the key is outside the prefix's range. `count` must be below
 * P2PKV_GROUPS_MAX. */
P2PKV_EXPORT struct p2pkv_group *p2pkv_group_of(struct p2pkv_totals *totals, const uint8_t *key,
                                                size_t length);

/* Adds the blocks of a few segments, or fewer once all groups are taken. It waits while it reads
 * their footers. Start at `position` 0. Returns the position at which to go on, or 0 at the end. */
P2PKV_EXPORT uint64_t p2pkv_disk_sum(struct p2pkv_disk *disk, struct p2pkv_totals *totals,
                                     uint64_t position, uint64_t now);

#endif
