/* Reads batches of keys from the shared-memory indexes of all local nodes. These functions are
 * called with the GIL, and release it for large copies. */
#include "python_abi.h"

#include "gil.h"
#include "index.h"
#include "python_arguments.h"

enum { CHUNK = 16, OFF_GIL_MIN = 256 << 10 };

/* A map is the index and the arena of one node, as a client on its host has mapped them. */
struct map {
    struct p2pkv_index *index;
    char *arena;
    uint64_t arena_bytes;
    int64_t ahead_ns;  /* The node's clock is this far ahead of the client's. */
    uint32_t hot;      /* The client may read the node's hot copies. */
    uint32_t verifies; /* The client verifies the checksums of the values that it copies. */
};

struct maps {
    size_t count;
    const struct map *map;
};

/* This is the result of looking up one key in the indexes of this host's nodes. */
struct found {
    struct p2pkv_lookup_result lookup;
    /* The mapped node whose index resolved the key. If NULL, the key's primary must be queried. */
    const struct map *map;
    /* True if that index has the key, and false for a miss. */
    bool there;
    uint64_t now, key_hash;
    /* The client copies `size` bytes of the value, from the offset `start` on. */
    uint64_t start, size;
};

static int maps_of(PyObject *packed, struct maps *maps) {
    Py_ssize_t bytes = PyBytes_Size(packed);
    if (bytes < 0)
        return -1;
    maps->count = (size_t)bytes / sizeof(struct map);
    maps->map = (const void *)PyBytes_AsString(packed);
    return 0;
}

/* Converts a Python str or bytes to a key. Returns false if the object is no valid key. Python then
 * says what is wrong with it. */
static bool key_of(PyObject *object, const struct p2pkv_index *index, struct p2pkv_key *key) {
    char *bytes = NULL;
    Py_ssize_t length = 0;
    if (PyUnicode_Check(object))
        bytes = (char *)PyUnicode_AsUTF8AndSize(object, &length);
    else
        PyBytes_AsStringAndSize(object, &bytes, &length);
    if (bytes == NULL)
        PyErr_Clear();
    if (bytes == NULL || length == 0 || length > index->key_bytes_max)
        return false;
    *key = p2pkv_key_of(bytes, (size_t)length, (uint32_t)index->layout.buckets);
    return true;
}

/* Converts a timestamp from a node's clock to the client's, so that deadlines of different nodes
 * can be compared. 0, which means that the node may not serve the bucket, stays 0. */
static uint64_t by_our_clock(const struct map *map, uint64_t time) {
    uint64_t ours = 0;
    if (time != 0 && __builtin_sub_overflow(time, map->ahead_ns, &ours))
        return map->ahead_ns > 0 ? 0 : UINT64_MAX;
    return ours;
}

/* Selects the local node whose index is searched for a bucket: the live node with the latest
 * serving deadline for it. Nodes that served the bucket earlier may still show an older deadline.
 * Falls back to the first node. */
static const struct map *map_for(const struct maps *maps, uint32_t bucket) {
    const struct map *best = maps->map;
    uint64_t longest = 0;
    for (size_t m = 0; maps->count > 1 && m < maps->count; m++) {
        const struct p2pkv_index *index = maps->map[m].index;
        if (index->layout.buckets != maps->map->index->layout.buckets)
            continue;
        uint64_t until = by_our_clock(&maps->map[m], p2pkv_serving_deadlines(index)[bucket]);
        if (until > longest && p2pkv_index_alive((uintptr_t)index))
            best = &maps->map[m], longest = until;
    }
    return best;
}

static const struct p2pkv_chain *chain_of(const struct found *found, const struct p2pkv_key *key) {
    return p2pkv_chain_of(found->map->index, p2pkv_chain_hash(key));
}

