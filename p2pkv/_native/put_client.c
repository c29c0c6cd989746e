/*
 * The client's end of usual puts: the values are copied into the room that it has in the node's arena,
 * or sent behind the message that names them, and the answer is received; in one call that gives the
 * GIL away meanwhile.
 */
#include "python_abi.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/time.h>

#include "index.h"
#include "msgpack.h"
#include "native.h"
#include "read_protocol.h"

enum { HEAD = 20, SPIN_HOPE = 8, SPIN_RETRY = 64, FEW = 4 };

/* A put under way. What it has many of is on the heap. */
struct put {
    p2pkv_put_link *link;
    Py_ssize_t count;
    Py_buffer few[FEW], *values;
    struct iovec few_pieces[FEW + 1], *pieces; /* what is sent */
    uint8_t *message;
    size_t length;
    uint64_t request, bytes;
};

static void end(struct put *put, Py_ssize_t held) {
    while (held > 0)
        PyBuffer_Release(&put->values[--held]);
    if (put->values != put->few)
        free(put->values);
    if (put->pieces != put->few_pieces)
        free(put->pieces);
    if (put->message != put->link->buffer)
        free(put->message);
}

/* -- before the GIL is given away */

/* 1; 0: the payload is not one buffer of each value's size; -1: an exception. */
static int hold_values(struct put *put, PyObject *payload, PyObject *sizes, Py_ssize_t *held) {
    for (*held = 0; *held < put->count; ++*held) {
        Py_buffer *value = &put->values[*held];
        PyObject *item = PyList_GetItem(payload, *held);
        if (item == NULL || PyObject_GetBuffer(item, value, PyBUF_SIMPLE))
            return -1;
        Py_ssize_t size = PyLong_AsSsize_t(PyList_GetItem(sizes, *held));
        if (size != value->len) {
            ++*held;
            return PyErr_Occurred() ? -1 : 0;
        }
        put->bytes += (uint64_t)size;
    }
    return 1;
}

/* An upper bound of the message's length, or 0 with an exception. */
static size_t room_for(PyObject *keys, Py_ssize_t count) {
    size_t bytes = P2PKV_PREFIX + HEAD + 8 * P2PKV_PACKED_MAX + sizeof((p2pkv_put_forms *)0)->options;
    for (Py_ssize_t i = 0; i < count; i++) {
        Py_ssize_t length = PyBytes_Size(PyList_GetItem(keys, i));
        if (length < 0)
            return 0;
        bytes += (size_t)length + 2 * P2PKV_PACKED_MAX;
    }
    return bytes;
}

static void write_message(struct put *put, PyObject *keys, int once, uint64_t start,
                          uint64_t wanted) {
    const p2pkv_put_forms *forms = &put->link->forms;
    uint8_t *head = put->message + P2PKV_PREFIX, *at = head + HEAD;
    int follow = put->link->arena == 0;
    at = p2pkv_pack_array(at, follow ? 4 : 6);
    at = p2pkv_pack_array(at, (size_t)put->count);
    for (Py_ssize_t i = 0; i < put->count; i++) {
        PyObject *key = PyList_GetItem(keys, i);
        at = p2pkv_pack_bytes(at, PyBytes_AsString(key), (size_t)PyBytes_Size(key));
    }
    at = p2pkv_pack_array(at, (size_t)put->count);
    for (Py_ssize_t i = 0; i < put->count; i++)
        at = p2pkv_pack_uint(at, (uint64_t)put->values[i].len);
    memcpy(at, forms->options[once], forms->options_bytes);
    at += forms->options_bytes;
    if (!follow) {
        at = p2pkv_pack_uint(at, start);
        at = p2pkv_pack_uint(at, wanted);
    }
    at = p2pkv_pack_array(at, 0);
    put_le(put->message, (uint64_t)(at - head), 4);
    put_le(put->message + 4, follow ? put->bytes : 0, 8);
    head[0] = forms->version, head[1] = follow ? forms->put : forms->filled, head[2] = head[3] = 0;
    put_le(head + 4, put->request, 8);
    put_le(head + 12, put->link->revision, 8);
    put->length = (size_t)(at - put->message);
}

