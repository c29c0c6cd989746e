#include "tls_records.h"

#include <string.h>

#define CONSTANT(name, value) name = value,
enum { LIBCRYPTO_CONSTANTS(CONSTANT) };

enum {
    HANDSHAKE = 22, /* These two are types of a record's content. */
    APPLICATION_DATA = 23,
    /* Less data is decrypted in place, since copying it takes less time than another call. */
    DIRECT_MIN = 1024
};

/* The handshake message KeyUpdate, which does not ask the peer to update its own key. */
static const uint8_t KEY_UPDATE[] = {24, 0, 0, 1, 0};

struct p2pkv_libcrypto p2pkv_libcrypto;
static const struct p2pkv_libcrypto *const crypto = &p2pkv_libcrypto;

/* -- keys */

/* HKDF-Expand-Label with an empty context, for at most one block of SHA-256. */
static bool expand(const uint8_t *secret, const char *label, uint8_t *to, uint8_t bytes) {
    uint8_t info[32] = {0, bytes, (uint8_t)strlen(label)}, block[TLS_SECRET_BYTES];
    size_t length = 3 + info[2] + 2;
    memcpy(info + 3, label, info[2]);
    info[length - 1] = 1;
    if (!crypto->HMAC(crypto->EVP_sha256(), secret, TLS_SECRET_BYTES, info, length, block, NULL))
        return false;
    memcpy(to, block, bytes);
    explicit_bzero(block, sizeof block);
    return true;
}

bool tls_keys_derive(struct tls_keys *keys, bool encrypts) {
    uint8_t key[16];
    if (keys->cipher == NULL)
        keys->cipher = crypto->EVP_CIPHER_CTX_new();
    keys->records = 0;
    bool ok = keys->cipher != NULL && expand(keys->secret, "tls13 key", key, sizeof key) &&
              expand(keys->secret, "tls13 iv", keys->iv, sizeof keys->iv) &&
              crypto->EVP_CipherInit_ex(keys->cipher, crypto->EVP_aes_128_gcm(), NULL, key, NULL,
                                        encrypts) == 1;
    explicit_bzero(key, sizeof key);
    return ok;
}

static bool update_keys(struct tls_keys *keys, bool encrypts) {
    return expand(keys->secret, "tls13 traffic upd", keys->secret, sizeof keys->secret) &&
           tls_keys_derive(keys, encrypts);
}

void tls_keys_free(struct tls_keys *keys) {
    crypto->EVP_CIPHER_CTX_free(keys->cipher);
    explicit_bzero(keys, sizeof *keys);
}

/* -- the cipher */

static bool transform(struct tls_keys *keys, uint8_t *to, const uint8_t *from, size_t bytes) {
    return crypto->EVP_CipherUpdate(keys->cipher, to, &(int){0}, from, (int)bytes) == 1;
}

/* Sets the nonce of the next record, and authenticates its header. */
static bool begin(struct tls_keys *keys, const uint8_t *header) {
    uint8_t nonce[sizeof keys->iv];
    memcpy(nonce, keys->iv, sizeof nonce);
    for (size_t i = 0; i < sizeof keys->records; i++)
        nonce[sizeof nonce - 1 - i] ^= (uint8_t)(keys->records >> 8 * i);
    return crypto->EVP_CipherInit_ex(keys->cipher, NULL, NULL, NULL, nonce, -1) == 1 &&
           transform(keys, NULL, header, TLS_HEADER_BYTES);
}

static bool finish(struct tls_keys *keys) {
    return crypto->EVP_CipherFinal_ex(keys->cipher, (uint8_t[TLS_TAG_BYTES]){0}, &(int){0}) == 1;
}

static bool exchange_tag(struct tls_keys *keys, int command, uint8_t *tag) {
    return crypto->EVP_CIPHER_CTX_ctrl(keys->cipher, command, TLS_TAG_BYTES, tag) == 1;
}

/* Returns up to `most` contiguous bytes at the cursor, and advances it past them. */
static struct iovec take(const struct p2pkv_pieces *pieces, struct p2pkv_cursor *at, size_t most) {
    struct iovec piece = pieces->iov[at->index];
    piece.iov_base = (uint8_t *)piece.iov_base + at->offset;
    piece.iov_len = piece.iov_len - at->offset < most ? piece.iov_len - at->offset : most;
    p2pkv_advance(pieces, at, piece.iov_len);
    return piece;
}

/* -- sending */

