/* Splits copies between a GPU and a node's memory, since none may cross the boundary between two
 * CUDA registrations. See `GpuArena.cut` in calls/tensors/gpu_arena.py. */
#include "python_abi.h"

#include "native.h"

struct copy {
    int64_t host, gpu, size;
};

/* Returns the index of the first boundary above this address. */
static size_t following(const int64_t *boundaries, size_t count, int64_t address) {
    size_t low = 0;
    while (low < count) {
        size_t middle = low + (count - low) / 2;
        if (boundaries[middle] <= address)
            low = middle + 1;
        else
            count = middle;
    }
    return low;
}

/* Returns the number of a copy's pieces, and writes them to `out` unless that is NULL. */
static size_t cut(struct copy copy, const int64_t *boundaries, size_t count, struct copy *out) {
    size_t pieces = 0;
    for (size_t at = following(boundaries, count, copy.host);
         at < count && boundaries[at] - copy.host < copy.size; at++, pieces++) {
        int64_t size = boundaries[at] - copy.host;
        if (out)
            out[pieces] = (struct copy){copy.host, copy.gpu, size};
        copy = (struct copy){copy.host + size, copy.gpu + size, copy.size - size};
    }
    if (out)
        out[pieces] = copy;
    return pieces + 1;
}

/* Takes two bytes objects, with the sorted boundaries and with the copies. Returns the pieces. */
P2PKV_EXPORT PyObject *p2pkv_cut_copies(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 2 || !PyBytes_Check(args[0]) || !PyBytes_Check(args[1]))
        return PyErr_Format(PyExc_TypeError, "two bytes objects are needed");
    const int64_t *boundaries = (const void *)PyBytes_AsString(args[0]);
    const struct copy *copies = (const void *)PyBytes_AsString(args[1]);
    size_t boundary_count = (size_t)PyBytes_Size(args[0]) / sizeof *boundaries;
    size_t copy_count = (size_t)PyBytes_Size(args[1]) / sizeof *copies, pieces = 0;
    for (size_t i = 0; i < copy_count; i++)
        pieces += cut(copies[i], boundaries, boundary_count, NULL);
    if (pieces == copy_count)
        return Py_NewRef(args[1]);
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(pieces * sizeof *copies));
    struct copy *out = result ? (void *)PyBytes_AsString(result) : NULL;
    for (size_t i = 0; out && i < copy_count; i++)
        out += cut(copies[i], boundaries, boundary_count, out);
    return result;
}
