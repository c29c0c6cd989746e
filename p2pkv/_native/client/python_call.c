/* Python bindings for direct calls (call.h). This file converts their arguments and results. */
#include "python_abi.h"

#include <pthread.h>
#include <stdatomic.h>
#include <unistd.h>

#include "call.h"
#include "gil.h"
#include "python_arguments.h"

enum { ROUTES, KIND, KEYS, BUFFERS, RANGES, POOLS, OPTIONS, REQUEST, WAIT_NS, ARGUMENTS };

/* calls/drivers/fast_path.py adds this bit to a put's message kind if each value may be a list of
 * buffers. */
enum { IN_PARTS = 1 << 8 };
/* With this bit, a put's values are on a GPU. Its buffers are a pair: the size of each value, and a
 * function that writes them (`fill_from_gpu`). */
enum { FROM_GPU = 1 << 9 };

struct gpu_values {
    PyObject *write;
    PyThreadState *state;
};

/* This is the object that a get creates for one value if the caller gave no buffer, together
 * with its memory. */
struct made {
    PyObject *value;
    struct iovec piece;
};

/* The process id is cached, since each call checks it and getpid() is a system call. */
static pid_t process;

static void note_process(void) {
    process = getpid();
}

__attribute__((constructor)) static void follow_forks(void) {
    note_process();
    pthread_atfork(NULL, NULL, note_process);
}

/* -- arguments. These functions return false for an invalid one, and Python reports the error. */

static int take_key(PyObject *key, struct item *item, const p2pkv_client_routes *routes) {
    Py_ssize_t length = 0;
    if (key != NULL && PyUnicode_Check(key))
        item->key = PyUnicode_AsUTF8AndSize(key, &length);
    else if (key != NULL && PyBytes_Check(key))
        item->key = PyBytes_AsString(key), length = PyBytes_Size(key);
    item->key_bytes = (size_t)length;
    return item->key != NULL && length > 0 && item->key_bytes <= routes->key_bytes_max;
}

static int take_buffers(struct call *call, struct p2pkv_memory *memory, PyObject *buffers) {
    for (size_t i = 0; i < call->count; i++) {
        size_t first = memory->count;
        int64_t bytes = p2pkv_memory_take(memory, PyList_GetItem(buffers, (Py_ssize_t)i));
        if (bytes < 0 ||
            (call->kind == P2PKV_KIND_PUT && (uint64_t)bytes > call->routes->value_bytes_max))
            return 0;
        call->items[i].value = (struct p2pkv_pieces){memory->count - first, (uint64_t)bytes};
    }
    for (size_t i = 0, first = 0; first < memory->count; first += call->items[i++].value.count)
        /* These pointers are set last, because the loop above may have reallocated the array. */
        call->items[i].value.iov = memory->iov + first;
    return 1;
}

static int take_gpu_values(struct call *call, PyObject *pair) {
    struct gpu_values *values = call->fill_context;
    if ((values->write = PyTuple_GetItem(pair, 1)) == NULL)
        return 0;
    uint64_t size = PyLong_AsUnsignedLongLong(PyTuple_GetItem(pair, 0));
    for (size_t i = 0; i < call->count; i++)
        call->items[i].value.bytes = size;
    return size <= call->routes->value_bytes_max;
}

/* Converts the call's buffers, ranges and keys. Keys come last because they are borrowed pointers:
 * converting the other arguments can run Python code, which could free a key before it is copied
 * into a request. */
static int take_items(struct call *call, struct made *made, struct p2pkv_memory *memory,
                      PyObject *const *args) {
    int allocates = p2pkv_is_allocator(args[BUFFERS]);
    if (call->fill ? !take_gpu_values(call, args[BUFFERS])
                   : !allocates && !take_buffers(call, memory, args[BUFFERS]))
        return 0;
    for (size_t i = 0; allocates && i < call->count; i++)
        call->items[i].value =
            (struct p2pkv_pieces){1, call->routes->message_bytes_max, NULL, &made[i].piece};
    for (size_t i = 0; call->has_ranges && i < call->count; i++)
        if (!p2pkv_take_range(args[RANGES], i, &call->items[i].range))
            return 0;
    for (size_t i = 0; i < call->count; i++)
        if (!take_key(PyList_GetItem(args[KEYS], (Py_ssize_t)i), &call->items[i], call->routes))
            return 0;
    return 1;
}

/* -- the call */

static enum stage stage_of(const struct item *item) {
    return item->settled ? ANSWERED : item->subrequest ? item->subrequest->stage : UNSENT;
}

/* Takes the GIL, and calls `write(member, allocations)`. The bytes `allocations` have two int64 for
 * each value: its position in the call, and its offset in the node's arena. */
