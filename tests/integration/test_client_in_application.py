"""A client as a guest in its program: descriptors, signals, gevent, arguments of other types."""

from __future__ import annotations

import gc
import itertools
import os
import resource
import signal
import subprocess
import sys
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from types import FrameType
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from support import KINDS, client_of
from untimed import FOREVER_S

from p2pkv import Client, ConfigError, InvalidArgument, TooLarge
from p2pkv.calls.drivers import blocking_driver
from p2pkv.etcd_server import EtcdCluster
from p2pkv.host import descriptors
from p2pkv.protocol.wire import Usage
from p2pkv.testing.waiting import wait_for

KEYS = [f"k{n}" for n in range(32)]


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd) as cluster:
        yield cluster


# -- descriptors


@pytest.fixture
def few_descriptors() -> Iterator[int]:
    """Lowers the limit to one at which a client may take 100 more. Yields the program's share."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = (len(os.listdir("/proc/self/fd")) + 100) * 4 // 3
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
    yield limit // 4
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_the_connection_pool_leaves_spare_descriptors_and_closes_idle_connections(
    cluster: Cluster, few_descriptors: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    values, threads = dict.fromkeys(KEYS, b"v"), 40
    earlier = set(threading.enumerate())
    with cluster.client(timeout=FOREVER_S) as kv, ThreadPoolExecutor(threads) as pool:
        kv.batch_put(values)
        channels, free_with_one = kv._driver._channels, descriptors.free()
        cluster["n0"].pause()  # so that all calls overlap
        try:
            calls = [pool.submit(kv.batch_put, values) for _ in range(threads)]
            wait_for(
                lambda: (
                    channels.waiting + channels.count == threads or any(c.done() for c in calls)
                ),
                "each thread has a connection, or waits",
            )
        finally:
            cluster["n0"].resume()
        assert [call.result() for call in calls] == [[1] * len(KEYS)] * threads
        assert channels.count > 1
        assert descriptors.free() >= few_descriptors
        monkeypatch.setattr(blocking_driver, "UNUSED_S", 0.0)
        wait_for(lambda: channels.count == 1, "the unused ones are closed")
        wait_for(lambda: descriptors.free() > free_with_one - 10, "their descriptors are free")
        assert kv.batch_get(KEYS) == [b"v"] * len(KEYS)
    assert "p2pkv-upkeep" not in {thread.name for thread in set(threading.enumerate()) - earlier}


# -- signals


def interrupted(call: Callable[[], object], tried: list[str], raised: list[Exception]) -> str:
    """Raises a signal after the first call of a C function from a line that was not ``tried``.
    Returns what became of the exception, which is kept in ``raised``."""
    before, dropped = len(raised), []

    def handler(*_: object) -> None:
        raised.append(TimeoutError("the alarm"))
        raise raised[-1]

    def profile(frame: FrameType, event: str, function: object) -> None:
        line = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        if event == "c_return" and function is not sys.setprofile and line not in tried:
            tried.append(line)
            signal.raise_signal(signal.SIGUSR1)

    former, hook = signal.signal(signal.SIGUSR1, handler), sys.unraisablehook
    sys.unraisablehook = dropped.append  # Python itself drops what a finalizer raises
    gc.disable()  # The finalizer of another test's garbage may catch the alarm as an OSError.
    try:
        sys.setprofile(profile)
        try:
            call()
        finally:
            sys.setprofile(None)
    except TimeoutError:
        return "raised"
    finally:
        gc.enable()
        signal.signal(signal.SIGUSR1, former)
        sys.unraisablehook = hook
    return "raised" if dropped else "swallowed" if raised[before:] else "not reached"


@pytest.mark.parametrize(("path", "connected"), [("auto", True), ("tcp", True), ("auto", False)])
def test_the_exception_of_a_signal_handler_reaches_the_caller_from_any_step(
    cluster: Cluster, path: str, connected: bool
) -> None:
    key, value = cluster.key_of("n0"), bytes(200_000)
    for_python = type("ForPython", (list,), {})  # Native code leaves a subclass to an operation.
    with cluster.client(path=path, timeout=FOREVER_S) as kv:

        def calls() -> None:
            kv.put_from(key, for_python([value, b"end"]))
            assert kv.batch_get_range([key], [for_python([len(value), None])]) == [b"end"]
            assert kv.get_range(key, len(value)) == b"end"

        outcomes: list[str] = []
        tried: list[str] = []
        raised: list[Exception] = []  # their tracebacks must not keep ``close`` waiting
        while "not reached" not in outcomes:
            if connected or not outcomes:  # an interrupt closes the connections
                calls()
            outcomes.append(interrupted(calls, tried, raised))
    raised.clear()
    gc.collect()  # of what the interrupts have left half made
    assert len(outcomes) > 30
    assert [
        line for line, outcome in zip(tried, outcomes, strict=False) if outcome != "raised"
    ] == []


# -- gevent


def test_under_gevent_both_etcd_and_seeds_work(cluster: Cluster) -> None:
    pytest.importorskip("gevent")
    script = f"""
