/* The data connection's state machine. It processes the *preface*, the opening handshake that
 * identifies the peer's session. It then parses requests, and either handles each in C or passes it
 * to Python. */

#include "connection.h"

typedef struct p2pkv_connection Connection;

enum {
    /* Backpressure: a connection is not read while more than this many bytes wait to be sent to its
     * peer. */
    UNSENT_MAX = 64 << 20,
    /* The store is told at this interval that a slow payload is still arriving. */
    PROGRESS_NS = 250000000,
    /* The two lengths with which a message begins take this many bytes. */
    SIZES = offsetof(struct p2pkv_frame, version),
    /* The session ids of nodes begin with this byte, which distinguishes them from those of
     * clients. */
    NODE = 'n'
};

struct preface {
    uint8_t magic[8], version, session[P2PKV_SESSION_ID], token[P2PKV_SESSION_TOKEN];
};

static size_t buffered(const Connection *c) {
    return c->in.end - c->in.start;
}

/* Returns the connection's session, and records the time of this activity. Returns NULL if the
 * session is closed. */
static struct p2pkv_session *heard(Connection *c, uint64_t now) {
    struct p2pkv_session *session =
        p2pkv_session_named(c->service->sessions, c->session, &c->session_index);
    if (session != NULL && now > session->last_seen)
        session->last_seen = now;
    return session;
}

/* -- admission */

bool p2pkv_admit(Connection *c, const uint8_t *session) {
    if (c->nodes_only && session[0] != NODE)
        return false;
    memcpy(c->session, session, sizeof c->session);
    c->state = P2PKV_AT_HEAD;
    return true;
}

/* Returns true if the preface has the right session token and protocol version. This authenticates
 * connections only in clusters without a cluster key. With a key, challenger.py reads the
 * preface. */
static bool has_token(Connection *c, const struct preface *preface) {
    p2pkv_lock(c->service->store);
    const struct p2pkv_session *session =
        p2pkv_session_named(c->service->sessions, preface->session, &c->session_index);
    uint8_t differs = session == NULL;
    /* The session's token is compared in constant time, so that timing does not reveal it. */
    for (size_t i = 0; session != NULL && i < P2PKV_SESSION_TOKEN; i++)
        differs |= session->token[i] ^ preface->token[i];
    p2pkv_unlock(c->service->store);
    return !differs && preface->version == P2PKV_WIRE_VERSION;
}

static enum p2pkv_step take_preface(Connection *c) {
    const struct preface *preface = (const void *)(c->in.bytes + c->in.start);
    size_t have = buffered(c), magic = sizeof preface->magic;
    if (memcmp(preface->magic, "P2KVDATA", have < magic ? have : magic) != 0)
        return P2PKV_STEP_BROKEN;
    if (have < sizeof *preface)
        return P2PKV_STEP_WAITS;
    if (!has_token(c, preface) || !p2pkv_admit(c, preface->session))
        return P2PKV_STEP_BROKEN;
    c->in.start += sizeof *preface;
    return P2PKV_STEP_WENT_ON;
}

/* -- events for Python */

struct p2pkv_packer *p2pkv_add_event(Connection *c, enum p2pkv_event event, size_t fields) {
    struct p2pkv_packer *out = &c->events.packed;
    c->events.count++;
    p2pkv_add_array(out, 2 + fields);
    p2pkv_add_uint(out, event);
    p2pkv_add_uint(out, c->id);
    return out;
}

static struct p2pkv_packer *pause_for(Connection *c, enum p2pkv_event event, size_t fields) {
    c->paused = true;
    return p2pkv_add_event(c, event, fields);
}

static void pass_request(Connection *c, const uint8_t *message) {
    struct p2pkv_packer *out = pause_for(c, P2PKV_EVENT_REQUEST, 3);
    p2pkv_add_bytes(out, c->session, c->no_session ? 0 : sizeof c->session);
    c->no_session = false;
    p2pkv_add_bytes(out, message + SIZES, c->frame.head_bytes);
    p2pkv_add_uint(out, c->frame.payload_bytes);
    if (c->frame.payload_bytes)
        c->state = P2PKV_AT_PAYLOAD;
}

