/* Finds the blocks whose keys may have a prefix, although the index stores no keys.
 *
 * The entries whose keys have the same first path component (key_paths.h) form a linked list, from
 * the newest to the oldest. Keys without a separator are grouped by their first byte instead. A
 * list also knows the prefix that all its keys have in common, which serves searches for less than
 * a whole component.
 *
 * A write only prepends its entry. Entries of invalidated blocks are unlinked by the next search
 * that passes them, and a list ends where its links lead into evicted segments. The lists are built
 * from the footers at startup, so nothing of them is stored. */

#include "key_paths.h"
#include "private.h"

enum {
    /* A component takes one of this many neighbouring lists. If other components have them all, it
     * shares the first. */
    PROBES = 8,
    /* Following this many links takes about as long as reading one key from the disk. */
    LINKS_PER_READ = 128,
    /* Reading this many keys from footers transfers as many bytes as reading one from its block. */
    FOOTER_KEYS_PER_READ = 32
};

static bool is_in_index(const Disk *disk, uint64_t position) {
    return position && serial_of(position) >= disk->oldest;
}

static struct entry *entry_at(const Disk *disk, uint64_t position) {
    return &segment_of(disk, serial_of(position))->entries[ordinal_of(position)];
}

/* Returns the position of the next older entry in the list, or 0. A link whose row has been reused
 * leads to a newer position. */
static uint64_t older_than(const Disk *disk, uint64_t position) {
    uint32_t link = entry_at(disk, position)->older;
    uint64_t older = link ? disk_position_of(disk, link) : 0;
    return older < position && is_in_index(disk, older) ? older : 0;
}

static uint32_t link_or_end(const Disk *disk, uint64_t position) {
    return position ? disk_link_to(disk, position) : 0;
}

static uint32_t hash_of(const Disk *disk, const uint8_t *key, size_t length) {
    return (uint32_t)p2pkv_hash_seeded(key, length, disk->header.salt);
}

static struct prefix_list *list_for(Disk *disk, const uint8_t *key, size_t length) {
    size_t end = p2pkv_first_component(key, length);
    uint32_t hash = hash_of(disk, key, end ? end : min(p2pkv_name_start(key, length) + 1, length));
    struct prefix_list *unused = NULL;
    for (uint32_t i = 0; i < PROBES; i++) {
        struct prefix_list *list = &disk->lists[(hash + i) % PREFIX_LISTS];
        if (!is_in_index(disk, list->newest))
            unused = unused ? unused : list;
        else if (list->hash == hash)
            return list;
    }
    if (unused == NULL) {
        disk->lists[hash % PREFIX_LISTS].is_shared = true;
        return &disk->lists[hash % PREFIX_LISTS];
    }
    *unused = (struct prefix_list){.hash = hash, .length = min(length, sizeof unused->common)};
    memcpy(unused->common, key, unused->length);
    return unused;
}

void disk_enlist(Disk *disk, uint64_t position, const uint8_t *key, size_t length) {
    struct prefix_list *list = list_for(disk, key, length);
    uint8_t common = 0;
    while (common < min(list->length, length) && list->common[common] == key[common])
        common++;
    list->length = common;
    entry_at(disk, position)->older = link_or_end(disk, list->newest);
    list->newest = position;
    list->count += list->count < UINT32_MAX;
}

/* -- searching */

static void choose(const Disk *disk, uint32_t number, const struct p2pkv_disk_range *range,
                   struct chosen_lists *chosen) {
    const struct prefix_list *list = &disk->lists[number];
    size_t length = min(list->length, range->prefix_length);
    if (!is_in_index(disk, list->newest) || chosen->has[number] ||
        (length && memcmp(list->common, range->prefix, length)))
        return;
    chosen->has[number] = true;
    chosen->entries += list->count;
}

void disk_choose_lists(const Disk *disk, const struct p2pkv_disk_range *range,
                       struct chosen_lists *chosen) {
    size_t end = p2pkv_first_component(range->prefix, range->prefix_length);
    if (!end) {
        for (uint32_t number = 0; number < PREFIX_LISTS; number++)
            choose(disk, number, range, chosen);
        return;
    }
    uint32_t hash = hash_of(disk, range->prefix, end);
    for (uint32_t i = 0; i < PROBES; i++) {
        const struct prefix_list *list = &disk->lists[(hash + i) % PREFIX_LISTS];
        if (list->hash == hash || (i == 0 && list->is_shared))
            choose(disk, (hash + i) % PREFIX_LISTS, range, chosen);
    }
}

bool disk_prefers_lists(const Disk *disk, const struct chosen_lists *chosen, uint64_t blocks) {
    uint64_t listed = min(chosen->entries, disk->entries);
    uint64_t reads = listed / LINKS_PER_READ + blocks * listed / max(disk->entries, 1);
    return reads < blocks && reads * FOOTER_KEYS_PER_READ <= disk->entries;
}

/* Returns false if the search has ended early, because it may not release the lock. */
static bool search_list(Disk *disk, struct prefix_list *list, struct list_search *search) {
    uint64_t newer = 0, live = 0, counted = list->count;
    uint64_t position = list->newest;
    while (is_in_index(disk, position) && position >= search->from && is_on(disk)) {
        uint64_t older = older_than(disk, position);
        struct entry *entry = disk_live_entry(disk, position);
        if (entry != NULL) {
            search->visit(disk, entry, position, search->context);
            newer = position, live++;
        } else if (newer) {
            entry_at(disk, newer)->older = link_or_end(disk, older);
        } else if (list->newest == position) {
            list->newest = older;
        }
        position = older;
        if (++search->steps % SEEN_MAX == 0) {
            if (!search->may_pause)
                return false;
            disk_pause(disk);
            search->has_paused = true;
        }
    }
    if (!search->from)
        list->count = min(live + (list->count - min(list->count, counted)), UINT32_MAX);
    return true;
}

bool disk_search_lists(Disk *disk, const struct chosen_lists *chosen, struct list_search *search) {
    const bool *end = chosen->has + PREFIX_LISTS;
    for (const bool *at = chosen->has; (at = memchr(at, true, end - at)); at++)
        if (!search_list(disk, &disk->lists[at - chosen->has], search))
            return false;
    return true;
}

static bool mark_bucket(Disk *disk, struct entry *entry, uint64_t position, void *bitmap) {
    ((uint8_t *)bitmap)[entry->bucket / 8] |= 1 << entry->bucket % 8;
    return true;
}

void p2pkv_disk_mark_buckets(Disk *disk, const struct p2pkv_disk_range *range, uint8_t *bitmap) {
    struct chosen_lists chosen = {0};
    lock(disk);
    disk_choose_lists(disk, range, &chosen);
    if (!disk_search_lists(disk, &chosen, &(struct list_search){mark_bucket, bitmap}))
        for (uint32_t i = 0; i < disk->shape.buckets; i++)
            bitmap[i / 8] |= (disk->buckets[i].blocks > 0) << i % 8;
    unlock(disk);
}

uint64_t p2pkv_disk_most_in_range(Disk *disk, const struct p2pkv_disk_range *range) {
    struct chosen_lists chosen = {0};
    lock(disk);
    disk_choose_lists(disk, range, &chosen);
    unlock(disk);
    return chosen.entries;
}

bool p2pkv_disk_prefers_lists(Disk *disk, const struct p2pkv_disk_range *range, uint64_t blocks) {
    struct chosen_lists chosen = {0};
    lock(disk);
    disk_choose_lists(disk, range, &chosen);
    bool prefers = disk_prefers_lists(disk, &chosen, blocks);
    unlock(disk);
    return prefers;
}
