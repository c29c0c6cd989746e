"""etcd loses its data while the node with the newest record is away, message by message."""

from __future__ import annotations

import msgspec
import pytest
from replicated import BEACON_NS, BUCKET, SLOW_NS, Cluster

from p2pkv.placement.histories import following, replaces, written_back
from p2pkv.placement.provisional import RESET_AFTER_NS
from p2pkv.placement.records import BucketRecord, NodeRecord, Versioned, View
from p2pkv.types import NodeId, Revision


class Etcd:
    """The cluster's etcd across losses of its data."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.view = View(revision=Revision(1000))
        self.register("".join(cluster.nodes))

    @property
    def record(self) -> BucketRecord:
        assert self.cluster.etcd is not None
        return self.cluster.etcd.record

    def register(self, names: str, may_be_lost: str = "") -> None:
        """Only these nodes are registered, and they read the view."""
        self.view.nodes = {NodeId(n): NodeRecord(boot=1, control=()) for n in names}
        for name in names:
            replicas = self.cluster[name].replicas
            replicas.follow_history(self.view, self.cluster.now, name in may_be_lost)

    def lose(self, among: str, may_be_lost: str = "") -> None:
        """Another history begins. Only the nodes ``among`` reach etcd."""
        self.view.buckets = {BUCKET: self.cluster.etcd}
        history = following(self.view, f"after {self.view.revision}")
        self.view.history = msgspec.structs.replace(history, since=history.base + 1)
        self.view.revision = Revision(history.base + 1000)
        self.cluster.etcd, self.cluster.revision = None, history.base + 1
        self.register(among, may_be_lost)

    def write_back(self, name: str) -> None:
        """The node writes its memory back, unless what stands in etcd is as new."""
        cluster, replica = self.cluster, self.cluster[name].replica
        memory = Versioned(replica.record, replica.revision)
        if cluster.etcd is None or not replaces(cluster.etcd, memory, self.view.history):
            cluster.revision += 1
            cluster.etcd = Versioned(written_back(memory), Revision(cluster.revision))

    def run(self, among: str, duration_ns: int) -> bool:
        """These nodes reach etcd and each other. Returns True if one of them ever serves."""
        cluster, served = self.cluster, False
        for _ in range(duration_ns // BEACON_NS):
            for name in among:
                if cluster[name].replicas.proposals:
                    cluster.decide(cluster[name])
                cluster[name].learns_record()
            cluster.tick(among)
            served |= any(cluster[name].serves for name in among)
        cluster.validate()
        return served


def start(*names: str, nodes: str = "abc", min_in_sync: int = 1) -> tuple[Cluster, Etcd]:
    """The first of the names is primary, and has committed the key ``old``."""
    cluster = Cluster(nodes, min_in_sync)
    primary = cluster.start(*names)
    primary.write("old")
    cluster.replicate(primary)
    cluster.tick()
    return cluster, Etcd(cluster)


def keys_of(cluster: Cluster, name: str) -> set[bytes]:
    return set(cluster[name].objects.content(BUCKET))


def go_on_alone(cluster: Cluster, etcd: Etcd, name: str) -> None:
    """The node does without the other copy, and commits the key ``new``. Nobody hears of it."""
    assert etcd.run(name, 2 * SLOW_NS)
    cluster[name].write("new")
    assert keys_of(cluster, name) == {b"old", b"new"}
    cluster.etcd = Versioned(etcd.record, cluster[name].replica.revision)


def test_a_record_that_all_its_members_accept_is_ratified_with_its_values() -> None:
    cluster, etcd = start("a", "b")
    etcd.lose("abc")
    etcd.write_back("b")
    assert etcd.run("abc", SLOW_NS // 2)
    assert etcd.record.epoch > etcd.view.history.base
    assert etcd.record.generation == 1
    assert keys_of(cluster, "a") == keys_of(cluster, "b") == {b"old"}


@pytest.mark.parametrize(("away", "behind"), ["ab", "ba"], ids=["primary", "backup"])
def test_an_older_memory_waits_for_the_member_that_knows_better(away: str, behind: str) -> None:
    cluster, etcd = start("a", "b")
    go_on_alone(cluster, etcd, away)
    etcd.lose(behind + "c")
    etcd.write_back(behind)
    assert not etcd.run(behind + "c", RESET_AFTER_NS - SLOW_NS)
    etcd.register("abc")
    etcd.write_back(away)
    etcd.run("abc", SLOW_NS // 2)
    assert cluster[away].serves
    assert keys_of(cluster, away) == {b"old", b"new"}


@pytest.mark.parametrize(("away", "behind"), ["ab", "ba"], ids=["primary", "backup"])
def test_a_bucket_starts_again_empty_if_a_member_stays_away(away: str, behind: str) -> None:
    cluster, etcd = start("a", "b")
    go_on_alone(cluster, etcd, away)
    etcd.lose(behind + "c")
    etcd.write_back(behind)
    etcd.run(behind + "c", RESET_AFTER_NS + SLOW_NS)
    assert cluster[behind].serves
    assert not keys_of(cluster, behind)
    etcd.register("abc")
    etcd.write_back(away)
    etcd.run("abc", SLOW_NS // 2)
    assert etcd.record.primary == cluster[behind].me
    assert not cluster[away].serves
    assert not keys_of(cluster, away)


def test_an_eligible_member_has_to_accept_the_record_too() -> None:
    cluster, etcd = start("a", "b", min_in_sync=2)
    etcd.run("a", 2 * SLOW_NS)
    assert etcd.record.eligible == (cluster["b"].me,)
    etcd.lose("ac")
    etcd.write_back("a")
    etcd.run("ac", 2 * SLOW_NS)
    assert cluster["a"].replica.provisional
    etcd.register("abc")
    assert etcd.run("abc", SLOW_NS)
    assert keys_of(cluster, "a") == {b"old"}


@pytest.mark.parametrize("losses", [1, 2])
def test_a_node_that_may_have_slept_through_a_reset_serves_no_old_value(losses: int) -> None:
    cluster, etcd = start("a")
    for loss in range(losses):
        etcd.lose("abc", may_be_lost="" if loss else "a")
        etcd.write_back("a")
        assert not etcd.run("a", SLOW_NS)
    assert etcd.run("a", RESET_AFTER_NS)
    assert not keys_of(cluster, "a")
    assert etcd.record.generation > 1000, "above any that the lost records may have had"


@pytest.mark.parametrize("first_seen_by", ["ac", "abc"], ids=["missed", "not written back"])
def test_a_second_loss_does_not_make_an_older_memory_the_newest(first_seen_by: str) -> None:
    """Node a writes its memory back in between, which gives it the higher revision."""
    cluster, etcd = start("a", "b")
    go_on_alone(cluster, etcd, "b")
    etcd.lose(first_seen_by)
    etcd.write_back("a")
    etcd.run("a", BEACON_NS)
    etcd.lose("abc")
    etcd.write_back("a")
    etcd.write_back("b")
    assert etcd.record.primary == cluster["a"].me
    assert etcd.run("abc", RESET_AFTER_NS + 2 * SLOW_NS)
    assert keys_of(cluster, "a") == keys_of(cluster, "b") == set()


def test_a_minority_resets_nothing() -> None:
    """The others may vouch for each other without etcd, and go on serving."""
    _, etcd = start("a", "b", "c")
    etcd.lose("a")
    etcd.write_back("a")
    assert not etcd.run("a", 2 * RESET_AFTER_NS)
    etcd.register("ab")
    assert not etcd.run("ab", RESET_AFTER_NS - SLOW_NS)
    assert etcd.run("ab", 2 * SLOW_NS)


def test_a_history_that_an_older_version_declared_has_no_provisional_records() -> None:
    """Its primaries have ratified nothing, and their buckets still fail over."""
    cluster, etcd = start("a", "b")
    etcd.lose("")
    etcd.view.history = msgspec.structs.replace(etcd.view.history, provisional=False)
    etcd.register("bc")
    etcd.write_back("b")
    assert etcd.run("bc", 2 * SLOW_NS)
    assert keys_of(cluster, "b") == {b"old"}
