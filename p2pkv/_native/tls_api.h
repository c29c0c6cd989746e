/* Provides TLS 1.3 with a pre-shared key, using the system's libssl. tls.c explains how it
 * preserves the poll() semantics of a plain socket. One thread at a time may use a `p2pkv_tls`. */
#pragma once
#include "native.h"

enum { P2PKV_TLS_KEY_BYTES = 32 };

/* Loads libssl from `file`. Returns NULL, or why that failed. Call it on one thread at a time, and
 * never again after it has succeeded. */
P2PKV_EXPORT const char *p2pkv_tls_load(const char *file);

/* Creates the TLS state for one connection, as the server if `accepts` is set and otherwise as the
 * client. Returns NULL if out of memory. The sending key is updated after every `records_per_key`
 * records. */
P2PKV_EXPORT p2pkv_tls *p2pkv_tls_new(const uint8_t *key, int accepts, uint64_t records_per_key);
/* Drops a reference to a connection's TLS state. It does nothing for NULL, and never touches a
 * socket. */
P2PKV_EXPORT void p2pkv_tls_release(p2pkv_tls *tls);

/* Continues the handshake with the input available on `fd`, or without input if `fd` is -1. Returns
 * 0 once the peer is authenticated, EAGAIN, EBADMSG if authentication failed, P2PKV_CLOSED, or the
 * socket's errno. It sends nothing: the caller sends the output of `p2pkv_tls_take_output`. */
P2PKV_EXPORT int p2pkv_tls_handshake(p2pkv_tls *tls, int fd);
P2PKV_EXPORT size_t p2pkv_tls_take_output(p2pkv_tls *tls, char *to, size_t most);

/* Returns whether the last send encrypted one more byte than it reported as sent, which it does
 * while TLS records are still buffered (see tls.c). The next send must then begin with that
 * byte. */
P2PKV_EXPORT int p2pkv_tls_is_ahead(const p2pkv_tls *tls);
/* Returns whether libssl has rejected what it received. */
P2PKV_EXPORT int p2pkv_tls_has_refused(const p2pkv_tls *tls);
