"""With ``within``, every read reports the keys of a dead node as misses."""

import inspect
import math
from collections import namedtuple
from datetime import timedelta

import numpy as np
import pytest
from clusters import Cluster
from support import KINDS, client_of
from untimed import FOREVER_S

from p2pkv import Client, InvalidArgument, P2PKVError
from p2pkv.calls.drivers import data_connection, peer
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.drivers.in_flight import LATE
from p2pkv.calls.operations import routing
from p2pkv.clock import SECOND_NS
from p2pkv.protocol.wire import Kind
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.zeromq import ZmqLink

TENSOR = np.arange(4, dtype=np.uint8)
BRIEF = timedelta(milliseconds=20)


def each(keys, make):
    return [make() for _ in keys]


def room():
    return bytearray(1024)


SINGLE = {
    "get": lambda kv, key, **o: kv.get(key, **o),
    "get zero_copy": lambda kv, key, **o: kv.get(key, zero_copy=True, **o),
    "get_into": lambda kv, key, **o: kv.get_into(key, room(), **o),
    "get_into offset": lambda kv, key, **o: kv.get_into(key, room(), offset=1, **o),
    "get_range": lambda kv, key, **o: kv.get_range(key, 1, 2, **o),
    "get_tensor": lambda kv, key, **o: kv.get_tensor(key, **o),
    "get_tensor out": lambda kv, key, **o: kv.get_tensor(key, out=TENSOR.copy(), **o),
    "exists": lambda kv, key, **o: kv.exists(key, **o) or None,
    "ttl": lambda kv, key, **o: kv.ttl(key, **o),
    "prefetch": lambda kv, key, **o: kv.prefetch([key], **o) or None,
    "match_prefix": lambda kv, key, **o: kv.match_prefix([key], **o) or None,
    "locate_prefix": lambda kv, key, **o: kv.locate_prefix([key], **o).blocks or None,
}
BATCHES = {
    "batch_get": lambda kv, keys, **o: kv.batch_get(keys, **o),
    "batch_get zero_copy": lambda kv, keys, **o: kv.batch_get(keys, zero_copy=True, **o),
    "batch_get_into": lambda kv, keys, **o: kv.batch_get_into(keys, each(keys, room), **o),
    "batch_get_range": lambda kv, keys, **o: kv.batch_get_range(keys, [(1, 2)] * len(keys), **o),
    "batch_get_tensor": lambda kv, keys, **o: kv.batch_get_tensor(keys, **o),
    "batch_get_tensor outs": lambda kv, keys, **o: kv.batch_get_tensor(
        keys, outs=each(keys, TENSOR.copy), **o
    ),
    "batch_exists": lambda kv, keys, **o: [f or None for f in kv.batch_exists(keys, **o)],
    "batch_ttl": lambda kv, keys, **o: kv.batch_ttl(keys, **o),
}


@pytest.fixture(scope="module")
def stored(etcd):
    """Yields a cluster, a key of its living node, and a key of its dead node."""
    with Cluster(2, etcd=etcd) as cluster:
        keys = cluster.key_of("n0"), cluster.key_of("n1")
        with cluster.client() as kv:
            kv.batch_put_tensor(dict.fromkeys(keys, TENSOR))
        cluster["n1"].kill()
        yield cluster, *keys


@pytest.fixture(scope="module", params=[f"{k}-{p}" for k in KINDS for p in ("auto", "tcp")])
def kv(request, stored):
    kind, path = request.param.split("-")
    with client_of(kind, stored[0], path=path, timeout_s=FOREVER_S) as kv:
        assert kv.ttl(stored[1]) == math.inf
        yield kv


def test_these_tests_cover_every_call_that_takes_within():
    calls = inspect.getmembers(Client, inspect.isfunction)
    taking = {name for name, call in calls if "within" in inspect.signature(call).parameters}
    assert taking == {name.split()[0] for name in SINGLE | BATCHES}
    assert {name for name, _ in calls if name.removeprefix("batch_").startswith("get")} < taking


def test_a_single_read_misses_only_on_the_dead_node(kv, stored):
    _, living, dead = stored
    for name, read in SINGLE.items():
        assert read(kv, dead, within=BRIEF) is None, name
        assert read(kv, living, within=FOREVER_S / 2) is not None, name


def test_a_batch_keeps_the_hits_of_the_living_node(kv, stored):
    _, living, dead = stored
    for name, read in BATCHES.items():

        def misses(read=read):
            return [result is None for result in read(kv, [living, dead], within=BRIEF)]

        # On a busy machine, the living node may be late too. An error ends the test.
        found = wait_for(lambda misses=misses: not all(got := misses()) and got, name)
        assert found == [False, True], name


