/* Wraps this library's C functions as built-in functions of Python, for `builtin` in library.py. */
#include "native.h"
#include "python_abi.h"

/* Returns a Python built-in that calls `function`. Its definition is never freed, since functions
 * are bound only once, at import. */
P2PKV_EXPORT PyObject *p2pkv_builtin(const char *name, PyCFunction function) {
    PyMethodDef *definition = malloc(sizeof *definition + strlen(name) + 1);
    if (!definition)
        return PyErr_NoMemory();
    const char *kept_name = strcpy((char *)(definition + 1), name);
    *definition = (PyMethodDef){kept_name, function, METH_FASTCALL, NULL};
    return PyCFunction_NewEx(definition, NULL, NULL);
}
