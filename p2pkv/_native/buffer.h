#ifndef P2PKV_BUFFER_H
#define P2PKV_BUFFER_H

/* To be included after python_abi.h. */
#include <string.h>

/* Whether the elements are plainly numbers. */
static inline int p2pkv_are_numbers(const Py_buffer *buffer) {
    const char *format = buffer->format;
    if (format == NULL)
        return 1;
    if (*format != 0 && strchr("@=<>!", *format))
        format++;
    if (format[0] == 'Z' && format[1] != 0) /* complex */
        format++;
    if (format[0] == 0 || format[1] != 0)
        return 0;
    /* ctypes calls packed structures and unions "B", whatever they hold */
    return format[0] == 'B' ? buffer->itemsize == 1
                            : strchr("?bcehHiIlLqQnNfdg", format[0]) != NULL;
}

/* A caller's buffer that may be written to. -1: an exception is set, or it is left to Python
 * whether that is so (see buffers.py): its elements may be references. */
static inline int p2pkv_take_target(PyObject *object, Py_buffer *buffer) {
    if (PyObject_GetBuffer(object, buffer, PyBUF_WRITABLE | PyBUF_ND | PyBUF_FORMAT))
        return -1;
    if (p2pkv_are_numbers(buffer))
        return 0;
    PyBuffer_Release(buffer);
    return -1;
}

#endif
