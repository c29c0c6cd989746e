/* Converts the buffers, addresses and byte ranges that a Python caller passes into C structs. */
#include "python_abi.h"

#include "python_arguments.h"

/* These are the positions of the fields in `Pools`, Python's tuple of registered memory. */
enum { POOLS_TABLE, POOLS_VIEWS };
enum { CAPACITY_MIN = 4, RANGE_BITS = 62 };

/* -- numbers */

/* Returns true for an int and for the integers of numpy, but not for its arrays. */
static int is_whole_number(PyObject *object) {
    return Py_TYPE(object) == &PyLong_Type || (PyIndex_Check(object) && !PySequence_Check(object));
}

/* Returns the value of a whole number, or SIZE_MAX if it is negative or too large. */
static size_t size_of(PyObject *number) {
    PyObject *plain = Py_TYPE(number) == &PyLong_Type ? Py_NewRef(number) : PyNumber_Index(number);
    size_t size = plain ? PyLong_AsSize_t(plain) : SIZE_MAX;
    Py_XDECREF(plain);
    if (size == SIZE_MAX)
        PyErr_Clear();
    return size;
}

static int is_sequence(PyObject *object) {
    return Py_TYPE(object) == &PyList_Type || Py_TYPE(object) == &PyTuple_Type;
}

/* Returns a new reference to an item of a list or tuple, or NULL past its end. The reference and
 * the check are needed because converting one item may run code that changes the list. */
static PyObject *item_at(PyObject *sequence, size_t i) {
    int is_list = Py_TYPE(sequence) == &PyList_Type;
    if ((Py_ssize_t)i >= (is_list ? PyList_Size : PyTuple_Size)(sequence))
        return NULL;
    return Py_NewRef((is_list ? PyList_GetItem : PyTuple_GetItem)(sequence, (Py_ssize_t)i));
}

/* -- registered addresses */

struct place {
    size_t address, length;
};

/* Returns true, and fills `place`, if the object is a tuple of two whole numbers. */
static int as_place(PyObject *object, struct place *place) {
    if (Py_TYPE(object) != &PyTuple_Type || PyTuple_Size(object) != 2)
        return 0;
    PyObject *address = PyTuple_GetItem(object, 0), *length = PyTuple_GetItem(object, 1);
    if (!is_whole_number(address) || !is_whole_number(length))
        return 0;
    *place = (struct place){size_of(address), size_of(length)};
    return 1;
}

static int contains(const struct p2pkv_pool *pool, struct place place) {
    size_t offset = place.address - pool->address;
    return place.address >= pool->address && offset <= pool->bytes &&
           place.length <= pool->bytes - offset;
}

/* Returns the registered pool that contains a whole range of addresses, or NULL if none does or it
 * is read-only but has to be written to. The pool that was found last is tried first. */
static const struct p2pkv_pool *pool_of(struct p2pkv_memory *memory, struct place place) {
    if (memory->pool_count == 0)
        return NULL;
    if (!contains(&memory->pools[memory->last_pool], place)) {
        size_t low = 0, high = memory->pool_count;
        while (high - low > 1) {
            size_t middle = low + (high - low) / 2;
            if (memory->pools[middle].address <= place.address)
                low = middle;
            else
                high = middle;
        }
        memory->last_pool = low;
    }
    const struct p2pkv_pool *pool = &memory->pools[memory->last_pool];
    return contains(pool, place) && (pool->writable || !memory->writable) ? pool : NULL;
}

int p2pkv_memory_use_pools(struct p2pkv_memory *memory, PyObject *pools) {
    if (pools == Py_None)
        return 0;
    char *bytes;
    Py_ssize_t length;
    PyObject *table = PyTuple_GetItem(pools, POOLS_TABLE);
    if (table == NULL || PyBytes_AsStringAndSize(table, &bytes, &length))
        return -1;
    memory->pools = (const void *)bytes;
    memory->pool_count = (size_t)length / sizeof *memory->pools;
    return 0;
}