/* Looks for a hot copy of a key whose bucket no node of this host serves. */
static void find_hot(const struct maps *maps, struct p2pkv_key key, struct found *found) {
    for (const struct map *map = maps->map; map < maps->map + maps->count; map++) {
        struct p2pkv_lookup_result lookup;
        key.bucket = (uint32_t)map->index->layout.buckets;
        if (map->hot && p2pkv_serving_deadlines(map->index)[key.bucket] &&
            p2pkv_index_find(map->index, &key, &lookup) && lookup.entry &&
            by_our_clock(map, lookup.until) > by_our_clock(found->map, found->lookup.until))
            found->map = map, found->lookup = lookup;
    }
}

/* Looks up `n` keys from position `first` in the local nodes' indexes. It first prefetches all hash
 * chains and then their first entries, so that the keys' CPU cache misses overlap. */
static void find_chunk(const struct maps *maps, PyObject *keys, Py_ssize_t first, Py_ssize_t n,
                       struct found *found) {
    struct p2pkv_key chunk[CHUNK];
    for (Py_ssize_t i = 0; i < n; i++) {
        found[i].map = NULL;
        if (maps->count && key_of(PyList_GetItem(keys, first + i), maps->map->index, &chunk[i])) {
            found[i].map = map_for(maps, chunk[i].bucket);
            found[i].key_hash = chunk[i].hash;
            __builtin_prefetch(chain_of(&found[i], &chunk[i]));
        }
    }
    for (Py_ssize_t i = 0; i < n; i++)
        if (found[i].map != NULL)
            __builtin_prefetch(p2pkv_entries(found[i].map->index) +
                               chain_of(&found[i], &chunk[i])->first);
    for (Py_ssize_t i = 0; i < n; i++) {
        if (found[i].map && !p2pkv_index_find(found[i].map->index, &chunk[i], &found[i].lookup))
            found[i].map = NULL;
        if (found[i].map && !found[i].lookup.until)
            find_hot(maps, chunk[i], &found[i]);
        found[i].there = found[i].map && found[i].lookup.entry;
        found[i].start = 0;
        found[i].size = found[i].there ? found[i].lookup.size : 0;
    }
}

static bool is_within(const struct p2pkv_lookup_result *lookup, uint64_t bytes) {
    return lookup->offset >= P2PKV_VALUE_HEADER && lookup->offset + lookup->size <= bytes;
}

/* Validates finished lookups against each node's current time. A result is discarded, so that the
 * primary is queried, if its serving deadline or TTL has passed, the node has exited, or the value
 * is outside the arena's bounds. */
static void keep_fresh(const struct maps *maps, struct found *found, Py_ssize_t n) {
    for (const struct map *map = maps->map; map < maps->map + maps->count; map++) {
        uint64_t now = 0;
        for (struct found *one = found; one < found + n; one++) {
            if (one->map != map)
                continue;
            one->now = now = now ? now : p2pkv_index_now(map->index, map->ahead_ns);
            if (now >= one->lookup.until ||
                (one->there && !is_within(&one->lookup, map->arena_bytes)))
                one->map = NULL;
        }
    }
}

static void count(_Atomic uint64_t *counted, uint64_t n) {
    if (n)
        atomic_fetch_add_explicit(counted, n, memory_order_relaxed);
}

/* Adds the results of index lookups to the counters of the nodes that gave them: as gets if
 * `values` is true, and otherwise as checks for presence. */
static void count_responses(const struct maps *maps, const struct found *found, Py_ssize_t n,
                            int values) {
    for (size_t m = 0; m < maps->count; m++) {
        struct p2pkv_counts *counts = p2pkv_counts(maps->map[m].index);
        uint64_t of[2] = {0, 0}, bytes = 0;
        for (Py_ssize_t i = 0; i < n; i++)
            if (found[i].map == &maps->map[m])
                of[found[i].there]++, bytes += found[i].size;
        count(&counts->calls, values && of[0] + of[1]);
        count(&counts->bytes, values ? bytes : 0);
        count(values ? &counts->misses : &counts->absent, of[0]);
        count(values ? &counts->hits : &counts->present, of[1]);
    }
}

/* The indexes say that a key is absent, that it is there, or that its primary must be queried.
 * calls/operations/routing.py has the same numbers. Only `p2pkv_py_blocks` reports that a key is
 * not in the memory of a node with a disk. */
