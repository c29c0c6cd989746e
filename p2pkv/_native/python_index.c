/*
 * Reading by the indexes of all nodes of the host: whole batches of keys in one call. As in
 * python_pieces.c these functions want the GIL; large copies are made without it.
 */
#include "python_abi.h"

#include "buffer.h"
#include "gil.h"
#include "index.h"

enum { CHUNK = 16, OFF_GIL_MIN = 256 << 10 };

struct map {
    struct p2pkv_index *index;
    char *arena;
    uint64_t arena_bytes;
    int64_t ahead_ns;  /* how far its node's clock is ahead of ours */
    uint32_t hot;      /* whether its hot copies are read */
    uint32_t verifies; /* whether values are compared with their checksums */
};

struct maps {
    size_t count;
    const struct map *map;
};

struct found {
    struct p2pkv_lookup_result lookup;
    const struct map *map; /* whose word it is; NULL: the owner is to be asked */
    bool there;            /* false: the map's node serves the bucket, and has no such key */
    uint64_t now;
};

static int maps_of(PyObject *packed, struct maps *maps) {
    Py_ssize_t bytes = PyBytes_Size(packed);
    if (bytes < 0)
        return -1;
    maps->count = (size_t)bytes / sizeof(struct map);
    maps->map = (const void *)PyBytes_AsString(packed);
    return 0;
}

/* False for what is no key: whoever checks keys says what is wrong with it. */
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

/* Converts a time of a map's node, so that those of several nodes can be compared. 0 stays 0. */
static uint64_t by_our_clock(const struct map *map, uint64_t time) {
    uint64_t ours = 0;
    if (time != 0 && __builtin_sub_overflow(time, map->ahead_ns, &ours))
        return map->ahead_ns > 0 ? 0 : UINT64_MAX;
    return ours;
}

/* The living node whose gate is open longest: another may have served the bucket before. */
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

/* For a key whose bucket no node of this host serves. */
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

/* What stands where, for `n` keys from `first` on. In passes, so that cache misses overlap. */
static void find_chunk(const struct maps *maps, PyObject *keys, Py_ssize_t first, Py_ssize_t n,
                       struct found *found) {
    struct p2pkv_key chunk[CHUNK];
    for (Py_ssize_t i = 0; i < n; i++) {
        found[i].map = NULL;
        if (maps->count && key_of(PyList_GetItem(keys, first + i), maps->map->index, &chunk[i])) {
            found[i].map = map_for(maps, chunk[i].bucket);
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
    }
}

static bool is_within(const struct p2pkv_lookup_result *lookup, uint64_t bytes) {
    return lookup->offset >= P2PKV_VALUE_HEADER && lookup->offset + lookup->size <= bytes;
}

/* Drops what does not count by clocks that are read now. */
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

/* What was answered, by whose word: values, or whether keys are there. */
static void count_answers(const struct maps *maps, const struct found *found, Py_ssize_t n,
                          int values) {
    for (size_t m = 0; m < maps->count; m++) {
        struct p2pkv_counts *counts = p2pkv_counts(maps->map[m].index);
        uint64_t of[2] = {0, 0}, bytes = 0;
        for (Py_ssize_t i = 0; i < n; i++)
            if (found[i].map == &maps->map[m])
                of[found[i].there]++, bytes += found[i].lookup.size;
        count(&counts->calls, values && of[0] + of[1]);
        count(&counts->bytes, values ? bytes : 0);
        count(values ? &counts->misses : &counts->absent, of[0]);
        count(values ? &counts->hits : &counts->present, of[1]);
    }
}

enum { ABSENT, THERE, ASK }; /* as in routing.py */

/* A byte for each key of a list. */
P2PKV_EXPORT PyObject *p2pkv_py_exists(PyObject *packed, PyObject *keys) {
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
        count_answers(&maps, found, some, 0);
        for (Py_ssize_t i = 0; i < some; i++)
            flags[first + i] = found[i].map == NULL ? ASK : found[i].there ? THERE : ABSENT;
    }
    return result;
}

/* A batch of values on their way from arenas to memory of the caller. */
struct reading {
    struct maps maps;
    Py_ssize_t n;
    struct found *found;
    struct iovec *to, *from;
    uint64_t *sums; /* of what was copied; NULL: nothing is compared */
    uint64_t bytes;
    size_t count;
    int threads;
    uint64_t streaming_min;
};

static void reading_free(struct reading *r) {
    PyMem_Free(r->found);
    PyMem_Free(r->to);
}

