/* Makes a TLS connection behave like a plain socket. libssl implements the protocol.
 *
 * Threads and event loops, in C and in Python, use a connection one at a time and wait with poll().
 * They cannot see the bytes that are buffered here. Two rules make this safe.
 *
 * Receiving: libssl reads copies of the socket's bytes (MSG_PEEK). The bytes are removed from the
 * socket only when libssl has no more plaintext to return. The socket therefore stays readable
 * while there is anything to receive.
 *
 * Sending: until the kernel has accepted all records, their last plaintext byte is not reported as
 * sent. The caller therefore waits until the socket is writable and calls again, and that call
 * skips the byte. A caller's memory is never read after its call returns. */
#include "tls.h"

#include <dlfcn.h>
#include <errno.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "libssl.h"

#define CONSTANT(name, value) name = value,
enum { LIBSSL_CONSTANTS(CONSTANT) };

enum {
    RECORD = SSL3_RT_MAX_PLAIN_LENGTH,
    RECORD_OVERHEAD = 22,
    /* One system call receives at most this many bytes of TLS records. */
    READ_AHEAD = 4 * (RECORD + RECORD_OVERHEAD),
    /* One system call sends the TLS records of up to this many bytes of plaintext. */
    BATCH = 7 * RECORD,
    SENT_MAX = 9 * BATCH, /* One send encrypts at most this many bytes. */
    EXIT_WAIT_MS = 200
};

static const char IDENTITY[] = "p2pkv";

#define FIELD(result, name, ...) result (*name)(__VA_ARGS__);
static struct {
    LIBSSL_FUNCTIONS(FIELD)
    SSL_CTX *context;
    BIO_METHOD *method;
} ssl;

struct p2pkv_tls {
    SSL *ssl;
    _Atomic int references;
    int fd; /* libssl's callbacks use this socket, which each send or receive sets again. */
    /* This errno, or P2PKV_CLOSED, has ended receiving on the TLS connection. It is 0 until
     * then. */
    int error;
    bool proven;
    /* libssl has requested more input during the current receive or handshake, and the socket had
     * none. */
    bool starved;
    size_t peeked; /* libssl has copies of this many bytes that are still in the socket. */
    bool ahead;
    struct {
        char *bytes;
        size_t start, end, capacity;
    } out; /* These encrypted records wait until the socket takes them. */
    uint64_t records, records_per_key;
    uint8_t key[P2PKV_TLS_KEY_BYTES];
};

static size_t least(size_t a, size_t b) {
    return a < b ? a : b;
}

/* -- exit. libssl frees its state at exit(), while a node's threads may still be running. */

static _Atomic int users;
static _Atomic bool exiting;

static bool enter(void) {
    users++;
    if (!exiting)
        return true;
    users--;
    errno = ESHUTDOWN;
    return false;
}

/* Waits at exit until no thread is inside libssl, for at most EXIT_WAIT_MS. The limit is needed
 * because a forked child inherits `users`, but not the threads that would decrement it. */
static void stop_users(void) {
    exiting = true;
    for (int ms = 0; users > 0 && ms < EXIT_WAIT_MS; ms++)
        usleep(1000);
}

/* -- what libssl calls */

static void drop_peeked(p2pkv_tls *tls) {
    /* This buffer is never filled, since TCP discards the bytes that are received with
     * MSG_TRUNC. */
    static char unread[2 * READ_AHEAD];
    while (tls->peeked > 0 && !tls->error) {
        size_t bytes = least(tls->peeked, sizeof unread);
        ssize_t dropped = recv(tls->fd, unread, bytes, MSG_DONTWAIT | MSG_TRUNC);
        if (dropped > 0)
            tls->peeked -= (size_t)dropped;
        else
            tls->error = ECONNRESET;
    }
}

static int give_input(BIO *bio, char *to, int most) {
    p2pkv_tls *tls = ssl.BIO_get_data(bio);
    drop_peeked(tls);
    if (tls->fd >= 0 && !tls->error) {
        ssize_t got = recv(tls->fd, to, (size_t)most, MSG_DONTWAIT | MSG_PEEK);
        if (got > 0)
            return (int)(tls->peeked = (size_t)got);
        if (got == 0 || (errno != EAGAIN && errno != EINTR))
            tls->error = got == 0 ? P2PKV_CLOSED : errno;
    }
    tls->starved = true;
    ssl.BIO_set_flags(bio, BIO_FLAGS_READ | BIO_FLAGS_SHOULD_RETRY);
    return -1;
}

