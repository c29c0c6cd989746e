/*
 * What the glue uses of CPython's stable ABI, 3.11 and later, declared here so that the build needs
 * no Python.h. Names and meanings are Python's. Add only what its manual marks "Part of the Stable
 * ABI"; tests/test_native_build.py compares this file with the real headers.
 */
#ifndef P2PKV_PYTHON_ABI_H
#define P2PKV_PYTHON_ABI_H

#include <errno.h>
#include <limits.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>

/* -- layouts and numbers */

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

typedef struct {
    int slot;
    void *pfunc;
} PyType_Slot;

typedef struct {
    const char *name;
    int basicsize, itemsize;
    unsigned flags;
    PyType_Slot *slots;
} PyType_Spec;

enum { PyBUF_SIMPLE = 0, PyBUF_WRITABLE = 1, PyBUF_FORMAT = 4, PyBUF_ND = 8 };
enum { PyBUF_READ = 0x100, PyBUF_WRITE = 0x200 };
enum { METH_NOARGS = 4, METH_O = 8, METH_FASTCALL = 0x80 };
enum { Py_EQ = 2 };
enum { Py_tp_dealloc = 52, Py_tp_methods = 64 };
enum {
    Py_TPFLAGS_DEFAULT = 0,
    Py_TPFLAGS_DISALLOW_INSTANTIATION = 1 << 7,
    Py_TPFLAGS_LONG_SUBCLASS = 1 << 24,
    Py_TPFLAGS_LIST_SUBCLASS = 1 << 25,
    Py_TPFLAGS_TUPLE_SUBCLASS = 1 << 26,
    Py_TPFLAGS_BYTES_SUBCLASS = 1 << 27,
    Py_TPFLAGS_UNICODE_SUBCLASS = 1 << 28,
};

/* -- what the interpreter exports */

extern PyObject _Py_NoneStruct, _Py_NotImplementedStruct;
extern struct _longobject _Py_TrueStruct, _Py_FalseStruct;
extern PyTypeObject PyLong_Type, PyTuple_Type;
extern PyObject *PyExc_IndexError, *PyExc_OSError, *PyExc_OverflowError, *PyExc_SystemError;
extern PyObject *PyExc_TypeError, *PyExc_ValueError;

void _Py_Dealloc(PyObject *);
PyObject *_PyObject_New(PyTypeObject *);
void PyObject_Free(void *);
void *PyMem_Malloc(size_t);
void *PyMem_Calloc(size_t, size_t);
void PyMem_Free(void *);

PyThreadState *PyEval_SaveThread(void);
void PyEval_RestoreThread(PyThreadState *);

int PyErr_CheckSignals(void);
void PyErr_Clear(void);
PyObject *PyErr_Format(PyObject *, const char *, ...);
PyObject *PyErr_NoMemory(void);
PyObject *PyErr_Occurred(void);
PyObject *PyErr_SetFromErrno(PyObject *);
void PyErr_SetString(PyObject *, const char *);

PyObject *PyCFunction_NewEx(PyMethodDef *, PyObject *, PyObject *);
PyObject *PyType_FromSpec(PyType_Spec *);
unsigned long PyType_GetFlags(PyTypeObject *);
int _PyArg_ParseTuple_SizeT(PyObject *, const char *, ...);
PyObject *_Py_BuildValue_SizeT(const char *, ...);

PyObject *_PyObject_CallMethod_SizeT(PyObject *, const char *, const char *, ...);
PyObject *PyObject_CallFunctionObjArgs(PyObject *, ...);
PyObject *PyObject_CallObject(PyObject *, PyObject *);
PyObject *PyObject_GetAttr(PyObject *, PyObject *);
PyObject *PyObject_GetAttrString(PyObject *, const char *);
int PyObject_SetAttr(PyObject *, PyObject *, PyObject *);
int PyObject_IsTrue(PyObject *);
int PyObject_RichCompareBool(PyObject *, PyObject *, int);
PyObject *PyObject_GetIter(PyObject *);
PyObject *PyIter_Next(PyObject *);

int PyObject_GetBuffer(PyObject *, Py_buffer *, int);
void PyBuffer_Release(Py_buffer *);
PyObject *PyMemoryView_FromMemory(char *, Py_ssize_t, int);

