#ifndef P2PKV_READ_CLIENT_H
#define P2PKV_READ_CLIENT_H

/*
 * One read connection, for whole calls: read_client.c and read_batch.c. To be included after
 * python_abi.h. Functions that are given `state` are called without the GIL, and take it only to see to
 * signals (NULL: on a thread that has none): they return 0, an error as `p2pkv_recv_all` has them, or -1: a signal's handler raised.
 */
#include "native.h"
#include "read_protocol.h"

struct request {
    uint8_t *bytes;
    size_t length;
};

/* Room for the body of a request, whose head is written; NULL, and MemoryError, if there is none. */
uint8_t *read_link_begin(p2pkv_read_link *link, uint32_t kind, size_t count, size_t body,
                         struct request *request);

/* Sends it, and frees it. */
int read_link_send(p2pkv_read_link *link, struct request *request, int64_t deadline_ns,
                   PyThreadState **state);

/* Head and table of the reply, which is sound. The table is to be given to `read_link_free_table`. */
int read_link_table(p2pkv_read_link *link, uint8_t **table, int64_t deadline_ns,
                    PyThreadState **state);
void read_link_free_table(const p2pkv_read_link *link, uint8_t *table);

/* Has the whole payload, if it is small, in the buffer from `start` on. */
int read_link_ahead(p2pkv_read_link *link, int64_t deadline_ns, PyThreadState **state);

/* Fills the pieces with the next bytes of the payload. */
int read_link_into(p2pkv_read_link *link, const struct p2pkv_pieces *pieces, int64_t deadline_ns,
                   PyThreadState **state);

/* Makes the `Owners` of read_batch.c. */
PyObject *p2pkv_py_read_owners(PyObject *members, PyObject *links, PyObject *keep, int64_t timeout_ns,
                      int64_t patience_ns, int part);

#endif
