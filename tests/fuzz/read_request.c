/* Any bytes as a request of the read protocol: what is accepted is whole, and within its limits. */
#include "read_protocol.h"

#include <assert.h>

int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t size) {
    struct read_request request;
    int64_t taken = read_parse(bytes, size, &request);
    if (taken <= 0)
        return 0;
    assert((size_t)taken <= size);
    assert(request.count >= 1 && request.count <= READ_KEYS_MAX);

    const uint8_t *end = request.keys;
    for (size_t i = 0; i < request.count; i++) {
        size_t length = read_key_length(&request, i);
        assert(length >= 1 && length <= READ_KEY_MAX);
        end += length;
    }
    assert(end == bytes + taken);

    /* What follows a request does not matter, and one that is still arriving is no error. */
    assert(read_parse(bytes, (size_t)taken, &request) == taken);
    assert(read_parse(bytes, (size_t)taken - 1, &request) == 0);
    return 0;
}
