/* Warm restart: lists a store's values for the node's next process, and rebuilds a store from such
 * a list, with the values left in place. README.md in this directory describes the list (the
 * *inventory*), and store/kept_memory.py the file that holds it. */

#include "native.h"
#include "private.h"

enum {
    /* These flags of a value are kept across a restart. The pins of clients are listed apart,
     * with their owners (store/pins.py). */
    LISTED = P2PKV_WRITE_ONCE | P2PKV_SOFT_PIN | P2PKV_HARD_PIN | P2PKV_BATCH | P2PKV_COSTLY,
    /* The inventory splits each tenant's eviction ring into this many chunks, and interleaves the
     * tenants chunk by chunk (see `list_rings`). */
    PARTS = 256
};

/* The list for the node's next process has a row for each value, with its key and then these
 * numbers. */
struct facts {
    uint64_t bucket, offset, size, version, stamp, ttl_ns, flags;
    /* These three numbers say how old the value is, for eviction. */
    uint64_t quarters, written, read;
};
enum { FACTS = sizeof(struct facts) / sizeof(uint64_t) };

static uint64_t start_of(const Store *store, uint32_t id) {
    return (uint64_t)store->entries[id].offset - P2PKV_VALUE_HEADER;
}

/* -- listing */

void p2pkv_freeze(Store *store, struct p2pkv_packer *out) {
    struct p2pkv_items lent = {0};
    store->frozen = true;
    for (uint32_t id = 1; id < store->numbers.used; id++) {
        if (id % STEPS_PER_YIELD == 0)
            p2pkv_yield(store);
        const struct record *record = &store->records[id];
        if (record->state <= FREE || (record->state == COMMITTED && !record->refcount))
            continue;
        p2pkv_add_uints(&lent.packed, (uint64_t[]){start_of(store, id), length_of(store, id)}, 2);
        lent.count++;
    }
    p2pkv_add_items(out, &lent);
}

/* Lists a committed value for the node's next process. Returns false, and lists nothing, if it has
 * expired or been replaced. */
static bool list_value(const Store *store, uint32_t id, uint64_t now, struct p2pkv_items *rows) {
    const struct p2pkv_entry *entry = &store->entries[id];
    const struct record *record = &store->records[id];
    uint8_t bytes[P2PKV_KEY_MAX];
    struct p2pkv_key key = key_read(store, id, bytes);
    if (has_expired(store, id, now) || (record->flags & DORMANT && table_find(store, &key)))
        return false;
    const struct facts facts = {
        .bucket = entry->bucket,
        .offset = entry->offset,
        .size = entry->size,
        .version = entry->version,
        .stamp = record->stamp,
        .ttl_ns = entry->expires_at ? entry->expires_at - now : 0,
        .flags = (record->flags & LISTED) |
                 (uint64_t)soft_pin_seconds(store, id, now) << P2PKV_SOFT_PIN_SHIFT,
        .quarters = (store->accounts[slot_of(store, id)].quarter - record->quarter) % 32,
        .written = record->written,
        .read = p2pkv_reference_bits(store->index)[id],
    };
    p2pkv_add_array(&rows->packed, 1 + FACTS);
    p2pkv_add_bytes(&rows->packed, key.bytes, key.length);
    for (size_t i = 0; i < FACTS; i++)
        p2pkv_add_uint(&rows->packed, ((const uint64_t *)&facts)[i]);
    rows->count++;
    return true;
}

/* Clears the header of a value that does not survive the restart. A client may still have the
 * value's address, and must see an invalid header before the memory is reused. */
static void clear(struct p2pkv_value_header *header) {
    *header = (struct p2pkv_value_header){0};
    atomic_thread_fence(memory_order_release);
}

/* Adds the values in this eviction ring of every tenant to the inventory, with the tenants
 * interleaved. If the next process has less memory and does not know the tenants' shares yet, it
 * drops the first rows. Interleaving makes each tenant lose the same fraction of its values. */
