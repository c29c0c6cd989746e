"""UCX as the path of clients, over TCP, which is what it can be forced to without an adapter."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster, NodeProcess
from seeds import amount, new_seed
from support import KINDS, Traffic, client_of, embedded_node, figure
from untimed import FOREVER_S

from p2pkv import ConfigError, DeadlineExceeded, P2PKVError
from p2pkv._native.library import ffi, lib
from p2pkv.calls.drivers import fast_path
from p2pkv.etcd_server import EtcdCluster
from p2pkv.server.requests import quarantine
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import routes, ucx_library
from p2pkv.transport.rdma.registrations import UcxRegistration
from p2pkv.transport.rdma.remote_memory import RemotePut
from p2pkv.transport.rdma.ucx_library import doctor

FACTS = doctor({"TLS": "tcp"})
pytestmark = pytest.mark.skipif(not FACTS.usable, reason=f"no UCX here: {FACTS.why_not}")

KiB, MiB = 1 << 10, 1 << 20
QUARANTINE_S = 1.0


@pytest.fixture(scope="module", autouse=True)
def over_tcp() -> Iterator[None]:
    """For the nodes too, which inherit it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")  # others may come and go
        yield


@pytest.fixture(scope="module")
def cluster(over_tcp: None, etcd: EtcdCluster) -> Iterator[Cluster]:
    with make_cluster(etcd, 2) as cluster:
        yield cluster


def make_cluster(etcd: EtcdCluster, nodes: int, **changes: Any) -> Cluster:
    fields = {"ucx": "on", "ucx_quarantine_s": QUARANTINE_S, "memory_limit_bytes": 96 * MiB}
    return Cluster(nodes, etcd=etcd, **{**fields, **changes})


def connected(kv: Any, cluster: Cluster) -> None:
    """Until there is a path to every node, which begins after its first answers."""

    def attached() -> bool:
        kv.batch_exists([f"warm{i}" for i in range(200)])
        return all(s.figures["ucx_clients"] for s in kv.stats().values())

    cluster.wait(attached, "the client is known to each node's UCX")


@pytest.fixture(params=KINDS)
def kv(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Any]:
    with client_of(request.param, cluster, path="ucx", timeout_s=20.0) as kv:
        connected(kv, cluster)
        yield kv
        kv.delete_range("")


def some_values(seed: int, sizes: list[int]) -> dict[str, bytes]:
    chance = random.Random(seed)
    return {f"v{i}": chance.randbytes(size) for i, size in enumerate(sizes)}


# -- what the calls do


def test_values_of_every_size_come_back_as_they_were_put(kv: Any) -> None:
    """From nothing to more than all slots; the large ones went by UCX, both ways."""
    sizes = [0, 1, 4 * KiB, 8 * KiB, 128 * KiB, 1 * MiB, 5 * MiB + 3, 20 * MiB]
    values = some_values(new_seed(), sizes)
    allocated, held = figure(kv, "ucx_values_allocated_total"), figure(kv, "ucx_values_held_total")
    for key, value in values.items():
        assert kv.put(key, value) == 1
    assert [kv.get(key) for key in values] == list(values.values())
    assert figure(kv, "ucx_values_allocated_total") - allocated == 4
    assert figure(kv, "ucx_values_held_total") - held == 5


def test_batches_go_by_ucx_into_the_callers_buffers(kv: Any) -> None:
    values = some_values(new_seed(), [64 * KiB + i for i in range(100)])
    assert kv.batch_put(values) == [1] * 100
    assert kv.batch_get([*values, "none"]) == [*values.values(), None]
    buffers = [bytearray(len(value)) for value in values.values()]
    assert kv.batch_get_into(list(values), buffers) == [len(b) for b in buffers]
    assert buffers == list(values.values())


def test_a_large_batch_of_small_values_takes_the_socket(kv: Any) -> None:
    values = some_values(new_seed(), [200] * 3000)
    allocated = figure(kv, "ucx_values_allocated_total")
    assert kv.batch_put(values) == [1] * len(values)
    assert figure(kv, "ucx_values_allocated_total") == allocated