enum { ABSENT, THERE, ASK, NOT_IN_MEMORY };

/* Looks up a list of keys in the local nodes' indexes. Returns a byte for each key: ABSENT, THERE,
 * or ASK if its primary must be queried. If any third argument is passed, the nodes' metrics are
 * not updated. */
P2PKV_EXPORT PyObject *p2pkv_py_exists(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    PyObject *packed = args[0], *keys = args[1];
    struct maps maps;
    struct found found[CHUNK];
    Py_ssize_t n = PyList_Size(keys);
    if (n < 0 || maps_of(packed, &maps))
        return NULL;
    PyObject *result = PyBytes_FromStringAndSize(NULL, n);
    if (result == NULL)
        return NULL;
    char *flags = PyBytes_AsString(result);
    for (Py_ssize_t first = 0; first < n; first += CHUNK) {
        Py_ssize_t some = n - first < CHUNK ? n - first : CHUNK;
        find_chunk(&maps, keys, first, some, found);
        keep_fresh(&maps, found, some);
        if (count < 3)
            count_responses(&maps, found, some, 0);
        for (Py_ssize_t i = 0; i < some; i++)
            flags[first + i] = found[i].map == NULL ? ASK : found[i].there ? THERE : ABSENT;
    }
    return result;
}

/* -- KV blocks, whose keys are a prefix for each shard, followed by the block's hash in hex */

enum {
    HASH_BYTES_MAX = 128,
    OFF_GIL_KEYS = 8192,
    /* An engine loads a hit about one step after its lookup. A result must stay valid for this
     * long, so that a stopped node causes a miss instead of a failed load. */
    LOAD_MARGIN_NS = 100 * 1000 * 1000
};

/* A span of consecutive blocks that have the same key prefixes. */
struct span {
    uint32_t shards, blocks;
};

/* A prefix is copied to just before the digits, which all shards of a block share. */
typedef char key_text[P2PKV_KEY_MAX + 2 * HASH_BYTES_MAX];

static char state_of(const struct p2pkv_index *index, const struct p2pkv_key *key, uint64_t now,
                     bool marks) {
    struct p2pkv_lookup_result lookup;
    if (!p2pkv_index_find(index, key, &lookup))
        return ASK;
    if (lookup.until <= now + LOAD_MARGIN_NS)
        return lookup.entry ? ASK : NOT_IN_MEMORY;
    if (lookup.entry && marks)
        p2pkv_note_lookup(index, lookup.entry, now);
    return lookup.entry ? THERE : ABSENT;
}

/* Looks up one shard of those of `n` blocks whose earlier shards were all found. */
static void find_shard(const struct maps *maps, struct iovec prefix, key_text *texts,
                       const struct iovec *hashes, size_t n, bool marks, char *states) {
    uint32_t buckets = (uint32_t)maps->map->index->layout.buckets;
    uint32_t bucket = p2pkv_bucket_of(prefix.iov_base, prefix.iov_len, buckets);
    const struct map *map = map_for(maps, bucket);
    const struct p2pkv_index *index = map->index;
    uint64_t now = p2pkv_index_now(index, map->ahead_ns);
    uint64_t until = p2pkv_serving_deadlines(index)[bucket];
    if (until <= now || until - now <= LOAD_MARGIN_NS) {
        memset(states, ASK, n);
        return;
    }
    struct p2pkv_key keys[CHUNK];
    size_t blocks[CHUNK], asked = 0, present = 0, absent = 0;
    for (size_t i = 0; i < n; i++) {
        if (states[i] != THERE)
            continue;
        char *text = texts[i] + P2PKV_KEY_MAX - prefix.iov_len;
        memcpy(text, prefix.iov_base, prefix.iov_len);
        keys[asked] = p2pkv_key_in(bucket, text, prefix.iov_len + 2 * hashes[i].iov_len);
        __builtin_prefetch(p2pkv_chain_of(index, p2pkv_chain_hash(&keys[asked])));
        blocks[asked++] = i;
    }
    for (size_t i = 0; i < asked; i++)
        __builtin_prefetch(p2pkv_entries(index) +
                           p2pkv_chain_of(index, p2pkv_chain_hash(&keys[i]))->first);
    for (size_t i = 0; i < asked; i++) {
        char state = states[blocks[i]] = state_of(index, &keys[i], now, marks);
        present += state == THERE, absent += state == ABSENT;
    }
    count(&p2pkv_counts(index)->present, present);
    count(&p2pkv_counts(index)->absent, absent);
}

