/* Copies values directly from the memory of another node on the same host. */
#include "index.h"
#include "native.h"

#include <errno.h>
#include <stdlib.h>

/* Returns true if the value lies within `bytes` of memory and follows a correctly aligned
 * header. */
static int is_within(uint64_t offset, uint64_t size, uint64_t bytes) {
    return offset >= P2PKV_VALUE_HEADER && offset % P2PKV_VALUE_HEADER == 0 && size <= bytes &&
           offset <= bytes - size;
}

/* Returns true if the header still describes the wanted value. That proves the copy intact, because
 * a header is cleared before its memory is reused, and a version is never used twice. */
static int is_still(const char *value, const p2pkv_pulled *wanted) {
    const volatile struct p2pkv_value_header *header =
        (const volatile void *)(value - P2PKV_VALUE_HEADER);
    return header->magic == P2PKV_VALUE_MAGIC && header->state == P2PKV_VALUE_COMMITTED &&
           header->version == wanted->version && header->size == wanted->size;
}

/* Copies all values with one call of p2pkv_copy, in which each value is one piece. */
static int copy_all(char *to, const char *from, const p2pkv_pulled *values, size_t n,
                    uint64_t total, int threads, uint64_t streaming_min) {
    struct iovec *iov = malloc((2 * n + 1) * sizeof *iov);
    if (iov == NULL)
        return ENOMEM;
    for (size_t i = 0; i < n; i++) {
        iov[i] = (struct iovec){to + values[i].to, values[i].size};
        iov[n + i] = (struct iovec){(char *)(uintptr_t)(from + values[i].from), values[i].size};
    }
    const struct p2pkv_pieces targets = {.count = n, .bytes = total, .iov = iov};
    const struct p2pkv_pieces sources = {.count = n, .bytes = total, .iov = iov + n};
    int error = p2pkv_copy((uintptr_t)&targets, (uintptr_t)&sources, threads, streaming_min);
    free(iov);
    return error;
}

int p2pkv_pull(uintptr_t source, uint64_t source_bytes, uintptr_t target, uint64_t target_bytes,
               const p2pkv_pulled *values, size_t n, int threads, uint64_t streaming_min) {
    uint64_t total = 0;
    for (size_t i = 0; i < n; i++) {
        if (!is_within(values[i].from, values[i].size, source_bytes) ||
            !is_within(values[i].to, values[i].size, target_bytes))
            return EINVAL;
        total += values[i].size;
    }
    const char *from = (const void *)source;
    int error = copy_all((void *)target, from, values, n, total, threads, streaming_min);
    atomic_thread_fence(memory_order_acquire);
    for (size_t i = 0; i < n && !error; i++)
        if (!is_still(from + values[i].from, &values[i]))
            error = ESTALE;
    return error;
}
