/*
 * Declares the functions that Python calls. The compiler reads this file through ucx.h. The cffi
 * builder reads it unchanged, so it has no preprocessor lines.
 *
 * Every function runs without the GIL and reports errors as values. A result is 0, a negative
 * ucs_status_t, or one of the positive codes below. `why` receives a message of at most `why_size`
 * bytes, including the terminating zero. There is no global state. An engine belongs to one thread,
 * except that any thread may map, pack and unmap regions.
 */

enum {
    P2PKV_UCX_ABI = 3,        /* Raise this with every change of a declaration in this file. */
    P2PKV_UCX_NO_MEMORY = 1,  /* An allocation failed. */
    P2PKV_UCX_NOT_LOCAL = 2,  /* A piece's local memory is not inside one registered region. */
    P2PKV_UCX_NOT_REMOTE = 3, /* A piece's remote memory is not inside the region it names. */
    P2PKV_UCX_NO_KEY = 4,     /* A piece names a region that is not attached to the link. */
    P2PKV_UCX_OVERLAP = 5,    /* Some of the memory to be mapped is already registered. */
    P2PKV_UCX_IN_USE = 6,     /* Batches in flight use the region. */
    P2PKV_UCX_SMALL = 7,      /* The caller's buffer is too small. *length is the size needed. */
    P2PKV_UCX_EMPTY = 8,      /* A piece has no bytes. */

    P2PKV_UCX_WRITE = 0,
    P2PKV_UCX_READ = 1,

    P2PKV_UCX_ANY_MEMORY = -1, /* UCX detects the type of the memory. */
    P2PKV_UCX_HOST = 0,
    P2PKV_UCX_CUDA = 1,
    P2PKV_UCX_ROCM = 3,

    P2PKV_UCX_BATCH_DONE = 0, /* The batch `id` has ended and no longer accesses its memory. */
    P2PKV_UCX_LINK_LOST = 1,  /* The link `id` has failed, and the caller has to close it. */
    P2PKV_UCX_LINK_GONE = 2   /* The link `id` has been closed, drained and freed. */
};

typedef struct p2pkv_ucx_library p2pkv_ucx_library;
typedef struct p2pkv_ucx_engine p2pkv_ucx_engine;
typedef struct p2pkv_ucx_region p2pkv_ucx_region;
typedef struct p2pkv_ucx_link p2pkv_ucx_link;

/* One part of a batch. */
typedef struct {
    uint64_t local;  /* The address in this process. */
    uint64_t key;    /* The remote region's number on this link. See p2pkv_ucx_link_attach. */
    uint64_t remote; /* The address in the peer's process. */
    uint64_t length; /* The length in bytes. */
} p2pkv_ucx_piece;

typedef struct {
    uint64_t id;
    int32_t what;
    int32_t status;
} p2pkv_ucx_event;

typedef struct {
    uint64_t links, batches, regions;
} p2pkv_ucx_counts;

/* -- The library. It stays loaded for the life of the process, since UCX cannot be unloaded. */

/* Loads libucp. `path` is a file name or a soname, or NULL for a libucp that the process has
 * already loaded. Returns NULL on failure. */
p2pkv_ucx_library *p2pkv_ucx_library_open(const char *path, char *why, size_t why_size);
void p2pkv_ucx_library_version(const p2pkv_ucx_library *ucx, unsigned version[3]);
int p2pkv_ucx_library_file(const p2pkv_ucx_library *ucx, char *path, size_t size);
const char *p2pkv_ucx_status_text(const p2pkv_ucx_library *ucx, int status);
void p2pkv_ucx_headers_version(unsigned version[2]);

/* -- The engine, which has one UCX context and one worker */

/* Creates an engine, or returns NULL on failure. `options` holds `count` pairs of a name (without
 * the prefix UCX_) and a value. They override the environment. */
p2pkv_ucx_engine *p2pkv_ucx_engine_open(const p2pkv_ucx_library *ucx, const char *const *options,
                                        size_t count, char *why, size_t why_size);
