#ifndef P2PKV_ENGINE_KEYS_H
#define P2PKV_ENGINE_KEYS_H

/* Recognizes the key formats that engines use for block placement (see adapters/keys.py). A *home*
 * is the number in a key's tag that selects the node. */

#include "tenant.h"

#define P2PKV_PLACED "@host"
#define P2PKV_DIRECTORY "kv-directory:"

enum {
    P2PKV_PLACED_BYTES = sizeof P2PKV_PLACED - 1,
    P2PKV_FINGERPRINT_DIGITS = 16,
    /* The home number has this many digits in the key of an overflow block, which an engine has
     * saved on another host because its local node was much fuller. */
    P2PKV_OVERFLOW_DIGITS = 5
};

/* If the key's hash tag ends in "@host", which means that the writer chose the node, returns a
 * pointer just past the home number that precedes this suffix. Otherwise returns NULL. */
static inline const uint8_t *p2pkv_end_of_home(const uint8_t *key, size_t length) {
    const uint8_t *end = memchr(key, '}', length);
    if (!end || end - key < P2PKV_PLACED_BYTES)
        return NULL;
    end -= P2PKV_PLACED_BYTES;
    return memcmp(end, P2PKV_PLACED, P2PKV_PLACED_BYTES) ? NULL : end;
}

/* Returns true if the key's writer has chosen a node on another host than its own. */
static inline bool p2pkv_is_overflow(const uint8_t *key, size_t length) {
    const uint8_t *end = p2pkv_end_of_home(key, length);
    return end && end - key > P2PKV_OVERFLOW_DIGITS && end[-P2PKV_OVERFLOW_DIGITS - 1] == '.' &&
           !memchr(end - P2PKV_OVERFLOW_DIGITS, '.', P2PKV_OVERFLOW_DIGITS);
}

/* Returns true for the key of a directory entry, a small value that records which host stores a
 * prompt's blocks. */
static inline bool p2pkv_is_of_directory(const uint8_t *key, size_t length) {
    size_t start = p2pkv_is_of_tenants(key, length) ? P2PKV_TENANT_PREFIX_BYTES : 0;
    return length >= start + sizeof P2PKV_DIRECTORY - 1 &&
           !memcmp(key + start, P2PKV_DIRECTORY, sizeof P2PKV_DIRECTORY - 1);
}

/* Returns the offset after the fingerprint and its dot in an engine's key, and 0 in others. */
static inline size_t p2pkv_fingerprint_end(const uint8_t *key, size_t length) {
    static const char *const heads[] = {"kv:{", P2PKV_DIRECTORY "{", "encoder:"};
    size_t start = p2pkv_is_of_tenants(key, length) ? P2PKV_TENANT_PREFIX_BYTES : 0;
    for (size_t i = 0; i < sizeof heads / sizeof *heads; i++) {
        size_t dot = start + strlen(heads[i]) + P2PKV_FINGERPRINT_DIGITS;
        if (dot < length && key[dot] == '.' && !memcmp(key + start, heads[i], strlen(heads[i])))
            return dot + 1;
    }
    return 0;
}

#endif
