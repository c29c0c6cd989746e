/* Makes a TLS connection behave like a plain socket. libssl performs the handshake, and
 * tls_records.c protects what follows.
 *
 * Threads and event loops, in C and in Python, use a connection one at a time and wait with poll().
 * They cannot see the bytes that are buffered here. Two rules make this safe.
 *
 * Receiving: records are read as copies of the socket's bytes (MSG_PEEK). The bytes are removed
 * from the socket only when no data is left to return. The socket therefore stays readable while
 * there is anything to receive.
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

#include "tls_records.h"

#define CONSTANT(name, value) name = value,
enum { LIBSSL_CONSTANTS(CONSTANT) };

enum {
    /* One system call receives at most this many bytes of TLS records. */
    READ_AHEAD = 4 * TLS_RECORD_MAX,
    /* One system call sends the TLS records of up to this many bytes of plaintext. */
    BATCH = 7 * TLS_CONTENT_MAX,
    SENT_MAX = 9 * BATCH, /* One send encrypts at most this many bytes. */
    EXIT_WAIT_MS = 200
};

static const char IDENTITY[] = "p2pkv";

static struct {
    LIBSSL_FUNCTIONS(FIELD)
    SSL_CTX *context;
    BIO_METHOD *method;
} ssl;

struct p2pkv_tls {
    SSL *ssl; /* This is NULL once the handshake is done. */
    bool accepts;
    int secrets; /* The handshake has produced this many of the two directions' secrets. */
    struct tls_keys sending, receiving;
    _Atomic int references;
    int fd; /* Each handshake step, send or receive sets the socket again. */
    /* This errno, or P2PKV_CLOSED, has ended receiving on the TLS connection. It is 0 until
     * then. */
    int error;
    bool proven;
    /* libssl has requested more input during this handshake step, and the socket had none. */
    bool starved;
    struct {
        uint8_t *bytes; /* It has room for READ_AHEAD bytes. */
        size_t start, end;
    } in;                /* These received records, or their beginning, are still encrypted. */
    struct iovec opened; /* This data within `in` is decrypted, and has not been returned yet. */
    size_t peeked;       /* `in` has copies of this many bytes that are still in the socket. */
    bool ahead;
    struct {
        char *bytes;
        size_t start, end, capacity;
    } out; /* These encrypted records wait until the socket takes them. */
    uint64_t records_per_key;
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

/* Receives without waiting. Returns 0 if nothing came, and then sets `error` if nothing will. */
static size_t read_socket(p2pkv_tls *tls, void *to, size_t most, int flags) {
    if (tls->fd < 0 || tls->error)
        return 0;
    ssize_t got = recv(tls->fd, to, most, flags | MSG_DONTWAIT);
    if (got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR))
        tls->error = got == 0 ? P2PKV_CLOSED : errno;
    return got > 0 ? (size_t)got : 0;
}

