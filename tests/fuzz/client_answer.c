/* Any bytes as the answer to a direct call: what is accepted fits where it is to go. */
#include "client/call.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

enum { KEYS = 4, TARGET = 100, ARENA = 1000 };

/* The first byte says what was asked, of how many keys, and whether by RDMA and with ranges. */
int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t size) {
    if (size < 2)
        return 0;
    p2pkv_client_routes routes = {.message_bytes_max = 1000, .sent_max = 1000};
    struct call call = {.routes = &routes, .kind = P2PKV_KIND_GET + bytes[0] % 4, .request = 1};
    if (call.kind == P2PKV_KIND_EXISTS && bytes[0] >> 7)
        call.kind = P2PKV_KIND_DELETE;
    call.has_ranges = call.kind == P2PKV_KIND_GET && bytes[0] >> 7;
    struct item items[KEYS], *of_subrequest[KEYS];
    struct iovec iov[1 + KEYS];
    struct subrequest sub = {.count = 1 + bytes[0] / 4 % KEYS, .items = of_subrequest, .iov = iov};
    p2pkv_client_connection connection = {.arena_bytes = ARENA};
    sub.connection = &connection, sub.by_rdma = bytes[0] >> 4 & 1, sub.kind = call.kind;
    if (sub.by_rdma && call.kind == P2PKV_KIND_PUT)
        sub.kind = bytes[0] >> 5 & 1 ? P2PKV_KIND_ABORT : P2PKV_KIND_ALLOC;
    for (size_t i = 0; i < KEYS; i++)
        *(of_subrequest[i] = &items[i]) =
            (struct item){.value.bytes = TARGET, .range = {i, TARGET / 2}};
    sub.buffer_bytes = call_buffer_bytes(&call, &sub);
    sub.moved = least(size - 1, sub.buffer_bytes);
    sub.buffer = memcpy(malloc(sub.moved), bytes + 1, sub.moved);
    if (call_read_response(&call, &sub) > 0) {
        uint64_t all = iov[0].iov_len;
        for (size_t i = 0; i < sub.count && call.kind == P2PKV_KIND_GET; i++) {
            assert(items[i].reported <= (items[i].found ? TARGET : 0));
            uint64_t start = items[i].offset + (call.has_ranges ? items[i].range.start : 0);
            if (items[i].offset)
                assert(sub.by_rdma && start >= EXTENT_HEADER && start <= ARENA - items[i].reported);
            else
                all += items[i].reported;
        }
        for (size_t i = 0; i < sub.count; i++)
            if (items[i].allocation)
                assert(items[i].offset >= EXTENT_HEADER && items[i].offset <= ARENA - TARGET);
        assert(all == sub.message.bytes && iov[0].iov_len <= sub.moved && sub.moved <= all);
    }
    free(sub.buffer);
    return 0;
}
