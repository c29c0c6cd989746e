"""Replicas whose primary or backup stops in order to come back."""

from __future__ import annotations

import pytest
from replicated import BUCKET, Cluster, member

from p2pkv.protocol.wire import Status


def announce(cluster: Cluster, *names: str) -> None:
    for node in cluster:
        node.replicas.follow_restarts({name: member(name) for name in names})
    cluster.tick()


def decide(cluster: Cluster, name: str) -> None:
    cluster.decide(cluster[name])
    for node in cluster:
        node.learns_record()
    cluster.tick()
    cluster.validate()


@pytest.mark.parametrize("min_in_sync", [1, 2])
def test_a_restarting_backup_is_removed_immediately_and_gets_no_snapshot(min_in_sync):
    cluster = Cluster("ab", min_in_sync)
    primary = cluster.start("a", "b")
    announce(cluster, "b")
    assert cluster["b"].replicas.are_needed
    decide(cluster, "a")
    assert not cluster["b"].replicas.are_needed
    for _ in range(10):
        cluster.tick("a")
    assert primary.serves
    assert not primary.replicas.copies


def test_a_primary_hands_over_to_a_backup_that_stays():
    cluster = Cluster()
    cluster.start("a", "b", "c")
    announce(cluster, "a", "b")
    decide(cluster, "a")
    assert cluster["a"].replicas.are_needed
    decide(cluster, "a")
    record = cluster.etcd.record
    assert (record.in_sync, record.assigned) == ((member("c"),), ("a", "b", "c"))
    assert cluster["c"].serves
    assert not cluster["a"].replicas.are_needed


def test_a_primary_serves_until_it_closes_if_all_replicas_restart():
    cluster = Cluster("ab")
    primary = cluster.start("a", "b")
    announce(cluster, "a", "b")
    decide(cluster, "a")
    assert primary.serves
    assert not any(node.replicas.are_needed for node in cluster)
    primary.replicas.close(cluster.now)
    assert primary.replicas.status(BUCKET, cluster.now) == Status.MOVING
    assert not primary.replica.log.writable


def test_a_primary_lets_a_backup_catch_up_and_hands_over_to_it():
    cluster = Cluster("ab")
    primary = cluster.start("a", assigned="ab")
    primary.replicas.follow_restarts({"a": primary.me})
    assert primary.replicas.await_learners
    cluster.make_copy(primary, cluster["b"])
    assert cluster["b"].serves
    assert not primary.replicas.await_learners
    assert not primary.replicas.are_needed


def test_a_primary_does_not_move_a_sole_copy():
    cluster = Cluster("ab")
    primary = cluster.start("a")
    announce(cluster, "a")
    cluster.set_record(assigned=("b",))
    primary.learns_record()
    cluster.tick()
    assert not primary.replicas.copies
    assert not primary.replicas.await_learners
