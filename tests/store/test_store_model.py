"""Random calls against a dictionary: the store may lose only what it tells of, and may lose."""

import random
from dataclasses import dataclass

import pytest
from storeside import KIB, S

from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN, WRITE_ONCE
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of, slot_of
from p2pkv.protocol.wire import Status
from p2pkv.store.objects import IF_ABSENT, Object

KEYS = [b"p" * n + b"%d" % i for n in (0, 19, 47, 600) for i in range(15)]
PREFIXES = [b"1", b"p" * 19 + b"1", b"p" * 48, b"q"]
FLAGS = [0] * 6 + [WRITE_ONCE, IF_ABSENT, SOFT_PIN, HARD_PIN]
NEVER = 1 << 62


@dataclass
class Value:
    data: bytes
    flags: int
    end: int


class Model:
    keys = KEYS

    def __init__(self, kv, rng):
        self.kv, self.store, self.rng = kv, kv.store, rng
        self.values = {}
        self.allocated, self.held = [], []
        self.room = self.store.reserve(0, 0, S)

    def refusal(self, key, flags):
        old = self.values.get(key)
        if old and (flags == IF_ABSENT or old.flags == WRITE_ONCE):
            return Status.OK if flags == WRITE_ONCE else Status.EXISTS
        return None

    def allocate(self, key):
        rng = self.rng
        data, flags = rng.randbytes(int(2 ** rng.uniform(4, 14.5))), rng.choice(FLAGS)
        within = self.room if len(data) + 128 < self.room.size else None
        ttl_ms = rng.choice([0, 0, 0, 2000])
        [made] = self.kv.allocate(key, value=data, flags=flags, ttl_ms=ttl_ms, within=within)
        if isinstance(made, Object):
            assert self.refusal(key, flags) is None
            self.allocated.append((made, data))
        else:
            refusals = self.refusal(key, flags), Status.OUT_OF_MEMORY, Status.QUOTA
            assert made in refusals or (made is Status.STALLED and self.allocated)
            in_use = self.held or self.allocated or self.room.size
            assert (self.store.tenants.present and in_use) or not self.store.take_losses()

    def commit(self, key):
        while len(self.allocated) > self.rng.randrange(2):
            item, data = self.allocated.pop()
            refusal = self.refusal(item.key, item.flags)
            assert self.kv.commit([item]) == [refusal or Status.OK]
            if refusal is None:
                end = self.kv.now + 2 * S if item.ttl_ms else NEVER
                self.values[item.key] = Value(data, item.flags, end)

    def reserve(self, key):
        self.store.unreserve(self.room)
        self.room = self.store.reserve(KIB, 4 * KIB, self.kv.now)

    def hold(self, key):
        if key in self.values:
            self.held.append((*self.kv.find(key, use=True, hold=True), self.values[key].data))
        if len(self.held) > 2:
            self.store.release_batch([self.held.pop(0)[0]])

    def delete(self, key):
        assert self.kv.delete(key) == [Status.OK if self.values.pop(key, None) else Status.MISS]

    def expire(self, key):
        ttl = self.rng.randrange(5) * S
        if self.store.expire_batch([0], [key], ttl, self.kv.now) == [Status.OK]:
            self.values[key].end = self.kv.now + ttl if ttl else NEVER

    def scan(self, key):
        prefix = self.rng.choice([b"", *PREFIXES])
        found = self.store.objects(0, self.kv.now, prefix=prefix, after=key, limit=9)
        wanted = sorted(k for k in self.values if k.startswith(prefix) and k > key)
        assert [item.key for item in found] == wanted[:9]
        keys, sizes = self.store.listing(0, self.kv.now, prefix, key, 150)
        assert keys == wanted[:150]
        assert sizes == [len(self.values[k].data) for k in keys]

    def delete_range(self, key):
        prefix = self.rng.choice(PREFIXES)
        gone = [self.values.pop(k) for k in [*self.values] if k.startswith(prefix) and k <= key]
        assert self.store.delete_range(0, prefix, self.kv.now, last=key) == (len(gone), False)

    def wait(self, key):
        self.store.reap(self.kv.now)
        self.kv.now += S
        self.values = {k: v for k, v in self.values.items() if v.end > self.kv.now}

    def check(self):
        self.store.validate()
        for loss in self.store.take_losses():
            assert self.values.pop(loss.key).flags != HARD_PIN
        found = {o.key: bytes(self.store.value(o)) for o in self.kv.find(*self.keys) if o}
        assert found == {key: value.data for key, value in self.values.items()}
        for item, data in self.held + self.allocated:
            assert bytes(self.store.value(item)) == data


