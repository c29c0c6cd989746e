/* Runs p2pkv's fork hooks (host/forks.py) in a child that C code has forked without notifying
 * Python, as uWSGI does.
 *
 * A pthread_atfork handler cannot call Python, since its thread may not hold the GIL. So it
 * schedules a pending call, which runs as soon as the child's main thread executes Python code. A
 * child that calls exec instead never runs it. */
#include "python_abi.h"

#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "native.h"

static PyObject *callback;
static _Thread_local int is_main_thread;

static int run_callback(void *unused) {
    (void)unused;
    PyObject *result = PyObject_CallFunctionObjArgs(callback, NULL);
    Py_XDECREF(result);
    return result ? 0 : -1;
}

static void before_fork(void) {
    is_main_thread = syscall(SYS_gettid) == getpid();
}

/* Only the main thread runs pending calls. If another thread has forked, the main thread no longer
 * exists, and may have held the lock of their queue. */
static void in_child(void) {
    if (is_main_thread && Py_IsInitialized())
        Py_AddPendingCall(run_callback, NULL);
}

/* Takes the function to call in each child. */
P2PKV_EXPORT PyObject *p2pkv_py_call_after_fork(PyObject *self, PyObject *const *args,
                                                Py_ssize_t count) {
    (void)self;
    if (count != 1)
        return PyErr_Format(PyExc_TypeError, "expected one function");
    if (callback == NULL) {
        if (pthread_atfork(before_fork, NULL, in_child) != 0)
            return PyErr_NoMemory();
        callback = Py_NewRef(args[0]);
    }
    Py_RETURN_NONE;
}