static void list_rings(Store *store, enum ring ring, uint64_t now, struct p2pkv_items *rows) {
    uint32_t next[P2PKV_TENANT_SLOTS];
    for (uint32_t slot = 0; slot < store->slots; slot++)
        next[slot] = store->accounts[slot].rings[ring].first;
    for (uint64_t part = 0; part < PARTS; part++)
        for (uint32_t slot = 0; slot < store->slots; slot++) {
            uint64_t count = store->accounts[slot].rings[ring].count;
            for (uint64_t i = count * part / PARTS; i < count * (part + 1) / PARTS; i++) {
                if (ring == HOT_RING || !list_value(store, next[slot], now, rows))
                    clear(header_of(store, next[slot]));
                next[slot] = store->records[next[slot]].links[QUEUE][AFTER];
            }
        }
}

uint64_t p2pkv_add_inventory(Store *store, uint64_t now, struct p2pkv_packer *out) {
    struct p2pkv_items rows = {0};
    for (enum ring ring = HOT_RING; ring < RINGS; ring++)
        list_rings(store, ring, now, &rows);
    for (uint32_t id = store->places.first; id; id = beside(store, id, AFTER)) {
        enum state state = store->records[id].state;
        bool hard_pin = state == COMMITTED && ring_of(store, id) == RINGS;
        if (state == SEALED || state == RETIRED || (hard_pin && !list_value(store, id, now, &rows)))
            clear(header_of(store, id));
    }
    uint64_t count = rows.count;
    out->failed |= rows.packed.failed;
    p2pkv_add_items(out, &rows);
    return count;
}

/* -- adopting */

struct row {
    struct p2pkv_key key;
    struct facts facts;
    /* The value's header in the previous process's arena, or NULL once it is dropped or moved. */
    struct p2pkv_value_header *header;
    uint32_t id;
    /* The same tenant's next row in eviction order, for `give_up_borrowed`. */
    struct row *next;
};

/* Allocates the extent at arena offset `start`, and returns its id, or 0 if that range is not free.
 * `*from` is a search cursor that only moves forward, so calls must have ascending offsets. */
static uint32_t cut_at(Store *store, uint32_t *from, uint64_t start, uint64_t length) {
    while (*from && start_of(store, *from) + length_of(store, *from) <= start)
        *from = beside(store, *from, AFTER);
    uint32_t hole = *from, gap = 0;
    if (!hole || start < start_of(store, hole) ||
        start - start_of(store, hole) + length > free_length(store, hole))
        return 0;
    if (start > start_of(store, hole) && table_has_capacity(store, 0))
        gap = extent_cut(store, hole, start - start_of(store, hole), RESERVED);
    bool cuts = start == start_of(store, hole) && table_has_capacity(store, 0);
    uint32_t id = cuts ? extent_cut(store, hole, length, ALLOCATED) : 0;
    gap = gap ? extent_free(store, gap) : 0;
    *from = id ? id : gap ? gap : hole;
    return id;
}

static void begin(Store *store, uint32_t id, const struct p2pkv_key *key, uint64_t size) {
    key_write(store, id, key);
    store->entries[id].size = size;
    store->records[id].flags = 0;
    object_charge(store, id, 1);
}

p2pkv_ref p2pkv_set_aside(Store *store, uint64_t start, uint64_t length) {
    uint32_t from = store->places.last;
    bool aligned = length && (start | length) % P2PKV_VALUE_HEADER == 0;
    bool fits = store->metrics.metadata_bytes + P2PKV_METADATA <= store->options.metadata_bytes;
    uint32_t id = aligned && fits && length <= store->usable ? cut_at(store, &from, start, length) : 0;
    if (!id)
        return 0;
    begin(store, id, &(struct p2pkv_key){(const uint8_t *)""}, length - P2PKV_VALUE_HEADER);
    store->records[id].state = RETIRED;
    store->records[id].refcount = 1;
    store->metrics.retired++, store->metrics.retired_bytes += length;
    return ref_of(store, id);
}

