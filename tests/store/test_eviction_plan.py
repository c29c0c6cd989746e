"""What has to go so that values find room."""

from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.wire import PLAIN
from p2pkv.store.allocator import Allocator
from p2pkv.store.eviction_plan import LOOKS_MAX, gaps_between, row_for, victims_for
from p2pkv.store.objects import Object, Pin

UNIT = 64


def full(*units: int) -> tuple[Allocator, list[Object]]:
    """A memory full of objects of so many units, one after the other."""
    memory = Allocator(sum(units) * UNIT)
    objects = [
        Object(b"%d" % i, 0, (memory.alloc(n * UNIT) or 0) + HEADER_BYTES, 0, n * UNIT, PLAIN)
        for i, n in enumerate(units)
    ]
    return memory, objects


def names(victims: list[Object] | None) -> list[int]:
    assert victims is not None
    return sorted(int(item.key) for item in victims)


def give_back(memory: Allocator, *items: Object) -> None:
    memory.free_batch([item.offset - HEADER_BYTES for item in items])


def test_the_first_goes_if_that_is_enough() -> None:
    memory, o = full(2, 2, 2)
    assert victims_for(memory, [o[1], o[0], o[2]], 2 * UNIT) == [o[1]]


def test_only_what_lies_in_the_run_goes() -> None:
    memory, o = full(1, 1, 1, 1, 1, 1)
    assert names(victims_for(memory, [o[0], o[2], o[5], o[4], o[1]], 2 * UNIT)) == [4, 5]


def test_a_free_extent_between_is_part_of_the_run() -> None:
    memory, o = full(1, 1, 1, 1, 1)
    give_back(memory, o[1], o[3])
    assert names(victims_for(memory, [o[4], o[0], o[2]], 4 * UNIT)) == [0, 2]


def test_where_no_run_comes_about_nothing_goes() -> None:
    memory, o = full(2, 1, 2, 1, 2)
    assert victims_for(memory, [o[0], o[2], o[4]], 3 * UNIT) == []
    assert victims_for(memory, [], UNIT) == []


def test_a_run_that_is_longer_than_it_need_be_keeps_its_larger_objects() -> None:
    memory, o = full(3, 1, 1, 1, 4)
    assert names(victims_for(memory, [o[0], o[1], o[3], o[4], o[2]], 3 * UNIT)) == [0]
    assert names(victims_for(memory, [o[1], o[3], o[2], o[0]], 3 * UNIT)) == [1, 2, 3]
    memory, o = full(2, 1, 1, 2)
    assert names(victims_for(memory, [o[0], o[3], o[1], o[2]], 3 * UNIT)) == [0, 1]


def test_soft_pinned_neighbours_are_spared_if_others_do() -> None:
    memory, o = full(1, 3, 1, 1)
    for item in (o[0], o[2], o[3]):
        item.pin = Pin.SOFT
    assert names(victims_for(memory, [o[0], o[3], o[2]], 3 * UNIT)) == []
    memory, o = full(2, 1, 2)
    o[2].pin = o[1].pin = Pin.SOFT
    assert names(victims_for(memory, [o[0], o[2], o[1]], 3 * UNIT)) == [0, 1]


def test_several_places_are_found_together_and_one_large_object_may_give_them_all() -> None:
    memory, o = full(1, 1, 1, 1, 1, 3)
    assert names(victims_for(memory, [o[0], o[2], o[4]], UNIT, 3)) == [0, 2, 4]
    assert names(victims_for(memory, [o[0], o[2], o[5]], UNIT, 3)) == [5]
    assert names(victims_for(memory, [o[0], o[2]], UNIT, 3)) == [0, 2], "as many as can be"


def test_among_very_many_the_search_ends() -> None:
    memory, o = full(*[1, 1] * (2 * LOOKS_MAX), 2)
    assert victims_for(memory, [*o[::2], o[-1]], 2 * UNIT) is None


def test_neighbours_of_one_that_goes_first() -> None:
    memory, o = full(1, 1, 2, 1, 1, 1, 1)
    objects = {item.offset: item for item in o}

    def row(length: int, *places: tuple[int, int], stays: int, looks: int = 100) -> list[int]:
        where = [(start * UNIT, end * UNIT) for start, end in places]
        row = row_for(
            memory, objects, where, length * UNIT, lambda item: item is not o[stays], looks
        )
        return names(row)

    assert row(3, (1, 4), stays=5) == [1, 2]
    assert row(3, (1, 4), (4, 7), stays=2) == [3, 4, 5]
    assert row(3, (0, 8), stays=2) == [3, 4, 5], "behind what stays"
    assert row(3, (1, 4), (4, 7), stays=2, looks=1) == []
    assert row(4, (0, 8), stays=3) == [0, 1, 2]
    assert row(5, (0, 8), stays=3) == []
    give_back(memory, objects.pop(o[1].offset))
    assert row(4, (0, 8), stays=3) == [0, 2]
    assert row(3, (6, 9), stays=0) == [], "it ends before that"


def test_gaps_between_extents() -> None:
    taken = [(2, 1), (4, 4), (11, 1)]
    assert gaps_between(taken, 16, 2) == [(0, 2), (8, 11), (12, 16)]
    assert gaps_between(taken, 16, 4) == [(12, 16)]
    assert gaps_between([], 4, 4) == [(0, 4)]
    assert gaps_between([], 4, 5) == []


@settings(max_examples=200, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_what_goes_makes_the_room_and_none_of_it_is_in_vain(seed: int) -> None:
    chance = random.Random(seed)
    memory, objects = full(*[chance.randint(1, 6) for _ in range(chance.randint(1, 24))])
    chance.shuffle(objects)
    length, count = chance.randint(1, 12) * UNIT, chance.choice((1, 1, 2, 5))
    gone = [item for item in objects if chance.random() < 0.2 and item.extent_bytes < length]
    for item in gone:
        if memory.largest_free < length:
            give_back(memory, item)
            objects.remove(item)
    while memory.alloc(length) is not None:
        pass
    candidates = [item for item in objects if chance.random() < 0.8]
    victims = victims_for(memory, candidates, length, count)
    assert victims is not None
    assert len(set(victims)) == len(victims)
    assert set(victims) <= set(candidates)

    def fitting(gone: list[Object]) -> int:
        """How many extents come free by that."""
        runs: list[int] = []
        end = -1
        free = [*memory._free.items(), *[(o.offset - HEADER_BYTES, o.extent_bytes) for o in gone]]
        for start, size in sorted(free):
            if start == end:
                runs[-1] += size
            else:
                runs.append(size)
            end = start + size
        return sum(run // length for run in runs)

    assert min(count, fitting(victims)) == min(count, fitting(candidates))
    for item in victims if count == 1 else ():
        without = [other for other in victims if other is not item]
        assert fitting(without) < min(count, fitting(victims)), "it need not go"
