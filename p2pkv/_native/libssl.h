/* Declares the subset of the OpenSSL 1.1.1, 3 and 4 API that p2pkv uses, so that the build needs no
 * OpenSSL headers. tests/transport/test_tls.py compares this file with the real headers. */
#pragma once
#include <stddef.h>
#include <stdint.h>

typedef struct ssl_st SSL;
typedef struct ssl_ctx_st SSL_CTX;
typedef struct ssl_method_st SSL_METHOD;
typedef struct bio_st BIO;
typedef struct bio_method_st BIO_METHOD;
typedef struct x509_store_ctx_st X509_STORE_CTX;

/* Lists the functions that are loaded from libssl, each with its result, name and parameters. */
#define LIBSSL_FUNCTIONS(F)                                                                        \
    F(const SSL_METHOD *, TLS_method, void)                                                        \
    F(SSL_CTX *, SSL_CTX_new, const SSL_METHOD *)                                                  \
    F(long, SSL_CTX_ctrl, SSL_CTX *, int, long, void *)                                            \
    F(uint64_t, SSL_CTX_clear_options, SSL_CTX *, uint64_t)                                        \
    F(int, SSL_CTX_set_ciphersuites, SSL_CTX *, const char *)                                      \
    F(int, SSL_CTX_set_num_tickets, SSL_CTX *, size_t)                                             \
    F(void, SSL_CTX_set_default_read_buffer_len, SSL_CTX *, size_t)                                \
    F(void, SSL_set_verify, SSL *, int, int (*)(int, X509_STORE_CTX *))                            \
    F(void, SSL_CTX_set_psk_client_callback, SSL_CTX *,                                            \
      unsigned (*)(SSL *, const char *, char *, unsigned, unsigned char *, unsigned))              \
    F(void, SSL_CTX_set_psk_server_callback, SSL_CTX *,                                            \
      unsigned (*)(SSL *, const char *, unsigned char *, unsigned))                                \
    F(SSL *, SSL_new, SSL_CTX *)                                                                   \
    F(void, SSL_free, SSL *)                                                                       \
    F(void, SSL_set_bio, SSL *, BIO *, BIO *)                                                      \
    F(BIO *, SSL_get_rbio, const SSL *)                                                            \
    F(void, SSL_set_accept_state, SSL *)                                                           \
    F(void, SSL_set_connect_state, SSL *)                                                          \
    F(int, SSL_do_handshake, SSL *)                                                                \
    F(int, SSL_session_reused, const SSL *)                                                        \
    F(int, SSL_key_update, SSL *, int)                                                             \
    F(int, SSL_has_pending, const SSL *)                                                           \
    F(int, SSL_read_ex, SSL *, void *, size_t, size_t *)                                           \
    F(int, SSL_write_ex, SSL *, const void *, size_t, size_t *)                                    \
    F(BIO_METHOD *, BIO_meth_new, int, const char *)                                               \
    F(int, BIO_meth_set_read, BIO_METHOD *, int (*)(BIO *, char *, int))                           \
    F(int, BIO_meth_set_write, BIO_METHOD *, int (*)(BIO *, const char *, int))                    \
    F(int, BIO_meth_set_ctrl, BIO_METHOD *, long (*)(BIO *, int, long, void *))                    \
    F(BIO *, BIO_new, const BIO_METHOD *)                                                          \
    F(void, BIO_set_data, BIO *, void *)                                                           \
    F(void *, BIO_get_data, BIO *)                                                                 \
    F(void, BIO_set_init, BIO *, int)                                                              \
    F(void, BIO_set_flags, BIO *, int)                                                             \
    F(void, ERR_clear_error, void)

#define LIBSSL_CONSTANTS(C)                                                                        \
    C(TLS1_3_VERSION, 0x304)                                                                       \
    C(SSL3_RT_MAX_PLAIN_LENGTH, 16384)                                                             \
    C(SSL_CTRL_SET_READ_AHEAD, 41)                                                                 \
    C(SSL_CTRL_SET_SESS_CACHE_MODE, 44)                                                            \
    C(SSL_CTRL_SET_MIN_PROTO_VERSION, 123)                                                         \
    C(SSL_SESS_CACHE_OFF, 0)                                                                       \
    C(SSL_OP_ALLOW_NO_DHE_KEX, 0x400)                                                              \
    C(SSL_VERIFY_PEER, 1)                                                                          \
    C(SSL_KEY_UPDATE_NOT_REQUESTED, 0)                                                             \
    C(BIO_TYPE_SOURCE_SINK, 0x400)                                                                 \
    C(BIO_CTRL_FLUSH, 11)                                                                          \
    C(BIO_FLAGS_READ, 1)                                                                           \
    C(BIO_FLAGS_SHOULD_RETRY, 8)
