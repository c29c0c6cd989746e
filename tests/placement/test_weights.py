"""Nodes without a weight get shares that follow their memory."""

from collections import Counter
from itertools import permutations

import msgspec
import pytest
from msgspec import UNSET
from test_planner import Cluster

from p2pkv.placement._weights import specs
from p2pkv.placement.client_reach import hidden_weight
from p2pkv.placement.planner import Planner, PlannerLimits
from p2pkv.placement.records import NodeRecord, NodeSizing, Restart
from p2pkv.ring import plan, target_copies

FAST = PlannerLimits(settle_s=0, rebuild_delay_s=0, moves_in_flight=4096, moves_per_node=4096)


def node(memory, *, weight=None, published=1.0, disk=0, is_old=False, **labels):
    """Returns the fields of a node's record."""
    sizing = NodeSizing(is_automatic=weight is None, disk_bytes=disk)
    weight = published if weight is None else weight
    return {
        "capacity_bytes": memory,
        "weight": weight,
        "sizing": UNSET if is_old else sizing,
        **labels,
    }


def cluster_of(buckets=1024, copies=1, **nodes):
    world = Cluster(buckets, copies)
    for name, fields in nodes.items():
        world.start(name, **fields)
    return world


def weights(world=None, **nodes):
    found = specs((world or cluster_of(**nodes)).view)
    return pytest.approx([spec.weight for _, spec in sorted(found.items())])


def copies_after_joins(nodes, buckets, copies):
    world, table = Cluster(buckets, copies), [()] * buckets
    for name, fields in nodes.items():
        world.start(name, **fields)
        table = plan(specs(world.view), table, copies)
    return Counter(name for holders in table for name in holders), table


def test_automatic_weights_follow_memory_and_average_one():
    assert weights(a=node(1), b=node(3), c=node(50, weight=1), d=node(1, weight=2)) == [
        *(0.5, 1.5, 1, 2)
    ]


def test_a_draining_node_or_one_of_weight_zero_does_not_count():
    leaving = node(99) | {"draining": True}
    assert weights(a=node(1), b=node(3), c=leaving, d=node(99, weight=0)) == [0.5, 1.5, 0, 0]


def test_published_weights_apply_while_a_registered_or_restarting_node_is_old():
    world = cluster_of(a=node(1), b=node(3, published=4), c=node(2, is_old=True))
    assert weights(world) == [1, 4, 1]
    world.kill("c")
    world.view.restarts["c"] = Restart(boot=1)
    assert weights(world) == [1, 4, 1]
    world.start("c", **node(2))
    assert weights(world) == [0.5, 1.5, 1]


def test_a_restart_changes_no_weight():
    world = cluster_of(a=node(1), b=node(30, disk=999), c=node(7))
    before, record = specs(world.view), world.view.nodes["b"]
    world.view.restarts["b"] = Restart(boot=1, capacity_bytes=30, sizing=record.sizing)
    world.kill("b")
    assert specs(world.view) == before


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([node(1, disk=999), node(7, disk=999)], [1, 1]),
        ([node(3, disk=999), node(8, disk=999), node(1)], [1.375, 1.375, 0.25]),
        ([node(1, disk=999), node(7)], [1, 1]),
        ([node(1, disk=2), node(6)], [0.5, 1.5]),
    ],
    ids=["equal", "combined", "sheds nothing", "small disk"],
)
def test_nodes_with_disks_divide_their_combined_share_equally(nodes, expected):
    assert weights(**dict(zip("abc", nodes, strict=False))) == expected


@pytest.mark.parametrize(
    ("segment", "explicit", "expected"),
    [(100, node(1, weight=1), 100), (0.25, node(2, weight=2), 0.25), (4, node(4, weight=1), 1)],
)
def test_weights_that_were_matched_to_the_shim_overload_no_node(segment, explicit, expected):
    explicit = explicit | {"capacity_bytes": explicit["capacity_bytes"] << 30}
    shim = node(int(segment * 2**30), published=segment)
    assert weights(a=shim, b=explicit) == [expected, explicit["weight"]]


def test_upgrading_equal_nodes_moves_no_bucket():
    world = cluster_of(**{name: node(7, is_old=True) for name in "abcde"})
    planner = Planner(FAST)
    world.settle(planner)
    for name in "abcde":
        world.set(name, **node(7))
        assert world.settle(planner) == 0


@pytest.mark.parametrize("ratio", [2, 3, 8, 13, 24, 29, 32])
@pytest.mark.parametrize(("buckets", "large"), [(64, 1), (1024, 3), (1024, 15)])
@pytest.mark.parametrize("order", [1, -1], ids=["small last", "small first"])
def test_every_node_has_buckets_and_none_fills_up_early(ratio, buckets, large, order):
    nodes = {f"n{n}": node(ratio) for n in range(large)} | {"small": node(1)}
    held, _ = copies_after_joins(dict(list(nodes.items())[::order]), buckets, 1)
    per_bucket = (large * ratio + 1) / buckets
    assert held.keys() == nodes.keys()
    assert all(held[n] * per_bucket <= 1.15 * nodes[n]["capacity_bytes"] for n in nodes)


def test_the_order_of_starts_changes_no_weight():
    nodes = {"a": node(1), "b": node(32), "c": node(5, disk=99), "d": node(3, weight=2)}
    orders = (specs(cluster_of(**dict(order)).view) for order in permutations(nodes.items()))
    assert len({frozenset(found.items()) for found in orders}) == 1


def test_a_node_that_cannot_hold_a_bucket_has_none_unless_it_is_alone():
    world, planner = cluster_of(64, tiny=node(1)), Planner(FAST)
    world.settle(planner)
    world.start("large", **node(8192))
    world.settle(planner)
    assert world.counts() == {"large": 64}
    assert planner.at_rest
    world.set("large", draining=True)
    world.settle(planner)
    assert world.counts() == {"tiny": 64}


@pytest.mark.parametrize("large", [32, 100_000])
def test_with_two_copies_a_small_node_holds_only_what_fits(large):
    nodes = {"a": node(large, host="a"), "b": node(large, host="b"), "c": node(1, host="c")}
    held, _ = copies_after_joins(nodes, 1024, 2)
    assert held["c"] * large / 1024 <= 1.02


@pytest.mark.parametrize("label", ["host", "zone"])
def test_a_tiny_node_still_separates_the_copies(label):
    large, tiny = node(100_000, **{label: "x"}), node(1, **{label: "y"})
    held, _ = copies_after_joins({"a": large, "b": large, "c": tiny}, 64, 2)
    assert held["c"] == 64


@pytest.mark.parametrize("published", [0.1, 1, 100])
def test_a_node_that_clients_cannot_reach_keeps_about_one_bucket(published):
    world = cluster_of(**{name: node(8, published=published) for name in "abc"})
    world.set("c", **node(8, weight=hidden_weight(world.view, "c", published)))
    assert 0 < target_copies(specs(world.view), 1024, 1)["c"] < 1.6


def test_a_stored_record_has_no_field_that_0_9_would_reject():
    record = NodeRecord(boot=1, control=("c",), gossip=("g",), **node(8, disk=9))
    stored = msgspec.json.decode(record.encode())
    assert "sizing" not in stored
    assert stored["gossip"] == ["g", '{"is_automatic":true,"disk_bytes":9}']
    assert NodeRecord.decode(record.encode()) == record
