"""A fabric that fails, and clients that die, harm nobody."""

from __future__ import annotations

import asyncio
import mmap
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import fabric
import pytest
from hosts import Engine, Fork, KiB, Lab, MiB, Warnings, metric, rdma_metrics, value_of

from p2pkv import P2PKVError
from p2pkv.commands import survey
from p2pkv.server.monitoring import transports
from p2pkv.server.monitoring.overview import overview

VALUE = value_of("key", MiB)
PART_BYTES = 256 * KiB
"""A stalled link lets this much of a transfer through."""
POISON = b"\xa5" * (2 * MiB)
UD_TIMEOUT_S = 2
"""UCX gives up a connection attempt after this long. By default that takes up to five minutes."""

RAILS = ("client0", "client1")


def holds(buffer: memoryview, expected: bytes) -> bool:
    """Compares outside of an assertion, which would print megabytes."""
    return bytes(buffer[: len(expected)]) == expected


def is_served(engine: Engine, key: str = "key", value: bytes = VALUE) -> bool:
    engine.buffer[:] = POISON
    return engine.get(key) == value


@pytest.mark.short
def test_a_get_whose_link_fails_falls_back_to_tcp_and_rdma_recovers(lab: Lab) -> None:
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    engine.put("key", VALUE)
    warnings, by_socket = Warnings(), fabric.socket_bytes()
    fabric.stall("client0", PART_BYTES)
    assert is_served(engine)
    assert fabric.held_bytes("client0") > 0
    assert fabric.socket_bytes() - by_socket >= len(VALUE)
    lab.wait(lambda: warnings.lines, "the client says that RDMA has failed")
    for number in range(3):
        value = value_of("other", PART_BYTES, number)
        engine.put("other", value)
        assert is_served(engine, "other", value)
    assert len(warnings.lines) == 1
    assert "RDMA" in warnings.lines[0]
    assert engine.metrics()["fallbacks"] >= 1
    assert engine.metrics()["routes_up"] == 0

    engine.buffer[:] = POISON
    fabric.release("client0")
    assert holds(engine.buffer, POISON)
    engine.wait_for_rdma()
    with engine.without_copies():
        assert is_served(engine)


def test_rdma_does_not_write_to_the_buffer_after_a_get_times_out(lab: Lab) -> None:
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    engine.put("key", VALUE)
    engine.buffer[:] = POISON
    fabric.stall("client0", PART_BYTES)
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(engine.get, "key", timeout=3)
        lab.wait(lambda: not holds(engine.buffer, POISON[:PART_BYTES]), "the read is under way")
        lab["n0"].pause()  # The call would otherwise succeed by TCP.
        assert isinstance(call.exception(), P2PKVError)
    lab["n0"].resume()
    assert fabric.held_bytes("client0") > 0
    engine.buffer[:] = POISON
    fabric.release("client0")
    assert holds(engine.buffer, POISON)
    assert is_served(engine)


def test_a_stalled_get_larger_than_the_send_queue_writes_nothing_after_it_returns(lab: Lab) -> None:
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    engine.put("key", VALUE)
    pieces = [engine.buffer[start : start + KiB] for start in range(0, 2 * MiB, 2 * KiB)]
    fabric.stall("client0", 32 * KiB)
    assert engine.kv.get_into("key", pieces) == len(VALUE)
    assert holds(memoryview(b"".join(pieces)), VALUE)
    assert fabric.held_bytes("client0") > 0
    engine.buffer[:] = POISON
    fabric.release("client0")
    assert holds(engine.buffer, POISON)
    engine.wait_for_rdma()
    with engine.without_copies():
        assert is_served(engine)


def test_rdma_does_not_write_to_the_buffer_after_a_get_is_cancelled(lab: Lab) -> None:
    async def run() -> None:
        buffer = memoryview(mmap.mmap(-1, len(POISON), flags=mmap.MAP_PRIVATE))
        async with lab.async_client() as kv, asyncio.timeout(120):
            kv.register_buffer(buffer)
            await kv.put("key", VALUE)
            while not rdma_metrics()["direct_bytes"]:
                await kv.get_into("key", buffer)
            buffer[:] = POISON
            fabric.stall("client0", PART_BYTES)
            call = asyncio.create_task(kv.get_into("key", buffer))
            while holds(buffer, POISON[:PART_BYTES]):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            assert fabric.held_bytes("client0") > 0
            buffer[:] = POISON
            fabric.release("client0")
            assert holds(buffer, POISON)
            assert await kv.get_into("key", buffer) == len(VALUE)
            assert holds(buffer, VALUE)

    lab.start_nodes()
    asyncio.run(run())