static bool seal(struct tls_keys *keys, uint8_t *record, uint8_t type,
                 const struct p2pkv_pieces *from, struct p2pkv_cursor *at, size_t bytes) {
    size_t length = bytes + TLS_OVERHEAD - TLS_HEADER_BYTES;
    const uint8_t header[] = {APPLICATION_DATA, 3, 3, (uint8_t)(length >> 8), (uint8_t)length};
    uint8_t *body = (uint8_t *)memcpy(record, header, sizeof header) + sizeof header;
    bool ok = begin(keys, header);
    for (size_t done = 0; ok && done < bytes;) {
        struct iovec piece = take(from, at, bytes - done);
        ok = transform(keys, body + done, piece.iov_base, piece.iov_len);
        done += piece.iov_len;
    }
    keys->records++;
    return ok && transform(keys, body + bytes, &type, 1) && finish(keys) &&
           exchange_tag(keys, EVP_CTRL_AEAD_GET_TAG, body + bytes + 1);
}

bool tls_seal(struct tls_keys *keys, uint8_t *record, const struct p2pkv_pieces *from,
              struct p2pkv_cursor *at, size_t bytes) {
    return seal(keys, record, APPLICATION_DATA, from, at, bytes);
}

bool tls_seal_key_update(struct tls_keys *keys, uint8_t *record) {
    const struct iovec message = {(void *)KEY_UPDATE, sizeof KEY_UPDATE};
    const struct p2pkv_pieces from = {1, sizeof KEY_UPDATE, NULL, &message};
    return seal(keys, record, HANDSHAKE, &from, &(struct p2pkv_cursor){0, 0}, sizeof KEY_UPDATE) &&
           update_keys(keys, true);
}

/* -- receiving */

size_t tls_record_bytes(const uint8_t *header) {
    size_t bytes = TLS_HEADER_BYTES + ((size_t)header[3] << 8 | header[4]);
    bool is_valid = header[0] == APPLICATION_DATA && bytes >= TLS_OVERHEAD;
    return is_valid && bytes <= TLS_RECORD_MAX ? bytes : 0;
}

/* Decrypts the record's last byte to `*last`, and the `bytes` before it to the pieces. Returns
 * whether the record is authentic. */
static bool decrypt(struct tls_keys *keys, uint8_t *record, const struct p2pkv_pieces *to,
                    struct p2pkv_cursor at, size_t bytes, uint8_t *last) {
    uint8_t *body = record + TLS_HEADER_BYTES;
    bool ok = begin(keys, record);
    for (size_t done = 0; ok && done < bytes;) {
        struct iovec piece = take(to, &at, bytes - done);
        ok = transform(keys, piece.iov_base, body + done, piece.iov_len);
        done += piece.iov_len;
    }
    return ok && transform(keys, last, body + bytes, 1) &&
           exchange_tag(keys, EVP_CTRL_AEAD_SET_TAG, body + bytes + 1) && finish(keys);
}

static void erase(const struct p2pkv_pieces *pieces, struct p2pkv_cursor at, size_t bytes) {
    while (bytes > 0) {
        struct iovec piece = take(pieces, &at, bytes);
        memset(piece.iov_base, 0, piece.iov_len);
        bytes -= piece.iov_len;
    }
}

bool tls_open(struct tls_keys *keys, uint8_t *record, const struct p2pkv_pieces *to,
              struct p2pkv_cursor at, size_t room, size_t *placed, struct iovec *left) {
    size_t bytes = tls_record_bytes(record) - TLS_OVERHEAD;
    uint8_t *body = record + TLS_HEADER_BYTES, type = 0;
    *placed = 0, *left = (struct iovec){body, 0};
    if (bytes >= DIRECT_MIN && bytes <= room) {
        if (decrypt(keys, record, to, at, bytes, &type) && type == APPLICATION_DATA)
            return keys->records++, *placed = bytes, true;
        /* The record is altered, padded or no data. Its ciphertext is still there to tell which. */
        erase(to, at, bytes);
    }
    const struct p2pkv_pieces in_place = {1, bytes, NULL, &(struct iovec){body, bytes}};
    if (!decrypt(keys, record, &in_place, (struct p2pkv_cursor){0, 0}, bytes, &type))
        return false;
    keys->records++;
    while (type == 0 && bytes > 0) /* Zeros after the type are padding. */
        type = body[--bytes];
    if (type == APPLICATION_DATA)
        return left->iov_len = bytes, true;
    return type == HANDSHAKE && bytes == sizeof KEY_UPDATE && !memcmp(body, KEY_UPDATE, bytes) &&
           update_keys(keys, false);
}
