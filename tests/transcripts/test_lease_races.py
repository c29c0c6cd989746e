"""Hot-copy leases and serving deadlines end before anything can make their reads stale."""

from array import array
from contextlib import ExitStack

import pytest
from nodeside import MS, A, B, C
from replicating import Cluster, keys_in
from storeside import mapped

from p2pkv._native.index import Reader
from p2pkv.cluster.membership.hot_leases import HOT_LEASE_NS
from p2pkv.cluster.membership.read_leases import RATE_ERROR
from p2pkv.protocol.wire import Status
from p2pkv.server.replicas.hot_leasing import Holder, HotLeaseGranter

[KEY] = keys_in(0, 1)
NEVER = 1 << 62


@pytest.fixture
def cluster():
    with ExitStack() as stack:
        cluster = Cluster(stack, bucket_count=4)
        cluster.start(A, B).put(KEY, write_once=True)
        cluster.settle()
        yield cluster


@pytest.fixture
def granter(cluster):
    granter = HotLeaseGranter(cluster[A].replicas)
    granter.mark([KEY], cluster.now)
    return granter


@pytest.mark.parametrize("assigned", [(B, A), (A, B, C)], ids=["handover", "new backup"])
def test_a_change_of_members_waits_for_hot_copy_leases(cluster, granter, assigned):
    cluster.write(0, assigned=tuple(member.node for member in assigned))
    before = cluster.records[0]
    for _ in range(8):
        granter.hot_leases.grant(0, KEY, NEVER, cluster.now)
        cluster.tick()
    assert cluster.records[0] == before
    cluster.settle()


def test_a_hot_copy_lease_ends_within_the_read_lease_despite_clock_drift(cluster, granter):
    [lease] = granter.grant([KEY], NEVER, cluster[A].replicas.serve_until(0) - MS)
    assert 0 < lease.lease_ns / (1 - RATE_ERROR) <= MS / (1 + RATE_ERROR)


def test_a_shorter_hot_copy_lease_does_not_end_an_earlier_one(cluster, granter):
    for session_end in NEVER, cluster.now + MS:
        granter.grant([KEY], session_end, cluster.now)
    cluster.now += 2 * MS
    assert cluster[A].delete(KEY).statuses == [Status.STALLED]


def test_a_key_is_marked_for_the_native_threads_throughout_its_hot_copy_lease(cluster, granter):
    assert granter.grant([KEY], NEVER, cluster.now)
    granter.mark([], cluster.now)
    assert granter.marked == {KEY}
    cluster.tick(HOT_LEASE_NS)
    granter.mark([], cluster.now)
    assert not granter.grant([KEY], NEVER, cluster.now)


def test_a_hot_copy_is_readable_only_under_a_lease_requested_after_its_fetch(cluster, granter):
    store, now = cluster[C].store, cluster.now
    holder, leases = Holder(store), granter.grant([KEY], NEVER, now)
    during_fetch = holder.ask(now)
    holder.keep(holder.allocate(leases, now), now)
    holder.take(during_fetch, leases)
    assert not store.find(store.hot_bucket, KEY, now)
    holder.take(holder.ask(now), leases)
    assert store.find(store.hot_bucket, KEY, now)


def serve_local_readers(store):
    """Sets an unlimited serving deadline. The result tells whether it is still in force."""
    store.publish()
    store.set_serving_deadlines(array("Q", [NEVER]))
    reader = Reader([mapped(store.arena.path, store.arena.size, *store.arena.index_place)])
    assert reader.exists([KEY]) == b"\1"
    return lambda: reader.exists([KEY]) == b"\1"


def test_the_serving_deadline_is_cleared_when_reads_need_another_lease(cluster):
    is_served = serve_local_readers(cluster[A].store)
    cluster.write(0, assigned=(A.node, B.node, C.node))
    cluster.settle()
    assert not is_served()


def test_the_serving_deadline_is_cleared_as_soon_as_the_log_stops_serving(cluster):
    is_served = serve_local_readers(cluster[A].store)
    cluster[A].replicas.get(0).close(cluster.now)
    assert not is_served()
