/* Declares the UCX extension's functions that Python calls. The compiler reads this file through
 * ucx.h. The cffi builder reads it unchanged, so it has no preprocessor lines.
 *
 * Every function runs without the GIL and reports errors as values. A result is 0, a negative
 * ucs_status_t, or one of the positive codes below. `why` receives a message of at most `why_size`
 * bytes, including the terminating zero. There is no global state. An engine (a UCX worker with its
 * endpoints) belongs to one thread. Contexts, their regions, and movers are thread-safe. */

enum {
    P2PKV_UCX_ABI = 5,        /* Raise this with every change of a declaration in this file. */
    P2PKV_UCX_NO_MEMORY = 1,  /* An allocation failed. */
    P2PKV_UCX_NOT_LOCAL = 2,  /* A piece's local memory is not inside one registered region. */
    P2PKV_UCX_NOT_REMOTE = 3, /* A piece's remote memory is not inside the region it names. */
    P2PKV_UCX_NO_KEY = 4,     /* A piece names a region that is not attached to the link. */
    P2PKV_UCX_OVERLAP = 5,    /* Some of the memory to be mapped is already registered. */
    P2PKV_UCX_IN_USE = 6,     /* Batches in flight use the region. */
    P2PKV_UCX_SMALL = 7,      /* The caller's buffer is too small. *length is the size needed. */
    P2PKV_UCX_EMPTY = 8,      /* A piece has no bytes. */
    P2PKV_UCX_NOT_DEVICE = 9, /* UCX misdetects device memory as host memory. */

    P2PKV_UCX_WRITE = 0,
    P2PKV_UCX_READ = 1,

    P2PKV_UCX_DEVICE_MEMORY = -2, /* UCX detects the type, which must not be host memory. */
    P2PKV_UCX_ANY_MEMORY = -1,    /* UCX detects the type of the memory. */
    P2PKV_UCX_HOST = 0,
    P2PKV_UCX_CUDA = 1,
    P2PKV_UCX_ROCM = 3,

    P2PKV_UCX_FOR_PEERS = 0, /* Peers that are given its key may read and write the region. */
    P2PKV_UCX_FOR_LOCAL = 1, /* Only this process's batches use the region. */
    P2PKV_UCX_FOR_SOURCE = 2, /* Only this process's writes use the region, and only read it. */

    P2PKV_UCX_ROUTE_CLOSED = 0, /* The route has no link. */
    P2PKV_UCX_ROUTE_PROBED = 1, /* The read that tests the route is in flight. */
    P2PKV_UCX_ROUTE_PROVEN = 2, /* The read that tests the route has succeeded. */
    P2PKV_UCX_ROUTE_FROZEN = 3  /* The route's mover cannot be used any more. */
};

typedef struct p2pkv_ucx_library p2pkv_ucx_library;
typedef struct p2pkv_ucx_context p2pkv_ucx_context;
typedef struct p2pkv_ucx_engine p2pkv_ucx_engine;
typedef struct p2pkv_ucx_mover p2pkv_ucx_mover;
typedef struct p2pkv_ucx_region p2pkv_ucx_region;
typedef struct p2pkv_ucx_link p2pkv_ucx_link;

/* A piece is one contiguous range of bytes that a batch reads or writes. */
typedef struct {
    uint64_t local;  /* The piece has this address in this process. */
    uint64_t key;    /* The piece is in the peer's region that was attached under this number. */
    uint64_t remote; /* The piece has this address in the peer's process. */
    uint64_t length; /* The piece has this many bytes. */
} p2pkv_ucx_piece;

typedef struct {
    uint64_t links, regions;
} p2pkv_ucx_counts;

/* -- The library. It stays loaded for the life of the process, since UCX cannot be unloaded. */

/* Loads libucp. `path` is a file name or a soname, or NULL for a libucp that the process has
 * already loaded. Returns NULL on failure. */
