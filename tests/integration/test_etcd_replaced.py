"""etcd's data are replaced by older ones, or by none, while the cluster is used."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Self

import pytest
from clusters import SOON_EXPIRY, SOON_FENCE, SOON_RESET, SOON_SLOW, Cluster
from seeds import new_seed
from support import PAUSE_S, Traffic, figure
from typer.testing import CliRunner

from p2pkv import Client, P2PKVError
from p2pkv.cli import app
from p2pkv.cluster.metadata.records import holders
from p2pkv.ring import buckets_of
from p2pkv.testing.etcd import empty, restore
from p2pkv.testing.waiting import wait_for
from p2pkv.types import BootId, NodeId

pytestmark = pytest.mark.timed

SOON = SOON_SLOW | SOON_FENCE | SOON_EXPIRY
"""A backup of etcd brings back the sessions of dead nodes, and only their time ends those."""
KEYS = [f"key {i}" for i in range(200)]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Three nodes on an etcd of their own."""
    with Cluster(3, **SOON) as cluster:
        yield cluster


class Writer(threading.Thread):
    """Writes a rising number to each key in turn, and keeps the first failure."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._ended = threading.Event()
        self.failure: Exception | None = None
        self.written: dict[str, bytes] = {}

    def run(self) -> None:
        with self._cluster.client() as kv:
            for number in itertools.count():
                key = KEYS[number % len(KEYS)]
                if self._ended.is_set():
                    return
                try:
                    kv.put(key, b"%d" % number)
                    self.written[key] = b"%d" % number
                    assert kv.get(key) == b"%d" % number
                    time.sleep(PAUSE_S / 4)
                except (P2PKVError, AssertionError) as e:
                    self.failure = e
                    return

    def __enter__(self) -> Self:
        self.start()
        self.go_on()
        return self

    def go_on(self) -> None:
        """Until all keys were written once more."""
        before = dict(self.written)
        wait_for(lambda: self.failure or self._has_passed(before), "all keys are written")
        assert self.failure is None

    def _has_passed(self, before: dict[str, bytes]) -> bool:
        return all(self.written.get(key) != before.get(key) for key in KEYS)

    def __exit__(self, *reason: object) -> None:
        self._ended.set()
        self.join()


def store(kv: Client, value: bytes) -> None:
    """Put it under all keys, as soon as all have two copies."""
    items = [(key, value) for key in KEYS]
    wait_for(lambda: min(kv.batch_put(items)) == 2, "there are two copies of all keys")


def back_up(cluster: Cluster, directory: Path) -> Path:
    backup = directory / "backup"
    cluster.etcd.ctl("snapshot", "save", str(backup))
    return backup


def delete_all(cluster: Cluster) -> None:
    cluster.etcd.ctl("del", "", "--prefix")


def holds_copies(cluster: Cluster, name: str) -> bool:
    return any(member.node == name for member in holders(cluster.view()))


def in_order(cluster: Cluster) -> None:
    """All nodes are registered, and all records are written back and ratified."""

    def written_back() -> bool:
        view = cluster.view()
        records = [v for v in view.buckets.values() if v.record.epoch > view.history.base]
        return bool(view.history.mark) and len(records) == 64 and view.meta is not None

    wait_for(written_back, "the nodes have written back what etcd lost")
    cluster.wait_settled()


@pytest.mark.long_unless("emptied")
@pytest.mark.parametrize("lose", [empty, delete_all], ids=["emptied", "deleted"])
def test_nodes_restore_the_metadata_of_an_emptied_etcd_under_traffic(
    cluster: Cluster, lose: Callable[[Cluster], None]
) -> None:
    with cluster.client() as kv, Traffic(cluster, new_seed()) as traffic:
        kv.batch_put([(key, key.encode()) for key in KEYS])
        meta = cluster.view().meta
        lose(cluster if lose is delete_all else cluster.etcd)
        in_order(cluster)
        traffic.go_on()
        assert cluster.view().meta == meta
        assert kv.batch_get(KEYS) == [key.encode() for key in KEYS]
        with cluster.client() as new:
            assert new.batch_get(KEYS) == [key.encode() for key in KEYS]
        assert figure(kv, "buckets_taken_away_total") == 0
        cluster.add_node()
        traffic.go_on()


@pytest.mark.long
def test_restoring_etcd_twice_to_before_a_rebalance_loses_no_value(
    cluster: Cluster, tmp_path: Path
) -> None:
    backup = back_up(cluster, tmp_path)
    with cluster.client() as kv, Traffic(cluster, new_seed()) as traffic:
        kv.batch_put([(key, key.encode()) for key in KEYS])
        cluster.add_node()
        cluster.wait_settled()
        for _ in range(2):
            restore(cluster.etcd, backup)
            in_order(cluster)
            traffic.go_on()
            assert cluster.owned("n3") > 0
            assert kv.batch_get(KEYS) == [key.encode() for key in KEYS]
        cluster["n3"].terminate()
        assert cluster["n3"].drained
        assert kv.batch_get(KEYS) == [key.encode() for key in KEYS]


@pytest.mark.parametrize("replaced", [pytest.param("emptied", marks=pytest.mark.long), "restored"])
@pytest.mark.slow
def test_replicated_writes_survive_an_etcd_replacement(replaced: str, tmp_path: Path) -> None:
    with Cluster(3, replication_factor=2, **SOON) as cluster, cluster.client() as kv:
        backup = back_up(cluster, tmp_path)
        cluster["n0"].kill()
        cluster.wait(lambda: not holds_copies(cluster, "n0"), "others go on without it")
        with Writer(cluster) as writer:
            if replaced == "emptied":
                empty(cluster.etcd)
            else:
                restore(cluster.etcd, backup)
            writer.go_on()
            in_order(cluster)
            writer.go_on()
        assert kv.batch_get(KEYS) == [writer.written[key] for key in KEYS]


@pytest.mark.long
def test_a_changed_number_of_copies_outlasts_a_restore(cluster: Cluster, tmp_path: Path) -> None:
    backup = back_up(cluster, tmp_path)
    where = ["--cluster", cluster.name, "--etcd-endpoints", *cluster.etcd.endpoints]
    assert CliRunner().invoke(app, ["replicas", "2", "--limit=60", *where]).exit_code == 0
    restore(cluster.etcd, backup)
    in_order(cluster)
    view = cluster.view()
    assert (view.meta.replication_factor, view.replication_factor) == (1, 2)
    with cluster.client() as kv:
        store(kv, b"1")


def test_a_single_node_restores_the_metadata_of_an_emptied_etcd() -> None:
    with Cluster(1, **SOON) as cluster, cluster.client() as kv:
        kv.batch_put([(key, b"1") for key in KEYS])
        empty(cluster.etcd)
        in_order(cluster)
        with cluster.client() as new:
            assert new.batch_get(KEYS) == [b"1"] * len(KEYS)


@pytest.mark.long
def test_a_primary_paused_during_an_etcd_restore_serves_nothing_stale(
    tmp_path: Path,
) -> None:
    """It wakes in an etcd that names it as the primary still, as of before it slept."""
    with Cluster(3, replication_factor=2, **SOON) as cluster, cluster.client() as kv:
        store(kv, b"before")
        backup = back_up(cluster, tmp_path)
        cluster["n0"].pause()
        cluster.wait(lambda: not holds_copies(cluster, "n0"), "others go on without it")
        with cluster.client() as other:
            other.batch_put([(key, b"after") for key in KEYS])
        restore(cluster.etcd, backup)
        cluster["n0"].resume()
        in_order(cluster)
        assert kv.batch_get(KEYS) == [b"after"] * len(KEYS)


@pytest.mark.long
@pytest.mark.slow
def test_buckets_of_a_node_that_dies_while_etcd_loses_its_data_are_reset() -> None:
    """It may have taken writes alone, under records that nobody else has heard of."""
    with Cluster(3, replication_factor=2, **SOON | SOON_RESET) as cluster, cluster.client() as kv:
        store(kv, b"before")
        cluster.wait_settled()
        records = cluster.view().buckets
        held = {b for b, v in records.items() if any(m.node == "n0" for m in v.record.in_sync)}
        cluster.etcd.members[0].kill()
        cluster["n0"].kill()
        empty(cluster.etcd)
        in_order(cluster)
        buckets = buckets_of([key.encode() for key in KEYS], 64)
        assert kv.batch_get(KEYS) == [None if b in held else b"before" for b in buckets]
        store(kv, b"after")


@pytest.mark.slow
def test_a_node_paused_past_the_reset_timeout_drops_its_values_if_etcd_was_emptied() -> None:
    with Cluster(1, **SOON | SOON_RESET) as cluster, cluster.client() as kv:
        kv.batch_put([(key, b"before") for key in KEYS])
        cluster["n0"].pause()
        time.sleep(SOON_RESET["reset_after_s"])
        empty(cluster.etcd)
        cluster["n0"].resume()
        in_order(cluster)
        assert kv.batch_get(KEYS) == [None] * len(KEYS)


def start_again(cluster: Cluster) -> dict[NodeId, BootId]:
    """Kill a node, and start it; the boots then."""
    n0, before = NodeId("n0"), cluster.view().boots
    cluster["n0"].kill()
    cluster["n0"].start()
    cluster.wait(lambda: cluster.view().boots[n0] > before[n0], "it has started again")
    return cluster.view().boots


@pytest.mark.long
def test_boot_numbers_are_not_reused_after_an_etcd_restore(tmp_path: Path) -> None:
    with Cluster(3, replication_factor=2, **SOON | SOON_RESET) as cluster, cluster.client() as kv:
        store(kv, b"1")
        backup = back_up(cluster, tmp_path)
        for _ in range(2):
            before = start_again(cluster)
            store(kv, b"1")
        cluster["n0"].kill()
        restoring = threading.Thread(target=restore, args=(cluster.etcd, backup))
        restoring.start()
        cluster["n0"].start()
        restoring.join()
        in_order(cluster)
        cluster.wait(lambda: "n0" in cluster.view().nodes, "it has registered")
        after = cluster.view().boots
        assert after["n0"] > before["n0"]
        assert {n: after[n] for n in ("n1", "n2")} == {n: before[n] for n in ("n1", "n2")}
        assert set(kv.batch_get(KEYS)) <= {b"1", None}, "the buckets of n0 may start again empty"
        store(kv, b"2")


def test_the_running_cluster_replaces_a_new_cluster_created_in_an_emptied_etcd() -> None:
    with (
        Cluster(2, replication_factor=2, **SOON) as cluster,
        cluster.client() as kv,
    ):
        store(kv, b"1")
        meta = cluster.view().meta
        for name in ("n0", "n1"):
            cluster[name].pause()
        empty(cluster.etcd)
        cluster.add_node(wait=False)
        cluster.wait(lambda: cluster.owned("n2") == 64, "the new node founds a cluster")
        for name in ("n0", "n1"):
            cluster[name].resume()
        cluster.wait(lambda: cluster.view().meta == meta, "the old one is back")
        in_order(cluster)
        assert cluster.owned("n2") > 0
        assert kv.batch_get(KEYS) == [b"1"] * len(KEYS)
