"""A program's finalizers may call p2pkv on any thread, and in the middle of another call."""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import pytest
from clusters import Cluster
from timeouts import PATIENT_ENVIRON

from p2pkv import Client, NodeThread
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.mooncake import MooncakeDistributedStore
from p2pkv.calls.operations.registered_memory import DevicePool, RegisteredMemory
from p2pkv.errors import ClosedClient
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd, bucket_count=16) as cluster:
        yield cluster


def run_by(schedule: Callable[[Callable[[], None]], object], finalizer: Callable[[], Any]) -> Any:
    outcome = Future[Any]()

    def run() -> None:
        try:
            outcome.set_result(finalizer())
        except Exception as e:
            outcome.set_exception(e)

    schedule(run)
    wait_for(outcome.done, "the finalizer returns")
    return outcome.result()


def on_a_new_thread(run: Callable[[], None]) -> None:
    threading.Thread(target=run, daemon=True).start()


@pytest.mark.parametrize("calls", ["leave stop", "drain stop"])
def test_a_node_stopped_from_its_own_thread_hands_its_values_over(
    cluster: Cluster, calls: str
) -> None:
    node = NodeThread(cluster.node_config(calls.split()[0], memory_limit_bytes=16 << 20))
    node.start()
    kv, values = node.client(timeout=60), {f"{calls} {n}": b"v" for n in range(100)}
    kv.batch_put(values)
    wait_for(lambda: node.node._cluster_view.owned, "the node has buckets")
    run_by(node._loop.call_soon_threadsafe, lambda: [getattr(node, c)() for c in calls.split()])
    wait_for(lambda: not node._thread.is_alive(), "the node stops")
    with cluster.client() as other:
        assert other.batch_get(list(values)) == list(values.values())


def test_prepare_restart_works_from_the_nodes_own_thread(etcd: EtcdCluster) -> None:
    node = NodeThread(Cluster(0, etcd=etcd).node_config("n", bucket_count=16))
    node.start()
    assert run_by(node._loop.call_soon_threadsafe, node.prepare_restart) is False
    wait_for(lambda: node.node.comes_back, "the restart is prepared")
    node.node.lifecycle._restart_prepared = False  # Otherwise its memory outlives the test.
    node.stop()


def test_a_client_can_be_closed_from_its_own_thread(cluster: Cluster) -> None:
    kv = cluster.client(lanes=2)
    kv.put("k", b"v")
    run_by(kv._lanes._threads.submit, kv.close)
    wait_for(lambda: kv._driver._shared.context.closed, "the client closes")
    with pytest.raises(ClosedClient):
        kv.get("k")


def test_a_cache_can_be_closed_from_its_own_thread(cluster: Cluster) -> None:
    def close() -> threading.Thread:
        cache.close()
        return threading.current_thread()

    with cluster.client() as kv:
        cache = Cache(kv)
        thread = run_by(lambda run: cache.store_pool.submit(Job(run, pytest.fail)), close)
        wait_for(lambda: not thread.is_alive(), "the cache closes")


@pytest.mark.parametrize("unmounts", [False, True])
def test_a_mooncake_store_can_be_closed_from_its_nodes_thread(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, unmounts: bool
) -> None:
    variables = {
        "P2PKV_ETCD__ENDPOINTS": ",".join(etcd.endpoints),
        "P2PKV_CLUSTER": Cluster(0, etcd=etcd).name,
        "P2PKV_BUCKET_COUNT": "16",
    }
    for name, value in (variables | PATIENT_ENVIRON).items():
        monkeypatch.setenv(name, value)
    store = MooncakeDistributedStore()
    assert store.init_all("tcp", "", 16 << 20) == 0
    ((segment, contribution),) = store._nodes.items()

    def finalizer() -> None:
        assert not unmounts or store.unmount_segment([segment]) == 0
        assert store.close() == 0

    with store._life:  # Another thread may hold it while it waits for the node.
        run_by(contribution._node._loop.call_soon_threadsafe, finalizer)
    wait_for(lambda: not store.get_hostname(), "the store closes")
    assert not contribution._node._thread.is_alive()


def test_a_finalizer_gets_a_client_while_the_node_creates_another(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*arguments: Any) -> Client:
        monkeypatch.undo()
        node.client(timeout=30).put("k", b"v")
        return Client._embedded(*arguments)

    with NodeThread(Cluster(0, etcd=etcd).node_config("n", bucket_count=16)) as node:
        monkeypatch.setattr(Client, "_embedded", interrupted)
        assert run_by(on_a_new_thread, lambda: node.client(timeout=60).get("k")) == b"v"


@pytest.mark.parametrize("on_gpu", [False, True])
def test_finalizers_unregister_buffers_at_any_step_of_a_registration(on_gpu: bool) -> None:
    memory, addresses = RegisteredMemory(), iter(range(4096, 1 << 30, 4096))

    def register() -> int:
        if on_gpu:
            return memory.register_device(DevicePool(next(addresses), 8, 0, True, None))
        return memory.register(bytearray(8))

    def is_interrupted(step: int) -> bool:
        old, steps = register(), itertools.count()
        sys.setprofile(lambda *_: next(steps) == step and memory.unregister(old))
        new = register()
        sys.setprofile(None)
        if next(steps) <= step:
            return False
        memory.unregister(new)
        assert memory.pools.starts == memory.device_pools == ()
        return True

    assert run_by(on_a_new_thread, lambda: [*itertools.takewhile(is_interrupted, range(1000))])
