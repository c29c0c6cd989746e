/*
 * Reads of whole batches from the owners of their keys, by read connections: arguments in, results
 * out, in one call that gives the GIL away once. It does what is usual. What is wrong with the
 * arguments, what the owners' indexes do not tell, and what gets no answer is left to an operation of
 * the client (see direct_reads.py), which says what is wrong, or asks again.
 */
#include "python_abi.h"

#include "buffer.h"
#include "gil.h"
#include "read_client.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "index.h"

#define SECOND_NS 1000000000ll

/* The read connections of a client's channel by the buckets that they answer for. For one thread at a
 * time; of the process that made it. */
typedef struct {
    PyObject_HEAD
    PyObject *keep;          /* what the links belong to */
    p2pkv_read_link **links; /* by member; NULL: none */
    int32_t *members;        /* by bucket; -1: none */
    uint32_t buckets, count;
    int64_t patience_ns, timeout_ns;
    int part; /* an owner has this part of the time of a call, and no more than `patience_ns` */
    int late; /* some owner did not answer in time */
    pid_t process;
} Owners;

/* -- arguments. What is wrong with them is not told here. */

struct name {
    const char *bytes; /* of the key, which is the caller's */
    uint32_t length;
    int32_t share; /* of a batch to which it belongs; -1: none */
};

static int name_of(PyObject *key, struct name *name) {
    Py_ssize_t length = 0;
    name->bytes = NULL;
    if (key != NULL && PyUnicode_Check(key))
        name->bytes = PyUnicode_AsUTF8AndSize(key, &length);
    else if (key != NULL && PyBytes_Check(key))
        name->bytes = PyBytes_AsString(key), length = PyBytes_Size(key);
    name->length = (uint32_t)length;
    if (name->bytes == NULL)
        PyErr_Clear();
    return name->bytes != NULL && length > 0 && length <= READ_KEY_MAX;
}

/* How long to wait; 0: this is no timeout. */
static int64_t wait_of(const Owners *owners, PyObject *timeout) {
    int64_t wait = owners->timeout_ns;
    if (timeout != Py_None) {
        double seconds = PyFloat_AsDouble(timeout);
        if (PyErr_Occurred())
            PyErr_Clear();
        wait = seconds > 0 && seconds < 1e6 ? (int64_t)(seconds * SECOND_NS) : 0;
    }
    wait /= owners->part;
    return wait < owners->patience_ns ? wait : owners->patience_ns;
}

static p2pkv_read_link *link_of(const Owners *owners, const struct name *name, int64_t now) {
    int32_t member = owners->members[p2pkv_bucket_of(name->bytes, name->length, owners->buckets)];
    p2pkv_read_link *link = member < 0 ? NULL : owners->links[member];
    if (link == NULL || link->fd < 0 || link->torn || now > link->until_ns)
        return NULL;
    return name->length <= P2PKV_KEY_MAX ? link : NULL; /* the index has no longer ones */
}

/* What became of a connection: one that failed is inside a message, and is not used again. */
static void settle(Owners *owners, p2pkv_read_link *link, int error) {
    link->torn = error != 0;
    owners->late |= error == ETIMEDOUT;
}

static uint8_t *put_key(uint8_t *lengths, uint8_t *at, size_t i, const struct name *name) {
    put_le(lengths + 2 * i, name->length, 2);
    memcpy(at, name->bytes, name->length);
    return at + name->length;
}

/* -- one value */

/* A value that is larger than the buffer of its connection. */
static PyObject *rest_of_value(p2pkv_read_link *link, int64_t deadline_ns, int *error) {
    PyObject *value = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)link->payload);
    if (value == NULL) {
        *error = -1;
        return NULL;
    }
    struct iovec iov = {PyBytes_AsString(value), (size_t)link->payload};
    struct p2pkv_pieces pieces = {.count = 1, .bytes = link->payload, .iov = &iov};
    PyThreadState *state = PyEval_SaveThread();
    *error = read_link_into(link, &pieces, deadline_ns, &state);
    PyEval_RestoreThread(state);
    if (*error)
        Py_CLEAR(value);
    return value;
}

