/* Assigns data connections to server threads, and passes connection events to Python's event loop.
 * server.h describes the threading rules. */

#include <errno.h>
#include <sched.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "native.h"
#include "private.h"

enum {
    READY_MAX = 64,
    /* After this many consecutive requests have gone to Python, the connection moves from its
     * server thread to the event loop, which saves two thread wake-ups per request. */
    PASSED_MAX = 4,
    /* Payloads of at least this size, such as the chunks of a large value, are transferred by the
     * server thread even if the connection has reached PASSED_MAX. */
    BULK_BYTES = 1 << 20,
    IDLE_NS = 1000000000, /* A connection that has been idle for this long frees its buffers. */
    /* A thread polls for the next request this long before it sleeps, since an idle core wakes
     * slowly. */
    SPIN_NS = 50000,
    /* A thread does not poll for a client's next request if it expects to wait longer than this. */
    SPIN_MAX_NS = 500000,
    /* The assumed speed, in bytes per nanosecond, at which a client copies values into its reserved
     * shared memory. A thread busy-polls for the next put for longer, by the estimated copy
     * time. */
    FILLED_PER_NS = 3,
    /* A thread stops polling for requests after this many consecutive unsuccessful polls. */
    SPIN_HOPE = 4,
    /* A thread that has stopped polling for requests tries it again once in this many waits. */
    SPIN_RETRY = 64
};

/* -- events */

static void post(Server *server, struct p2pkv_items *events) {
    pthread_mutex_lock(&server->events_lock);
    p2pkv_add_packed(&server->events.packed, events->packed.bytes, events->packed.length);
    server->events.packed.failed |= events->packed.failed;
    server->events.count += events->count;
    bool wake = !server->loop_will_look;
    server->loop_will_look = true;
    pthread_mutex_unlock(&server->events_lock);
    if (wake)
        eventfd_write(server->pollers[0].wake, 1);
    free(events->packed.bytes);
    *events = (struct p2pkv_items){0};
}

void p2pkv_server_events(Server *server, bool last, struct p2pkv_packer *out) {
    pthread_mutex_lock(&server->events_lock);
    server->loop_will_look = !last && server->events.count > 0;
    p2pkv_add_items(out, &server->events);
    pthread_mutex_unlock(&server->events_lock);
}

/* -- locking and unlocking a connection */

static struct slot *slot_of(Server *server, uint64_t id) {
    return &server->slots[(uint32_t)id];
}

struct peer *peer_enter(Server *server, uint64_t id) {
    struct slot *slot = slot_of(server, id);
    if (pthread_mutex_trylock(&slot->lock) != 0) {
        slot->waiting++;
        pthread_mutex_lock(&slot->lock);
        slot->waiting--;
    }
    if (slot->id == id)
        return &slot->peer;
    pthread_mutex_unlock(&slot->lock);
    return NULL;
}

static void unwatch(struct peer *peer) {
    if (peer->watched)
        epoll_ctl(peer->watcher->epoll, EPOLL_CTL_DEL, peer->fd, NULL);
    peer->watched = 0;
}

static bool moves_bulk(const struct p2pkv_connection *c) {
    bool receives = c->state == P2PKV_AT_PAYLOAD || c->state == P2PKV_AT_VALUES;
    return (receives && c->frame.payload_bytes >= BULK_BYTES) || c->out.bytes >= BULK_BYTES;
}

/* Registers the connection's socket with the epoll set of the thread that is to serve it, and
 * returns false if that fails. A paused connection is left as it is, since input rarely comes
 * before it is resumed. */
static bool watch(Server *server, struct peer *peer) {
    const struct p2pkv_connection *c = &peer->connection;
    if (c->paused)
        return true;
    bool by_loop = server->threads == 0 || (peer->passed >= PASSED_MAX && !moves_bulk(c));
    struct poller *watcher = &server->pollers[by_loop ? 0 : 1 + (uint32_t)c->id % server->threads];
    uint32_t wanted = (p2pkv_wants_input(c) ? EPOLLIN : 0) | (c->out.first ? EPOLLOUT : 0);
    /* The request needs another time slice. A socket is nearly always writable, so EPOLLOUT makes
     * epoll report it again immediately, along with the other ready sockets. */
    if (p2pkv_wants_turn(c))
        wanted = EPOLLIN | EPOLLOUT;
    if (watcher != peer->watcher)
        unwatch(peer);
    if (wanted == peer->watched)
        return true;
    struct epoll_event event = {.events = wanted, .data.u64 = c->id};
    int change = peer->watched ? EPOLL_CTL_MOD : EPOLL_CTL_ADD;
    peer->watcher = watcher, peer->watched = wanted;
    return epoll_ctl(watcher->epoll, change, peer->fd, &event) == 0;
}

