#ifndef P2PKV_COMMIT_H
#define P2PKV_COMMIT_H

/* Wants python_abi.h before it. */

#include <stddef.h>

/* Makes objects visible, whose versions follow `version`; a list of those that they replace, or None,
 * and nothing was done: not all are of the usual kind. `usual`: the options of a put that has none, and
 * of one that is write-once; what is replaced must have none. `states`: ALLOCATED and COMMITTED, or
 * nothing if the objects are new, and say themselves that they are committed. */
PyObject *p2pkv_commit(size_t index, size_t arena, PyObject *items, PyObject *buckets,
                       PyObject *usual, PyObject *states, unsigned long long version);

#endif
