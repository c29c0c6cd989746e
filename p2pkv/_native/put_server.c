/*
 * Usual puts of a data connection, in one call: a message that names values in the connection's room
 * is looked into, the objects are made and committed, the answer leaves. Whatever is not usual about a
 * put (options, checksums, copies elsewhere, an object that may not simply be replaced, a repeated
 * message) is told before anything is done, and left to Python (reservations.py).
 */
#include "python_abi.h"

#include <errno.h>
#include <sys/socket.h>

#include "commit.h"
#include "put_items.h"
#include "read_protocol.h"

enum { ANSWER_MAX = P2PKV_PREFIX + P2PKV_HEAD + 8 * P2PKV_PACKED_MAX };

/* -- whether this node may take it: 1, 0, or -1 with an exception */

/* Python's things, as puts.py gives them. */
struct things {
    PyObject *served, *shared, *buckets, *usual, *object, *pin, *state;
};

static int is_in(PyObject *set, uint32_t bucket) {
    PyObject *number = PyLong_FromUnsignedLong(bucket);
    int found = number ? PySet_Contains(set, number) : -1;
    Py_XDECREF(number);
    return found;
}

/* We are the bucket's primary, nobody else must have what is written, and no one else serves it. */
static int is_ours(const struct p2pkv_index *index, const struct things *things, uint32_t bucket,
                   uint64_t now) {
    if (now >= atomic_load_explicit(&p2pkv_gates(index)[bucket].serve_until, memory_order_acquire))
        return 0;
    int ours = is_in(things->served, bucket);
    if (ours <= 0)
        return ours;
    int shared = is_in(things->shared, bucket);
    return shared < 0 ? -1 : !shared;
}

static int are_ours(const struct p2pkv_index *index, const struct things *things,
                    const struct put_item *items, size_t count) {
    uint64_t now = p2pkv_index_now(index);
    int ours = now != 0;
    for (size_t i = 0; i < count && ours > 0; i++)
        if (i == 0 || items[i].bucket != items[i - 1].bucket)
            ours = is_ours(index, things, items[i].bucket, now);
    return ours;
}

static int was_answered(PyObject *answers, uint64_t request, uint64_t forgotten) {
    if (request <= forgotten)
        return 1;
    PyObject *number = PyLong_FromUnsignedLongLong(request);
    int known = number ? PyDict_Contains(answers, number) : -1;
    Py_XDECREF(number);
    return known;
}

/* -- the objects */

/* `class(*fields)`, whose reference it takes; NULL is an error that was raised before. */
static PyObject *make(PyObject *class, PyObject *fields) {
    PyObject *made = fields ? PyObject_CallObject(class, fields) : NULL;
    Py_XDECREF(fields);
    return made;
}

static PyObject *make_object(const struct things *things, const struct put_item *item, int once,
                             uint64_t version, uint64_t stamp) {
    return make(things->object,
                Py_BuildValue("(y#IKKKOOKOKiiiOL)", item->bytes, (Py_ssize_t)item->length,
                              (unsigned)item->bucket, (unsigned long long)item->offset,
                              (unsigned long long)item->size,
                              (unsigned long long)put_extent(item->size),
                              PyTuple_GetItem(things->usual, once), things->pin,
                              (unsigned long long)stamp, things->state, (unsigned long long)version,
                              0, 0, 0, Py_None, (long long)item->slot));
}

static PyObject *make_objects(const struct things *things, const struct put *put,
                              const struct put_item *items, uint64_t version) {
    PyObject *made = PyList_New((Py_ssize_t)put->count);
    for (size_t i = 0; made != NULL && i < put->count; i++) {
        PyObject *object = make_object(things, &items[i], put->once, version + 1 + i, version + 1 + i);
        if (object == NULL || PyList_SetItem(made, (Py_ssize_t)i, object))
            Py_CLEAR(made);
    }
    return made;
}

/* -- the answer */

/* Which room the client is told of: 0: the rest of its own; 1: the one that is ready; 2: neither is
 * large enough, and Python sees to it, and to the answer. */
struct rooms {
    uint64_t end, next, next_end;
};

static int choose_room(const struct put *put, const struct rooms *rooms) {
    if (put->wanted == 0)
        return 2;
    if (rooms->end - put->start - put->extents >= put->wanted)
        return 0;
    return rooms->next_end - rooms->next >= put->wanted ? 1 : 2;
}

/* A put under way, and what Python told of the connection and the store. */
struct work {
    const p2pkv_put_desk *desk;
    struct things things;
    struct put put;
    struct put_item *items;
    struct rooms rooms;
    uint64_t version, revision;
    int fd, follow, told; /* as for `put_read`; as `choose_room` tells */
};

