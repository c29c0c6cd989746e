"""A store by keys and values, for tests of the store itself and of its index."""

from __future__ import annotations

import mmap
from array import array

from xxhash import xxh3_64_intdigest

from p2pkv._native.index import Map, Reader
from p2pkv.protocol.arena_layout import HEADER, MAGIC, ObjectState
from p2pkv.protocol.wire import Status
from p2pkv.ring import buckets_of
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Account, Object
from p2pkv.store.store import ALL, Store

KIB, MIB = 1 << 10, 1 << 20
S = 10**9
PAGE = 4 * KIB - 64
"""A value whose extent is 4 KiB."""


def named(numbers, prefix="k"):
    return [f"{prefix}{i}".encode() for i in numbers]


def value_of(key, size):
    return (key * (size // max(1, len(key)) + 1))[:size]


def write_header(memory, offset, key, size, version):
    """As a store does, in memory that is none's."""
    fields = MAGIC, xxh3_64_intdigest(key), size, version, 0, ObjectState.COMMITTED, 0
    HEADER.pack_into(memory, offset - HEADER.size, *fields)


class Keyed:
    """A context manager, which audits the store at its end."""

    def __init__(self, memory=64 * KIB, buckets=1, **limits):
        self.arena = memory if isinstance(memory, Arena) else Arena.create(memory, prefault=True)
        limits.setdefault("metadata_limit_bytes", 16 * MIB)
        self.store = Store(self.arena, bucket_count=buckets, **limits)
        self.buckets = buckets
        self.now = S
        for bucket in range(buckets):
            self.store.open_bucket(bucket)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        with self.arena:
            self.store.validate()
            self.store.close()

    def at(self, keys):
        return buckets_of(list(keys), self.buckets), keys

    def allocate(self, *keys, size=PAGE, value=None, **how):
        size = size if value is None else len(value)
        made = self.store.allocate_batch(*self.at(keys), [size] * len(keys), self.now, **how)
        for item in made:
            if isinstance(item, Object):
                self.store.write(item.offset, value or value_of(item.key, size))
        return made

    def commit(self, made):
        done = iter(self.store.commit_batch([o for o in made if isinstance(o, Object)], self.now))
        return [next(done) if isinstance(item, Object) else item for item in made]

    def put(self, *keys, **how):
        return self.commit(self.allocate(*keys, **how))

    def fill(self, keys, **how):
        """One by one, so that the first is the oldest."""
        for key in keys:
            assert self.put(key, **how) == [Status.OK]

    def find(self, *keys, **how):
        return self.store.find_batch(*self.at(keys), self.now, **how)

    def get(self, key, use=True):
        [item] = self.find(key, use=use)
        return item and bytes(self.store.value(item))

    def missing(self, keys):
        """Of keys that have ``value_of``, which the others still have."""
        found = self.find(*keys)
        assert all(self.store.value(o) == value_of(o.key, o.size) for o in found if o)
        return [key for key, item in zip(keys, found, strict=True) if item is None]

    def delete(self, *keys):
        return self.store.delete_batch(*self.at(keys), self.now)

    @property
    def stats(self):
        return self.store.stats()

    def open_gates(self, until=ALL):
        self.store.set_serving_deadlines(array("Q", [until] * self.buckets))

    def reader(self):
        """As a client has it, with all gates open."""
        self.store.publish()
        self.open_gates()
        return Reader([mapped(self.arena.path, self.arena.size, *self.arena.index_place)])


def mapped(path, arena_bytes, offset, size, ahead_ns=0):
    with open(path, "r+b") as file:
        fd = file.fileno()
        return Map(mmap.mmap(fd, size, offset=offset), mmap.mmap(fd, arena_bytes), ahead_ns)


def account(used=0, least=0, most=0, evicted=0, overflow=0):
    """Returns a tenant's account with these bytes of memory."""
    return Account(used, least, most, 0, 0, 0, 0, 0, 0, 0, evicted, 0, 0, overflow)
