"""Homes in fleets that the planner has laid out."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv import _native, ring
from p2pkv.adapters.keys import HASHED, placed_tag
from p2pkv.adapters.placement.homes import _buckets_on, bucket_of_home, home_in, home_on
from p2pkv.calls.operations.routing import RoutingTable
from p2pkv.protocol import wire
from p2pkv.types import Member

STEMS = [b"%032x" % number for number in range(200)]
NODE = Member("n0", 1)


def fleets(*sizes, buckets=4096, copies=1):
    """Yields the table of a fleet that has each of these sizes in turn."""
    plan = [()] * buckets
    for size in sizes:
        members = [Member(f"n{number}", 1) for number in range(size)]
        plan = ring.plan({member.node: ring.NodeSpec() for member in members}, plan, copies)
        body = wire.Table(
            cluster_id="",
            revision=1,
            bucket_count=buckets,
            members=members,
            endpoints=[""] * size,
            owners=[int(nodes[0][1:]) for nodes in plan],
            generations=[1] * buckets,
        )
        yield RoutingTable(body)


def conversation(table, node=NODE):
    """Returns the buckets of runs that follow each other."""
    buckets = [bucket_of_home(STEMS[0], home_on(node, STEMS[0], table), table)]
    for stem in STEMS[1:]:
        if (home := home_in(buckets[-1], stem, table)) != HASHED:
            buckets.append(bucket_of_home(stem, home, table))
    assert len(buckets) >= 0.99 * len(STEMS)  # One run in 1,500 has no home in three buckets.
    return buckets


@given(
    st.binary(max_size=64),
    st.sets(st.integers(0, 255), max_size=3),
    st.sampled_from([1, 95, 990, 9_999, 10_000, 40_000]),
    st.integers(0, 400),
)
def test_the_native_search_finds_the_first_home_in_the_buckets(name, buckets, first, count):
    stem, homes = name.hex().encode(), range(first, first + count)
    fitting = (h for h in homes if ring.bucket_of(b"{%s}" % placed_tag(stem, h), 256) in buckets)
    assert _native.home_in(stem, homes, buckets, 256) == next(fitting, 0)


@pytest.mark.parametrize(
    ("sizes", "copies"), [((6, 12), 1), ((1, 2, 3, 200), 1), ((6, 12, 6), 1), ((6, 12), 2)]
)
def test_homes_stay_the_same_while_other_hosts_come_and_go(sizes, copies):
    first, *_, last = fleets(*sizes, copies=copies)
    same = [home_on(NODE, stem, first) == home_on(NODE, stem, last) for stem in STEMS]
    assert {last.owner(bucket) for bucket in conversation(first)} == {NODE}
    assert sum(same) >= 0.8 * len(STEMS)


def test_a_host_that_joins_999_others_keeps_a_conversation_on_its_node():
    _, table = fleets(999, 1000)
    counts = Counter(table.owners)
    assert len(counts) == 1000
    assert min(counts.values()) >= 3
    node = table.members[-1]
    assert {table.owner(bucket) for bucket in conversation(table, node)} == {node}


def test_each_node_gets_a_bucket_while_there_are_enough():
    _, table = fleets(56, 63, buckets=64)
    assert len(set(table.owners)) == 63


def test_a_run_without_a_home_in_the_home_buckets_takes_another_of_the_node():
    (table,) = fleets(2, buckets=1024)
    for stem in STEMS:
        home = home_on(NODE, stem, table, range(1, 30))
        assert home != HASHED
        assert table.owner(bucket_of_home(stem, home, table)) == NODE


def test_rings_with_the_same_home_buckets_share_their_list():
    first, second = (_buckets_on(NODE, table)[0] for table in fleets(2, 2, buckets=64))
    assert first
    assert first is second
