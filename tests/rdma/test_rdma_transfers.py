"""On a sound fabric, values travel by RDMA, are not copied, and are right."""

from __future__ import annotations

import asyncio
import mmap
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fabric
import pytest
from hosts import Engine, Fork, KiB, Lab, MiB, metric, rdma_metrics, totals, value_of

from p2pkv.testing import selfdescribing
from p2pkv.transport.rdma.remote_memory import RemoteArena

PACKET_BYTES = 4 * KiB
BLOCK_BYTES = 256 * KiB
KEYS = [f"block {number}" for number in range(8)]
BATCH_BYTES = len(KEYS) * BLOCK_BYTES
BATCH = b"".join(value_of(key, BLOCK_BYTES) for key in KEYS)


def blocks_of(buffer: memoryview) -> list[memoryview]:
    return [buffer[start : start + BLOCK_BYTES] for start in range(0, BATCH_BYTES, BLOCK_BYTES)]


def put_batch(engine: Engine) -> list[int]:
    engine.buffer[:] = BATCH
    return engine.kv.batch_put_from(KEYS, blocks_of(engine.buffer))


def get_batch(engine: Engine) -> None:
    engine.buffer[:] = bytes(BATCH_BYTES)
    assert engine.kv.batch_get_into(KEYS, blocks_of(engine.buffer)) == [BLOCK_BYTES] * len(KEYS)
    is_right = bytes(engine.buffer) == BATCH
    assert is_right


def test_registered_buffers_travel_by_rdma_without_a_copy(lab: Lab) -> None:
    lab.start_nodes()
    engine = Engine(lab).wait_for_rdma()
    for transfer in (put_batch, get_batch):
        packets, by_socket = fabric.packets("client0"), fabric.socket_bytes()
        with engine.without_copies():
            transfer(engine)
        assert fabric.packets("client0") - packets >= BATCH_BYTES // PACKET_BYTES
        assert fabric.socket_bytes() - by_socket < BLOCK_BYTES


def test_unregistered_buffers_use_rdma_through_bounce_buffers(lab: Lab) -> None:
    """The value is larger than both slots together."""
    lab.start_nodes(memory_limit_bytes=48 * MiB)
    engine = Engine(lab).wait_for_rdma()
    value = value_of("large", 9 * MiB + 1)
    copied, by_socket = engine.metrics()["copied_bytes"], fabric.socket_bytes()
    engine.kv.put("large", value)
    is_right = engine.kv.get("large") == value
    assert is_right
    assert engine.metrics()["copied_bytes"] - copied == 2 * len(value)
    assert fabric.socket_bytes() - by_socket < MiB


def test_the_asyncio_client_transfers_registered_buffers_without_a_copy(lab: Lab) -> None:
    async def run() -> None:
        buffer = memoryview(mmap.mmap(-1, BATCH_BYTES, flags=mmap.MAP_PRIVATE))
        async with lab.async_client() as kv:
            kv.register_buffer(buffer)
            await kv.put("probe", value_of("probe", 32 * KiB))
            async with asyncio.timeout(60):
                while not rdma_metrics()["direct_bytes"]:
                    await kv.get_into("probe", buffer)
            before, by_socket = rdma_metrics(), fabric.socket_bytes()
            buffer[:] = BATCH
            await kv.batch_put_from(KEYS, blocks_of(buffer))
            buffer[:] = bytes(BATCH_BYTES)
            await kv.batch_get_into(KEYS, blocks_of(buffer))
        copied = rdma_metrics()["copied_bytes"] - before["copied_bytes"]
        totals["client_copied_bytes"] += copied
        is_right = bytes(buffer) == BATCH
        assert (is_right, copied) == (True, 0)
        assert rdma_metrics()["direct_bytes"] - before["direct_bytes"] >= 2 * BATCH_BYTES
        assert fabric.socket_bytes() - by_socket < BLOCK_BYTES

    lab.start_nodes()
    asyncio.run(run())


def test_a_value_larger_than_a_message_reaches_two_copies_by_rdma(lab: Lab) -> None:
    settings = {"limits": {"message_bytes_max": MiB}, "checksums": "always"}
    lab.start_nodes(("node0",), ("node1",), replication_factor=2, **settings)
    engine = Engine(lab, **settings).wait_for_rdma("large")

    def is_pulled() -> bool:
        engine.put("large", value_of("large", BLOCK_BYTES))
        return metric(engine.kv, "replicated_by_rdma_bytes_total") > 0

    async def put_by_asyncio() -> int:
        async with lab.async_client(path="ucx", **settings) as kv:
            return await kv.put("large", BATCH[::-1])

    lab.wait(is_pulled, "the backup pulls by RDMA")
    by_socket = fabric.socket_bytes()
    with engine.without_copies():
        assert engine.put("large", BATCH) == 2
        is_right = engine.get("large") == BATCH
    assert fabric.socket_bytes() - by_socket < BLOCK_BYTES
    assert asyncio.run(put_by_asyncio()) == 2
    is_right &= engine.get("large") == BATCH[::-1]
    assert is_right
    for stats in engine.kv.stats().values():
        assert (
            stats.figures.get("requests_write_total", 0) == stats.figures["bytes_staged_total"] == 0
        )


