"""Nodes with more on their disks than fits into their memory: read, killed, moved."""

import asyncio
import json
import os
import resource
import select
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from clusters import Cluster
from seeds import new_random
from support import client_of, figure
from typer.testing import CliRunner
from untimed import FOREVER_S

from p2pkv import clock
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.cli import app
from p2pkv.cluster.metadata.authority import discover
from p2pkv.commands.drain import held
from p2pkv.config import NodeConfig, build
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.host.processes import python_command
from p2pkv.node import Node
from p2pkv.server.lifecycle.life import End
from p2pkv.server.requests import disk_requests
from p2pkv.store import disk_loads
from p2pkv.store.disk.folders import RECEIPT
from p2pkv.testing.etcd import restore
from p2pkv.testing.waiting import until, wait_for

KIB, MIB = 1 << 10, 1 << 20
SMALL = {
    "bucket_count": 8,
    "memory_limit_bytes": 4 * MIB,
    "limits": {"message_bytes_max": MIB},
    "disk_writes_per_day": 0,
}


def start(cluster, folder, *names):
    for name in names:
        cluster.add_node(name, wait=False, disk_path=[str(folder / name)], disk_limit=256 * MIB)
    cluster.wait_settled()


def fill(kv, prefix, count=300, size=32 * KIB, **options):
    """No faster than the disks take it."""
    rng = new_random()
    items = [(b"%s/%03d" % (prefix, i), rng.randbytes(size)) for i in range(count)]
    for at in range(0, count, 50):
        kv.batch_put(items[at : at + 50], **options)
        wait_for(lambda: not figure(kv, "disk_writes_waiting"), "all is written")
    return dict(items)


def wrong(kv, values):
    found = kv.batch_get(list(values))
    return [key for key, value in zip(values, found, strict=True) if value != values[key]]


def restart(cluster, *names, **changes):
    """All at one moment, so that none takes over from another."""
    nodes = [cluster[name] for name in names]
    for node in nodes:
        if node.running:
            node.pause()
    for node in nodes:
        if node.running:
            node.kill()
    for node in nodes:
        node.start(**changes)
    wait_for(lambda: all(node.serves for node in nodes), "they are back")
    cluster.wait_settled()


