/*
 * Declares the parts of CPython's stable ABI (3.11 and later) that the bindings use, so that the
 * build needs no Python.h. The names and their meanings are Python's. Add only what Python's manual
 * marks "Part of the Stable ABI". tests/test_native_build.py compares this file with the real
 * headers.
 */
#ifndef P2PKV_PYTHON_ABI_H
#define P2PKV_PYTHON_ABI_H

#include <errno.h>
#include <limits.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>

/* -- Struct layouts and constants */

typedef ssize_t Py_ssize_t;
typedef struct PyTypeObject PyTypeObject;
typedef struct PyThreadState PyThreadState;

typedef struct {
    Py_ssize_t ob_refcnt;
    PyTypeObject *ob_type;
} PyObject;

typedef struct {
    void *buf;
    PyObject *obj;
    Py_ssize_t len, itemsize;
    int readonly, ndim;
    char *format;
    Py_ssize_t *shape, *strides, *suboffsets;
    void *internal;
} Py_buffer;

typedef PyObject *(*PyCFunction)(PyObject *, PyObject *);

typedef struct {
    const char *ml_name;
    PyCFunction ml_meth;
    int ml_flags;
    const char *ml_doc;
} PyMethodDef;

enum { PyBUF_SIMPLE = 0, PyBUF_WRITABLE = 1, PyBUF_FORMAT = 4, PyBUF_ND = 8 };
enum { PyBUF_WRITE = 0x200 };
enum { METH_FASTCALL = 0x80 };
enum { Py_TPFLAGS_BYTES_SUBCLASS = 1 << 27, Py_TPFLAGS_UNICODE_SUBCLASS = 1 << 28 };

/* -- Symbols that the interpreter exports */

extern PyObject _Py_NoneStruct;
extern struct _longobject _Py_TrueStruct;
extern PyTypeObject PyList_Type, PyLong_Type, PyTuple_Type;
extern PyObject *PyExc_IndexError, *PyExc_OSError, *PyExc_OverflowError;
extern PyObject *PyExc_TypeError, *PyExc_ValueError;

void _Py_Dealloc(PyObject *);
void *PyMem_Malloc(size_t);
void *PyMem_Calloc(size_t, size_t);
void *PyMem_Realloc(void *, size_t);
void PyMem_Free(void *);

int Py_AddPendingCall(int (*)(void *), void *);
int Py_IsInitialized(void);
PyThreadState *PyEval_SaveThread(void);
void PyEval_RestoreThread(PyThreadState *);

void PyErr_Clear(void);
PyObject *PyErr_Format(PyObject *, const char *, ...);
PyObject *PyErr_NoMemory(void);
PyObject *PyErr_Occurred(void);
PyObject *PyErr_SetFromErrno(PyObject *);
void PyErr_SetString(PyObject *, const char *);

PyObject *PyCFunction_NewEx(PyMethodDef *, PyObject *, PyObject *);
int PyCallable_Check(PyObject *);
PyObject *PyObject_CallFunctionObjArgs(PyObject *, ...);
unsigned long PyType_GetFlags(PyTypeObject *);
PyObject *_Py_BuildValue_SizeT(const char *, ...);

int PyObject_GetBuffer(PyObject *, Py_buffer *, int);
void PyBuffer_Release(Py_buffer *);
PyObject *PyMemoryView_FromMemory(char *, Py_ssize_t, int);
PyObject *PyMemoryView_FromObject(PyObject *);
PyObject *PyByteArray_FromStringAndSize(const char *, Py_ssize_t);
char *PyByteArray_AsString(PyObject *);

int PyIndex_Check(PyObject *);
PyObject *PyNumber_Index(PyObject *);
PyObject *PyBool_FromLong(long);
PyObject *PyFloat_FromDouble(double);
long PyLong_AsLong(PyObject *);
long long PyLong_AsLongLong(PyObject *);
size_t PyLong_AsSize_t(PyObject *);
Py_ssize_t PyLong_AsSsize_t(PyObject *);
unsigned long long PyLong_AsUnsignedLongLong(PyObject *);
void *PyLong_AsVoidPtr(PyObject *);
PyObject *PyLong_FromSize_t(size_t);
PyObject *PyLong_FromSsize_t(Py_ssize_t);
PyObject *PyLong_FromUnsignedLong(unsigned long);
PyObject *PyLong_FromUnsignedLongLong(unsigned long long);
PyObject *PyLong_FromVoidPtr(void *);

char *PyBytes_AsString(PyObject *);
int PyBytes_AsStringAndSize(PyObject *, char **, Py_ssize_t *);
PyObject *PyBytes_FromStringAndSize(const char *, Py_ssize_t);
Py_ssize_t PyBytes_Size(PyObject *);
const char *PyUnicode_AsUTF8AndSize(PyObject *, Py_ssize_t *);

int PySequence_Check(PyObject *);
PyObject *PySequence_GetSlice(PyObject *, Py_ssize_t, Py_ssize_t);
PyObject *PySequence_GetItem(PyObject *, Py_ssize_t);
Py_ssize_t PySequence_Size(PyObject *);
int PyList_Append(PyObject *, PyObject *);
PyObject *PyList_GetItem(PyObject *, Py_ssize_t);
PyObject *PyList_New(Py_ssize_t);
int PyList_SetItem(PyObject *, Py_ssize_t, PyObject *);
Py_ssize_t PyList_Size(PyObject *);
PyObject *PyTuple_GetItem(PyObject *, Py_ssize_t);
Py_ssize_t PyTuple_Size(PyObject *);

/* -- Equivalents of the macros in Python.h */

#define PY_SSIZE_T_MAX SSIZE_MAX

/* With this variant of Py_BuildValue, the length argument for a "#" in the format is a
 * Py_ssize_t. */
#define Py_BuildValue _Py_BuildValue_SizeT

#define Py_None (&_Py_NoneStruct)
#define Py_True ((PyObject *)&_Py_TrueStruct)
#define Py_RETURN_NONE return Py_NewRef(Py_None)

#define Py_TYPE(object) (((PyObject *)(object))->ob_type)
#define P2PKV_IS(object, flag) ((PyType_GetFlags(Py_TYPE(object)) & (flag)) != 0)
#define PyBytes_Check(object) P2PKV_IS(object, Py_TPFLAGS_BYTES_SUBCLASS)
#define PyUnicode_Check(object) P2PKV_IS(object, Py_TPFLAGS_UNICODE_SUBCLASS)

/* These functions change the reference count directly, as every extension built for 3.11 does.
 * Later versions of Python allow for that (PEP 683). */
static inline void Py_INCREF(void *object) {
    ((PyObject *)object)->ob_refcnt++;
}

static inline void Py_DECREF(void *object) {
    if (--((PyObject *)object)->ob_refcnt == 0)
        _Py_Dealloc(object);
}

static inline void Py_XINCREF(void *object) {
    if (object)
        Py_INCREF(object);
}

static inline void Py_XDECREF(void *object) {
    if (object)
        Py_DECREF(object);
}

static inline PyObject *Py_NewRef(void *object) {
    Py_INCREF(object);
    return object;
}

#define Py_CLEAR(place)                                                                            \
    do {                                                                                           \
        void *cleared = (place);                                                                   \
        (place) = NULL;                                                                            \
        Py_XDECREF(cleared);                                                                       \
    } while (0)

#endif
