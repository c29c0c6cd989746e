/*
 * The client's end of a read connection: a whole request and its reply in one call, which gives the
 * GIL away while it waits. Python reaches these by address, as those of python_pieces.c. What
 * read_batch.c shares with it stands in read_client.h.
 */
#include "python_abi.h"

#include "read_client.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

enum { SPIN_RETRY = 64 };

/* -- asking */

static Py_ssize_t key_bytes(PyObject *keys, Py_ssize_t count) {
    Py_ssize_t total = 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        Py_ssize_t length = PyBytes_Size(PyList_GetItem(keys, i));
        if (length < 0)
            return -1;
        if (length < 1 || length > READ_KEY_MAX) {
            PyErr_Format(PyExc_ValueError, "keys[%zd]: %zd bytes", i, length);
            return -1;
        }
        total += length;
    }
    return total;
}

uint8_t *read_link_begin(p2pkv_read_link *link, uint32_t kind, size_t count, size_t body,
                         struct request *request) {
    request->length = READ_REQUEST + body;
    request->bytes = request->length <= sizeof link->buffer ? link->buffer : malloc(request->length);
    if (request->bytes == NULL) {
        PyErr_NoMemory();
        return NULL;
    }
    uint8_t *head = request->bytes;
    link->id++, link->kind = kind, link->count = (uint32_t)count;
    put_le(head, body, 4);
    head[4] = READ_VERSION, head[5] = (uint8_t)kind, head[6] = head[7] = 0;
    put_le(head + 8, count, 4);
    put_le(head + 12, link->id, 4);
    return head + READ_REQUEST;
}

static int encode(p2pkv_read_link *link, int kind, PyObject *keys, struct request *request) {
    Py_ssize_t count = PyList_Size(keys);
    Py_ssize_t total = count < 0 ? -1 : key_bytes(keys, count);
    if (total < 0)
        return -1;
    size_t body = 2 * (size_t)count + (size_t)total;
    if (count < 1 || count > READ_KEYS_MAX || body > READ_BODY_MAX) {
        PyErr_Format(PyExc_ValueError, "keys: %zd of %zd bytes", count, total);
        return -1;
    }
    uint8_t *lengths = read_link_begin(link, (uint32_t)kind, (size_t)count, body, request);
    uint8_t *at = lengths + 2 * count;
    for (Py_ssize_t i = 0; i < count && lengths != NULL; i++) {
        PyObject *key = PyList_GetItem(keys, i);
        size_t length = (size_t)PyBytes_Size(key);
        put_le(lengths + 2 * i, length, 2);
        memcpy(at, PyBytes_AsString(key), length);
        at += length;
    }
    return lengths == NULL ? -1 : 0;
}

/* Signals are seen to with the GIL; -1 when their handler raised. */
static int see_to_signals(PyThreadState **state) {
    if (state == NULL)
        return 0;
    PyEval_RestoreThread(*state);
    int raised = PyErr_CheckSignals();
    *state = PyEval_SaveThread();
    return raised;
}

/* What the first try left of it, which is nothing most often. */
static int send_rest(const p2pkv_read_link *link, const struct request *request, size_t start,
                     int64_t deadline_ns, PyThreadState **state) {
    struct iovec iov = {request->bytes, request->length};
    struct p2pkv_pieces pieces = {.count = 1, .bytes = request->length, .iov = &iov};
    p2pkv_transfer sent = {start, EINTR};
    while (sent.error == EINTR) {
        sent = p2pkv_send_all(link->fd, (uintptr_t)&pieces, sent.bytes, deadline_ns, 0);
        if (sent.error == EINTR && see_to_signals(state))
            return -1;
    }
    return sent.error;
}

int read_link_send(p2pkv_read_link *link, struct request *request, int64_t deadline_ns,
                   PyThreadState **state) {
    ssize_t n = send(link->fd, request->bytes, request->length, MSG_DONTWAIT | MSG_NOSIGNAL);
    int error = 0;
    if (n < 0 || (size_t)n < request->length)
        error = send_rest(link, request, n < 0 ? 0 : (size_t)n, deadline_ns, state);
    if (request->bytes != link->buffer)
        free(request->bytes);
    request->bytes = link->buffer;
    link->start = link->end = 0;
    return error;
}

