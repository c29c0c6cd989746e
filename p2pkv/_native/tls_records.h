/* Protects the TLS 1.3 records that follow the handshake (RFC 8446, sections 5 and 7). Does no I/O.
 *
 * libssl would copy each byte into a buffer of its own before it encrypts, and out of one after it
 * decrypts. Here libcrypto's AES-128-GCM reads and writes the caller's memory instead. The peer may
 * use libssl for the same records. */
#pragma once
#include <stdbool.h>

#include "libssl.h"
#include "native.h"

enum {
    TLS_SECRET_BYTES = 32,
    TLS_HEADER_BYTES = 5,
    TLS_TAG_BYTES = 16,
    TLS_CONTENT_MAX = 1 << 14,
    /* A record without padding has a header, its content, the content's type and a tag. */
    TLS_OVERHEAD = TLS_HEADER_BYTES + 1 + TLS_TAG_BYTES,
    TLS_RECORD_MAX = TLS_CONTENT_MAX + TLS_OVERHEAD,
    TLS_KEY_UPDATE_BYTES = 5 + TLS_OVERHEAD
};

#define FIELD(result, name, ...) result (*name)(__VA_ARGS__);
/* tls.c loads these functions. */
extern struct p2pkv_libcrypto {
    LIBCRYPTO_FUNCTIONS(FIELD)
} p2pkv_libcrypto;

/* The keys for one direction of a connection. */
struct tls_keys {
    EVP_CIPHER_CTX *cipher;
    uint64_t records; /* This many records have used the current key. */
    uint8_t secret[TLS_SECRET_BYTES], iv[12];
};

/* Derives the key from `keys->secret`. This and the functions below return false on failure, after
 * which the keys must not be used again. */
bool tls_keys_derive(struct tls_keys *keys, bool encrypts);
void tls_keys_free(struct tls_keys *keys);

/* Writes a record of `bytes` + TLS_OVERHEAD bytes with the content at `at`, which it advances. */
bool tls_seal(struct tls_keys *keys, uint8_t *record, const struct p2pkv_pieces *from,
              struct p2pkv_cursor *at, size_t bytes);
/* Writes a record of TLS_KEY_UPDATE_BYTES that announces the next key, and switches to that key. */
bool tls_seal_key_update(struct tls_keys *keys, uint8_t *record);

/* Returns the size of the record that begins with this header, or 0 if the header is invalid. */
size_t tls_record_bytes(const uint8_t *header);

/* Decrypts and verifies a whole record. Its data goes to `at` if the pieces have room for it, and
 * `*placed` is then the number of bytes. Otherwise the data stays within the record, and `*left`
 * points to it. A key update has no data. Bytes that fail verification are erased. */
bool tls_open(struct tls_keys *keys, uint8_t *record, const struct p2pkv_pieces *to,
              struct p2pkv_cursor at, size_t room, size_t *placed, struct iovec *left);
