/* Implements ALLOC, COMMIT and ABORT for extents that clients write directly. See extents.h. */
#include "extents.h"
#include "replication/replication.h"

typedef struct p2pkv_service Service;
typedef struct p2pkv_extents Extents;
typedef struct p2pkv_request Request;

/* The first allocation id that C assigns. Python numbers its own allocations, tokens and views from
 * 1 and never reaches this value, so the ids cannot collide. */
static const uint64_t FIRST_ID = 1ull << 56;

/* A time slice's budget (`turn_bytes`) is measured in bytes hashed. Allocating a value is charged
 * VALUE_COST + size / SIZE_PARTS of it. The cost grows with the size because a larger value
 * requires more evictions. */
enum { VALUE_COST = 8 << 10, SIZE_PARTS = 32 };

static void charge(Service *service, const Extents *extents, int64_t bytes, int64_t values) {
    service->sessions->shared[extents->slot].bytes += bytes;
    service->sessions->shared[extents->slot].values += values;
}

/* -- ALLOC */

bool p2pkv_extents_grow(Extents *extents, size_t more) {
    size_t count = extents->count + more;
    struct p2pkv_extent *grown =
        count <= P2PKV_ALLOCS_MAX ? realloc(extents->all, (count + 1) * sizeof *grown) : NULL;
    if (grown != NULL)
        extents->all = grown;
    return grown != NULL;
}

void p2pkv_extents_begin(Service *service, const Extents *extents, const Request *alloc) {
    charge(service, extents, alloc->bytes, alloc->count);
}

/* Returns true if allocating this value alone costs at least a whole time slice. */
static bool is_large(const Service *service, const struct p2pkv_item *item) {
    return !item->status && item->size / SIZE_PARTS >= service->turn_bytes;
}

Request p2pkv_extents_next(const Service *service, const Request *alloc) {
    Request part = {alloc->items + alloc->done, .kind = alloc->kind, .options = alloc->options};
    for (uint64_t cost = 0; cost < service->turn_bytes && alloc->done + part.count < alloc->count;) {
        const struct p2pkv_item *item = &part.items[part.count];
        if (part.count > 0 && is_large(service, item))
            break;
        part.count++;
        cost += VALUE_COST + item->size / SIZE_PARTS;
        part.extents += item->status ? 0 : p2pkv_extent_bytes(item->size);
    }
    return part;
}

bool p2pkv_extents_allocate(Service *service, Extents *extents, Request *part, uint64_t now) {
    if (part->count > 0 && is_large(service, part->items)) {
        struct p2pkv_put put = {part->items->key, part->items->size, part->options};
        if (p2pkv_prepare_room(service->store, &put, &extents->preparation, service->turn_bytes, now))
            return false;
        extents->preparation = (struct p2pkv_reclaim){0};
    }
    p2pkv_allocate_values(service->store, part, NULL, false, now);
    P2PKV_EACH(item, part) {
        if (item->ref || item->status)
            continue;
        /* Status OK without an allocation means that the write-once value is already stored. The
         * response then reports its number of copies in the offset field. */
        item->offset = service->logs ? p2pkv_copies(service->logs, item->key.bucket) : 1;
        if (item->offset < part->options.min_replicas)
            item->status = P2PKV_NOT_ENOUGH_REPLICAS;
    }
    return true;
}

static void keep(Service *service, Extents *extents, const Request *alloc, struct p2pkv_item *item,
                 uint64_t now) {
    item->id = FIRST_ID + service->extents_allocated++;
    item->key.bytes = NULL;
    extents->all[extents->count++] =
        (struct p2pkv_extent){.id = item->id,
                              .offset = item->offset,
                              .size = item->size,
                              .allocated_at = now,
                              .ref = item->ref,
                              .key = item->key,
                              .min_replicas = (uint8_t)alloc->options.min_replicas,
                              .remote = alloc->remote};
    extents->bytes += item->size;
    service->allocated_remotely += alloc->remote;
    item->ref = 0;
}