static void pass_quarantined(Connection *c, struct p2pkv_items *objects, bool proven) {
    if (objects->count == 0)
        return;
    /* These extents may fill the quarantine, whose size only Python tracks. So ALLOCs of RDMA
     * writers need Python's approval until Python sets the flag again. */
    __atomic_store_n(&c->service->admits_remote, 0, __ATOMIC_RELAXED);
    struct p2pkv_packer *out = p2pkv_add_event(c, P2PKV_EVENT_QUARANTINED, 2);
    p2pkv_add_items(out, objects);
    p2pkv_add_uint(out, proven);
}

void p2pkv_answer_after_sync(Connection *c, uint64_t number, const struct p2pkv_packer *body,
                             uint64_t sync) {
    struct p2pkv_packer *out = p2pkv_add_event(c, P2PKV_EVENT_UNSYNCED, 3);
    p2pkv_add_uint(out, number);
    p2pkv_add_packed(out, body->bytes, body->length);
    p2pkv_add_uint(out, sync);
}

/* If the arena is still growing and cannot yet fit `bytes`, pauses the connection, requests more
 * memory pages from Python, and returns true. The request, or the current time slice of an ALLOC,
 * is retried after the pause, and does not request pages a second time. */
static bool asks_for_pages(Connection *c, uint64_t bytes) {
    if (c->asked_for_pages || !p2pkv_lacks_pages(c->service->store, bytes))
        return false;
    p2pkv_add_uint(pause_for(c, P2PKV_EVENT_PAGES, 1), bytes);
    return c->asked_for_pages = true;
}

bool p2pkv_resume(Connection *c, const struct iovec *targets, size_t count) {
    c->paused = false;
    if (c->state == P2PKV_AT_ADMISSION)
        c->state = P2PKV_AT_HEAD;
    if (c->state != P2PKV_AT_PAYLOAD)
        return true;
    struct iovec *kept = p2pkv_input_expect(&c->in, count);
    uint64_t bytes = 0;
    for (size_t i = 0; kept != NULL && i < count; i++)
        kept[i] = targets[i], bytes += targets[i].iov_len;
    return bytes == c->frame.payload_bytes;
}

/* -- requests. These functions run under the store's lock, and return P2PKV_STEP_PASSED if Python
 * has to handle the request. */

static enum p2pkv_step answer(Connection *c, uint8_t kind) {
    struct iovec body = {c->body.bytes, c->body.length};
    bool queued = !c->body.failed && p2pkv_queue(c, kind, c->frame.number, body, NULL, 0);
    return queued ? P2PKV_STEP_RESPONDED : P2PKV_STEP_BROKEN;
}

static bool is_new(const Connection *c, const struct p2pkv_session *session) {
    return session != NULL &&
           p2pkv_recall(session, c->frame.number)->reply_state == P2PKV_WRITE_NEW;
}

static uint32_t slot_of(const struct p2pkv_session *session) {
    bool of_tenant = session != NULL && session->rights.of_tenant;
    return of_tenant ? p2pkv_tenant_slot(session->rights.prefix, sizeof session->rights.prefix) : 0;
}

struct p2pkv_reservation p2pkv_next_reservation(Connection *c, uint64_t now) {
    if (c->request.kind != P2PKV_KIND_FILLED && c->request.kind != P2PKV_KIND_RESERVE)
        return (struct p2pkv_reservation){0};
    const struct p2pkv_session *session =
        p2pkv_session_named(c->service->sessions, c->session, &c->session_index);
    p2pkv_renew(c->service->store, &c->reservation, slot_of(session), c->request.wants, now);
    return c->reservation;
}

static void pack_outcome(Connection *c, uint64_t now) {
    c->body.length = 0;
    p2pkv_add_outcome(&c->body, &c->request, p2pkv_next_reservation(c, now));
}