/* Tells of the room that the client has from now on. What did not leave, as bytes, or None. */
static PyObject *tell(const struct work *work, uint64_t start, uint64_t size) {
    const p2pkv_put_forms *forms = &work->desk->forms;
    uint8_t message[ANSWER_MAX], *head = message + P2PKV_PREFIX, *at = head + P2PKV_HEAD;
    at = p2pkv_pack_array(at, 3);
    at = p2pkv_pack_bytes(at, "", 0);
    at = p2pkv_pack_bytes(at, "", 0);
    at = p2pkv_pack_array(at, 2);
    at = p2pkv_pack_uint(at, start);
    at = p2pkv_pack_uint(at, size);
    put_le(message, (uint64_t)(at - head), 4);
    put_le(message + 4, 0, 8);
    head[0] = forms->version, head[1] = forms->statuses, head[2] = head[3] = 0;
    put_le(head + 4, work->put.request, 8);
    put_le(head + 12, work->revision, 8);
    ssize_t sent = 0;
    if (work->fd >= 0)
        sent = send(work->fd, message, (size_t)(at - message), MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent < 0) /* of what is broken the next receive tells */
        sent = errno == EAGAIN || errno == EINTR ? 0 : at - message;
    if (sent == at - message)
        Py_RETURN_NONE;
    return PyBytes_FromStringAndSize((char *)message + sent, at - message - sent);
}

/* The answer's rest as bytes, or None: there is none, or the answer is Python's to give. */
static PyObject *answer(struct work *work) {
    const struct put *put = &work->put;
    const struct rooms *rooms = &work->rooms;
    work->told = choose_room(put, rooms);
    if (work->follow)
        return tell(work, 0, 0);
    if (work->told == 2)
        Py_RETURN_NONE;
    if (work->told == 1)
        return tell(work, rooms->next, rooms->next_end - rooms->next);
    return tell(work, put->start + put->extents, rooms->end - put->start - put->extents);
}

/* Makes the objects and enters them, and gives the answer: before that where all keys are new, since
 * then the index has them already, and nothing can speak against it any more. The list of objects that
 * were replaced; None: nothing was done. */
static PyObject *take(struct work *work, PyObject **made, PyObject **left) {
    const p2pkv_put_desk *desk = work->desk;
    int is_new = put_is_new((const void *)desk->index, work->items, work->put.count);
    PyObject *none = PyTuple_New(0), *gone = NULL;
    if (is_new) {
        put_publish(desk, &work->put, work->items, work->version);
        *left = answer(work);
    }
    if (none != NULL && (!is_new || *left != NULL))
        *made = make_objects(&work->things, &work->put, work->items, work->version);
    if (*made != NULL)
        gone = p2pkv_commit(is_new ? 0 : desk->index, desk->arena, *made, work->things.buckets,
                            work->things.usual, none, work->version);
    Py_XDECREF(none);
    if (is_new && (gone == NULL || gone == Py_None)) { /* it was told what is not kept */
        atomic_store_explicit(&((struct p2pkv_index *)desk->index)->broken, 1, memory_order_seq_cst);
        if (gone == Py_None)
            PyErr_SetString(PyExc_SystemError, "the index did not know of an object");
        Py_CLEAR(gone);
    }
    if (!is_new && gone != NULL && gone != Py_None && (*left = answer(work)) == NULL)
        Py_CLEAR(gone);
    return gone;
}

static PyObject *take_items(struct work *work) {
    PyObject *made = NULL, *left = NULL;
    put_items((const void *)work->desk->index, &work->put, work->items);
    int ours = are_ours((const void *)work->desk->index, &work->things, work->items, work->put.count);
    if (ours < 0)
        return NULL;
    if (!ours)
        Py_RETURN_NONE;
    PyObject *gone = take(work, &made, &left);
    if (gone != NULL && gone != Py_None)
        return Py_BuildValue("(nKNNKiN)", (Py_ssize_t)work->put.taken,
                             (unsigned long long)work->put.request, made, gone,
                             (unsigned long long)work->put.wanted, work->told, left);
    Py_XDECREF(made);
    Py_XDECREF(left);
    return gone;
}

/* (bytes of the message, its number, the objects that it made, those that they replaced, the room that
 * is wanted, which room was told, what of the answer did not leave). None: nothing was done, as the
 * put is not usual. */
