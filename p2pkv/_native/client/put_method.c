/* Chooses how a put transfers its values: over the socket, through shared memory that
 * was reserved in advance (a *reservation*), or with ALLOC and COMMIT.
 *
 * A connection requests a reservation when a put is at most twice as large as the previous one.
 * Each put then states how much memory to reserve for the next put. */
#include "call.h"

enum {
    /* A reservation has at most this many bytes. A larger put pays for a second round trip (ALLOC
     * and COMMIT), and for per-piece overhead if Python has to run it. But a larger reservation
     * would keep too much memory unused. */
    RESERVATION_MAX = 32 << 20,
    /* A reservation has at most the size of the node's arena divided by this. */
    RESERVATION_DIVISOR = 16,
    /* A put that exceeds the arena's size divided by this goes through the socket, so that the node
     * evicts as the values arrive. */
    ALLOC_DIVISOR = 4
};

static uint64_t reservation_max(const p2pkv_client_connection *connection) {
    return least(RESERVATION_MAX, connection->arena_bytes / RESERVATION_DIVISOR);
}

int p2pkv_client_put_method(const p2pkv_client_connection *connection, uint64_t bytes,
                            uint64_t extents, uint64_t count) {
    const p2pkv_client_reservation *reserved = &connection->room;
    if (connection->arena && extents && !reserved->request && bytes >= P2PKV_PUT_METHOD_FILL_MIN) {
        if (extents <= reserved->size)
            return P2PKV_PUT_METHOD_FILL;
        /* A put that is too large for a reservation releases the current reservation, which may
         * occupy memory that the put needs. */
        int too_large = extents > reservation_max(connection);
        if (too_large ? reserved->size > 0 : !reserved->passes && extents <= 2 * reserved->last)
            return P2PKV_PUT_METHOD_LEASE;
    }
    int worth =
        bytes >= P2PKV_PUT_METHOD_ALLOC_MIN && bytes <= connection->arena_bytes / ALLOC_DIVISOR;
    int by_rdma = takes_route(connection) && bytes >= count * P2PKV_PUT_METHOD_RDMA_VALUE_MIN;
    return worth && (connection->arena || by_rdma) ? P2PKV_PUT_METHOD_ALLOC : P2PKV_PUT_METHOD_SEND;
}

uint64_t p2pkv_client_note_put(p2pkv_client_connection *connection, uint64_t bytes,
                               uint64_t extents) {
    p2pkv_client_reservation *reserved = &connection->room;
    uint64_t before = reserved->last, most = reservation_max(connection);
    if (bytes < P2PKV_PUT_METHOD_FILL_MIN || !extents || extents > most)
        return 0;
    reserved->last = extents;
    reserved->passes -= reserved->passes > 0;
    if (extents == before)
        return extents;
    /* The last two puts differed in size, as is typical when batches are split across nodes, so the
     * next put may be larger than both. */
    uint64_t larger = extents > before ? extents : before;
    return least(most, larger + larger / 2);
}

void p2pkv_client_set_reservation(p2pkv_client_connection *connection, uint64_t start,
                                  uint64_t size) {
    uint64_t all = connection->arena_bytes;
    int within = start <= all && size <= all - start && start % EXTENT_HEADER == 0;
    connection->room.start = within ? start : 0;
    connection->room.size = within ? size : 0;
    connection->room.request = 0;
}