static enum p2pkv_step respond_outcome(Connection *c, uint64_t now) {
    pack_outcome(c, now);
    return answer(c, P2PKV_KIND_STATUSES);
}

static enum p2pkv_step respond_to_write(Connection *c, struct p2pkv_session *session,
                                        uint64_t now) {
    /* The response in the reply cache names no reservation, since that memory may be another
     * client's by the time the write is retried. */
    p2pkv_add_outcome(&c->body, &c->request, (struct p2pkv_reservation){0});
    enum p2pkv_reply_state reply_state =
        c->body.failed ? P2PKV_WRITE_FORGOTTEN : P2PKV_WRITE_RESPONDED;
    p2pkv_remember(session, c->frame.number, reply_state, P2PKV_KIND_STATUSES, c->body.bytes,
                   c->body.length);
    uint64_t sync = 0;
    P2PKV_EACH(item, &c->request)
        p2pkv_add_needed_sync(c->service->store, item->key.bucket, item->key.hash, &sync);
    pack_outcome(c, now);
    if (!sync || c->body.failed)
        return answer(c, P2PKV_KIND_STATUSES);
    p2pkv_answer_after_sync(c, c->frame.number, &c->body, sync);
    return P2PKV_STEP_RESPONDED;
}

static bool log_write(Connection *c, struct p2pkv_session *session, uint64_t now) {
    bool logged = p2pkv_log_write(c, now);
    if (logged)
        p2pkv_remember(session, c->frame.number, P2PKV_WRITE_IN_FLIGHT, 0, NULL, 0);
    return logged;
}

static enum p2pkv_step run_read(Connection *c, const struct p2pkv_session *session, uint64_t now) {
    c->request.attached = session->attached;
    if (!p2pkv_may_read(c->service, &c->request, now) ||
        !p2pkv_look_up(c->service, &c->request, now))
        return P2PKV_STEP_PASSED;
    uint8_t kind = p2pkv_answer_read(c->service, &c->request, &c->body, now);
    return p2pkv_queue_values(c, kind) ? P2PKV_STEP_RESPONDED : P2PKV_STEP_BROKEN;
}

static enum p2pkv_step run_delete(Connection *c, struct p2pkv_session *session, uint64_t now) {
    struct p2pkv_store *store = c->service->store;
    if (p2pkv_touches_hot_lease(store, &c->request))
        return P2PKV_STEP_PASSED;
    if (!p2pkv_may_commit(store, &c->request, now))
        return log_write(c, session, now) ? P2PKV_STEP_LOGGED : P2PKV_STEP_PASSED;
    if (!p2pkv_look_up(c->service, &c->request, now))
        return P2PKV_STEP_PASSED;
    p2pkv_delete_values(store, &c->request, now);
    return respond_to_write(c, session, now);
}

/* Begins a put whose bytes follow as payload. A put that cannot get memory immediately goes to
 * Python, which can free memory for it or split it up. */
static enum p2pkv_step begin_put(Connection *c, uint64_t now) {
    struct p2pkv_store *store = c->service->store;
    struct p2pkv_request *put = &c->request;
    if (!p2pkv_may_serve_request(store, put, now) || p2pkv_log_refuses(c))
        return P2PKV_STEP_PASSED;
    if (asks_for_pages(c, put->extents))
        return P2PKV_STEP_WAITS;
    if (!p2pkv_allocate_values(store, put, NULL, true, now))
        return P2PKV_STEP_PASSED;
    c->state = P2PKV_AT_VALUES;
    struct iovec *target = p2pkv_input_expect(&c->in, put->count);
    if (target == NULL)
        return P2PKV_STEP_BROKEN;
    P2PKV_EACH(item, put) {
        uint8_t *place = item->ref ? p2pkv_arena(store) + item->offset : NULL;
        *target++ = (struct iovec){place, item->size};
    }
    return P2PKV_STEP_WENT_ON;
}

