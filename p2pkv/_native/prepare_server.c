/*
 * Usual operations of a primary, in one call: the message is looked into, the values are taken from
 * the memory of their sender (or are in our room already), the operations go into the logs, the
 * answer leaves. Whatever is not usual about one of them is told before anything is done, and left to
 * Python, which says what it means (peer_requests.py, replication.py). As in python_pieces.c this
 * wants the GIL.
 */
#include "python_abi.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/socket.h>

#include "prepares.h"
#include "read_protocol.h"

enum {
    ACK_MAX = 10 * P2PKV_PACKED_MAX,
    PULL_THREADS = 2,      /* each copies 4 MiB or more */
    ALONE_MIN = 256 << 10, /* copies of so many bytes let other threads of Python run */
    ARGUMENTS = 13,
    OBJECTS = 4 /* the first arguments; the others are numbers */
};

/* Python's things, as prepares.py gives them; borrowed. */
struct things {
    PyObject *replicas, *buckets, *no_room, *usual, *object, *op, *entry, *pin, *allocated;
};

/* The operations of one bucket, and its replica. */
struct taking {
    PyObject *number, *replica; /* the replica is borrowed */
    struct prepare prepare;
    struct p2pkv_unpacker operations;
    uint64_t applied;
    uint64_t session, nonce;
};

struct work {
    const p2pkv_prepare_desk *desk;
    struct things things;
    struct prepares all;
    struct taking *taking;
    uint64_t start, end, revision; /* of the room; of the ring */
    uint64_t metadata, each;       /* bytes that there are; that an object takes beside its key */
    int fd;
    PyObject *sender; /* the member whose message it is; borrowed */
    PyObject *places; /* where the values go instead of the room; borrowed, or NULL */
    PyObject *items, *evicted, *committed, *told;
};

/* -- attributes */

enum names {
    EPOCH_SEEN, SYNCED, TENURE, LAST, APPLIED, SESSION, EPOCH, NONCE, LOG, STAGED, STATE, STAMP,
    RECORD, PRIMARY, NAMES
};

static PyObject *name[NAMES];

static int make_names(void) {
    static const char *const text[NAMES] = {"epoch_seen", "synced", "tenure", "last",
                                            "applied",    "session", "epoch", "nonce",
                                            "log",        "staged",  "state", "stamp",
                                            "record",     "primary"};
    for (int i = 0; i < NAMES; i++)
        if (name[i] == NULL && (name[i] = PyUnicode_InternFromString(text[i])) == NULL)
            return -1;
    return 0;
}

static int number_of(PyObject *object, enum names which, uint64_t *value) {
    PyObject *found = PyObject_GetAttr(object, name[which]);
    *value = found ? PyLong_AsUnsignedLongLong(found) : 0;
    Py_XDECREF(found);
    return found == NULL || (*value == (uint64_t)-1 && PyErr_Occurred()) ? -1 : 0;
}

/* -- whether they may be taken: 1, 0, or -1 with an exception */

static int read_session(struct taking *taking) {
    PyObject *session = PyObject_GetAttr(taking->replica, name[SESSION]);
    int failed = session == NULL || number_of(session, EPOCH, &taking->session) ||
                 number_of(session, NONCE, &taking->nonce);
    Py_XDECREF(session);
    return failed ? -1 : 1;
}

/* Whether the sender is the primary that etcd names. */
static int is_led_by(PyObject *replica, PyObject *sender) {
    PyObject *record = PyObject_GetAttr(replica, name[RECORD]);
    PyObject *primary = record && record != Py_None ? PyObject_GetAttr(record, name[PRIMARY]) : NULL;
    int leads = primary ? PyObject_RichCompareBool(primary, sender, Py_EQ) : 0;
    Py_XDECREF(primary);
    Py_XDECREF(record);
    return PyErr_Occurred() ? -1 : leads;
}

/* As Following.take_prepare has it: in step with the primary's epoch, and the operations follow on
 * what is in the log. */