/* `parts` has the span's prefixes and then its hashes. */
static void find_span(const struct maps *maps, struct span span, const struct iovec *parts,
                      bool marks, char *states) {
    key_text texts[CHUNK];
    for (size_t first = 0; first < span.blocks; first += CHUNK) {
        size_t n = span.blocks - first < CHUNK ? span.blocks - first : CHUNK;
        const struct iovec *hashes = parts + span.shards + first;
        for (size_t i = 0; i < n; i++) {
            const uint8_t *hash = hashes[i].iov_base;
            char *digit = texts[i] + P2PKV_KEY_MAX;
            states[first + i] = maps->count && hashes[i].iov_len <= HASH_BYTES_MAX ? THERE : ASK;
            for (size_t b = 0; b < hashes[i].iov_len && b < HASH_BYTES_MAX; b++) {
                *digit++ = "0123456789abcdef"[hash[b] >> 4];
                *digit++ = "0123456789abcdef"[hash[b] & 15];
            }
        }
        for (size_t shard = 0; shard < span.shards && memchr(states + first, THERE, n); shard++)
            find_shard(maps, parts[shard], texts, hashes, n, marks, states + first);
    }
}

/* Returns the bytes of each item of a list that must have `n`, or NULL with an exception. */
static struct iovec *parts_of(PyObject *list, size_t n) {
    if (PyList_Size(list) != (Py_ssize_t)n)
        return (void *)PyErr_Format(PyExc_ValueError, "the spans need %zu parts", n);
    struct iovec *parts = PyMem_Calloc(n, sizeof *parts);
    if (parts == NULL)
        return (void *)PyErr_NoMemory();
    for (size_t i = 0; i < n; i++) {
        char *bytes;
        Py_ssize_t length;
        if (PyBytes_AsStringAndSize(PyList_GetItem(list, (Py_ssize_t)i), &bytes, &length) ||
            length > P2PKV_KEY_MAX) {
            PyMem_Free(parts);
            return (void *)PyErr_Format(PyExc_ValueError, "part %zu cannot be part of a key", i);
        }
        parts[i] = (struct iovec){bytes, (size_t)length};
    }
    return parts;
}

/* Takes the maps, packed spans, a private list with the prefixes and hashes of each span, and
 * whether hits count as used. Returns a byte for each block: THERE, or else the state of its first
 * shard that is not there. */
P2PKV_EXPORT PyObject *p2pkv_py_blocks(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    struct maps maps;
    const struct span *spans = (const void *)PyBytes_AsString(args[1]);
    if (spans == NULL || maps_of(args[0], &maps))
        return NULL;
    const struct span *end = spans + (size_t)PyBytes_Size(args[1]) / sizeof *spans;
    size_t shards = 0, blocks = 0, keys = 0;
    for (const struct span *span = spans; span < end; span++)
        shards += span->shards, blocks += span->blocks, keys += (size_t)span->shards * span->blocks;
    struct iovec *parts = parts_of(args[2], shards + blocks), *next = parts;
    PyObject *result = parts ? PyBytes_FromStringAndSize(NULL, (Py_ssize_t)blocks) : NULL;
    if (result != NULL) {
        char *states = PyBytes_AsString(result);
        PyThreadState *thread = keys >= OFF_GIL_KEYS ? PyEval_SaveThread() : NULL;
        for (const struct span *span = spans; span < end; span++) {
            find_span(&maps, *span, next, args[3] == Py_True, states);
            next += span->shards + span->blocks, states += span->blocks;
        }
        if (thread)
            p2pkv_take_gil(thread);
    }
    PyMem_Free(parts);
    return result;
}