/* Begins a put whose bytes are already in the connection's reservation. */
static enum p2pkv_step begin_filled(Connection *c, uint64_t now) {
    struct p2pkv_reservation *from = &c->reservation;
    if (!from->ref || c->request.start != from->start || c->request.extents > from->bytes)
        return P2PKV_STEP_PASSED;
    if (asks_for_pages(c, c->request.wants))
        return P2PKV_STEP_WAITS;
    p2pkv_allocate_values(c->service->store, &c->request, from, false, now);
    c->state = P2PKV_AT_VALUES;
    return P2PKV_STEP_WENT_ON;
}

static void begin_allocating(Connection *c) {
    p2pkv_extents_begin(c->service, &c->extents, &c->request);
    c->state = P2PKV_AT_ALLOCATING;
}

/* Returns true if Python must approve an ALLOC before C allocates for it. Only Python knows a
 * tenant's limits, whether the RDMA quarantine is full, how long the arena will take to grow, and
 * which status to report for a bucket that does not accept writes. */
static bool needs_admission(Connection *c, const struct p2pkv_session *session, uint64_t now) {
    const struct p2pkv_request *alloc = &c->request;
    return session->rights.of_tenant ||
           (alloc->remote && !__atomic_load_n(&c->service->admits_remote, __ATOMIC_RELAXED)) ||
           p2pkv_lacks_pages(c->service->store, alloc->extents) ||
           !p2pkv_may_serve_request(c->service->store, alloc, now) || p2pkv_log_refuses(c);
}

/* Begins an ALLOC for values that the client writes into the arena itself (`shared`). If the client
 * will send the values in messages instead, Python serves the ALLOC. */
static enum p2pkv_step begin_alloc(Connection *c, const struct p2pkv_session *session,
                                   uint64_t now) {
    if (!c->request.shared || !p2pkv_extents_grow(&c->extents, c->request.count))
        return P2PKV_STEP_PASSED;
    if (c->extents.count == 0)
        c->extents.slot = slot_of(session);
    if (needs_admission(c, session, now)) {
        c->state = P2PKV_AT_ADMISSION;
        return P2PKV_STEP_PASSED;
    }
    begin_allocating(c);
    return P2PKV_STEP_WENT_ON;
}

static enum p2pkv_step allocate_some(Connection *c, uint64_t now) {
    struct p2pkv_request *alloc = &c->request, part = p2pkv_extents_next(c->service, alloc);
    if (asks_for_pages(c, part.extents))
        return P2PKV_STEP_WAITS;
    c->asked_for_pages = false;
    if (!p2pkv_extents_allocate(c->service, &c->extents, &part, now) ||
        (alloc->done += part.count) < alloc->count)
        return P2PKV_STEP_WAITS;
    c->state = P2PKV_AT_HEAD;
    p2pkv_extents_finish(c->service, &c->extents, alloc, &c->body, now);
    return answer(c, P2PKV_KIND_ALLOCATED);
}

/* Begins a COMMIT or executes an ABORT. If the request is not permitted, or the COMMIT is a
 * duplicate or was cancelled, Python sends the response. The extents are aborted here even then,
 * because the client will never refer to them again. */
static enum p2pkv_step take_extents(Connection *c, const struct p2pkv_session *session,
                                    bool permitted, uint64_t now) {
    bool commits = c->request.kind == P2PKV_KIND_COMMIT;
    if (!p2pkv_extents_take(c->service, &c->extents, &c->request))
        return P2PKV_STEP_PASSED;
    if (commits && permitted && is_new(c, session)) {
        c->state = P2PKV_AT_VERIFYING;
        return P2PKV_STEP_WENT_ON;
    }
    struct p2pkv_items quarantined = {0};
    p2pkv_extents_abort(c->service, &c->request, &quarantined);
    pass_quarantined(c, &quarantined, true);
    return permitted && !commits ? respond_outcome(c, now) : P2PKV_STEP_PASSED;
}

