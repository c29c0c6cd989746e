"""Large batches over several connections to each node."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from clusters import Cluster
from support import figure

from p2pkv import BatchError, Client, ClosedClient, InvalidArgument, TooLarge
from p2pkv.drivers.parallel_reads import Lanes
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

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
        return figure(kv, "data_connections") >= 2 * LANES

    wait_for(read, "as many connections as lanes to both nodes")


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


def test_an_interrupt_waits_for_the_lanes_that_still_write(kv: Client) -> None:
    caller, mine_done, left = threading.get_ident(), threading.Event(), threading.Event()
    late = []

    def read(keys: list[str], buffers: list[bytearray], timeout: float) -> list[Any]:
        if threading.get_ident() == caller:
            mine_done.set()
        elif keys[-1] == KEYS[-1]:
            mine_done.wait(10)
            left.wait(0.1)  # by now the caller waits for this lane
            signal.pthread_kill(caller, signal.SIGUSR1)
            late.append(left.wait(0.3))
        return [len(buffer) for buffer in buffers]

    lanes = Lanes(kv._ops)
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            lanes.read(read, KEYS, [bytearray(len(value)) for value in VALUES], None)
        left.set()
    finally:
        lanes.close()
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