P2PKV_EXPORT PyObject *p2pkv_py_take_put(size_t address, PyObject *given, size_t message,
                                         Py_ssize_t have, int follow, int fd, PyObject *answers,
                                         unsigned long long forgotten, unsigned long long start,
                                         unsigned long long end, unsigned long long next,
                                         unsigned long long next_end, unsigned long long version,
                                         unsigned long long metadata, unsigned long long each,
                                         unsigned long long revision) {
    struct work work = {.desk = (const void *)address, .rooms = {end, next, next_end},
                        .version = version, .revision = revision, .fd = fd,
                        .follow = follow};
    struct things *things = &work.things;
    struct put *put = &work.put;
    if (!PyArg_ParseTuple(given, "OOOOOOO", &things->served, &things->shared, &things->buckets,
                          &things->usual, &things->object, &things->pin, &things->state))
        return NULL;
    if (!put_read(work.desk, (const void *)message, (size_t)have, follow, start, end, put) ||
        put->keys_bytes + each * put->count > metadata)
        Py_RETURN_NONE;
    int known = was_answered(answers, put->request, forgotten);
    if (known < 0)
        return NULL;
    if (known)
        Py_RETURN_NONE;
    struct put_item one;
    work.items = put->count == 1 ? &one : PyMem_Malloc(put->count * sizeof *work.items);
    if (work.items == NULL)
        return PyErr_NoMemory();
    PyObject *taken = take_items(&work);
    if (work.items != &one)
        PyMem_Free(work.items);
    return taken;
}

/* -- puts that others must have, too: made here, decided by Python (native_puts.py) */

/* Its bucket, its place in the log's books, its operation, and its object, which is not visible yet. */
static int propose(const struct things *things, PyObject *operation, struct put_item *item, int once,
                   uint64_t version, PyObject *const *lists, Py_ssize_t i) {
    PyObject *object = make_object(things, item, once, version, 0);
    PyObject *key = object ? PyObject_GetAttrString(object, "key") : NULL;
    PyObject *bucket = PyLong_FromUnsignedLong(item->bucket);
    PyObject *place = key && bucket ? PyTuple_Pack(2, bucket, key) : NULL;
    PyObject *op = key ? make(operation, Py_BuildValue("(iOKii)", 0, key,
                                                       (unsigned long long)item->size, 0, once))
                       : NULL;
    Py_XDECREF(key);
    /* each takes its reference, also if it fails */
    int failed = place == NULL || op == NULL;
    failed |= PyList_SetItem(lists[0], i, bucket);
    failed |= PyList_SetItem(lists[1], i, place);
    failed |= PyList_SetItem(lists[2], i, op);
    failed |= PyList_SetItem(lists[3], i, object);
    return failed ? -1 : 0;
}

/* (bytes of the message, its number, the room that is wanted, buckets, places, operations, objects).
 * None: the put is not usual. Either way nothing was done, but for the headers of the values, which let
 * a neighbour tell that they are what they were: their versions follow `version`. */
P2PKV_EXPORT PyObject *p2pkv_py_read_copied(size_t address, PyObject *given, size_t message,
                                            Py_ssize_t have, int follow, unsigned long long start,
                                            unsigned long long end, unsigned long long version) {
    const p2pkv_put_desk *desk = (const void *)address;
    struct things things = {0};
    struct put put = {0};
    PyObject *operation, *lists[4] = {0}, *result = NULL;
    if (!PyArg_ParseTuple(given, "OOOOO", &things.usual, &things.object, &things.pin, &things.state,
                          &operation))
        return NULL;
    if (!put_read(desk, (const void *)message, (size_t)have, follow, start, end, &put))
        Py_RETURN_NONE;
    struct put_item *items = PyMem_Malloc(put.count * sizeof *items);
    if (items == NULL)
        return PyErr_NoMemory();
    put_items((const void *)desk->index, &put, items);
    int failed = 0;
    for (int i = 0; i < 4; i++)
        failed |= (lists[i] = PyList_New((Py_ssize_t)put.count)) == NULL;
    for (size_t i = 0; i < put.count && !failed; i++) {
        put_header(desk, &items[i], ++version);
        failed = propose(&things, operation, &items[i], put.once, version, lists, (Py_ssize_t)i);
    }
    if (!failed)
        result = Py_BuildValue("(nKKOOOO)", (Py_ssize_t)put.taken, (unsigned long long)put.request,
                               (unsigned long long)put.wanted, lists[0], lists[1], lists[2], lists[3]);
    for (int i = 0; i < 4; i++)
        Py_XDECREF(lists[i]);
    PyMem_Free(items);
    return result;
}