static struct row take_row(struct p2pkv_unpacker *in, const struct p2pkv_earlier *earlier) {
    struct row row = {0};
    size_t length;
    in->failed |= p2pkv_unpack_array(in) != 1 + FACTS;
    const uint8_t *bytes = p2pkv_unpack_bytes(in, &length);
    for (size_t i = 0; i < FACTS; i++)
        ((uint64_t *)&row.facts)[i] = p2pkv_unpack_uint(in);
    const struct facts *facts = &row.facts;
    if (in->failed || facts->offset < P2PKV_VALUE_HEADER || facts->offset % P2PKV_VALUE_HEADER ||
        facts->offset > earlier->bytes || facts->size > earlier->bytes - facts->offset)
        return row;
    row.key = p2pkv_key_in((uint32_t)facts->bucket, bytes, length);
    struct p2pkv_value_header *header = (void *)(uintptr_t)(earlier->arena + facts->offset);
    header--;
    /* Fault the header's page in with a write that changes nothing. On a read fault, Linux would
     * also map the surrounding pages (fault-around), which takes three times as long with values of
     * 64 KiB. */
    __atomic_fetch_or((volatile uint64_t *)&header->engine, 0, __ATOMIC_RELAXED);
    if (p2pkv_header_is_of(header, facts->version, facts->size) && header->key_hash == row.key.hash)
        row.header = header;
    return row;
}

static void give_up(struct row *row) {
    clear(row->header);
    row->header = NULL;
}

static struct claim claim_of_row(Store *store, const struct row *row) {
    return (struct claim){account_in(store, p2pkv_tenant_slot(row->key.bytes, row->key.length)),
                          {p2pkv_extent_bytes(row->facts.size), P2PKV_METADATA + row->key.length}};
}

static bool is_allowed(const Store *store, const struct row *row) {
    return row->facts.bucket < store->options.buckets && row->key.length &&
           row->key.length <= store->options.key_bytes_max &&
           row->facts.size <= store->options.value_bytes_max;
}

/* Charges a value of the previous process to its tenant and to `total` if `sign` is 1, and undoes
 * that if it is -1. */
static void charge_row(Store *store, const struct row *row, uint64_t total[RESOURCES], int sign) {
    struct claim claim = claim_of_row(store, row);
    for (enum resource resource = 0; resource < RESOURCES; resource++) {
        total[resource] += sign * claim.bytes[resource];
        claim.account->used[resource] += sign * claim.bytes[resource];
        if (row->facts.flags & P2PKV_HARD_PIN)
            claim.account->pinned[resource] += sign * claim.bytes[resource];
    }
}

/* Returns a row's flags with the hard pin softened, and counts that. */
static uint64_t softened(Store *store, uint64_t flags) {
    store->counters.softened_pins++;
    return (flags & ~P2PKV_HARD_PIN) | P2PKV_SOFT_PIN | (uint64_t)SOFTENED << P2PKV_SOFT_PIN_SHIFT;
}

/* Drops inventory rows until the rest fits into `space`. Like eviction, it takes them from the
 * tenant that is furthest above its guaranteed share. The rows are temporarily charged to their
 * tenants' accounts, so that `share_donor` can choose that tenant. */
static void give_up_borrowed(Store *store, struct row *rows, size_t count,
                             const uint64_t space[RESOURCES]) {
    struct row *first[P2PKV_TENANT_SLOTS] = {0};
    uint64_t total[RESOURCES] = {0};
    for (struct row *row = rows + count; row-- > rows;) {
        if (row->header == NULL)
            continue;
        struct claim claim = claim_of_row(store, row);
        if (row->facts.flags & P2PKV_HARD_PIN && !limit_allows(store, &claim, false))
            row->facts.flags = softened(store, row->facts.flags);
        charge_row(store, row, total, 1);
        struct row **list = &first[claim.account - store->accounts];
        if (!(row->facts.flags & P2PKV_HARD_PIN))
            row->next = *list, *list = row;
    }
    const struct claim nothing = {store->accounts};
    Slots passed = 0;
    for (enum resource resource = 0; resource < RESOURCES; resource++)
        for (struct account *donor; total[resource] > space[resource] &&
                                    (donor = share_donor(store, &nothing, resource, passed));) {
            struct row *row = first[donor - store->accounts];
            if (row == NULL) {
                passed |= slot_bit(store, donor);
                continue;
            }
            first[donor - store->accounts] = row->next;
            charge_row(store, row, total, -1);
            give_up(row);
        }
    for (struct row *row = rows; row < rows + count; row++)
        if (row->header != NULL)
            charge_row(store, row, total, -1);
}