def test_a_client_killed_during_a_large_put_leaks_no_memory_and_leaves_the_old_value(
    lab: Lab,
) -> None:
    def put_half() -> None:
        write = RemoteArena.write

        def die(arena: RemoteArena, offsets: list[int], *_: object) -> None:
            write(arena, offsets, [MiB], [BATCH[:MiB]])
            os.kill(os.getpid(), signal.SIGKILL)

        RemoteArena.write = die
        Engine(lab).wait_for_rdma("large").put("large", BATCH)

    lab.start_nodes(limits={"message_bytes_max": MiB}, ucx_quarantine_s=1.0)
    assert Fork(put_half).wait() == -signal.SIGKILL
    kv = lab.client(path="tcp")
    lab.wait(lambda: metric(kv, "memory_used_bytes") < MiB, "the allocation is freed")
    assert kv.get("large") == value_of("large", 32 * KiB)


@pytest.fixture
def several_rails(ucx: str) -> None:
    if b"MAX_RMA_RAILS" not in Path(ucx).read_bytes():
        pytest.skip("this UCX uses only one adapter for the reads and writes of a connection")


@pytest.mark.usefixtures("several_rails")
def test_transfers_are_spread_over_both_nics(lab: Lab) -> None:
    lab.start_nodes(("node0", "node1"))
    engine = Engine(lab, ("client0", "client1")).wait_for_rdma()
    for transfer in (put_batch, get_batch):
        before = {name: fabric.cable_bytes(name) for name in fabric.ADAPTERS}
        with engine.without_copies():
            transfer(engine)
        carried = {name: fabric.cable_bytes(name) - before[name] for name in before}
        assert min(carried.values()) > BATCH_BYTES // 4, carried


def test_no_value_is_torn_by_overwrites_and_eviction(lab: Lab) -> None:
    """The writer uses TCP, which is faster here, and turns the node's memory over many times."""
    lab.start_nodes(memory_limit_bytes=4 * MiB)
    engine = Engine(lab).wait_for_rdma()
    versions: set[str] = set()
    ended = False

    def write() -> None:
        version = 0
        while not ended:
            version += 1
            writer.put("read", value_of("read", BLOCK_BYTES, version))
            writer.put(f"filler {version}", value_of("filler", BLOCK_BYTES, version))

    with lab.client(path="tcp") as writer, ThreadPoolExecutor(1) as threads:
        writing = threads.submit(write)
        try:
            with engine.without_copies():
                while len(versions) < 40 and not writing.done():
                    if (value := engine.get("read")) is not None:
                        version, damage = selfdescribing.read("read", value)
                        assert damage is None
                        versions.add(version)
        finally:
            ended = True
        writing.result()
        assert not writer.exists("filler 1")


def test_a_read_whose_value_is_deleted_and_overwritten_in_flight_is_a_miss(lab: Lab) -> None:
    """The switch keeps the read's requests back until the value's memory has been used again."""
    lab.start_nodes(memory_limit_bytes=4 * MiB)
    engine = Engine(lab).wait_for_rdma()
    engine.put("read", value_of("read", BLOCK_BYTES, "old"))
    with lab.client(path="tcp") as writer, ThreadPoolExecutor(1) as threads:
        writer.exists("read")
        fabric.block("node0")
        held = fabric.held_bytes("node0")
        reading = threads.submit(engine.get, "read")
        lab.wait(lambda: fabric.held_bytes("node0") > held, "the read is posted")
        writer.delete("read")
        for number in range(4):
            writer.put(f"filler {number}", value_of("filler", BLOCK_BYTES))
        fabric.release("node0")
        is_miss = reading.result() is None
        assert is_miss


@pytest.mark.short
def test_two_copies_travel_by_rdma_and_survive_a_failover(lab: Lab) -> None:
    lab.start_nodes(("node0",), ("node1",), replication_factor=2)
    keys = [lab.key_of(node.name) for node in lab]
    engine = Engine(lab).wait_for_rdma(*keys)

    def replicated() -> list[float]:
        return [metric(engine.kv, f"replicated_by_{way}_bytes_total") for way in ("tcp", "rdma")]

    def is_pulled(key: str) -> bool:
        before = replicated()[1]
        engine.put(key, value_of(key, BLOCK_BYTES))
        return replicated()[1] > before

    for key in keys:
        lab.wait(lambda key=key: is_pulled(key), f"the backup of {key} pulls by RDMA")
    before, by_socket = replicated(), fabric.socket_bytes()
    packets = fabric.packets("client0")
    with engine.without_copies():
        assert put_batch(engine) == [2] * len(KEYS)
        get_batch(engine)
    assert fabric.packets("client0") - packets >= 2 * BATCH_BYTES // PACKET_BYTES
    assert fabric.socket_bytes() - by_socket < BATCH_BYTES // 2
    by_tcp, by_rdma = (now - then for now, then in zip(replicated(), before, strict=True))
    totals["replicated_by_tcp_bytes"] += int(by_tcp)
    assert (by_tcp, by_rdma) == (0, BATCH_BYTES)

    lab[engine.kv.locate(KEYS)[0].member.node].kill()
    direct = engine.metrics()["direct_bytes"]
    get_batch(engine)
    assert engine.metrics()["direct_bytes"] > direct


def test_only_a_trusted_tenant_uses_the_trusted_fabric_of_an_encrypted_cluster(lab: Lab) -> None:
    lab.use_a_key()
    lab.start_nodes(encrypt=True, rdma_trusted=True)
    plain = Engine(lab, ("client1",), key_file=str(lab.add_tenant("plain")))
    trusted = Engine(lab, key_file=str(lab.add_tenant("trusted", trusted=True)))
    packets = fabric.packets("client1")
    plain.put(KEYS[0], value_of("plain", BLOCK_BYTES))
    trusted.wait_for_rdma()
    with trusted.without_copies():
        put_batch(trusted)
        get_batch(trusted)
    is_its_own = plain.get(KEYS[0]) == value_of("plain", BLOCK_BYTES)
    assert is_its_own
    assert fabric.packets("client1") == packets