void peer_leave(Server *server, struct peer *peer, enum ending ending) {
    struct p2pkv_connection *c = &peer->connection;
    struct slot *slot = slot_of(server, c->id);
    if (!ending && !watch(server, peer))
        ending = DROPPED;
    if (!ending && c->state == P2PKV_AT_PULL && !peer->pulling && !pull_begin(server, peer))
        ending = DROPPED;
    if (ending && peer->pulling) {
        peer->ending = ending;
        __atomic_store_n(&c->pull_limits.cancelled, 1, __ATOMIC_RELAXED);
    } else if (ending) {
        unwatch(peer);
        if (c->stream)
            stream_forget(server, peer);
        c->closed_by_peer = ending == CLOSED;
        p2pkv_connection_end(c);
        p2pkv_tls_release(peer->tls);
        struct p2pkv_packer *out = p2pkv_add_event(c, P2PKV_EVENT_ENDED, 2);
        p2pkv_add_uint(out, ending);
        p2pkv_add_uint(out, peer->has_read);
        slot->id = 0;
    }
    if (c->events.count > 0)
        post(server, &c->events);
    pthread_mutex_unlock(&slot->lock);
}

/* -- polling */

/* A thread sends the replication logs' output only after it has served all its ready connections,
 * so that their writes go to the backups together. */
void poller_flush(struct poller *by) {
    if (by->needs_flush && !streams_flush(by)) {
        struct p2pkv_items events = {.count = 1};
        p2pkv_add_uints(&events.packed, (uint64_t[]){P2PKV_EVENT_LOGS, 0}, 2);
        post(by->server, &events);
    }
    by->needs_flush = false;
}

/* Returns how many nanoseconds to busy-poll for the connection's next request. Returns 0 if the
 * connection is paused, or the expected wait exceeds SPIN_MAX_NS. */
static int64_t soon_ns(const struct p2pkv_connection *c) {
    uint64_t ns = SPIN_NS + c->request.wants / FILLED_PER_NS;
    return c->paused || ns > SPIN_MAX_NS ? 0 : (int64_t)ns;
}

/* Serves the connection that epoll has reported. Returns how many nanoseconds the thread should
 * poll for more input before it sleeps. */
static int64_t serve(struct poller *by, struct epoll_event event) {
    if (event.data.u64 == 0) {
        eventfd_read(by->wake, &(eventfd_t){0});
        return 0;
    }
    /* Yield to any thread that is waiting for the connection's lock. Mutexes are not fair, so
     * relocking in a loop could starve that thread. */
    if (slot_of(by->server, event.data.u64)->waiting) {
        sched_yield();
        return SPIN_NS;
    }
    struct peer *peer = peer_enter(by->server, event.data.u64);
    if (peer == NULL)
        return 0;
    enum ending ending = GOES_ON;
    if (peer->connection.paused)
        unwatch(peer);
    else
        ending = peer_serve(peer, by, event.events & ~EPOLLOUT);
    int64_t soon = ending ? 0 : soon_ns(&peer->connection);
    peer_leave(by->server, peer, ending);
    return soon;
}

uint64_t p2pkv_server_poll(Server *server) {
    struct epoll_event ready[READY_MAX];
    uint64_t served = 0;
    pthread_mutex_lock(&server->events_lock);
    server->loop_will_look = true;
    pthread_mutex_unlock(&server->events_lock);
    int count = epoll_wait(server->pollers[0].epoll, ready, READY_MAX, 0);
    for (int i = 0; i < count; i++) {
        serve(&server->pollers[0], ready[i]);
        served = ready[i].data.u64 ? ready[i].data.u64 : served;
    }
    poller_flush(&server->pollers[0]);
    return served;
}

/* Busy-polls until a socket is ready or the deadline `until` passes. It yields the core between
 * polls, because the client that is about to send the next request often needs the same core. */
static int spin(struct poller *poller, struct epoll_event *ready, int64_t until) {
    int count;
    while ((count = epoll_wait(poller->epoll, ready, READY_MAX, 0)) <= 0 && p2pkv_now_ns() < until)
        sched_yield();
    return count;
}

static void *run(void *argument) {
    struct poller *poller = argument;
    struct epoll_event ready[READY_MAX];
    int64_t soon = 0;
    for (unsigned in_vain = 0; !poller->server->stopping;) {
        bool hopes = in_vain < SPIN_HOPE || in_vain % SPIN_RETRY == 0;
        int64_t until = p2pkv_now_ns() + soon;
        int count = soon && hopes ? spin(poller, ready, until) : 0;
        bool spun = count > 0;
        if (!spun)
            count = epoll_wait(poller->epoll, ready, READY_MAX, -1);
        int64_t began = p2pkv_now_ns();
        in_vain = spun && began < until ? 0 : in_vain + (soon > 0);
        for (int i = 0; i < count; i++)
            soon = serve(poller, ready[i]);
        poller_flush(poller);
        poller->busy_ns += (uint64_t)(p2pkv_now_ns() - began);
    }
    return NULL;
}

