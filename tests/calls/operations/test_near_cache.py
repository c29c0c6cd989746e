"""How far the near cache may be behind, and how large it grows."""

from __future__ import annotations

import tracemalloc
from typing import Any

import pytest
from clientside import Desk, reply, statuses, table

from p2pkv.calls.operations.near_cache import NearCache
from p2pkv.clock import SECOND_NS
from p2pkv.protocol import wire

ONCE = reply(wire.Values(b"", [4], [], b"\1"), b"abcd")


@pytest.fixture
def desk() -> Desk:
    desk = Desk(table())
    desk.router.near = NearCache(1 << 20, 3 * SECOND_NS)
    return desk


def test_age_counts_from_the_request_and_hits_do_not_renew_it(desk: Desk) -> None:
    desk.start(desk.ops.get(b"k")).pass_time(2).answer(ONCE).pass_time(1)
    assert desk.start(desk.ops.get(b"k")).pass_time(0.001).result == b"abcd"
    assert not desk.start(desk.ops.get(b"k")).done


def test_ranges_come_from_the_whole_value_unless_they_are_beyond_it(desk: Desk) -> None:
    desk.start(desk.ops.get(b"k")).answer(ONCE)
    ranges = [(1, 2), (2, None), (4, 0)]
    assert desk.start(desk.ops.batch_get_range([b"k"] * 3, ranges)).result == [b"bc", b"cd", b""]
    assert not desk.start(desk.ops.get_range(b"k", 3, 2)).done
    assert not desk.start(desk.ops.get_range(b"k", 5, None)).done


@pytest.mark.parametrize("get_ends_first", [False, True])
@pytest.mark.parametrize("whole", [False, True])
def test_a_get_concurrent_with_the_clients_own_delete_caches_nothing(
    desk: Desk, get_ends_first: bool, whole: bool
) -> None:
    delete = desk.start(desk.ops.delete_range(b"") if whole else desk.ops.delete(b"k"))
    deleted = reply(wire.Deleted(1, 8, 0)) if whole else statuses()
    ends: Any = [(delete, deleted), (desk.start(desk.ops.get(b"k")), ONCE)]
    for script, answer in reversed(ends) if get_ends_first else ends:
        assert script.answer(answer).result
    assert not desk.start(desk.ops.get(b"k")).done


def test_its_memory_is_bounded_also_with_tiny_values_and_a_huge_one_evicts_nothing() -> None:
    near = NearCache(1 << 20, SECOND_NS)
    tracemalloc.start()
    for i in range(8000):
        key = b"%d" % i
        near.put({key}, key, (i, 4), b"%4d" % i, i)
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    near.put({b"huge"}, b"huge", (0, -1), bytes(1 << 20), 0)
    assert used <= 1 << 20
    assert near.get(b"7999", (7999, 4), 0) == b"7999"
