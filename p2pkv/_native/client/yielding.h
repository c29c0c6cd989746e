/* Decides whether a thread yields its core between a request and the response.
 *
 * If more threads make calls than there are cores, the response usually arrives while the others
 * run. A yield then saves the thread's sleep, and the node's work of waking it. But a yield to a
 * CPU-bound thread loses a whole time slice, so yields continue only while few of them are slow. */
#pragma once
#include <stdatomic.h>
#include <stdint.h>

enum {
    YIELD_SLOW_NS = 2000000,
    /* A fast yield earns one credit, and a slow one costs this many. */
    YIELD_SLOW_COST = 16,
    /* This outlasts one stall of a core, which makes the yields of all its threads slow. */
    YIELD_CREDIT_MAX = 512,
    /* Without credit, one in this many calls yields, to learn whether that pays again. */
    YIELD_RETRY = 64
};

/* A process's threads share this state. A race between them loses only one update. */
struct yielding {
    _Atomic int credit;
    _Atomic unsigned skipped;
};

static inline int yield_pays(struct yielding *state) {
    return state->credit > 0 || ++state->skipped % YIELD_RETRY == 0;
}

static inline void yield_took(struct yielding *state, int64_t ns) {
    int credit = state->credit + (ns < YIELD_SLOW_NS ? 1 : -YIELD_SLOW_COST);
    if (credit <= YIELD_CREDIT_MAX)
        state->credit = credit < -YIELD_SLOW_COST ? -YIELD_SLOW_COST : credit;
}
