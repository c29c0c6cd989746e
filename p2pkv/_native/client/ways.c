/*
 * Which way a put takes, and how much room is reserved ahead. A connection asks for room when it
 * puts about as much as the time before, and tells with each put how much it may need next.
 */
#include "call.h"

enum {
    RESERVATION_MAX = 16 << 20, /* beyond it a round trip is nothing, but room that nobody uses is much */
    RESERVATION_DIVISOR = 16,     /* a node gives at most one part in so many of its arena */
    ALLOC_SHARE = 4      /* larger puts are sent, so that the node evicts as they come */
};

static uint64_t reservation_max(const p2pkv_client_connection *connection) {
    return least(RESERVATION_MAX, connection->arena_bytes / RESERVATION_DIVISOR);
}

int p2pkv_client_way(const p2pkv_client_connection *connection, uint64_t bytes, uint64_t extents) {
    const p2pkv_client_reservation *room = &connection->room;
    if (connection->arena && extents && !room->request && bytes >= P2PKV_WAY_FILL_MIN) {
        if (extents <= room->size)
            return P2PKV_WAY_FILL;
        /* A put that no room is for gives back the one that is there: it may lie in its way. */
        if (extents > reservation_max(connection) ? room->size > 0
                                           : !room->passes && extents <= 2 * room->last)
            return P2PKV_WAY_LEASE;
    }
    int worth = bytes >= P2PKV_WAY_ALLOC_MIN && bytes <= connection->arena_bytes / ALLOC_SHARE;
    return worth ? P2PKV_WAY_ALLOC : P2PKV_WAY_SEND;
}

uint64_t p2pkv_client_note_put(p2pkv_client_connection *connection, uint64_t bytes,
                               uint64_t extents) {
    p2pkv_client_reservation *room = &connection->room;
    uint64_t before = room->last, most = reservation_max(connection);
    if (bytes < P2PKV_WAY_FILL_MIN || !extents || extents > most)
        return 0;
    room->last = extents;
    room->passes -= room->passes > 0;
    if (extents == before)
        return extents;
    /* Sizes vary, as one node's shares of batches do: the next may be larger than both. */
    uint64_t larger = extents > before ? extents : before;
    return least(most, larger + larger / 2);
}

void p2pkv_client_set_reservation(p2pkv_client_connection *connection, uint64_t start, uint64_t size) {
    uint64_t all = connection->arena_bytes;
    int within = start <= all && size <= all - start && start % EXTENT_HEADER == 0;
    connection->room.start = within ? start : 0;
    connection->room.size = within ? size : 0;
    connection->room.request = 0;
}
