/* Python bindings of the server, for core.py and data_connections.py. This file only converts
 * arguments and results.
 *
 * The arguments include buffers, so they are converted manually. Addresses are passed as integers,
 * and structured results are returned as MessagePack. The GIL is released only for socket I/O and
 * while waiting for the disk. */

#include "native.h"
#include "python_abi.h"
#include "server.h"

#define BINDING(name)                                                             \
    P2PKV_EXPORT PyObject *p2pkv_py_##name(PyObject *self, PyObject *const *args, \
                                           Py_ssize_t count)

static uint64_t number(PyObject *object) {
    return PyLong_AsUnsignedLongLong(object);
}

static void *address(PyObject *object) {
    void *found = PyLong_AsVoidPtr(object);
    if (found == NULL && !PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "the node is closed");
    return found;
}

static struct iovec bytes(PyObject *object) {
    return (struct iovec){PyBytes_AsString(object), (size_t)PyBytes_Size(object)};
}

/* Returns an array with the address and length of each buffer in a Python list. The caller keeps
 * the buffers in place, and frees the array. Returns NULL if an exception is set, even an earlier
 * one. */
static struct iovec *pieces(PyObject *list, int flags, size_t *count) {
    *count = (size_t)PyList_Size(list);
    if (PyErr_Occurred())
        return NULL;
    struct iovec *all = malloc((*count + 1) * sizeof *all);
    if (all == NULL)
        return (void *)PyErr_NoMemory();
    for (size_t i = 0; i < *count; i++) {
        Py_buffer buffer;
        if (PyObject_GetBuffer(PyList_GetItem(list, (Py_ssize_t)i), &buffer, flags) < 0) {
            free(all);
            return NULL;
        }
        all[i] = (struct iovec){buffer.buf, (size_t)buffer.len};
        PyBuffer_Release(&buffer);
    }
    return all;
}

static PyObject *packed(struct p2pkv_packer *out) {
    PyObject *result = NULL;
    if (out->failed)
        PyErr_NoMemory();
    else if (!PyErr_Occurred())
        result = PyBytes_FromStringAndSize((char *)out->bytes, (Py_ssize_t)out->length);
    free(out->bytes);
    return result;
}

/* -- requests that Python passes in. Each function takes (service, kind, body, statuses of rejected
 * keys, now) first, and returns empty bytes for a malformed request. */

static bool take_request(PyObject *const *args, struct p2pkv_request *request) {
    const struct p2pkv_service *service = address(args[0]);
    uint8_t kind = (uint8_t)number(args[1]);
    struct iovec body = bytes(args[2]), refused = bytes(args[3]);
    if (PyErr_Occurred() || !p2pkv_parse(service, kind, body.iov_base, body.iov_len, request))
        return false;
    p2pkv_refuse_keys(request, refused.iov_base, refused.iov_len);
    return true;
}

static void add_copied(struct p2pkv_packer *out, struct p2pkv_store *store,
                       const struct p2pkv_request *get) {
    p2pkv_add_bytes_length(out, get->bytes);
    P2PKV_EACH(item, get) {
        if (item->ref && !item->located)
            p2pkv_add_packed(out, p2pkv_arena(store) + item->offset + item->start, item->size);
    }
}

static void add_held(struct p2pkv_packer *out, struct p2pkv_store *store,
                     const struct p2pkv_request *get) {
    p2pkv_add_array(out, get->count);
    P2PKV_EACH(item, get) {
        p2pkv_acquire(store, item->ref);
        p2pkv_add_object(out, store, item->ref);
    }
}

/* A read gives Python a copy of its values if they have at most this many bytes together, since
 * that is faster than handling a reference to each. */
enum { COPIED_MAX = 32 << 10 };

/* Serves a read for Python. The last argument says whether the client reads by RDMA. Returns the
 * response's body, its kind, and either the values' bytes or, for each key, a referenced object or
 * None. */
BINDING(read) {
    struct p2pkv_service *service = address(args[0]);
    struct p2pkv_request request = {0};
    struct p2pkv_packer out = {0};
    uint64_t now = number(args[4]);
    bool attached = number(args[5]);
    if (take_request(args, &request)) {
        request.attached = attached;
        p2pkv_lock(service->store);
        p2pkv_look_up(service, &request, now);
        p2pkv_add_array(&out, 3);
        p2pkv_add_uint(&out, p2pkv_answer_read(service, &request, &out, now));
        bool copied = request.bytes <= COPIED_MAX;
        (copied ? add_copied : add_held)(&out, service->store, &request);
        p2pkv_unlock(service->store);
    }
    free(request.items);
    return packed(&out);
}

