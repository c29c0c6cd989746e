/*
 * Usual puts of data connections, as Python sees them; read like api.h, whose rules hold here, too:
 * constants are enums.
 */
#pragma once

/* How the messages of such puts look; set by who makes it, from the wire's own definitions. */
typedef struct {
    uint8_t version;
    uint8_t put, filled, statuses; /* kinds: values come along, or lie in the room; the answer */
    uint8_t options_bytes;
    uint8_t options[2][16]; /* packed: of a put without any, and of one that is write-once */
} p2pkv_put_forms;

/* A node's end. */
typedef struct {
    p2pkv_put_forms forms;
    uintptr_t index, arena; /* as mapped in this process */
    uint64_t value_bytes_max, payload_bytes_max;
    uint32_t keys_max, key_bytes_max;
} p2pkv_put_desk;

/* The values of a put that are arriving: opaque but for how much is still to come, and how long the
 * message before them is. */
typedef struct {
    uint64_t left;
    uint64_t message_bytes;
    const uint8_t *message;
} p2pkv_landing;

/* Bytes of the arena that the values take of the usual put at `message`, which follow it; 0: it is no
 * such one. */
uint64_t p2pkv_landing_needs(const p2pkv_put_desk *desk, uintptr_t message, uint64_t have);

/* Where the values of the put at `message` go in a room of the arena that ends at `end`; 0: it is no
 * usual one, or finds no room. To be ended with `p2pkv_landing_end`. */
p2pkv_landing *p2pkv_landing_begin(const p2pkv_put_desk *desk, uintptr_t message, uint64_t have,
                                   uint64_t start, uint64_t end);
void p2pkv_landing_end(p2pkv_landing *landing);

/* Takes bytes that were received already; how many of them are the values'. */
uint64_t p2pkv_landing_feed(p2pkv_landing *landing, uintptr_t bytes, uint64_t have);

/* As `p2pkv_recv_some`; 0 if nothing is there. */
int64_t p2pkv_landing_receive(p2pkv_landing *landing, int fd);

/* Copies all values, which are there, to one place. */
void p2pkv_landing_copy(const p2pkv_landing *landing, uintptr_t to);

/* A client's end. What is not named here is zero at first: `forms`, `fd`, `arena`, `spin_pays`,
 * `spin_ns`, `streaming_min`. */
typedef struct {
    p2pkv_put_forms forms;
    int fd;
    int spin_pays; /* so often in a row it may still be in vain */
    uint32_t calls;
    int64_t spin_ns;
    uintptr_t arena;        /* 0: there is none, and the values are sent */
    uint64_t streaming_min; /* see p2pkv_copy */
    uint64_t revision;      /* of the ring, as the node told last */
    uint8_t buffer[16384];
} p2pkv_put_link;
