"""Touches, by which engines say in which order a store evicts their blocks."""

import pytest
from storeside import KIB, Keyed

from p2pkv.adapters.keys import OVERFLOW_HOME_MIN, placed_tag
from p2pkv.clock import SECOND_NS
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN
from p2pkv.protocol.wire import Touching, TouchSpan
from p2pkv.server.monitoring.lifetimes import Lifetimes

PAGES = 16
ONE, OTHER = 1, 2


@pytest.fixture
def kv():
    with Keyed(PAGES * 4 * KIB, buckets=4) as kv:
        yield kv


def blocks(name, count, start=0):
    return [b"%s%02d" % (name, at) for at in range(start, count)]


def span(name, count, how=Touching.USED, start=0, begins=1):
    return TouchSpan([name], b"".join(blocks(b"", count, start)), 2, how, begins)


def touch(kv, *spans, engine=ONE):
    return list(kv.store.touch(spans, engine, kv.now))


def eviction_order(kv, keys):
    """Puts other values, and returns the keys in the order in which they have left."""
    order = kv.missing(keys)
    for key in blocks(b"new", 3 * PAGES):
        kv.fill([key])
        order += [gone for gone in kv.missing(keys) if gone not in order]
    return order


def test_a_touched_prompt_is_evicted_tail_first_after_older_values(kv):
    prompt, other = blocks(b"a", 6), blocks(b"b", 3)
    kv.fill(prompt[:4] + other + prompt[4:])
    assert touch(kv, span(b"a", 8)) == [1] * 6 + [0] * 2
    assert eviction_order(kv, prompt + other) == other + prompt[::-1]


def test_a_touch_clears_the_reference_bit_of_earlier_reads(kv):
    read, younger = blocks(b"a", 3), blocks(b"b", 3)
    kv.fill(read)
    kv.find(*read, use=True)
    touch(kv, span(b"a", 3))
    kv.fill(younger)
    assert eviction_order(kv, read + younger) == read[::-1] + younger


def test_the_shards_of_a_block_are_evicted_together_and_all_are_needed_for_a_hit(kv):
    left, right = blocks(b"l", 3), blocks(b"r", 2)
    kv.fill(left + right)
    assert touch(kv, TouchSpan([b"l", b"r"], b"000102", 2, Touching.USED, 1)) == [1, 1, 0]
    assert [key[1:] for key in eviction_order(kv, left + right)] == b"02 01 01 00 00".split()


@pytest.mark.parametrize("was_read", [False, True])
def test_appended_blocks_are_evicted_just_before_their_prefix_unless_it_was_read(kv, was_read):
    prompt, other = blocks(b"a", 4), blocks(b"b", 2)
    kv.put(*prompt[:2])
    kv.fill(other + prompt[2:])
    kv.find(*prompt[:2], use=was_read)
    touch(kv, span(b"a", 2, Touching.BEFORE, start=1), span(b"a", 4, start=2, begins=0))
    wanted = other + prompt[::-1] if was_read else prompt[::-1] + other
    assert eviction_order(kv, prompt + other) == wanted


def test_redundant_blocks_go_first_and_count_as_no_eviction(kv):
    old, redundant = blocks(b"b", PAGES - 4), blocks(b"a", 4)
    kv.fill(old + redundant)
    touch(kv, span(b"a", 4, Touching.REDUNDANT))
    assert kv.stats.redundant_bytes == 4 * 4 * KIB
    kv.fill(blocks(b"c", 3))
    assert kv.missing(old + redundant) == redundant[1:]
    assert not any(kv.stats.counters.lost)
    assert kv.stats.counters.redundant_evicted_bytes > 3 * 3 * KIB