/* -- gets */

/* These are the positions of the arguments of `p2pkv_py_get`. */
enum { MAPS, KEYS, TARGETS, RANGES, POOLS, BYTES_MAX, THREADS, STREAMING_MIN, ARGUMENTS };

/* The state of one get that copies a batch of values from local arenas to the caller's memory. */
struct reading {
    struct maps maps;
    Py_ssize_t n;
    struct found *found;
    /* The caller's destination buffers, each truncated to the size of its value. */
    struct p2pkv_memory to;
    /* The next three arrays have an element for each of the `count` values that are copied. */
    struct iovec *from;
    /* For each value, this is the position of its first piece in the caller's memory `to`. One more
     * element marks the end. */
    size_t *first_piece;
    /* These are the checksums of the copied values, or NULL if none is verified. */
    uint64_t *sums;
    size_t count;
    uint64_t bytes, bytes_max, streaming_min;
    int threads;
    /* Set if a copy failed. Two threads may copy parts of one get. */
    atomic_bool failed;
};

/* Narrows each value that was found to the requested byte range. If a range is malformed or exceeds
 * its value, the key is marked unresolved, so that the ordinary request path reports the error. */
static void apply_ranges(struct reading *r, PyObject *ranges) {
    for (struct found *found = r->found; found < r->found + r->n; found++) {
        struct p2pkv_byte_range range;
        if (found->map == NULL || !p2pkv_take_range(ranges, (size_t)(found - r->found), &range)) {
            found->map = NULL;
        } else if (found->there) {
            int64_t size = p2pkv_range_bytes(range, found->size);
            if (size < 0)
                found->map = NULL;
            found->start = range.start, found->size = (uint64_t)size;
        }
    }
}

/* Looks up all keys of a get in the indexes of this host's nodes. Returns -1 with an exception set
 * if that fails. */
static int reading_begin(struct reading *r, PyObject *const *args) {
    *r = (struct reading){
        .n = PyList_Size(args[KEYS]),
        .to = {.writable = 1, .takes_parts = 1},
        .bytes_max = PyLong_AsUnsignedLongLong(args[BYTES_MAX]),
        .streaming_min = PyLong_AsUnsignedLongLong(args[STREAMING_MIN]),
        .threads = (int)PyLong_AsLong(args[THREADS]),
    };
    if (PyErr_Occurred() || maps_of(args[MAPS], &r->maps) ||
        p2pkv_memory_use_pools(&r->to, args[POOLS]))
        return -1;
    if (!p2pkv_is_allocator(args[TARGETS]) && PyList_Size(args[TARGETS]) != r->n) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "targets: not as many as keys");
        return -1;
    }
    size_t n = (size_t)r->n + 1;
    r->found = PyMem_Calloc(
        n, sizeof *r->found + sizeof *r->from + sizeof *r->first_piece + sizeof *r->sums);
    if (r->found == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    r->from = (void *)(r->found + n);
    r->first_piece = (void *)(r->from + n);
    for (Py_ssize_t first = 0; first < r->n; first += CHUNK)
        find_chunk(&r->maps, args[KEYS], first, r->n - first < CHUNK ? r->n - first : CHUNK,
                   r->found + first);
    keep_fresh(&r->maps, r->found, r->n);
    /* A checksum covers a whole value, so a get of byte ranges verifies none. */
    if (args[RANGES] != Py_None)
        apply_ranges(r, args[RANGES]);
    else if (r->maps.count && r->maps.map->verifies)
        r->sums = (void *)(r->first_piece + n);
    return 0;
}

/* Adds a value to those that a get will copy from shared memory. The caller has just appended its
 * target. */
static void reading_add(struct reading *r, const struct found *found) {
    char *value = found->map->arena + found->lookup.offset;
    r->from[r->count++] = (struct iovec){value + found->start, (size_t)found->size};
    r->first_piece[r->count] = r->to.count;
    r->bytes += found->size;
}

