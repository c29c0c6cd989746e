/* Any bytes as the answer to a direct call: what is accepted fits where it is to go. */
#include "client/call.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

enum { KEYS = 4, TARGET = 100 };

/* The first byte says what was asked, and of how many keys. */
int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t size) {
    if (size < 2)
        return 0;
    p2pkv_client_routes routes = {.message_bytes_max = 1000, .sent_max = 1000};
    struct call call = {.routes = &routes, .kind = CALL_GET + bytes[0] % 4, .request = 1};
    struct item items[KEYS], *of_share[KEYS];
    struct iovec iov[1 + KEYS];
    struct subrequest subrequest = {.count = 1 + bytes[0] / 4 % KEYS, .items = of_share, .iov = iov};
    for (size_t i = 0; i < KEYS; i++)
        *(of_share[i] = &items[i]) = (struct item){.value.iov_len = TARGET};
    subrequest.buffer_bytes = call_buffer_bytes(&call, &subrequest);
    subrequest.moved = least(size - 1, subrequest.buffer_bytes);
    subrequest.buffer = memcpy(malloc(subrequest.moved), bytes + 1, subrequest.moved);
    if (call_read_answer(&call, &subrequest) > 0) {
        uint64_t all = iov[0].iov_len;
        for (size_t i = 0; i < subrequest.count && call.kind == CALL_GET; i++) {
            assert(items[i].told <= (items[i].found ? TARGET : 0));
            all += items[i].told;
        }
        assert(all == subrequest.message.bytes && iov[0].iov_len <= subrequest.moved && subrequest.moved <= all);
    }
    free(subrequest.buffer);
    return 0;
}
