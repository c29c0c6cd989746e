"""How the seeded test compares the nodes' copies with its model, and what it draws."""

import pytest

from moves import room
from moves.model import COPY_LOST, LOST, UNPINNED, Copy, Value, difference
from moves.plan import Plan
from moves.settings import EVENTS, draw
from moves.workload import Budget, Workload
from p2pkv.store.objects import extent_bytes

PINNED = Value(0, 100, pin="hard_pin", ttl_s=600, key=b"k", put_between=(0, 0.1))
GOOD, ABSENT = Copy(100, ("hard_pin",), 500, (100, 100.1)), Copy(None, between=(100, 100.1))


@pytest.mark.parametrize(
    ("copies", "expected"),
    [
        ([GOOD, GOOD], ""),
        ([GOOD, ABSENT], COPY_LOST),
        ([ABSENT, ABSENT], LOST),
        ([GOOD, GOOD._replace(options=("soft_pin",))], UNPINNED),
        ([GOOD._replace(options=("on disk",), expires_s=None)], UNPINNED),
        ([GOOD._replace(size=99)], "kept another version of"),
        ([GOOD._replace(expires_s=600)], "changed the TTL of"),
        ([GOOD._replace(expires_s=490)], "changed the TTL of"),
        ([GOOD._replace(expires_s=None)], "changed the TTL of"),
        ([ABSENT._replace(between=(600, 601))], ""),
        ([GOOD._replace(between=(700, 701))], "did not expire"),
    ],
)
def test_a_difference_is_named(copies, expected):
    assert difference(PINNED, copies) == expected


def test_only_a_values_own_bytes_match():
    data = bytes(PINNED.content)
    assert PINNED.matches(data)
    assert not PINNED.matches(data[:-1])
    assert not PINNED._replace(version=1).matches(data)
    assert not PINNED._replace(key=b"other").matches(data)


def test_the_next_version_differs_in_size_but_takes_the_same_memory():
    for value in (Value(0, size) for size in range(100, 300)):
        assert value.next_version.size != value.size
        assert value.next_version.extent == value.extent


def test_a_value_takes_as_much_memory_as_in_a_node():
    assert all(Value(0, size).extent == extent_bytes(size) for size in range(100, 300))


def test_seeds_draw_every_event_and_leave_enough_nodes():
    plans = [(settings, Plan(settings)) for settings in map(draw, range(100))]
    assert {event.kind for _, plan in plans for event in plan.events} == set(EVENTS)
    assert all(len(e.remaining) >= s.copies for s, plan in plans for e in plan.events[:-1])
    assert all(plan.events[-1].kind == "kill" for s, plan in plans if s.copies > 1)


def test_the_workload_fills_up_to_the_limit_of_the_rule():
    fixed = "event=drain nodes=3 ratio=1 copies=1 disk=none fill=85 keys=hashed pins=none tenants=0"
    settings = draw(1, [*fixed.split(), "values=small", "cache=roomy"])
    plan = Plan(settings)
    event, sizes = plan.events[0]._replace(wants_room=True), {n.name: n.memory for n in plan.nodes}
    placement = [(plan.nodes[bucket % 3].name,) for bucket in range(settings.buckets)]
    budget = Budget(settings, plan.nodes, placement, set(), sizes)
    _, new = Workload(settings, plan).changes(0, event, [], placement, budget)
    assert not room.lack_of_room(event, new, placement, 1, settings.tenant_shares)
    assert sum(value.extent for value in new) > 0.8 * room.volume_max(event.remaining, 1)


@pytest.mark.parametrize(
    ("seed", "events", "choices"),
    [
        (8106, "replace join_large kill", "cache=roomy copies=2"),
        (9135, "warm_restarts crash", "cache=full pins=hard"),
        (8271, "drain crash replace", "cache=roomy shares=less_memory"),
        (12106, "sigterm join_large", "cache=full tenants=0"),
        (359706, "drain replace replace", "cache=roomy shares=less_disk"),
        (13957, "drain replace replace crash", "cache=roomy copies=1 fault=kill"),
    ],
)
def test_the_seeds_in_ci_keep_their_draws(seed, events, choices):
    settings = draw(seed)
    assert [event.kind for event in Plan(settings).events] == events.split()
    assert {*choices.split(), "disk=large", "budget=unlimited"} <= set(settings.choices)