static PyObject *not_known(void) {
    Py_INCREF(Py_NotImplemented);
    return Py_NotImplemented;
}

static PyObject *take_value(Owners *owners, p2pkv_read_link *link, uint64_t size,
                            int64_t deadline_ns) {
    PyObject *value;
    int error = 0;
    if (size == READ_ASK) {
        value = not_known();
    } else if (size == READ_MISS) {
        Py_INCREF(Py_None);
        value = Py_None;
    } else if (link->end - link->start >= size) {
        value = PyBytes_FromStringAndSize((char *)link->buffer + link->start, (Py_ssize_t)size);
    } else {
        value = rest_of_value(link, deadline_ns, &error);
        settle(owners, link, error);
        if (error > 0)
            return not_known();
    }
    return value;
}

/* get(key, timeout): the value, None if it is not there; NotImplemented: ask by an operation. */
static PyObject *owners_get(PyObject *self, PyObject *const *arguments, Py_ssize_t count) {
    Owners *owners = (Owners *)self;
    struct name name;
    int64_t now = p2pkv_now_ns(), wait = count == 2 ? wait_of(owners, arguments[1]) : 0;
    p2pkv_read_link *link = NULL;
    if (wait > 0 && name_of(arguments[0], &name) && getpid() == owners->process)
        link = link_of(owners, &name, now);
    if (link == NULL)
        return not_known();
    struct request request;
    uint8_t *body = read_link_begin(link, READ_GET, 1, 2 + name.length, &request), *table = NULL;
    if (body == NULL)
        return NULL;
    put_key(body, body + 2, 0, &name);
    PyThreadState *state = PyEval_SaveThread();
    int error = read_link_send(link, &request, now + wait, &state);
    if (error == 0)
        error = read_link_table(link, &table, now + wait, &state);
    if (error == 0)
        error = read_link_ahead(link, now + wait, &state);
    PyEval_RestoreThread(state);
    settle(owners, link, error);
    if (error)
        return error < 0 ? NULL : not_known();
    return take_value(owners, link, get_le(table, 8), now + wait);
}

/* -- batches */

/* The keys of one owner: those of `items` from `first` on. */
struct share {
    p2pkv_read_link *link;
    size_t count, first, bytes;
    struct request request;
    uint8_t *lengths, *at; /* of the keys, in the request */
    uint8_t *table;
    int error;
};

struct batch {
    Owners *owners;
    size_t count, shares;
    int64_t deadline_ns;
    struct name *names;
    struct share *share;
    uint64_t *told;     /* of each key: the size of its value, READ_MISS, READ_ASK */
    struct iovec *room; /* for values, in the order of `items` */
    Py_buffer *buffers; /* of the caller */
    void *spare;        /* for what does not fit those */
    uint32_t *items;
};

static void batch_free(struct batch *batch) {
    for (size_t i = 0; i < batch->shares; i++) {
        struct share *share = &batch->share[i];
        read_link_free_table(share->link, share->table);
        if (share->request.bytes != share->link->buffer)
            free(share->request.bytes);
    }
    for (size_t i = 0; batch->buffers != NULL && i < batch->count; i++)
        PyBuffer_Release(&batch->buffers[i]); /* does nothing for one that was not taken */
    free(batch->spare);
    PyMem_Free(batch->names);
}