static bool reserve(p2pkv_tls *tls, size_t more) {
    if (tls->out.end + more <= tls->out.capacity)
        return true;
    char *bytes = realloc(tls->out.bytes, tls->out.end + more);
    if (bytes != NULL)
        tls->out.bytes = bytes, tls->out.capacity = tls->out.end + more;
    return bytes != NULL;
}

static int keep_output(BIO *bio, const char *from, int bytes) {
    p2pkv_tls *tls = ssl.BIO_get_data(bio);
    if (!reserve(tls, (size_t)bytes))
        return -1;
    memcpy(tls->out.bytes + tls->out.end, from, (size_t)bytes);
    tls->out.end += (size_t)bytes;
    return bytes;
}

static long control(BIO *bio, int command, long number, void *pointer) {
    return command == BIO_CTRL_FLUSH;
}

static unsigned give_key(SSL *connection, const char *identity, unsigned char *to, unsigned most) {
    const p2pkv_tls *tls = ssl.BIO_get_data(ssl.SSL_get_rbio(connection));
    if (most < sizeof tls->key || identity == NULL || strcmp(identity, IDENTITY) != 0)
        return 0;
    memcpy(to, tls->key, sizeof tls->key);
    return sizeof tls->key;
}

static unsigned offer_key(SSL *connection, const char *hint, char *identity, unsigned identity_most,
                          unsigned char *to, unsigned most) {
    if (identity_most < sizeof IDENTITY)
        return 0;
    return give_key(connection, strcpy(identity, IDENTITY), to, most);
}

/* -- setting up */

static bool configure(SSL_CTX *context, BIO_METHOD *method) {
    ssl.SSL_CTX_set_psk_client_callback(context, offer_key);
    ssl.SSL_CTX_set_psk_server_callback(context, give_key);
    ssl.SSL_CTX_clear_options(context, SSL_OP_ALLOW_NO_DHE_KEX);
    ssl.SSL_CTX_ctrl(context, SSL_CTRL_SET_SESS_CACHE_MODE, SSL_SESS_CACHE_OFF, NULL);
    ssl.SSL_CTX_ctrl(context, SSL_CTRL_SET_READ_AHEAD, 1, NULL);
    ssl.SSL_CTX_set_default_read_buffer_len(context, READ_AHEAD);
    return ssl.SSL_CTX_ctrl(context, SSL_CTRL_SET_MIN_PROTO_VERSION, TLS1_3_VERSION, NULL) &&
           ssl.SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") &&
           ssl.SSL_CTX_set_num_tickets(context, 0) && ssl.BIO_meth_set_read(method, give_input) &&
           ssl.BIO_meth_set_write(method, keep_output) && ssl.BIO_meth_set_ctrl(method, control);
}