p2pkv_ucx_library *p2pkv_ucx_library_open(const char *path, char *why, size_t why_size);
void p2pkv_ucx_library_version(const p2pkv_ucx_library *ucx, unsigned version[3]);
int p2pkv_ucx_library_file(const p2pkv_ucx_library *ucx, char *path, size_t size);
const char *p2pkv_ucx_status_text(const p2pkv_ucx_library *ucx, int status);
void p2pkv_ucx_headers_version(unsigned version[2]);

/* -- The context, which has the devices and the registered memory */

/* Creates a context, or returns NULL on failure. `options` holds `count` pairs of a name (without
 * the prefix UCX_) and a value. They override the environment. */
p2pkv_ucx_context *p2pkv_ucx_context_open(const p2pkv_ucx_library *ucx, const char *const *options,
                                          size_t count, char *why, size_t why_size);
/* Writes UCX's own description of its devices and transports to `out`. */
int p2pkv_ucx_context_describe(p2pkv_ucx_context *context, char *out, size_t size);
/* Frees the context and its regions. Its engines must have been closed. */
void p2pkv_ucx_context_close(p2pkv_ucx_context *context);

/* -- The engine, which is one UCX worker with its links */

/* Creates an engine, or returns NULL on failure. */
p2pkv_ucx_engine *p2pkv_ucx_engine_open(p2pkv_ucx_context *context, char *why, size_t why_size);
int p2pkv_ucx_engine_event_fd(const p2pkv_ucx_engine *engine);
int p2pkv_ucx_engine_address(p2pkv_ucx_engine *engine, uint8_t *out, size_t size, size_t *length);
void p2pkv_ucx_engine_counts(p2pkv_ucx_engine *engine, p2pkv_ucx_counts *out);
/* Closes the links and waits for the batches in flight until the deadline, which refers to the
 * clock of clock.h. Then frees the engine, whether or not they have finished. */
void p2pkv_ucx_engine_close(p2pkv_ucx_engine *engine, int64_t deadline_ns);

/* -- Regions, which are local memory that is registered in chunks of at most `chunk` bytes */

/* Registers a region. `length` and `chunk` must not be 0. `memory_type` is one of the types above,
 * and `use` one of P2PKV_UCX_FOR_*. */
int p2pkv_ucx_region_map(p2pkv_ucx_context *context, uint64_t address, uint64_t length,
                         uint64_t chunk, int memory_type, int use, p2pkv_ucx_region **out);
uint64_t p2pkv_ucx_region_chunks(const p2pkv_ucx_region *region);
/* Writes the packed remote key of one chunk to `out`. */
int p2pkv_ucx_region_pack(p2pkv_ucx_region *region, uint64_t chunk, uint8_t *out, size_t size,
                          size_t *length);
/* Keeps new batches from using the region. */
void p2pkv_ucx_region_withdraw(p2pkv_ucx_region *region);
int p2pkv_ucx_region_unmap(p2pkv_ucx_region *region);

/* -- Links. A link is an endpoint and the remote keys that were unpacked for it. */

/* Unpacks the remote keys (rkeys) of a peer's memory region, so that transfers on this link can
 * refer to the region by the number `key`. `packed` holds one rkey per chunk, concatenated, and
 * `ends` holds the end offset of each. The rkeys must come from a trusted peer, because UCX does
 * not validate them. */
int p2pkv_ucx_link_attach(p2pkv_ucx_link *link, uint64_t key, uint64_t address, uint64_t length,
                          uint64_t chunk, const uint8_t *packed, const uint64_t *ends,
                          uint64_t chunks);
/* Detaches a remote region. Returns P2PKV_UCX_IN_USE while batches in flight use it. */
int p2pkv_ucx_link_detach(p2pkv_ucx_link *link, uint64_t key);
/* Writes "transport/device" for each UCX lane of the link to `out`, separated by spaces. The text
 * is empty if UCX is too old to report them. */