/* -- without the GIL */

static void copy_values(const struct put *put, uint64_t start) {
    int streaming = put->bytes >= put->link->streaming_min;
    char *to = (char *)put->link->arena + start + P2PKV_VALUE_HEADER;
    for (Py_ssize_t i = 0; i < put->count; i++) {
        size_t size = (size_t)put->values[i].len;
        p2pkv_touch(to, size);
        p2pkv_copy_run(to, put->values[i].buf, size, streaming);
        to += (size + 2 * P2PKV_VALUE_HEADER - 1) & ~(size_t)(P2PKV_VALUE_HEADER - 1);
    }
    if (streaming)
        p2pkv_copy_fence();
}

/* Signals are seen to with the GIL; -1 when their handler raised. */
static int see_to_signals(PyThreadState **state) {
    PyEval_RestoreThread(*state);
    int raised = PyErr_CheckSignals();
    *state = PyEval_SaveThread();
    return raised;
}

/* 0, an error as `p2pkv_send_all` has them, or -1: a signal's handler raised. */
static int send_rest(int fd, const struct p2pkv_pieces *pieces, uint64_t done, int64_t deadline_ns,
                     PyThreadState **state) {
    p2pkv_transfer sent = {done, EINTR};
    while (sent.error == EINTR) {
        sent = p2pkv_send_all(fd, (uintptr_t)pieces, sent.bytes, deadline_ns, 0);
        if (sent.error == EINTR && see_to_signals(state))
            return -1;
    }
    return sent.error;
}

/* As `send_rest`. Where that has to wait it changes the socket's time limit, by which the others who
 * send on this connection look at their deadlines. */
static int send_message(struct put *put, int64_t deadline_ns, PyThreadState **state) {
    int fd = put->link->fd, follow = put->link->arena == 0;
    struct p2pkv_pieces pieces = {.count = follow ? 1 + (size_t)put->count : 1,
                                  .bytes = put->length + (follow ? put->bytes : 0),
                                  .iov = put->pieces};
    put->pieces[0] = (struct iovec){put->message, put->length};
    for (Py_ssize_t i = 0; follow && i < put->count; i++)
        put->pieces[i + 1] = (struct iovec){put->values[i].buf, (size_t)put->values[i].len};
    int64_t sent = p2pkv_send_some(fd, (uintptr_t)&pieces, 0);
    if (sent == (int64_t)pieces.bytes)
        return 0;
    struct timeval limit = {0};
    socklen_t size = sizeof limit;
    getsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &limit, &size);
    int error = send_rest(fd, &pieces, sent > 0 ? (uint64_t)sent : 0, deadline_ns, state);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &limit, size);
    return error;
}

/* Whether more has to come before it can be told what the answer is. */
static int is_short(const p2pkv_put_link *link, size_t have) {
    if (have < P2PKV_PREFIX)
        return 1;
    size_t bytes = (size_t)get_le(link->buffer, 4);
    return get_le(link->buffer + 4, 8) == 0 && bytes <= sizeof link->buffer - P2PKV_PREFIX &&
           have < P2PKV_PREFIX + bytes;
}

/* Polls before it sleeps, as long as that pays now and then; else seldom, to see if it does. */
static int receive_answer(p2pkv_put_link *link, size_t *have, int64_t deadline_ns,
                          PyThreadState **state) {
    link->calls++;
    int64_t spin_ns = link->spin_pays || link->calls % SPIN_RETRY == 0 ? link->spin_ns : 0;
    for (*have = 0; is_short(link, *have); spin_ns = 0) {
        int slept = 0, error = p2pkv_wait_readable(link->fd, deadline_ns, spin_ns, &slept);
        if (spin_ns)
            link->spin_pays = !slept ? SPIN_HOPE : link->spin_pays > 0 ? link->spin_pays - 1 : 0;
        if (error == EINTR ? see_to_signals(state) : error)
            return error == EINTR ? -1 : error;
        ssize_t n = recv(link->fd, link->buffer + *have, sizeof link->buffer - *have, MSG_DONTWAIT);
        if (n == 0)
            return P2PKV_CLOSED;
        if (n < 0 && errno != EAGAIN && errno != EINTR)
            return errno;
        *have += n > 0 ? (size_t)n : 0;
    }
    return 0;
}