/* -- buffers */

/* Returns true if the buffer's format is a simple numeric type. Any other format might contain
 * pointers to Python objects, so protocol/buffers.py has to check it. */
static int has_numbers(const Py_buffer *buffer) {
    const char *format = buffer->format;
    if (format == NULL)
        return 1;
    if (*format != 0 && strchr("@=<>!", *format))
        format++;
    /* In a buffer's format, the prefix Z stands for complex numbers. */
    if (format[0] == 'Z' && format[1] != 0)
        format++;
    if (format[0] == 0 || format[1] != 0)
        return 0;
    /* ctypes reports the format "B" (bytes) for any packed structure or union, so the item size
     * must be checked too. */
    return format[0] == 'B' ? buffer->itemsize == 1
                            : strchr("?bcehHiIlLqQnNfdg", format[0]) != NULL;
}

/* Returns the array with space for one more element, or NULL if there is no memory. */
static void *grown(void *array, size_t count, size_t *capacity, size_t element_bytes) {
    if (count < *capacity)
        return array;
    size_t larger = count ? 4 * count : CAPACITY_MIN;
    if ((array = PyMem_Realloc(array, larger * element_bytes)) != NULL)
        *capacity = larger;
    return array;
}

/* Acquires an object's buffer until `p2pkv_memory_release`. Returns NULL unless the buffer is
 * contiguous, numeric and, if the call writes to it, writable. */
static const Py_buffer *hold_buffer(struct p2pkv_memory *memory, PyObject *object) {
    Py_buffer *buffers =
        grown(memory->buffers, memory->buffer_count, &memory->buffer_capacity, sizeof *buffers);
    if (buffers == NULL)
        return NULL;
    memory->buffers = buffers;
    Py_buffer *buffer = &buffers[memory->buffer_count];
    int flags = PyBUF_ND | PyBUF_FORMAT | (memory->writable ? PyBUF_WRITABLE : 0);
    if (PyObject_GetBuffer(object, buffer, flags)) {
        PyErr_Clear();
        return NULL;
    }
    memory->buffer_count++;
    return has_numbers(buffer) ? buffer : NULL;
}

/* -- values */

int p2pkv_memory_append(struct p2pkv_memory *memory, struct iovec piece) {
    struct iovec *iov = grown(memory->iov, memory->count, &memory->capacity, sizeof *iov);
    if (iov == NULL)
        return 0;
    memory->iov = iov;
    iov[memory->count++] = piece;
    return 1;
}

/* This tracks one value of a call while its pieces of memory are being collected. */
struct value {
    size_t first_piece;
    int64_t bytes;
};

static int add_piece(struct p2pkv_memory *memory, struct value *value, struct iovec piece) {
    if (__builtin_add_overflow(value->bytes, piece.iov_len, &value->bytes))
        return 0;
    if (piece.iov_len == 0)
        return 1;
    /* A null address is left to Python, which raises the error, so no native copy ever uses one. */
    if (piece.iov_base == NULL)
        return 0;
    struct iovec *last =
        memory->count > value->first_piece ? memory->iov + memory->count - 1 : NULL;
    if (last == NULL || (char *)last->iov_base + last->iov_len != piece.iov_base)
        return p2pkv_memory_append(memory, piece);
    last->iov_len += piece.iov_len;
    return 1;
}

static int add_place(struct p2pkv_memory *memory, struct value *value, struct place place) {
    return pool_of(memory, place) != NULL &&
           add_piece(memory, value, (struct iovec){(void *)place.address, place.length});
}

/* A row of a `PieceTable` (calls/operations/piece_tables.py) locates one piece of every KV block:
 * for block n, it has `length` bytes at `address` + n * `stride`. */
struct table_row {
    size_t address, stride, length;
};

