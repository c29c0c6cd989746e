"""Clients as objects: closing, forking, threads, connections, sessions, the near cache."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster
from support import KINDS, RawPeer, client_of, figure
from untimed import FOREVER_S

from p2pkv import AsyncClient, Client, ClosedClient, ConfigError, DeadlineExceeded, Unreachable
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind
from p2pkv.testing.waiting import wait_for

AT_REST = 2 * 2
"""Sessions of two nodes: each has that of the other node, and that of the asking client."""


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def forgetful(etcd: EtcdCluster) -> Iterator[Cluster]:
    """Its nodes soon end the session of a silent client."""
    with Cluster(2, etcd=etcd, session_ttl_s=1.0) as cluster:
        yield cluster


# -- where it can be used


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_on_a_closed_client_raises_closed_client(cluster: Cluster, kind: str) -> None:
    with client_of(kind, cluster) as kv:
        kv.put("a", b"1")
        kv.close()
        with pytest.raises(ClosedClient):
            kv.get("a")
        kv.close()


async def test_close_ends_in_flight_calls(cluster: Cluster) -> None:
    kv = cluster.async_client()
    value = bytes(1 << 20)
    calls = [asyncio.create_task(kv.put(f"k{i}", value)) for i in range(400)]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    await kv.close()
    async with asyncio.timeout(10):
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert 1 in results
    assert any(isinstance(r, Exception) for r in results)


def test_the_client_of_a_forked_process_writes_to_the_nodes_memory(cluster: Cluster) -> None:
    """Not to the empty memory that has taken the place of its parent's mapping."""
    script = f"""
import os, p2pkv
connect = lambda: p2pkv.Client({list(cluster.etcd.endpoints)!r}, cluster={cluster.name!r})
values = {{f"forked/{{i}}": os.urandom(256 << 10) for i in range(12)}}
kv = connect()
for key in values:
    kv.put(key, bytes(256 << 10))
child = os.fork()
if not child:
    with connect() as own:
        for key, value in values.items():
            own.put(key, value)
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
print(kv.batch_get(list(values)) == list(values.values()))
kv.batch_delete(list(values))
kv.close()
"""
    command = [sys.executable, "-W", "ignore", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout == "True\n", done.stderr


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_rejects_seeds_combined_with_etcd_endpoints(kind: Any) -> None:
    with pytest.raises(ConfigError, match="seeds"):
        kind(["http://127.0.0.1:1"], ["tcp://127.0.0.1:1"])


@pytest.mark.parametrize("kind", KINDS)
def test_dead_seeds_raise_unreachable_at_the_deadline(cluster: Cluster, kind: str) -> None:
    config = {"etcd": None, "seeds": ["tcp://127.0.0.1:1", "tcp://[::1]:1"]}
    with client_of(kind, cluster, timeout_s=FOREVER_S, **config) as kv:
        began = time.monotonic()
        with pytest.raises(Unreachable, match="cannot fetch the ring"):
            kv.get("a", timeout=0.7)
        assert time.monotonic() - began > 0.6


@pytest.mark.parametrize("kind", KINDS)
def test_one_good_seed_is_enough(cluster: Cluster, kind: str) -> None:
    seeds = ["tcp://127.0.0.1:1", cluster.endpoint("n1")]
    with client_of(kind, cluster, etcd=None, seeds=seeds) as kv:
        assert kv.put("a", b"1") == 1
        assert len(kv.stats()) == 2


# -- threads


def test_eight_threads_use_one_client(cluster: Cluster) -> None:
    with cluster.client() as kv, ThreadPoolExecutor(8) as pool:
        begin = threading.Barrier(8)

        def work(number: int) -> int:
            begin.wait()
            for i in range(200):
                key, value = f"t{number}/{i % 10}", b"%d/%d" % (number, i) * (1 + i * 20)
                kv.put(key, value)
                assert kv.get(key) == value
                keys = [f"t{number}/{j}" for j in range(10)]
                assert kv.batch_get(keys)[i % 10] == value
            return number

        assert list(pool.map(work, range(8))) == list(range(8))


async def test_concurrent_calls_share_one_asyncio_client(cluster: Cluster) -> None:
    async with cluster.async_client() as kv:
        puts = [kv.put(f"at once/{i}", b"%d" % i) for i in range(1000)]
        assert await asyncio.gather(*puts) == [1] * 1000
        values = await asyncio.gather(*[kv.get(f"at once/{i}") for i in range(1000)])
        assert values == [b"%d" % i for i in range(1000)]


async def test_a_cancelled_call_does_not_disturb_a_concurrent_get(cluster: Cluster) -> None:
    async with cluster.async_client() as kv:
        await kv.put("large", bytes(8 << 20))
        for i in range(30):
            call = asyncio.create_task(
                kv.get("large") if i % 2 else kv.put("large", bytes(8 << 20))
            )
            other = asyncio.create_task(kv.get("large"))
            for _ in range(i % 5):
                await asyncio.sleep(0)
            call.cancel()
            assert await other == bytes(8 << 20)


@pytest.mark.parametrize("end", ["kill", "terminate"])
def test_idle_clients_unmap_the_memory_of_a_node_that_has_exited(
    etcd: EtcdCluster, end: str
) -> None:
    with Cluster(1, etcd=etcd) as cluster, ExitStack() as stack:
        for kv in [stack.enter_context(client_of(kind, cluster, timeout_s=20)) for kind in KINDS]:
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(kv.put, [f"k{i % 8}" for i in range(40)], [bytes(1 << 20)] * 40))
            assert kv.get("k0")
        (arena,) = cluster["n0"].arenas
        maps = Path("/proc/self/maps")
        assert str(arena) in maps.read_text()
        gc.disable()  # nothing sets the collector off in a process that is idle
        stack.callback(gc.enable)
        getattr(cluster["n0"], end)()
        wait_for(lambda: str(arena) not in maps.read_text(), "the old memory is let go of")


