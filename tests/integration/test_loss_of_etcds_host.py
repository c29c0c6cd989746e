"""The host of etcd is lost or away together with its node, and the others keep their blocks."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from clusters import SOON_EXPIRY, SOON_RESET, SOON_SLOW, Cluster
from support import figure
from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.ring import buckets_of
from p2pkv.testing.etcd import empty
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.timed, pytest.mark.slow]

BUCKETS = 16
SETTINGS = SOON_SLOW | SOON_RESET | SOON_EXPIRY | {"bucket_count": BUCKETS, "rebuild_delay_s": 0.5}
SMALL_WITH_DISK = {
    "memory_limit_bytes": 4 << 20,
    "limits": {"message_bytes_max": 1 << 20},
    "disk_limit": 256 << 20,
    "disk_writes_per_day": 0,
}
BLOCKS = {b"block %03d" % i: b"%04d" % i * 8192 for i in range(300)}
OTHERS = {b"other %03d" % i: b"1" for i in range(50)}


def fill(cluster: Cluster, disks: bool = False) -> None:
    cluster.wait_settled()
    cluster.wait_copied()
    with cluster.client() as kv:
        kv.batch_put(list(OTHERS.items()))
        for at in range(0, len(BLOCKS), 50):
            kv.batch_put(list(BLOCKS.items())[at : at + 50], write_once=True)
            wait_for(lambda: not (disks and figure(kv, "disk_writes_waiting")), "all is written")


def held_by(cluster: Cluster, names: list[str], values: dict[bytes, bytes]) -> set[bytes]:
    records = cluster.view().buckets
    pairs = zip(values, buckets_of(list(values), BUCKETS), strict=True)
    return {key for key, b in pairs if any(m.node in names for m in records[b].record.in_sync)}


def found(cluster: Cluster, values: dict[bytes, bytes]) -> set[bytes]:
    with cluster.client(read="primary") as kv:
        return {key for key, value in values.items() if kv.get(key) == value}


def power_off(cluster: Cluster, names: list[str], seconds: float) -> None:
    cluster.etcd.members[0].kill()
    for name in names:
        cluster[name].kill()
    time.sleep(seconds)


def replace_etcd(cluster: Cluster, dead: list[str]) -> None:
    empty(cluster.etcd)
    cluster.wait(lambda: cluster.view().history.mark, "the nodes notice the loss")
    where = ["--cluster", cluster.name, "--etcd-endpoints", *cluster.etcd.endpoints]
    for name in dead:
        assert CliRunner().invoke(app, ["forget", name, "--yes", *where]).exit_code == 0
    cluster.wait(lambda: not has_provisional_records(cluster.view()), "all buckets are served")
    cluster.wait_settled()


@pytest.mark.long
def test_blocks_on_a_backup_survive_the_loss_of_the_etcd_host_and_a_later_crash(
    tmp_path: Path,
) -> None:
    with Cluster(0, replication_factor=2, **SETTINGS) as cluster:
        for name in ("n0", "n1"):
            cluster.add_node(name, wait=False, disk_path=[str(tmp_path / name)], **SMALL_WITH_DISK)
        fill(cluster, disks=True)
        power_off(cluster, ["n0"], 0)
        replace_etcd(cluster, ["n0"])
        assert cluster.view().boots["n0"] > 1000, "above those that it makes with its old etcd"
        assert found(cluster, BLOCKS | OTHERS) == set(BLOCKS)
        cluster["n1"].kill()
        cluster["n1"].start()
        cluster.wait(lambda: cluster["n1"].serves, "it is back")
        assert found(cluster, BLOCKS | OTHERS) == set(BLOCKS)


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "lost", "copies"), [(2, 1, 1), (3, 1, 2), (3, 2, 2), (5, 4, 2)])
def test_survivors_keep_their_blocks_after_a_long_outage(
    nodes: int, lost: int, copies: int
) -> None:
    with Cluster(nodes, replication_factor=copies, on_stop="keep", **SETTINGS) as cluster:
        fill(cluster)
        names = [node.name for node in cluster]
        kept = held_by(cluster, names[lost:], BLOCKS)
        power_off(cluster, names[:lost], 2 * SOON_RESET["reset_after_s"])
        replace_etcd(cluster, names[:lost])
        assert found(cluster, BLOCKS) == kept
        for name in names[lost:]:
            cluster[name].terminate()
            cluster[name].start()
            cluster.wait(lambda name=name: cluster[name].serves, "it is back")
        assert found(cluster, BLOCKS) == kept


@pytest.mark.long
@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("away", [["n0"], ["n0", "n1"]], ids=["one of two", "two of three"])
def test_a_fenced_node_keeps_its_values_when_the_others_return(
    away: list[str], copies: int
) -> None:
    with Cluster(len(away) + 1, replication_factor=copies, **SETTINGS) as cluster:
        fill(cluster)
        kept = held_by(cluster, [f"n{len(away)}"], BLOCKS | OTHERS)
        power_off(cluster, away, 3 * SOON_RESET["reset_after_s"])
        cluster.etcd.members[0].restart()
        for name in away:
            cluster[name].start()
        cluster.wait(lambda: all(node.serves for node in cluster), "they are back")
        cluster.wait_settled()
        assert found(cluster, BLOCKS | OTHERS) == kept