static void copy_values(uint8_t *arena, const struct p2pkv_request *put, struct iovec *frames,
                        size_t count) {
    struct iovec *frame = frames;
    P2PKV_EACH(item, put) {
        for (uint64_t done = 0; done < item->size && frame < frames + count;) {
            size_t n = frame->iov_len < item->size - done ? frame->iov_len : item->size - done;
            if (item->ref)
                memcpy(arena + item->offset + done, frame->iov_base, n);
            *frame = (struct iovec){(uint8_t *)frame->iov_base + n, frame->iov_len - n};
            done += n, frame += frame->iov_len == 0;
        }
    }
}

/* Copies a put's values from a list of Python buffers into the store, without committing them.
 * Returns for each key the new object, or else a status. */
BINDING(stage) {
    struct p2pkv_service *service = address(args[0]);
    struct p2pkv_request put = {0};
    struct p2pkv_packer out = {0};
    uint64_t now = number(args[4]);
    size_t frame_count;
    struct iovec *frames = pieces(args[5], PyBUF_SIMPLE, &frame_count);
    if (frames != NULL && take_request(args, &put)) {
        p2pkv_lock(service->store);
        p2pkv_allocate_values(service->store, &put, NULL, false, now);
        p2pkv_unlock(service->store);
        copy_values(p2pkv_arena(service->store), &put, frames, frame_count);
        p2pkv_verify_values(service, &put, &(struct p2pkv_hasher){0}, UINT64_MAX);
        p2pkv_lock(service->store);
        p2pkv_seal_values(service->store, &put, &out);
        p2pkv_unlock(service->store);
    }
    free(frames), free(put.items);
    return packed(&out);
}

/* Returns for each key of a put an object that the client is to fill, or else a status. */
BINDING(allocate) {
    struct p2pkv_service *service = address(args[0]);
    struct p2pkv_request put = {0};
    struct p2pkv_packer out = {0};
    uint64_t now = number(args[4]);
    if (take_request(args, &put)) {
        p2pkv_lock(service->store);
        p2pkv_allocate_values(service->store, &put, NULL, false, now);
        p2pkv_hand_over_values(service->store, &put, &out);
        p2pkv_unlock(service->store);
    }
    free(put.items);
    return packed(&out);
}

/* Runs `p2pkv_prepare_room` for a put's first value. The last arguments are the progress that the
 * previous call returned, or empty bytes, and whether the put comes from a primary. Returns empty
 * bytes when no work is left. */
BINDING(prepare_room) {
    struct p2pkv_service *service = address(args[0]);
    struct p2pkv_request request = {0};
    struct p2pkv_packer out = {0};
    struct p2pkv_reclaim state = {0};
    uint64_t now = number(args[4]), replicated = number(args[6]);
    struct iovec progress = bytes(args[5]);
    if (take_request(args, &request) && request.count > 0) {
        if (progress.iov_len == sizeof state)
            memcpy(&state, progress.iov_base, sizeof state);
        struct p2pkv_put put = {request.items->key, request.items->size, request.options};
        put.options.flags |= replicated ? P2PKV_DECIDED : 0;
        p2pkv_lock(service->store);
        bool more = p2pkv_prepare_room(service->store, &put, &state, service->turn_bytes, now);
        p2pkv_unlock(service->store);
        p2pkv_add_bytes(&out, &state, more ? sizeof state : 0);
    }
    free(request.items);
    return packed(&out);
}

/* -- the server. These functions take the arguments that server.h describes. */

/* Starts the server. The last argument is the Python object that owns what the threads use. It is
 * kept alive until `server_stop`, even if Python exits. */
BINDING(server_start) {
    struct p2pkv_service *service = address(args[0]);
    uint64_t threads = number(args[1]), most = number(args[2]), stall_ns = number(args[3]);
    if (PyErr_Occurred())
        return NULL;
    struct p2pkv_server *server = p2pkv_server_start(service, threads, most, stall_ns);
    if (server == NULL)
        return PyErr_SetFromErrno(PyExc_OSError);
    Py_INCREF(args[4]);
    return Py_BuildValue("Ni", PyLong_FromVoidPtr(server), p2pkv_server_fd(server));
}

#define METHOD(name)                                                    \
    static PyObject *name(struct p2pkv_server *, PyObject *const *);    \
    BINDING(name) {                                                     \
        return address(args[0]) ? name(address(args[0]), args) : NULL;  \
    }                                                                   \
    static PyObject *name(struct p2pkv_server *server, PyObject *const *args)

METHOD(server_stop) {
    p2pkv_server_stop(server);
    Py_DECREF(args[1]);
    Py_RETURN_NONE;
}