/* Plans the copy of a value into the caller's buffer `target`. Returns a new reference to the key's
 * result: the value's size, or None. If the buffer is invalid or too small, the key is left to the
 * ordinary request path. An invalid buffer has that effect even for a miss. */
static PyObject *read_into(struct reading *r, struct found *found, PyObject *target) {
    size_t first = r->to.count;
    if (p2pkv_memory_take(&r->to, target) < (int64_t)found->size)
        found->map = NULL;
    r->to.count = first;
    if (found->map == NULL || !found->there)
        Py_RETURN_NONE;
    if (found->size > 0)
        r->to.count += p2pkv_cut(r->to.iov + first, r->to.iov + first, found->size);
    reading_add(r, found);
    return PyLong_FromUnsignedLongLong(found->size);
}

/* Returns a new reference to the object that the value is copied to, or to None for a miss. */
static PyObject *read_new(struct reading *r, const struct found *found, PyObject *allocator) {
    if (!found->there)
        Py_RETURN_NONE;
    struct iovec piece;
    PyObject *value = p2pkv_memory_allocate(&r->to, allocator, found->size, &piece);
    if (value == NULL)
        return NULL;
    if (!p2pkv_memory_append(&r->to, piece)) {
        Py_DECREF(value);
        return PyErr_NoMemory();
    }
    reading_add(r, found);
    return value;
}

/* The last large copy from shared memory took this long for each MiB. */
static _Atomic int64_t ns_per_mib = 100000;

/* A part is `count` consecutive values of a get from shared memory, from the one at `first` on. */
struct part {
    struct reading *r;
    size_t first, count;
};

/* Sets `to` and `from` to the memory that some values of a get are copied between. Returns their
 * total size. */
static uint64_t pieces_of(struct part part, struct p2pkv_pieces *to, struct p2pkv_pieces *from) {
    const struct reading *r = part.r;
    const size_t *first_piece = r->first_piece + part.first;
    uint64_t bytes = 0;
    for (size_t i = 0; i < part.count; i++)
        bytes += r->from[part.first + i].iov_len;
    *from = (struct p2pkv_pieces){part.count, bytes, NULL, r->from + part.first};
    *to = (struct p2pkv_pieces){first_piece[part.count] - first_piece[0], bytes};
    to->iov = to->count ? r->to.iov + first_piece[0] : NULL;
    return bytes;
}

static void copy_part(void *argument) {
    const struct part *part = argument;
    struct reading *r = part->r;
    struct p2pkv_pieces to, from;
    int64_t start = p2pkv_now_ns();
    for (size_t i = part->first; r->sums && i < part->first + part->count; i++) {
        uint64_t size = pieces_of((struct part){r, i, 1}, &to, &from);
        r->sums[i] = p2pkv_copy_summed(&to, &from, size, 0);
    }
    uint64_t bytes = pieces_of(*part, &to, &from);
    if (!r->sums && p2pkv_copy((uintptr_t)&to, (uintptr_t)&from, r->threads, r->streaming_min))
        r->failed = true;
    atomic_store(&ns_per_mib, p2pkv_ns_per_mib(atomic_load(&ns_per_mib), bytes, start));
}

static void reading_copy(struct reading *r) {
    struct part head = {r, 0, r->count};
    if (r->bytes < OFF_GIL_MIN) {
        copy_part(&head);
        return;
    }
    PyThreadState *state = PyEval_SaveThread();
    head.count = p2pkv_end_of(r->from, r->count, atomic_load(&ns_per_mib));
    struct part end = {r, head.count, r->count - head.count};
    copy_part(&head);
    if (end.count > 0)
        p2pkv_take_gil_beside(copy_part, &end, state);
    else
        p2pkv_take_gil(state);
}

static bool is_corrupt(const struct found *found, uint64_t sum) {
    const struct p2pkv_value_header *header = (void *)(found->map->arena + found->lookup.offset);
    uint64_t checksum = __atomic_load_n(&header[-1].checksum, __ATOMIC_RELAXED);
    return checksum && checksum != sum;
}

