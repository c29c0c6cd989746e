"""The tenants' shares of the memory and the metadata, and the erasing of removed tenants."""

import pytest
from msgspec.structs import astuple
from storeside import KIB, MIB, PAGE, S, value_of

from p2pkv.adapters.keys import OVERFLOW_HOME_MIN, placed_tag
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN, WRITE_ONCE
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Status
from p2pkv.store.objects import CLIENT_PIN, DECIDED, Object, OomCause

A, B, C = (prefix_of(slot, b"12345") for slot in (1, 2, 3))
OK, NO_MEMORY = Status.OK, Status.OUT_OF_MEMORY


def share(kv, *shares, removed=()):
    """Each share is a prefix, the guaranteed part and the greatest."""
    present = (Tenant(name=p.hex(), prefix=p, memory_min=a, memory_max=b) for p, a, b in shares)
    kv.store.set_tenants(Tenants(present=tuple(present), removed=removed))


def keys(prefix, count, first=0):
    return [prefix + b"%04d" % i for i in range(first, first + count)]


def pages(kv, *slots):
    return [account.memory_bytes / (4 * KIB) for account in kv.store.accounts(slots)]


def account(kv, slot):
    return kv.store.accounts([slot])[0]


def hot_copy(kv, key):
    bucket, flags = kv.store.hot_bucket, WRITE_ONCE | DECIDED
    made = kv.store.allocate_batch([bucket], [key], [PAGE], kv.now, flags=flags)
    if isinstance(made[0], Object):
        kv.store.write(made[0].offset, value_of(key, PAGE))
    return kv.commit(made)


@pytest.mark.parametrize("flags", [0, SOFT_PIN, DECIDED])
def test_borrowed_memory_is_given_back_and_a_flood_then_evicts_itself(kv, flags):
    share(kv, (A, 0.25, 1), (B, 0.5, 1))
    kv.fill(keys(B, 16), flags=flags)
    assert pages(kv, 2) == [16]
    kv.fill(keys(A, 4) + keys(b"", 4))
    kv.fill(keys(B, 160, 16), flags=flags)
    assert kv.missing(keys(A, 4) + keys(b"", 4) + keys(B, 8, 168)) == []
    assert [a.evictions_total for a in kv.store.accounts([0, 1, 2])] == [0, 0, 168]


def test_tenants_borrow_equal_parts_of_what_is_unused(kv):
    share(kv, (A, 0.125, 1), (B, 0.375, 1))
    kv.fill(keys(A, 40) + keys(B, 40))
    assert pages(kv, 1, 2) == [6, 10]


def overflow(prefix, count, first=0):
    return keys(prefix + b"kv:{%s}" % placed_tag(b"f.0", OVERFLOW_HOME_MIN), count, first)


@pytest.mark.parametrize(("least", "left"), [(0, 0), (0.25, 4)])
def test_unused_overflow_keeps_only_its_tenants_guarantee(kv, least, left):
    share(kv, (A, 0, 1), (B, least, 1))
    kv.fill(keys(A, 8) + overflow(B, 8))
    kv.fill(keys(A, 8, 8))
    assert kv.missing(overflow(B, 8)) == [], "older values go first"
    kv.fill(keys(A, 16, 16))
    assert pages(kv, 1, 2) == [16 - left, left]


def test_overflow_stays_while_it_is_read(kv):
    share(kv, (A, 0, 1), (B, 0, 1))
    kv.fill(overflow(B, 6))
    for first in range(0, 64, 4):
        kv.find(*overflow(B, 4), use=True)
        kv.fill(keys(A, 4, first))
    assert kv.missing(overflow(B, 6)) == overflow(B, 2, 4)


def test_a_flood_of_overflow_gets_no_more_than_an_equal_part(kv):
    share(kv, (A, 0, 1), (B, 0, 1))
    kv.fill(keys(A, 8) + overflow(B, 64))
    assert kv.missing(keys(A, 8)) == []