/* -- what Python does to connections */

uint64_t p2pkv_server_add(Server *server, int fd, enum p2pkv_transport transport, bool nodes_only,
                          const uint8_t *proven, p2pkv_tls *tls) {
    size_t at = 0;
    while (at < server->slots_used && server->slots[at].id)
        at++;
    if (at == server->slots_max)
        return 0;
    struct slot *slot = &server->slots[at];
    if (at == server->slots_used)
        pthread_mutex_init(&slot->lock, NULL), server->slots_used++;
    server->serial = server->serial % UINT32_MAX + 1;
    uint64_t id = (uint64_t)server->serial << 32 | at;
    pthread_mutex_lock(&slot->lock);
    slot->id = id;
    slot->peer = (struct peer){.connection = {server->service, id, nodes_only},
                               .fd = fd,
                               .tls = p2pkv_tls_retain(tls),
                               .transport = transport,
                               .progress = p2pkv_now_ns()};
    bool refused = proven != NULL && !p2pkv_admit(&slot->peer.connection, proven);
    peer_leave(server, &slot->peer, refused ? DROPPED : GOES_ON);
    return id;
}

bool p2pkv_server_admit_alloc(Server *server, uint64_t id, struct iovec refused) {
    struct peer *peer = peer_enter(server, id);
    if (peer == NULL)
        return false;
    bool admitted = p2pkv_admit_alloc(&peer->connection, refused);
    peer_leave(server, peer, GOES_ON);
    return admitted;
}

void p2pkv_server_resume(Server *server, uint64_t id, bool shares, const struct iovec *targets,
                         size_t count) {
    struct peer *peer = peer_enter(server, id);
    if (peer == NULL)
        return;
    peer->shares = shares;
    peer->progress = p2pkv_now_ns();
    bool resumed = p2pkv_resume(&peer->connection, targets, count);
    peer_leave(server, peer, resumed ? peer_serve(peer, &server->pollers[0], count > 0) : DROPPED);
    poller_flush(&server->pollers[0]);
}

void p2pkv_server_answer(Server *server, uint64_t id, uint8_t kind, uint64_t number,
                         struct iovec body, const struct iovec *payload, size_t count) {
    struct peer *peer = peer_enter(server, id);
    if (peer == NULL)
        return;
    struct p2pkv_connection *c = &peer->connection;
    bool has_turn_soon = c->paused || c->out.first != NULL;
    if (!p2pkv_queue(c, kind, number, body, payload, count))
        peer_leave(server, peer, DROPPED);
    else
        peer_leave(server, peer, has_turn_soon ? GOES_ON : peer_send(peer));
}

void p2pkv_server_drop(Server *server, uint64_t id) {
    struct peer *peer = peer_enter(server, id);
    if (peer != NULL)
        peer_leave(server, peer, DROPPED);
}

bool p2pkv_server_drop_unless_sharing(Server *server, uint64_t id) {
    struct peer *peer = peer_enter(server, id);
    bool stays = peer != NULL && peer_shares_memory(peer);
    if (peer != NULL)
        peer_leave(server, peer, stays ? GOES_ON : DROPPED);
    return !stays;
}

/* Locks and returns the first connection in a slot from `*at` on, or returns NULL. */
static struct peer *enter_next(Server *server, size_t *at) {
    struct peer *peer = NULL;
    while (peer == NULL && *at < server->slots_used) {
        uint64_t id = server->slots[(*at)++].id;
        peer = id ? peer_enter(server, id) : NULL;
    }
    return peer;
}

struct p2pkv_survey p2pkv_server_sweep(Server *server, uint64_t now) {
    struct p2pkv_survey survey = {0};
    struct peer *peer;
    for (size_t at = 0; (peer = enter_next(server, &at));) {
        bool busy = p2pkv_is_busy(&peer->connection);
        bool remote = peer->transport == P2PKV_OVER_TCP && p2pkv_is_client(&peer->connection);
        survey.busy += busy, survey.reading += peer->has_read;
        if (remote && peer->progress > survey.remote_client)
            survey.remote_client = peer->progress;
        if (!busy && now > peer->progress + IDLE_NS)
            p2pkv_shrink(&peer->connection);
        p2pkv_expire_allocations(&peer->connection, now);
        bool stalled = busy && peer_stands_still(peer, server->stall_ns, now);
        peer_leave(server, peer, stalled ? DROPPED : GOES_ON);
    }
    return survey;
}