/* Copies a get's values from shared memory, and validates them. If a value changed during the copy,
 * has a wrong checksum or could not be copied, its key is marked for a request to the primary. */
static void reading_run(struct reading *r) {
    reading_copy(r);
    size_t copied = 0;
    for (struct found *found = r->found; found < r->found + r->n; found++) {
        const struct map *map = found->map;
        if (map == NULL || !found->there)
            continue;
        bool corrupt = r->sums && is_corrupt(found, r->sums[copied++]);
        bool torn = !p2pkv_lookup_still_valid(&found->lookup, map->arena);
        count(&p2pkv_counts(map->index)->torn, torn);
        if (torn || corrupt || r->failed)
            found->map = NULL;
        else
            p2pkv_note_read(map->index, found->lookup.entry, found->now);
    }
    count_responses(&r->maps, r->found, r->n, 1);
}

/* Returns the Python list of a get's results, whose values are not copied yet, or NULL with an
 * exception set. */
static PyObject *plan_results(struct reading *r, PyObject *targets) {
    PyObject *results = PyList_New(r->n);
    bool allocates = p2pkv_is_allocator(targets);
    for (Py_ssize_t i = 0; i < r->n && results != NULL; i++) {
        struct found *found = &r->found[i];
        if (found->size > r->bytes_max - r->bytes)
            found->map = NULL;
        PyObject *result = found->map == NULL ? Py_NewRef(Py_None)
                           : allocates        ? read_new(r, found, targets)
                                              : read_into(r, found, PyList_GetItem(targets, i));
        if (result == NULL || PyList_SetItem(results, i, result))
            Py_CLEAR(results);
    }
    return results;
}

/* Returns the positions of the keys whose primaries have to be queried, and sets their results to
 * None. Returns NULL with an exception set if that fails. */
static PyObject *keys_left(const struct reading *r, PyObject *results) {
    PyObject *left = PyList_New(0);
    for (Py_ssize_t i = 0; i < r->n && left != NULL; i++) {
        if (r->found[i].map != NULL)
            continue;
        PyObject *position = PyLong_FromSsize_t(i);
        if (position == NULL || PyList_Append(left, position) ||
            PyList_SetItem(results, i, Py_NewRef(Py_None)))
            Py_CLEAR(left);
        Py_XDECREF(position);
    }
    return left;
}

/* Returns (results, positions of the keys whose primaries have to be queried). A result is the
 * value as bytes or, if there are targets, the number of bytes that were copied. It is None for a
 * miss. */
P2PKV_EXPORT PyObject *p2pkv_py_get(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    struct reading r;
    if (count != ARGUMENTS)
        return PyErr_Format(PyExc_TypeError, "expected %d arguments, not %zd", ARGUMENTS, count);
    if (reading_begin(&r, args))
        return NULL;
    PyObject *results = plan_results(&r, args[TARGETS]), *both = NULL;
    if (results != NULL) {
        reading_run(&r);
        both = Py_BuildValue("NN", results, keys_left(&r, results));
    }
    p2pkv_memory_release(&r.to);
    PyMem_Free(r.found);
    return both;
}

/* Locates values that the caller will copy itself, and records them as read. `map` is set to NULL
 * for misses as well as for unresolved keys. */
static void find_places(const struct maps *maps, PyObject *keys, Py_ssize_t first, Py_ssize_t n,
                        struct found *found) {
    find_chunk(maps, keys, first, n, found);
    keep_fresh(maps, found, n);
    for (Py_ssize_t i = 0; i < n; i++)
        if (!found[i].there)
            found[i].map = NULL;
    count_responses(maps, found, n, 1);
    for (Py_ssize_t i = 0; i < n; i++)
        if (found[i].map != NULL)
            p2pkv_note_read(found[i].map->index, found[i].lookup.entry, found[i].now);
}

/* Returns (index of the mapped node, arena offset, size, version) for each key, or None if the
 * key's primary has to be queried. Values are not pinned, so a copy is valid only if the value's
 * header still has this version afterwards. */
