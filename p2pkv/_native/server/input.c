/* What a connection receives: heads into its buffer, payloads straight to where they stay. */

#include "connection.h"

enum {
    BUFFER = 16 << 10,
    /* Of one receive. During it the kernel acknowledges nothing, so a long one stops the sender. */
    AT_ONCE = 64 << 10
};

static bool is_direct(const struct p2pkv_input *in, size_t target) {
    return target < in->target_count && in->targets[target].iov_base != NULL;
}

/* The buffer grows by what has come, never by what was announced. */
static bool make_room(struct p2pkv_input *in) {
    size_t left = in->end - in->start;
    if (in->start > 0)
        memmove(in->bytes, in->bytes + in->start, left);
    in->start = 0, in->end = left;
    size_t room = left == 0 ? BUFFER : left == in->room ? 2 * left : in->room;
    uint8_t *bytes = room == in->room ? in->bytes : realloc(in->bytes, room);
    if (bytes != NULL)
        in->bytes = bytes, in->room = room;
    return bytes != NULL;
}

size_t p2pkv_input_room(struct p2pkv_input *in, struct iovec *pieces, size_t most) {
    size_t count = 0, left = AT_ONCE;
    for (; left > 0 && count < most && is_direct(in, in->target + count); count++) {
        pieces[count] = in->targets[in->target + count];
        if (pieces[count].iov_len > left)
            pieces[count].iov_len = left;
        left -= pieces[count].iov_len;
    }
    if (count == 0 && make_room(in))
        pieces[count++] = (struct iovec){in->bytes + in->end, in->room - in->end};
    return count;
}

/* Passes up to so many bytes of the targets, which are copied there unless `from` is NULL. */
static size_t advance(struct p2pkv_input *in, const uint8_t *from, size_t bytes) {
    size_t done = 0;
    for (; in->target < in->target_count; in->target++) {
        struct iovec *target = &in->targets[in->target];
        size_t n = target->iov_len < bytes - done ? target->iov_len : bytes - done;
        if (target->iov_base != NULL) {
            if (from != NULL)
                memcpy(target->iov_base, from + done, n);
            target->iov_base = (uint8_t *)target->iov_base + n;
        }
        done += n;
        if ((target->iov_len -= n) > 0)
            break;
    }
    return done;
}

void p2pkv_input_received(struct p2pkv_input *in, size_t bytes) {
    if (is_direct(in, in->target))
        advance(in, NULL, bytes);
    else
        in->end += bytes;
}

struct iovec *p2pkv_input_expect(struct p2pkv_input *in, size_t count) {
    free(in->targets);
    in->targets = malloc((count + 1) * sizeof *in->targets);
    in->target = 0, in->target_count = in->targets ? count : 0;
    return in->targets;
}

bool p2pkv_input_fill(struct p2pkv_input *in) {
    in->start += advance(in, in->bytes + in->start, in->end - in->start);
    return in->target == in->target_count;
}
