/* Clients write through the threads of a primary and a backup, while terms change and feeds break.
 * Values travel in messages, through shared memory, and over a route whose pulls fail now and then.
 * Each write is answered once with two copies, and in the end both hold the same. */

#include <pthread.h>
#include <sys/socket.h>
#include <unistd.h>

#include "pair.h"
#include "server/server.h"

enum { CLIENTS = 3, WRITES = 1500, KEYS = 16, VALUE_MAX = 2000 };

static struct node primary, backup;
static struct p2pkv_server *primary_server, *backup_server;
static _Atomic int writing = CLIENTS;

static struct p2pkv_server *start(struct node *node, p2pkv_member me) {
    member_open(node, me);
    p2pkv_session_begin(&node->sessions, SESSION, P2PKV_SESSION_ID, TOKEN, 0, 16);
    return p2pkv_server_start(&node->service, 2, 16, UINT32_MAX);
}

static uint64_t connect_to(struct p2pkv_server *server, int ends[2]) {
    const char preface[] = "P2KVDATA\1" SESSION TOKEN;
    assert(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
    assert(write(ends[0], preface, sizeof preface - 1) > 0);
    return p2pkv_server_add(server, ends[1], P2PKV_OVER_UNIX, false, NULL, NULL);
}

/* Size 0: a delete. */
static void send_write(int fd, uint8_t key, size_t size) {
    uint8_t message[100 + VALUE_MAX], *at = message + sizeof(struct p2pkv_frame);
    at = p2pkv_pack_bytes(p2pkv_pack_array(p2pkv_pack_array(at, size ? 3 : 1), 1), &key, 1);
    if (size)
        at = p2pkv_pack_array(p2pkv_pack_uint(p2pkv_pack_array(at, 1), size), 0);
    struct p2pkv_frame frame = {at - message - offsetof(struct p2pkv_frame, version), size,
                                P2PKV_WIRE_VERSION, size ? P2PKV_KIND_PUT : P2PKV_KIND_DELETE};
    memcpy(message, &frame, sizeof frame);
    memset(at, (uint8_t)size, size);
    assert(write(fd, message, at + size - message) == at + size - message);
}

static void *client(void *argument) {
    int fd = *(int *)argument;
    for (unsigned i = 0, seed = fd; i < WRITES; i++) {
        uint8_t key = rand_r(&seed) % KEYS, answer[100];
        send_write(fd, key, i % 8 ? 1 + rand_r(&seed) % VALUE_MAX : 0);
        ssize_t got = read(fd, answer, sizeof answer), body = got - sizeof(struct p2pkv_frame);
        assert(body == 9 || (body == 10 && i % 8 == 0)); /* only a delete has a status: MISS */
        assert(memcmp(answer + got - 6, "\xc4\1\2\x92\0\0", 6) == 0);
    }
    writing--;
    return NULL;
}

static void disturb(unsigned step) {
    p2pkv_lock(primary.service.store);
    configure(&primary, PRIMARY, step / 2 % BUCKETS, step % 2 == 0);
    p2pkv_resend(primary.service.logs, step % BUCKETS, UINT64_MAX);
    drop_events(primary.service.logs);
    p2pkv_unlock(primary.service.store);
    p2pkv_server_flush(primary_server);
    usleep(100);
}

static _Atomic unsigned moves;

/* Stands in for an adapter. A move that fails has written other bytes. */
static void move(p2pkv_rdma_transfer *transfer, size_t count, int verb,
                 const p2pkv_rdma_limits *limits) {
    unsigned number = ++moves;
    bool fails = number % 101 == 0;
    while (number % 303 == 0 && !__atomic_load_n(&limits->cancelled, __ATOMIC_RELAXED))
        usleep(100);
    for (const p2pkv_rdma_piece *p = transfer->pieces; p < transfer->pieces + transfer->count; p++)
        if (fails)
            memset((void *)p->local, 0xee, p->length);
        else
            memcpy((void *)p->local, p2pkv_arena(primary.service.store) + p->remote, p->length);
    transfer->status = fails ? P2PKV_RDMA_SILENT : 0;
}

enum way { IN_MESSAGES, BY_SHARED_MEMORY, BY_RDMA, WAYS };

static void feed_for_a_while(enum way way) {
    static char file[] = "\x93\xa1x\1\xc4\1p", rdma[] = "\x93\xa0\0\xc4";
    static p2pkv_route route = {.up = 1, .arena_bytes = ARENA, .move = move};
    struct iovec where = ((struct iovec[]){{0}, {file, sizeof file - 1}, {rdma, sizeof rdma}})[way];
    struct iovec memory = {p2pkv_arena(primary.service.store), ARENA};
    struct p2pkv_partner from = {PRIMARY, where, memory, &route};
    int ends[2];
    uint64_t there = connect_to(backup_server, ends);
    uint64_t here = p2pkv_server_add(primary_server, ends[0], P2PKV_OVER_UNIX, false, NULL, NULL);
    p2pkv_server_introduce(backup_server, there, from, false);
    p2pkv_server_introduce(primary_server, here, (struct p2pkv_partner){BACKUP, where}, true);
    for (unsigned step = 0; step < 2 * BUCKETS; step++)
        disturb(step);
    p2pkv_server_drop(backup_server, there);
    while (p2pkv_server_is_pulling(backup_server, there))
        usleep(100);
    p2pkv_server_drop(primary_server, here);
    close(ends[0]), close(ends[1]);
}

static void compare(uint8_t name) {
    struct p2pkv_store *one = primary.service.store, *other = backup.service.store;
    struct p2pkv_key key = p2pkv_key_of(&name, 1, BUCKETS);
    p2pkv_take_commit(backup.service.logs, key.bucket, UINT64_MAX, 1);
    p2pkv_ref ours = p2pkv_find(one, &key, 1), theirs = p2pkv_find(other, &key, 1);
    assert(!ours == !theirs);
    if (ours) {
        struct p2pkv_object a = p2pkv_object_of(one, ours), b = p2pkv_object_of(other, theirs);
        assert(a.stamp == b.stamp && a.size == b.size);
        assert(memcmp(p2pkv_arena(one) + a.offset, p2pkv_arena(other) + b.offset, a.size) == 0);
    }
}

int main(void) {
    pthread_t clients[CLIENTS];
    int ends[CLIENTS][2];
    alarm(60); /* an answer that never comes */
    primary_server = start(&primary, PRIMARY), backup_server = start(&backup, BACKUP);
    for (int i = 0; i < CLIENTS; i++) {
        connect_to(primary_server, ends[i]);
        pthread_create(&clients[i], NULL, client, ends[i]);
    }
    for (unsigned round = 0; writing; round++)
        feed_for_a_while(round % WAYS);
    assert(moves > 0);
    for (int i = 0; i < CLIENTS; i++)
        pthread_join(clients[i], NULL);
    p2pkv_server_stop(primary_server), p2pkv_server_stop(backup_server);
    for (uint8_t key = 0; key < KEYS; key++)
        compare(key);
    member_close(&primary), member_close(&backup);
    return 0;
}
