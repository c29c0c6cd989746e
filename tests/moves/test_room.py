"""The rule by which the seeded test decides that an event must lose nothing."""

import pytest

from moves import room
from moves.model import Value
from moves.plan import Event, MiB, Node
from moves.settings import Share

A, B, C, D = (Node(name, 100 * MiB) for name in "abcd")


def values(count, buckets, **fields):
    """Returns values that take 1 MiB each."""
    return [Value(buckets[n % len(buckets)], MiB - 64, **fields) for n in range(count)]


def lack(event, stored, placement, copies=1, **shares):
    return room.lack_of_room(event, stored, placement, copies, shares)


@pytest.mark.parametrize(
    ("nodes", "copies", "expected"),
    [
        ([A, B._replace(disk=400 * MiB), C._replace(disk=MiB)], 1, 500),
        ([A, B, C], 2, 150),
        ([A, B, C._replace(memory=900 * MiB)], 2, 200),
        ([A._replace(host="h"), B._replace(host="h"), C], 2, 100),
        ([node._replace(host="h") for node in (A, B, C)], 2, 150),
        ([*(node._replace(zone="y") for node in (A, B, C)), D._replace(zone="z")], 2, 100),
    ],
)
def test_a_domain_counts_for_at_most_one_copy(nodes, copies, expected):
    assert room.volume_max(nodes, copies) == expected * MiB


def test_an_equal_host_replaces_one_that_is_85_percent_full():
    placement = [("a",)] * 17 + [("b",)] * 17
    event = Event("replace", (A, B), joining=(C,), leaving=(A,))
    assert not lack(event, values(170, range(34)), placement)
    assert "capacity" in lack(event, values(171, range(34)), placement)


def test_a_tenant_needs_room_in_its_share():
    event, placement = Event("join", (A,), joining=(B,)), [("a",)]
    share = Share(0.1, 0.5, 0.1, 0.1)
    assert not lack(event, values(85, [0], tenant="t"), placement, t=share)
    assert "share" in lack(event, values(86, [0], tenant="t"), placement, t=share)
    event = Event("join", (A._replace(disk=400 * MiB),), joining=(B,))
    assert not lack(event, values(68, [0], tenant="t"), placement, t=share)
    assert "share" in lack(event, values(69, [0], tenant="t"), placement, t=share)


def test_hard_pins_need_memory_beside_the_guarantees():
    event, placement = Event("drain", (A, B), leaving=(B,)), [("a",)] * 5 + [("b",)] * 5
    assert not lack(event, values(66, range(10), pin="hard_pin"), placement)
    assert "pins" in lack(event, values(67, range(10), pin="hard_pin"), placement)
    pinned = values(34, range(10), pin="hard_pin")
    assert "guarantee" in lack(event, pinned, placement, t=Share(0.5, 1, 0, 1))


def test_a_bucket_is_not_divided():
    event, placement = Event("drain", (A, B, C), leaving=(C,)), [("a",), ("b",), *[("c",)] * 10]
    staying = values(100, [0, 1])
    assert not lack(event, staying + values(50, range(2, 12)), placement)
    assert "packed" in lack(event, staying + values(50, [2]), placement)


def test_a_copy_cannot_use_the_free_memory_beside_its_other_copy():
    large, small = A._replace(memory=1000 * MiB), [n._replace(memory=50 * MiB) for n in (B, C)]
    event, placement = Event("drain", (large, *small, D), leaving=(D,)), [("a", "d")] * 60
    assert not lack(event, values(60, range(60)), placement, copies=2)
    assert "packed" in lack(event, values(60, range(2)), placement, copies=2)


def test_a_node_that_shrinks_must_hold_its_own_values():
    event = Event("memory", (A, B), restarting=(A._replace(memory=50 * MiB),))
    assert not lack(event, values(42, [0]), [("a",)])
    assert "on a alone" in lack(event, values(43, [0]), [("a",)])
