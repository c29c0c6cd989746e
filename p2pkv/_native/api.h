/*
 * What Python calls. Read by the compiler through native.h and by cffi, which skips
 * preprocessor lines: constants are enums.
 *
 * Every function runs without the GIL, keeps no state between calls and reports errors as values:
 * an errno, or one of the codes below, which are above every errno. `pieces` is the address of a
 * `struct p2pkv_pieces`; times are nanoseconds, deadlines those of clock.h.
 */

enum {
    P2PKV_CLOSED = 4096, /* the peer closed its side in good order before the end */
};

/* How far a transfer came: `bytes` counts from the start of the pieces; error 0 is the end. */
typedef struct {
    uint64_t bytes;
    int error;
} p2pkv_transfer;

/* Copies the sources, taken as one run of bytes, over the targets; EINVAL unless the totals agree,
 * EFAULT for a null address. From `streaming_min` bytes on the stores go around the caches. At most
 * `threads` threads, fewer for small totals. Nothing is written when an error is returned. */
int p2pkv_copy(uintptr_t targets, uintptr_t sources, int threads, uint64_t streaming_min);

/* A value in the memory of another node, and where it is to be in ours: offsets, behind headers. */
typedef struct {
    uint64_t from, to, size, version;
} p2pkv_pulled;

/* Copies `n` values as p2pkv_copy does. Their headers afterwards must say that they are these
 * versions still: else ESTALE. EINVAL, and nothing is copied, if one is not within its memory. */
int p2pkv_pull(uintptr_t source, uint64_t source_bytes, uintptr_t target, uint64_t target_bytes,
               const p2pkv_pulled *values, size_t n, int threads, uint64_t streaming_min);

/* XXH3 (64 bits) of each of `n` values of these sizes, which the pieces hold one after the other,
 * however they are cut. EINVAL unless the sizes' total is that of the pieces, EFAULT as above.
 * `portable`: without the processor's vector instructions. */
int p2pkv_checksums(uintptr_t values, const uint64_t *sizes, size_t n, uint64_t *sums,
                    int portable);

/* Copies and sums in one pass, a piece at a time while it is in the cache; sizes are of the
 * sources' values. By one thread. */
int p2pkv_copy_checksums(uintptr_t targets, uintptr_t sources, const uint64_t *sizes, size_t n,
                         uint64_t *sums, uint64_t streaming_min);

/* The whole of the pieces from byte `start` on, over a socket in either mode. EINTR is returned
 * with what was done, so that the caller can see to its signals and go on from there. */
p2pkv_transfer p2pkv_send_all(int fd, uintptr_t pieces, uint64_t start, int64_t deadline_ns,
                              int64_t spin_ns);
p2pkv_transfer p2pkv_recv_all(int fd, uintptr_t pieces, uint64_t start, int64_t deadline_ns,
                              int64_t spin_ns);

/* Whether something may be received within so long, during which the core is not left. */
int p2pkv_poll_readable(int fd, int64_t spin_ns);

/* What is there, or the first MiB of it: bytes received, or the negative of an error. */
int64_t p2pkv_recv_some(int fd, uintptr_t pieces, uint64_t start);

/* -- the published index (index.h); `memory` is its address */

/* Lets readers trust it while this process lives; what `withdraw` wants, or 0 with errno. */
uintptr_t p2pkv_index_publish(uintptr_t memory);
void p2pkv_index_withdraw(uintptr_t keeper);

/* For a reader: whether an index of our layout is there. Makes all but its marks read-only. */
int p2pkv_index_attach(uintptr_t memory, uint64_t bytes);

/* Whether its node lives and publishes it. */
int p2pkv_index_alive(uintptr_t memory);