/* libssl does not read ahead, so the records after the handshake stay in the socket. */
static int give_input(BIO *bio, char *to, int most) {
    p2pkv_tls *tls = ssl.BIO_get_data(bio);
    size_t got = read_socket(tls, to, (size_t)most, 0);
    if (got > 0)
        return (int)got;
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

/* Takes a secret for the records from a line of the key log: "LABEL CLIENT_RANDOM SECRET". That is
 * the only interface by which libssl reveals these secrets. */
static void keep_secret(const SSL *connection, const char *line) {
    static const char CLIENT[] = "CLIENT_TRAFFIC_SECRET_0 ", SERVER[] = "SERVER_TRAFFIC_SECRET_0 ";
    p2pkv_tls *tls = ssl.BIO_get_data(ssl.SSL_get_rbio(connection));
    bool of_server = strncmp(line, SERVER, strlen(SERVER)) == 0;
    if (!of_server && strncmp(line, CLIENT, strlen(CLIENT)) != 0)
        return;
    const char *digits = strrchr(line, ' ') + 1;
    if (strlen(digits) != 2 * TLS_SECRET_BYTES)
        return;
    uint8_t *secret = (of_server == tls->accepts ? &tls->sending : &tls->receiving)->secret;
    for (size_t i = 0; i < TLS_SECRET_BYTES; i++)
        secret[i] = (uint8_t)strtoul((char[]){digits[2 * i], digits[2 * i + 1], 0}, NULL, 16);
    tls->secrets++;
}

/* -- setting up */

static bool configure(SSL_CTX *context, BIO_METHOD *method) {
    ssl.SSL_CTX_set_psk_client_callback(context, offer_key);
    ssl.SSL_CTX_set_psk_server_callback(context, give_key);
    ssl.SSL_CTX_clear_options(context, SSL_OP_ALLOW_NO_DHE_KEX);
    ssl.SSL_CTX_ctrl(context, SSL_CTRL_SET_SESS_CACHE_MODE, SSL_SESS_CACHE_OFF, NULL);
    ssl.SSL_CTX_set_keylog_callback(context, keep_secret);
    return ssl.SSL_CTX_ctrl(context, SSL_CTRL_SET_MIN_PROTO_VERSION, TLS1_3_VERSION, NULL) &&
           ssl.SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") &&
           ssl.SSL_CTX_set_num_tickets(context, 0) && ssl.BIO_meth_set_read(method, give_input) &&
           ssl.BIO_meth_set_write(method, keep_output) && ssl.BIO_meth_set_ctrl(method, control);
}

const char *p2pkv_tls_load(const char *file) {
    void *library = dlopen(file, RTLD_NOW | RTLD_LOCAL);
    if (library == NULL)
        return dlerror();
#define LOAD(function, name)                                    \
    if ((*(void **)&function = dlsym(library, #name)) == NULL) \
        return dlerror();
#define LOAD_SSL(result, name, ...) LOAD(ssl.name, name)
#define LOAD_CRYPTO(result, name, ...) LOAD(p2pkv_libcrypto.name, name)
    LIBSSL_FUNCTIONS(LOAD_SSL)
    LIBCRYPTO_FUNCTIONS(LOAD_CRYPTO)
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
        tls->accepts = accepts;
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
    tls_keys_free(&tls->sending), tls_keys_free(&tls->receiving);
    users--;
    free(tls->in.bytes), free(tls->out.bytes), free(tls);
}

/* -- the handshake */

/* Marks the connection as failed after a libssl error. Shutting down the read side makes the socket
 * readable, so that any thread in poll() sees the error. The write side stays open, because a peer
 * that saw a close would reclaim arena memory that this process may still be using. */
static void fail(p2pkv_tls *tls, int error) {
    /* Clear this thread's OpenSSL error queue, or other users of libssl would see the error. */
    ssl.ERR_clear_error();
    tls->error = error, tls->proven = false;
    shutdown(tls->fd, SHUT_RD);
}

static bool begin_records(p2pkv_tls *tls) {
    ssl.SSL_free(tls->ssl), tls->ssl = NULL;
    tls->in.bytes = malloc(READ_AHEAD);
    return tls->in.bytes != NULL && tls->secrets == 2 && tls_keys_derive(&tls->sending, true) &&
           tls_keys_derive(&tls->receiving, false);
}

int p2pkv_tls_handshake(p2pkv_tls *tls, int fd) {
    if (tls->error || tls->proven)
        return tls->error;
    if (!enter())
        return errno;
    tls->fd = fd, tls->starved = false;
    bool done = ssl.SSL_do_handshake(tls->ssl) == 1;
    /* libssl counts a TLS session as reused if the pre-shared key has authenticated it. */
    tls->proven = done && ssl.SSL_session_reused(tls->ssl);
    if (!tls->proven && (done || !tls->starved))
        fail(tls, EBADMSG);
    else if (tls->proven && !begin_records(tls))
        fail(tls, ENOMEM);
    users--;
    return tls->proven ? 0 : tls->error ? tls->error : EAGAIN;
}

/* -- receiving */

static void drop_peeked(p2pkv_tls *tls) {
    /* This buffer is never filled, since TCP discards the bytes that are received with
     * MSG_TRUNC. */
    static char unread[READ_AHEAD];
    while (tls->peeked > 0 && !tls->error) {
        size_t bytes = least(tls->peeked, sizeof unread);
        ssize_t dropped = recv(tls->fd, unread, bytes, MSG_DONTWAIT | MSG_TRUNC);
        if (dropped > 0)
            tls->peeked -= (size_t)dropped;
        else
            tls->error = ECONNRESET;
    }
}

/* Returns the size of the next record if all of it has arrived, and otherwise 0. */
static size_t whole_record(p2pkv_tls *tls) {
    size_t present = tls->in.end - tls->in.start;
    if (present < TLS_HEADER_BYTES || tls->error)
        return 0;
    size_t bytes = tls_record_bytes(tls->in.bytes + tls->in.start);
    if (bytes == 0)
        fail(tls, EBADMSG);
    return bytes <= present ? bytes : 0;
}

/* Reads more of the socket. A partial record moves to the front only if it might not fit. */
static void peek(p2pkv_tls *tls) {
    size_t present = tls->in.end - tls->in.start;
    if (present == 0 || tls->in.start + TLS_RECORD_MAX > READ_AHEAD) {
        memmove(tls->in.bytes, tls->in.bytes + tls->in.start, present);
        tls->in.start = 0, tls->in.end = present;
    }
    tls->peeked = read_socket(tls, tls->in.bytes + tls->in.end, READ_AHEAD - tls->in.end, MSG_PEEK);
    tls->in.end += tls->peeked;
}

static size_t copy_opened(p2pkv_tls *tls, const struct p2pkv_pieces *to, struct p2pkv_cursor at) {
    const struct iovec *piece = &to->iov[at.index];
    size_t bytes = least(tls->opened.iov_len, piece->iov_len - at.offset);
    memcpy((char *)piece->iov_base + at.offset, tls->opened.iov_base, bytes);
    tls->opened = (struct iovec){(char *)tls->opened.iov_base + bytes, tls->opened.iov_len - bytes};
    return bytes;
}

/* Decrypts the records that have arrived into the pieces, and returns the number of bytes. */
static size_t decrypt(p2pkv_tls *tls, const struct p2pkv_pieces *to) {
    struct p2pkv_cursor at = {0, 0};
    size_t done = 0;
    for (size_t got = 0; p2pkv_advance(to, &at, got), (done += got) < to->bytes;) {
        if (tls->opened.iov_len > 0) {
            got = copy_opened(tls, to, at);
            continue;
        }
        size_t bytes = whole_record(tls), room = to->bytes - done;
        /* A record that does not fit would have to be copied. The next call may have room. */
        if (bytes == 0 || (done > 0 && bytes - TLS_OVERHEAD > room))
            break;
        uint8_t *record = tls->in.bytes + tls->in.start;
        tls->in.start += bytes;
        if (!tls_open(&tls->receiving, record, to, at, room, &got, &tls->opened))
            fail(tls, EBADMSG);
    }
    return done;
}

static bool has_data(p2pkv_tls *tls) {
    return tls->opened.iov_len > 0 || whole_record(tls) > 0;
}

ssize_t p2pkv_tls_receive(p2pkv_tls *tls, int fd, const struct iovec *pieces, size_t count) {
    if (tls->proven && !tls->error) {
        struct p2pkv_pieces to = {.count = count, .iov = pieces};
        for (size_t i = 0; i < count && to.bytes < READ_AHEAD; i++)
            to.bytes += pieces[i].iov_len;
        if (!enter())
            return -1;
        tls->fd = fd;
        if (!has_data(tls))
            peek(tls);
        size_t done = decrypt(tls, &to);
        if (!has_data(tls))
            drop_peeked(tls);
        users--;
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

/* Appends the records for the next `bytes` to the output, and advances the cursor. */
static bool encrypt_batch(p2pkv_tls *tls, const struct p2pkv_pieces *from, struct p2pkv_cursor *at,
                          size_t bytes) {
    size_t records = bytes / TLS_CONTENT_MAX + 1;
    if (!reserve(tls, bytes + records * (TLS_OVERHEAD + TLS_KEY_UPDATE_BYTES)))
        return false;
    for (size_t n; bytes > 0; bytes -= n) {
        if (tls->sending.records >= tls->records_per_key) {
            if (!tls_seal_key_update(&tls->sending, (uint8_t *)tls->out.bytes + tls->out.end))
                return false;
            tls->out.end += TLS_KEY_UPDATE_BYTES;
        }
        n = least(bytes, TLS_CONTENT_MAX);
        if (!tls_seal(&tls->sending, (uint8_t *)tls->out.bytes + tls->out.end, from, at, n))
            return false;
        tls->out.end += n + TLS_OVERHEAD;
    }
    return true;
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