def test_a_prefix_ends_at_the_dead_nodes_key(kv, stored):
    cluster, living, dead = stored
    keys = [living, dead, living]
    assert cluster.wait(lambda: kv.match_prefix(keys, within=BRIEF), "a match") == 1
    assert cluster.wait(lambda: kv.locate_prefix(keys, within=BRIEF).blocks, "a match") == 1


@pytest.mark.parametrize("within", [None, 1])
def test_a_timeout_that_comes_first_is_still_an_error(kv, stored, within):
    for read in SINGLE.values():
        with pytest.raises(P2PKVError):
            read(kv, stored[2], within=within, timeout=0.01)


def test_a_bad_limit_is_refused(kv, stored):
    for read in SINGLE.values():
        with pytest.raises(InvalidArgument, match="within"):
            read(kv, stored[1], within=-1)


@pytest.mark.parametrize("path", ["tcp", "zmq"])
def test_late_reads_do_not_restart_a_handshake(etcd, path, monkeypatch):
    monkeypatch.setattr(data_connection, "CONNECT_TIMEOUT_S", FOREVER_S)
    monkeypatch.setattr(peer, "SILENCE_NS", FOREVER_S * 10**9)
    with Cluster(1, etcd=etcd) as cluster, cluster.client(path=path, timeout_s=FOREVER_S) as kv:
        kv.put("key", b"value")
        opened = []
        for kind, method in (DataConnection, "__init__"), (ZmqLink, "open"):
            monkeypatch.setattr(kind, method, counted(getattr(kind, method), opened))
        cluster["n0"].pause()
        try:
            assert [kv.get("key", within=BRIEF) for _ in range(8)] == [None] * 8
        finally:
            cluster["n0"].resume()
        assert 0 < len(opened) <= 2, "at most a data connection and a control link"
        assert kv.get("key") == b"value"


End = namedtuple("End", "why is_open router")


def read_with_late_request(cluster, kv, path, late, monkeypatch):
    """Reads after an earlier late read, and pauses the node before it gets the request ``late``.

    Returns an ``End`` for each time that the client has given up.
    """
    node, send, give_up = cluster["n0"], peer.NodePeer._send, peer.NodePeer.give_up
    paused, ends = [], []

    def pause_and_send(own, call):
        if own.path == path and own.link.welcome and call.request.kind == late and not paused:
            paused.append(node.pause())
        return send(own, call)

    def give_up_and_look(own, calls, why):
        give_up(own, calls, why)
        ends.append(End(why, not own.link.closed and own.path == path, own.router))

    kv.put("key", b"value")
    node.pause()
    assert kv.get("key", within=BRIEF) is None
    node.resume()
    with monkeypatch.context() as patches:
        patches.setattr(routing, "ROUTES_TIMEOUT_NS", int(FOREVER_S * SECOND_NS))
        patches.setattr(peer.NodePeer, "_send", pause_and_send)
        patches.setattr(peer.NodePeer, "give_up", give_up_and_look)
        try:
            assert kv.get("key", within=2) is None
        finally:
            node.resume()
    assert paused
    return ends


@pytest.mark.parametrize(
    ("kind", "path", "late"),
    [
        ("Client", "tcp", Kind.ROUTES),
        ("Client", "tcp", Kind.GET),
        ("Client", "zmq", Kind.GET),
        ("AsyncClient", "zmq", Kind.GET),
    ],
    ids=["handshake", "refresh", "refresh by zmq", "refresh with asyncio"],
)
def test_a_read_that_first_had_to_wait_keeps_its_connection(etcd, kind, path, late, monkeypatch):
    """Otherwise every later read with that limit would spend its time in the same way."""
    with Cluster(1, etcd=etcd) as cluster, client_of(kind, cluster, path=path) as kv:
        ends = read_with_late_request(cluster, kv, path, late, monkeypatch)
        assert all(end.is_open for end in ends)
        assert late == Kind.ROUTES or not ends[0].router.silent
        assert kv.get("key", timeout=FOREVER_S) == b"value"


def test_a_node_that_is_silent_long_before_the_limit_is_blamed(etcd, monkeypatch):
    with Cluster(1, etcd=etcd) as cluster, cluster.client(path="tcp") as kv:
        monkeypatch.setattr(routing, "WAIT_FIRST_NS", SECOND_NS // 4)
        ends = read_with_late_request(cluster, kv, "tcp", Kind.GET, monkeypatch)
        assert ends[0].why is LATE
        assert not ends[0].is_open


def counted(function, calls):
    def counting(*arguments):
        calls.append(function)
        function(*arguments)

    return counting
