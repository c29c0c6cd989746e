"""Hot copies on real nodes, which call themselves hosts of their own."""

import asyncio
import signal
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from clusters import Cluster
from cold_values import assert_no_corruption, leave_on_disk, save_block
from keyside import NEW, key_file
from typer.testing import CliRunner

from p2pkv.cli import app
from p2pkv.config import KiB, MiB
from p2pkv.errors import P2PKVError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Request
from p2pkv.protocol.wire import Kind

SLOW = {"network_bytes_per_s": 10_000}
"""Any machine overloads such a node."""


def blocks_of(cluster, count):
    return {f"{{{cluster.key_of('a')}}}{i:02}": bytes([i]) * 16 * KiB for i in range(count)}


@contextmanager
def crowd(cluster, keys):
    """Keeps them hot."""

    def read():
        with cluster.client(path="tcp", read="primary", timeout=1) as kv:
            while not over.wait(0.04):
                with suppress(P2PKVError):
                    kv.batch_get(list(keys))

    over, thread = threading.Event(), threading.Thread(target=read)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def figure(kv, node, name):
    return next(s.figures.get(name, 0) for s in kv.stats().values() if s.member.node == node)


def served(kv, endpoint, keys):
    """Those that this node answers a get for."""

    def ask():
        get = Request(endpoint, Kind.GET, wire.Get([key.encode() for key in keys]))
        (answer,) = yield Exchange([get], kv._ops.context(30).deadline)
        return answer.body.statuses or bytes(len(keys))

    return [key for key, status in zip(keys, kv._driver.run(ask()), strict=True) if not status]


@contextmanager
def lending(etcd, owners, count, of_holder=None, key="", **settings):
    """``a`` is the primary of the blocks. ``h`` has no bucket, and alone takes copies."""
    with Cluster(0, etcd=etcd, key_file=key, replication_factor=len(owners)) as cluster:
        for name in owners:
            cluster.add_node(name, wait=False, host=name, hot_copies=name == "a", **SLOW | settings)
        cluster.add_node("h", wait=False, host="h", weight=0, **of_holder or {})
        cluster.wait_settled(owners)
        cluster.wait_copied()
        blocks, holder = blocks_of(cluster, count), cluster.endpoint("h")
        with cluster.client(path="tcp", timeout=30) as kv, crowd(cluster, blocks):
            kv.batch_put(blocks, write_once=True)
            yield cluster, kv, blocks, lambda: served(kv, holder, list(blocks))


@pytest.fixture(scope="module")
def hot(etcd, tmp_path_factory):
    key = key_file(tmp_path_factory.mktemp("keys") / "key", NEW)
    with lending(etcd, ["a"], 24, key=key) as made:
        yield made


@pytest.mark.parametrize("how", ["tcp", "zmq", "ranges", "asyncio", "checksums"])
def test_clients_read_from_hot_copies(hot, how):
    cluster, _, blocks, copies = hot
    keys = cluster.wait(copies, "there are copies")
    options = {"path": "zmq" if how == "zmq" else "tcp"}
    options["checksums"] = "always" if how == "checksums" else "demand"
    with cluster.client(**options) as kv, asyncio.Runner() as loop:
        akv, before = cluster.async_client(**options), figure(kv, "h", "hits_total")

        def read():
            if how == "ranges":
                assert kv.batch_get_range(keys, [(1, 5)] * len(keys)) == [
                    blocks[k][:5] for k in keys
                ]
            else:
                values = loop.run(akv.batch_get(keys)) if how == "asyncio" else kv.batch_get(keys)
                assert values == [blocks[key] for key in keys]
            return figure(kv, "h", "hits_total") > before

        cluster.wait(read, "the holder is read")
        loop.run(akv.close())
        assert figure(kv, "h", "objects") == 0 < figure(kv, "h", "hot_copies")


def holders(kv, endpoint):
    """Returns the hot keys that a primary tells this client of."""
    request = Request(endpoint, Kind.HOLDERS, wire.Empty())
    return kv._driver.run(kv._ops.context(30).ask(request)).body.holders.keys()


def test_a_tenant_reads_and_sees_only_its_own_hot_copies(hot):
    cluster, kv, blocks, _ = hot
    keys, primary = list(blocks)[:4], cluster.endpoint("a")
    with cluster.client(key_file=str(cluster.add_tenant("t")), path="tcp", timeout=30) as own:
        own.batch_put(dict.fromkeys(keys, bytes(16 * KiB)), write_once=True)

        def read():
            for _ in range(4):
                assert own.batch_get(keys) == [bytes(16 * KiB)] * 4
            return figure(own, "h", "hits_total")

        cluster.wait(read, "the holder is read")
        assert {key[:14] for key in holders(own, primary)} == {own.tenant_prefix}
        assert holders(kv, primary) <= {key.encode() for key in blocks}
        assert own.delete_range("") == 4


def test_trace_names_the_holder(hot):
    cluster, _, _, copies = hot
    key = cluster.wait(copies, "there are copies")[0]
    where = [f"--cluster={cluster.name}", f"--seeds={cluster.endpoint('a')}"]
    command = ["trace", key, *where, f"--key-file={cluster['a'].config.key_file}"]
    line = "holder      h@1: 16.0 KiB, hot copy"
    # A copy is not shown while the renewal of its lease is late.
    cluster.wait(lambda: line in CliRunner().invoke(app, command).stdout, "the holder is named")


@pytest.mark.parametrize("change", ["delete", "delete_range", "expire"])
def test_deletes_and_expire_invalidate_hot_copies_before_returning(hot, change):
    cluster, kv, _, copies = hot
    key = cluster.wait(copies, "there are copies")[0]
    getattr(kv, change)(key, *[0.001] * (change == "expire"))
    time.sleep(0.002)
    assert key not in copies()
    assert kv.get(key) is None