/* Drops the previous process's values that exceed the new store's limits, in eviction order. */
static void choose(Store *store, struct row *rows, size_t count) {
    uint64_t space[] = {store->metrics.free_bytes,
                        store->options.metadata_bytes - store->metrics.metadata_bytes};
    for (struct row *row = rows; row < rows + count; row++)
        if (row->header != NULL && !is_allowed(store, row))
            give_up(row);
    if (store->has_tenants)
        give_up_borrowed(store, rows, count, space);
    for (struct row *row = rows + count; row-- > rows;) {
        if (row->header == NULL)
            continue;
        struct claim claim = claim_of_row(store, row);
        if (claim.bytes[MEMORY] > space[MEMORY] || claim.bytes[METADATA] > space[METADATA])
            give_up(row);
        else
            space[MEMORY] -= claim.bytes[MEMORY], space[METADATA] -= claim.bytes[METADATA];
    }
}

/* If the new arena is smaller, one value may straddle its end. This copies that value to a
 * temporary buffer, since relocated values could overwrite the part inside the arena. Returns the
 * buffer, which the caller frees, or NULL. */
static void *copy_out_last(const Store *store, struct row *rows, size_t count) {
    for (struct row *row = rows; row < rows + count; row++) {
        if (row->header == NULL || row->facts.offset > store->usable ||
            row->facts.offset + row->facts.size <= store->usable)
            continue;
        void *copy = aligned_alloc(P2PKV_VALUE_HEADER, p2pkv_extent_bytes(row->facts.size));
        if (copy != NULL)
            memcpy(copy, row->header, P2PKV_VALUE_HEADER + row->facts.size);
        give_up(row);
        row->facts.offset = store->usable + P2PKV_VALUE_HEADER;
        return row->header = copy;
    }
    return NULL;
}

static int by_offset(const void *one, const void *other) {
    uint64_t a = (*(struct row *const *)one)->facts.offset;
    uint64_t b = (*(struct row *const *)other)->facts.offset;
    return (a > b) - (a < b);
}

/* Creates an extent for each value of the previous process that can stay where it is. Returns false
 * if there is no memory. */
static bool place_all(Store *store, struct row *rows, size_t count) {
    struct row **sorted = malloc((count + 1) * sizeof *sorted);
    if (sorted == NULL)
        return false;
    for (size_t i = 0; i < count; i++)
        sorted[i] = &rows[i];
    qsort(sorted, count, sizeof *sorted, by_offset);
    uint32_t from = store->places.first;
    for (size_t i = 0; i < count; i++) {
        struct row *row = sorted[i];
        if (row->header == NULL)
            continue;
        uint64_t start = row->facts.offset - P2PKV_VALUE_HEADER;
        if (table_has_capacity(store, row->key.length))
            row->id = cut_at(store, &from, start, p2pkv_extent_bytes(row->facts.size));
        if (row->id)
            begin(store, row->id, &row->key, row->facts.size);
        /* A kept value that overlaps free memory is dropped, since it could be overwritten before
         * it is moved. */
        else if (start < store->usable && (!from || store->records[from].state != RETIRED))
            give_up(row);
    }
    free(sorted);
    return true;
}

/* Copies a value of the previous process into a free extent, because it is beyond the new arena or
 * in a part that must stay unused. */