int p2pkv_ucx_engine_event_fd(const p2pkv_ucx_engine *engine);
int p2pkv_ucx_engine_address(p2pkv_ucx_engine *engine, uint8_t *out, size_t size, size_t *length);
/* Writes UCX's own description of its devices and transports to `out`. */
int p2pkv_ucx_engine_describe(p2pkv_ucx_engine *engine, char *out, size_t size);
void p2pkv_ucx_engine_counts(p2pkv_ucx_engine *engine, p2pkv_ucx_counts *out);
/* Closes the links and waits for the batches in flight until the deadline, which refers to the
 * clock of clock.h. Then frees the engine, whether or not they have finished. Returns the number of
 * batches that were still in flight. */
uint64_t p2pkv_ucx_engine_close(p2pkv_ucx_engine *engine, int64_t deadline_ns);

/* Polls until no work is left and the event descriptor is armed, or until `budget_ns` have passed.
 * Sets *more to 1 if the time or the space in `events` ran out, in which case the caller has to
 * call again. While batches are in flight, it busy-polls for `spin_ns` before it arms the
 * descriptor. Returns the number of events. */
int p2pkv_ucx_progress(p2pkv_ucx_engine *engine, int64_t spin_ns, int64_t budget_ns,
                       p2pkv_ucx_event *events, int size, int *more, int *status);

/* -- Regions, which are local memory that is registered in chunks of at most `chunk` bytes */

/* Registers a region. `length` and `chunk` must not be 0. `memory_type` is P2PKV_UCX_ANY_MEMORY,
 * P2PKV_UCX_HOST, P2PKV_UCX_CUDA or P2PKV_UCX_ROCM. */
int p2pkv_ucx_region_map(p2pkv_ucx_engine *engine, uint64_t address, uint64_t length,
                         uint64_t chunk, int memory_type, p2pkv_ucx_region **out);
uint64_t p2pkv_ucx_region_chunks(const p2pkv_ucx_region *region);
/* Writes the packed remote key of one chunk to `out`. */
int p2pkv_ucx_region_pack(p2pkv_ucx_region *region, uint64_t chunk, uint8_t *out, size_t size,
                          size_t *length);
int p2pkv_ucx_region_unmap(p2pkv_ucx_region *region);

/* -- Links. A link is an endpoint and the remote keys that were unpacked for it. */

/* Opens a link to the worker at `address`. The address must come from a trusted peer, because UCX
 * does not validate it. */
int p2pkv_ucx_link_open(p2pkv_ucx_engine *engine, uint64_t id, const uint8_t *address,
                        p2pkv_ucx_link **out);
/* Attaches a region of the peer under the number `key`. `packed` holds the remote keys of its
 * chunks one after the other, and `ends` holds the offset at which each ends. UCX does not validate
 * these keys either. */
int p2pkv_ucx_link_attach(p2pkv_ucx_link *link, uint64_t key, uint64_t address, uint64_t length,
                          uint64_t chunk, const uint8_t *packed, const uint64_t *ends,
                          uint64_t chunks);
/* Detaches a remote region. Returns P2PKV_UCX_IN_USE while batches in flight use it. */
int p2pkv_ucx_link_detach(p2pkv_ucx_link *link, uint64_t key);
/* Writes "transport/device" for each UCX lane of the link to `out`, separated by spaces. The text
 * is empty if UCX is too old to report them. */
int p2pkv_ucx_link_transports(p2pkv_ucx_link *link, char *out, size_t size);
/* Closes the link and aborts its batches. The link is freed when UCX is done with it, which the
 * event P2PKV_UCX_LINK_GONE reports. */
void p2pkv_ucx_link_close(p2pkv_ucx_link *link);

/* Posts a whole batch. Writes are followed by a flush, so that the batch ends only when the bytes
 * are in the peer's memory. If an error code is returned, nothing was posted, and *piece is the
 * index of the piece at fault. Errors from UCX are reported in the batch's event. */
int p2pkv_ucx_post(p2pkv_ucx_link *link, int verb, uint64_t id, const p2pkv_ucx_piece *pieces,
                   size_t count, size_t *piece);