const char *p2pkv_tls_load(const char *file) {
    void *library = dlopen(file, RTLD_NOW | RTLD_LOCAL);
    if (library == NULL)
        return dlerror();
#define LOAD(result, name, ...)                                 \
    if ((*(void **)&ssl.name = dlsym(library, #name)) == NULL) \
        return dlerror();
    LIBSSL_FUNCTIONS(LOAD)
    ssl.context = ssl.SSL_CTX_new(ssl.TLS_method());
    ssl.method = ssl.BIO_meth_new(BIO_TYPE_SOURCE_SINK, IDENTITY);
    if (ssl.context == NULL || ssl.method == NULL || !configure(ssl.context, ssl.method)) {
        ssl.ERR_clear_error();
        return "libssl does not offer TLS 1.3 with AES-128-GCM";
    }
    /* This exit handler runs before libssl's own, because it is registered later. */
    atexit(stop_users);
    return NULL;
}

p2pkv_tls *p2pkv_tls_new(const uint8_t *key, int accepts, uint64_t records_per_key) {
    if (!enter())
        return NULL;
    p2pkv_tls *tls = malloc(sizeof *tls);
    SSL *connection = tls ? ssl.SSL_new(ssl.context) : NULL;
    BIO *bio = connection ? ssl.BIO_new(ssl.method) : NULL;
    if (bio != NULL) {
        *tls = (p2pkv_tls){.ssl = connection, .references = 1, .records_per_key = records_per_key};
        memcpy(tls->key, key, sizeof tls->key);
        ssl.BIO_set_data(bio, tls);
        ssl.BIO_set_init(bio, 1);
        ssl.SSL_set_bio(connection, bio, bio);
        /* The client verifies certificates but trusts no certificate authority. It therefore
         * rejects any server that presents a certificate instead of using the pre-shared key. */
        if (!accepts)
            ssl.SSL_set_verify(connection, SSL_VERIFY_PEER, NULL);
        (accepts ? ssl.SSL_set_accept_state : ssl.SSL_set_connect_state)(connection);
    } else {
        ssl.SSL_free(connection), ssl.ERR_clear_error();
        free(tls), tls = NULL;
    }
    users--;
    return tls;
}

p2pkv_tls *p2pkv_tls_retain(p2pkv_tls *tls) {
    if (tls != NULL)
        tls->references++;
    return tls;
}

void p2pkv_tls_release(p2pkv_tls *tls) {
    if (tls == NULL || --tls->references > 0 || !enter())
        return;
    ssl.SSL_free(tls->ssl);
    users--;
    free(tls->out.bytes), free(tls);
}

/* -- receiving */

/* Marks the connection as failed after a libssl error. Shutting down the read side makes the socket
 * readable, so that any thread in poll() sees the error. The write side stays open, because a peer
 * that saw a close would reclaim arena memory that this process may still be using. */
static void fail(p2pkv_tls *tls, int error) {
    /* Clear this thread's OpenSSL error queue, or other users of libssl would see the error. */
    ssl.ERR_clear_error();
    tls->error = error, tls->proven = false;
    shutdown(tls->fd, SHUT_RD);
}

static void end_reading(p2pkv_tls *tls) {
    if (!ssl.SSL_has_pending(tls->ssl))
        drop_peeked(tls);
    users--;
}

int p2pkv_tls_handshake(p2pkv_tls *tls, int fd) {
    if (tls->error || !enter())
        return tls->error ? tls->error : errno;
    tls->fd = fd, tls->starved = false;
    bool done = ssl.SSL_do_handshake(tls->ssl) == 1;
    /* libssl counts a TLS session as reused if the pre-shared key has authenticated it. */
    tls->proven = done && ssl.SSL_session_reused(tls->ssl);
    if (!tls->proven && (done || !tls->starved))
        fail(tls, EBADMSG);
    end_reading(tls);
    return tls->proven ? 0 : tls->error ? tls->error : EAGAIN;
}

/* Decrypts into the pieces until they are full or libssl has nothing left. libssl gives out no byte
 * of a record before it has verified all of it. */
static size_t decrypt(p2pkv_tls *tls, const struct iovec *pieces, size_t count) {
    size_t done = 0;
    for (const struct iovec *piece = pieces; piece < pieces + count; piece++) {
        for (size_t at = 0, got; at < piece->iov_len; at += got, done += got) {
            if (done > 0 && !ssl.SSL_has_pending(tls->ssl))
                return done;
            if (ssl.SSL_read_ex(tls->ssl, (char *)piece->iov_base + at, piece->iov_len - at, &got))
                continue;
            if (!tls->starved)
                fail(tls, EBADMSG);
            return done;
        }
    }
    return done;
}

ssize_t p2pkv_tls_receive(p2pkv_tls *tls, int fd, const struct iovec *pieces, size_t count) {
    if (tls->proven && !tls->error) {
        if (!enter())
            return -1;
        tls->fd = fd, tls->starved = false;
        size_t done = decrypt(tls, pieces, count);
        end_reading(tls);
        if (done > 0)
            return (ssize_t)done;
    }
    /* A close without TLS's close_notify cannot truncate data unnoticed, because messages carry
     * their lengths. */
    if (tls->error == P2PKV_CLOSED)
        return 0;
    errno = tls->error ? tls->error : EAGAIN;
    return -1;
}

/* -- sending */

static void forget_output(p2pkv_tls *tls) {
    free(tls->out.bytes);
    memset(&tls->out, 0, sizeof tls->out);
}

size_t p2pkv_tls_take_output(p2pkv_tls *tls, char *to, size_t most) {
    size_t bytes = least(tls->out.end - tls->out.start, most);
    if (bytes > 0)
        memcpy(to, tls->out.bytes + tls->out.start, bytes);
    if ((tls->out.start += bytes) == tls->out.end)
        forget_output(tls);
    return bytes;
}

/* Sends the pending TLS records. Returns 0 if the kernel has taken all, and otherwise an errno. */
static int flush(p2pkv_tls *tls, int flags) {
    size_t bytes = tls->out.end - tls->out.start;
    flags |= MSG_DONTWAIT | MSG_NOSIGNAL;
    ssize_t sent = bytes ? send(tls->fd, tls->out.bytes + tls->out.start, bytes, flags) : 0;
    if (sent < 0)
        return errno;
    if ((tls->out.start += (size_t)sent) < tls->out.end)
        return EAGAIN;
    tls->out.start = tls->out.end = 0;
    return 0;
}

/* Encrypts the next `bytes` as one TLS record, and advances the cursor. */
static bool encrypt_record(p2pkv_tls *tls, const struct p2pkv_pieces *from, struct p2pkv_cursor *at,
                           size_t bytes) {
    char gathered[RECORD];
    const char *plain = gathered;
    for (size_t done = 0, n; done < bytes; done += n) {
        const char *part = (char *)from->iov[at->index].iov_base + at->offset;
        n = least(from->iov[at->index].iov_len - at->offset, bytes - done);
        if (n == bytes)
            plain = part;
        else
            memcpy(gathered + done, part, n);
        p2pkv_advance(from, at, n);
    }
    if (++tls->records % tls->records_per_key == 0 &&
        !ssl.SSL_key_update(tls->ssl, SSL_KEY_UPDATE_NOT_REQUESTED))
        return false;
    return ssl.SSL_write_ex(tls->ssl, plain, bytes, &(size_t){0});
}

static bool encrypt_batch(p2pkv_tls *tls, const struct p2pkv_pieces *from, struct p2pkv_cursor *at,
                          size_t bytes) {
    bool ok = reserve(tls, bytes + (bytes / RECORD + 1) * RECORD_OVERHEAD);
    for (size_t done = 0; ok && done < bytes; done += RECORD)
        ok = encrypt_record(tls, from, at, least(bytes - done, RECORD));
    return ok;
}

ssize_t p2pkv_tls_send(p2pkv_tls *tls, int fd, const struct iovec *pieces, size_t count) {
    struct p2pkv_pieces from = {.count = count, .iov = pieces};
    for (size_t i = 0; i < count && from.bytes < SENT_MAX; i++)
        from.bytes = least(from.bytes + pieces[i].iov_len, SENT_MAX);
    if (!tls->proven)
        return errno = tls->error ? tls->error : ENOTCONN, -1;
    if (from.bytes == 0 || !enter())
        return from.bytes == 0 ? 0 : -1;
    tls->fd = fd;
    size_t done = tls->ahead;
    struct p2pkv_cursor at = {0, 0};
    p2pkv_advance(&from, &at, done);
    int error = flush(tls, 0);
    while (!error && done < from.bytes) {
        size_t bytes = least(from.bytes - done, BATCH);
        done += bytes;
        if (encrypt_batch(tls, &from, &at, bytes))
            error = flush(tls, done < from.bytes ? MSG_MORE : 0);
        else
            fail(tls, error = ENOMEM);
    }
    users--;
    if (!error)
        forget_output(tls);
    tls->ahead = error && done > 0;
    done -= tls->ahead;
    return done > 0 ? (ssize_t)done : (errno = error, -1);
}

int p2pkv_tls_is_ahead(const p2pkv_tls *tls) {
    return tls->ahead;
}

int p2pkv_tls_has_refused(const p2pkv_tls *tls) {
    return tls->error == EBADMSG;
}
