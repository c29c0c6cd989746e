#ifndef P2PKV_REPLICATION_API_H
#define P2PKV_REPLICATION_API_H

#include "native.h"

/* Work on the bytes of a staged `struct p2pkv_arrival`, which wants neither lock nor GIL. */

/* Copies the values that lie in the sender's memory. 0, or an error of `p2pkv_pull`. */
P2PKV_EXPORT int p2pkv_arrival_pull(uintptr_t arrival, uintptr_t arena, uintptr_t source,
                                    uint64_t source_bytes);

/* Marks the values that are not what their checksums say, and counts them. */
P2PKV_EXPORT uint64_t p2pkv_arrival_verify(uintptr_t arrival, uintptr_t arena);

#endif