def test_ranges_and_scattered_parts_are_read_by_ucx(kv: Any) -> None:
    value = random.Random(new_seed()).randbytes(6 * MiB)
    kv.put_from("parts", [value[:100], value[100 : 3 * MiB], value[3 * MiB :]])
    held = figure(kv, "ucx_values_held_total")
    assert kv.get_range("parts", 1000, 5 * MiB) == value[1000 : 1000 + 5 * MiB]
    target = bytearray(100 * KiB)
    assert kv.get_into("parts", target, offset=77, length=100 * KiB) == 100 * KiB
    assert target == value[77 : 77 + 100 * KiB]
    assert figure(kv, "ucx_values_held_total") - held == 2


def moved() -> tuple[int, int]:
    """Returns the bytes that this process has moved directly, and through slots."""
    metrics = routes.rdma_of(ucx_library.options_for("ucx")).metrics()
    return metrics["direct_bytes"], metrics["copied_bytes"]


def test_registered_buffers_are_not_copied_and_all_others_are(kv: Any) -> None:
    """Each value has more pieces than a batch takes, of which every other one is registered."""
    client, size = getattr(kv, "_client", kv), 600 * 4 * KiB
    chance, keys = random.Random(new_seed()), [f"mixed{i}" for i in range(6)]
    pool, other = bytearray(chance.randbytes(6 * size)), bytearray(chance.randbytes(6 * size))
    address, loose = client.register_buffer(pool), memoryview(other)
    wait_for(lambda: client._ops.memory.registrations[address].ready, "the pool is registered")
    values = [
        [part for at in starts for part in ((address + at, 4 * KiB), loose[at : at + 4 * KiB])]
        for starts in (range(i * 4 * KiB, 6 * size, 6 * 4 * KiB) for i in range(6))
    ]
    expected, (straight, copied) = (bytes(pool), bytes(other)), moved()
    assert kv.batch_put_from(keys, values) == [1] * 6
    assert moved() == (straight + 6 * size, copied + 6 * size)
    pool[:] = other[:] = bytes(6 * size)
    assert kv.batch_get_into(keys, values) == [2 * size] * 6
    assert (pool, other) == expected
    assert moved() == (straight + 12 * size, copied + 12 * size)
    client.unregister_buffer(address)
    assert kv.get_into(keys[0], memoryview(pool)[: 2 * size]) == 2 * size
    assert moved() == (straight + 12 * size, copied + 14 * size)


def test_a_batch_of_which_some_values_exist_already_writes_only_the_others(kv: Any) -> None:
    values = some_values(new_seed(), [200 * KiB] * 12)
    kv.batch_put(dict(islice(values.items(), 0, None, 3)), write_once=True)
    copied = moved()[1]
    assert kv.batch_put(values, write_once=True) == [1] * 12
    assert moved()[1] - copied == 8 * 200 * KiB
    assert kv.batch_put(values, write_once=True) == [1] * 12
    assert kv.batch_get(list(values)) == list(values.values())


@pytest.mark.parametrize("wait_ns", [1, 100_000, 300_000, 1_000_000, 3_000_000])
def test_python_finishes_whatever_step_the_native_call_has_reached(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, wait_ns: int
) -> None:
    monkeypatch.setattr(fast_path, "_wait_ns", lambda _: wait_ns)
    monkeypatch.setattr(fast_path, "TIME_PARTS", 20_000_000_000 // wait_ns)
    with client_of("Client", cluster, path="ucx", timeout_s=20.0) as kv:
        connected(kv, cluster)
        for _ in range(10):
            values = some_values(new_seed(), [100, 150 * KiB] * 8)
            assert kv.batch_put(values) == [1] * 16
            assert kv.batch_get(list(values)) == list(values.values())
        assert figure(kv, "allocations") == figure(kv, "ucx_quarantine_bytes") == 0
        kv.delete_range("")


def test_all_clients_and_threads_of_a_process_share_one_route_to_each_node(
    cluster: Cluster,
) -> None:
    def use(kv: Any) -> None:
        together.wait()
        assert kv.batch_get(list(values)) == list(values.values())

    values, together = some_values(1, [64 * KiB] * 20), threading.Barrier(8)
    shared = routes.rdma_of(ucx_library.options_for("ucx"))
    with cluster.client(path="ucx", timeout=20) as a, cluster.client(path="ucx", timeout=20) as b:
        a.batch_put(values)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(use, [a, b] * 4))
        assert shared.metrics()["routes_up"] == 2
        a.delete_range("")
    wait_for(lambda: shared._thread is None, "the worker is closed after the last client")
    assert not shared.context().regions._all


