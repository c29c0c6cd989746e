"""Memory that somebody on another host may still write to."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from p2pkv.server.requests.quarantine import ARENA_DIVISOR, TICK_MAX_NS, Quarantine
from p2pkv.store.arena import Arena
from p2pkv.store.objects import Object, extent_bytes
from p2pkv.store.store import Store

SECOND = 1_000_000_000
MiB = 1 << 20
WAIT_NS = 5 * SECOND


@pytest.fixture
def store() -> Iterator[Store]:
    with Arena.create(8 * MiB, "quarantine") as arena:
        store = Store(arena, bucket_count=1, metadata_limit_bytes=MiB)
        store.open_bucket(0)
        yield store


def given_up(store: Store, size: int = 1000) -> Object:
    """An extent that a client was filling, as the handlers leave it."""
    (item,) = store.allocate_batch([0], [b"k"], [size], 0, hold=True)
    assert isinstance(item, Object)
    store.abort_batch([item])
    return item


def run(quarantine: Quarantine, start_ns: int, for_ns: int) -> int:
    """Look ten times a second; what was freed."""
    return sum(quarantine.reap(t) for t in range(start_ns, start_ns + for_ns + 1, SECOND // 10))


def test_an_extent_is_freed_only_after_the_quarantine_period(store: Store) -> None:
    quarantine = Quarantine(store, WAIT_NS)
    quarantine.reap(SECOND)
    quarantine.add([given_up(store)], proven=True)
    assert run(quarantine, SECOND, WAIT_NS - SECOND // 10) == 0
    assert store.stats().used_bytes == extent_bytes(1000) == quarantine.held_bytes
    assert run(quarantine, SECOND + WAIT_NS, SECOND // 10) == extent_bytes(1000)
    assert store.stats().used_bytes == 0 == quarantine.held_bytes
    store.validate()


def test_the_quarantine_period_begins_when_the_extent_is_added(store: Store) -> None:
    quarantine = Quarantine(store, WAIT_NS)
    run(quarantine, SECOND, WAIT_NS)
    quarantine.add([given_up(store)], proven=True)
    assert run(quarantine, SECOND + WAIT_NS, WAIT_NS - 1) == 0


def test_time_in_which_the_node_was_stopped_does_not_count(store: Store) -> None:
    quarantine = Quarantine(store, WAIT_NS)
    quarantine.reap(SECOND)
    quarantine.add([given_up(store)], proven=True)
    assert quarantine.reap(3600 * SECOND) == 0
    assert run(quarantine, 3600 * SECOND, WAIT_NS - TICK_MAX_NS - 1) == 0
    assert run(quarantine, 3600 * SECOND + WAIT_NS - TICK_MAX_NS, SECOND) > 0


def test_an_extent_whose_writer_may_still_be_active_is_never_freed(store: Store) -> None:
    quarantine = Quarantine(store, WAIT_NS)
    quarantine.add([given_up(store)], proven=False)
    assert run(quarantine, SECOND, 100 * WAIT_NS) == 0
    assert quarantine.unproven_bytes == quarantine.held_bytes == extent_bytes(1000)


def test_the_quarantine_is_full_at_its_fraction_of_the_arena(store: Store) -> None:
    quarantine = Quarantine(store, WAIT_NS)
    quarantine.add([given_up(store, 8 * MiB // ARENA_DIVISOR // 2)], proven=True)
    assert not quarantine.full
    quarantine.add([given_up(store, 8 * MiB // ARENA_DIVISOR // 2)], proven=False)
    assert quarantine.full