@pytest.mark.timed
def test_connections_max_bounds_the_sessions_of_a_client(forgetful: Cluster) -> None:
    with Client.from_config(forgetful.client_config(connections_max=2)) as kv:
        wait_for(lambda: sessions(kv) <= AT_REST, "the sessions of other tests have ended")
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(lambda i: kv.put(f"k{i}", b""), range(200))) == [1] * 200
            assert sessions(kv) <= 2 * (1 + 2 + 2)


@pytest.mark.timed
def test_the_first_put_after_session_expiry_uses_shared_memory(forgetful: Cluster) -> None:
    key = forgetful.key_of("n0", prefix="pause")
    with forgetful.client(path="zmq") as observer, forgetful.client() as kv:
        (owner,) = [m for m in observer.stats().values() if m.member.node == "n0"]
        wait_for(lambda: kv.put(key, b"") and kv._driver.path_to(owner.member) == "shm", "shm")
        wait_for(lambda: sessions(observer) <= AT_REST, "the node forgets the session")
        kv.put(key, bytes(1 << 20))
        assert kv._driver.path_to(owner.member) == "shm"


def sessions(kv: Any) -> float:
    return figure(kv, "sessions")


def test_waiting_too_long_for_a_pooled_connection_raises_and_names_connections_max(
    etcd: EtcdCluster,
) -> None:
    with Cluster(1, etcd=etcd) as cluster:
        config = cluster.client_config(connections_max=1, timeout_s=0.5, path="zmq")
        with Client.from_config(config) as kv:
            kv.put("a", b"1", timeout=FOREVER_S)
            cluster["n0"].pause()
            with ThreadPoolExecutor(2) as pool:
                calls = [pool.submit(kv.get, "a", timeout=FOREVER_S) for _ in range(2)]
                wait_for(lambda: kv._driver._channels.waiting, "one has it, and one waits")
                with pytest.raises(DeadlineExceeded, match="connections_max = 1"):
                    kv.get("a")
                cluster["n0"].resume()
            assert [call.result() for call in calls] == [b"1", b"1"], "by their own timeouts"
            assert kv.get("a", timeout=FOREVER_S) == b"1"


# -- sessions


