"""What a store says that it would have found with another size of memory."""

import mmap
import struct
from random import Random

import pytest
from storeside import MIB, PAGE, Keyed, S, named

from p2pkv.protocol.replica_messages import HARD_PIN, WRITE_ONCE
from p2pkv.store.miss_ratio_curve import HALF_LIFE_S, PRESENT
from p2pkv.store.objects import DECIDED

FIT = 256


@pytest.fixture
def kv():
    with Keyed(MIB, hard_pin_quota=0.5) as made:
        yield made


def keys(memories, prefix="k"):
    return named(range(int(memories * FIT)), prefix)


def put(kv, keys, batch=1, pause=1, **how):
    for first in range(0, len(keys), batch):
        kv.now += pause
        kv.put(*keys[first : first + batch], **how)


def rates(kv, *factors, within=0.01):
    curve = kv.store.curve(kv.now)
    assert curve.found == sorted(curve.found)
    return pytest.approx([curve.found[int(f * PRESENT)] / curve.asked for f in factors], abs=within)


def test_a_second_put_is_a_hit_with_enough_memory(kv):
    put(kv, keys(1.6) * 2)
    assert rates(kv, 1, 1.5, 1.625, 4) == [0, 0, 0.5, 0.5]


def test_a_batch_loses_its_tail_first(kv):
    put(kv, keys(0.25), batch=FIT)
    put(kv, keys(0.375, "copy"), flags=DECIDED)
    kv.find(*keys(0.25), use=True)
    assert rates(kv, 0.375, 0.5, 0.625) == [0, 0.25, 0.5]


@pytest.mark.parametrize("shared", [False, True])
def test_a_read_misses_with_too_little_memory_and_a_lookup_is_not_counted(kv, shared):
    put(kv, some := keys(0.7))
    kv.reader().exists(some) if shared else kv.find(*some)
    assert set(kv.reader().blocks([([key], [b""]) for key in some], True)) == {1}
    kv.reader().get(some, MIB) if shared else kv.find(*some, use=True)
    assert rates(kv, 0.625, 0.75, 4) == [0, 0.5, 0.5]


def test_replicated_values_use_memory_but_do_not_count_as_requests(kv):
    for _ in range(2):
        put(kv, keys(0.8))
        put(kv, keys(0.8, "copy"), flags=DECIDED)
    assert rates(kv, 1.5, 1.625) == [0, 0.5]
    assert kv.store.curve(kv.now).asked == 2 * len(keys(0.8)) * PAGE


def test_pins_take_memory_however_old_they_are(kv):
    put(kv, keys(0.4, "pin"), flags=HARD_PIN | DECIDED)
    put(kv, keys(1.2) * 2)
    assert rates(kv, 1.5, 1.625) == [0, 0.5]


@pytest.mark.parametrize("fate", ["overwritten", "kept", "deleted", "expired"])
def test_puts_that_more_memory_would_not_avoid_are_not_counted_as_hits(kv, fate):
    some = keys(2 if fate == "expired" else 0.25)
    how = {"kept": {"flags": WRITE_ONCE}, "expired": {"ttl_ms": 1000}}.get(fate, {})
    put(kv, some, **how)
    if fate == "deleted":
        kv.delete(*some)
    kv.now += 2 * S
    put(kv, some, **how)
    assert rates(kv, 4) == [0]


def test_old_traffic_fades(kv):
    put(kv, keys(2) * 2)
    kv.now += HALF_LIFE_S * S
    put(kv, keys(2, "new"))
    assert rates(kv, 4) == [0.25]
    assert kv.store.curve(kv.now + 24 * HALF_LIFE_S * S).samples < 1


@pytest.mark.parametrize("pause", [S, 1], ids=["too many keys", "too fast"])
def test_a_sampled_curve_is_accurate_despite_a_hot_key(pause):
    with Keyed(2 * MIB) as kv:
        many = named(range(40_000))  # 2.44 times the memory
        put(kv, many * 2, batch=500, pause=pause, size=64)
        kv.find(*many[-1:] * 80_000, use=True)
        assert rates(kv, 0.25, 2.25, 2.625, within=0.02) == [0.5, 0.5, 0.75]
        assert kv.store.curve(kv.now).samples < (60_000 if pause == S else 30_000)


def test_the_sample_grows_again_after_a_flood(kv):
    put(kv, named(range(30_000), "flood"), batch=500, size=64)
    for _ in range(30):
        kv.now += HALF_LIFE_S * S
        kv.store.reap(kv.now)
    put(kv, keys(1))
    assert round(kv.store.curve(kv.now).samples) == FIT


def test_garbage_in_the_readers_part_of_the_index_does_no_harm(kv):
    chance, (offset, size) = Random(1), kv.arena.index_place
    with mmap.mmap(kv.arena.fd, size, offset=offset) as index:
        counts_at, reference_bits_at = struct.unpack_from("2Q", index, 72)
        for _ in range(10):
            index[counts_at:reference_bits_at] = chance.randbytes(reference_bits_at - counts_at)
            struct.pack_into("2000I", index, reference_bits_at - 8000, *range(2000))
            put(kv, keys(2))
            assert rates(kv, 1) == [0]