static int reading_begin(struct reading *r, PyObject *packed, PyObject *keys) {
    *r = (struct reading){.n = PyList_Size(keys)};
    if (r->n < 0 || maps_of(packed, &r->maps))
        return -1;
    size_t n = (size_t)r->n;
    r->found = PyMem_Calloc(n + 1, sizeof(*r->found));
    r->to = PyMem_Calloc(n + 1, 2 * sizeof(*r->to) + sizeof(*r->sums));
    if (r->found == NULL || r->to == NULL) {
        reading_free(r);
        PyErr_NoMemory();
        return -1;
    }
    r->from = r->to + n;
    r->sums = r->maps.count && r->maps.map->verifies ? (void *)(r->from + n) : NULL;
    for (Py_ssize_t first = 0; first < r->n; first += CHUNK)
        find_chunk(&r->maps, keys, first, r->n - first < CHUNK ? r->n - first : CHUNK,
                   r->found + first);
    keep_fresh(&r->maps, r->found, r->n);
    return 0;
}

static void reading_add(struct reading *r, const struct found *found, void *target) {
    size_t size = (size_t)found->lookup.size;
    r->to[r->count] = (struct iovec){target, size};
    r->from[r->count] = (struct iovec){found->map->arena + found->lookup.offset, size};
    r->bytes += size;
    r->count++;
}

/* How long a MiB took, of the last copy that was large. */
static _Atomic int64_t ns_per_mib = 100000;

/* The values from `first` on. */
struct part {
    const struct reading *r;
    size_t first, count;
};

static void copy_part(void *argument) {
    const struct part *part = argument;
    const struct reading *r = part->r;
    uint64_t bytes = 0;
    for (size_t i = 0; i < part->count; i++)
        bytes += r->to[part->first + i].iov_len;
    const struct p2pkv_pieces to = {part->count, bytes, NULL, r->to + part->first};
    const struct p2pkv_pieces from = {part->count, bytes, NULL, r->from + part->first};
    int64_t start = p2pkv_now_ns();
    for (size_t i = part->first; r->sums && i < part->first + part->count; i++)
        r->sums[i] = p2pkv_copy_summed(r->to[i].iov_base, r->from[i], 0);
    if (!r->sums)
        p2pkv_copy((uintptr_t)&to, (uintptr_t)&from, r->threads, r->streaming_min);
    atomic_store(&ns_per_mib, p2pkv_ns_per_mib(atomic_load(&ns_per_mib), bytes, start));
}

static void reading_copy(struct reading *r) {
    struct part head = {r, 0, r->count};
    if (r->bytes < OFF_GIL_MIN) {
        copy_part(&head);
        return;
    }
    PyThreadState *state = PyEval_SaveThread();
    head.count = p2pkv_end_of(r->to, r->count, atomic_load(&ns_per_mib));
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

/* Copies, then leaves to their owners what changed meanwhile or is corrupt. Without the GIL where
 * that pays. */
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
        if (torn || corrupt)
            found->map = NULL;
        else
            p2pkv_note_read(map->index, found->lookup.entry, found->now);
    }
    count_answers(&r->maps, r->found, r->n, 1);
}

/* (`results`, the numbers of the keys whose owner is to be asked), or NULL. Takes `results`. */
static PyObject *with_asks(const struct reading *r, PyObject *results) {
    PyObject *asks = results ? PyList_New(0) : NULL, *both = NULL;
    int failed = asks == NULL;
    for (Py_ssize_t i = 0; i < r->n && !failed; i++) {
        if (r->found[i].map != NULL)
            continue;
        PyObject *number = PyLong_FromSsize_t(i);
        failed = number == NULL || PyList_Append(asks, number);
        Py_XDECREF(number);
    }
    if (!failed)
        both = Py_BuildValue("OO", results, asks);
    Py_XDECREF(results);
    Py_XDECREF(asks);
    return both;
}

/* The size of each value that was copied to its target, None: it is not there; and whose owners are
 * to be asked, also for what is wrong with the target. */
P2PKV_EXPORT PyObject *p2pkv_py_get_into(PyObject *packed, PyObject *keys, PyObject *targets,
                                         unsigned long long bytes_max, int threads,
                                         unsigned long long streaming_min) {
    struct reading r;
    if (reading_begin(&r, packed, keys))
        return NULL;
    PyObject *result = NULL;
    Py_buffer *buffers = PyMem_Calloc((size_t)r.n + 1, sizeof(*buffers));
    if (buffers == NULL || PyList_Size(targets) != r.n) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "targets: not as many as keys");
        goto end;
    }
    for (Py_ssize_t i = 0; i < r.n; i++) {
        struct found *found = &r.found[i];
        if (found->map == NULL || (found->there && found->lookup.size > bytes_max - r.bytes)) {
            found->map = NULL;
            continue;
        }
        PyObject *target = PyList_GetItem(targets, i);
        Py_XINCREF(target); /* its buffer may be made by code that changes the list */
        if (target == NULL || p2pkv_take_target(target, &buffers[i])) {
            PyErr_Clear();
            found->map = NULL;
        } else if (found->there && (uint64_t)buffers[i].len < found->lookup.size) {
            found->map = NULL;
        } else if (found->there) {
            reading_add(&r, found, buffers[i].buf);
        }
        Py_XDECREF(target);
    }
    r.threads = threads;
    r.streaming_min = streaming_min;
    reading_run(&r);
    result = PyList_New(r.n);
    for (Py_ssize_t i = 0; i < r.n && result != NULL; i++) {
        PyObject *size;
        if (r.found[i].map != NULL && r.found[i].there) {
            size = PyLong_FromUnsignedLongLong(r.found[i].lookup.size);
        } else {
            Py_INCREF(Py_None);
            size = Py_None;
        }
        if (size == NULL || PyList_SetItem(result, i, size))
            Py_CLEAR(result);
    }
    result = with_asks(&r, result);
