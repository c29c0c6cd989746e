"""What ``kv_hints`` keep in real nodes whose memory is flooded."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from clusters import Cluster
from envelopes import MEMORY_BYTES, action, envelope, flood, release, retain
from untimed import FOREVER_S

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.hints.retention import Retention
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

SIZE = 64 << 10
Start = Callable[..., Retention]


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd, memory_limit_bytes=MEMORY_BYTES, replication_factor=2) as cluster:
        yield cluster


@pytest.fixture
def start(cluster: Cluster) -> Iterator[Start]:
    with ExitStack() as stack:

        def start(**limits: Any) -> Retention:
            config = CacheConfig(unsized_timeout_s=60, lookup_timeout_s=60, **limits)
            retention = Retention(stack.enter_context(Cache(cluster.client(), config, owned=True)))
            stack.callback(retention.close)
            return retention

        yield start
    with cluster.client(timeout=60.0) as kv:
        kv.delete_range("kv:")


def names(name: str, count: int = 4) -> list[bytes]:
    return [f"kv:{name}/{i}".encode() for i in range(count)]


def put(cluster: Cluster, keys: list[bytes]) -> list[bytes]:
    with cluster.client(timeout=60.0) as kv:
        kv.batch_put(dict.fromkeys(keys, bytes(SIZE)), write_once=True)
    return keys


def wait_counted(retention: Retention, name: str, values: int) -> None:
    wait_for(lambda: retention.figures()[f"{name}_bytes_total"] == values * SIZE, f"not {name}")


def test_retained_values_outlive_a_flood_until_their_last_release(
    cluster: Cluster, start: Start
) -> None:
    retention = start()
    shared, first, second, _ = (put(cluster, names(name)) for name in "sabx")
    retention.apply(envelope(retain("a")), lambda: shared + first)
    retention.apply(envelope(retain("b")), lambda: shared + second)
    wait_counted(retention, "retained", 12)
    assert flood(cluster) == {*shared, *first, *second}
    retention.arrived("request", envelope(release("a")))
    wait_counted(retention, "released", 4)
    assert flood(cluster) == {*shared, *second}
    retention.arrived("request", envelope(release("b")))
    wait_counted(retention, "released", 12)
    with cluster.client(timeout=60.0) as kv:
        assert all(kv.batch_exists(shared + second))
    assert flood(cluster) == set()


def test_a_release_leaves_the_pins_of_another_engine(cluster: Cluster, start: Start) -> None:
    engines, keys = [start(), start()], put(cluster, names("a"))
    for engine in engines:
        engine.apply(envelope(retain("a")), lambda: keys)
        wait_counted(engine, "retained", 4)
    engines[0].apply(envelope(release("a")), list)
    wait_counted(engines[0], "released", 4)
    assert flood(cluster) == set(keys)


def test_a_value_that_is_saved_after_its_request_is_retained(
    cluster: Cluster, start: Start
) -> None:
    retention, keys = start(), names("a")
    put(cluster, keys[:1])
    retention.arrived("request", envelope(retain("a")))
    retention.finished("request", lambda: keys)
    wait_counted(retention, "retained", 1)
    put(cluster, keys[1:])
    wait_counted(retention, "retained", 4)
    assert flood(cluster) == set(keys)


def test_an_engine_retains_only_the_prefix_that_fits_its_byte_limit(
    cluster: Cluster, start: Start
) -> None:
    retention, keys = start(retain_bytes_max=3 * SIZE), put(cluster, names("a", 8))
    retention.apply(envelope(retain("a")), lambda: keys)
    wait_counted(retention, "retained", 3)
    assert retention.figures()["retain_refused_values_total"] == 5
    assert flood(cluster) == set(keys[:3])


def test_the_quota_of_nodes_limits_all_engines_together(cluster: Cluster, start: Start) -> None:
    retention, keys = start(), put(cluster, names("a", MEMORY_BYTES // SIZE // 2))
    retention.apply(envelope(retain("a")), lambda: keys)
    wait_for(lambda: retention.figures()["retained_bytes_total"], "nothing is retained")
    assert retention.figures()["retain_refused_values_total"]
    assert 0 < len(flood(cluster)) < len(keys)


KILLED = """
import os, signal, sys, time
from types import SimpleNamespace as Fields
from p2pkv import Client
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.hints.retention import Retention

config = CacheConfig(unsized_timeout_s=60, retain_ttl_max_s=2)
client = Client(cluster=sys.argv[1], etcd={"endpoints": sys.argv[2]})
retention = Retention(Cache(client, config))
payload = {"lease_id": "a", "ttl_s": float(sys.argv[3])}
retain = Fields(action_id="1", action_type="cpu.retain", action_version="1.0", payload=payload)
while not retention.figures()["retained_bytes_total"]:
    retention.apply(Fields(protocol_version="0.1", actions=[retain]), lambda: [b"kv:a/0"])
    time.sleep(0.05)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_pins_of_a_killed_engine_end_in_time(cluster: Cluster) -> None:
    put(cluster, names("a", 1))
    where = [cluster.name, ",".join(cluster.etcd.endpoints)]
    child = subprocess.run([sys.executable, "-c", KILLED, *where, str(FOREVER_S)], timeout=120)
    assert child.returncode == -9
    wait_for(lambda: not flood(cluster), "the pin does not end")


def test_bad_hints_are_counted_and_logged_once(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    retention = start()
    with caplog.at_level(logging.WARNING, "p2pkv"):
        for i in range(50):
            retention.arrived(str(i), envelope(action(f"unknown.{i}")))
    assert retention.figures()["hints_ignored_total"] == 50
    assert caplog.text.count("a hint is ignored") == 1