METHOD(server_add) {
    struct iovec proven = bytes(args[4]);
    uint64_t id = p2pkv_server_add(server, (int)number(args[1]), number(args[2]), number(args[3]),
                                   proven.iov_len == P2PKV_SESSION_ID ? proven.iov_base : NULL,
                                   PyLong_AsVoidPtr(args[5]));
    return PyLong_FromUnsignedLongLong(id);
}

METHOD(server_poll) {
    PyThreadState *state = PyEval_SaveThread();
    uint64_t served = p2pkv_server_poll(server);
    PyEval_RestoreThread(state);
    return PyLong_FromUnsignedLongLong(served);
}

METHOD(server_events) {
    struct p2pkv_packer out = {0};
    p2pkv_server_events(server, number(args[1]), &out);
    return packed(&out);
}

METHOD(server_resume) {
    size_t count;
    uint64_t id = number(args[1]), shares = number(args[2]);
    struct iovec *targets = pieces(args[3], PyBUF_WRITABLE, &count);
    if (targets == NULL)
        return NULL;
    PyThreadState *state = PyEval_SaveThread();
    p2pkv_server_resume(server, id, shares, targets, count);
    PyEval_RestoreThread(state);
    free(targets);
    Py_RETURN_NONE;
}

METHOD(server_answer) {
    size_t count;
    uint64_t id = number(args[1]), kind = number(args[2]), request = number(args[3]);
    struct iovec body = bytes(args[4]), *payload = pieces(args[5], PyBUF_SIMPLE, &count);
    if (payload == NULL)
        return NULL;
    p2pkv_server_answer(server, id, (uint8_t)kind, request, body, payload, count);
    free(payload);
    Py_RETURN_NONE;
}

METHOD(server_drop) {
    p2pkv_server_drop(server, number(args[1]));
    Py_RETURN_NONE;
}

METHOD(server_drop_unless_sharing) {
    return PyLong_FromUnsignedLongLong(p2pkv_server_drop_unless_sharing(server, number(args[1])));
}

METHOD(server_admit_alloc) {
    uint64_t id = number(args[1]);
    struct iovec refused = bytes(args[2]);
    if (PyErr_Occurred())
        return NULL;
    return PyLong_FromUnsignedLongLong(p2pkv_server_admit_alloc(server, id, refused));
}

/* Tells a connection which node is at its other end. It takes (server, connection id, member,
 * source, address and size of the mapped arena, stream, route, silence_ns). */
METHOD(server_introduce) {
    struct iovec memory = {PyLong_AsVoidPtr(args[4]), number(args[5])};
    struct p2pkv_partner partner = {number(args[2]), bytes(args[3]), memory,
                                    PyLong_AsVoidPtr(args[7]), (int64_t)number(args[8])};
    if (PyErr_Occurred())
        return NULL;
    p2pkv_server_introduce(server, number(args[1]), partner, number(args[6]));
    Py_RETURN_NONE;
}

METHOD(server_adopt) {
    uint64_t id = number(args[1]);
    struct p2pkv_arrival *arrival = address(args[2]);
    if (PyErr_Occurred())
        return NULL;
    p2pkv_server_adopt(server, id, arrival);
    Py_RETURN_NONE;
}

METHOD(server_is_pulling) {
    uint64_t id = number(args[1]), pulling = p2pkv_server_is_pulling(server, id);
    return PyLong_FromUnsignedLongLong(pulling);
}

METHOD(server_flush) {
    p2pkv_server_flush(server);
    Py_RETURN_NONE;
}

METHOD(server_stream_state) {
    struct p2pkv_stream_state state = p2pkv_server_stream_state(server, number(args[1]));
    return Py_BuildValue("KKKK", state.sent, state.answered, state.queued, state.arrived);
}

METHOD(server_sweep) {
    uint64_t now = number(args[1]);
    struct p2pkv_survey survey = p2pkv_server_sweep(server, now);
    return Py_BuildValue("KKK", survey.busy, survey.reading, survey.remote_client);
}

METHOD(server_transfers) {
    struct p2pkv_packer out = {0};
    p2pkv_server_transfers(server, &out);
    return packed(&out);
}

METHOD(server_session_ids) {
    struct p2pkv_packer out = {0};
    p2pkv_server_session_ids(server, &out);
    return packed(&out);
}

METHOD(server_held) {
    struct p2pkv_packer out = {0};
    p2pkv_server_held(server, &out);
    return packed(&out);
}

METHOD(server_counters) {
    struct p2pkv_packer out = {0};
    p2pkv_server_counters(server, &out);
    return packed(&out);
}

METHOD(server_busy_ns) {
    return PyLong_FromUnsignedLongLong(p2pkv_server_busy_ns(server));
}