def test_tiny_keys_evict_only_their_own_tenants_keys(make):
    kv = make(metadata_limit_bytes=8 * KIB)
    share(kv, (A, 0.25, 1), (B, 0.75, 1))
    kv.fill(keys(B, 100), size=1)
    kv.fill(keys(A, 12), size=1)
    kv.fill(keys(B, 500, 100), size=1, flags=SOFT_PIN)
    assert kv.missing(keys(A, 12)) == []


def test_values_within_a_guarantee_are_moved_aside_for_a_large_one(make):
    kv = make(MIB)
    share(kv, (A, 0.5, 1), (B, 0.5, 1))
    for pair in zip(keys(A, 128), keys(B, 128), strict=True):
        kv.fill(pair)
    # Reads scatter the order of eviction, so that it leaves only small holes.
    kv.find(*keys(B, 128)[::3], use=True)
    kv.fill(keys(B, 6, 128), size=200 * KIB)
    assert kv.missing(keys(A, 128)) == []
    assert kv.stats.counters.moved_bytes > 0


def interleave(kv, count, others):
    for n, key in enumerate(keys(A, count)):
        kv.fill([key])
        kv.put(*keys(B, others, n * others))


@pytest.mark.parametrize("most", [1 / 128, 1])
@pytest.mark.parametrize("size", [4, 16])
def test_a_large_value_within_a_small_guarantee_is_stored(make, most, size):
    kv = make(8 * MIB + 8 * KIB)
    share(kv, (A, 1 / 128, most), (B, 127 / 128, 1))
    interleave(kv, 16, 127)
    assert kv.put(A + b"large", size=size * 4 * KIB - 64) == [OK]
    assert kv.missing(keys(B, 16 * 127)) == []
    evicted = kv.missing(keys(A, 16))
    assert evicted == keys(A, len(evicted))
    assert len(evicted) <= size + 1


def test_a_put_blocked_by_views_evicts_nothing(make):
    kv = make(256 * KIB)
    share(kv, (A, 0.25, 0.25), (B, 0.75, 1))
    interleave(kv, 16, 3)
    kv.find(*keys(B, 48)[::3], hold=True)
    assert kv.put(A + b"large", size=8 * PAGE) == [NO_MEMORY]
    assert kv.missing(keys(A, 16) + keys(B, 48)) == []


def test_a_put_blocked_by_other_tenants_guarantees_evicts_nothing(kv):
    share(kv, (A, 0.25, 0.5), (B, 0.75, 1))
    interleave(kv, 4, 3)
    assert kv.put(A + b"large", size=7 * PAGE) == [NO_MEMORY]
    assert kv.missing(keys(A, 4) + keys(B, 12)) == []


def test_a_put_that_only_the_guarantees_of_others_could_hold_is_refused(kv):
    share(kv, (A, 0.75, 1), (B, 0.25, 1), (C, 0, 1))
    kv.fill(keys(A, 12) + keys(B, 4))
    assert kv.put(B + b"large", size=5 * PAGE) + kv.put(C + b"k") + kv.put(b"k") == [NO_MEMORY] * 3
    assert kv.store.obstacles(5 * PAGE, 20, kv.now, 2) == OomCause.GUARANTEES
    assert kv.store.reserve(KIB, KIB, kv.now, slot=3).size == 0
    assert kv.missing(keys(A, 12) + keys(B, 4)) == []
    assert account(kv, 2).refused_memory_total == 1


def test_a_tenant_stays_within_its_maximum_share_though_memory_is_free(kv):
    share(kv, (A, 0, 0.25))
    kv.fill(keys(A, 6))
    assert kv.missing(keys(A, 6)) == keys(A, 2)
    assert kv.put(A + b"large", size=5 * PAGE) == [NO_MEMORY]
    assert kv.store.obstacles(5 * PAGE, 20, kv.now, 1) == OomCause.GREATEST_SHARE
    assert kv.put(*keys(A, 5, 10)) == [OK] * 4 + [Status.STALLED]
    share(kv, (A, 0, 0.125))
    kv.store.reap(kv.now)
    assert pages(kv, 1) == [2]


