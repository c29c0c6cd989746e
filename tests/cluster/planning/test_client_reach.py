"""A node that clients do not reach keeps just enough buckets for them to go on trying."""

import pytest

from p2pkv.cluster.metadata.records import Meta, NodeRecord, View
from p2pkv.cluster.planning.client_reach import REPORT_LASTS_NS, hidden_weight, is_hidden
from p2pkv.ring import NodeSpec, plan


def view_of(weights, buckets):
    nodes = {n: NodeRecord(boot=1, control=(), weight=w) for n, w in weights.items()}
    return View(meta=Meta(bucket_count=buckets, hash_scheme="", cluster_id=""), nodes=nodes)


def test_only_an_unused_node_with_a_recent_unreachability_report_is_hidden():
    assert is_hidden(0, REPORT_LASTS_NS - 1, used=False)
    assert not is_hidden(0, REPORT_LASTS_NS, used=False)
    assert not is_hidden(None, 0, used=False)
    assert not is_hidden(0, 0, used=True)


@pytest.mark.parametrize("copies", [1, 2, 3])
@pytest.mark.parametrize(("nodes", "buckets"), [(2, 16), (3, 64), (4, 256), (9, 1024)])
def test_a_hidden_node_stays_primary_of_one_or_two_buckets(nodes, buckets, copies):
    weights = {f"n{i}": 1.0 + i % 2 for i in range(nodes)}
    specs = {node: NodeSpec(weight) for node, weight in weights.items()}
    before = plan(specs, [()] * buckets, copies)
    specs["n0"] = NodeSpec(hidden_weight(view_of(weights, buckets), "n0", 1.0))
    assert sum(held[0] == "n0" for held in plan(specs, before, copies)) in (1, 2)


@pytest.mark.parametrize(
    ("own", "other", "buckets"), [(1, 0, 64), (0, 1, 64), (1, 1, 1), (1, 9, 2)]
)
def test_hiding_never_raises_a_weight_or_lowers_that_of_the_only_weighted_node(own, other, buckets):
    assert hidden_weight(view_of({"a": own, "b": other}, buckets), "a", own) == own