P2PKV_EXPORT PyObject *p2pkv_py_read_ask(size_t address, int kind, PyObject *keys,
                                         int64_t deadline_ns) {
    p2pkv_read_link *link = (void *)address;
    struct request request;
    if (encode(link, kind, keys, &request))
        return NULL;
    PyThreadState *state = PyEval_SaveThread();
    int error = read_link_send(link, &request, deadline_ns, &state);
    PyEval_RestoreThread(state);
    return error < 0 ? NULL : PyLong_FromLong(error);
}

/* -- the reply */

/* How long to poll before sleeping: only as long as that pays, and now and then to see if it does. */
static int64_t spin_of(p2pkv_read_link *link) {
    link->calls++;
    return link->spin_pays || link->calls % SPIN_RETRY == 0 ? link->spin_ns : 0;
}

/* Has `need` bytes in the buffer, and whatever else came with them. */
static int receive_ahead(p2pkv_read_link *link, size_t need, int64_t deadline_ns,
                         PyThreadState **state) {
    int64_t spin_ns = link->end < need ? spin_of(link) : 0;
    while (link->end < need) {
        int error = p2pkv_let_receive(link->fd, deadline_ns, spin_ns, &link->limit_ns);
        if (spin_ns)
            link->spin_pays = error == 0;
        spin_ns = 0;
        if (error && error != EAGAIN && error != ETIMEDOUT)
            return error;
        ssize_t n = recv(link->fd, link->buffer + link->end, sizeof link->buffer - link->end,
                         error == ETIMEDOUT ? MSG_DONTWAIT : 0);
        if (n == 0)
            return P2PKV_CLOSED;
        if (n > 0)
            link->end += (uint32_t)n;
        else if (errno == EINTR && see_to_signals(state))
            return -1;
        else if (errno != EINTR && (errno != EAGAIN || error == ETIMEDOUT))
            return errno == EAGAIN ? ETIMEDOUT : errno;
    }
    return 0;
}

int read_link_ahead(p2pkv_read_link *link, int64_t deadline_ns, PyThreadState **state) {
    if (link->payload > sizeof link->buffer - link->start)
        return 0;
    return receive_ahead(link, link->start + (size_t)link->payload, deadline_ns, state);
}

/* From what was read ahead first, then from the socket. */
int read_link_into(p2pkv_read_link *link, const struct p2pkv_pieces *pieces, int64_t deadline_ns,
                   PyThreadState **state) {
    struct p2pkv_cursor at = {0, 0};
    uint64_t done = 0;
    p2pkv_advance(pieces, &at, 0);
    while (link->start < link->end && at.index < pieces->count) {
        const struct iovec *piece = &pieces->iov[at.index];
        size_t n = piece->iov_len - at.offset, have = link->end - link->start;
        n = n < have ? n : have;
        memcpy((char *)piece->iov_base + at.offset, link->buffer + link->start, n);
        link->start += (uint32_t)n;
        done += n;
        p2pkv_advance(pieces, &at, n);
    }
    p2pkv_transfer got = {done, done < pieces->bytes ? EINTR : 0};
    while (got.error == EINTR) {
        got = p2pkv_recv_rest(link->fd, pieces, got.bytes, deadline_ns, &link->limit_ns);
        if (got.error == EINTR && see_to_signals(state))
            return -1;
    }
    return got.error;
}

static int is_told(uint64_t of_key) {
    return of_key == 0 || of_key == READ_MISS_BYTE || of_key == READ_ASK_BYTE;
}

static int are_flags(const p2pkv_read_link *link, const uint8_t *table) {
    for (size_t i = 0; i < link->count; i++)
        if (!is_told(table[i]))
            return 0;
    return link->payload == 0;
}