PyObject *PyBool_FromLong(long);
double PyFloat_AsDouble(PyObject *);
long PyLong_AsLong(PyObject *);
long long PyLong_AsLongLong(PyObject *);
size_t PyLong_AsSize_t(PyObject *);
Py_ssize_t PyLong_AsSsize_t(PyObject *);
unsigned long long PyLong_AsUnsignedLongLong(PyObject *);
unsigned long long PyLong_AsUnsignedLongLongMask(PyObject *);
void *PyLong_AsVoidPtr(PyObject *);
PyObject *PyLong_FromLong(long);
PyObject *PyLong_FromLongLong(long long);
PyObject *PyLong_FromSize_t(size_t);
PyObject *PyLong_FromSsize_t(Py_ssize_t);
PyObject *PyLong_FromUnsignedLong(unsigned long);
PyObject *PyLong_FromUnsignedLongLong(unsigned long long);
PyObject *PyLong_FromVoidPtr(void *);
PyObject *PyNumber_Add(PyObject *, PyObject *);
PyObject *PyNumber_Subtract(PyObject *, PyObject *);

char *PyBytes_AsString(PyObject *);
int PyBytes_AsStringAndSize(PyObject *, char **, Py_ssize_t *);
PyObject *PyBytes_FromStringAndSize(const char *, Py_ssize_t);
Py_ssize_t PyBytes_Size(PyObject *);
const char *PyUnicode_AsUTF8AndSize(PyObject *, Py_ssize_t *);
PyObject *PyUnicode_InternFromString(const char *);

PyObject *PySequence_GetItem(PyObject *, Py_ssize_t);
Py_ssize_t PySequence_Size(PyObject *);
int PyList_Append(PyObject *, PyObject *);
PyObject *PyList_GetItem(PyObject *, Py_ssize_t);
PyObject *PyList_New(Py_ssize_t);
int PyList_SetItem(PyObject *, Py_ssize_t, PyObject *);
int PyList_SetSlice(PyObject *, Py_ssize_t, Py_ssize_t, PyObject *);
Py_ssize_t PyList_Size(PyObject *);
PyObject *PyTuple_GetItem(PyObject *, Py_ssize_t);
PyObject *PyTuple_New(Py_ssize_t);
PyObject *PyTuple_Pack(Py_ssize_t, ...);
int PyTuple_SetItem(PyObject *, Py_ssize_t, PyObject *);
Py_ssize_t PyTuple_Size(PyObject *);

int PyDict_Contains(PyObject *, PyObject *);
int PyDict_DelItem(PyObject *, PyObject *);
PyObject *PyDict_GetItemWithError(PyObject *, PyObject *);
int PyDict_SetItem(PyObject *, PyObject *, PyObject *);
int PySet_Add(PyObject *, PyObject *);
int PySet_Contains(PyObject *, PyObject *);
PyObject *PySet_New(PyObject *);
Py_ssize_t PySet_Size(PyObject *);

/* -- what Python.h has as macros */

#define PY_SSIZE_T_MAX SSIZE_MAX
#define PyObject_HEAD PyObject ob_base;
#define PyObject_New(layout, type) ((layout *)_PyObject_New(type))

/* In their formats, the length after "#" is a Py_ssize_t. */
#define PyArg_ParseTuple _PyArg_ParseTuple_SizeT
#define Py_BuildValue _Py_BuildValue_SizeT
#define PyObject_CallMethod _PyObject_CallMethod_SizeT

#define Py_None (&_Py_NoneStruct)
#define Py_NotImplemented (&_Py_NotImplementedStruct)
#define Py_True ((PyObject *)&_Py_TrueStruct)
#define Py_False ((PyObject *)&_Py_FalseStruct)
#define Py_RETURN_NONE return Py_NewRef(Py_None)
#define Py_RETURN_TRUE return Py_NewRef(Py_True)
#define Py_RETURN_FALSE return Py_NewRef(Py_False)

#define Py_TYPE(object) (((PyObject *)(object))->ob_type)
#define P2PKV_IS(object, flag) ((PyType_GetFlags(Py_TYPE(object)) & (flag)) != 0)
#define PyBytes_Check(object) P2PKV_IS(object, Py_TPFLAGS_BYTES_SUBCLASS)
#define PyList_Check(object) P2PKV_IS(object, Py_TPFLAGS_LIST_SUBCLASS)
#define PyLong_Check(object) P2PKV_IS(object, Py_TPFLAGS_LONG_SUBCLASS)
#define PyTuple_Check(object) P2PKV_IS(object, Py_TPFLAGS_TUPLE_SUBCLASS)
#define PyUnicode_Check(object) P2PKV_IS(object, Py_TPFLAGS_UNICODE_SUBCLASS)
#define PyTuple_CheckExact(object) (Py_TYPE(object) == &PyTuple_Type)

/* Counted in place, as by any extension built for 3.11: later versions allow for that (PEP 683). */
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