@pytest.mark.parametrize("trouble", ["interrupt", "close"])
def test_an_interrupted_registration_leaves_no_memory_registered(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    def disturbed(registration: UcxRegistration) -> None:
        really(registration)
        assert registration.ready
        if trouble == "interrupt":
            raise KeyboardInterrupt
        kv.close()

    really, shared = UcxRegistration.wait, routes.rdma_of(ucx_library.options_for("ucx"))
    with cluster.client(path="ucx", timeout=20) as kv:
        kv.put("disturbed", bytes(MiB))
        monkeypatch.setattr(UcxRegistration, "wait", disturbed)
        with suppress(KeyboardInterrupt):
            kv.register_buffer(bytearray(MiB))
    assert not shared.context().regions._all


def test_a_zero_copy_get_over_ucx_returns_a_copy(cluster: Cluster) -> None:
    values = some_values(new_seed(), [100, 300 * KiB, MiB])
    with client_of("Client", cluster, path="ucx", timeout_s=20.0) as kv:
        connected(kv, cluster)
        kv.batch_put(values)
        held = figure(kv, "ucx_values_held_total")
        views = kv.batch_get(list(values), zero_copy=True)
        assert [bytes(view) for view in views] == list(values.values())
        assert figure(kv, "ucx_values_held_total") - held == 2


def test_nothing_is_held_once_a_call_has_ended(kv: Any) -> None:
    kv.put("held", b"x" * MiB)
    assert kv.get("held") == b"x" * MiB
    kv.delete("held")
    wait_for(lambda: figure(kv, "memory_retiring_bytes") == 0, "its memory is free")
    assert figure(kv, "ucx_quarantine_bytes") == 0


def test_readers_see_one_value_or_the_other_while_it_is_overwritten(
    kv: Any, cluster: Cluster
) -> None:
    stopped, failures = threading.Event(), list[BaseException]()

    def overwrite() -> None:
        try:
            with client_of("Client", cluster, path="ucx", timeout_s=20.0) as writer:
                for i in range(10**9):
                    if stopped.is_set():
                        return
                    writer.put("torn", bytes([i % 256]) * (2 * MiB))
        except BaseException as e:
            failures.append(e)

    kv.put("torn", b"\0" * (2 * MiB))
    thread = threading.Thread(target=overwrite)
    thread.start()
    try:
        seen = set()
        ending = time.monotonic() + 60
        while len(seen) < 10 and time.monotonic() < ending and not failures:
            value = kv.get("torn")
            assert len(value) == 2 * MiB
            assert value == value[:1] * (2 * MiB)
            seen.add(value[0])
    finally:
        stopped.set()
        thread.join(30)
    assert not failures
    assert len(seen) >= 10


def test_mixed_traffic_of_many_threads_stays_right(cluster: Cluster) -> None:
    with Traffic(cluster, new_seed(), path="ucx") as traffic:
        traffic.go_on(200)


# -- where it cannot be


@pytest.mark.parametrize("kind", KINDS)
def test_forcing_ucx_fails_immediately_if_the_node_has_none(etcd: EtcdCluster, kind: str) -> None:
    def ask(kv: Any) -> None:
        for _ in range(1000):  # the first goes over the control connection
            kv.get("anything")

    with (
        make_cluster(etcd, 1, ucx="off") as without,
        client_of(kind, without, path="ucx", timeout_s=FOREVER_S) as kv,
        pytest.raises(ConfigError, match="the node offers no UCX"),
    ):
        ask(kv)


@pytest.mark.parametrize("kind", KINDS)
def test_auto_never_prefers_ucx_on_one_host_or_over_tcp(cluster: Cluster, kind: str) -> None:
    with client_of(kind, cluster, path="auto") as kv:
        values = some_values(1, [256 * KiB] * 40)
        kv.batch_put(values)
        assert kv.batch_get(list(values)) == list(values.values())
        assert figure(kv, "ucx_clients") == 0


def test_a_node_that_must_have_ucx_and_has_none_does_not_start(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UCX_TLS", "rc_verbs")
    cluster = make_cluster(etcd, 0)
    with cluster:
        node = cluster.add_node(wait=False)
        assert node.wait() != 0
        assert node.said("ucx = 'on'")


# -- trouble


@contextmanager
def as_by_default(kind: str, cluster: Cluster) -> Iterator[Any]:
    """Gives a client that uses UCX as the default path does with RDMA: where it works."""
    with pytest.MonkeyPatch.context() as patch:
        use = routes.RdmaUse.of("ucx", ())
        patch.setattr(routes.RdmaUse, "of", lambda *_: use)
        with client_of(kind, cluster, path="tcp", timeout_s=20.0) as kv:
            connected(kv, cluster)
            yield kv


def break_routes(shared: routes.Rdma) -> object:
    """Makes the next move fail after it has posted, as on a cut link. Keep the result alive.

    A real cut would crash the node, whose UCX emulates RDMA here. tests/rdma has that test.
    """

    @ffi.callback("void(p2pkv_rdma_transfer *, size_t, int, p2pkv_rdma_limits *)")
    def fail(transfers: Any, count: int, verb: int, limits: Any) -> None:
        for i in range(count):
            address = int(ffi.cast("uintptr_t", transfers[i].route))
            ucx_library.extension()[1].p2pkv_ucx_route_close(shared._mover, address)
            transfers[i].status = lib.P2PKV_RDMA_SILENT

    wait_for(lambda: shared.metrics()["routes_up"] == len(shared._routes) == 2, "all are up")
    for route in shared._routes.values():
        route.native.move = fail
    return fail


@pytest.mark.parametrize("call", ["get", "put"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_failed_rdma_transfer_falls_back_to_tcp_and_rdma_recovers(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, kind: str, call: str
) -> None:
    values = some_values(new_seed(), [200 * KiB] * 30)
    shared = routes.rdma_of(ucx_library.options_for("ucx"))
    with as_by_default(kind, cluster) as kv:
        if call == "get":
            kv.batch_put(values)
        fallbacks, _callback = shared.metrics()["fallbacks"], break_routes(shared)
        if call == "put":
            assert kv.batch_put(values) == [1] * 30
        assert kv.batch_get(list(values)) == list(values.values())
        wait_for(lambda: shared.metrics()["fallbacks"] == fallbacks + 2, "both are counted")
        wait_for(lambda: shared.metrics()["routes_up"] == 2, "the probes succeed")
        assert caplog.text.count("RDMA is suspended") == 2
        copied = moved()[1]
        assert kv.batch_get(list(values)) == list(values.values())
        assert moved()[1] - copied == 30 * 200 * KiB
        assert figure(kv, "allocations") == 0
        kv.delete_range("")
        wait_for(lambda: figure(kv, "ucx_quarantine_bytes") == 0, "the quarantine ends")


@pytest.mark.parametrize("kind", KINDS)
def test_a_value_that_is_replaced_while_it_is_read_is_read_again(
    cluster: Cluster, kind: str
) -> None:
    @ffi.callback("void(p2pkv_rdma_transfer *, size_t, int, p2pkv_rdma_limits *)")
    def replace_first(*arguments: Any) -> None:
        for route in known:
            route.native.move = really
        writer.put("replaced", b"n" * MiB)
        really(*arguments)

    shared = routes.rdma_of(ucx_library.options_for("ucx"))
    with as_by_default(kind, cluster) as kv, cluster.client(path="tcp") as writer:
        wait_for(lambda: shared.metrics()["routes_up"] == len(shared._routes) == 2, "all are up")
        writer.put("replaced", b"o" * MiB)
        known = list(shared._routes.values())
        really = known[0].native.move
        for route in known:
            route.native.move = replace_first
        assert kv.get("replaced") == b"n" * MiB
        kv.delete_range("")


def test_calls_take_tcp_where_ucx_cannot_be_opened_and_the_log_says_why_once_for_each_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ucx_library, "options_for", lambda *_: {"MAX_RMA_RAILS": "many"})
    values = some_values(1, [200 * KiB] * 30)
    with as_by_default("Client", cluster) as kv:
        assert kv.batch_put(values) == [1] * 30
        assert kv.batch_get(list(values)) == list(values.values())
        wait_for(lambda: caplog.text.count("MAX_RMA_RAILS=many") == 2, "the log has the reason")
        kv.delete_range("")


def traffic_until(kv: Any, values: dict[str, bytes], stop: threading.Event) -> list[str]:
    """Puts and gets until told; what came back wrong."""
    wrong = []
    while not stop.is_set():
        try:
            kv.batch_put(values, timeout=1.0)
            found = kv.batch_get(list(values), timeout=1.0)
        except P2PKVError:
            continue
        wrong += [k for k, f in zip(values, found, strict=True) if f not in (None, values[k])]
    return wrong


@pytest.mark.parametrize(
    ("trouble", "kind"),
    [
        ("killed", "Client"),
        ("paused", "AsyncClient"),
        pytest.param("killed", "AsyncClient", marks=pytest.mark.long),
        pytest.param("paused", "Client", marks=pytest.mark.long),
    ],
)
def test_ucx_traffic_recovers_after_a_node_is_killed_or_paused_mid_batch(
    etcd: EtcdCluster, kind: str, trouble: str
) -> None:
    """Its transfers fail or stand still; endpoints are made anew; no value is ever wrong."""
    values = some_values(new_seed(), [600 * KiB] * 20)
    stop, wrong = threading.Event(), list[list[str]]()
    with (
        make_cluster(etcd, 1) as cluster,
        client_of(kind, cluster, path="ucx", timeout_s=20.0) as kv,
    ):
        connected(kv, cluster)
        thread = threading.Thread(target=lambda: wrong.append(traffic_until(kv, values, stop)))
        thread.start()
        try:
            for _ in range(2):
                before = figure(kv, "ucx_values_held_total")
                wait_for(
                    lambda low=before: figure(kv, "ucx_values_held_total") > low,  # type: ignore[misc]
                    "traffic goes by UCX",
                )
                disturb(cluster["n0"], trouble)
                wait_for(lambda: kv.batch_put(values) == [1] * 20, "it serves again")
        finally:
            stop.set()
            thread.join(60)
        assert wrong == [[]]
        held = figure(kv, "ucx_values_held_total")
        assert kv.batch_get(list(values)) == list(values.values())
        assert figure(kv, "ucx_values_held_total") > held


def disturb(node: NodeProcess, trouble: str) -> None:
    if trouble == "killed":
        node.kill()
        node.start()
    else:
        node.pause()
        time.sleep(1.5)  # longer than the deadline of the calls under way
        node.resume()


@pytest.mark.timed
@pytest.mark.parametrize("kind", ["AsyncClient", "Client"])
def test_an_abandoned_rdma_write_is_quarantined_and_corrupts_no_value(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The node is stopped between ALLOC and the write, and wakes after the client has given up."""
    monkeypatch.setattr("p2pkv.calls.drivers.fast_path.FastPath.put", lambda *_: None)
    with (
        make_cluster(etcd, 1) as cluster,
        client_of(kind, cluster, path="ucx", timeout_s=20.0) as kv,
    ):
        connected(kv, cluster)
        kv.put("before", b"b" * MiB)
        node, store = cluster["n0"], RemotePut.run

        def stopped_store(*arguments: Any) -> None:
            node.pause()
            store(*arguments)

        with monkeypatch.context() as patch:
            patch.setattr(RemotePut, "run", stopped_store)
            with pytest.raises(DeadlineExceeded):
                kv.put("late", b"l" * (4 * MiB), timeout=0.5)
        node.resume()
        cluster.wait(lambda: figure(kv, "ucx_quarantine_bytes") >= 4 * MiB, "it is in quarantine")
        fill = {f"f{i}": bytes([i]) * MiB for i in range(200)}
        for key, value in fill.items():
            kv.put(key, value)
        found = kv.batch_get(list(fill))
        assert all(f in (None, v) for f, v in zip(found, fill.values(), strict=True))
        assert sum(f is not None for f in found) > 60
        assert kv.get("late") is None
        cluster.wait(lambda: figure(kv, "ucx_quarantine_bytes") == 0, "its time is over")
        assert figure(kv, "ucx_quarantine_unproven_bytes") == 0


CHILD = """
import sys, time
from p2pkv import Client
from p2pkv.calls.drivers.fast_path import FastPath
from p2pkv.transport.rdma.remote_memory import RemotePut
from p2pkv.config import ClientConfig, build

def never(*arguments):
    print("between", flush=True)
    time.sleep(600)

RemotePut.run = never
FastPath.put = lambda *arguments: None
kv = Client.from_config(build(ClientConfig, {
    "cluster": sys.argv[1], "path": "ucx", "timeout_s": 60.0,
    "etcd": {"endpoints": sys.argv[2:]},
}))
for i in range(1000):
    kv.put(f"child{i}", b"c" * (2 << 20))
"""


def test_the_allocation_of_a_killed_client_is_quarantined_and_then_freed(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine, "TICK_MAX_NS", 0)  # Its time stands still until it was seen.
    with make_cluster(etcd, 0) as cluster, embedded_node(cluster, "n0"), cluster.client() as kv:
        child = subprocess.Popen(
            [sys.executable, "-c", CHILD, cluster.name, *etcd.endpoints], stdout=subprocess.PIPE
        )
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == b"between\n"
            assert figure(kv, "allocations") == 1
            child.send_signal(signal.SIGKILL)
            cluster.wait(lambda: figure(kv, "ucx_quarantine_bytes") >= 2 * MiB, "in quarantine")
            assert figure(kv, "allocations") == 0
            monkeypatch.undo()
            cluster.wait(lambda: figure(kv, "ucx_quarantine_bytes") == 0, "its time is over")
            cluster.wait(lambda: figure(kv, "memory_retiring_bytes") == 0, "its memory is free")
        finally:
            child.kill()
            child.wait()
            child.stdout.close()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_puts_fall_back_to_tcp_when_too_much_memory_is_quarantined(
    etcd: EtcdCluster, kind: str
) -> None:
    with (
        make_cluster(etcd, 1, ucx_quarantine_s=600.0) as cluster,
        client_of(kind, cluster, path="ucx", timeout_s=20.0) as kv,
    ):
        connected(kv, cluster)
        for i in range(8):  # of 2 MiB each, a sixth of the memory
            child = subprocess.Popen(
                [sys.executable, "-c", CHILD, cluster.name, *etcd.endpoints],
                stdout=subprocess.PIPE,
            )
            with child:
                assert child.stdout is not None
                while not (line := child.stdout.readline()).startswith(b"between"):
                    assert line
                child.kill()
            want = (i + 1) * 2 * MiB
            cluster.wait(
                lambda low=want: figure(kv, "ucx_quarantine_bytes") >= min(low, 12 * MiB),  # type: ignore[misc]
                "in quarantine",
            )
            if figure(kv, "ucx_quarantine_bytes") > 12 * MiB:
                break
        before = figure(kv, "ucx_values_allocated_total")
        assert kv.put("on", b"o" * MiB) == 1
        assert kv.get("on") == b"o" * MiB
        assert figure(kv, "ucx_values_allocated_total") == before


# -- nothing is left behind


def descriptors(pid: int | str) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def mappings(pid: int | str) -> int:
    return Path(f"/proc/{pid}/maps").read_text().count("\n")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_many_clients_leave_nothing_behind(etcd: EtcdCluster, kind: str) -> None:
    """P2PKV_TEST_CONNECTS sets how many, one after the other."""
    with make_cluster(etcd, 1) as cluster, cluster.client() as watcher:
        node = cluster["n0"]
        watcher.put("value", b"v" * (256 * KiB))
        count = int(os.environ.get("P2PKV_TEST_CONNECTS", amount(30, 100)))

        def connect_some(times: int) -> None:
            for _ in range(times):
                with client_of(kind, cluster, path="ucx", timeout_s=20.0) as kv:
                    connected(kv, cluster)
                    assert kv.get("value") == b"v" * (256 * KiB)
                    kv.put("other", b"o" * (256 * KiB))

        def settled() -> bool:
            return figure(watcher, "ucx_clients") == 0 and figure(watcher, "sessions") <= 1

        def counts() -> list[int]:
            cluster.wait(settled, "the node has forgotten all clients")
            shared = routes.rdma_of(ucx_library.options_for("ucx"))
            wait_for(lambda: shared._thread is None, "the worker of this process is closed")
            return [look(pid) for look in LOOKS for pid in ("self", node.pid)]

        def is_as_before() -> bool:
            return all(a - b <= 10 for a, b in zip(counts(), before, strict=True))

        connect_some(20)
        before = counts()
        connect_some(count)
        # The node destroys its retired UCX workers in the background.
        wait_for(is_as_before, f"descriptors and mappings have grown from {before} to {counts()}")
        assert figure(watcher, "memory_retiring_bytes") == 0


LOOKS: list[Callable[[int | str], int]] = [descriptors, mappings]
