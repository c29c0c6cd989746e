/* Implements the steps of a put, independently of the transport and of where its bytes are. Also
 * implements deletes and reservations. */

#include "native.h"
#include "request.h"

enum {
    /* A new reservation (arena memory set aside for a local client's puts) has space for up to this
     * many puts of the size that the client requested. */
    RESERVED_PUTS = 16,
    /* A reservation has at most this many bytes, unless one put needs more. */
    RESERVED_BYTES = 1 << 20
};

bool p2pkv_allocate_values(struct p2pkv_store *store, struct p2pkv_request *put,
                           struct p2pkv_reservation *from, bool tentative, uint64_t now) {
    for (int depth = 0; depth < P2PKV_PREFETCH_DEPTH && put->count > 1; depth++)
        P2PKV_EACH(item, put) p2pkv_prefetch_entry(store, &item->key, depth);
    P2PKV_EACH(item, put) {
        if (item->status)
            continue;
        struct p2pkv_put one = {item->key, item->size, put->options, tentative};
        struct p2pkv_allocation made = p2pkv_allocate(store, &one, from, now);
        if (tentative && (made.status == P2PKV_OUT_OF_MEMORY || made.status == P2PKV_STALLED)) {
            p2pkv_abort_values(store, put);
            return false;
        }
        /* A native thread checks that this node may serve the bucket only when a request begins,
         * and the lock may have been released since. If it may not, a key may have been denied an
         * allocation because of an existing value that is stale. STALLED makes the client retry. */
        bool unchecked = tentative || from || put->kind == P2PKV_KIND_ALLOC;
        if (unchecked && !made.ref && !p2pkv_may_serve(store, item->key.bucket, now))
            made.status = P2PKV_STALLED;
        item->ref = made.ref, item->offset = made.offset, item->status = made.status;
        /* The reference keeps the value's memory allocated if its bucket is dropped while the bytes
         * arrive. */
        p2pkv_acquire(store, item->ref);
    }
    return true;
}

static bool needs_verifying(const struct p2pkv_service *service, const struct p2pkv_request *put,
                            const struct p2pkv_item *item) {
    bool sent = put->kind == P2PKV_KIND_PUT || item->remote;
    return item->checksum && item->ref && !item->status &&
           service->checksums >= (sent ? P2PKV_SUMS_SENT : P2PKV_SUMS_ALL);
}

bool p2pkv_verify_values(struct p2pkv_service *service, struct p2pkv_request *put,
                         struct p2pkv_hasher *hasher, uint64_t budget) {
    const uint8_t *arena = p2pkv_arena(service->store);
    for (; put->done < put->count; put->done++, put->hashed = 0) {
        struct p2pkv_item *item = &put->items[put->done];
        if (!needs_verifying(service, put, item))
            continue;
        uint64_t from = put->hashed, bytes = item->size - from < budget ? item->size - from : budget;
        put->hashed += bytes, budget -= bytes;
        uint64_t sum = p2pkv_hash_part(hasher, arena + item->offset, item->size, from, put->hashed);
        if (put->hashed < item->size)
            return false;
        if (sum != item->checksum) {
            item->status = P2PKV_CORRUPT;
            __atomic_fetch_add(&service->corrupt, 1, __ATOMIC_RELAXED);
        }
    }
    return true;
}

bool p2pkv_may_commit(const struct p2pkv_store *store, const struct p2pkv_request *write,
                      uint64_t now) {
    bool alone = write->options.min_replicas <= 1;
    P2PKV_EACH(item, write) alone &= p2pkv_is_alone(store, item->key.bucket);
    return alone && p2pkv_may_serve_request(store, write, now);
}

/* Releases an item's reference. If the item has an error status, first aborts its allocation. */
static void release_item(struct p2pkv_store *store, struct p2pkv_item *item) {
    if (item->status)
        p2pkv_abort(store, item->ref);
    p2pkv_release(store, item->ref);
    item->ref = 0;
}

void p2pkv_commit_values(struct p2pkv_store *store, struct p2pkv_request *put, uint64_t now) {
    p2pkv_ref parent = 0;
    P2PKV_EACH(item, put) {
        if (item->ref && !item->status) {
            if (item->checksum)
                p2pkv_seal(store, item->ref, item->checksum);
            item->status = p2pkv_commit(store, item->ref, 0, parent, now);
            parent = item->ref;
        }
        release_item(store, item);
    }
}

void p2pkv_hand_over_values(struct p2pkv_store *store, struct p2pkv_request *put,
                            struct p2pkv_packer *out) {
    p2pkv_add_array(out, put->count);
    P2PKV_EACH(item, put) {
        if (item->ref && !item->status)
            p2pkv_add_object(out, store, item->ref);
        else
            p2pkv_add_uint(out, item->status);
        release_item(store, item);
    }
}

void p2pkv_seal_values(struct p2pkv_store *store, struct p2pkv_request *put,
                       struct p2pkv_packer *out) {
    P2PKV_EACH(item, put) {
        if (item->ref && !item->status)
            p2pkv_seal(store, item->ref, item->checksum);
    }
    p2pkv_hand_over_values(store, put, out);
}

void p2pkv_abort_values(struct p2pkv_store *store, struct p2pkv_request *put) {
    P2PKV_EACH(item, put) {
        item->status = P2PKV_CONFLICT;
        release_item(store, item);
    }
}

void p2pkv_delete_values(struct p2pkv_store *store, struct p2pkv_request *request, uint64_t now) {
    P2PKV_EACH(item, request) {
        item->status = p2pkv_delete(store, &item->key, P2PKV_DELETED, now);
        item->ref = 0;
    }
}

void p2pkv_renew(struct p2pkv_store *store, struct p2pkv_reservation *reservation, uint32_t slot,
                 uint64_t wants, uint64_t now) {
    if (wants > 0 && reservation->bytes >= wants)
        return;
    uint64_t most = wants < RESERVED_BYTES / RESERVED_PUTS ? wants * RESERVED_PUTS : RESERVED_BYTES;
    p2pkv_unreserve(store, reservation);
    *reservation = p2pkv_reserve(store, slot, wants, most, true, now);
}
