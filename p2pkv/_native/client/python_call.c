/* Direct calls (call.h) for Python: arguments in, results out. */
#include "python_abi.h"

#include <stdatomic.h>
#include <unistd.h>

#include "buffer.h"
#include "call.h"
#include "gil.h"

enum { ROUTES, KIND, KEYS, BUFFERS, OPTIONS, REQUEST, WAIT_NS, ARGUMENTS };

/* What Python has of each item. */
struct held {
    Py_buffer buffer;
    PyObject *value; /* the bytes that are made for it */
};

/* -- arguments. What is wrong with them is not told here. */

static int take_key(PyObject *key, struct item *item, const p2pkv_client_routes *routes) {
    Py_ssize_t length = 0;
    if (key != NULL && PyUnicode_Check(key))
        item->key = PyUnicode_AsUTF8AndSize(key, &length);
    else if (key != NULL && PyBytes_Check(key))
        item->key = PyBytes_AsString(key), length = PyBytes_Size(key);
    item->key_bytes = (size_t)length;
    return item->key != NULL && length > 0 && item->key_bytes <= routes->key_bytes_max;
}

static int take_buffer(PyObject *object, Py_buffer *buffer, const struct call *call) {
    if (object == NULL)
        return 0;
    int put = call->kind == CALL_PUT;
    Py_INCREF(object); /* its buffer may be made by code that changes the list */
    int failed =
        PyObject_GetBuffer(object, buffer, PyBUF_ND | PyBUF_FORMAT | (put ? 0 : PyBUF_WRITABLE));
    Py_DECREF(object);
    return !failed && p2pkv_are_numbers(buffer) &&
           (!put || (uint64_t)buffer->len <= call->routes->value_bytes_max);
}

/* The keys last: no code of Python's runs until they are copied into the requests. */
static int take_items(struct call *call, struct held *held, PyObject *keys, PyObject *buffers) {
    for (size_t i = 0; i < call->count; i++) {
        Py_buffer *buffer = &held[i].buffer;
        if (buffers == Py_None)
            call->items[i].value.iov_len = call->routes->message_bytes_max;
        else if (take_buffer(PyList_GetItem(buffers, (Py_ssize_t)i), buffer, call))
            call->items[i].value = (struct iovec){buffer->buf, (size_t)buffer->len};
        else
            return 0;
    }
    for (size_t i = 0; i < call->count; i++)
        if (!take_key(PyList_GetItem(keys, (Py_ssize_t)i), &call->items[i], call->routes))
            return 0;
    return 1;
}

/* -- the call */

static enum stage stage_of(const struct item *item) {
    return item->subrequest ? item->subrequest->stage : UNSENT;
}

static int make_values(struct call *call, struct held *held) {
    for (size_t i = 0; i < call->count; i++) {
        struct item *item = &call->items[i];
        if (stage_of(item) != RECEIVING || !item->found)
            continue;
        held[i].value = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)item->told);
        if (held[i].value == NULL)
            return 0;
        item->value.iov_base = PyBytes_AsString(held[i].value);
    }
    return 1;
}

/* How long a MiB took, of the last answers that were large. */
static _Atomic int64_t ns_per_mib = 200000;

static void receive_rest(void *argument) {
    struct call *call = argument;
    call_receive(call, call->pieces);
    ns_per_mib = p2pkv_ns_per_mib(ns_per_mib, call->sent, call->began);
}

static void receive_and_take_gil(struct call *call, PyThreadState *state) {
    size_t end = p2pkv_end_of(call->iov, call->pieces, ns_per_mib);
    if (end < call->pieces) {
        call_receive(call, end);
        p2pkv_take_gil_beside(receive_rest, call, state);
    } else {
        receive_rest(call);
        p2pkv_take_gil(state);
    }
}

/* Gives the GIL away once; twice where long values become objects. False: an exception is set. */
static int run(struct call *call, struct held *held, int has_buffers) {
    PyThreadState *state = PyEval_SaveThread();
    call_ask(call);
    if (has_buffers && call_place(call)) {
        receive_and_take_gil(call, state);
        return 1;
    }
    PyEval_RestoreThread(state);
    if (!make_values(call, held))
        return 0;
    if (call_place(call))
        receive_and_take_gil(call, PyEval_SaveThread());
    return 1;
}

/* -- results */

static PyObject *result_of(const struct call *call, const struct item *item, PyObject *value) {
    if (stage_of(item) != ANSWERED || (call->kind == CALL_GET && !item->found))
        Py_RETURN_NONE;
    if (call->kind == CALL_EXISTS || call->kind == CALL_MATCH)
        return PyBool_FromLong(item->found);
    return value ? Py_NewRef(value) : PyLong_FromUnsignedLongLong(item->told);
}

/* The list with one more; NULL if either is. Takes both. */
static PyObject *with(PyObject *list, PyObject *more) {
    if (list != NULL && (more == NULL || PyList_Append(list, more)))
        Py_CLEAR(list);
    Py_XDECREF(more);
    return list;
}