static enum p2pkv_step begin_request(Connection *c, uint64_t now) {
    struct p2pkv_session *session = heard(c, now);
    uint8_t kind = c->request.kind;
    c->no_session = session == NULL;
    bool permitted = session && p2pkv_is_permitted(&session->rights, &c->request) &&
                     c->frame.payload_bytes == (kind == P2PKV_KIND_PUT ? c->request.bytes : 0);
    if (p2pkv_names_allocations(&c->request))
        return take_extents(c, session, permitted, now);
    if (!permitted)
        return P2PKV_STEP_PASSED;
    switch (kind) {
    case P2PKV_KIND_PING:
        p2pkv_add_array(&c->body, 0);
        return answer(c, P2PKV_KIND_PONG);
    case P2PKV_KIND_RESERVE:
        return asks_for_pages(c, c->request.wants) ? P2PKV_STEP_WAITS : respond_outcome(c, now);
    case P2PKV_KIND_PUT:
        return is_new(c, session) ? begin_put(c, now) : P2PKV_STEP_PASSED;
    case P2PKV_KIND_FILLED:
        return is_new(c, session) ? begin_filled(c, now) : P2PKV_STEP_PASSED;
    case P2PKV_KIND_ALLOC:
        return begin_alloc(c, session, now);
    case P2PKV_KIND_DELETE:
        return is_new(c, session) ? run_delete(c, session, now) : P2PKV_STEP_PASSED;
    default:
        return run_read(c, session, now);
    }
}

/* -- finishing a put, once all its bytes are in the arena */

static enum p2pkv_step pass_sealed(Connection *c, uint64_t now) {
    struct p2pkv_packer *out = pause_for(c, P2PKV_EVENT_SEALED, 7);
    p2pkv_add_bytes(out, c->session, sizeof c->session);
    p2pkv_add_uint(out, c->request.kind);
    p2pkv_add_uint(out, c->frame.number);
    p2pkv_add_uint(out, c->request.options.min_replicas);
    p2pkv_add_array(out, c->request.count);
    P2PKV_EACH(item, &c->request) p2pkv_add_uint(out, item->key.bucket);
    p2pkv_seal_values(c->service->store, &c->request, out);
    struct p2pkv_reservation next = p2pkv_next_reservation(c, now);
    p2pkv_add_uints(out, (uint64_t[]){next.start, next.bytes}, 2);
    return P2PKV_STEP_PASSED;
}

/* Commits a put whose values have arrived, submits it to the replication logs, or passes it to
 * Python. The preconditions are checked again: since the put began, the client may have cancelled
 * or retried it, or this node's right to serve a bucket may have expired. */
static enum p2pkv_step finish_put(Connection *c, uint64_t now) {
    struct p2pkv_session *session = heard(c, now);
    if (!is_new(c, session) || p2pkv_touches_hot_lease(c->service->store, &c->request))
        return pass_sealed(c, now);
    if (!p2pkv_may_commit(c->service->store, &c->request, now))
        return log_write(c, session, now) ? P2PKV_STEP_LOGGED : pass_sealed(c, now);
    p2pkv_commit_values(c->service->store, &c->request, now);
    return respond_to_write(c, session, now);
}

/* -- between nodes */

static struct iovec body_of(const Connection *c) {
    return (struct iovec){c->in.bytes + c->in.start + sizeof c->frame,
                          SIZES + c->frame.head_bytes - sizeof c->frame};
}

static enum p2pkv_step take_replicated(Connection *c, uint64_t now) {
    return p2pkv_stream_take(c, body_of(c), now) ? P2PKV_STEP_WENT_ON : P2PKV_STEP_BROKEN;
}

static enum p2pkv_step begin_replicate(Connection *c, uint64_t now) {
    if (!heard(c, now) || !p2pkv_backup_begin(c, body_of(c), now))
        return P2PKV_STEP_PASSED;
    c->state = P2PKV_AT_VALUES;
    return P2PKV_STEP_WENT_ON;
}

