#ifndef P2PKV_REPLICATION_API_H
#define P2PKV_REPLICATION_API_H

#include "native.h"

/* These functions work on the bytes of a staged `struct p2pkv_arrival`. They need neither the
 * store's lock nor the GIL. */

/* Copies the values that lie in the sender's memory. Returns 0, or an error of `p2pkv_pull`. */
P2PKV_EXPORT int p2pkv_arrival_pull(uintptr_t arrival, uintptr_t arena, uintptr_t source,
                                    uint64_t source_bytes);

/* Marks the values that fail their checksums as corrupt, and returns their number. */
P2PKV_EXPORT uint64_t p2pkv_arrival_verify(uintptr_t arrival, uintptr_t arena);

#endif
