/* Groups arbitrary keys by prefix. The input is keys, each after a byte with its length. The first
 * is the prefix. Each is copied to a buffer of its own size, so that overruns are noticed. */

#undef NDEBUG
#include <assert.h>
#include <stdlib.h>

#include "key_paths.h"
#include "totals_api.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    struct p2pkv_totals *totals = calloc(1, sizeof *totals);
    uint8_t *prefix = NULL;
    for (size_t at = 0; at < size && at + data[at] < size && totals->count < P2PKV_GROUPS_MAX;) {
        size_t length = data[at], start = totals->prefix_length;
        uint8_t *key = memcpy(malloc(length), data + at + 1, length);
        at += 1 + length;
        if (prefix == NULL) {
            totals->prefix = prefix = key, totals->prefix_length = length;
            continue;
        }
        const struct p2pkv_group *group = p2pkv_group_of(totals, key, length);
        if (group != NULL) {
            assert(start + group->length <= length && !memcmp(key, prefix, start));
            assert(!memcmp(key + start, group->name, group->length));
            assert(p2pkv_group_of(totals, key, length) == group);
            /* Searches by prefix rely on this. */
            size_t component = p2pkv_first_component(prefix, start);
            assert(!component || p2pkv_first_component(key, length) == component);
        }
        free(key);
    }
    free(prefix);
    free(totals);
    return 0;
}
