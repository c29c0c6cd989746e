/*
 * Usual operations of primaries, as Python sees them; read like api.h, whose rules hold here, too:
 * constants are enums.
 */
#include "put_api.h"

/* How a node takes them. Set by who makes it, from the wire's own definitions. */
typedef struct {
    uint8_t version;
    uint8_t replicate, replicated; /* kinds: what a primary sends; the answer */
    uint8_t put, evict;            /* kinds of operations */
    uint8_t seq_bits;              /* of a stamp: what the number of an operation has */
    uintptr_t arena;               /* ours, as mapped in this process */
    uint64_t arena_bytes;
    uint64_t value_bytes_max, payload_bytes_max;
    uint32_t keys_max, key_bytes_max;
} p2pkv_prepare_desk;

/* Where the values go that follow the usual operations at `message`, as `p2pkv_landing_begin` has it
 * for a put. */
p2pkv_landing *p2pkv_prepares_land(const p2pkv_prepare_desk *desk, uintptr_t message, uint64_t have,
                                   uint64_t start, uint64_t end);
