"""Nodes without a weight get shares that follow their capacity."""

from collections import Counter, deque
from itertools import permutations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from test_planner import Cluster

from p2pkv.cluster.metadata.records import NodeSizing, Restart
from p2pkv.cluster.planning.client_reach import hidden_weight
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.cluster.planning.weights import specs
from p2pkv.ring import Placement, plan, target_copies

FAST = PlannerLimits(settle_s=0, rebuild_delay_s=0, moves_in_flight=4096, moves_per_node=4096)


def node(memory, *, weight=None, published=1.0, disk=0, **labels):
    """Returns the fields of a node's record."""
    sizing = NodeSizing(is_automatic=weight is None, disk_bytes=disk)
    weight = published if weight is None else weight
    return {
        "capacity_bytes": memory,
        "weight": weight,
        "sizing": sizing,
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


@pytest.mark.parametrize(
    ("automatic", "explicit", "expected"),
    [
        ([8, 8], node(8, weight=2), [1, 1]),
        ([8, 8], node(8, weight=0.25), [1, 1]),
        ([8, 24], node(24, weight=3), [1, 3]),
        ([8, 1], node(8, weight=2), [1, 1 / 8]),
        ([1], node(64, weight=1), [1 / 64]),
        ([64], node(1, weight=1), [64]),
    ],
    ids=["raised", "lowered", "matched to memory", "tiny", "all explicit", "small explicit"],
)
def test_weight_one_stands_for_a_node_of_the_usual_size(automatic, explicit, expected):
    nodes = {f"a{n}": node(memory) for n, memory in enumerate(automatic)}
    assert weights(**nodes, z=explicit) == [*expected, explicit["weight"]]


def test_a_draining_node_or_one_of_weight_zero_does_not_count():
    leaving = node(99) | {"draining": True}
    assert weights(a=node(1), b=node(4), c=leaving, d=node(99, weight=0)) == [0.25, 1, 0, 0]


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
        ([node(3, disk=999), node(8, disk=999), node(1)], [1, 1, 0.125]),
        ([node(1, disk=999), node(7)], [1, 1]),
        ([node(1, disk=2), node(6)], [1 / 3, 1]),
    ],
    ids=["equal", "combined", "sheds nothing", "small disk"],
)
def test_a_disk_counts_up_to_the_largest_memory(nodes, expected):
    assert weights(**dict(zip("abc", nodes, strict=False))) == expected


@pytest.mark.parametrize(
    ("segment", "explicit", "expected"),
    [(100, node(1, weight=1), 100), (0.25, node(2, weight=2), 0.25), (4, node(4, weight=1), 1)],
)
def test_weights_that_were_matched_to_the_shim_overload_no_node(segment, explicit, expected):
    explicit = explicit | {"capacity_bytes": explicit["capacity_bytes"] << 30}
    shim = node(int(segment * 2**30), published=segment)
    assert weights(a=shim, b=explicit) == [expected, explicit["weight"]]


GIB = 1 << 30
BUCKETS = 1024
AUTOMATIC = st.builds(
    lambda memory, disk: node(memory * GIB, disk=disk * GIB),
    st.integers(16, 1024),
    st.just(0) | st.integers(16, 16384),
)


@st.composite
def old_nodes(draw):
    """Automatic nodes, and perhaps some with a weight that was raised, lowered or matched."""
    found = draw(st.lists(AUTOMATIC, min_size=1, max_size=8))
    usual, weight = found[0]["capacity_bytes"], draw(st.sampled_from([0.25, 1, 2, 3, 8]))
    explicit = node(int(usual * draw(st.sampled_from([1, weight]))), weight=weight)
    return found + [explicit] * draw(st.integers(0, 3))


def before_and_after(old, new):
    world = cluster_of(BUCKETS, **{f"old{n}": fields for n, fields in enumerate(old)})
    before = plan(specs(world.view), [()] * BUCKETS, 1)
    for n, fields in enumerate(new):
        world.start(f"new{n}", **fields)
    return world.view, before, plan(specs(world.view), before, 1)


@given(old_nodes(), st.lists(AUTOMATIC, min_size=1, max_size=5))
@example([node(64, disk=2048), node(256)], [node(4)] * 4)
@example([node(128), node(128), node(384, weight=3)], [node(4)] * 5)
@example([node(128)] * 8 + [node(384, weight=3)], [node(384)])
@example([node(128)] * 4 + [node(64, disk=160)], [node(2048, disk=4096)])
def test_a_join_does_not_fill_the_fullest_old_node_further(old, new):
    view, before, after = before_and_after(old, new)

    def fullest(table, rounding):
        held = Counter(name for (name,) in table if name.startswith("old"))
        records = {name: view.nodes[name] for name in held}
        capacity = {n: max(r.capacity_bytes, r.sizing.disk_bytes) for n, r in records.items()}
        return max((held[name] + rounding) / capacity[name] for name in held)

    assert fullest(after, -1) <= 1.02 * fullest(before, 1)


@given(old_nodes(), st.integers(1, 50), st.sampled_from([4 << 20, 64 << 20]))
@example([node(128 * GIB, disk=8000 * GIB)] * 2 + [node(512 * GIB)] * 2, 8, 64 << 20)
@example([node(128 * GIB, weight=1), node(512 * GIB, weight=4)], 8, 64 << 20)
def test_tiny_nodes_move_no_bucket_between_large_ones(old, workers, memory):
    _, before, after = before_and_after(old, [node(memory)] * workers)
    assert all(
        was == now or now[0].startswith("new") for was, now in zip(before, after, strict=True)
    )


@pytest.mark.parametrize("copies", [1, 2])
def test_a_join_among_many_small_nodes_takes_few_steps(copies):
    world = cluster_of(4096, copies, **{f"n{n}": node(16 if n < 100 else 1) for n in range(1000)})
    placement = Placement(4096)
    deque(placement.replan(specs(world.view), copies, {}))
    world.start("new", **node(16))
    assert sum(1 for _ in placement.replan(specs(world.view), copies, {})) < 10_000
    assert len(placement.held["new"]) > 20 * copies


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
@pytest.mark.parametrize("memory", [8, 800])
def test_a_node_that_clients_cannot_reach_keeps_about_one_bucket(published, memory):
    world = cluster_of(**{name: node(8, published=published) for name in "ab"})
    world.start("c", **node(memory, published=published))
    world.set("c", **node(memory, weight=hidden_weight(world.view, "c", published)))
    assert 0 < target_copies(specs(world.view), 1024, 1)["c"] < 1.6
