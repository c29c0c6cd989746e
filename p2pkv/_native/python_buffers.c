/* Allocates uninitialized Python objects for values that are about to be received. */
#include "python_abi.h"

#include <sys/mman.h>

#include "native.h"

enum {
    ALIGNMENT = 64, /* The same as in calls/tensors/header.py. */
    HUGE_PAGE = 2 << 20
};

/* Requests transparent huge pages, since page faults would take longer than filling the memory. */
static void advise_huge_pages(char *memory, size_t size) {
    size_t skip = -(uintptr_t)memory % HUGE_PAGE;
    if (size >= 2 * HUGE_PAGE)
        madvise(memory + skip, (size - skip) / HUGE_PAGE * HUGE_PAGE, MADV_HUGEPAGE);
}

/* Takes a size, and returns a writable memoryview of new memory at a multiple of ALIGNMENT. */
P2PKV_EXPORT PyObject *p2pkv_aligned_bytes(PyObject *self, PyObject *const *args,
                                           Py_ssize_t count) {
    Py_ssize_t size = count == 1 ? PyLong_AsSsize_t(args[0]) : -1;
    if (size < 0 || size > PY_SSIZE_T_MAX - ALIGNMENT)
        return PyErr_Format(PyExc_ValueError, "size: must be a number of bytes");
    PyObject *block = PyByteArray_FromStringAndSize(NULL, size + ALIGNMENT);
    if (block == NULL)
        return NULL;
    char *memory = PyByteArray_AsString(block);
    advise_huge_pages(memory, (size_t)size);
    Py_ssize_t skip = (Py_ssize_t)(-(uintptr_t)memory % ALIGNMENT);
    PyObject *whole = PyMemoryView_FromObject(block);
    PyObject *view = whole ? PySequence_GetSlice(whole, skip, skip + size) : NULL;
    Py_XDECREF(whole);
    Py_DECREF(block);
    return view;
}

/* Takes a size, and returns (an uninitialized bytes object, a writable memoryview of its contents).
 * The view does not keep the bytes object alive. */
P2PKV_EXPORT PyObject *p2pkv_blank_bytes(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t size = count == 1 ? PyLong_AsSsize_t(args[0]) : -1;
    PyObject *blank = PyBytes_FromStringAndSize(NULL, size);
    if (blank == NULL)
        return NULL;
    return Py_BuildValue("NN", blank,
                         PyMemoryView_FromMemory(PyBytes_AsString(blank), size, PyBUF_WRITE));
}
