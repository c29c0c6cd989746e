#ifndef P2PKV_GIL_H
#define P2PKV_GIL_H

/*
 * Giving the GIL away beside a thread of pure Python that never waits: it gives it back some 5 ms
 * after it was asked to. So the end of long work is done while that is waited for. To be included
 * after python_abi.h.
 */
#include "clock.h"
#include "native.h"

/* Takes the GIL, and notes whether another thread kept it for long. */
void p2pkv_take_gil(PyThreadState *state);

/* Of work on pieces that takes `ns_per_mib`: the number of the first that belongs to the end, which
 * is done meanwhile. `count`: there is none, as nobody keeps the GIL, or the work is short. */
size_t p2pkv_end_of(const struct iovec *pieces, size_t count, int64_t ns_per_mib);

/* Does that end on a thread of its own, and takes the GIL meanwhile. Returns when both is done. */
void p2pkv_take_gil_beside(void (*end)(void *), void *argument, PyThreadState *state);

/* Nanoseconds for each MiB since `start_ns`; `before` for less than it takes to tell. */
int64_t p2pkv_ns_per_mib(int64_t before, uint64_t bytes, int64_t start_ns);

#endif