def test_all_that_a_tenant_occupies_counts_against_it(make):
    kv = make(256 * KIB)
    share(kv, (A, 0, 0.25))
    room = kv.store.reserve(KIB, KIB, kv.now, slot=1)
    kv.allocate(*keys(A, 5))
    kv.fill(keys(A, 9, 5))
    assert hot_copy(kv, A + b"hot") == [OK]
    held = kv.find(*keys(A, 9, 5), hold=True)
    kv.delete(*keys(A, 9, 5))
    assert pages(kv, 0, 1) == [0, 15.25]
    kv.now += 3 * S
    assert kv.put(A + b"k", size=2 * PAGE) == [NO_MEMORY]
    kv.store.release_batch(held)
    kv.store.unreserve(room)
    assert pages(kv, 1) == [6]


def test_hot_copies_take_nothing_from_another_tenants_guarantee(make):
    kv = make(MIB)
    share(kv, (A, 0.5, 1), (B, 0.5, 1))
    kv.fill(keys(A, 128) + keys(B, 129))
    assert [hot_copy(kv, key) for key in keys(B, 3, 200)] == [[OK]] * 3
    assert kv.missing(keys(A, 128)) == []


def test_the_hard_pin_quota_is_a_fraction_of_the_guarantee_plus_a_shared_pool(make):
    kv = make(128 * KIB)
    share(kv, (A, 0.25, 1), (B, 0.5, 1), (C, 0, 1))
    assert kv.put(*keys(C, 3), flags=HARD_PIN) == [OK, OK, Status.QUOTA]
    assert kv.put(*keys(A, 3), flags=HARD_PIN) == [OK, OK, Status.QUOTA]
    kv.fill(keys(b"", 28))
    kv.fill(keys(B, 16) + keys(A, 6, 3))
    assert pages(kv, 0, 1, 2, 3) == [6, 8, 16, 2]
    pinned = [kv.store.repin(item, add=CLIENT_PIN) for item in kv.find(*keys(B, 5))]
    assert pinned == [OK] * 4 + [Status.QUOTA]


def test_tiny_hard_pins_have_a_quota_of_metadata(make):
    kv = make(metadata_limit_bytes=8 * KIB)
    share(kv, (A, 0.5, 1), (B, 0.5, 1))
    assert kv.put(*keys(A, 20), size=1, flags=HARD_PIN).count(OK) == KIB // (128 + 18)


def test_a_tenant_that_the_store_does_not_know_yet_is_stored_and_kept(kv):
    share(kv, (A, 0.25, 1), removed=(prefix_of(2, b"other"),))
    kv.fill(keys(A, 4) + keys(b"", 12) + keys(B, 3))
    assert not kv.store.erase()
    assert kv.missing(keys(A, 4) + keys(B, 3)) == []


def test_hits_and_misses_are_counted_by_tenant_and_not_inherited(kv):
    share(kv, (A, 0, 1))
    kv.fill(keys(A, 2))
    kv.find(*keys(A, 3), b"none", use=True)
    assert [(a.hits_total, a.misses_total) for a in kv.store.accounts([0, 1])] == [(0, 1), (2, 1)]
    share(kv, (prefix_of(1, b"later"), 0, 1), removed=(A,))
    assert account(kv, 1).hits_total == 0


def test_a_removed_tenants_values_are_zeroed_wherever_they_are(kv):
    successor = prefix_of(1, b"later")
    share(kv, (A, 0, 1), (B, 0, 1))
    kv.fill([A + b"secret" * 20, A + b"secret held"])
    kv.fill([A + b"secret pin"], flags=HARD_PIN)
    assert hot_copy(kv, A + b"secret hot") == [OK]
    held, unfinished = kv.find(A + b"secret held", hold=True), kv.allocate(A + b"secret late")
    kv.fill([B + b"k", successor + b"k"])

    share(kv, (successor, 0, 1), (B, 0, 1), removed=(A,))
    assert kv.store.erasing
    assert kv.put(A + b"k", flags=DECIDED) + hot_copy(kv, A + b"k") == [NO_MEMORY] * 2
    assert not kv.store.erase()
    assert kv.store.value(held[0]) == value_of(A + b"secret held", PAGE)
    kv.store.release_batch(held)
    assert kv.commit(unfinished) == [OK]
    assert not kv.store.erase()

    assert b"secret" not in kv.arena.path.read_bytes()
    assert pages(kv, 1, 2) == [1, 1]
    assert kv.missing([B + b"k", successor + b"k"]) == kv.store.take_losses() == []