int p2pkv_ucx_link_transports(p2pkv_ucx_link *link, char *out, size_t size);

/* -- The mover, which runs all threads' RDMA transfers (rdma_api.h) on one shared UCX worker.
 * `route` is the address of a p2pkv_route. */

/* Creates a mover, or returns NULL on failure. If an aborted transfer's requests are still in
 * flight after `drain_ns`, the mover is *frozen*: it unregisters their memory and stops for
 * good. */
p2pkv_ucx_mover *p2pkv_ucx_mover_open(p2pkv_ucx_context *context, int64_t drain_ns, char *why,
                                      size_t why_size);
/* Frees a mover whose routes are all closed, and returns 0. A frozen mover cannot be freed, and 1
 * is returned. */
int p2pkv_ucx_mover_close(p2pkv_ucx_mover *mover);
/* Polls UCX, and returns when a probe has completed, or after `wait_ns`. */
void p2pkv_ucx_mover_poll(p2pkv_ucx_mover *mover, int64_t wait_ns);

/* Opens an endpoint for a closed route, and posts a test read (the *probe*) from the node's arena.
 * `worker` is the node's UCX worker address. The remaining arguments describe the arena, as for
 * p2pkv_ucx_link_attach. */
int p2pkv_ucx_route_probe(p2pkv_ucx_mover *mover, uintptr_t route, const uint8_t *worker,
                          uint64_t address, uint64_t length, uint64_t chunk, const uint8_t *packed,
                          const uint64_t *ends, uint64_t chunks);
/* Returns the route's state as one of P2PKV_UCX_ROUTE_*. If `raise` is set and the probe has
 * succeeded, it also opens the route to transfers. */
int p2pkv_ucx_route_state(p2pkv_ucx_mover *mover, uintptr_t route, int raise);
/* Takes the route down, and closes its link, which aborts an event loop's jobs. Returns
 * P2PKV_UCX_IN_USE instead of closing the link while a thread's move uses it, and while its probe
 * is in flight, because UCX 1.13 aborts the process if an endpoint is closed before it is
 * connected. */
int p2pkv_ucx_route_close(p2pkv_ucx_mover *mover, uintptr_t route);

/* -- Jobs: asynchronous transfers that an event loop drives. Only the loop's thread may call
 * these. */

/* Creates a mover for an event loop's jobs, or returns NULL on failure. It has no staging buffers,
 * so jobs must use registered memory. It is never frozen, and closing it does not wait for its
 * jobs. */
p2pkv_ucx_mover *p2pkv_ucx_mover_open_on_loop(p2pkv_ucx_context *context, char *why,
                                              size_t why_size);
p2pkv_ucx_engine *p2pkv_ucx_mover_engine(const p2pkv_ucx_mover *mover);
/* Opens a link to the UCX worker at the address `worker`, and brings the route up without a probe.
 * The caller attaches the peer's regions to that link. */
int p2pkv_ucx_route_open(p2pkv_ucx_mover *mover, uintptr_t route, const uint8_t *worker);
/* Starts a job on a route that is up. `id` must not be 0. If an error code is returned, nothing is
 * moved, and *piece is the index of the piece at fault. */
int p2pkv_ucx_job_start(uintptr_t route, int verb, uint64_t id, const p2pkv_ucx_piece *pieces,
                        size_t count, size_t *piece);
/* Polls the UCX worker and advances the jobs, busy-polling for `spin_ns` if there are any. Returns
 * 0 once no work is left and the event descriptor is armed, a negative status after an error, or 1
 * after `budget_ns`, in which case the caller has to call again. */
int p2pkv_ucx_jobs_progress(p2pkv_ucx_mover *mover, int64_t spin_ns, int64_t budget_ns);
/* Frees a job that has ended, sets *status to its outcome, and returns its id, or 0 if none has. */
uint64_t p2pkv_ucx_job_take(p2pkv_ucx_mover *mover, int *status);
