"""etcd loses its data while the node with the newest record is away, message by message."""

from __future__ import annotations

import msgspec
import pytest
from replicated import BEACON_NS, BUCKET, SLOW_NS, Cluster

from p2pkv.cluster.metadata.histories import following, replaces, written_back
from p2pkv.cluster.metadata.provisional import RESET_AFTER_NS
from p2pkv.cluster.metadata.records import BucketRecord, NodeRecord, Versioned, View
from p2pkv.protocol.replica_messages import WRITE_ONCE, Op, OpKind
from p2pkv.types import BootId, NodeId, Revision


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

    def forget(self, names: str) -> None:
        for name in names:
            self.view.boots[NodeId(name)] = self.view.forgotten[NodeId(name)] = BootId(2)
        self.register("".join(self.view.nodes))

    def lose(self, among: str, may_be_lost: str = "") -> None:
        """Another history begins. Only the nodes ``among`` reach etcd."""
        self.view.buckets, self.view.forgotten = {BUCKET: self.cluster.etcd}, {}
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
def test_a_stale_restored_record_waits_for_the_member_with_the_newer_one(
    away: str, behind: str
) -> None:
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
def test_a_bucket_is_reset_if_a_member_stays_unavailable(away: str, behind: str) -> None:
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
def test_a_node_that_may_have_missed_a_reset_serves_no_stale_value(losses: int) -> None:
    cluster, etcd = start("a")
    for loss in range(losses):
        etcd.lose("abc", may_be_lost="" if loss else "a")
        etcd.write_back("a")
        assert not etcd.run("a", SLOW_NS)
    assert etcd.run("a", RESET_AFTER_NS)
    assert not keys_of(cluster, "a")
    assert etcd.record.generation > 1000, "above any that the lost records may have had"


@pytest.mark.parametrize("first_seen_by", ["ac", "abc"], ids=["missed", "not written back"])
def test_a_second_etcd_data_loss_resets_a_bucket_rather_than_serving_a_stale_record(
    first_seen_by: str,
) -> None:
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


# -- what a reset keeps


def start_with_block(*names: str, nodes: str = "abc") -> tuple[Cluster, Etcd]:
    """Beside ``old``, the bucket has the write-once value ``block``."""
    cluster, etcd = start(*names, nodes=nodes)
    cluster[names[0]].write("block", WRITE_ONCE)
    cluster.replicate(cluster[names[0]])
    cluster.tick()
    return cluster, etcd


def delete_block(cluster: Cluster, name: str) -> None:
    answers: list[object] = []
    row = BUCKET, b"block", 0, 0
    cluster[name].replicas.logs.submit(Op(OpKind.DELETE, b""), [row], answers.append, cluster.now)
    cluster.replicate(cluster[name])
    cluster[name].replicas.settle(cluster.now)
    assert answers


@pytest.mark.parametrize("fenced", [False, True])
@pytest.mark.parametrize("survivor", "ab", ids=["primary", "backup"])
@pytest.mark.parametrize("nodes", ["ab", "abcde"])
def test_a_sole_survivor_keeps_its_write_once_values(
    nodes: str, survivor: str, fenced: bool
) -> None:
    cluster, etcd = start_with_block("a", "b", nodes=nodes)
    etcd.lose(survivor, may_be_lost=survivor * fenced)
    etcd.write_back(survivor)
    etcd.forget(nodes.replace(survivor, ""))
    assert not etcd.run(survivor, RESET_AFTER_NS - SLOW_NS), "the others may only be cut off"
    assert etcd.run(survivor, 2 * SLOW_NS)
    assert keys_of(cluster, survivor) == {b"block"}


@pytest.mark.parametrize("forgotten", "ac")
@pytest.mark.parametrize("restarts", [False, True])
def test_nothing_is_kept_unless_all_lost_processes_are_forgotten(
    forgotten: str, restarts: bool
) -> None:
    cluster, etcd = start_with_block("a", "b")
    etcd.lose("b")
    etcd.write_back("b")
    etcd.forget(forgotten)
    if restarts:
        other = NodeId("ac".replace(forgotten, ""))
        etcd.view.nodes[other], etcd.view.boots[other] = NodeRecord(boot=2, control=()), BootId(2)
        cluster["b"].replicas.follow_history(etcd.view, cluster.now, False)
    assert etcd.run("b", RESET_AFTER_NS + SLOW_NS)
    assert not keys_of(cluster, "b")


@pytest.mark.parametrize(("forgotten", "kept"), [("a", set()), ("ac", {b"block"})])
def test_a_node_that_registers_and_leaves_again_has_to_be_forgotten_too(
    forgotten: str, kept: set[bytes]
) -> None:
    """A session outlasts its node's last request, so the node may have written nothing back."""
    cluster, etcd = start_with_block("a", "b")
    etcd.lose("bc")
    etcd.write_back("b")
    etcd.forget("a")
    assert not etcd.run("bc", RESET_AFTER_NS - SLOW_NS)
    etcd.register("b")
    etcd.forget(forgotten)
    assert etcd.run("b", 2 * SLOW_NS)
    assert keys_of(cluster, "b") == kept


def test_a_delete_that_the_survivor_has_only_prepared_holds() -> None:
    cluster, etcd = start_with_block("a", "b")
    cluster["a"].write("last", WRITE_ONCE)
    delete_block(cluster, "a")
    assert b"block" in keys_of(cluster, "b")
    etcd.lose("bc")
    etcd.write_back("b")
    etcd.forget("a")
    assert etcd.run("bc", RESET_AFTER_NS + SLOW_NS)
    assert keys_of(cluster, "b") == {b"last"}


def test_a_fenced_node_keeps_its_write_once_values_once_all_nodes_could_restore_records() -> None:
    cluster, etcd = start_with_block("a")
    etcd.lose("ab", may_be_lost="a")
    etcd.write_back("a")
    etcd.run("ab", RESET_AFTER_NS - SLOW_NS)
    etcd.register("abc")
    assert not etcd.run("abc", 2 * SLOW_NS)
    assert etcd.run("abc", RESET_AFTER_NS // 2)
    assert keys_of(cluster, "a") == {b"block"}


@pytest.mark.parametrize("forgotten_after", [0, 1])
def test_write_once_values_outlast_two_losses_in_a_row(forgotten_after: int) -> None:
    cluster, etcd = start_with_block("a", "b")
    for loss in range(2):
        etcd.lose("bc")
        etcd.write_back("b")
        etcd.forget("a" * (loss == forgotten_after))
        etcd.run("bc", SLOW_NS)
    assert etcd.run("bc", RESET_AFTER_NS)
    assert keys_of(cluster, "b") == {b"block"}


def test_a_second_loss_brings_back_no_value_that_a_living_node_has_deleted() -> None:
    cluster, etcd = start_with_block("a", "b")
    assert etcd.run("b", 2 * SLOW_NS)
    delete_block(cluster, "b")
    for among in ("ac", "abc"):
        etcd.lose(among)
        etcd.write_back("a")
        etcd.run("a", BEACON_NS)
    assert etcd.run("a", RESET_AFTER_NS + 2 * SLOW_NS)
    assert not keys_of(cluster, "a")