def change(kv, values, first):
    """Three keys and a range of ten, which are on disk alone."""
    new, gone, ended = (b"k/%03d" % (first + i) for i in range(10, 13))
    kv.put(new, b"new")
    assert kv.delete(gone)
    kv.expire(ended, 0.001)
    assert kv.delete_range(b"k/%02d" % (first // 10)) == 10
    values |= {new: b"new", gone: None, ended: None}
    values |= dict.fromkeys(b"k/%03d" % (first + i) for i in range(10))


def outlast_buffers(kv):
    """What was put before is in the files once later blocks are."""
    before = {node: s.figures["disk_written_bytes_total"] for node, s in kv.stats().items()}

    def written():
        fill(kv, b"filler", 100)
        now = {node: s.figures["disk_written_bytes_total"] for node, s in kv.stats().items()}
        return all(now[node] > before[node] + 12 * MIB for node in before)

    wait_for(written, "the buffers are written")


def command(*arguments):
    """Returns its exit code and what it has printed."""
    done = CliRunner().invoke(app, [*map(str, arguments), "--json"])
    return done.exit_code, json.loads(done.stdout)


def drain(cluster, etcd, name, *options):
    where = f"--cluster={cluster.name}", f"--etcd-endpoints={etcd.endpoints[0]}"
    code, said = command("drain", name, "--force", *where, *options)
    return code, said["left_behind"]


@pytest.fixture(scope="module", autouse=True)
def state(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(scope="module")
def filled(etcd, tmp_path_factory):
    with Cluster(0, etcd=etcd, **SMALL) as cluster:
        start(cluster, tmp_path_factory.mktemp("disk"), "n0")
        with cluster.client(timeout=30) as kv:
            values = fill(kv, b"large", 1, 3 * MIB // 2) | fill(kv, b"empty", 1, 0) | fill(kv, b"k")
        yield cluster, values


@pytest.mark.parametrize(
    ("kind", "path"),
    [("Client", "auto"), ("Client", "tcp"), ("Client", "zmq"), ("AsyncClient", "auto")],
)
def test_every_kind_of_read_finds_values_on_disk(filled, kind, path):
    cluster, values = filled
    keys = list(values)
    with client_of(kind, cluster, path=path, timeout_s=30) as kv:
        misses = figure(kv, "misses_total")
        assert wrong(kv, values) == []
        loaded = figure(kv, "disk_loaded_total")
        assert kv.batch_exists([*keys, "none"]) == [True] * len(keys) + [False]
        assert kv.match_prefix([*keys, "none"]) == len(keys)
        assert sorted(kv.scan_keys(page=7)) == sorted((k, len(v)) for k, v in values.items())
        assert figure(kv, "disk_loaded_total") == loaded
        targets = [bytearray(len(value)) for value in values.values()]
        kv.batch_get_into(keys, targets)
        assert targets == list(values.values())
        assert kv.batch_get_range(keys[2:], [(5, 9)] * 300) == [values[k][5:14] for k in keys[2:]]
        for key in keys[2::30]:
            assert kv.get(key, zero_copy=True) == values[key]
        assert figure(kv, "misses_total") == misses


def test_a_local_miss_stays_on_the_fast_path(filled, monkeypatch):
    operations, get = [], Operations.get
    monkeypatch.setattr(Operations, "get", lambda *args: operations.append(args) or get(*args))
    with filled[0].client(timeout=30) as kv:

        def direct():
            operations.clear()
            return kv.get("none") is None and not operations

        wait_for(direct, "a direct call is all")


def test_costly_blocks_are_admitted_to_disk_without_a_second_use(etcd, tmp_path):
    """And so are written without a second use."""
    with Cluster(0, etcd=etcd, disk_admission="second_use", **SMALL) as cluster:
        start(cluster, tmp_path, "n0")
        with cluster.client(timeout=30) as kv:
            for speed, count in ((1000 * MIB, 20), (MIB, 3)):
                with Cache(
                    kv, CacheConfig(compute_bytes_per_s=speed, transfer_timeout_s=30)
                ) as cache:
                    cache.store([f"{speed}/{n}" for n in range(count)], [bytes(KIB)] * count)
            wait_for(lambda: figure(kv, "disk_blocks") == 3, "only those are written")


@pytest.mark.slow
def test_a_restart_recovers_the_disk_unless_the_node_ran_without_it_in_between(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0")
        values = fill(kv, b"timed", 5, ttl=3600) | fill(kv, b"k")
        change(kv, values, 0)
        outlast_buffers(kv)
        change(kv, values, 20)
        restart(cluster, "n0")
        assert kv.get(b"k/030") in (values.pop(b"k/030"), None)
        assert wrong(kv, values) == []

        kv.put(b"last", b"words")
        assert cluster["n0"].terminate() == 0
        restart(cluster, "n0")
        assert wrong(kv, values | {b"last": b"words"}) == []

        config = cluster["n0"].config
        restart(cluster, "n0", disk_path=(), disk_limit=0)
        kv.put(b"last", b"but one")
        restart(cluster, "n0", disk_path=config.disk_path, disk_limit=config.disk_limit)
        assert list(kv.scan_keys()) == []


@pytest.mark.slow
def test_copies_outlive_a_failover_and_the_death_of_all(etcd, tmp_path):
    config = SMALL | {"replication_factor": 2, "compare_every_s": 0.1}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0", "n1")
        cluster.wait_copied()
        values = fill(kv, b"k", 600)
        change(kv, values, 0)
        outlast_buffers(kv)
        cluster["n0"].kill()
        assert wrong(kv, values) == []
        change(kv, values, 20)

        sent = figure(kv, "buckets_copied_bytes_total")
        restart(cluster, "n0")
        cluster.wait_copied()
        assert figure(kv, "buckets_copied_bytes_total") - sent < 12 * MIB, "of 21"
        assert wrong(kv, values) == []
        compared = figure(kv, "copies_compared_total")
        wait_for(lambda: figure(kv, "copies_compared_total") > compared + 16, "all is compared")
        wait_for(lambda: not figure(kv, "copies_missing"), "disks count as copies")
        assert figure(kv, "copies_stale_total") == figure(kv, "copies_extra_total") == 0

        outlast_buffers(kv)
        restart(cluster, "n0", "n1")
        assert wrong(kv, values) == []


def test_a_crash_is_logged_as_a_loss_only_if_the_disk_recovers_nothing(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0", "n1")
        fill(kv, b"k", 50)
        outlast_buffers(kv)
        restart(cluster, "n0")
        cluster.wait(lambda: cluster["n0"].said("n0 recovered"), "the recovery is logged")
        cluster.wait(lambda: cluster["n1"].said("n0 reopened"), "the peer logs the restart")
        assert not any(node.said("reset to empty") for node in cluster)
        restart(cluster, "n0", disk_path=(), disk_limit=0)
        cluster.wait(
            lambda: cluster["n0"].said("the values on n0@2 were lost"), "the loss is logged"
        )


def test_blocks_on_disk_move_with_their_bucket(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0")
        values = fill(kv, b"large", 1, 3 * MIB // 2) | fill(kv, b"k", ttl=3600)
        start(cluster, tmp_path, "n1")
        change(kv, values, 0)
        cluster["n0"].terminate()
        assert cluster["n0"].drained
        assert wrong(kv, values) == []


@pytest.mark.long
def test_a_drain_ignores_the_write_budget_and_moved_blocks_are_counted_once(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0")
        values = fill(kv, b"k")
        disk = {"disk_path": [str(tmp_path / "n1")], "disk_limit": 256 * MIB}
        cluster.add_node("n1", **disk, disk_writes_per_day=1e-6)
        wait_for(lambda: figure(kv, "disk_blocks") == len(values), "each block counts once")
        assert figure(kv, "disk_dormant_blocks")
        assert drain(cluster, etcd, "n0") == (0, 0)
        cluster["n0"].terminate()
        assert cluster["n0"].drained
        assert wrong(kv, values) == []
        cluster["n1"].terminate()
        old, new = (command("disk", "check", tmp_path / name)[1] for name in ("n0", "n1"))
        assert (old["blocks"], old["dormant_blocks"]) == (0, len(values))
        assert (new["blocks"], new["dormant_blocks"]) == (len(values), 0)


def test_a_drain_that_leaves_blocks_behind_exits_with_1(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0")
        cluster.add_node("diskless")
        fill(kv, b"k", 600)
        assert cluster["n0"].terminate() == 1
        assert not cluster["n0"].drained


@pytest.mark.parametrize("copies", [1, pytest.param(2, marks=pytest.mark.long)])
def test_the_drain_command_reports_values_left_behind(etcd, tmp_path, copies):
    config = SMALL | {"replication_factor": copies}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("diskless", wait=False)
        start(cluster, tmp_path, "n0")
        values = fill(kv, b"k", 600)
        code, left = drain(cluster, etcd, "n0")
        assert code == 1
        assert 0 < left <= len(wrong(kv, values))
        assert drain(cluster, etcd, "n0") == (1, left)

        kv.delete_range(b"k/")
        assert drain(cluster, etcd, "n0", "--undo") == (0, None)
        wait_for(lambda: not figure(kv, "drain_values_left_behind"), "the drain is undone")
        cluster.wait_settled()
        assert drain(cluster, etcd, "n0") == (0, 0)


@pytest.mark.long
def test_a_time_limited_drain_moves_the_in_memory_values_of_all_buckets(etcd, tmp_path):
    config = SMALL | {"move_bytes_per_s": 8 * MIB}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0", "n1")
        old = fill(kv, b"old", 600, 128 * KIB)  # The disk of n0 needs over 4 s.
        pinned = fill(kv, b"new", 40, 8 * KIB, hard_pin=True)
        drain(cluster, etcd, "n0", "--give-up", "--limit=2.5", "--no-wait")
        wait_for(lambda: 8 in [s.figures["buckets_owned"] for s in kv.stats().values()], "the end")
        assert not wrong(kv, pinned)
        assert 0 < drain(cluster, etcd, "n0")[1] <= len(wrong(kv, old))


@pytest.mark.parametrize("disk_fits", [True, False])
async def test_a_stop_skips_disk_blocks_only_for_lack_of_time(
    etcd, tmp_path, monkeypatch, disk_fits
):
    # The reserve for handovers exceeds the limit, as it does with thousands of buckets.
    monkeypatch.setattr("p2pkv.server.lifecycle.draining.HANDOVER_S", FOREVER_S)
    own = {"disk_path": [str(tmp_path / "n0")], "disk_limit": 256 * MIB, "drain_timeout_s": 60}
    own |= {"move_bytes_per_s": 512 * MIB if disk_fits else 16 * KIB}
    old = {b"old/%d" % n: bytes(64 * KIB) for n in range(200)}
    new = {b"new/%d" % n: b"new" for n in range(50)}
    async with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.async_client() as kv:
        config = cluster.node_config("n0", **own)
        async with Node(config) as node:
            for key, value in old.items():
                await kv.put(key, value)
                await until(lambda: not node.stats().figures["disk_writes_waiting"])
        async with Node(config) as node:
            await kv.batch_put(new)
            other = {"disk_path": [str(tmp_path / "n1")], "disk_limit": 256 * MIB, "weight": 0.001}
            cluster.add_node("n1", wait=False, **other)
            await until(lambda: "n1" in node._cluster_view.view.nodes)
            end = await node.lifecycle.leave(asyncio.Event())
        assert end is (End.DRAINED if disk_fits else End.LEFT_VALUES)
        assert all(await kv.batch_exists(list(new)))
        assert all(await kv.batch_exists(list(old))) == disk_fits


def test_a_drain_reports_the_blocks_that_a_backup_with_a_disk_lacks(etcd, tmp_path):
    config = SMALL | {"replication_factor": 2}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        cluster.add_node("n1", wait=False, disk_path=[str(tmp_path / "n1")], disk_limit=16 * MIB)
        start(cluster, tmp_path, "n0")
        cluster.wait_copied()
        keys = list(fill(kv, b"k", 800))
        before = sum(kv.batch_exists(keys))
        code, left = drain(cluster, etcd, "n0")
        assert code == 1
        assert 0 < left <= before - sum(kv.batch_exists(keys))
        assert cluster["n0"].terminate() == 1


def test_the_drain_command_fails_if_the_node_dies_during_the_drain(etcd, tmp_path, monkeypatch):
    following = threading.Event()  # The command looks at the buckets once the node has answered.
    monkeypatch.setattr("p2pkv.commands.drain.held", lambda *args: following.set() or held(*args))
    config = SMALL | {"move_bytes_per_s": KIB}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0", "n1")
        fill(kv, b"k")
        with ThreadPoolExecutor(1) as threads:
            draining = threads.submit(drain, cluster, etcd, "n0", "--timeout=2", "--limit=60")
            wait_for(following.is_set, "the command follows the drain")
            wait_for(lambda: cluster.view().nodes["n0"].draining, "the drain is under way")
            cluster["n0"].kill()
            cluster["n0"].expire()
            where = f"--cluster={cluster.name}", f"--etcd-endpoints={etcd.endpoints[0]}"
            subprocess.run([*python_command("p2pkv.cli"), "forget", "-y", "n0", *where], check=True)
            assert draining.result() == (1, None)


def test_the_removal_of_a_running_nodes_disk_directory_is_logged_once(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster:
        start(cluster, tmp_path, "n0")
        (tmp_path / "n0").rename(tmp_path / "elsewhere")
        assert cluster["n0"].terminate() == 0
        assert cluster["n0"].log(1 << 20).count("were removed") == 1


async def test_a_get_waits_for_a_busy_disk_and_misses_on_a_stalled_disk(
    etcd, tmp_path, monkeypatch
):
    values = {b"%d" % n: bytes([n]) * 32 * KIB for n in range(6)}
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 16 * MIB}
    where = {"cluster": tmp_path.name, "etcd": {"endpoints": etcd.endpoints}, "node_id": "n0"}
    config = build(NodeConfig, SMALL | disk | where)
    async with Node(config) as node:
        await node.client(timeout=FOREVER_S).batch_put(list(values.items()))
    monkeypatch.setattr(disk_requests, "TIMEOUT_MS", 200)
    monkeypatch.setattr(disk_loads, "LOADS_MAX", 1)
    async with Node(config) as node:
        kv, queue = node.client(timeout=FOREVER_S), node._store.tier.loads
        assert await kv.batch_exists(list(values)) == [True] * len(values)
        asyncio.get_running_loop().remove_reader(queue.fd)
        assert await kv.get(b"0") is None

        def finish_one():
            """The loop waits for the read, so no timer takes a slow machine for a silent disk."""
            if not gets.done():
                asyncio.get_running_loop().call_later(0.08, finish_one)
                if not queue.idle:
                    select.select([queue.fd], [], [], FOREVER_S)
                    queue.finish(clock.monotonic())

        gets = asyncio.gather(*map(kv.get, values))
        finish_one()
        assert await gets == list(values.values())


async def test_a_backup_that_stops_as_it_takes_over_keeps_the_blocks(etcd, tmp_path):
    """etcd makes it primary, but it stops before it hears of that."""
    values = {b"%d" % n: b"value %d" % n for n in range(40)}

    def node(name):
        disk = {"disk_path": [str(tmp_path / name)], "disk_limit": 16 * MIB}
        where = {"cluster": tmp_path.name, "etcd": {"endpoints": etcd.endpoints}, "node_id": name}
        return Node(build(NodeConfig, SMALL | disk | where | {"replication_factor": 2}))

    def count(name, *nodes):
        return sum(one.stats().figures[name] for one in nodes)

    async def is_as_planned():
        # The nodes share the primaries 4:4, or 5:3 if the first has planned before the second came.
        view = await discover(first.config.etcd, first.config.cluster)
        records = [found.record for found in view.buckets.values()]
        return sum(len(r.in_sync) == 2 and r.primary.node == r.assigned[0] for r in records) == 8

    async with node("n0") as first, node("n1") as second:
        await until(is_as_planned)
        await until(lambda: 0 < count("buckets_owned", second) < 8)
        await until(lambda: count("buckets_backed_up", first, second) == 8)
        await first.client(timeout=30).batch_put(list(values.items()))
        second._replicas.adopt = second._replicas.decided = lambda *_: None
        await first.stop()
        await until(lambda: count("buckets_owned", second) == 8)
        await second.stop()
    async with node("n1") as second, node("n0"):
        assert await second.client(timeout=30).batch_get(list(values)) == list(values.values())


@pytest.mark.slow
def test_restoring_etcd_while_all_nodes_are_down_resurrects_no_old_value(tmp_path):
    with Cluster(0, **SMALL) as cluster:
        start(cluster, tmp_path, "n0")
        config = cluster["n0"].config
        with cluster.client(timeout=30) as kv:
            kv.put("k", b"old")
            for _ in range(30):  # revisions, by which a restore shows
                cluster.etcd.ctl("put", "other", "value")
            cluster.etcd.ctl("snapshot", "save", str(tmp_path / "backup"))
            cluster["n0"].terminate()
            restart(cluster, "n0", disk_path=(), disk_limit=0)
            kv.put("k", b"new")
        cluster["n0"].kill()
        restore(cluster.etcd, tmp_path / "backup")
        restart(cluster, "n0", disk_path=config.disk_path, disk_limit=config.disk_limit)
        with cluster.client(timeout=30) as kv:
            assert kv.get("k") is None
            kv.put("k", b"newer")
            cluster["n0"].terminate()
            restart(cluster, "n0")
            assert kv.get("k") == b"newer"


@pytest.mark.long
@pytest.mark.slow
def test_an_etcd_whose_folder_is_copied_back_brings_no_old_value_back(tmp_path):
    """The buckets of n0 move away after the copy, and etcd forgets that."""
    with Cluster(0, **SMALL) as cluster:
        start(cluster, tmp_path, "n0")
        (server,) = cluster.etcd.members
        with cluster.client(timeout=30) as kv:
            values = fill(kv, b"k", 50)
            wait_for(lambda: figure(kv, "disk_written_bytes_total") > MIB, "they are on disk")
            server.pause()
            shutil.copytree(server.data, tmp_path / "copy")
            server.resume()
            copied = cluster.view().revision
            cluster.add_node("n1")
            kv.batch_delete(list(values))
        receipt = tmp_path / "n0" / RECEIPT
        wait_for(lambda: int.from_bytes(receipt.read_bytes(), "little") > copied, "a new receipt")
        for process in (*cluster, server):
            process.kill()
        shutil.rmtree(server.data)
        shutil.move(tmp_path / "copy", server.data)
        server.restart()
        restart(cluster, "n0")
        with cluster.client(timeout=30) as kv:
            assert list(kv.scan_keys()) == []


HELD_SYNC = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    while (access(getenv("HOLD_SYNCS"), F_OK) == 0)
        usleep(1000);
    return syscall(SYS_fdatasync, file);
}
"""


def syncs_held_by_a_file(tmp_path):
    """Returns a path, and the prefix of a command whose syncs wait while that path exists."""
    library, hold = tmp_path / "held.so", tmp_path / "hold"
    compiler = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(compiler, input=HELD_SYNC, text=True, check=True)
    preload = f"LD_PRELOAD={os.environ.get('LD_PRELOAD', '')} {library}"
    return hold, ["env", preload, f"HOLD_SYNCS={hold}"]


@pytest.mark.parametrize(
    ("copies", "hold_s"), [(1, 0), (2, 0), pytest.param(1, 7, marks=pytest.mark.long)]
)
def test_a_slow_sync_delays_only_deletes_and_overwrites(etcd, tmp_path, copies, hold_s):
    hold, prefix = syncs_held_by_a_file(tmp_path)
    with Cluster(0, etcd=etcd, replication_factor=copies, **SMALL) as cluster:
        for n in range(copies):
            disk = {"disk_path": [str(tmp_path / str(n))], "disk_limit": 256 * MIB}
            cluster.add_node(wait=False, prefix=prefix, **disk)
        cluster.wait_settled()
        cluster.wait_copied()
        with cluster.client() as kv, ThreadPoolExecutor() as pool:
            kv.put(b"mutable", b"old")
            values = fill(kv, b"k", 20, write_once=True)
            hold.touch()
            try:
                changes = [
                    pool.submit(kv.delete, values.popitem()[0]),
                    pool.submit(kv.put, b"mutable", b"new"),
                ]
                wait_for(lambda: figure(kv, "disk_voided_total") >= 2, "the changes have begun")
                values |= fill(kv, b"saved", 20, write_once=True) | fill(kv, b"plain", 20)
                assert not wrong(kv, values)
                assert not wait(changes, hold_s).done
            finally:
                hold.unlink()
            assert all(change.result() for change in changes)
            assert figure(kv, "disk_value_bytes") >= len(values) * 32 * KIB


@pytest.fixture(scope="module")
def slow_node(etcd, tmp_path_factory):
    folder = tmp_path_factory.mktemp("slow")
    hold, prefix = syncs_held_by_a_file(folder)
    with Cluster(0, etcd=etcd, **SMALL) as cluster:
        cluster.add_node(prefix=prefix, disk_path=[str(folder / "disk")], disk_limit=256 * MIB)
        cluster.wait_settled()
        yield cluster, hold


@pytest.fixture
def stalled(slow_node):
    """Yields a cluster, keys on its disk, and a function that lets its syncs finish."""
    cluster, hold = slow_node
    with cluster.client() as kv:
        kv.delete_range("")
        keys = list(fill(kv, b"{k}", 20, KIB, write_once=True))
        kv.delete(keys.pop())  # Its sync covers the others.
    hold.touch()
    yield cluster, keys, hold.unlink
    hold.unlink(missing_ok=True)


REMOVALS = {
    "delete": lambda kv, key, **options: kv.delete(key, **options),
    "batch_delete": lambda kv, key, **options: kv.batch_delete([key, key + b"x"], **options),
    "expire": lambda kv, key, **options: kv.expire(key, FOREVER_S, **options),
    "delete_range": lambda kv, key, **options: kv.delete_range(key, **options),
}


@pytest.mark.parametrize("path", ["auto", "tcp", "zmq"])
@pytest.mark.parametrize("name", REMOVALS)
async def test_waiting_removals_leave_in_flight_slots_for_other_calls(stalled, name, path):
    cluster, keys, resume = stalled
    async with cluster.async_client(path=path, limits={"inflight_max": 4}) as kv:
        removals, kept = [], keys.pop()
        await kv.get(kept)
        for n, key in enumerate(keys):
            removals.append(asyncio.create_task(REMOVALS[name](kv, key)))
            assert await kv.put(f"{{k}}new{n}", b"new")
            assert await kv.get(kept)
            if n % 3 == 1:  # An abandoned request still uses credit, and causes a CANCEL.
                removals.pop().cancel()
        assert not any(removal.done() for removal in removals)
        resume()
        await asyncio.gather(*removals)


async def test_a_put_does_not_overtake_a_queued_delete_of_its_key(stalled):
    cluster, keys, resume = stalled
    async with cluster.async_client(limits={"inflight_max": 4}) as kv:
        await kv.put(b"other", b"", write_once=True)
        writes = [asyncio.create_task(kv.batch_delete([key, b"absent"])) for key in keys]
        writes.append(asyncio.create_task(kv.put(keys[-1], b"new")))
        await asyncio.create_task(kv.batch_put({b"a": b"", b"b": b""}))
        resume()
        assert all(await asyncio.gather(*writes))
        assert await kv.get(keys[-1]) == b"new"


@pytest.mark.parametrize("name", REMOVALS)
def test_waiting_removals_leave_connections_for_other_threads(stalled, name):
    cluster, keys, resume = stalled
    with cluster.client(connections_max=2) as kv, ThreadPoolExecutor(3) as pool:
        removals = [pool.submit(REMOVALS[name], kv, key) for key in keys[:3]]
        wait_for(lambda: kv._driver._removal_permits.waiting == 2, "two of them are queued")
        with pytest.raises(DeadlineExceeded, match="other deletes"):
            REMOVALS[name](kv, keys[3], timeout=0.01)
        assert kv.put(b"new", b"new")
        assert not any(removal.done() for removal in removals)
        resume()
        assert not any(removal.exception() for removal in removals)


@pytest.mark.timed
@pytest.mark.parametrize("write_once", [True, False])
def test_deletes_that_time_out_do_not_open_the_circuit_breaker(stalled, write_once):
    cluster, keys, _ = stalled
    config = CacheConfig(transfer_timeout_s=0.2)
    with Cache(cluster.client(), config, owned=True, write_once=write_once) as cache:
        cache.connect(FOREVER_S)
        for key in keys[: config.failures_max]:
            assert isinstance(cache.delete([key])[0], P2PKVError)
        assert not cache.figures()["breakers_opened_total"]


def test_a_disk_failure_that_cannot_be_recorded_on_disk_resurrects_no_deleted_value(etcd, tmp_path):
    with Cluster(0, etcd=etcd, **SMALL) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0")
        values = fill(kv, b"k", 50)
        wait_for(lambda: figure(kv, "disk_written_bytes_total") > MIB, "they are on disk")
        resource.prlimit(cluster["n0"].pid, resource.RLIMIT_FSIZE, (0, 0))
        assert all(kv.batch_delete(list(values)))
        restart(cluster, "n0")
        assert list(kv.scan_keys()) == []


@pytest.mark.slow
def test_a_disk_too_large_to_drain_comes_back_with_its_node(etcd, tmp_path):
    config = SMALL | {"move_bytes_per_s": 64 * KIB, "drain_timeout_s": 0.5}
    with Cluster(0, etcd=etcd, **config) as cluster, cluster.client(timeout=30) as kv:
        start(cluster, tmp_path, "n0", "n1")
        values = fill(kv, b"k")
        cluster["n0"].terminate()
        assert cluster["n0"].said("more than drain_timeout_s")
        restart(cluster, "n0")
        assert wrong(kv, values) == []


def test_trace_and_ttl_know_a_value_on_disk_and_one_that_was_loaded(etcd, tmp_path):
    def trace():
        where = f"--cluster={cluster.name}", f"--etcd-endpoints={etcd.endpoints[0]}"
        return command("trace", "k/000", *where)[1]["nodes"][0]

    with Cluster(0, etcd=etcd, **SMALL) as cluster:
        start(cluster, tmp_path, "n0")
        with cluster.client() as kv:
            fill(kv, b"k", ttl=3600)
            assert 0 < kv.ttl("k/000") <= 3600
            assert "on disk" in (cold := trace())["options"]
            assert 0 < cold["expires_s"] <= 3600
            kv.prefetch(["k/000"])
            wait_for(lambda: trace()["loaded_s"] is not None, "the value is loaded")
            assert trace()["written_s"] is None