def test_the_asyncio_client_falls_back_to_tcp_and_rdma_recovers(lab: Lab) -> None:
    async def is_read(kv) -> bool:
        return await kv.get("key") == VALUE

    async def run() -> None:
        async with lab.async_client() as kv, asyncio.timeout(120):
            await kv.put("key", VALUE)
            while not rdma_metrics()["copied_bytes"]:
                assert await is_read(kv)
            warnings = Warnings()
            fabric.cut("client0")
            assert await kv.put("key", VALUE) == 1
            assert await is_read(kv)
            fabric.mend()
            copied = rdma_metrics()["copied_bytes"]
            while rdma_metrics()["copied_bytes"] == copied:
                assert await is_read(kv)
                await asyncio.sleep(0.1)
            assert len(warnings.lines) == 1

    lab.start_nodes()
    asyncio.run(run())


def kill_a_writer(lab: Lab) -> None:
    """Kills a client whose put of VALUE has partly reached the node, and is partly held back."""

    def write() -> None:
        engine = Engine(lab).wait_for_rdma()
        fabric.stall("node0", PART_BYTES)
        engine.put("key", VALUE)

    writer = Fork(write)
    lab.wait(lambda: fabric.held_bytes("node0") > 16 * KiB, "the write is under way")
    assert writer.poll() is None
    writer.kill()


def test_a_client_that_is_killed_in_a_write_leaves_the_old_value(lab: Lab) -> None:
    lab.start_nodes(ucx_quarantine_s=3)
    old = value_of("key", MiB, "old")
    with lab.client(path="tcp") as kv:
        kv.put("key", old)
        kill_a_writer(lab)
        lab.wait(lambda: metric(kv, "ucx_quarantine_bytes") >= MiB, "the extent is in quarantine")
        fabric.mend()
        engine = Engine(lab).wait_for_rdma()
        with engine.without_copies():
            assert is_served(engine, "key", old)
        lab.wait(lambda: metric(kv, "ucx_quarantine_bytes") == 0, "the quarantine ends")


def give_a_write_up(lab: Lab) -> None:
    """Lets a put of VALUE end by TCP, while a part of its RDMA write is held back."""
    engine = Engine(lab).wait_for_rdma()
    fabric.stall("node0", PART_BYTES)
    assert engine.put("key", VALUE) == 1
    assert is_served(engine)


@pytest.mark.parametrize(
    "abandon", [pytest.param(kill_a_writer, marks=pytest.mark.short), give_a_write_up]
)
def test_a_late_write_lands_in_quarantined_memory_and_corrupts_no_value(
    lab: Lab, abandon: Callable[[Lab], None]
) -> None:
    """The node fills all its other memory before the rest of an abandoned write arrives."""
    lab.start_nodes(memory_limit_bytes=12 * MiB, ucx_quarantine_s=600)
    abandon(lab)
    with lab.client(path="tcp") as kv:
        lab.wait(lambda: metric(kv, "ucx_quarantine_bytes") >= MiB, "the extent is in quarantine")
        kv.delete("key")
        values = {key: value_of(key, 512 * KiB) for key in map(str, range(28))}
        for key, value in values.items():
            kv.put(key, value)
        pattern = VALUE[-16:] * 16
        arrived = lab["n0"].arena().count(pattern)
        fabric.release("node0")
        lab.wait(lambda: lab["n0"].arena().count(pattern) > arrived, "the late write arrives")
        found = dict(zip(values, kv.batch_get(values), strict=True))
        kept = [key for key in values if found[key] is not None]
        assert 0 < len(kept) < len(values)
        assert not [key for key in kept if found[key] != values[key]]


@pytest.mark.parametrize(("fault", "rail"), [(fabric.cut, "client0"), (fabric.unplug, "client1")])
def test_a_dead_rail_leaves_the_other_in_use(
    lab: Lab, fault: Callable[[str], None], rail: str
) -> None:
    lab.start_nodes(("node0", "node1"))
    engine = Engine(lab, RAILS).wait_for_rdma()
    fault(rail)
    assert engine.put("key", VALUE) == 1
    assert is_served(engine)
    lab.wait(lambda: engine.metrics()["routes_up"], "the route comes up on the other rail")
    by_socket = fabric.socket_bytes()
    with engine.without_copies():
        assert is_served(engine)
    assert fabric.socket_bytes() - by_socket < PART_BYTES