def test_a_paused_holder_holds_up_neither_readers_nor_a_delete(hot):
    cluster, kv, blocks, copies = hot
    keys, before = cluster.wait(copies, "there are copies"), figure(kv, "h", "hits_total")
    cluster.wait(lambda: kv.batch_get(keys) and figure(kv, "h", "hits_total") > before, "h is read")
    cluster["h"].pause()
    try:
        assert kv.batch_get(keys, timeout=6) == [blocks[key] for key in keys]
        assert kv.delete(keys[0])
    finally:
        cluster["h"].resume()
    assert keys[0] not in copies()


def test_a_put_of_an_evicted_key_invalidates_its_hot_copies_before_returning(etcd):
    with lending(etcd, ["a"], 1, memory_limit_bytes=4 * MiB) as (cluster, kv, _, copies):
        [key] = cluster.wait(copies, "there is a copy")
        cluster.wait(lambda: kv.put("all", bytes(4 * MiB - 8 * KiB)), "it is evicted")
        assert kv.put(key, b"other")
        assert not copies()
        assert kv.get(key) == b"other"


@pytest.mark.long_unless("kill")
@pytest.mark.parametrize("end", ["kill", "drain"])
def test_a_delete_on_a_new_primary_waits_until_old_hot_copies_are_invalid(etcd, end):
    with lending(etcd, ["a", "b"], 1) as (cluster, kv, _, copies):
        [key] = cluster.wait(copies, "there is a copy")
        assert figure(kv, "b", "hot_copies") == 0
        cluster["a"].kill() if end == "kill" else kv.drain("a")
        cluster.wait(lambda: not cluster.owned("a"), "b has taken over")
        assert kv.delete(key)
        assert not copies()
        cluster.wait(lambda: not figure(kv, "h", "hot_copies"), "the memory is free again")


@pytest.mark.parametrize("end", ["restart", pytest.param("forget", marks=pytest.mark.long)])
def test_the_next_boot_waits_for_hot_copy_leases_if_the_session_ends_early(etcd, end):
    with lending(etcd, ["a"], 1) as (cluster, _, _, copies):
        cluster.wait(copies, "there is a copy")
        cluster["a"].kill()
        cluster["a"].expire()
        if end == "restart":
            cluster["a"].start()
        else:
            where = f"--cluster={cluster.name}", f"--etcd-endpoints={etcd.endpoints[0]}"
            assert CliRunner().invoke(app, ["forget", "a", "--yes", *where]).exit_code == 0
        cluster.wait(lambda: cluster.view().boots["a"] > 1, "its buckets may be reset")
        assert not copies()


def test_hot_copies_avoid_the_primarys_host_and_end_before_it_deregisters(etcd):
    with lending(etcd, ["a"], 1, drain_timeout_s=0.01) as (cluster, kv, _, copies):
        cluster.add_node("near", wait=False, host="a", weight=0)
        cluster.wait(lambda: len(kv.stats()) == 3, "it has joined")
        asked = figure(kv, "h", "requests_offer_hot_total")
        cluster.wait(lambda: figure(kv, "h", "requests_offer_hot_total") > asked + 2, "h is asked")
        assert not figure(kv, "near", "requests_offer_hot_total")
        cluster.wait(copies, "there is a copy")
        cluster["a"].send(signal.SIGTERM)
        cluster.wait(lambda: "a" not in cluster.view().nodes, "its next boot could begin")
        assert not copies()
        cluster["a"].wait()


def test_copies_stay_off_the_disk_and_a_delete_from_disk_waits_for_them(etcd, tmp_path):
    disk = {"memory_limit_bytes": 4 * MiB, "disk_limit": 256 * MiB, "disk_writes_per_day": 0}
    a, h = (disk | {"disk_path": [str(tmp_path / name)]} for name in "ah")
    with lending(etcd, ["a"], 1, h, **a) as (cluster, kv, _, copies):
        [key] = cluster.wait(copies, "there is a copy")
        cluster.wait(lambda: figure(kv, "a", "disk_blocks"), "it is on the primary's disk")
        cluster.wait(lambda: kv.put("all", bytes(4 * MiB - 8 * KiB)), "it leaves the memory")
        assert kv.delete(key)
        assert (copies(), kv.get(key), figure(kv, "h", "disk_blocks")) == ([], None, 0)


def test_a_recomputed_block_gets_hot_copies_which_its_delete_removes(etcd, tmp_path):
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 256 * MiB, "memory_limit_bytes": 8 * MiB}
    with Cluster(0, etcd=etcd, checksums="always") as cluster:
        cluster.add_node("a", host="a", hot_copies=True, **SLOW | disk)
        keys, anew = [f"kv:{n}" for n in range(8)], b"\1" * 16 * KiB
        with cluster.client(path="tcp", checksums="always") as kv:
            kv.batch_put(dict.fromkeys(keys, bytes(len(anew))), write_once=True)
            leave_on_disk(cluster)
            for key in keys:
                save_block(kv, key, anew)
            cluster.add_node("h", wait=False, host="h", weight=0)
            cluster.wait(lambda: kv.stats(nodes=["h"]), "the holder has joined")
            holder = cluster.endpoint("h")
            with crowd(cluster, keys):
                cluster.wait(lambda: served(kv, holder, keys), "there are copies")
                before = figure(kv, "h", "hits_total")

                def read():
                    assert kv.batch_get(keys) == [anew] * len(keys)
                    return figure(kv, "h", "hits_total") > before

                cluster.wait(read, "the holder is read")
                assert_no_corruption(cluster, kv)
                kv.batch_delete(keys)
                assert (served(kv, holder, keys), set(kv.batch_get(keys))) == ([], {None})
