"""Puts that fit no reservation take their ALLOC and COMMIT within one native call."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from clusters import Cluster

from p2pkv.calls.drivers import fast_path
from p2pkv.calls.drivers.transfers import SharedTransfers
from p2pkv.testing.waiting import wait_for

MIB = 1 << 20


def batch(name):
    """Its 5 MiB exceed the largest reservation on a node of 64 MiB."""
    return {f"{{{name}}}{number}": os.urandom(MIB // 8 + number) for number in range(40)}


def spy_on(method):
    original = getattr(SharedTransfers, method)
    return mock.patch.object(SharedTransfers, method, autospec=True, side_effect=original)


@pytest.fixture(scope="module")
def node_of_64_mib(etcd):
    with Cluster(1, etcd=etcd, memory_limit_bytes=64 * MIB, checksums="always") as cluster:
        yield cluster


@pytest.mark.parametrize("checksums", ["never", "always"])
def test_values_arrive_whole_without_python(node_of_64_mib, monkeypatch, checksums):
    monkeypatch.setitem(fast_path.BLOCKING, "sleep_ns", 60 * 10**9)
    with node_of_64_mib.client(checksums=checksums, timeout=300) as kv:
        for _ in range(2):  # These connect, and make the mapping writable.
            kv.batch_put(batch("warm"))
        values = batch(checksums)
        kv.batch_put(dict(list(values.items())[::3]), write_once=True)
        kv.batch_put(batch("warm"))
        with spy_on("_fill") as fills:
            for _ in range(2):  # First some of the keys exist, and then all.
                assert kv.batch_put(values, write_once=True) == [1] * len(values)
        assert not fills.called
        assert kv.batch_get(list(values)) == list(values.values())


def test_python_continues_a_put_whose_node_responds_late(node_of_64_mib):
    with node_of_64_mib.client(timeout=300) as kv, ThreadPoolExecutor(1) as thread:
        values, node = batch("late"), node_of_64_mib["n0"]
        for _ in range(2):
            thread.submit(kv.batch_put, batch("warm")).result()
        with spy_on("resumed") as resumed:
            node.pause()
            try:
                put = thread.submit(kv.batch_put, values)
                wait_for(lambda: resumed.called, "Python has not taken the put over")
            finally:
                node.resume()
            assert put.result() == [1] * len(values)
        assert kv.batch_get(list(values)) == list(values.values())