static int is_match(const p2pkv_read_link *link, const uint8_t *table) {
    uint64_t there = get_le(table, 4), next = get_le(table + 4, 4);
    return there <= link->count && (there == link->count) == (next == 0) && is_told(next) &&
           link->payload == 0;
}

static int is_sound(const p2pkv_read_link *link, const uint8_t *table) {
    uint64_t total = 0;
    if (link->kind == READ_MATCH)
        return is_match(link, table);
    if (link->kind == READ_EXISTS)
        return are_flags(link, table);
    for (size_t i = 0; i < link->count; i++) {
        uint64_t size = get_le(table + 8 * i, 8);
        if (size == READ_ASK || size == READ_MISS)
            continue;
        if (size > link->payload_max - total)
            return 0;
        total += size;
    }
    return total == link->payload;
}

static int is_reply(const p2pkv_read_link *link, const uint8_t *head) {
    return get_le(head, 4) == link->count && head[4] == READ_VERSION && head[5] == link->kind &&
           get_le(head + 8, 4) == link->id;
}

int read_link_table(p2pkv_read_link *link, uint8_t **table, int64_t deadline_ns,
                    PyThreadState **state) {
    int error = receive_ahead(link, READ_REPLY, deadline_ns, state);
    if (error)
        return error;
    if (!is_reply(link, link->buffer))
        return EPROTO;
    link->payload = get_le(link->buffer + 16, 8);
    size_t size = read_table(link->kind, link->count);
    link->start = READ_REPLY;
    if (READ_REPLY + size <= sizeof link->buffer) {
        error = receive_ahead(link, READ_REPLY + size, deadline_ns, state);
        *table = link->buffer + READ_REPLY;
        link->start = (uint32_t)(READ_REPLY + size);
    } else {
        struct iovec iov = {*table = malloc(size), size};
        if (*table == NULL)
            return ENOMEM;
        struct p2pkv_pieces pieces = {.count = 1, .bytes = size, .iov = &iov};
        error = read_link_into(link, &pieces, deadline_ns, state);
    }
    return error ? error : is_sound(link, *table) ? 0 : EPROTO;
}

void read_link_free_table(const p2pkv_read_link *link, uint8_t *table) {
    if (table != link->buffer + READ_REPLY)
        free(table);
}

/* The sizes as a list; -1 for those that are to be asked for, -2 for what is not there. */
static PyObject *sizes_of(const p2pkv_read_link *link, const uint8_t *table) {
    PyObject *sizes = PyList_New((Py_ssize_t)link->count);
    for (size_t i = 0; sizes != NULL && i < link->count; i++) {
        PyObject *size = PyLong_FromLongLong((long long)get_le(table + 8 * i, 8));
        if (size == NULL || PyList_SetItem(sizes, (Py_ssize_t)i, size))
            Py_CLEAR(sizes);
    }
    return sizes;
}

static PyObject *of_table(const p2pkv_read_link *link, const uint8_t *table) {
    if (link->kind == READ_GET)
        return sizes_of(link, table);
    if (link->kind == READ_EXISTS)
        return PyBytes_FromStringAndSize((const char *)table, (Py_ssize_t)link->count);
    return Py_BuildValue("II", (unsigned)get_le(table, 4), (unsigned)get_le(table + 4, 4));
}

/* What a table that was received says, or NULL with an error or an exception. */
static PyObject *take_table(const p2pkv_read_link *link, uint8_t *table, int error) {
    PyObject *told = error == 0 ? of_table(link, table) : NULL;
    read_link_free_table(link, table);
    return told;
}

/* (error, told, values), None for what is not there; NULL if an exception is set. Takes both. */
static PyObject *finished(int error, PyObject *told, PyObject *values) {
    if (error < 0 || (error == 0 && told == NULL)) {
        Py_XDECREF(told);
        Py_XDECREF(values);
        return NULL;
    }
    PyObject *result = Py_BuildValue("iOO", error, told ? told : Py_None, values ? values : Py_None);
    Py_XDECREF(told);
    Py_XDECREF(values);
    return result;
}