def test_replication_falls_back_to_tcp_while_the_rdma_link_between_nodes_is_stalled(
    lab: Lab,
) -> None:
    lab.start_nodes(("node0",), ("node1",), replication_factor=2)
    key = lab.key_of("n0")
    with lab.client(path="tcp") as kv:

        def is_pulled() -> bool:
            before = metric(kv, "replicated_by_rdma_bytes_total")
            assert kv.put(key, value_of(key, PART_BYTES)) == 2
            return metric(kv, "replicated_by_rdma_bytes_total") > before

        lab.wait(is_pulled, "the backup pulls by RDMA")
        fabric.stall("node1", PART_BYTES)
        assert kv.put(key, VALUE) == 2
        assert fabric.held_bytes("node1") > 0
        last = value_of(key, MiB, "last")
        assert kv.put(key, last) == 2
        fabric.release("node1")
        lab["n0"].kill()
        is_right = kv.get(key) == last
        assert is_right


def test_a_lost_packet_is_retransmitted_without_a_fallback(lab: Lab) -> None:
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    value = value_of("key", PART_BYTES)
    engine.put("key", value)
    by_socket = fabric.socket_bytes()
    with engine.without_copies(), ThreadPoolExecutor(1) as threads:
        fabric.cut("client0")
        sent, call = fabric.packets("client0"), threads.submit(is_served, engine, "key", value)
        while fabric.packets("client0") == sent:
            pass
        fabric.reconnect("client0")
        assert call.result()
    assert fabric.socket_bytes() - by_socket < len(value)


def test_status_warns_of_clients_that_fall_back_and_of_a_node_without_rdma(lab: Lab) -> None:
    def status() -> dict[str, Any]:
        assert is_served(engine)
        return overview(survey.observe(lab.client_config(timeout_s=60)))

    def warns(words: str) -> bool:
        return any(f.level == "warning" and words in f.message for f in status()["findings"])

    transports.TCP_BYTES_PER_S = 0  # The guest is slow.
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    engine.put("key", VALUE)
    lab.wait(lambda: status()["health"] == "ok", "the probe's time is over")
    assert status()["nodes"][0]["transport"] == "rdma"
    assert status()["transports"]["bytes"]["rdma"] >= 2 * len(VALUE)
    fabric.cut("client0")
    lab.wait(lambda: warns("clients move large values by TCP"), "the fallback shows")
    lab.start_node(("absent",), weight=0)
    lab.wait(lambda: warns("RDMA could not be started on n1"), "the node without RDMA shows")


def test_hosts_without_rdma_connectivity_use_tcp(lab: Lab) -> None:
    """UCX 1.13 can abort a process whose connection does not come about."""
    os.environ["UCX_UD_TIMEOUT"] = f"{UD_TIMEOUT_S}s"
    fabric.cut("node0")
    lab.start_nodes()
    warnings = Warnings()
    engine = Engine(lab)
    engine.put("key", VALUE)
    lab.wait(lambda: is_served(engine) and warnings.lines, "the client says that RDMA fails")
    for _ in range(6):
        time.sleep(UD_TIMEOUT_S)
        assert is_served(engine)
    assert fabric.packets("client0") > 0
    assert engine.metrics()["direct_bytes"] == 0
    assert len(warnings.lines) == 1
    fabric.mend()
    engine.wait_for_rdma()


PROGRAM = """
import sys, time, p2pkv
from p2pkv.transport.rdma import routes, ucx_library

def read(adapter, until):
    kv = p2pkv.Client(seeds=sys.argv[1], cluster=sys.argv[2], timeout=60, rdma_devices=[adapter])
    metrics = routes.rdma_of(ucx_library.options_for("auto", (adapter,))).metrics
    while kv.get("key") and not until(metrics()):
        time.sleep(0.2)
    return kv

sound = read("client0", lambda metrics: metrics["copied_bytes"])
end = time.monotonic() + 2
read("client1", lambda _: time.monotonic() > end).close()
unreachable = read("client1", lambda _: True)
"""


def test_a_program_exits_cleanly_with_established_and_pending_connections(lab: Lab) -> None:
    lab.start_nodes()
    with lab.client(path="tcp") as kv:
        kv.put("key", VALUE)
    fabric.cut("client1")
    packets = fabric.packets("client1")
    assert subprocess.run([sys.executable, "-c", PROGRAM, *lab.seeds, lab.name]).returncode == 0
    assert fabric.packets("client1") > packets
    assert lab["n0"].running