static enum p2pkv_step finish_replicate(Connection *c, uint64_t now) {
    c->state = P2PKV_AT_HEAD;
    p2pkv_backup_finish(c);
    return answer(c, P2PKV_KIND_REPLICATED);
}

bool p2pkv_adopt(Connection *c, struct p2pkv_arrival *arrival) {
    c->state = P2PKV_AT_VALUES;
    return p2pkv_backup_expect(c, arrival) && (c->partner.route || !arrival->by_rdma);
}

void p2pkv_resume_pulled(Connection *c) {
    c->state = P2PKV_AT_PULLED, c->paused = false;
}

/* -- framing */

static enum p2pkv_step locked(enum p2pkv_step (*run)(Connection *, uint64_t), Connection *c,
                              uint64_t now) {
    p2pkv_lock(c->service->store);
    enum p2pkv_step step = run(c, now);
    p2pkv_unlock(c->service->store);
    return step;
}

static enum p2pkv_step take_request(Connection *c, const uint8_t *message, size_t length,
                                    uint64_t now) {
    enum p2pkv_step step = P2PKV_STEP_PASSED;
    memcpy(&c->frame, message, sizeof c->frame);
    c->began = c->progress_noted = now, c->body.length = 0;
    struct iovec body = body_of(c);
    bool known = c->frame.version == P2PKV_WIRE_VERSION;
    if (c->stream)
        step = known ? locked(take_replicated, c, now) : P2PKV_STEP_BROKEN;
    else if (known && c->partner.member && c->frame.kind == P2PKV_KIND_REPLICATE)
        step = locked(begin_replicate, c, now);
    else if (known &&
             p2pkv_parse(c->service, c->frame.kind, body.iov_base, body.iov_len, &c->request))
        step = locked(begin_request, c, now);
    if (step == P2PKV_STEP_PASSED)
        pass_request(c, message);
    if (step != P2PKV_STEP_WAITS)
        c->in.start += length, c->asked_for_pages = false;
    return step;
}

static enum p2pkv_step take_head(Connection *c, uint64_t now) {
    const uint8_t *message = c->in.bytes + c->in.start;
    if (buffered(c) < SIZES)
        return P2PKV_STEP_WAITS;
    memcpy(&c->frame, message, SIZES);
    size_t length = SIZES + (size_t)c->frame.head_bytes;
    if (length < sizeof c->frame || c->frame.head_bytes > c->service->head_bytes_max ||
        c->frame.payload_bytes > c->service->message_bytes_max)
        return P2PKV_STEP_BROKEN;
    return buffered(c) < length ? P2PKV_STEP_WAITS : take_request(c, message, length, now);
}

static enum p2pkv_step verify_some(Connection *c, uint64_t now) {
    bool done = p2pkv_verify_values(c->service, &c->request, &c->hasher, c->service->turn_bytes);
    c->state = done ? P2PKV_AT_HEAD : P2PKV_AT_VERIFYING;
    return done ? locked(finish_put, c, now) : P2PKV_STEP_WAITS;
}

static enum p2pkv_step note_progress(Connection *c, uint64_t now) {
    c->progress_noted = now;
    if (c->arrival)
        P2PKV_EACH_VALUE(value, c->arrival) p2pkv_note_progress(c->service->store, value->ref, now);
    else
        P2PKV_EACH(item, &c->request) p2pkv_note_progress(c->service->store, item->ref, now);
    return P2PKV_STEP_WAITS;
}

static enum p2pkv_step take_payload(Connection *c, uint64_t now) {
    if (!p2pkv_input_fill(&c->in))
        return c->state == P2PKV_AT_VALUES && now > c->progress_noted + PROGRESS_NS
                   ? locked(note_progress, c, now)
                   : P2PKV_STEP_WAITS;
    bool for_python = c->state == P2PKV_AT_PAYLOAD;
    c->state = P2PKV_AT_HEAD;
    if (for_python) {
        pause_for(c, P2PKV_EVENT_ARRIVED, 0);
        return P2PKV_STEP_WAITS;
    }
    if (c->arrival && c->arrival->by_rdma) {
        c->state = P2PKV_AT_PULL, c->paused = true;
        return P2PKV_STEP_WAITS;
    }
    if (c->arrival)
        return p2pkv_backup_fill(c) ? locked(finish_replicate, c, now) : P2PKV_STEP_BROKEN;
    return verify_some(c, now);
}