static int fill_from_gpu(struct call *call, const struct subrequest *sub) {
    struct gpu_values *values = call->fill_context;
    PyEval_RestoreThread(values->state);
    PyObject *member = PyLong_FromSsize_t(sub->member), *result = NULL;
    PyObject *allocations = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)sub->count * 16);
    if (member != NULL && allocations != NULL) {
        char *at = PyBytes_AsString(allocations);
        for (size_t i = 0; i < sub->count; i++) {
            int64_t pair[] = {sub->items[i] - call->items, (int64_t)sub->items[i]->offset};
            at = mempcpy(at, pair, sizeof pair);
        }
        result = PyObject_CallFunctionObjArgs(values->write, member, allocations, NULL);
    }
    int is_written = result != NULL;
    Py_XDECREF(result);
    Py_XDECREF(allocations);
    Py_XDECREF(member);
    PyEval_SaveThread();
    return is_written;
}

static int make_values(struct call *call, struct made *made, struct p2pkv_memory *memory,
                       PyObject *allocator) {
    for (size_t i = 0; i < call->count; i++) {
        struct item *item = &call->items[i];
        if (stage_of(item) != RECEIVING || !item->found)
            continue;
        made[i].value = p2pkv_memory_allocate(memory, allocator, item->reported, &made[i].piece);
        if (made[i].value == NULL)
            return 0;
    }
    return 1;
}

/* Receiving the values of the last large get took this long for each MiB. */
static _Atomic int64_t ns_per_mib = 200000;

static void receive_rest(void *argument) {
    struct call *call = argument;
    call_receive(call, call->pieces);
    ns_per_mib = p2pkv_ns_per_mib(ns_per_mib, call->sent, call->began);
}

static void receive_and_take_gil(struct call *call, PyThreadState *state) {
    size_t end = p2pkv_end_of(call->iov, call->pieces, ns_per_mib);
    if (call->uses_rdma) {
        call_receive(call, call->pieces);
        call_pull(call);
        p2pkv_take_gil(state);
    } else if (end < call->pieces) {
        call_receive(call, end);
        p2pkv_take_gil_beside(receive_rest, call, state);
    } else {
        receive_rest(call);
        p2pkv_take_gil(state);
    }
}

/* Runs the call with the GIL released. If the caller gave no buffers, the GIL is reacquired once
 * the values' sizes are known, to allocate the result objects. Returns false with an exception set
 * if that allocation fails, or if values could not be copied from a GPU. */
static int run(struct call *call, struct made *made, struct p2pkv_memory *memory,
               PyObject *buffers) {
    int has_buffers = !p2pkv_is_allocator(buffers);
    PyThreadState *state = PyEval_SaveThread();
    int pulls = call->uses_rdma && call->kind == P2PKV_KIND_GET;
    if (call->fill)
        ((struct gpu_values *)call->fill_context)->state = state;
    call_ask(call);
    if (call->fill_failed) {
        PyEval_RestoreThread(state);
        return 0;
    }
    if (has_buffers && (call_place(call) || pulls)) {
        receive_and_take_gil(call, state);
        return 1;
    }
    PyEval_RestoreThread(state);
    if (!has_buffers && !make_values(call, made, memory, buffers))
        return 0;
    if (call_place(call) || pulls)
        receive_and_take_gil(call, PyEval_SaveThread());
    return 1;
}

/* -- results */

static PyObject *result_of(const struct call *call, const struct item *item, PyObject *value) {
    int misses_as_none = call->kind == P2PKV_KIND_GET || call->kind == P2PKV_KIND_TTL;
    if (stage_of(item) != ANSWERED || (misses_as_none && !item->found))
        Py_RETURN_NONE;
    if (call->kind == P2PKV_KIND_TTL)
        return PyFloat_FromDouble(item->reported ? (double)item->reported / 1000 : __builtin_inf());
    if (call->kind != P2PKV_KIND_GET && call->kind != P2PKV_KIND_PUT)
        return PyBool_FromLong(item->found);
    return value ? Py_NewRef(value) : PyLong_FromUnsignedLongLong(item->reported);
}

/* Appends to the list and returns it, or NULL if either argument is NULL. Steals both
 * references. */
static PyObject *with(PyObject *list, PyObject *more) {
    if (list != NULL && (more == NULL || PyList_Append(list, more)))
        Py_CLEAR(list);
    Py_XDECREF(more);
    return list;
}

/* Returns a copy of the bytes of one node's request or response from `start` to `end`. */
static PyObject *part_of(const struct subrequest *sub, uint64_t start, uint64_t end) {
    PyObject *part = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(end - start));
    struct p2pkv_cursor at = {0, 0};
    p2pkv_advance(&sub->message, &at, start);
    for (uint64_t done = 0, n; part != NULL && start + done < end; done += n) {
        struct iovec piece = sub->iov[at.index];
        n = least(piece.iov_len - at.offset, end - start - done);
        memcpy(PyBytes_AsString(part) + done, (char *)piece.iov_base + at.offset, n);
        p2pkv_advance(&sub->message, &at, n);
    }
    return part;
}

/* Describes an unfinished request for Python to continue, as (member, positions of its keys, unsent
 * bytes of the request, bytes of the response). */