/* Returns true if the object is a pair of a block's number and a packed `PieceTable`, which says
 * where the pieces of any block are in memory. */
static int is_block(PyObject *object) {
    return Py_TYPE(object) == &PyTuple_Type && PyTuple_Size(object) == 2 &&
           Py_TYPE(PyTuple_GetItem(object, 0)) == &PyLong_Type &&
           PyBytes_Check(PyTuple_GetItem(object, 1));
}

/* Adds the pieces of memory of a value that is given as a block's number and a table of (address,
 * stride, length) rows. Each piece must be in registered memory. */
static int add_block(struct p2pkv_memory *memory, struct value *value, PyObject *object) {
    PyObject *table = PyTuple_GetItem(object, 1);
    const char *rows = PyBytes_AsString(table);
    size_t block = size_of(PyTuple_GetItem(object, 0)), bytes = (size_t)PyBytes_Size(table);
    struct table_row row;
    if (block == SIZE_MAX || bytes == 0 || bytes % sizeof row != 0)
        return 0;
    for (size_t at = 0; at < bytes; at += sizeof row) {
        memcpy(&row, rows + at, sizeof row);
        struct place place = {.length = row.length};
        if (__builtin_mul_overflow(block, row.stride, &place.address) ||
            __builtin_add_overflow(place.address, row.address, &place.address) ||
            !add_place(memory, value, place))
            return 0;
    }
    return 1;
}

/* Adds to a value the memory that a Python object names: an (address, length) or a buffer. With
 * `takes_parts`, it may also be a sequence of those, or a block's number with a `PieceTable`. */
static int add(struct p2pkv_memory *memory, struct value *value, PyObject *object,
               int takes_parts) {
    struct place place;
    if (as_place(object, &place))
        return add_place(memory, value, place);
    if (is_block(object))
        return takes_parts && add_block(memory, value, object);
    if (!is_sequence(object)) {
        const Py_buffer *buffer = hold_buffer(memory, object);
        return buffer && add_piece(memory, value, (struct iovec){buffer->buf, (size_t)buffer->len});
    }
    int added = takes_parts;
    PyObject *part;
    for (size_t i = 0; added && (part = item_at(object, i)) != NULL; i++) {
        added = add(memory, value, part, 0);
        Py_DECREF(part);
    }
    return added;
}

int64_t p2pkv_memory_take(struct p2pkv_memory *memory, PyObject *object) {
    struct value value = {memory->count, 0};
    /* The value is missing, because the caller's list has shrunk during the call. */
    if (object == NULL) {
        PyErr_Clear();
        return -1;
    }
    Py_INCREF(object);
    int added = add(memory, &value, object, memory->takes_parts);
    Py_DECREF(object);
    if (!added)
        memory->count = value.first_piece;
    return added ? value.bytes : -1;
}

PyObject *p2pkv_memory_allocate(struct p2pkv_memory *memory, PyObject *allocator, size_t size,
                                struct iovec *piece) {
    if (allocator == Py_None) {
        PyObject *bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
        *piece = (struct iovec){bytes ? PyBytes_AsString(bytes) : NULL, size};
        return bytes;
    }
    PyObject *argument = PyLong_FromSize_t(size);
    PyObject *value = argument ? PyObject_CallFunctionObjArgs(allocator, argument, NULL) : NULL;
    Py_XDECREF(argument);
    if (value == NULL)
        return NULL;
    const Py_buffer *buffer = hold_buffer(memory, value);
    if (buffer == NULL || (size_t)buffer->len != size) {
        Py_DECREF(value);
        return PyErr_Format(PyExc_TypeError, "allocator: must return %zu writable bytes", size);
    }
    *piece = (struct iovec){buffer->buf, size};
    return value;
}

void p2pkv_memory_release(struct p2pkv_memory *memory) {
    while (memory->buffer_count > 0)
        PyBuffer_Release(&memory->buffers[--memory->buffer_count]);
    PyMem_Free(memory->buffers);
    PyMem_Free(memory->iov);
}