P2PKV_EXPORT PyObject *p2pkv_py_places(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    PyObject *packed = args[0], *keys = args[1];
    struct maps maps;
    struct found found[CHUNK];
    Py_ssize_t n = PyList_Size(keys);
    if (n < 0 || maps_of(packed, &maps))
        return NULL;
    PyObject *result = PyList_New(n);
    for (Py_ssize_t first = 0; first < n && result != NULL; first += CHUNK) {
        Py_ssize_t some = n - first < CHUNK ? n - first : CHUNK;
        find_places(&maps, keys, first, some, found);
        for (Py_ssize_t i = 0; i < some && result != NULL; i++) {
            const struct map *map = found[i].map;
            const struct p2pkv_lookup_result *lookup = &found[i].lookup;
            PyObject *place = Py_None;
            if (map == NULL) {
                Py_INCREF(place);
            } else {
                place = Py_BuildValue("nKKK", (Py_ssize_t)(map - maps.map),
                                      (unsigned long long)lookup->offset,
                                      (unsigned long long)lookup->size,
                                      (unsigned long long)lookup->version);
            }
            if (place == NULL || PyList_SetItem(result, first + i, place))
                Py_CLEAR(result);
        }
    }
    return result;
}

/* Works like p2pkv_py_places, and returns a `struct place_row` for each key in one bytes object. */
P2PKV_EXPORT PyObject *p2pkv_py_place_rows(PyObject *self, PyObject *const *args,
                                           Py_ssize_t count) {
    PyObject *packed = args[0], *keys = args[1];
    struct maps maps;
    struct found found[CHUNK];
    struct place_row {
        int64_t map;
        uint64_t offset, key_hash, size, version;
    } row;
    Py_ssize_t n = PyList_Size(keys);
    if (n < 0 || maps_of(packed, &maps))
        return NULL;
    PyObject *result = PyBytes_FromStringAndSize(NULL, n * (Py_ssize_t)sizeof row);
    for (Py_ssize_t first = 0; first < n && result != NULL; first += CHUNK) {
        Py_ssize_t some = n - first < CHUNK ? n - first : CHUNK;
        find_places(&maps, keys, first, some, found);
        for (Py_ssize_t i = 0; i < some; i++) {
            const struct p2pkv_lookup_result *lookup = &found[i].lookup;
            row = (struct place_row){.map = -1};
            if (found[i].map != NULL)
                row = (struct place_row){found[i].map - maps.map, lookup->offset, found[i].key_hash,
                                         lookup->size, lookup->version};
            memcpy(PyBytes_AsString(result) + (size_t)(first + i) * sizeof row, &row, sizeof row);
        }
    }
    return result;
}

/* Orders this thread's later memory reads after its earlier ones. ARM could otherwise reorder
 * them. */
P2PKV_EXPORT PyObject *p2pkv_py_acquire_fence(PyObject *self, PyObject *const *args,
                                              Py_ssize_t count) {
    atomic_thread_fence(memory_order_acquire);
    Py_RETURN_NONE;
}

/* Returns the bucket of each key of a list of bytes. */
P2PKV_EXPORT PyObject *p2pkv_py_buckets(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    PyObject *keys = args[0];
    uint32_t buckets = (uint32_t)PyLong_AsUnsignedLongLong(args[1]);
    Py_ssize_t n = PyErr_Occurred() ? -1 : PyList_Size(keys);
    PyObject *result = n < 0 ? NULL : PyList_New(n);
    for (Py_ssize_t i = 0; i < n && result != NULL; i++) {
        char *bytes;
        Py_ssize_t length;
        PyObject *bucket = NULL;
        if (!PyBytes_AsStringAndSize(PyList_GetItem(keys, i), &bytes, &length))
            bucket = PyLong_FromUnsignedLong(p2pkv_bucket_of(bytes, (size_t)length, buckets));
        if (bucket == NULL || PyList_SetItem(result, i, bucket))
            Py_CLEAR(result);
    }
    return result;
}