def connected(cluster: Cluster) -> Client:
    """Returns a client whose first contact, which may outlast a short session, is over."""
    kv = cluster.client()
    kv.stats()
    return kv


@pytest.mark.timed
@pytest.mark.parametrize("kind", KINDS)
def test_an_idle_client_still_works_after_its_session_expires(
    forgetful: Cluster, kind: str
) -> None:
    with forgetful.client() as other:
        wait_for(lambda: sessions(other) <= AT_REST, "the sessions of other tests have ended")
        with client_of(kind, forgetful, timeout_s=FOREVER_S) as kv:
            kv.batch_put({f"idle{i}": b"1" for i in range(50)})
            for call in (
                lambda: kv.get("idle0") == b"1",
                lambda: kv.put("idle1", b"2") == 1,
                lambda: kv.batch_get(["idle1", "idle2", "idle3"]) == [b"2", b"1", b"1"],
            ):
                wait_for(lambda: sessions(other) <= AT_REST, "the client's sessions have ended")
                assert call()


@pytest.mark.timed
def test_session_expiry_frees_uncommitted_allocations(
    forgetful: Cluster,
) -> None:
    key = forgetful.key_of("n0")
    with connected(forgetful) as kv, RawPeer(forgetful.endpoint("n0"), forgetful.name) as peer:
        body = wire.Alloc([key.encode()], [1 << 20], wire.PutOptions())
        assert peer.ask(Kind.ALLOC, body).body.statuses == b""
        assert figure(kv, "allocations") == 1
        wait_for(lambda: figure(kv, "allocations") == 0, "the allocation is taken back")
        assert not kv.exists(key)


@pytest.mark.timed
def test_a_token_keeps_a_value_that_is_overwritten_until_its_session_ends(
    forgetful: Cluster,
) -> None:
    key = forgetful.key_of("n0", prefix="token")
    with connected(forgetful) as kv, RawPeer(forgetful.endpoint("n0"), forgetful.name) as peer:
        kv.put(key, b"old" * 1000)
        token = peer.ask(Kind.OPEN, wire.Open([key.encode()])).body.tokens[0]
        kv.put(key, b"new" * 1000)
        assert figure(kv, "memory_retiring_bytes") > 0
        peer.send(wire.encode(Kind.READ, 2, 0, wire.Read(token, 0, 3000)))
        assert bytes(peer.receive()[1][0]) == b"old" * 1000
        wait_for(lambda: figure(kv, "memory_retiring_bytes") == 0, "the old value goes")
        assert peer.ask(Kind.READ, wire.Read(token, 0, 3000)).kind == Kind.ERROR


# -- the near cache


@pytest.mark.parametrize("kind", KINDS)
def test_the_near_cache_serves_write_once_values_and_nothing_else(
    cluster: Cluster, kind: str
) -> None:
    with (
        client_of(kind, cluster) as plain,
        client_of(kind, cluster, near_cache_bytes=1 << 20) as kv,
    ):
        plain.put("once", b"1", write_once=True)
        plain.put("often", b"1")
        assert kv.batch_get(["once", "often"]) == [b"1", b"1"]
        before = figure(plain, "requests_get_total")
        assert kv.get("once") == b"1"
        assert figure(plain, "requests_get_total") == before
        plain.put("often", b"2")
        assert kv.get("often") == b"2"
        kv.delete("once")
        assert kv.get("once") is None
        plain.delete_range("")


@pytest.mark.parametrize("path", ["tcp", "zmq"], ids=["native", "python"])
@pytest.mark.parametrize("kind", KINDS)
def test_each_write_invalidates_the_clients_near_cache(cluster, kind, path):
    with (
        client_of(kind, cluster) as plain,
        client_of(kind, cluster, near_cache_bytes=1 << 20, path=path) as kv,
    ):
        for write in (kv.delete, kv.delete_range, lambda key: kv.put(key, b"new"), kv.delete):
            plain.put("once", b"old", write_once=True)
            kv.get("once")
            plain.delete("once")
            assert kv.get("once") == b"old"
            write("once")
            assert kv.get("once") == plain.get("once") != b"old"
            plain.delete("once")