static PyObject *in_flight(const struct call *call, const struct subrequest *sub) {
    int sending = sub->stage == SENDING;
    PyObject *items = PyList_New(0);
    for (size_t i = 0; i < sub->count; i++)
        items = with(items, PyLong_FromSsize_t(sub->items[i] - call->items));
    return Py_BuildValue(
        "iNNN", sub->member, items,
        part_of(sub, sub->moved, sending ? sub->message.bytes : sub->moved),
        part_of(sub, 0, sending ? 0 : sub->moved));
}

static PyObject *unfinished(const struct call *call, PyObject *results) {
    PyObject *unsent = PyList_New(0), *requests = PyList_New(0);
    for (size_t i = 0; i < call->count; i++)
        if (stage_of(&call->items[i]) == UNSENT)
            unsent = with(unsent, PyLong_FromSize_t(i));
    FOR_EACH_SUBREQUEST(sub, call)
        if (sub->stage != UNSENT && sub->stage != ANSWERED)
            requests = with(requests, in_flight(call, sub));
    return Py_BuildValue("NNNL", results, unsent, requests, (long long)call->began);
}

static PyObject *outcome(const struct call *call, const struct made *made) {
    PyObject *results = PyList_New((Py_ssize_t)call->count);
    int whole = 1;
    for (size_t i = 0; i < call->count && results != NULL; i++) {
        PyObject *result = result_of(call, &call->items[i], made[i].value);
        whole &= stage_of(&call->items[i]) == ANSWERED;
        if (result == NULL || PyList_SetItem(results, (Py_ssize_t)i, result))
            Py_CLEAR(results);
    }
    FOR_EACH_SUBREQUEST(sub, call)
        whole &= sub->stage == ANSWERED || sub->stage == UNSENT;
    return whole || results == NULL ? results : unfinished(call, results);
}

static PyObject *carry_out(struct call *call, struct p2pkv_memory *memory, PyObject *const *args) {
    size_t subrequests = least(call->count, call->routes->members);
    struct made *made = PyMem_Calloc(1, call->count * (sizeof *made + sizeof *call->items) +
                                            subrequests * sizeof *call->subrequests);
    if (made == NULL)
        return PyErr_NoMemory();
    call->items = (void *)(made + call->count);
    call->subrequests = (void *)(call->items + call->count);
    PyObject *result = NULL;
    if (!take_items(call, made, memory, args) || !call_route(call)) {
        PyErr_Clear();
        result = Py_NewRef(Py_None);
    } else if (run(call, made, memory, args[BUFFERS])) {
        result = outcome(call, made);
    }
    for (size_t i = 0; i < call->count; i++)
        Py_XDECREF(made[i].value);
    p2pkv_memory_release(memory);
    free(call->iov);
    PyMem_Free(made);
    return result;
}

/* Runs a direct call. Returns the list of results if the call finished, or None if nothing was sent
 * and Python must run the whole call. Otherwise returns what Python needs to continue: (partial
 * results, positions of the keys still to send, in-flight requests as described at `in_flight`,
 * start time). */
P2PKV_EXPORT PyObject *p2pkv_client_call(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != ARGUMENTS)
        return PyErr_Format(PyExc_TypeError, "%zd arguments, not %d", count, ARGUMENTS);
    int kind = (int)PyLong_AsLong(args[KIND]);
    struct gpu_values gpu_values;
    struct call call = {
        .routes = PyLong_AsVoidPtr(args[ROUTES]),
        .kind = kind & ~(IN_PARTS | FROM_GPU),
        .fill = kind & FROM_GPU ? fill_from_gpu : NULL,
        .fill_context = &gpu_values,
        .has_ranges = args[RANGES] != Py_None,
        .count = (size_t)PyList_Size(args[KEYS]),
        .request = PyLong_AsUnsignedLongLong(args[REQUEST]),
        .options = {PyBytes_AsString(args[OPTIONS]), (size_t)PyBytes_Size(args[OPTIONS])},
        .began = p2pkv_now_ns(),
    };
    int64_t wait_ns = PyLong_AsLongLong(args[WAIT_NS]);
    struct p2pkv_memory memory = {.writable = call.kind != P2PKV_KIND_PUT,
                                  .takes_parts = kind != P2PKV_KIND_PUT};
    if (PyErr_Occurred() || p2pkv_memory_use_pools(&memory, args[POOLS]))
        return NULL;
    call.until = call.began + call_wait_ns(&call, wait_ns);
    call.deadline = call.began + wait_ns * call.routes->time_parts;
    if (call.has_ranges && (call.kind != P2PKV_KIND_GET || call_has_options(&call)))
        Py_RETURN_NONE;
    if (process != call.routes->process ||
        (call.kind == P2PKV_KIND_PUT && p2pkv_is_allocator(args[BUFFERS])))
        Py_RETURN_NONE;
    return carry_out(&call, &memory, args);
}