from gevent import monkey
monkey.patch_all()
import p2pkv
options = dict(cluster={cluster.name!r}, timeout={FOREVER_S})
with p2pkv.Client({list(cluster.etcd.endpoints)!r}, **options) as kv:
    print(kv.put("gevent", b"1"))
with p2pkv.Client(seeds=[{cluster.endpoint("n0")!r}], **options) as kv:
    print(kv.put("gevent", b"2"), kv.get("gevent"))
"""
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=40, check=False)
    assert done.stdout == "1\n1 b'2'\n", done.stderr


# -- arguments


@pytest.mark.parametrize("kind", KINDS)
def test_numbers_of_other_types_are_converted(cluster: Cluster, kind: str) -> None:
    with client_of(kind, cluster) as kv:
        for one in (1.0, np.int64(1), np.float32(1)):
            assert kv.put("number", b"v", min_replicas=one, ttl=60 * one, cost=one) == 1
            assert list(kv.scan_keys("number", page=100 * one)) == [(b"number", 1)]
        assert kv.get("number", timeout=Decimal(10)) == b"v"
        assert len(kv.scrub(bytes_per_s=1e9)) == 2
        if kind == "Client":  # AsyncClient has no such call.
            assert kv.report_usage(Usage("f", "m", {"lookups": 2.0}))
        kv.drain("n0", draining=0)


@pytest.mark.parametrize("kind", KINDS)
def test_an_unconvertible_argument_raises_an_error_that_names_it(
    cluster: Cluster, kind: str
) -> None:
    with client_of(kind, cluster) as kv:
        calls: dict[str, Callable[[Any], object]] = {
            "min_replicas": lambda bad: kv.put("k", b"v", min_replicas=bad),
            "page": lambda bad: list(kv.scan_keys(page=bad)),
            "bytes_per_s": lambda bad: kv.scrub(bytes_per_s=bad),
            "nodes": kv.scrub,
            "node": kv.drain,
            "targets": lambda bad: kv.batch_get_into(["k"], bad),
            "values": lambda bad: kv.batch_put_from(["k"], bad),
        }
        if kind == "Client":
            calls["usage"] = lambda bad: kv.report_usage(Usage("f", "m", {"lookups": bad}))
        for (name, call), bad in itertools.product(
            calls.items(), (1.5, "one", float("nan"), float("inf"), object())
        ):
            with pytest.raises(InvalidArgument, match=f"^{name}"):
                call(bad)
    with pytest.raises(ConfigError, match="near_cache_bytes"):
        Client(seeds=[cluster.endpoint("n0")], near_cache_bytes=[1])


def test_a_tensor_that_is_too_large_is_refused_before_it_is_copied(cluster: Cluster) -> None:
    broadcast = np.broadcast_to(np.zeros(1, "u1"), (16 << 20,))
    with cluster.client(limits={"value_bytes_max": 1 << 20}) as kv:
        tracemalloc.start()
        try:
            with pytest.raises(TooLarge):
                kv.put_tensor("tensor", broadcast)
            assert tracemalloc.get_traced_memory()[1] < broadcast.size
        finally:
            tracemalloc.stop()