end:
    for (Py_ssize_t i = 0; buffers != NULL && i < r.n; i++)
        PyBuffer_Release(&buffers[i]); /* does nothing for one that was not taken */
    PyMem_Free(buffers);
    reading_free(&r);
    return result;
}

/* The values as bytes, None: it is not there; and whose owners are to be asked. */
P2PKV_EXPORT PyObject *p2pkv_py_get(PyObject *packed, PyObject *keys, unsigned long long bytes_max,
                                    int threads, unsigned long long streaming_min) {
    struct reading r;
    if (reading_begin(&r, packed, keys))
        return NULL;
    PyObject *result = PyList_New(r.n);
    for (Py_ssize_t i = 0; i < r.n && result != NULL; i++) {
        struct found *found = &r.found[i];
        PyObject *value = Py_None;
        if (found->map != NULL && found->there && found->lookup.size <= bytes_max - r.bytes) {
            value = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)found->lookup.size);
            if (value != NULL)
                reading_add(&r, found, PyBytes_AsString(value));
        } else {
            if (found->there)
                found->map = NULL;
            Py_INCREF(value);
        }
        if (value == NULL || PyList_SetItem(result, i, value))
            Py_CLEAR(result);
    }
    r.threads = threads;
    r.streaming_min = streaming_min;
    if (result != NULL)
        reading_run(&r);
    for (Py_ssize_t i = 0; i < r.n && result != NULL; i++)
        if (r.found[i].map == NULL) {
            Py_INCREF(Py_None);
            if (PyList_SetItem(result, i, Py_None))
                Py_CLEAR(result);
        }
    result = with_asks(&r, result);
    reading_free(&r);
    return result;
}

/* For each key (number of its map, offset, size, version) of its value, or None: ask the owner.
 * What is copied from there counts if the value's header is of this version still afterwards. */
P2PKV_EXPORT PyObject *p2pkv_py_places(PyObject *packed, PyObject *keys) {
    struct maps maps;
    struct found found[CHUNK];
    Py_ssize_t n = PyList_Size(keys);
    if (n < 0 || maps_of(packed, &maps))
        return NULL;
    PyObject *result = PyList_New(n);
    for (Py_ssize_t first = 0; first < n && result != NULL; first += CHUNK) {
        Py_ssize_t some = n - first < CHUNK ? n - first : CHUNK;
        find_chunk(&maps, keys, first, some, found);
        keep_fresh(&maps, found, some);
        for (Py_ssize_t i = 0; i < some; i++)
            if (!found[i].there)
                found[i].map = NULL;
        count_answers(&maps, found, some, 1);
        for (Py_ssize_t i = 0; i < some && result != NULL; i++) {
            const struct map *map = found[i].map;
            const struct p2pkv_lookup_result *lookup = &found[i].lookup;
            PyObject *place = Py_None;
            if (map == NULL) {
                Py_INCREF(place);
            } else {
                p2pkv_note_read(map->index, lookup->entry, found[i].now);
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

/* Keeps this thread's later reads of memory behind its earlier ones, which ARM would not. */
P2PKV_EXPORT PyObject *p2pkv_py_acquire_fence(PyObject *self, PyObject *const *args,
                                              Py_ssize_t count) {
    atomic_thread_fence(memory_order_acquire);
    Py_RETURN_NONE;
}

/* The bucket of each key of a list of bytes. */
P2PKV_EXPORT PyObject *p2pkv_py_buckets(PyObject *keys, unsigned long long count) {
    Py_ssize_t n = PyList_Size(keys);
    PyObject *result = n < 0 ? NULL : PyList_New(n);
    for (Py_ssize_t i = 0; i < n && result != NULL; i++) {
        char *bytes;
        Py_ssize_t length;
        PyObject *bucket = NULL;
        if (!PyBytes_AsStringAndSize(PyList_GetItem(keys, i), &bytes, &length))
            bucket = PyLong_FromUnsignedLong(
                p2pkv_bucket_of(bytes, (size_t)length, (uint32_t)count));
        if (bucket == NULL || PyList_SetItem(result, i, bucket))
            Py_CLEAR(result);
    }
    return result;
}