@pytest.mark.long_unless("[0-2]")
@pytest.mark.parametrize("seed", range(8))
def test_the_store_matches_a_dictionary_except_for_reported_losses(make, seed):
    rng = random.Random(seed)
    m = Model(make(metadata_limit_bytes=rng.choice([12, 1000]) * KIB), rng)
    steps = [m.allocate, m.commit] * 10
    steps += [m.reserve, m.hold, m.delete, m.expire, m.scan, m.delete_range, m.wait]
    for step in rng.choices(steps, k=2000):
        step(rng.choice(KEYS))
        m.check()
    assert m.kv.stats.counters.moved_bytes > 0


TENANTS = (
    Tenant(name="a", prefix=prefix_of(1, b"aaaaa"), memory_min=0.4),
    Tenant(name="b", prefix=prefix_of(2, b"bbbbb"), memory_min=0.3, memory_max=0.6),
    Tenant(name="c", prefix=prefix_of(127, b"ccccc"), memory_max=0.5),
)
SLOTS = [0, *(tenant.slot for tenant in TENANTS)]


class ModelWithTenants(Model):
    keys = tuple(
        prefix + key for prefix in (b"", *(t.prefix for t in TENANTS)) for key in KEYS[::3]
    )
    taken = 0

    def reserve(self, key):
        self.store.unreserve(self.room)
        self.room = self.store.reserve(KIB, 4 * KIB, self.kv.now, slot=slot_of(key))

    def take_step(self, step, key):
        """Others lose values only if they have borrowed, and nobody passes its greatest share."""
        before = self.store.accounts(SLOTS)
        step(key)
        for slot, was, now in zip(SLOTS, before, self.store.accounts(SLOTS), strict=True):
            assert now.memory_bytes <= now.memory_max_bytes
            assert now.metadata_bytes <= now.metadata_max_bytes
            if slot not in (0, slot_of(key)) and now.evictions_total > was.evictions_total:
                self.taken += 1
                assert (
                    was.memory_bytes > was.memory_min_bytes
                    or was.metadata_bytes > was.metadata_min_bytes
                )


@pytest.mark.parametrize("seed", range(4))
def test_tenants_lose_to_others_only_what_they_have_borrowed(make, seed):
    rng = random.Random(seed)
    m = ModelWithTenants(make(metadata_limit_bytes=[8, 1000][seed % 2] * KIB), rng)
    m.store.set_tenants(Tenants(present=TENANTS))
    steps = [m.allocate, m.commit] * 10 + [m.reserve, m.hold, m.delete, m.expire, m.wait]
    for step in rng.choices(steps, k=1500):
        m.take_step(step, rng.choice(m.keys))
        m.check()
    assert m.taken > 0


@pytest.mark.parametrize("seed", range(4))
def test_a_put_that_quotas_or_pins_reject_evicts_nothing(make, seed):
    rng = random.Random(seed)
    m = ModelWithTenants(make(), rng)
    m.store.set_tenants(Tenants(present=TENANTS))
    for step in rng.choices([m.allocate] * 10 + [m.delete, m.wait], k=1000):
        m.kv.find(*rng.sample(m.keys, 10), use=True)
        m.take_step(step, rng.choice(m.keys))
        m.check()
        while m.allocated:
            m.commit(None)
    assert sum(account.refused_memory_total for account in m.store.accounts(SLOTS)) > 0