void p2pkv_extents_finish(Service *service, Extents *extents, Request *alloc,
                          struct p2pkv_packer *body, uint64_t now) {
    P2PKV_EACH(item, alloc) {
        if (item->ref)
            keep(service, extents, alloc, item, now);
        else
            charge(service, extents, -item->size, -1);
        if (item->status)
            alloc->bytes -= item->size; /* The metrics do not count rejected values. */
    }
    p2pkv_add_array(body, 3);
    p2pkv_add_statuses(body, alloc);
    p2pkv_add_array(body, alloc->count);
    P2PKV_EACH(item, alloc) p2pkv_add_uint(body, item->id);
    p2pkv_add_array(body, alloc->count);
    P2PKV_EACH(item, alloc) p2pkv_add_uint(body, item->offset);
}

void p2pkv_extents_cancel(Service *service, const Extents *extents, Request *alloc) {
    charge(service, extents, -alloc->bytes, -alloc->count);
    p2pkv_abort_values(service->store, alloc);
}

/* -- COMMIT and ABORT */

static int by_id(const void *id, const void *extent) {
    uint64_t wanted = *(const uint64_t *)id, found = ((const struct p2pkv_extent *)extent)->id;
    return (wanted > found) - (wanted < found);
}

static void take(Service *service, Extents *extents, struct p2pkv_extent *extent, Request *request,
                 struct p2pkv_item *item) {
    item->key = extent->key, item->ref = extent->ref, item->remote = extent->remote;
    item->offset = extent->offset, item->size = extent->size;
    if (!p2pkv_is_allocated(service->store, item->ref))
        item->status = P2PKV_CONFLICT;
    else if (request->kind == P2PKV_KIND_COMMIT && !request->shared)
        item->status = P2PKV_INVALID;
    if (extent->min_replicas > request->options.min_replicas)
        request->options.min_replicas = extent->min_replicas;
    request->bytes += item->size, extents->bytes -= item->size;
    charge(service, extents, -item->size, -1);
    extent->ref = 0;
}

static void remove_taken(Extents *extents) {
    size_t kept = 0;
    for (size_t i = 0; i < extents->count; i++)
        if (extents->all[i].ref)
            extents->all[kept++] = extents->all[i];
    if ((extents->count = kept) == 0)
        free(extents->all), extents->all = NULL;
}

bool p2pkv_extents_take(Service *service, Extents *extents, Request *request) {
    const struct p2pkv_item *known = NULL;
    if (extents->count == 0)
        return false;
    P2PKV_EACH(item, request) {
        struct p2pkv_extent *extent =
            bsearch(&item->id, extents->all, extents->count, sizeof *extent, by_id);
        if (extent != NULL && extent->ref)
            take(service, extents, extent, request, item), known = item;
    }
    if (known == NULL)
        return false;
    /* An unknown id has no bucket, but the commit checks that this node serves every item's bucket.
     * Using a known item's bucket keeps that check from failing for the whole request. */
    P2PKV_EACH(item, request) {
        if (!item->ref)
            item->status = P2PKV_CONFLICT, item->key.bucket = known->key.bucket;
    }
    remove_taken(extents);
    return true;
}

static void abort_one(Service *service, p2pkv_ref ref, bool may_be_written,
                      struct p2pkv_items *quarantined) {
    p2pkv_abort(service->store, ref);
    if (may_be_written)
        p2pkv_add_object(&quarantined->packed, service->store, ref), quarantined->count++;
    else
        p2pkv_release(service->store, ref);
}

void p2pkv_extents_abort(Service *service, Request *request, struct p2pkv_items *quarantined) {
    P2PKV_EACH(item, request) {
        abort_one(service, item->ref, item->remote && request->late, quarantined);
        item->ref = 0;
    }
}

void p2pkv_extents_expire(Service *service, const Extents *extents, uint64_t now) {
    for (size_t i = 0; i < extents->count; i++) {
        if (extents->all[i].allocated_at + service->alloc_ns > now)
            break;
        p2pkv_abort(service->store, extents->all[i].ref);
    }
}

void p2pkv_extents_end(Service *service, Extents *extents, struct p2pkv_items *quarantined) {
    for (size_t i = 0; i < extents->count; i++)
        abort_one(service, extents->all[i].ref, extents->all[i].remote, quarantined);
    charge(service, extents, -extents->bytes, -extents->count);
    free(extents->all);
    *extents = (Extents){0};
}
