"""Which buckets a scan or a range deletion may skip, as nodes with copies decide it together."""

from contextlib import ExitStack

import pytest
from nodeside import A, B, C
from replicating import BUCKETS, Cluster, Writing, keys_in, plant

from p2pkv.calls.operations.pruning import skippable
from p2pkv.protocol import wire
from p2pkv.protocol.tenants import prefix_of
from p2pkv.protocol.wire import PRUNING_NS, Kind
from p2pkv.store.objects import Tombstones

ALL = {0, 1, 2}
KEY = keys_in(0, 1, "job/")[0]


@pytest.fixture
def cluster():
    """Buckets 0 and 1 are A's with a copy on B, and bucket 2 is A's alone."""
    with ExitStack() as stack, Cluster(stack) as cluster:
        cluster.start(A, B, buckets=[0, 1])
        cluster.start(A, buckets=[2])
        wait_out_copies(cluster)
        yield cluster


def wait_out_copies(cluster):
    until = cluster.now + 2 * PRUNING_NS
    cluster.run_until(lambda: cluster.now > until)


def skipped(cluster, kind=Kind.PRUNE_DELETE, prefix=b"job/", among=(A, B, C), in_time=True):
    found = {}
    for member in among:
        node = cluster[member]
        node.store.set_serving_deadlines(node.replicas.served_until(1 << 62, BUCKETS))
        found[member] = Writing(node.ask(kind, wire.BODIES[kind](prefix))).answer
    buckets = skippable(found, trusts_copies=in_time)
    return {bucket for bucket in range(BUCKETS) if buckets >> bucket & 1}


@pytest.mark.parametrize("kind", [Kind.PRUNE_SCAN, Kind.PRUNE_DELETE])
def test_only_served_buckets_without_a_matching_key_are_skipped(cluster, kind):
    cluster[A].put(KEY, *keys_in(1, 3, "other/"), *keys_in(2, 3, "job"))
    cluster.settle()
    cluster.tick()
    assert skipped(cluster, kind) == {1, 2}
    assert skipped(cluster, kind, b"job") == {1}
    assert skipped(cluster, kind, KEY + b"x") == ALL
    assert skipped(cluster, kind, b"") == set()
    cluster[A].delete(KEY)
    cluster.settle()
    cluster.tick()
    assert skipped(cluster, kind) == ALL


def test_a_component_is_found_after_its_counters_have_overflowed(cluster):
    keys = keys_in(2, 300, "job/")
    for key in keys:
        cluster[A].put(key)
    assert 2 not in skipped(cluster)
    for key in keys[44:]:
        cluster[A].delete(key)
    assert 2 not in skipped(cluster)


def test_a_bucket_whose_read_lease_has_expired_is_not_skipped(cluster):
    cluster.now += PRUNING_NS
    assert skipped(cluster, Kind.PRUNE_SCAN) == {2}


def test_a_value_that_only_a_backup_has_is_deleted(cluster):
    plant(cluster[B].store, 0, KEY, b"v")
    assert skipped(cluster) == {1, 2}
    assert skipped(cluster, Kind.PRUNE_SCAN) == ALL


def test_a_deletion_needs_a_timely_response_from_each_backup(cluster):
    assert skipped(cluster, among=[A, C]) == {2}
    assert skipped(cluster, in_time=False) == {2}
    assert skipped(cluster, Kind.PRUNE_SCAN, among=[A], in_time=False) == ALL


def test_a_deletion_follows_a_put_that_is_not_committed_yet(cluster):
    assert cluster[A].put(KEY).pending
    assert skipped(cluster) == {1, 2}


def test_a_deletion_visits_a_bucket_that_was_just_repaired_or_copied(cluster, monkeypatch):
    cluster.write(2, assigned=(A.node, C.node))
    with monkeypatch.context() as slow:
        slow.setattr(cluster, "copy", lambda: None)
        cluster.run_until(lambda: cluster[A].replicas.by_bucket[2].copying)
    assert cluster[A].journal.repair(0, KEY, None)
    assert skipped(cluster) == {1}
    cluster.settle()
    cluster.tick()
    assert skipped(cluster) == {1}
    wait_out_copies(cluster)
    assert skipped(cluster) == ALL


def test_a_deletion_recalls_hot_copies_of_keys_that_the_primary_has_lost(cluster):
    assert cluster[A].replicas.hot_leases.grant(0, KEY, 1 << 62, cluster.now)
    assert skipped(cluster) == {1, 2}


def test_a_deletion_reaches_the_tombstones_that_a_returning_node_relies_on(cluster):
    store, tenant = cluster[A].store, prefix_of(1, b"12345")
    store.set_tombstones(2, Tombstones(since=1, bits=b""))

    def is_empty(prefix):
        return bool(store.prune(0, prefix, 0, for_deletion=True)[1] & 1 << 2)

    for prefix in tenant, b"job/":
        assert not is_empty(prefix)
        store.delete_range(2, prefix, cluster.now)
        assert is_empty(prefix)
