"""A limit of a connection or a session slows a call down, and never fails it.

The suite exceeds the limits once on each transport. The ``long`` cases exceed them tenfold, on
each way of ``every_way.py`` that such a call can take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from beyond_limits import (
    CRAMPED,
    EVICTING,
    NAMED_WAYS,
    ROOMY,
    SMALL_MEMORY,
    UCX_OVER_LOOPBACK,
    client_options,
    concurrent_batches,
    concurrent_calls,
    large_gets,
    one_batch,
    pins,
    run,
    tensors,
    together,
    views,
)
from clusters import Cluster
from every_way import LARGE, LIMITS, MIB
from support import client_of, figure
from untimed import FOREVER_S

from p2pkv import NodeThread
from p2pkv.clock import monotonic, seconds
from p2pkv.errors import DeadlineExceeded
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.requests import AwaitSignal, Operation, Signal
from p2pkv.protocol.wire import PutOptions
from p2pkv.transport.rdma.ucx_library import doctor

HAS_UCX = doctor({"TLS": "tcp"}).usable
USABLE = sorted(name for name, way in NAMED_WAYS.items() if way.path != "ucx" or HAS_UCX)
OF_BATCHES = [name for name in USABLE if not NAMED_WAYS[name].coalesced]
"""Only calls for a single key are coalesced."""
OF_HUGE_BATCHES = [
    name for name in OF_BATCHES if NAMED_WAYS[name].native or name.startswith("AsyncClient-ucx")
]
"""The native call leaves a batch that exceeds a message to Python anyway."""
Run = Callable[..., None]


@pytest.fixture(scope="module")
def run_check(etcd: EtcdCluster) -> Iterator[Run]:
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for variable in UCX_OVER_LOOPBACK.items():
            patch.setenv(*variable)

        @cache
        def cluster_with(nodes: int, evicts: bool) -> Cluster:
            options = (CRAMPED if evicts else ROOMY) | {"ucx": "on" if HAS_UCX else "off"}
            return stack.enter_context(Cluster(nodes, etcd=etcd, **options))

        @cache
        def embedded(evicts: bool) -> NodeThread:
            return stack.enter_context(NodeThread(cluster_with(0, evicts).node_config("embedded")))

        def run_check(check: Any, name: str, times: int, evicts: bool = False) -> None:
            way, evicts = NAMED_WAYS[name], evicts or check in EVICTING
            if way.client == "embedded":  # Each timeout has a client of its own.
                run(check, way, embedded(evicts).client(FOREVER_S + USABLE.index(name)), times)
                return
            with client_of(way.client, cluster_with(1, evicts), **client_options(way)) as kv:
                run(check, way, kv, times)

        yield run_check


def cases(checks: list[Any], *ways: str) -> list[Any]:
    return [
        pytest.param(check, way, id=f"{check.__name__}-{way}")
        for check in checks
        for way in ways
        if way in USABLE
    ]


@pytest.mark.parametrize(
    ("check", "way"),
    [
        *cases([one_batch], "Client-shm-native", "Client-zmq-native"),
        *cases([concurrent_batches], "AsyncClient-ucx-python", "AsyncClient-tcp-native"),
        *cases([views], "Client-shm-native", "AsyncClient-shm-native"),
        *cases([concurrent_calls, *EVICTING], "Client-tcp-native", "AsyncClient-shm-native"),
    ],
)
def test_just_beyond_the_limits(run_check: Run, check: Any, way: str) -> None:
    run_check(check, way, 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("check", "way"),
    [
        *cases([concurrent_calls, views, *EVICTING], *USABLE),
        *cases([concurrent_batches], *OF_BATCHES),
        *cases([one_batch, tensors, pins], *OF_HUGE_BATCHES),
        *cases([large_gets], "AsyncClient-tcp-native"),
    ],
)
def test_at_ten_times_the_limits(run_check: Run, check: Any, way: str) -> None:
    run_check(check, way, 10)


def test_concurrent_large_puts_do_not_compete_for_memory(run_check: Run) -> None:
    """A put that finds the memory allocated is retried at first, but fails after two seconds."""

    def check(kv: Any, times: int) -> None:
        before, puts = figure(kv, "requests_alloc_total"), times * SMALL_MEMORY // LARGE
        together(kv, "put", [(f"k{n}", bytes(LARGE)) for n in range(puts)])
        assert figure(kv, "requests_alloc_total") - before == puts

    run_check(check, "AsyncClient-tcp-native", 3, evicts=True)


def test_a_large_put_that_has_no_connection_yet_blocks_no_other(etcd: EtcdCluster) -> None:
    """The node's memory admits one of the puts at a time, and the later one has the connection."""
    value, resumed = bytes(SMALL_MEMORY // 3), Signal()
    with (
        Cluster(1, etcd=etcd, **CRAMPED) as cluster,
        cluster.client(connections_max=1, limits=LIMITS) as kv,
        ThreadPoolExecutor(2) as threads,
    ):
        kv.put("first", b"")
        channels = kv._driver._channels

        def late_put() -> Operation[int]:
            yield AwaitSignal(resumed, monotonic() + seconds(FOREVER_S))
            return (yield from kv._ops.put("late", value, PutOptions(), None))

        late = threads.submit(kv._driver.run, late_put())
        try:
            cluster.wait(lambda: not channels.idle, "the connection is in use")
            early = threads.submit(kv.put, "early", value)
            cluster.wait(lambda: channels.waiting, "the other put waits for it")
            with pytest.raises(DeadlineExceeded, match="connections are in use"):
                kv.put("impatient", value, timeout=0.01)
        finally:
            resumed.set()
        assert late.result() == early.result() == 1


def test_a_write_that_waits_for_the_disk_may_be_overtaken_by_any_number_of_others(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    """With two requests in flight, the node remembers only the last four writes."""
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 256 * MIB}
    config = disk | {"memory_limit_bytes": SMALL_MEMORY, "limits": {"inflight_max": 2}}
    with Cluster(1, etcd=etcd, **config) as cluster, client_of("AsyncClient", cluster) as kv:
        keys = [f"k{n}" for n in range(8)]
        for count, key in enumerate(keys, 1):
            kv.put(key, bytes(3 * MIB))
            # Otherwise the next puts could evict the value before it is written.
            cluster.wait(lambda n=count: figure(kv, "disk_written_total") >= n, "it is on disk")

        async def pin_beside_puts(key: str) -> list[bool]:
            pinning = asyncio.create_task(kv._client.pin([key]))
            while not pinning.done():
                await kv._client.put("other", b"")
            return await pinning

        for key in keys:
            assert kv._loop.run(pin_beside_puts(key)) == kv.unpin([key]) == [True]