void p2pkv_server_transfers(Server *server, struct p2pkv_packer *out) {
    struct p2pkv_items all = {0};
    struct peer *peer;
    for (size_t at = 0; (peer = enter_next(server, &at));) {
        const struct p2pkv_connection *c = &peer->connection;
        if (p2pkv_is_busy(c) && c->state != P2PKV_AT_PREFACE && !c->stream) {
            p2pkv_add_array(&all.packed, 2);
            p2pkv_add_bytes(&all.packed, c->session, sizeof c->session);
            p2pkv_add_uint(&all.packed, peer->progress);
            all.count++;
        }
        peer_leave(server, peer, GOES_ON);
    }
    p2pkv_add_items(out, &all);
}

void p2pkv_server_session_ids(Server *server, struct p2pkv_packer *out) {
    struct p2pkv_items all = {0};
    struct peer *peer;
    for (size_t at = 0; (peer = enter_next(server, &at));) {
        p2pkv_add_bytes(&all.packed, peer->connection.session, sizeof peer->connection.session);
        all.count++;
        peer_leave(server, peer, GOES_ON);
    }
    p2pkv_add_items(out, &all);
}

void p2pkv_server_held(Server *server, struct p2pkv_packer *out) {
    struct p2pkv_items all = {0};
    struct peer *peer;
    for (size_t at = 0; (peer = enter_next(server, &at));) {
        struct p2pkv_held held = p2pkv_held_by(&peer->connection);
        if (held.values) {
            const uint64_t row[] = {peer->connection.id, held.bytes, held.values, held.since,
                                    peer_shares_memory(peer)};
            p2pkv_add_uints(&all.packed, row, sizeof row / sizeof *row);
            all.count++;
        }
        peer_leave(server, peer, GOES_ON);
    }
    p2pkv_add_items(out, &all);
}

/* -- starting and stopping the server */

static int open_poller(Server *server, struct poller *poller) {
    struct epoll_event woken = {.events = EPOLLIN};
    poller->server = server;
    poller->epoll = epoll_create1(EPOLL_CLOEXEC);
    poller->wake = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (poller->epoll < 0 || poller->wake < 0 ||
        epoll_ctl(poller->epoll, EPOLL_CTL_ADD, poller->wake, &woken) < 0)
        return errno;
    if (poller == server->pollers)
        return 0;
    int error = p2pkv_thread(&poller->thread, NULL, run, poller);
    poller->started = error == 0;
    return error;
}

Server *p2pkv_server_start(struct p2pkv_service *service, size_t threads, size_t connections_max,
                           uint64_t stall_ns) {
    size_t pollers = 1 + threads + PULLERS_MAX;
    Server *server = calloc(1, sizeof *server + pollers * sizeof(struct poller));
    if (server == NULL)
        return NULL;
    server->service = service, server->threads = threads, server->stall_ns = stall_ns;
    server->slots = calloc(server->slots_max = connections_max, sizeof(struct slot));
    pthread_mutex_init(&server->events_lock, NULL);
    pthread_mutex_init(&server->pulls.lock, NULL), pthread_cond_init(&server->pulls.wanted, NULL);
    int error = server->slots ? 0 : ENOMEM;
    for (size_t i = 0; i <= threads && !error; i++)
        error = open_poller(server, &server->pollers[i]);
    if (!error)
        return server;
    p2pkv_server_stop(server);
    errno = error;
    return NULL;
}

int p2pkv_server_fd(const Server *server) {
    return server->pollers[0].epoll;
}

/* Sends a client the BYE that says which of its writes have not run, if the socket has room. */
static void send_bye(struct peer *peer) {
    struct p2pkv_connection *c = &peer->connection;
    p2pkv_lock(c->service->store);
    const struct p2pkv_session *session =
        p2pkv_session_named(c->service->sessions, c->session, &c->session_index);
    uint64_t number = session ? p2pkv_bye_number(session) : 0;
    p2pkv_unlock(c->service->store);
    uint8_t empty_array = 0x90;
    if (number && p2pkv_queue(c, P2PKV_KIND_BYE, number, (struct iovec){&empty_array, 1}, NULL, 0))
        peer_send(peer);
}

void p2pkv_server_stop(Server *server) {
    server->stopping = true;
    for (size_t i = 1; i <= server->threads && server->pollers[i].started; i++) {
        eventfd_write(server->pollers[i].wake, 1);
        pthread_join(server->pollers[i].thread, NULL);
    }
    struct peer *peer;
    for (size_t at = 0; (peer = enter_next(server, &at));) {
        if (p2pkv_is_client(&peer->connection))
            send_bye(peer);
        peer_leave(server, peer, DROPPED);
    }
    pulls_stop(server);
    for (size_t i = 0; i <= server->threads && server->pollers[i].server; i++)
        close(server->pollers[i].epoll), close(server->pollers[i].wake);
    free(server->events.packed.bytes);
    free(server->slots);
    free(server);
}
