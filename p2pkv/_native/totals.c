/* Assigns keys to the groups of totals_api.h. */

#include "engine_keys.h"
#include "key_paths.h"
#include "totals_api.h"

/* Returns the offset at which the name of a key's group ends. It is `start` for the empty name. */
static size_t group_end(const uint8_t *key, size_t length, size_t start) {
    size_t end = p2pkv_fingerprint_end(key, length), at = start;
    if (end <= start) {
        while (at < length && p2pkv_is_separator(key[at]))
            at++;
        end = p2pkv_component_end(key, length, at);
    }
    return end && end - start <= P2PKV_GROUP_NAME_MAX ? end : start;
}

struct p2pkv_group *p2pkv_group_of(struct p2pkv_totals *totals, const uint8_t *key, size_t length) {
    size_t start = totals->prefix_length;
    if (length < start || (start && memcmp(key, totals->prefix, start)) ||
        p2pkv_range_spares(start, key, length))
        return NULL;
    const uint8_t *name = key + start;
    uint8_t bytes = (uint8_t)(group_end(key, length, start) - start);
    for (uint64_t at = p2pkv_hash(name, bytes);; at++) {
        uint16_t *slot = &totals->slots[at % (2 * P2PKV_GROUPS_MAX)];
        if (!*slot) {
            totals->groups[totals->count].length = bytes;
            memcpy(totals->groups[totals->count].name, name, bytes);
            *slot = (uint16_t)++totals->count;
        }
        struct p2pkv_group *group = &totals->groups[*slot - 1];
        if (group->length == bytes && !memcmp(group->name, name, bytes))
            return group;
    }
}