/* -- the answer */

/* Whether it says that all is well, and nothing more; and which room there is from now on. */
static int is_usual(p2pkv_put_link *link, size_t have, uint64_t request, uint64_t *start,
                    uint64_t *size) {
    const uint8_t *head = link->buffer + P2PKV_PREFIX;
    size_t bytes = (size_t)get_le(link->buffer, 4), length;
    if (get_le(link->buffer + 4, 8) != 0 || bytes < HEAD || have != P2PKV_PREFIX + bytes ||
        head[0] != link->forms.version || head[1] != link->forms.statuses ||
        get_le(head + 4, 8) != request)
        return 0;
    struct p2pkv_unpacker in = {head + HEAD, head + bytes, 0};
    if (p2pkv_unpack_array(&in) != 3)
        return 0;
    for (int i = 0; i < 2; i++) {
        p2pkv_unpack_bytes(&in, &length);
        if (length != 0)
            return 0;
    }
    if (p2pkv_unpack_array(&in) != 2)
        return 0;
    *start = p2pkv_unpack_uint(&in);
    *size = p2pkv_unpack_uint(&in);
    link->revision = get_le(head + 12, 8);
    return !in.failed && in.at == in.end;
}

static int transact(struct put *put, uint64_t start, int64_t deadline_ns, size_t *have) {
    PyThreadState *state = PyEval_SaveThread();
    if (put->link->arena != 0)
        copy_values(put, start);
    int error = send_message(put, deadline_ns, &state);
    if (error == 0)
        error = receive_answer(put->link, have, deadline_ns, &state);
    PyEval_RestoreThread(state);
    return error;
}

/* (error, start, size, None): the put is done, and this is the room from now on; (error, 0, 0, bytes):
 * what has come of an answer that says something else. None: nothing was done, as the payload is not
 * one buffer for each value. NULL: an exception, which may have come after the message left. */
P2PKV_EXPORT PyObject *p2pkv_py_put_ahead(size_t address, PyObject *keys, PyObject *sizes,
                                          PyObject *payload, int once, unsigned long long start,
                                          unsigned long long wanted, unsigned long long request,
                                          int64_t deadline_ns) {
    struct put put = {.link = (void *)address, .count = PyList_Size(keys), .request = request};
    uint64_t room_start = 0, room_size = 0;
    Py_ssize_t held = 0;
    size_t have = 0, bytes = put.count < 0 ? 0 : room_for(keys, put.count);
    if (bytes == 0)
        return NULL;
    if (put.count != PyList_Size(payload) || put.count != PyList_Size(sizes)) {
        if (PyErr_Occurred())
            return NULL;
        Py_RETURN_NONE;
    }
    put.message = bytes <= sizeof put.link->buffer ? put.link->buffer : malloc(bytes);
    put.values = put.count <= FEW ? put.few : malloc((size_t)put.count * sizeof *put.values);
    put.pieces = put.count <= FEW ? put.few_pieces
                                  : malloc((1 + (size_t)put.count) * sizeof *put.pieces);
    if (put.message == NULL || put.values == NULL || put.pieces == NULL) {
        end(&put, 0);
        return PyErr_NoMemory();
    }
    int holds = hold_values(&put, payload, sizes, &held);
    if (holds <= 0) {
        end(&put, held);
        if (holds < 0)
            return NULL;
        Py_RETURN_NONE;
    }
    write_message(&put, keys, once, start, wanted);
    int error = transact(&put, start, deadline_ns, &have);
    end(&put, held);
    if (error < 0)
        return NULL;
    if (error || is_usual(put.link, have, request, &room_start, &room_size))
        return Py_BuildValue("(iKKO)", error, (unsigned long long)room_start,
                             (unsigned long long)room_size, Py_None);
    return Py_BuildValue("(iiiy#)", 0, 0, 0, put.link->buffer, (Py_ssize_t)have);
}