def test_erasing_many_values_takes_several_calls(make):
    kv = make(4 * MIB)
    kv.put(*keys(A, 20_000), size=1)
    share(kv, removed=(A,))
    assert kv.store.erase()
    while kv.store.erase():
        pass
    assert kv.stats.objects == 0


@pytest.mark.parametrize("pinner", [A, b""])
@pytest.mark.parametrize("pin", ["hard", "client's", "unfinished"])
def test_earlier_pins_give_way_to_a_new_guarantee(make, caplog, pinner, pin):
    kv = make(memory=256 * KIB)
    share(kv, (A, 0, 1))
    made = kv.allocate(*keys(pinner, 16), flags=0 if pin == "client's" else HARD_PIN)
    if pin != "unfinished":
        assert set(kv.commit(made)) == {OK}
    if pin == "client's":
        assert {kv.store.repin(item, add=CLIENT_PIN) for item in made} == {OK}
    share(kv, (A, 0, 1), (C, 0, 1))
    assert (kv.stats.hard_pinned, caplog.text) == (16, "")
    share(kv, (A, 0, 1), (B, 0.875, 1))
    assert (kv.stats.hard_pinned, kv.stats.counters.softened_pins) == (6, 10)
    assert "10 pinned values can now be evicted" in caplog.text
    if pin == "unfinished":
        assert set(kv.commit(made)) == {OK}
    assert kv.missing(keys(pinner, 16)) == []
    kv.fill(keys(B, 14), flags=HARD_PIN)
    kv.fill(keys(B, 42, 14))
    assert kv.missing(keys(B, 56)) == []


def test_earlier_pins_give_way_to_a_guarantee_of_metadata(make):
    kv = make(metadata_limit_bytes=16 * KIB)
    kv.fill(keys(b"", 80), size=1, flags=HARD_PIN)
    share(kv, (B, 0.9, 1))
    kv.fill(keys(B, 80), size=1)
    assert kv.missing(keys(B, 80)) == []


def test_only_a_refusal_within_a_guarantee_counts_against_the_node(kv):
    share(kv, (A, 0.125, 0.125))
    assert kv.put(A + b"large", size=16 * KIB) == [NO_MEMORY]
    assert kv.put(A + b"pinned", flags=HARD_PIN) == [Status.QUOTA]
    assert (account(kv, 1).refused_memory_total, account(kv, 1).refused_quota_total) == (1, 1)
    assert (kv.stats.counters.refused_memory, kv.stats.counters.refused_quota) == (0, 0)
    kv.fill(keys(b"", 16))
    kv.find(*keys(b"", 16), hold=True)
    assert kv.put(A + b"small") == [NO_MEMORY]
    assert kv.stats.counters.refused_memory == 1


def test_usage_is_reported_by_bucket_and_tenant(kv):
    share(kv, (A, 0.25, 0.5), (B, 0.5, 1))
    kv.fill(keys(A, 2) + keys(b"", 3))
    kv.fill(keys(A, 1, 2), flags=HARD_PIN)
    [item] = kv.find(b"0000")
    assert kv.store.repin(item, add=CLIENT_PIN) is OK
    assert [astuple(row) for row in kv.store.bucket_usage()] == [
        (item.bucket, 0, 12 * KIB, 3 * (128 + 4), 4 * KIB),
        (item.bucket, 1, 12 * KIB, 3 * (128 + len(A) + 4), 4 * KIB),
    ]
    assert [astuple(row) for row in kv.store.share_limits()] == [
        (0, 64 * KIB, 12 * KIB),
        (1, 32 * KIB, 20 * KIB),
        (2, 64 * KIB, 32 * KIB),
    ]
    assert kv.stats.hard_pin_limit_bytes == 48 * KIB
    kv.store.drop_bucket(item.bucket)
    assert kv.store.bucket_usage() == []
