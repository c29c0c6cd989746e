/* Converts a caller's memory and byte range arguments for index reads and direct calls.
 *
 * A value's memory is a buffer, an (address, length) in a registered pool, a list or tuple of
 * these, or a (block, table) from calls/operations/piece_tables.py. Each form is converted to a
 * scatter-gather list of pieces. These functions need the GIL. They reject invalid or unusual
 * arguments without raising an exception, and calls/operations/arguments.py then either accepts the
 * argument or reports the error. Include this header after python_abi.h. */
#pragma once
#include "native.h"

/* A pool is memory that the program has registered with the client.
 * calls/operations/registered_memory.py packs this struct. */
struct p2pkv_pool {
    size_t address, bytes, writable;
};

/* The caller's memory that one client call reads or writes. It cannot be freed or resized until
 * `p2pkv_memory_release`: this struct holds a Py_buffer for each buffer, and the call's `Pools`
 * argument keeps the registered pools alive. */
struct p2pkv_memory {
    /* The call reads values into the caller's memory, which must therefore be writable. */
    int writable;
    int takes_parts; /* The caller may give one value as a list or tuple of buffers. */
    /* These are the client's registered pools of memory, sorted by address. */
    const struct p2pkv_pool *pools;
    size_t pool_count, last_pool;
    /* The scatter-gather entries of all values of the call. Appending may reallocate the array. */
    struct iovec *iov;
    size_t count, capacity;
    Py_buffer *buffers;
    size_t buffer_count, buffer_capacity;
};

/* Lets the call name addresses within the registered memory of `pools`, which is a `Pools` or None.
 * Returns -1 with an exception set for any other object. */
int p2pkv_memory_use_pools(struct p2pkv_memory *memory, PyObject *pools);

/* Appends one piece to the list of a call's memory. Returns false if there is no memory for
 * that. */
int p2pkv_memory_append(struct p2pkv_memory *memory, struct iovec piece);

/* Appends one value's memory to the scatter-gather list, and returns its size in bytes. Empty
 * pieces are omitted, and adjacent pieces are merged. Returns -1, with nothing appended, if the
 * argument is invalid or unusual, so that Python has to check it. */
int64_t p2pkv_memory_take(struct p2pkv_memory *memory, PyObject *value);

/* Returns true if a get's `targets` argument is None or an allocator function, rather than a list
 * of existing buffers. */
static inline int p2pkv_is_allocator(PyObject *targets) {
    return targets == Py_None || PyCallable_Check(targets);
}

/* Returns a new object for a value of `size` bytes, and sets `piece` to its memory. The object is
 * bytes if `allocator` is None, and otherwise the writable buffer that `allocator(size)` returns.
 * Returns NULL with an exception set if that fails. */
PyObject *p2pkv_memory_allocate(struct p2pkv_memory *memory, PyObject *allocator, size_t size,
                                struct iovec *piece);

void p2pkv_memory_release(struct p2pkv_memory *memory);

/* Reads the byte range (offset, length) at position `i` of a Python list. Returns false if it is
 * wrong or unusual, so that Python has to check it. */
int p2pkv_take_range(PyObject *ranges, size_t i, struct p2pkv_byte_range *range);