enum p2pkv_step p2pkv_step(Connection *c, uint64_t now) {
    if (p2pkv_wants_turn(c))
        return c->state == P2PKV_AT_VERIFYING ? verify_some(c, now) : locked(allocate_some, c, now);
    if (!p2pkv_wants_input(c))
        return P2PKV_STEP_WAITS;
    if (c->state == P2PKV_AT_VALUES || c->state == P2PKV_AT_PAYLOAD)
        return take_payload(c, now);
    if (c->state == P2PKV_AT_PULLED)
        return locked(finish_replicate, c, now);
    if (buffered(c) == 0)
        return P2PKV_STEP_WAITS;
    return c->state == P2PKV_AT_HEAD ? take_head(c, now) : take_preface(c);
}

/* -- state and teardown */

bool p2pkv_admit_alloc(Connection *c, struct iovec refused) {
    if (c->state != P2PKV_AT_ADMISSION)
        return false;
    p2pkv_refuse_keys(&c->request, refused.iov_base, refused.iov_len);
    p2pkv_lock(c->service->store);
    begin_allocating(c);
    p2pkv_unlock(c->service->store);
    return true;
}

void p2pkv_expire_allocations(Connection *c, uint64_t now) {
    /* Nothing expires while a request is being received or processed, because on a slow link the
     * COMMIT may be queued behind that request's payload. */
    if (c->extents.count == 0 || c->state != P2PKV_AT_HEAD)
        return;
    p2pkv_lock(c->service->store);
    p2pkv_extents_expire(c->service, &c->extents, now);
    p2pkv_unlock(c->service->store);
}

bool p2pkv_wants_turn(const Connection *c) {
    return !c->paused && (c->state == P2PKV_AT_ALLOCATING || c->state == P2PKV_AT_VERIFYING);
}

/* No input is read while a request spans several time slices. Its keys point into the input buffer,
 * which a read could move or overwrite. */
bool p2pkv_wants_input(const Connection *c) {
    return !c->paused && !p2pkv_wants_turn(c) && c->out.bytes <= UNSENT_MAX;
}

bool p2pkv_is_busy(const Connection *c) {
    return c->state != P2PKV_AT_HEAD || buffered(c) > 0 || c->out.first != NULL;
}

bool p2pkv_is_client(const Connection *c) {
    return c->state != P2PKV_AT_PREFACE && c->session[0] != NODE && !c->stream;
}

void p2pkv_shrink(Connection *c) {
    free(c->in.bytes), free(c->in.targets), free(c->request.items), free(c->body.bytes);
    c->in = (struct p2pkv_input){0};
    c->request = (struct p2pkv_request){0};
    c->body = (struct p2pkv_packer){0};
}

void p2pkv_connection_end(Connection *c) {
    p2pkv_output_sent(c, UINT64_MAX);
    p2pkv_lock(c->service->store);
    if (c->state == P2PKV_AT_VALUES || c->state == P2PKV_AT_VERIFYING)
        p2pkv_abort_values(c->service->store, &c->request);
    if (c->state == P2PKV_AT_ALLOCATING)
        p2pkv_extents_cancel(c->service, &c->extents, &c->request);
    struct p2pkv_items quarantined = {0};
    p2pkv_extents_end(c->service, &c->extents, &quarantined);
    pass_quarantined(c, &quarantined, c->closed_by_peer);
    p2pkv_copies_end(c);
    p2pkv_unreserve(c->service->store, &c->reservation);
    p2pkv_unlock(c->service->store);
    p2pkv_shrink(c);
}
