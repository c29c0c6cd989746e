"""The rules by which the seeded test decides what a full node must keep, and a drain must say."""

import pytest

from moves.drains import Drain, Outcome, disagreements
from moves.lru import Caches, Period, Routes
from moves.model import Value
from moves.plan import MiB, Node
from moves.settings import draw

A, B = Node("a", 100 * MiB), Node("b", 100 * MiB)


class History:
    """Node a has bucket 0, and node b has bucket 1. Each value takes 1 MiB."""

    def __init__(self, a=A, b=B, fixed="tenants=0"):
        self._caches = Caches(draw(0, ["cache=full", "budget=unlimited", *fixed.split()]))
        self._nodes, self._serial, self._values = {"a": a, "b": b}, 0, []

    def new(self, count, buckets=(0,), **fields):
        first, self._serial = self._serial + 1, self._serial + count
        return [
            Value(buckets[n % len(buckets)], MiB - 64, key=b"%d" % n, serial=n, **fields)
            for n in range(first, first + count)
        ]

    def kept(self, puts=(), uses=(), drains_b=False, written=None):
        """Returns the values that must be kept. Only those survive."""
        routes = Routes()
        routes.note(0, {"a"})
        routes.note(1, {"b"})
        if drains_b:
            routes.note(1, {"a"}, {"a"})
        period = Period(self._nodes, routes, self._values, {}, list(puts), uses, written or {})
        self.allowance = self._caches.advance(period)
        self._values = [v for v in (*self._values, *puts) if v.serial not in self.allowance.serials]
        return self._values


def test_a_node_keeps_the_newest_values_that_fit():
    history = History()
    values = history.new(200)
    assert history.kept(values) == values[-85:]
    assert history.allowance.bytes_max == 114.5 * MiB


def test_hard_pins_stay_and_take_the_place_of_newer_values_as_read_values_may():
    history = History()
    pinned, values = history.new(10, pin="hard_pin"), history.new(200)
    assert history.kept(pinned + values, uses=values[:4]) == pinned + values[-71:]


def test_a_tenant_keeps_what_fits_into_its_guarantee():
    history = History(fixed="tenants=1 shares=equal")
    own = history.new(40, tenant="t0")
    assert [v for v in history.kept(own + history.new(200)) if v.tenant] == own[-24:]


def test_a_move_with_room_keeps_all_values():
    history = History()
    values = history.new(80, buckets=(0, 1))
    assert history.kept(values) == history.kept(drains_b=True) == values


def test_a_move_into_a_full_node_keeps_the_young_values_that_arrive():
    history = History(b=B._replace(memory=40 * MiB))
    own, arriving = history.new(80), history.new(20, buckets=(1,))
    history.kept(own + arriving)
    assert history.kept(drains_b=True) == own[-65:] + arriving[-9:]


def test_a_disk_keeps_what_was_written_in_its_last_round():
    history = History(A._replace(disk=400 * MiB))
    values = history.new(500)
    assert history.kept(values) == values[-299:]
    more = history.new(100)
    assert history.kept(more) == values[-199:] + more


@pytest.mark.parametrize(("earlier", "is_needless"), [(250, False), (500, True)])
def test_only_a_disk_that_does_not_evict_yet_may_rewrite_itself_for_a_move(earlier, is_needless):
    history = History(A._replace(disk=400 * MiB))
    history.kept(history.new(earlier) + history.new(10, buckets=(1,)))
    history.kept(drains_b=True, written={"a": 260 * MiB})
    assert bool(history.allowance.needless_writes) is is_needless


ROOM = 0, "the other nodes have room"
LACK = 1, "the other nodes lack room"


@pytest.mark.parametrize(
    ("check", "drain", "outcome", "expected"),
    [
        (ROOM, (0, ""), Outcome(True, 0, 0, 0), []),
        (LACK, (0, LACK[1]), Outcome(False, 5, 5, 0), []),
        (LACK, (1, LACK[1]), Outcome(False, 5, 5, 5), []),
        (ROOM, (0, ""), Outcome(False, 5, 5, 0), ["5 values were lost", "silently"]),
        (LACK, (0, LACK[1]), Outcome(True, 0, 0, 0), ["there was room"]),
        (LACK, (0, LACK[1]), Outcome(False, 5, 5, 5), ["left 5 values behind"]),
        (ROOM, (1, ""), Outcome(True, 0, 0, 0), ["nothing was lost"]),
        ((3, "cannot query"), (0, ""), Outcome(True, 0, 0, 0), ["exited with 3"]),
    ],
)
def test_a_drain_must_say_what_it_loses(check, drain, outcome, expected):
    lines = list(disagreements([Drain("a", *check, *drain)], outcome))
    assert all(words in line for words, line in zip(expected, lines, strict=True))