def test_write_backs_of_another_hosts_blocks_count_once_in_the_overflow_ratio(kv):
    """A quarter of the blocks that stay come from another host, which saves each four times."""
    lifetimes = Lifetimes(kv.store.accounts([0]), 0)
    for second in range(1, 10 * PAGES):
        head = b"kv:{%s}0." % placed_tag(b"%d" % second, OVERFLOW_HOME_MIN)
        for own in blocks(b"own%d." % second, 3):
            kv.fill([head + b"00"])
            touch(kv, span(head, 1, Touching.REDUNDANT))
            kv.fill([own])
        kv.fill([head + b"00"])
        touch(kv, span(head, 1))
        lifetime = lifetimes.of(0, kv.store.accounts([0]), second * SECOND_NS)
    assert kv.stats.counters.redundant_evicted_bytes > kv.store.accounts([0])[0].memory_bytes
    assert lifetime.memory_overflow_ratio == pytest.approx(0.25, abs=0.02)


NEEDED = {
    "its engine is about to evict it": lambda kv: touch(kv, span(b"a", 1)),
    "somebody has read it": lambda kv: kv.find(b"a00", use=True),
    "a second engine has it": lambda kv: touch(kv, span(b"a", 1, Touching.REDUNDANT), engine=OTHER),
}


@pytest.mark.parametrize("need", NEEDED.values(), ids=NEEDED)
def test_a_redundant_block_stays_once_it_is_needed(kv, need):
    old = blocks(b"b", 3)
    kv.fill([*old, b"a00"])
    touch(kv, span(b"a", 1, Touching.REDUNDANT))
    need(kv)
    assert eviction_order(kv, [*old, b"a00"]) == [*old, b"a00"]


@pytest.mark.parametrize(("how", "engine"), [(Touching.USED, OTHER), (Touching.SHARED, ONE)])
def test_a_shared_block_never_becomes_redundant_but_its_successor_does(kv, how, engine):
    kv.fill(blocks(b"a", 2))
    touch(kv, span(b"a", 1, how), engine=engine)
    touch(kv, span(b"a", 2, Touching.REDUNDANT))
    assert kv.stats.redundant_bytes == 4 * KIB
    kv.delete(b"a01")
    assert kv.stats.redundant_bytes == 0


@pytest.mark.parametrize(("how", "redundant"), [(Touching.WRITTEN_BACK, 1), (Touching.SHARED, 0)])
def test_an_engine_takes_a_block_unless_another_cannot_recall_it(kv, how, redundant):
    kv.fill([b"a00"])
    touch(kv, span(b"a", 1), engine=ONE)
    touch(kv, span(b"a", 1, how), engine=OTHER)
    for later in Touching.TAKEN, Touching.REDUNDANT:
        touch(kv, span(b"a", 1, later), engine=ONE)
        assert kv.stats.redundant_bytes == redundant * 4 * KIB
    touch(kv, span(b"a", 1, Touching.REDUNDANT), engine=OTHER)
    assert kv.stats.redundant_bytes == 0


@pytest.mark.parametrize("pin", [SOFT_PIN, HARD_PIN])
def test_a_pinned_block_is_not_redundant(kv, pin):
    kv.fill([b"a00"], flags=pin)
    assert touch(kv, span(b"a", 1, Touching.REDUNDANT)) == [1]
    assert eviction_order(kv, [b"a00"]) == []


def test_entries_of_the_directory_outlast_redundant_blocks_that_are_all_in_use():
    with Keyed(1024 * 4 * KIB) as kv:
        kv.fill([b"kv-directory:e"], size=8)
        kv.fill([b"b%d" % at for at in range(1022)] + [b"a00"])
        touch(kv, span(b"a", 1, Touching.REDUNDANT))
        kv.find(b"a00", use=True)
        kv.fill([b"new"])
        assert kv.missing([b"kv-directory:e", b"a00", b"b0"]) == [b"b0"]


def test_a_key_that_is_named_twice_or_is_too_long_breaks_nothing(kv):
    kv.fill([b"a00"])
    assert touch(kv, TouchSpan([b"a"], b"0000", 2, Touching.USED, 1)) == [1, 1]
    assert touch(kv, TouchSpan([bytes(1024)], bytes(1024), 1024, Touching.USED, 1)) == [0]
