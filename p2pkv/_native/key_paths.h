#ifndef P2PKV_KEY_PATHS_H
#define P2PKV_KEY_PATHS_H

/* Splits keys into the components of a path, such as "rollouts/" and "7/" in "rollouts/7/a". */

#include "tenant.h"

static inline bool p2pkv_is_separator(uint8_t byte) {
    return byte == '/' || byte == ':';
}

/* Returns the offset at which a key's own name begins, after the prefix of its tenant. */
static inline size_t p2pkv_name_start(const uint8_t *key, size_t length) {
    if (!p2pkv_is_of_tenants(key, length))
        return 0;
    return length < P2PKV_TENANT_PREFIX_BYTES ? length : P2PKV_TENANT_PREFIX_BYTES;
}

/* Returns the offset after the next separator from `at` on, or 0 if there is none. */
static inline size_t p2pkv_component_end(const uint8_t *key, size_t length, size_t at) {
    for (; at < length; at++)
        if (p2pkv_is_separator(key[at]))
            return at + 1;
    return 0;
}

/* Returns the length of a key up to the end of its first component, or 0 if no separator ends that.
 * Leading separators belong to the component. If a prefix has a first component, then all keys with
 * that prefix have the same. */
static inline size_t p2pkv_first_component(const uint8_t *key, size_t length) {
    size_t at = p2pkv_name_start(key, length);
    while (at < length && p2pkv_is_separator(key[at]))
        at++;
    return p2pkv_component_end(key, length, at);
}

#endif