static void move_in(Store *store, struct row *row, uint32_t hole) {
    uint64_t length = p2pkv_extent_bytes(row->facts.size);
    if (hole && table_has_capacity(store, row->key.length)) {
        row->id = extent_cut(store, hole, length, ALLOCATED);
        begin(store, row->id, &row->key, row->facts.size);
        struct p2pkv_value_header header = *row->header;
        memmove(header_of(store, row->id) + 1, row->header + 1, row->facts.size);
        header.version = row->facts.version = ++store->version;
        *header_of(store, row->id) = header;
        store->counters.moved_bytes += row->facts.size;
        give_up(row);
    }
}

/* Makes contiguous space for an inventory value that must be relocated, but fits into no free
 * extent. Compaction is tried first. Other values are evicted for it only if it is pinned or within
 * its tenant's guaranteed share. Returns the free extent, or 0. */
static uint32_t make_hole_for(Store *store, const struct row *row, uint64_t now) {
    struct claim claim = claim_of_row(store, row);
    bool evicts = row->facts.flags & (P2PKV_HARD_PIN | P2PKV_SOFT_PIN) ||
                  (store->has_tenants && is_within_guarantee(&claim));
    uint32_t hole;
    reclaim(store, &claim, &(struct p2pkv_reclaim){P2PKV_EVICT_NONE}, UINT64_MAX, &hole, now);
    if (!hole && evicts)
        reclaim(store, &claim, &(struct p2pkv_reclaim){P2PKV_EVICT_ANY}, UINT64_MAX, &hole, now);
    return hole;
}

static void adopt_row(Store *store, const struct row *row, uint64_t listed_at) {
    const struct facts *facts = &row->facts;
    struct record *record = &store->records[row->id];
    store->entries[row->id].version = facts->version;
    store->entries[row->id].expires_at = facts->ttl_ns ? listed_at + facts->ttl_ns : 0;
    struct claim claim = claim_of(store, row->id);
    uint64_t flags = facts->flags;
    if (flags & P2PKV_HARD_PIN && !limit_allows(store, &claim, false))
        flags = softened(store, flags);
    record->flags = flags & LISTED;
    soft_pin_set_end(store, row->id, soft_pin_end_after(flags >> P2PKV_SOFT_PIN_SHIFT, listed_at));
    record->state = COMMITTED;
    record->stamp = facts->stamp;
    record->quarter = (claim.account->quarter - facts->quarters) % 32;
    record->written = (uint16_t)facts->written;
    p2pkv_reference_bits(store->index)[row->id] = store->reported[row->id] = (uint16_t)facts->read;
    object_enter_ring(store, row->id, 0);
    dormant_enter(store, row->id, &row->key);
}

bool p2pkv_adopt_values(Store *store, const struct p2pkv_earlier *earlier, struct p2pkv_unpacker in) {
    size_t count = p2pkv_unpack_array(&in);
    /* Each listed value takes at least a byte for each of its numbers, so the list's size bounds
     * this allocation. */
    struct row *rows = calloc(min(count, (size_t)(in.end - in.at) / FACTS) + 1, sizeof *rows);
    if (rows == NULL)
        return false;
    size_t taken = 0;
    for (struct row row; taken < count && (row = take_row(&in, earlier), !in.failed);)
        rows[taken++] = row;
    store->version = earlier->version;
    choose(store, rows, taken);
    void *copy = copy_out_last(store, rows, taken);
    bool placed = place_all(store, rows, taken);
    for (struct row *row = rows + taken; placed && row-- > rows;)
        if (row->header != NULL && !row->id)
            move_in(store, row, hole_for(store, p2pkv_extent_bytes(row->facts.size), 0));
    for (struct row *row = rows; row < rows + taken; row++)
        if (row->id)
            adopt_row(store, row, earlier->listed_at);
    /* The remaining values need compaction or eviction, which work only on values that are already
     * adopted. So they are added last, and lose their position in the eviction order. */
    for (struct row *row = rows + taken; placed && row-- > rows;) {
        if (row->header == NULL || row->id)
            continue;
        move_in(store, row, make_hole_for(store, row, earlier->listed_at));
        row->id ? adopt_row(store, row, earlier->listed_at) : give_up(row);
    }
    free(copy);
    free(rows);
    return placed;
}