/* All its arrays are one piece of memory. */
static int batch_make(struct batch *batch, size_t count, int buffers) {
    size_t each = sizeof *batch->names + sizeof *batch->share + sizeof *batch->told +
                  sizeof *batch->room + (buffers ? sizeof *batch->buffers : 0) +
                  sizeof *batch->items;
    batch->names = PyMem_Malloc(count * each);
    if (batch->names == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    batch->count = count;
    batch->share = (void *)(batch->names + count);
    batch->told = (void *)(batch->share + count);
    batch->room = (void *)(batch->told + count);
    void *end = batch->room + count;
    if (buffers) {
        batch->buffers = end;
        end = memset(batch->buffers, 0, count * sizeof *batch->buffers);
        end = batch->buffers + count;
    }
    batch->items = end;
    return 0;
}

static int32_t share_of(struct batch *batch, p2pkv_read_link *link) {
    if (link->share < 0 || link->share >= (int32_t)batch->shares ||
        batch->share[link->share].link != link) {
        link->share = (int32_t)batch->shares++;
        batch->share[link->share] = (struct share){.link = link};
    }
    return link->share;
}

/* Whose each key is; those that are nobody's here are left. False: one of them is no key. */
static int divide(struct batch *batch, PyObject *keys, int64_t now) {
    for (size_t i = 0; i < batch->count; i++) {
        struct name *name = &batch->names[i];
        if (!name_of(PyList_GetItem(keys, (Py_ssize_t)i), name))
            return 0;
        p2pkv_read_link *link = link_of(batch->owners, name, now);
        batch->told[i] = READ_ASK;
        name->share = link == NULL ? -1 : share_of(batch, link);
        if (link != NULL) {
            batch->share[name->share].count++;
            batch->share[name->share].bytes += 2 + name->length;
        }
    }
    return 1;
}

/* Writes the requests. -1: there is no memory for one. */
static int encode(struct batch *batch, uint32_t kind) {
    size_t first = 0;
    for (size_t i = 0; i < batch->shares; i++) {
        struct share *share = &batch->share[i];
        share->first = first;
        first += share->count;
        share->lengths =
            read_link_begin(share->link, kind, share->count, share->bytes, &share->request);
        if (share->lengths == NULL)
            return -1;
        share->at = share->lengths + 2 * share->count;
        share->count = 0;
    }
    for (size_t i = 0; i < batch->count; i++) {
        const struct name *name = &batch->names[i];
        if (name->share < 0)
            continue;
        struct share *share = &batch->share[name->share];
        share->at = put_key(share->lengths, share->at, share->count, name);
        batch->items[share->first + share->count++] = (uint32_t)i;
    }
    return 0;
}

/* The caller's buffers. False: one of them is none that can be written to. */
static int take_buffers(struct batch *batch, PyObject *targets) {
    for (size_t i = 0; i < batch->count; i++) {
        PyObject *target = PyList_GetItem(targets, (Py_ssize_t)i);
        Py_XINCREF(target); /* its buffer may be made by code that changes the list */
        int failed = target == NULL || p2pkv_take_target(target, &batch->buffers[i]);
        Py_XDECREF(target);
        if (failed) {
            PyErr_Clear();
            return 0;
        }
    }
    return 1;
}

/* 1: the requests are ready; 0: this is for an operation; -1: an exception is set. */
static int prepare(struct batch *batch, uint32_t kind, PyObject *keys, PyObject *targets,
                   PyObject *timeout) {
    Py_ssize_t count = PyList_Check(keys) ? PyList_Size(keys) : 0;
    if (count < 1 || count > READ_KEYS_MAX || getpid() != batch->owners->process)
        return 0;
    if (targets != NULL && (!PyList_Check(targets) || PyList_Size(targets) != count))
        return 0;
    if (batch_make(batch, (size_t)count, targets != NULL))
        return -1;
    int64_t now = p2pkv_now_ns(), wait = wait_of(batch->owners, timeout);
    batch->deadline_ns = now + wait;
    if (wait <= 0 || (targets != NULL && !take_buffers(batch, targets)) || !divide(batch, keys, now) ||
        batch->shares == 0)
        return 0;
    return encode(batch, kind) ? -1 : 1;
}

/* Asks all owners, then takes their tables. -1: a signal's handler raised. Without the GIL. */
static int ask(struct batch *batch, PyThreadState **state) {
    for (size_t i = 0; i < batch->shares; i++) {
        struct share *share = &batch->share[i];
        share->link->torn = 1;
        share->error = read_link_send(share->link, &share->request, batch->deadline_ns, state);
        if (share->error < 0)
            return -1;
    }
    for (size_t i = 0; i < batch->shares; i++) {
        struct share *share = &batch->share[i];
        if (share->error == 0)
            share->error = read_link_table(share->link, &share->table, batch->deadline_ns, state);
        if (share->error < 0)
            return -1;
    }
    return 0;
}

/* Values on their way to where there is room for them: those of `room` from `first` on. */
struct run {
    struct batch *batch;
    size_t first, last;
    PyThreadState **state; /* NULL: on a thread that has none, and takes no signals */
    int raised;
};

/* How long a MiB took, of the last run that was large. */
static _Atomic int64_t ns_per_mib = 200000;

static uint64_t receive_share(const struct run *run, struct share *share) {
    size_t first = share->first > run->first ? share->first : run->first;
    size_t last = share->first + share->count;
    struct p2pkv_pieces pieces = {.iov = run->batch->room + first};
    last = last < run->last ? last : run->last;
    for (size_t i = first; i < last; i++)
        pieces.bytes += run->batch->room[i].iov_len;
    pieces.count = first < last ? last - first : 0;
    if (share->error == 0 && pieces.bytes > 0)
        share->error =
            read_link_into(share->link, &pieces, run->batch->deadline_ns, run->state);
    return pieces.bytes;
}

static void receive(void *argument) {
    struct run *run = argument;
    int64_t start = p2pkv_now_ns();
    uint64_t bytes = 0;
    for (size_t i = 0; i < run->batch->shares && !run->raised; i++) {
        bytes += receive_share(run, &run->batch->share[i]);
        run->raised = run->batch->share[i].error < 0;
    }
    atomic_store(&ns_per_mib, p2pkv_ns_per_mib(atomic_load(&ns_per_mib), bytes, start));
}

/* Called without the GIL, returns with it. -1: a signal's handler raised. */
static int receive_and_take_gil(struct batch *batch, PyThreadState *state) {
    size_t count = batch->share[batch->shares - 1].first + batch->share[batch->shares - 1].count;
    struct run head = {batch, 0, p2pkv_end_of(batch->room, count, atomic_load(&ns_per_mib)), &state, 0};
    struct run end = {batch, head.last, count, NULL, 0};
    receive(&head);
    if (end.first < count && !head.raised)
        p2pkv_take_gil_beside(receive, &end, state);
    else
        p2pkv_take_gil(state);
    return head.raised ? -1 : 0;
}

/* What came of it: nothing is told of the keys of an owner that failed. */
static void settle_all(struct batch *batch) {
    for (size_t i = 0; i < batch->shares; i++) {
        struct share *share = &batch->share[i];
        settle(batch->owners, share->link, share->error);
        for (size_t k = 0; share->error && k < share->count; k++)
            batch->told[batch->items[share->first + k]] = READ_ASK;
    }
}

static PyObject *none(void) {
    Py_INCREF(Py_None);
    return Py_None;
}

/* The numbers of the keys that are to be asked for. */
static PyObject *asks_of(const struct batch *batch, size_t left) {
    PyObject *asks = PyList_New((Py_ssize_t)left);
    for (size_t i = 0, k = 0; i < batch->count && asks != NULL; i++) {
        if (batch->told[i] != READ_ASK)
            continue;
        PyObject *number = PyLong_FromSize_t(i);
        if (number == NULL || PyList_SetItem(asks, (Py_ssize_t)k++, number))
            Py_CLEAR(asks);
    }
    return asks;
}

/* `results` if it has all of them; else (`results`, the numbers of those that are to be asked for), or
 * NotImplemented if these are all. Takes `results`, and frees the batch. */
static PyObject *finish(struct batch *batch, int ready, PyObject *results) {
    size_t left = 0;
    for (size_t i = 0; i < batch->count && ready > 0; i++)
        left += batch->told[i] == READ_ASK;
    PyObject *result = results;
    if (ready == 0 || (results != NULL && left == batch->count)) {
        Py_XDECREF(results);
        result = not_known();
    } else if (results != NULL && left > 0) {
        PyObject *asks = asks_of(batch, left);
        result = asks ? PyTuple_Pack(2, results, asks) : NULL;
        Py_XDECREF(asks);
        Py_DECREF(results);
    }
    batch_free(batch);
    return result;
}

/* Asks without the GIL. */
static int ask_all(struct batch *batch) {
    PyThreadState *state = PyEval_SaveThread();
    int failed = ask(batch, &state);
    p2pkv_take_gil(state);
    return failed;
}

/* -- values */

static int is_there(uint64_t told) {
    return told != READ_ASK && told != READ_MISS;
}

/* What the tables of a GET say. */
static void take_sizes(struct batch *batch) {
    for (size_t i = 0; i < batch->shares; i++) {
        const struct share *share = &batch->share[i];
        for (size_t k = 0; k < share->count && share->error == 0; k++)
            batch->told[batch->items[share->first + k]] = get_le(share->table + 8 * k, 8);
    }
}

/* An object for each value, None for those that do not come. */
static PyObject *make_values(struct batch *batch) {
    PyObject *values = PyList_New((Py_ssize_t)batch->count);
    for (size_t i = 0; i < batch->count && values != NULL; i++) {
        uint64_t told = batch->told[i];
        PyObject *value = is_there(told) ? PyBytes_FromStringAndSize(NULL, (Py_ssize_t)told) : none();
        if (value == NULL || PyList_SetItem(values, (Py_ssize_t)i, value))
            Py_CLEAR(values);
    }
    for (size_t i = 0; i < batch->shares && values != NULL; i++)
        for (size_t k = 0; k < batch->share[i].count; k++) {
            size_t at = batch->share[i].first + k, item = batch->items[at];
            batch->room[at] = (struct iovec){NULL, 0};
            if (is_there(batch->told[item]))
                batch->room[at] = (struct iovec){
                    PyBytes_AsString(PyList_GetItem(values, (Py_ssize_t)item)), batch->told[item]};
        }
    return values;
}

/* Fills them. Those of an owner that fails meanwhile are not whole. */
static PyObject *fill_values(struct batch *batch, PyObject *values) {
    if (receive_and_take_gil(batch, PyEval_SaveThread()))
        Py_CLEAR(values);
    else
        settle_all(batch);
    for (size_t i = 0; i < batch->count && values != NULL; i++)
        if (batch->told[i] == READ_ASK && PyList_SetItem(values, (Py_ssize_t)i, none()))
            Py_CLEAR(values);
    return values;
}

/* batch_get(keys, timeout): see `finish`; None for what is not there. */
static PyObject *owners_batch_get(PyObject *self, PyObject *const *arguments, Py_ssize_t count) {
    struct batch batch = {.owners = (Owners *)self};
    PyObject *values = NULL;
    int ready = count == 2 ? prepare(&batch, READ_GET, arguments[0], NULL, arguments[1]) : 0;
    if (ready > 0 && ask_all(&batch) == 0) {
        take_sizes(&batch);
        values = make_values(&batch);
        if (values != NULL)
            values = fill_values(&batch, values);
    }
    return finish(&batch, ready, values);
}

/* Where the values go: what is too large for its buffer is received to nowhere, and asked for again by
 * who says so. False: there is no memory for that. */
static int place(struct batch *batch) {
    uint64_t spare = 0;
    for (size_t i = 0; i < batch->count; i++)
        if (is_there(batch->told[i]) && batch->told[i] > (uint64_t)batch->buffers[i].len)
            spare = batch->told[i] > spare ? batch->told[i] : spare;
    if (spare > 0 && (batch->spare = malloc(spare)) == NULL)
        return 0;
    for (size_t i = 0; i < batch->shares; i++)
        for (size_t k = 0; k < batch->share[i].count; k++) {
            size_t at = batch->share[i].first + k, item = batch->items[at];
            uint64_t size = is_there(batch->told[item]) ? batch->told[item] : 0;
            int fits = size <= (uint64_t)batch->buffers[item].len;
            batch->room[at] = (struct iovec){fits ? batch->buffers[item].buf : batch->spare, size};
            if (!fits)
                batch->told[item] = READ_ASK;
        }
    return 1;
}

/* The whole of it without the GIL, which a busy thread gives back after 5 ms only. */
static int fill_buffers(struct batch *batch) {
    PyThreadState *state = PyEval_SaveThread();
    int failed = ask(batch, &state);
    if (!failed)
        take_sizes(batch);
    if (failed || !place(batch)) {
        PyEval_RestoreThread(state);
        if (!failed)
            PyErr_NoMemory();
        return -1;
    }
    if (receive_and_take_gil(batch, state))
        return -1;
    settle_all(batch);
    return 0;
}

/* batch_get_into(keys, targets, timeout): see `finish`; the size of each value that is now in its
 * target, None for what is not there. */
static PyObject *owners_batch_get_into(PyObject *self, PyObject *const *arguments,
                                       Py_ssize_t count) {
    struct batch batch = {.owners = (Owners *)self};
    PyObject *sizes = NULL;
    int ready =
        count == 3 ? prepare(&batch, READ_GET, arguments[0], arguments[1], arguments[2]) : 0;
    if (ready > 0 && fill_buffers(&batch) == 0)
        sizes = PyList_New((Py_ssize_t)batch.count);
    for (size_t i = 0; i < batch.count && sizes != NULL; i++) {
        PyObject *size = is_there(batch.told[i]) ? PyLong_FromUnsignedLongLong(batch.told[i]) : none();
        if (size == NULL || PyList_SetItem(sizes, (Py_ssize_t)i, size))
            Py_CLEAR(sizes);
    }
    return finish(&batch, ready, sizes);
}

/* -- whether keys are there */

/* batch_exists(keys, timeout): see `finish`. */
static PyObject *owners_batch_exists(PyObject *self, PyObject *const *arguments, Py_ssize_t count) {
    static const uint64_t told[] = {[0] = 0, [READ_MISS_BYTE] = READ_MISS, [READ_ASK_BYTE] = READ_ASK};
    struct batch batch = {.owners = (Owners *)self};
    PyObject *flags = NULL;
    int ready = count == 2 ? prepare(&batch, READ_EXISTS, arguments[0], NULL, arguments[1]) : 0;
    if (ready > 0 && ask_all(&batch) == 0) {
        for (size_t i = 0; i < batch.shares; i++) {
            const struct share *share = &batch.share[i];
            for (size_t k = 0; k < share->count && share->error == 0; k++)
                batch.told[batch.items[share->first + k]] = told[share->table[k]];
        }
        settle_all(&batch);
        flags = PyList_New((Py_ssize_t)batch.count);
    }
    for (size_t i = 0; i < batch.count && flags != NULL; i++)
        if (PyList_SetItem(flags, (Py_ssize_t)i, PyBool_FromLong(batch.told[i] == 0)))
            Py_CLEAR(flags);
    return finish(&batch, ready, flags);
}

/* The first key that is not there, or of which nothing is told; `*asks`: it is one of those. */
static size_t first_miss(const struct batch *batch, int *asks) {
    size_t first = batch->count;
    *asks = 0;
    for (size_t i = 0; i < batch->count; i++)
        if (batch->names[i].share < 0 || batch->share[batch->names[i].share].error) {
            first = i;
            *asks = 1;
            break;
        }
    for (size_t i = 0; i < batch->shares; i++) {
        const struct share *share = &batch->share[i];
        uint64_t there = share->error ? share->count : get_le(share->table, 4);
        if (there < share->count && batch->items[share->first + there] < first) {
            first = batch->items[share->first + there];
            *asks = get_le(share->table + 4, 4) == READ_ASK_BYTE;
        }
    }
    return first;
}

/* match_prefix(keys, timeout): how many are there, from the start; NotImplemented: ask by an
 * operation. */
static PyObject *owners_match_prefix(PyObject *self, PyObject *const *arguments, Py_ssize_t count) {
    struct batch batch = {.owners = (Owners *)self};
    PyObject *result = NULL;
    int asks = 0, ready = count == 2 ? prepare(&batch, READ_MATCH, arguments[0], NULL, arguments[1]) : 0;
    if (ready > 0 && ask_all(&batch) == 0) {
        size_t there = first_miss(&batch, &asks);
        settle_all(&batch);
        result = asks ? not_known() : PyLong_FromSize_t(there);
    } else if (ready == 0) {
        result = not_known();
    }
    batch_free(&batch);
    return result;
}

/* -- the type */

/* Whether some owner did not answer in time since this was asked last. */
static PyObject *owners_take_late(PyObject *self, PyObject *none) {
    Owners *owners = (Owners *)self;
    int late = owners->late;
    owners->late = 0;
    return PyBool_FromLong(late);
}

static void owners_free(PyObject *self) {
    Owners *owners = (Owners *)self;
    PyObject *type = (PyObject *)Py_TYPE(self);
    Py_XDECREF(owners->keep);
    PyMem_Free(owners->links);
    PyMem_Free(owners->members);
    PyObject_Free(self);
    Py_DECREF(type);
}

typedef PyObject *(*fast)(PyObject *, PyObject *const *, Py_ssize_t);
#define FAST(function) ((PyCFunction)(void (*)(void))(fast)function)

static PyTypeObject *owners_type(void) {
    static PyMethodDef methods[] = {
        {"get", FAST(owners_get), METH_FASTCALL, NULL},
        {"batch_get", FAST(owners_batch_get), METH_FASTCALL, NULL},
        {"batch_get_into", FAST(owners_batch_get_into), METH_FASTCALL, NULL},
        {"batch_exists", FAST(owners_batch_exists), METH_FASTCALL, NULL},
        {"match_prefix", FAST(owners_match_prefix), METH_FASTCALL, NULL},
        {"take_late", owners_take_late, METH_NOARGS, NULL},
        {NULL, NULL, 0, NULL},
    };
    static PyType_Slot slots[] = {
        {Py_tp_dealloc, (void *)owners_free}, {Py_tp_methods, methods}, {0, NULL}};
    static PyType_Spec spec = {.name = "p2pkv._native.reads.Owners",
                               .basicsize = sizeof(Owners),
                               .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
                               .slots = slots};
    static PyTypeObject *type;
    if (type == NULL)
        type = (PyTypeObject *)PyType_FromSpec(&spec);
    return type;
}

/* Numbers of a list; a link is an address. */
static int fill(Owners *owners, PyObject *members, PyObject *links) {
    for (uint32_t i = 0; i < owners->count; i++)
        owners->links[i] = (void *)PyLong_AsSize_t(PyList_GetItem(links, i));
    for (uint32_t i = 0; i < owners->buckets; i++) {
        long member = PyLong_AsLong(PyList_GetItem(members, i));
        owners->members[i] = member < (long)owners->count ? (int32_t)member : -1;
    }
    return PyErr_Occurred() ? -1 : 0;
}

P2PKV_EXPORT PyObject *p2pkv_py_read_owners(PyObject *members, PyObject *links, PyObject *keep,
                                            int64_t timeout_ns, int64_t patience_ns, int part) {
    Py_ssize_t buckets = PyList_Size(members), count = PyList_Size(links);
    PyTypeObject *type = buckets < 0 || count < 0 ? NULL : owners_type();
    Owners *owners = type ? PyObject_New(Owners, type) : NULL;
    if (owners == NULL)
        return NULL;
    Py_INCREF(keep);
    owners->keep = keep;
    owners->buckets = (uint32_t)buckets, owners->count = (uint32_t)count;
    owners->links = PyMem_Calloc((size_t)count + 1, sizeof *owners->links);
    owners->members = PyMem_Calloc((size_t)buckets + 1, sizeof *owners->members);
    owners->patience_ns = patience_ns, owners->timeout_ns = timeout_ns, owners->part = part;
    owners->late = 0;
    owners->process = getpid();
    if (owners->links != NULL && owners->members != NULL && fill(owners, members, links) == 0)
        return (PyObject *)owners;
    if (!PyErr_Occurred())
        PyErr_NoMemory();
    Py_DECREF((PyObject *)owners);
    return NULL;
}