/* Takes a list of values, `Pools` or None, and the flags `writable` and `takes_parts`. Returns the
 * size of each value, or None if one is invalid or unusual. */
P2PKV_EXPORT PyObject *p2pkv_memory_sizes(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 4)
        return PyErr_Format(PyExc_TypeError, "%zd arguments, not 4", count);
    struct p2pkv_memory memory = {.writable = PyLong_AsLong(args[2]) != 0,
                                  .takes_parts = PyLong_AsLong(args[3]) != 0};
    Py_ssize_t values = PyList_Size(args[0]);
    if (PyErr_Occurred() || p2pkv_memory_use_pools(&memory, args[1]))
        return NULL;
    PyObject *sizes = PyList_New(values);
    for (Py_ssize_t i = 0; sizes != NULL && i < values; i++) {
        int64_t bytes = p2pkv_memory_take(&memory, PyList_GetItem(args[0], i));
        PyObject *size = bytes < 0 ? NULL : PyLong_FromSize_t((size_t)bytes);
        memory.count = 0;
        if (size == NULL || PyList_SetItem(sizes, i, size))
            Py_DECREF(sizes), sizes = NULL;
    }
    p2pkv_memory_release(&memory);
    return sizes != NULL || PyErr_Occurred() ? sizes : Py_NewRef(Py_None);
}

/* -- ranges */

static int as_range_bound(PyObject *object, uint64_t *bound) {
    return object && is_whole_number(object) && (*bound = size_of(object)) >> RANGE_BITS == 0;
}

int p2pkv_take_range(PyObject *ranges, size_t i, struct p2pkv_byte_range *range) {
    PyObject *pair = is_sequence(ranges) ? item_at(ranges, i) : NULL;
    int taken = pair != NULL && is_sequence(pair) && PySequence_Size(pair) == 2;
    if (taken) {
        PyObject *start = item_at(pair, 0), *length = item_at(pair, 1);
        range->length = P2PKV_TO_THE_END;
        taken = as_range_bound(start, &range->start) &&
                (length == Py_None || as_range_bound(length, &range->length));
        Py_XDECREF(start);
        Py_XDECREF(length);
    }
    Py_XDECREF(pair);
    return taken;
}

/* -- helpers for the client's operations in Python */

static PyObject *view_at(struct p2pkv_memory *memory, PyObject *views, PyObject *object) {
    struct place place;
    const struct p2pkv_pool *pool = as_place(object, &place) ? pool_of(memory, place) : NULL;
    PyObject *view = pool ? PyTuple_GetItem(views, pool - memory->pools) : NULL;
    if (view == NULL)
        return NULL;
    Py_ssize_t start = (Py_ssize_t)(place.address - pool->address);
    return PySequence_GetSlice(view, start, start + (Py_ssize_t)place.length);
}

/* Takes (pools, places, writable), where a place is an (address, length). Returns a list with a
 * memoryview of each place, or None unless all are in the registered pools. */
P2PKV_EXPORT PyObject *p2pkv_py_views_at(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 3)
        return PyErr_Format(PyExc_TypeError, "expected 3 arguments, not %zd", count);
    struct p2pkv_memory memory = {.writable = args[2] == Py_True};
    PyObject *views = PyTuple_GetItem(args[0], POOLS_VIEWS), *places = args[1], *place;
    if (views == NULL || p2pkv_memory_use_pools(&memory, args[0]))
        return NULL;
    PyObject *result = is_sequence(places) ? PyList_New(0) : NULL;
    for (size_t i = 0; result != NULL && (place = item_at(places, i)) != NULL; i++) {
        PyObject *view = view_at(&memory, views, place);
        if (view == NULL || PyList_Append(result, view))
            Py_CLEAR(result);
        Py_XDECREF(view);
        Py_DECREF(place);
    }
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}