/* A copy of the bytes of its message from `start` to `end`. */
static PyObject *part_of(const struct subrequest *subrequest, uint64_t start, uint64_t end) {
    PyObject *part = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(end - start));
    struct p2pkv_cursor at = {0, 0};
    p2pkv_advance(&subrequest->message, &at, start);
    for (uint64_t done = 0, n; part != NULL && start + done < end; done += n) {
        struct iovec piece = subrequest->iov[at.index];
        n = least(piece.iov_len - at.offset, end - start - done);
        memcpy(PyBytes_AsString(part) + done, (char *)piece.iov_base + at.offset, n);
        p2pkv_advance(&subrequest->message, &at, n);
    }
    return part;
}

/* (member, numbers of its keys, what is unsent of the request, what has come of the answer) */
static PyObject *under_way(const struct call *call, const struct subrequest *subrequest) {
    int sending = subrequest->stage == SENDING;
    PyObject *items = PyList_New(0);
    for (size_t i = 0; i < subrequest->count; i++)
        items = with(items, PyLong_FromSsize_t(subrequest->items[i] - call->items));
    return Py_BuildValue(
        "iNNN", subrequest->member, items,
        part_of(subrequest, subrequest->moved, sending ? subrequest->message.bytes : subrequest->moved),
        part_of(subrequest, 0, sending ? 0 : subrequest->moved));
}

static PyObject *unfinished(const struct call *call, PyObject *results) {
    PyObject *unsent = PyList_New(0), *requests = PyList_New(0);
    for (size_t i = 0; i < call->count; i++)
        if (stage_of(&call->items[i]) == UNSENT)
            unsent = with(unsent, PyLong_FromSize_t(i));
    for (const struct subrequest *subrequest = call->subrequest; subrequest < call->subrequest + call->subrequests; subrequest++)
        if (subrequest->stage != UNSENT && subrequest->stage != ANSWERED)
            requests = with(requests, under_way(call, subrequest));
    return Py_BuildValue("NNNL", results, unsent, requests, (long long)call->began);
}

static PyObject *outcome(const struct call *call, const struct held *held) {
    PyObject *results = PyList_New((Py_ssize_t)call->count);
    int whole = 1;
    for (size_t i = 0; i < call->count && results != NULL; i++) {
        PyObject *result = result_of(call, &call->items[i], held[i].value);
        whole &= stage_of(&call->items[i]) == ANSWERED;
        if (result == NULL || PyList_SetItem(results, (Py_ssize_t)i, result))
            Py_CLEAR(results);
    }
    return whole || results == NULL ? results : unfinished(call, results);
}

static PyObject *carry_out(struct call *call, PyObject *keys, PyObject *buffers) {
    size_t subrequests = least(call->count, call->routes->members);
    struct held *held = PyMem_Calloc(1, call->count * (sizeof *held + sizeof *call->items) +
                                            subrequests * sizeof *call->subrequest);
    if (held == NULL)
        return PyErr_NoMemory();
    call->items = (void *)(held + call->count);
    call->subrequest = (void *)(call->items + call->count);
    PyObject *result = NULL;
    if (!take_items(call, held, keys, buffers) || !call_route(call)) {
        PyErr_Clear();
        result = Py_NewRef(Py_None);
    } else if (run(call, held, buffers != Py_None)) {
        result = outcome(call, held);
    }
    for (size_t i = 0; i < call->count; i++) {
        PyBuffer_Release(&held[i].buffer); /* does nothing for one that was not taken */
        Py_XDECREF(held[i].value);
    }
    free(call->iov);
    PyMem_Free(held);
    return result;
}

/* The list of results; or (results, numbers of the keys that nobody was asked for, requests
 * `under_way`, when it began); or None: nothing was done. */
P2PKV_EXPORT PyObject *p2pkv_client_call(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != ARGUMENTS)
        return PyErr_Format(PyExc_TypeError, "%zd arguments, not %d", count, ARGUMENTS);
    struct call call = {
        .routes = PyLong_AsVoidPtr(args[ROUTES]),
        .kind = (int)PyLong_AsLong(args[KIND]),
        .count = (size_t)PyList_Size(args[KEYS]),
        .request = PyLong_AsUnsignedLongLong(args[REQUEST]),
        .options = {PyBytes_AsString(args[OPTIONS]), (size_t)PyBytes_Size(args[OPTIONS])},
        .began = p2pkv_now_ns(),
    };
    call.until = call.began + PyLong_AsLongLong(args[WAIT_NS]);
    if (PyErr_Occurred())
        return NULL;
    if (getpid() != call.routes->process || (call.kind == CALL_PUT && args[BUFFERS] == Py_None))
        Py_RETURN_NONE;
    return carry_out(&call, args[KEYS], args[BUFFERS]);
}

/* (bytes of this size, a view by which they are to be filled). The view does not keep them. */
P2PKV_EXPORT PyObject *p2pkv_blank_bytes(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t size = count == 1 ? PyLong_AsSsize_t(args[0]) : -1;
    PyObject *blank = PyBytes_FromStringAndSize(NULL, size);
    if (blank == NULL)
        return NULL;
    return Py_BuildValue("NN", blank,
                         PyMemoryView_FromMemory(PyBytes_AsString(blank), size, PyBUF_WRITE));
}
