"""The examples that need nothing but numpy, as they stand."""

from __future__ import annotations

import importlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq
from clusters import Cluster

from p2pkv.calls.operations.prefixes import Prefix, PrefixPart
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

EXAMPLES = Path(__file__).parent.parent.parent / "examples"


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd, name="default") as cluster:
        yield cluster


def run(cluster: Cluster, name: str, *arguments: str) -> str:
    where = "--etcd-endpoints", ",".join(cluster.etcd.endpoints)
    command = [sys.executable, str(EXAMPLES / name), *where, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_image_features_and_text_come_in_one_batch_from_one_node(cluster: Cluster) -> None:
    said = run(cluster, "multimodal.py")
    assert "in one batch from n" in said
    assert said.splitlines()[-1] == "equal"


def test_routing_by_prefix_and_the_store_both_save_work(cluster: Cluster) -> None:
    rows = run(cluster, "route_trace.py", "--requests=100").replace("%", "").splitlines()[2:]
    own, computed = ([float(row.split()[column]) for row in rows] for column in (2, 4))
    assert computed[3] == computed[4] == computed[5] <= computed[2] < min(computed[:2])
    assert own[5] > max(own[3:5])


@pytest.fixture
def example(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(EXAMPLES)
    return importlib.import_module("route_trace")


def test_the_router_waits_for_a_prefix_only_if_the_store_has_lost_it(
    cluster: Cluster, example: Any
) -> None:
    context, blocks = zmq.Context(), list(range(10))
    chain = example.prefixes(blocks, 1)
    with cluster.client() as kv:
        idle, busy = (example.Engine(context, kv, 100) for _ in range(2))
        feeds = [idle.feed, busy.feed]
        busy.use_own(blocks)
        busy.use_store(blocks, b"r/", b"x")
        busy.publish()
        busy.watcher.look()
        assert [example.choose(chain, feeds, [0, wait]) for wait in (0.5, 5)] == [1, 0]
        for load, nodes, chosen in (0.0, "", 0), (0.9, "", 1), (0.9, "ab", 0):
            stored = Prefix(10, {"a": PrefixPart(10, load)})
            assert example.choose(chain, feeds, [0, 5], stored, nodes) == chosen
        kv.delete("r/2")
        busy.watcher.look()
        busy.use_store([99], b"r/", b"x")
        busy.publish()
    context.destroy(linger=0)
    assert busy.feed.matches(chain, "CPU") == 2
    assert [example.choose(chain, feeds, [0, wait]) for wait in (5, 9)] == [1, 0]


def test_the_router_prefers_the_host_that_has_the_blocks(example: Any) -> None:
    context, chain = zmq.Context(), example.prefixes(range(10), 1)
    # libzmq may crash if a context ends while a socket waits for an inproc address to be bound.
    publisher = context.socket(zmq.PUB)
    publisher.bind("inproc://events")
    far, near = feeds = [example.Feed(context, "inproc://events") for _ in range(2)]
    context.destroy(linger=0)
    far.has["STORAGE"].update(chain[:2])
    near.has["STORAGE"].update(chain[:2])
    near.has["CPU"].update(chain[2:])
    assert [example.choose(chain, feeds, [0, wait], by_host=True) for wait in (0.5, 5)] == [1, 0]
    assert example.choose(chain, feeds, [0, 0.5]) == 0


def test_the_router_forgets_an_engine_after_a_gap_or_a_restart(example: Any) -> None:
    context, known = zmq.Context(), []
    publisher = context.socket(zmq.XPUB)
    publisher.bind("inproc://events")
    feed = example.Feed(context, "inproc://events")
    publisher.recv()
    for block, number in enumerate([0, 1, 3, 4, 0]):
        batch = msgspec.msgpack.encode([0.0, [example.stored([block], range(1), "CPU")]])
        publisher.send_multipart([b"", number.to_bytes(8), batch])
        feed.read(10_000)
        known.append(len(feed.has["CPU"]))
    context.destroy(linger=0)
    assert known == [1, 2, 1, 2, 1]


def test_the_embedding_cache_keeps_serving_when_a_node_dies(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(cluster, "embedding_cache.py").startswith("0 of 100 embeddings")
    monkeypatch.syspath_prepend(EXAMPLES)
    cache, texts = importlib.import_module("embedding_cache"), list("abcdefghijklmnopqrstuvwxyz")

    def hits() -> int:
        rows, count = cache.embed(kv, texts)
        assert rows.tolist() == [cache.compute(text).tolist() for text in texts]
        return int(count)

    with Cluster(2, etcd=cluster.etcd) as own, own.client() as kv:
        wait_for(lambda: hits() == len(texts), "all are cached")
        own["n1"].kill()
        wait_for(lambda: 0 < hits() < len(texts), "the living node's keys hit")
