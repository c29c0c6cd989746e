"""The client's guarantees hold on every way of a get and a put (see ``every_way.py``).

All ways share one node. A test that pauses the node makes the calls of all ways at once, so that
their deadlines run out together.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from clusters import Cluster
from every_way import LIMITS, MIB, SHAPES, WAYS, Caller, Way
from support import client_of
from untimed import FOREVER_S

from p2pkv import NodeThread
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.errors import CorruptValue, DeadlineExceeded, Indeterminate, Stalled, Unreachable
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.requests import Request
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma.ucx_library import doctor

HAS_UCX = doctor({"TLS": "tcp"}).usable
USABLE = [way for way in WAYS if way.path != "ucx" or HAS_UCX]
MEMORY = 256 * MIB
"""This leaves every caller room for a reservation."""
SHORT_S = 0.1
LATE = (DeadlineExceeded, Stalled, Unreachable)
Callers = dict[str, Caller]


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        options = {"checksums": "always", "ucx": "on" if HAS_UCX else "off", "bucket_count": 4}
        with Cluster(0, etcd=etcd, limits=LIMITS, memory_limit_bytes=MEMORY, **options) as cluster:
            cluster.add_node()
            yield cluster


@pytest.fixture(scope="module")
def callers(cluster: Cluster) -> Iterator[Callers]:
    """One for each way. Their keys belong to n0, which is a neighbour of the embedded node."""
    with ExitStack() as stack:
        node = stack.enter_context(NodeThread(cluster.node_config("embedded")))
        cluster.wait_settled(["n0", "embedded"])
        callers = {}
        for number, way in enumerate(USABLE):
            if way.client == "embedded":
                kv = node.client(FOREVER_S + number)  # Each timeout has a client of its own.
            else:
                path = "auto" if way.path == "shm" else way.path
                options = {"checksums": "always", "limits": LIMITS, "timeout_s": FOREVER_S}
                client = client_of(way.client, cluster, path=path, **options)
                kv = stack.enter_context(client)
            callers[str(way)] = Caller(way, kv, cluster.key_of("n0", number))
        yield callers


@pytest.fixture(scope="module")
def flip_a_bit(cluster: Cluster) -> Iterator[Callable[[str], None]]:
    """Damages a key's value in n0's memory. The index finds it faster than a search would."""
    with cluster.client(timeout=FOREVER_S) as kv, cluster["n0"].arenas[0].open("r+b", 0) as arena:

        def place_of(key: str) -> Any:
            return kv.exists(key) and kv._ops.router.published.places([key.encode()])[0]

        def flip(key: str) -> None:
            at = wait_for(lambda: place_of(key), "the index has the key").offset + 17
            os.pwrite(arena.fileno(), bytes([os.pread(arena.fileno(), 1, at)[0] ^ 1]), at)

        yield flip


def warmed_up(caller: Caller, shape: str) -> bytes:
    """Waits until the caller's connection stands, and returns the value that its key then has."""
    wait_for(lambda: caller.put(shape) and caller.path == caller.way.path, f"{caller.way} connects")
    value = bytes(caller.memory)
    assert caller.get(shape) == value, caller.way
    return value


@contextmanager
def paused(cluster: Cluster) -> Iterator[None]:
    cluster["n0"].pause()
    try:
        yield
    finally:
        cluster["n0"].resume()


def at_once(callers: Callers, call: Callable[[Caller], Any]) -> dict[str, Any]:
    """Makes the call on every way, and returns the result or the exception of each."""
    with ThreadPoolExecutor(len(callers)) as threads:
        futures = {name: threads.submit(call, caller) for name, caller in callers.items()}
    return {name: future.exception() or future.result() for name, future in futures.items()}


@pytest.mark.parametrize("way", USABLE, ids=str)
def test_each_caller_uses_the_code_path_that_it_is_named_after(
    callers: Callers, way: Way, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller, sent, transmit = callers[str(way)], [], DataConnection._transmit
    shared: set[str] = set()

    def recording(connection: DataConnection, message: Request, at_once: bool) -> None:
        if connection.session.of_client:
            sent.append(message.kind.name)
            if len(getattr(message.body, "keys", ())) > 1:
                shared.add(message.kind.name)
        transmit(connection, message, at_once)

    def messages_of(call: Callable[[str], Any]) -> str:
        sent.clear()
        call("flat")
        return " ".join(dict.fromkeys(sent))

    warmed_up(caller, "flat")
    monkeypatch.setattr(DataConnection, "_transmit", recording)
    # A call leaves its way now and then: to renew a reservation, or when the node is slow.
    seen = set()
    for _ in range(200):
        seen.add((messages_of(caller.put), messages_of(caller.get)))
        if (way.put, way.get) in seen:
            break
    assert (way.put, way.get) in seen
    assert shared >= {way.put.split()[0], way.get} if way.coalesced else not shared
    assert way.reserves or any(native.committing for native in caller.natives)
    assert (caller.client._ops.router.published.reader is not None) == way.index


@pytest.mark.parametrize("way", USABLE, ids=str)
def test_a_flipped_bit_raises_and_the_value_is_dropped(
    callers: Callers, flip_a_bit: Callable[[str], None], way: Way
) -> None:
    caller = callers[str(way)]
    for shape in SHAPES:
        warmed_up(caller, shape)
        flip_a_bit(caller.key)
        with pytest.raises(CorruptValue, match="arena offset"):
            caller.get(shape)
        wait_for(lambda: not caller.kv.exists(caller.key), f"the value is dropped ({shape})")


@pytest.mark.parametrize("shape", [shape for shape in SHAPES if shape != "bytes"])
def test_a_get_ends_at_its_deadline_and_never_writes_to_its_buffer_afterwards(
    cluster: Cluster, callers: Callers, shape: str
) -> None:
    values = {name: warmed_up(caller, shape) for name, caller in callers.items()}
    with paused(cluster):
        outcomes = at_once(callers, lambda caller: caller.get(shape, SHORT_S))
        for caller in callers.values():
            caller.memory[:] = b"x" * caller.way.size
    for name, caller in callers.items():
        needs_no_node = caller.way.index and outcomes[name] == values[name]
        assert isinstance(outcomes[name], LATE) or needs_no_node, name
        assert caller.get("bytes") == values[name], name  # The late answer comes before this one.
        assert caller.memory.count(b"x") == caller.way.size, name


@pytest.mark.parametrize("shape", SHAPES[:3])
def test_a_put_ends_at_its_deadline_and_never_undoes_a_later_one(
    cluster: Cluster, callers: Callers, shape: str
) -> None:
    for caller in callers.values():
        warmed_up(caller, shape)
    with paused(cluster):
        outcomes = at_once(callers, lambda caller: caller.put(shape, SHORT_S))
        to_cancel = {name for name, caller in callers.items() if caller.has_writes_to_cancel}
        # The later puts wait beside the earlier ones, so the node may find them in either order.
        waking = threading.Timer(SHORT_S, cluster["n0"].resume)
        waking.start()
        later = at_once(callers, lambda caller: caller.put(shape))
        waking.join()
    for name, caller in callers.items():
        assert isinstance(outcomes[name], (Indeterminate, *LATE)), name
        # One put rarely overtakes another, so the protection against that is checked as well.
        assert name in to_cancel or not isinstance(outcomes[name], Indeterminate), name
        assert not caller.has_writes_to_cancel, name
        assert caller.get(shape) == later[name], name
