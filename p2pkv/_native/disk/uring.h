#ifndef P2PKV_URING_H
#define P2PKV_URING_H

/* As much of io_uring as one thread needs to keep several reads under way. */

#include <stdbool.h>
#include <stdint.h>
#include <sys/uio.h>

struct p2pkv_uring;

/* NULL: the kernel does not allow it. */
struct p2pkv_uring *p2pkv_uring_open(unsigned depth);
void p2pkv_uring_close(struct p2pkv_uring *ring);

/* False: it was not taken. */
bool p2pkv_uring_read(struct p2pkv_uring *ring, int file, const struct iovec *into, uint64_t at,
                      void *tag);
/* Waits for the end of a read, and gives its tag. `result` is its bytes, or an error, negative. */
void *p2pkv_uring_wait(struct p2pkv_uring *ring, int *result);

#endif
