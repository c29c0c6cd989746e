"""The quota limits new hard pins. Copies keep theirs up to a higher limit."""

import pytest
from storeside import KIB, PAGE, named

from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Status
from p2pkv.store.objects import DECIDED
from p2pkv.store.pins import KeyPins

A, B, C = (prefix_of(slot, b"12345") for slot in (1, 2, 3))
COPY = HARD_PIN | DECIDED
SOFTENED = (1 << 32) - 1
"""The duration of a softened pin, which other versions receive too."""
KEYS = named(range(14))


def share(kv, *shares):
    present = (Tenant(name=p.hex(), prefix=p, memory_min=a, memory_max=b) for p, a, b in shares)
    kv.store.set_tenants(Tenants(present=tuple(present)))


def of(prefix, count):
    return [prefix + key for key in named(range(count))]


def pins(kv):
    return kv.stats.hard_pinned, kv.stats.softened


def test_copies_stay_pinned_beyond_the_quota_and_the_node_still_takes_puts(kv):
    kv.fill(KEYS[:12], flags=COPY)
    assert kv.put(b"new", flags=HARD_PIN) == [Status.QUOTA]
    kv.fill(named(range(40), "filler"))
    assert kv.missing(KEYS[:12]) == []
    assert (pins(kv), kv.stats.counters.softened_pins) == ((12, 0), 0)


@pytest.mark.parametrize("flags", [HARD_PIN, COPY])
def test_a_value_is_overwritten_at_the_limit(kv, flags):
    kv.fill(KEYS[:12], flags=COPY)
    assert kv.put(*KEYS[:3], flags=flags) == [Status.OK] * 3
    assert pins(kv) == (12, 0)


def test_a_copy_beyond_the_limit_is_softened_until_there_is_room(kv):
    kv.fill(KEYS, flags=COPY)
    kv.store.reap(kv.now)
    assert (pins(kv), kv.stats.counters.softened_pins, kv.missing(KEYS)) == ((12, 2), 2, [])
    kv.delete(KEYS[0])
    kv.store.reap(kv.now)
    assert pins(kv) == (12, 1)
    kv.fill(named(range(8), "soft"), flags=SOFT_PIN)
    assert (pins(kv), kv.stats.counters.softened_evictions) == ((12, 0), 1)


def test_a_softened_pin_that_is_removed_is_not_restored(kv):
    kv.fill(KEYS[:13], flags=COPY)
    kv.store.repin(kv.find(KEYS[12])[0], remove=SOFT_PIN | HARD_PIN)
    kv.delete(KEYS[0])
    kv.store.reap(kv.now)
    assert pins(kv) == (11, 0)


def test_the_copy_of_a_softened_pin_is_hard_but_a_client_cannot_claim_one(kv, make):
    kv.fill(KEYS[:13], flags=COPY)
    [item], other = kv.find(KEYS[12]), make()
    assert (item.flags & (SOFT_PIN | HARD_PIN), item.soft_pin_s) == (SOFT_PIN, SOFTENED)
    other.fill([b"client's"], flags=SOFT_PIN, soft_pin_s=SOFTENED)
    other.store.reap(other.now)
    assert pins(other) == (0, 0)
    other.fill([b"copy"], flags=SOFT_PIN | DECIDED, soft_pin_s=SOFTENED)
    assert pins(other) == (1, 0)


def test_copied_pins_of_clients_have_the_same_limit(kv):
    kv.fill(KEYS)
    key_pins = KeyPins(kv.store)
    statuses = [key_pins.pin(b"owner", item, 1 << 60, copied=True) for item in kv.find(*KEYS)]
    assert statuses == [Status.OK] * 12 + [Status.QUOTA] * 2
    assert (kv.stats.counters.softened_pins, kv.stats.counters.refused_quota) == (2, 0)


@pytest.mark.parametrize(
    ("prefix", "most", "kept"), [(A, 1, 24), (A, 0.25, 12), (b"", 1, 18), (B, 1, 42)]
)
def test_copies_leave_other_tenants_their_guarantees(make, prefix, most, kept):
    kv = make(256 * KIB)
    share(kv, (A, 0.125, most), (B, 0.5, 1))
    [usage] = [u for u in kv.store.share_limits() if u.slot == (b"", A, B).index(prefix)]
    kv.fill(of(prefix, 60), flags=COPY)
    assert kv.stats.hard_pinned == kept == usage.pinned_max_bytes // (4 * KIB)
    if prefix != B:
        kv.fill(of(B, 8), flags=HARD_PIN)
        kv.fill(of(B + b"plain", 24), size=PAGE)
        assert kv.missing(of(B, 8) + of(B + b"plain", 24)) == []


@pytest.mark.parametrize(("pinner", "limit", "other"), [(A, 24, b""), (b"", 18, A)])
def test_a_tenant_whose_copies_are_at_the_limit_can_still_put(make, pinner, limit, other):
    kv = make(256 * KIB)
    share(kv, (A, 0.125, 1), (B, 0.5, 1))
    kv.fill(of(pinner, limit), flags=COPY)
    kv.fill(of(B, 32) + of(other, 8), size=PAGE)
    kv.fill(of(pinner + b"plain", 5), size=PAGE)
    assert kv.missing(of(pinner + b"plain", 5) + of(B, 32)) == []


def test_an_unrelated_change_of_shares_softens_nothing(make):
    kv = make(256 * KIB)
    share(kv, (A, 0.25, 1))
    kv.fill(of(A, 36), flags=COPY)
    share(kv, (A, 0.25, 1), (B, 0.25, 1), (C, 0, 0.5))
    assert pins(kv) == (36, 0)


def test_tiny_copies_leave_a_part_of_the_index(make):
    kv = make(metadata_limit_bytes=16 * KIB)
    kv.fill(KEYS[:5], flags=COPY)
    kv.fill(named(range(200), "tiny"), size=1, flags=COPY)
    assert 80 < kv.stats.hard_pinned <= 12 * KIB // 128
    kv.fill(named(range(200), "plain"), size=1)
