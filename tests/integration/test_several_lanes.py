"""Large batches over several connections to each node."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from keyside import NEW, key_file
from support import figure
from untimed import FOREVER_S

from p2pkv import BatchError, Client, ClosedClient, InvalidArgument, TooLarge
from p2pkv.adapters.cache import Cache
from p2pkv.calls.drivers import lanes
from p2pkv.calls.drivers.value_batch import ValueBatch
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import until, wait_for

MIB = 1 << 20
LANES = 3
KEYS = [f"k{i}" for i in range(16)]
VALUES = [bytes([i]) * (MIB + i) for i in range(16)]


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd, read_threads=2) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    with Client.from_config(cluster.client_config(path="tcp", lanes=LANES)) as kv:
        kv.batch_put(zip(KEYS, VALUES, strict=True))
        yield kv


def test_a_large_batch_is_read_correctly_over_several_connections(kv: Client) -> None:
    def read() -> bool:
        buffers = [bytearray(len(value)) for value in VALUES]
        assert kv.batch_get_into(KEYS, buffers) == [len(value) for value in VALUES]
        assert buffers == VALUES
        return figure(kv, "data_connections") > LANES

    wait_for(read, "several connections to a node")


def test_misses_and_errors_keep_their_positions_in_the_batch_results(kv: Client) -> None:
    keys = [*KEYS[:7], "none", *KEYS[7:]]
    buffers = [bytearray(2 * MIB) for _ in keys]
    sizes = [len(value) for value in VALUES]
    assert kv.batch_get_into(keys, buffers) == [*sizes[:7], None, *sizes[7:]]
    buffers[-1] = bytearray(10)
    with pytest.raises(BatchError) as caught:
        kv.batch_get_into(keys, buffers)
    *others, last = caught.value.results
    assert others == [*sizes[:7], None, *sizes[7:-1]]
    assert isinstance(last, TooLarge)


def test_invalid_arguments_raise_before_anything_is_read(kv: Client) -> None:
    buffers: list[Any] = [bytearray(2 * MIB) for _ in KEYS]
    with pytest.raises(InvalidArgument, match="timeout"):
        kv.batch_get_into(KEYS, buffers, timeout=-1)
    with pytest.raises(InvalidArgument):
        kv.batch_get_into([*KEYS[:-1], ""], buffers)
    with pytest.raises(InvalidArgument):
        kv.batch_get_into(KEYS, [*buffers[:-1], bytes(2 * MIB)])
    assert not any(map(any, buffers))


def test_an_interrupt_waits_for_the_lanes_that_still_write(kv: Client, monkeypatch: Any) -> None:
    caller, began, left = threading.get_ident(), threading.Event(), threading.Event()
    late = []

    def begin(batch: ValueBatch, *_: Any) -> list[Any]:
        if threading.get_ident() == caller:
            began.wait(60)
        elif not began.is_set():
            began.set()
            left.wait(0.1)  # by now the caller waits for this lane
            signal.pthread_kill(caller, signal.SIGUSR1)
            late.append(left.wait(0.3))
        return [0] * len(batch.keys)

    monkeypatch.setattr(ValueBatch, "begin", begin)
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            kv.batch_get_into(KEYS[:9], [bytearray(MIB) for _ in range(9)])
        left.set()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert late == [False]


def test_a_closed_client_has_no_threads(cluster: Cluster) -> None:
    config = cluster.client_config(path="tcp", lanes=LANES)
    buffers = [bytearray(2 * MIB) for _ in KEYS]
    with Client.from_config(config) as kv:
        kv.batch_get_into(KEYS, buffers)
        assert [t for t in threading.enumerate() if t.name.startswith("p2pkv-lane")]
    assert not [t for t in threading.enumerate() if t.name.startswith("p2pkv-lane")]
    with pytest.raises(ClosedClient):
        kv.batch_get_into(KEYS, buffers)


# -- without the setting


@pytest.fixture(scope="module")
def keyed(etcd: EtcdCluster, tmp_path_factory: Any) -> Iterator[Cluster]:
    key = key_file(tmp_path_factory.mktemp("keys") / "key", NEW)
    with Cluster(1, etcd=etcd, key_file=key, memory_limit_bytes=128 * MIB) as cluster:
        yield cluster


@pytest.fixture
def threads(monkeypatch: Any) -> list[int]:
    """The thread of each part of a split. The caller leaves the other parts to the lanes."""
    found: list[int] = []
    transferring, for_caller = lanes.Split.transferring, lanes.Split.for_caller

    def noting(split: lanes.Split, items: list[int]) -> Any:
        found.append(threading.get_ident())
        return transferring(split, items)

    def only_the_first(split: lanes.Split) -> Iterator[list[int]]:
        wait_for(lambda: not split._unclaimed, "the lanes have begun")
        return for_caller(split)

    monkeypatch.setattr(lanes, "usable_cores", lambda: 64)
    monkeypatch.setattr(lanes.Split, "transferring", noting)
    monkeypatch.setattr(lanes.Split, "for_caller", only_the_first)
    return found


def calls_of(kv: Any) -> Iterator[tuple[Any, Any]]:
    """Yields each kind of large batch, with a check of its result."""
    values, buffers = [os.urandom(MIB + i) for i in range(16)], [bytearray(2 * MIB) for _ in KEYS]
    arrays = [np.frombuffer(value, np.uint8) for value in values]

    def arrived(start: int, sizes: list[int]) -> bool:
        return [b[:n] for b, n in zip(buffers, sizes, strict=True)] == [v[start:] for v in values]

    yield lambda: kv.batch_put(zip(KEYS, values, strict=True)), all
    yield lambda: kv.batch_get_into(KEYS, buffers), lambda sizes: arrived(0, sizes)
    values.reverse()
    yield lambda: kv.batch_put_from(KEYS, [[v[:9], v[9:]] for v in values]), all
    ranges = [(5, None)] * len(KEYS)
    yield lambda: kv.batch_get_into(KEYS, buffers, ranges=ranges), lambda sizes: arrived(5, sizes)
    yield lambda: kv.batch_get(KEYS), values.__eq__
    yield lambda: kv.batch_put_tensor(dict(zip(KEYS, arrays, strict=True))), all
    yield lambda: kv.batch_get_tensor(KEYS), lambda got: all(map(np.array_equal, got, arrays))


def test_every_large_batch_of_an_encrypted_client_is_spread(
    keyed: Cluster, threads: list[int]
) -> None:
    with keyed.client(path="tcp") as kv:
        kv.batch_put(zip(KEYS, VALUES, strict=True))
        kv.batch_get(KEYS)
        for call, is_right in calls_of(kv):
            threads.clear()
            assert is_right(call())
            assert len(threads) == lanes.AUTOMATIC_MAX
            assert threads.count(threading.get_ident()) == 1


async def test_every_large_batch_of_an_encrypted_asyncio_client_is_spread(
    keyed: Cluster, threads: list[int]
) -> None:
    async with keyed.async_client(path="tcp") as kv:
        await kv.batch_put(zip(KEYS, VALUES, strict=True))
        await kv.batch_get(KEYS)
        for call, is_right in calls_of(kv):
            threads.clear()
            assert is_right(await call())
            assert len(threads) == lanes.AUTOMATIC_MAX
            assert threads.count(threading.get_ident()) == 1
    assert not [t for t in threading.enumerate() if t.name.startswith("p2pkv-lane")]


def test_the_loads_and_saves_of_a_tenants_engine_are_spread(
    keyed: Cluster, threads: list[int]
) -> None:
    buffers = [bytearray(len(value)) for value in VALUES]
    with Cache(keyed.client(key_file=str(keyed.add_tenant("team"))), owned=True) as cache:
        cache.client.put("first", b"")
        assert cache.store(KEYS, VALUES) == [1] * len(KEYS)
        cache.load(KEYS, buffers)
    assert (buffers, len(threads)) == (VALUES, 2 * lanes.AUTOMATIC_MAX)


def test_other_batches_stay_whole(cluster: Cluster, keyed: Cluster, threads: list[int]) -> None:
    items = list(zip(KEYS, VALUES, strict=True))
    for where, options, batch in (
        (cluster, {"path": "tcp"}, items),
        (keyed, {}, items),
        (keyed, {"path": "tcp", "connections_max": 1}, items),
        (keyed, {"path": "tcp"}, items[:7]),
        (keyed, {"path": "tcp"}, [*items, (KEYS[0].encode(), b"the later put")]),
    ):
        with where.client(**options) as kv:
            for _ in range(2):
                kv.batch_put(batch)
    assert threads == []


def test_an_invalid_value_raises_before_any_part_is_put(keyed: Cluster, threads: list[int]) -> None:
    with keyed.client(path="tcp", **{"limits.value_bytes_max": 2 * MIB}) as kv:
        kv.batch_delete(KEYS)
        for last in "text", bytes(3 * MIB):
            with pytest.raises(InvalidArgument):
                kv.batch_put(zip(KEYS, [*VALUES[:-1], last], strict=True))
        assert not any(kv.batch_exists(KEYS))


def test_a_batch_that_exceeds_the_nodes_memory_is_put_without_an_error(
    etcd: EtcdCluster, threads: list[int]
) -> None:
    """The node cannot evict a value that is still arriving, and has room for only one."""
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=16 * MIB) as cluster,
        cluster.client(path="tcp", lanes=4, **{"limits.message_bytes_max": 10 * MIB}) as kv,
    ):
        kv.put("first", b"")
        assert kv.batch_put(dict.fromkeys(KEYS[:8], bytes(9 * MIB))) == [1] * 8
    assert len(threads) == 4


def test_the_caller_transfers_all_parts_if_no_thread_can_start(
    keyed: Cluster, monkeypatch: Any
) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with keyed.client(path="tcp", lanes=LANES) as kv, monkeypatch.context() as patch:
        kv.put("first", b"")
        patch.setattr(threading.Thread, "start", refuse)
        assert all(is_right(call()) for call, is_right in calls_of(kv))


async def test_a_cancelled_put_stops_its_lanes_and_cannot_overwrite_a_later_put(
    keyed: Cluster, threads: list[int]
) -> None:
    async with keyed.async_client(path="tcp", timeout=FOREVER_S) as kv:
        small = dict.fromkeys(KEYS, b"later")
        for _ in range(3):
            await kv.batch_put(zip(KEYS, VALUES, strict=True))
        threads.clear()
        os.kill(keyed["n0"].pid, signal.SIGSTOP)
        try:
            put = asyncio.create_task(kv.batch_put(zip(KEYS, VALUES, strict=True)))
            await until(lambda: len(threads) == lanes.AUTOMATIC_MAX, "all parts have begun")
            put.cancel()
            await asyncio.wait([put])
            assert (put.cancelled(), kv._lanes._busy) == (True, set())
        finally:
            os.kill(keyed["n0"].pid, signal.SIGCONT)
        await kv.batch_put(small)
        assert await kv.batch_get(KEYS) == list(small.values())


def test_one_lane_spreads_no_batch(keyed: Cluster, threads: list[int]) -> None:
    with keyed.client(path="tcp", lanes=1) as kv:
        for _ in range(3):
            kv.batch_put(zip(KEYS, VALUES, strict=True))
    assert not threads


async def test_no_lane_overtakes_a_cancelled_put(
    keyed: Cluster, threads: list[int], monkeypatch: Any
) -> None:
    async with keyed.async_client(path="tcp", timeout=FOREVER_S) as kv:
        await kv.put(KEYS[-1], b"first")
        await kv.batch_put(zip(KEYS, VALUES, strict=True))
        kv._driver.orphans[None] = set()  # As while a batch with a cancelled put is in flight.
        monkeypatch.undo()
        monkeypatch.setattr(lanes.Lanes, "start", lambda *_: pytest.fail("a lane was started"))
        assert len(set(threads)) > 1, "such a batch is normally spread"
        await kv.batch_put(zip(KEYS, VALUES, strict=True))
