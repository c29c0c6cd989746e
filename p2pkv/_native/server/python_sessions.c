/* Python bindings of the client session table, for sessions.py. They use the helpers in
 * store/binding.h. */

#include "sessions.h"
#include "store/binding.h"

#define METHOD(name) BINDING(sessions, name, true)

static struct p2pkv_sessions *take_table(struct call *c) {
    return (struct p2pkv_sessions *)(uintptr_t)number(c);
}

/* Returns the session that Python names by two arguments: the table, and a position in it. */
static struct p2pkv_session *take_session(struct call *c) {
    struct p2pkv_sessions *table = take_table(c);
    return &table->all[number(c)];
}

/* Creates an empty table of sessions, and returns its address. */
BINDING(sessions, open, false) {
    struct p2pkv_sessions *table = calloc(1, sizeof *table);
    c->out.failed |= table == NULL;
    give(c, (uintptr_t)table);
}

/* Frees a table of sessions that no thread uses any more. */
BINDING(sessions, close, false) {
    struct p2pkv_sessions *table = take_table(c);
    p2pkv_sessions_clear(table);
    free(table);
}

/* Begins a client's session, and returns its position in the table of sessions. */
METHOD(begin) {
    struct p2pkv_sessions *table = take_table(c);
    size_t id_bytes, token_bytes;
    const uint8_t *id = p2pkv_unpack_bytes(&c->in, &id_bytes);
    const uint8_t *token = p2pkv_unpack_bytes(&c->in, &token_bytes);
    uint64_t forgotten = number(c), answers_max = number(c), suspended = number(c);
    if ((c->in.failed |= token_bytes != P2PKV_SESSION_TOKEN))
        return;
    struct p2pkv_session *session =
        p2pkv_session_begin(table, id, id_bytes, token, forgotten, answers_max);
    if ((c->out.failed |= session == NULL))
        return;
    session->suspended = suspended;
    give(c, (uint64_t)(session - table->all));
}

/* Returns (tenant slot, bytes, values) for each tenant with uncommitted allocations that its
 * clients write directly (extents.h). */
METHOD(shared) {
    const struct p2pkv_sessions *table = take_table(c);
    struct p2pkv_items rows = {0};
    for (uint64_t slot = 1; slot < P2PKV_TENANT_SLOTS; slot++) {
        const uint64_t row[] = {slot, table->shared[slot].bytes, table->shared[slot].values};
        if (table->shared[slot].values)
            p2pkv_add_uints(&rows.packed, row, 3), rows.count++;
    }
    p2pkv_add_items(&c->out, &rows);
}

METHOD(end) {
    p2pkv_session_end(take_session(c));
}

METHOD(suspend) {
    struct p2pkv_session *session = take_session(c);
    session->suspended = number(c);
}

/* Gives the session the rights of a tenant: its prefix, and whether it writes and shares memory. */
METHOD(set_rights) {
    struct p2pkv_rights *rights = &take_session(c)->rights;
    size_t length;
    const uint8_t *prefix = p2pkv_unpack_bytes(&c->in, &length);
    rights->of_tenant = true;
    rights->writes = number(c), rights->shares_memory = number(c);
    if (!(c->in.failed |= length != sizeof rights->prefix))
        memcpy(rights->prefix, prefix, length);
}

METHOD(attach) {
    take_session(c)->attached = true;
}

/* Records session activity at this time, and returns the time of the latest activity. */
METHOD(heard) {
    struct p2pkv_session *session = take_session(c);
    uint64_t now = number(c);
    if (now > session->last_seen)
        session->last_seen = now;
    give(c, session->last_seen);
}

METHOD(bye_number) {
    give(c, p2pkv_bye_number(take_session(c)));
}

/* Atomic duplicate check for a write. If its request number is new, adds it to the session's reply
 * cache in the given state, and returns None. Otherwise changes nothing, and returns the cached
 * (state, response kind, response body). */
METHOD(claim) {
    struct p2pkv_session *session = take_session(c);
    uint64_t write = number(c), reply_state = number(c);
    if (c->in.failed)
        return;
    const struct p2pkv_write *known = p2pkv_recall(session, write);
    if (known->reply_state == P2PKV_WRITE_NEW) {
        p2pkv_remember(session, write, reply_state, 0, NULL, 0);
        return;
    }
    p2pkv_add_array(&c->out, 3);
    give(c, known->reply_state);
    give(c, known->kind);
    p2pkv_add_bytes(&c->out, known->body, known->length);
}

/* Stores in the session's reply cache the state of a write, and the kind and body of its
 * response. */
METHOD(remember) {
    struct p2pkv_session *session = take_session(c);
    uint64_t write = number(c), reply_state = number(c), kind = number(c);
    size_t length;
    const uint8_t *body = p2pkv_unpack_bytes(&c->in, &length);
    if (!c->in.failed)
        p2pkv_remember(session, write, reply_state, (uint8_t)kind, body, length);
}
