/* Tests when a calling thread yields its core (client/yielding.h). */
#undef NDEBUG
#include <assert.h>

#include "client/yielding.h"

enum { CALLS = 100000, NEVER = CALLS + 1, FAST_NS = 300000, TIME_SLICE_NS = 3000000 };

/* Returns how many of the calls yield, if one in `slow_every` yields loses a time slice. */
static int yields_in(struct yielding *state, int calls, int slow_every) {
    int yields = 0;
    while (calls--)
        if (yield_pays(state))
            yield_took(state, ++yields % slow_every ? FAST_NS : TIME_SLICE_NS);
    return yields;
}

int main(void) {
    struct yielding state = {0};
    assert(yields_in(&state, CALLS, 100) > CALLS * 0.99);

    /* One stall delays all of 16 threads. */
    assert(yields_in(&state, 16, 1) == 16);
    assert(yields_in(&state, CALLS, NEVER) == CALLS);

    /* A CPU-bound thread starts, and later ends. */
    assert(yields_in(&state, CALLS, 4) < CALLS * 0.02);
    assert(yields_in(&state, CALLS, NEVER) > CALLS * 0.95);
    return 0;
}