static int is_in_step(struct taking *taking, PyObject *sender) {
    PyObject *replica = taking->replica;
    uint64_t seen, synced, tenure, last, epoch = taking->prepare.epoch;
    if (number_of(replica, EPOCH_SEEN, &seen) || number_of(replica, SYNCED, &synced) ||
        number_of(replica, TENURE, &tenure) || number_of(replica, LAST, &last) ||
        number_of(replica, APPLIED, &taking->applied))
        return -1;
    if (seen != epoch || synced != epoch || tenure || taking->prepare.first != last + 1)
        return 0;
    int leads = is_led_by(replica, sender);
    return leads > 0 ? read_session(taking) : leads;
}

static int may_take(const struct work *work, struct taking *taking) {
    const struct things *things = &work->things;
    taking->number = PyLong_FromUnsignedLong(taking->prepare.bucket);
    if (taking->number == NULL)
        return -1;
    int open = PyDict_Contains(things->buckets, taking->number);
    int lacks = open > 0 ? PyDict_Contains(things->no_room, taking->number) : 0;
    if (open <= 0 || lacks)
        return open < 0 || lacks < 0 ? -1 : 0;
    taking->replica = PyDict_GetItemWithError(things->replicas, taking->number);
    if (taking->replica == NULL)
        return PyErr_Occurred() ? -1 : 0;
    return is_in_step(taking, work->sender);
}

static int have_different_numbers(const struct work *work) {
    size_t count = work->all.buckets;
    PyObject *numbers = count > 1 ? PySet_New(NULL) : NULL;
    if (count == 1)
        return 1;
    int failed = numbers == NULL;
    for (size_t i = 0; i < count && !failed; i++)
        failed = PySet_Add(numbers, work->taking[i].number);
    int different = failed ? -1 : PySet_Size(numbers) == (Py_ssize_t)count;
    Py_XDECREF(numbers);
    return different;
}

static int may_take_all(struct work *work) {
    struct p2pkv_unpacker in = work->all.first;
    struct operation operation;
    for (size_t i = 0; i < work->all.buckets; i++) {
        struct taking *taking = &work->taking[i];
        p2pkv_read_prepare(&in, &taking->prepare);
        taking->operations = in;
        int may = may_take(work, taking);
        if (may <= 0)
            return may;
        for (size_t j = 0; j < taking->prepare.count; j++)
            p2pkv_read_operation(work->desk, &in, &operation);
        p2pkv_unpack_array(&in); /* origins */
    }
    return have_different_numbers(work);
}

/* -- the values */

/* How far the values have their places. */
struct placing {
    Py_ssize_t count;
    uint64_t bytes;
};

static uint64_t next_place(const struct work *work, struct placing *placing, uint64_t size) {
    uint64_t place = work->start + placing->bytes + P2PKV_VALUE_HEADER;
    if (work->places != NULL)
        place = PyLong_AsUnsignedLongLong(PyList_GetItem(work->places, placing->count));
    placing->count++;
    placing->bytes += put_extent(size);
    return place;
}

static void list_values(const struct work *work, p2pkv_pulled *values) {
    struct p2pkv_unpacker offsets = work->all.offsets, versions = work->all.versions;
    struct placing placing = {0};
    struct operation operation;
    for (size_t i = 0; i < work->all.buckets; i++) {
        struct p2pkv_unpacker in = work->taking[i].operations;
        for (size_t j = 0; j < work->taking[i].prepare.count; j++) {
            p2pkv_read_operation(work->desk, &in, &operation);
            if (operation.kind != work->desk->put)
                continue;
            *values++ = (p2pkv_pulled){.from = p2pkv_unpack_uint(&offsets),
                                       .to = next_place(work, &placing, operation.size),
                                       .size = operation.size,
                                       .version = p2pkv_unpack_uint(&versions)};
        }
    }
}

