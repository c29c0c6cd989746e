"""A write that a node leaves unanswered as it exits is Indeterminate only if it may have run."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from threading import Event, get_ident

import pytest
from clusters import Cluster
from keyside import NEW, key_file
from untimed import FOREVER_S
from ways import Blocking

from p2pkv import Client, Indeterminate, NodeThread
from p2pkv.calls.drivers import data_connection
from p2pkv.calls.drivers.peer import NodePeer
from p2pkv.calls.operations import routing
from p2pkv.protocol.responses import Deferred
from p2pkv.server.requests.handlers import Handlers
from p2pkv.server.requests.listeners import Listeners
from p2pkv.testing.waiting import wait_for

WAYS = [(kind, path) for kind in (Client.from_config, Blocking) for path in ("auto", "tcp", "zmq")]


@pytest.fixture(params=[False, pytest.param(True, marks=pytest.mark.long)], ids=["plain", "tls"])
def cluster(etcd, tmp_path, request):
    keyed = {"key_file": key_file(tmp_path / "key", NEW), "encrypt": True} if request.param else {}
    with Cluster(1, etcd=etcd, bucket_count=4, **keyed) as cluster:
        yield cluster


@pytest.fixture
def node(cluster, monkeypatch):
    monkeypatch.setattr(routing, "WAIT_FIRST_NS", 10**12)
    with NodeThread(cluster.node_config("leaving")) as node:
        cluster.wait(lambda: cluster.owned("leaving"), "the node has a bucket")
        yield node


@pytest.fixture
def connect(cluster, node):
    """Returns a connected client of each kind, with a key of its own on the leaving node."""
    tag = cluster.key_of("leaving")

    def connect(name):
        clients = {}
        for number, (kind, path) in enumerate(WAYS):
            config = cluster.client_config(path=path, timeout_s=FOREVER_S)
            key = f"{{{tag}}}{name}{number}"
            kv = clients[key] = stack.enter_context(closing(kind(config)))
            for _ in range(5):
                assert kv.put(key, b"old")
        return clients.items()

    with ExitStack() as stack:
        yield connect


def test_writes_that_have_not_run_go_to_the_new_primary(node, connect, monkeypatch):
    deleting, putting, stalled = connect("deleted"), connect("put"), connect("stalled")
    submit, close, senders, writes = NodePeer.submit, Listeners.close, set(), []

    def noted(peer, call):
        submit(peer, call)
        senders.add(get_ident())

    def close_after_writes(listeners):
        try:
            monkeypatch.setattr(NodePeer, "submit", noted)
            writes.extend(threads.submit(kv.delete, key) for key, kv in deleting)
            writes.extend(threads.submit(kv.put, key, b"new") for key, kv in putting)
            wait_for(lambda: len(senders) + sum(w.done() for w in writes) >= len(writes))
        finally:
            close(listeners)

    def delete_after_stall(key, kv):
        """Acts as if it had stalled between checking its connection and sending on it."""

        async def on_loop():
            return stopped.wait() and await kv._client.delete(key)

        if isinstance(kv, Blocking):
            return kv._loop.run_until_complete(on_loop())
        return stopped.wait() and kv.delete(key)

    stopped = Event()
    monkeypatch.setattr(Listeners, "close", close_after_writes)
    monkeypatch.setattr(data_connection, "has_hung_up", lambda _: False)
    with ThreadPoolExecutor(3 * len(WAYS)) as threads:
        late = [threads.submit(delete_after_stall, *each) for each in stalled]
        try:
            assert node.drain()
            node.stop()
        finally:
            stopped.set()
    assert [write.exception() or write.result() for write in writes + late] == [1] * 3 * len(WAYS)
    assert {kv.get(key) for key, kv in putting} == {b"new"}


def test_writes_that_have_run_are_not_repeated(node, connect, monkeypatch):
    clients, withheld = connect("expiring"), []
    with ThreadPoolExecutor(len(WAYS)) as threads:
        with monkeypatch.context() as patch:
            patch.setattr(Handlers, "_settled", lambda *_: withheld.append(1) or Deferred())
            writes = [threads.submit(kv.expire, key, FOREVER_S) for key, kv in clients]
            wait_for(lambda: len(withheld) == len(WAYS))
        assert node.drain()
        node.stop()
    assert {type(write.exception()) for write in writes} == {Indeterminate}