/* (error, what the table says, None); of a GET the payload is still to be taken. */
P2PKV_EXPORT PyObject *p2pkv_py_read_table_of(size_t address, int64_t deadline_ns) {
    p2pkv_read_link *link = (void *)address;
    uint8_t *table = NULL;
    PyThreadState *state = PyEval_SaveThread();
    int error = read_link_table(link, &table, deadline_ns, &state);
    PyEval_RestoreThread(state);
    PyObject *told = take_table(link, table, error);
    return finished(error, told, NULL);
}

P2PKV_EXPORT PyObject *p2pkv_py_read_into(size_t address, size_t pieces, int64_t deadline_ns) {
    PyThreadState *state = PyEval_SaveThread();
    int error = read_link_into((void *)address, (void *)pieces, deadline_ns, &state);
    PyEval_RestoreThread(state);
    return error < 0 ? NULL : PyLong_FromLong(error);
}

/* A bytes object for each value, None for those that do not come, and where they are filled. */
static PyObject *room_for(PyObject *sizes, struct p2pkv_pieces *pieces, struct iovec *iov) {
    Py_ssize_t count = PyList_Size(sizes);
    PyObject *values = PyList_New(count);
    for (Py_ssize_t i = 0; values != NULL && i < count; i++) {
        long long size = PyLong_AsLongLong(PyList_GetItem(sizes, i));
        PyObject *value = Py_None;
        if (size < 0)
            Py_INCREF(value);
        else if ((value = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size)) != NULL) {
            iov[pieces->count++] = (struct iovec){PyBytes_AsString(value), (size_t)size};
            pieces->bytes += (uint64_t)size;
        }
        if (value == NULL || PyList_SetItem(values, i, value))
            Py_CLEAR(values);
    }
    return values;
}

/* (error, values) for the sizes that `read_table_of` gave. */
P2PKV_EXPORT PyObject *p2pkv_py_read_values(size_t address, PyObject *sizes, int64_t deadline_ns) {
    p2pkv_read_link *link = (void *)address;
    struct iovec few[64];
    Py_ssize_t count = PyList_Size(sizes);
    if (count < 0)
        return NULL;
    struct iovec *iov = count <= 64 ? few : malloc((size_t)count * sizeof *iov);
    if (iov == NULL)
        return PyErr_NoMemory();
    struct p2pkv_pieces pieces = {.count = 0, .bytes = 0, .iov = iov};
    PyObject *values = room_for(sizes, &pieces, iov), *result = NULL;
    if (values != NULL) {
        PyThreadState *state = PyEval_SaveThread();
        int error = read_link_into(link, &pieces, deadline_ns, &state);
        PyEval_RestoreThread(state);
        if (error >= 0)
            result = Py_BuildValue("iO", error, values);
        Py_DECREF(values);
    }
    if (iov != few)
        free(iov);
    return result;
}

/* All at once: (error, what `read_table_of` and `read_values` give; of other kinds than GET no
 * values). */
P2PKV_EXPORT PyObject *p2pkv_py_read_all(size_t address, int kind, PyObject *keys,
                                         int64_t deadline_ns) {
    p2pkv_read_link *link = (void *)address;
    struct request request;
    uint8_t *table = NULL;
    if (encode(link, kind, keys, &request))
        return NULL;
    PyThreadState *state = PyEval_SaveThread();
    int error = read_link_send(link, &request, deadline_ns, &state);
    if (error == 0)
        error = read_link_table(link, &table, deadline_ns, &state);
    PyEval_RestoreThread(state);
    PyObject *told = take_table(link, table, error), *values, *result;
    if (told == NULL || kind != READ_GET)
        return finished(error, told, NULL);
    result = p2pkv_py_read_values(address, told, deadline_ns);
    if (result == NULL || !PyArg_ParseTuple(result, "iO", &error, &values)) {
        Py_XDECREF(result);
        Py_DECREF(told);
        return NULL;
    }
    Py_INCREF(values);
    Py_DECREF(result);
    return finished(error, told, values);
}