/* Takes the values from their sender's memory: 1, 0 (they are not there any more), or -1. */
static int pull(const struct work *work, uint64_t memory, uint64_t bytes) {
    size_t count = work->all.puts;
    p2pkv_pulled one, *values = count <= 1 ? &one : malloc(count * sizeof *values);
    if (values == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    list_values(work, values);
    /* Around the caches, whatever the size: nobody reads a copy soon. */
    PyThreadState *state = work->all.value_bytes >= ALONE_MIN ? PyEval_SaveThread() : NULL;
    int error = p2pkv_pull(memory, bytes, work->desk->arena, work->desk->arena_bytes, values, count,
                           PULL_THREADS, 0);
    if (state != NULL)
        PyEval_RestoreThread(state);
    if (values != &one)
        free(values);
    return !error;
}

/* -- the logs */

static uint64_t stamp_of(const struct work *work, const struct taking *taking, uint64_t seq) {
    return (taking->prepare.epoch << work->desk->seq_bits) + seq;
}

static PyObject *make_item(const struct work *work, const struct taking *taking, PyObject *key,
                           PyObject *size, const struct operation *operation, uint64_t seq,
                           uint64_t offset) {
    PyObject *stamp = PyLong_FromUnsignedLongLong(stamp_of(work, taking, seq));
    PyObject *place = PyLong_FromUnsignedLongLong(offset);
    PyObject *extent = PyLong_FromUnsignedLongLong(put_extent(operation->size));
    PyObject *options = PyTuple_GetItem(work->things.usual, operation->once);
    PyObject *item = stamp && place && extent && options
                         ? PyObject_CallFunctionObjArgs(work->things.object, key, taking->number,
                                                        place, size, extent, options,
                                                        work->things.pin, stamp, NULL)
                         : NULL;
    Py_XDECREF(stamp);
    Py_XDECREF(place);
    Py_XDECREF(extent);
    if (item != NULL && PyList_Append(work->items, item))
        Py_CLEAR(item);
    return item;
}

static PyObject *make_op(const struct work *work, PyObject *key, PyObject *size,
                         const struct operation *operation) {
    PyObject *kind = PyLong_FromLong(operation->kind), *none = PyLong_FromLong(0);
    PyObject *flags = PyLong_FromLong(operation->once);
    PyObject *op = kind && none && flags ? PyObject_CallFunctionObjArgs(work->things.op, kind, key,
                                                                        size, none, flags, NULL)
                                         : NULL;
    Py_XDECREF(kind);
    Py_XDECREF(none);
    Py_XDECREF(flags);
    return op;
}

/* Notes what the primary gave up, to be given up here, too: bucket, key, stamp. */
static PyObject *note_evicted(const struct work *work, const struct taking *taking,
                              const struct operation *operation, uint64_t seq) {
    PyObject *evicted = Py_BuildValue("(Oy#K)", taking->number, operation->key,
                                      (Py_ssize_t)operation->length,
                                      (unsigned long long)stamp_of(work, taking, seq));
    if (evicted != NULL && PyList_Append(work->evicted, evicted))
        Py_CLEAR(evicted);
    return evicted;
}

static int log_operation(const struct work *work, const struct taking *taking, PyObject *log,
                         PyObject *epoch, const struct operation *operation, uint64_t seq,
                         uint64_t offset) {
    PyObject *key = PyBytes_FromStringAndSize(operation->key, (Py_ssize_t)operation->length);
    PyObject *size = PyLong_FromUnsignedLongLong(operation->size);
    PyObject *number = PyLong_FromUnsignedLongLong(seq);
    PyObject *op = key && size ? make_op(work, key, size, operation) : NULL, *staged = NULL;
    if (op != NULL && operation->kind == work->desk->put)
        staged = make_item(work, taking, key, size, operation, seq, offset);
    else if (op != NULL)
        staged = note_evicted(work, taking, operation, seq);
    PyObject *entry = number && staged ? PyObject_CallFunctionObjArgs(work->things.entry, number,
                                                                      epoch, op, staged, NULL)
                                       : NULL;
    int failed = entry == NULL || PyDict_SetItem(log, number, entry);
    Py_XDECREF(key);
    Py_XDECREF(size);
    Py_XDECREF(number);
    Py_XDECREF(op);
    Py_XDECREF(staged);
    Py_XDECREF(entry);
    return failed ? -1 : 0;
}

/* -- what is committed */

/* `object.which = value` */
static int set_number(PyObject *object, enum names which, uint64_t value) {
    PyObject *number = PyLong_FromUnsignedLongLong(value);
    int failed = number == NULL || PyObject_SetAttr(object, name[which], number);
    Py_XDECREF(number);
    return failed ? -1 : 0;
}

/* What is staged of an operation that has only to be carried out: the value of a put, or what is
 * evicted. A new reference; NULL without an exception: it is something else. */
static PyObject *staged_of(const struct work *work, PyObject *log, uint64_t seq) {
    PyObject *number = PyLong_FromUnsignedLongLong(seq);
    PyObject *entry = number ? PyDict_GetItemWithError(log, number) : NULL;
    PyObject *staged = entry ? PyObject_GetAttr(entry, name[STAGED]) : NULL;
    Py_XDECREF(number);
    if (staged == NULL || PyTuple_CheckExact(staged))
        return staged;
    uint64_t stamp = 0;
    int hidden = (PyObject *)Py_TYPE(staged) == work->things.object;
    if (hidden) {
        PyObject *state = PyObject_GetAttr(staged, name[STATE]);
        hidden = state == work->things.allocated && number_of(staged, STAMP, &stamp) == 0 && stamp;
        Py_XDECREF(state);
    }
    if (!hidden)
        Py_CLEAR(staged);
    return staged;
}

static int take_out(PyObject *log, uint64_t from, uint64_t to) {
    int failed = 0;
    for (uint64_t seq = from; seq <= to && !failed; seq++) {
        PyObject *number = PyLong_FromUnsignedLongLong(seq);
        failed = number == NULL || PyDict_DelItem(log, number);
        Py_XDECREF(number);
    }
    return failed ? -1 : 0;
}

/* Notes what is committed, which leaves the log. If there is anything but usual operations it is left
 * to Python. */
static int commit(const struct work *work, const struct taking *taking, PyObject *log) {
    const struct prepare *prepare = &taking->prepare;
    uint64_t last = prepare->first + prepare->count - 1;
    uint64_t end = prepare->commit < last ? prepare->commit : last;
    Py_ssize_t before = PyList_Size(work->committed);
    for (uint64_t seq = taking->applied + 1; seq <= end; seq++) {
        PyObject *staged = staged_of(work, log, seq);
        int failed = staged == NULL || PyList_Append(work->committed, staged);
        Py_XDECREF(staged);
        if (!failed)
            continue;
        PyObject *told = PyErr_Occurred() ? NULL
                                          : Py_BuildValue("(OK)", taking->replica,
                                                          (unsigned long long)prepare->commit);
        failed = told == NULL || PyList_Append(work->told, told) ||
                 PyList_SetSlice(work->committed, before, PY_SSIZE_T_MAX, NULL);
        Py_XDECREF(told);
        return failed ? -1 : 0;
    }
    if (end <= taking->applied)
        return 0;
    return take_out(log, taking->applied + 1, end) ||
           set_number(taking->replica, APPLIED, end) ? -1 : 0;
}

static int log_bucket(const struct work *work, const struct taking *taking,
                      struct placing *placing) {
    struct p2pkv_unpacker in = taking->operations;
    struct operation operation;
    PyObject *log = PyObject_GetAttr(taking->replica, name[LOG]);
    PyObject *epoch = PyLong_FromUnsignedLongLong(taking->prepare.epoch);
    int failed = log == NULL || epoch == NULL;
    for (size_t i = 0; i < taking->prepare.count && !failed; i++) {
        p2pkv_read_operation(work->desk, &in, &operation);
        uint64_t place = 0, seq = taking->prepare.first + i;
        if (operation.kind == work->desk->put)
            place = next_place(work, placing, operation.size);
        failed = log_operation(work, taking, log, epoch, &operation, seq, place);
    }
    failed = failed ||
             set_number(taking->replica, LAST, taking->prepare.first + taking->prepare.count - 1) ||
             commit(work, taking, log);
    Py_XDECREF(log);
    Py_XDECREF(epoch);
    return failed ? -1 : 0;
}

static int log_all(const struct work *work) {
    struct placing placing = {0};
    for (size_t i = 0; i < work->all.buckets; i++)
        if (log_bucket(work, &work->taking[i], &placing))
            return -1;
    return 0;
}

/* -- the answer */

static uint8_t *pack_acks(const struct work *work, uint8_t *at) {
    at = p2pkv_pack_array(at, 1);
    at = p2pkv_pack_array(at, work->all.buckets);
    for (size_t i = 0; i < work->all.buckets; i++) {
        const struct taking *taking = &work->taking[i];
        const struct prepare *prepare = &taking->prepare;
        at = p2pkv_pack_array(at, 5);
        at = p2pkv_pack_uint(at, prepare->bucket);
        at = p2pkv_pack_uint(at, prepare->epoch);
        at = p2pkv_pack_uint(at, prepare->first + prepare->count - 1);
        at = p2pkv_pack_array(at, 2);
        at = p2pkv_pack_uint(at, taking->session);
        at = p2pkv_pack_uint(at, taking->nonce);
        at = p2pkv_pack_array(at, 0);
    }
    return at;
}

/* What of the answer did not leave, as bytes, or None. */
static PyObject *answer(const struct work *work) {
    const p2pkv_prepare_desk *desk = work->desk;
    uint8_t few[1024], *message = few;
    size_t most = P2PKV_PREFIX + P2PKV_HEAD + (work->all.buckets + 1) * ACK_MAX;
    if (most > sizeof few && (message = malloc(most)) == NULL)
        return PyErr_NoMemory();
    uint8_t *head = message + P2PKV_PREFIX, *end = pack_acks(work, head + P2PKV_HEAD);
    put_le(message, (uint64_t)(end - head), 4);
    put_le(message + 4, 0, 8);
    head[0] = desk->version, head[1] = desk->replicated, head[2] = head[3] = 0;
    put_le(head + 4, work->all.request, 8);
    put_le(head + 12, work->revision, 8);
    ssize_t sent = 0, bytes = end - message;
    if (work->fd >= 0)
        sent = send(work->fd, message, (size_t)bytes, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent < 0) /* of what is broken the next receive tells */
        sent = errno == EAGAIN || errno == EINTR ? 0 : bytes;
    PyObject *left = Py_None;
    if (sent == bytes)
        Py_INCREF(left);
    else
        left = PyBytes_FromStringAndSize((char *)message + sent, bytes - sent);
    if (message != few)
        free(message);
    return left;
}

/* -- all of it */

static PyObject *take(struct work *work) {
    work->items = PyList_New(0);
    work->evicted = PyList_New(0);
    work->committed = PyList_New(0);
    work->told = PyList_New(0);
    PyObject *taken = NULL, *left = NULL;
    if (work->items && work->evicted && work->committed && work->told && log_all(work) == 0)
        left = answer(work);
    if (left != NULL)
        taken = Py_BuildValue("(nKOOOOKKN)", (Py_ssize_t)work->all.taken,
                              (unsigned long long)work->all.request, work->items, work->evicted,
                              work->committed, work->told, (unsigned long long)work->all.extents,
                              (unsigned long long)work->all.value_bytes, left);
    Py_XDECREF(work->items);
    Py_XDECREF(work->evicted);
    Py_XDECREF(work->committed);
    Py_XDECREF(work->told);
    return taken;
}

static int has_room(const struct work *work) {
    int has = work->places ? PyList_Size(work->places) == (Py_ssize_t)work->all.puts
                           : work->all.extents <= work->end - work->start;
    return has && work->all.keys_bytes + work->each * work->all.puts <= work->metadata;
}

static int add_length(PyObject *lengths, uint64_t size) {
    PyObject *length = PyLong_FromUnsignedLongLong(put_extent(size));
    int failed = length == NULL || PyList_Append(lengths, length);
    Py_XDECREF(length);
    return failed ? -1 : 0;
}

/* What it takes, as there is no room: the extents of the values, and what the primary gave up. */
static PyObject *wanted(struct work *work) {
    struct operation operation;
    PyObject *lengths = PyList_New(0), *wanted = NULL;
    int failed = (work->evicted = PyList_New(0)) == NULL || lengths == NULL;
    for (size_t i = 0; i < work->all.buckets; i++) {
        const struct taking *taking = &work->taking[i];
        struct p2pkv_unpacker in = taking->operations;
        for (size_t j = 0; j < taking->prepare.count && !failed; j++) {
            p2pkv_read_operation(work->desk, &in, &operation);
            if (operation.kind == work->desk->put) {
                failed = add_length(lengths, operation.size);
                continue;
            }
            PyObject *evicted = note_evicted(work, taking, &operation, taking->prepare.first + j);
            failed = evicted == NULL;
            Py_XDECREF(evicted);
        }
    }
    if (!failed)
        wanted = Py_BuildValue("(OO)", lengths, work->evicted);
    Py_XDECREF(lengths);
    Py_XDECREF(work->evicted);
    return wanted;
}

/* `source`: None, or how the sender's memory is named in the message, its address and bytes. */
static PyObject *take_if_usual(struct work *work, PyObject *source) {
    int may = may_take_all(work);
    if (may > 0 && !has_room(work))
        return wanted(work);
    if (may > 0 && work->all.elsewhere) {
        uint64_t memory = PyLong_AsUnsignedLongLong(PyTuple_GetItem(source, 1));
        uint64_t bytes = PyLong_AsUnsignedLongLong(PyTuple_GetItem(source, 2));
        may = PyErr_Occurred() ? -1 : pull(work, memory, bytes);
    }
    if (may < 0)
        return NULL;
    return may ? take(work) : Py_NewRef(Py_None);
}

static PyObject *take_read(struct work *work, PyObject *source) {
    struct taking one = {0}, *taking = &one;
    if (work->all.buckets > 1)
        taking = calloc(work->all.buckets, sizeof *taking);
    if (taking == NULL)
        return PyErr_NoMemory();
    work->taking = taking;
    PyObject *taken = take_if_usual(work, source);
    for (size_t i = 0; i < work->all.buckets; i++)
        Py_XDECREF(taking[i].number);
    if (taking != &one)
        free(taking);
    return taken;
}

static int read_source(PyObject *source, char **named, Py_ssize_t *bytes) {
    *named = NULL, *bytes = 0;
    return source == Py_None
               ? 0
               : PyBytes_AsStringAndSize(PyTuple_GetItem(source, 0), named, bytes);
}

/* See prepares.py, which names the arguments. None: nothing was done, as one is not usual; nor was it
 * if only room is wanted. */
static PyObject *take_prepares(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    (void)self;
    unsigned long long numbers[ARGUMENTS - OBJECTS];
    if (count != ARGUMENTS)
        return PyErr_Format(PyExc_TypeError, "%zd arguments", count);
    for (int i = 0; i < ARGUMENTS - OBJECTS; i++)
        numbers[i] = PyLong_AsUnsignedLongLongMask(given[i + OBJECTS]);
    const uint8_t *message = (const void *)(uintptr_t)numbers[1];
    struct work work = {.desk = (const void *)(uintptr_t)numbers[0], .fd = (int)numbers[3],
                        .start = numbers[4], .end = numbers[5], .metadata = numbers[6],
                        .each = numbers[7], .revision = numbers[8], .sender = given[3],
                        .places = given[2] == Py_None ? NULL : given[2]};
    struct things *things = &work.things;
    char *named;
    Py_ssize_t bytes;
    if (PyErr_Occurred() || make_names() || read_source(given[1], &named, &bytes) ||
        !PyArg_ParseTuple(given[0], "OOOOOOOOO", &things->replicas, &things->buckets,
                          &things->no_room, &things->usual, &things->object, &things->op,
                          &things->entry, &things->pin, &things->allocated))
        return NULL;
    if (!p2pkv_read_prepares(work.desk, message, (size_t)numbers[2], named, (size_t)bytes,
                             &work.all))
        return Py_NewRef(Py_None);
    return take_read(&work, given[1]);
}

P2PKV_EXPORT PyObject *p2pkv_py_prepare_taker(void) {
    static PyMethodDef method = {"take_prepares", (PyCFunction)(void (*)(void))take_prepares,
                                 METH_FASTCALL, NULL};
    return PyCFunction_NewEx(&method, NULL, NULL);
}
