"""An engine uses a few of a cluster's nodes. The bounds are lowered, so that six nodes are many."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import ExitStack

import msgspec
import pytest
from clusters import Cluster
from untimed import FOREVER_S

from p2pkv.adapters.events.watching import Watcher
from p2pkv.adapters.fingerprint import announcing
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.nodes import hosts, survey
from p2pkv.adapters.vllm.options import Options
from p2pkv.async_client import AsyncClient
from p2pkv.calls.drivers import blocking_driver, channel, idle_connections
from p2pkv.clock import seconds
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Request
from p2pkv.testing.waiting import wait_for

NODES = "abcdef"
KEYS = [b"key %d" % number for number in range(200)]
PATIENT = dict.fromkeys(("lookup_timeout_s", "probe_timeout_s", "transfer_timeout_s"), 30)


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(0, etcd=etcd, session_ttl_s=3600) as cluster:
        for node in NODES:
            cluster.add_node(node, host=node, wait=False)
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def kv(cluster):
    with cluster.client(timeout=FOREVER_S) as kv:
        kv.batch_put(dict.fromkeys(KEYS, b"value"), write_once=True)
        yield kv


@pytest.fixture
def engine(cluster, kv, monkeypatch):
    monkeypatch.setattr(survey, "NEIGHBOURS", 1)
    monkeypatch.setattr(announcing, "NEIGHBOURS", 1)

    def start(host, **cache):
        where = {"cluster": cluster.name, "seeds": [cluster.endpoint("a")], "path": "tcp"}
        options = Options.read(where | {"host": host, "cache": PATIENT | cache})
        return stack.enter_context(options.open(logging.getLogger("engine")))

    with ExitStack() as stack:
        yield start


def figures(kv, name):
    return {each.member.node: each.figures.get(name, 0) for each in kv.stats().values()}


def asked(kv, kind, act):
    """Returns the nodes that get a request of this kind during ``act``."""
    before = figures(kv, f"requests_{kind}_total")
    act()
    return {node for node, n in figures(kv, f"requests_{kind}_total").items() if n > before[node]}


def key_on(kv, node):
    return next(key for key in KEYS if kv.locate([key])[0].member.node == node)


def peers(client):
    return {to: peer for c in client._driver._channels.things for to, peer in list(c.peers.items())}


def test_an_engine_finds_its_node_without_connecting_to_all(engine):
    cache = engine("d")
    for _ in range(3):
        cache.survey.written |= cache.host.nodes
        cache.survey.ask()
    assert [member.node for member in cache.host.nodes] == ["d"]
    assert len(cache.client.router.welcomes.of) <= 3, "the seed, its own node and a neighbour"


def test_without_a_host_label_the_kernels_host_id_identifies_local_nodes(engine, monkeypatch):
    assert len(engine("").host.nodes) == len(NODES)
    monkeypatch.setattr(hosts, "host_id", lambda: 1)
    assert len(engine("").client.router.welcomes.of) <= 3


def test_an_engine_whose_blocks_leave_its_host_learns_of_all_nodes(engine):
    of_nodes = engine("d").survey
    assert len(of_nodes.choice.sizes) == 2
    of_nodes.written.update(of_nodes.choice.sizes)
    of_nodes.ask()
    assert len(of_nodes.choice.sizes) == len(NODES)


def test_at_its_descriptor_limit_a_rank_keeps_recent_and_block_transfer_connections(engine, kv):
    cache = engine("d")
    assert cache.get([key_on(kv, "b")]) == [b"value"]
    assert cache.peek(KEYS) == [b"value"] * len(KEYS)
    assert all(cache.peek(KEYS)), "a node's second request makes the data connection"
    cache.client.router.neighbourhood.descriptors_max = 1
    wait_for(lambda: sum(p.use(0).descriptors for p in peers(cache.client).values()) == 3, "three")
    kept = peers(cache.client)
    assert {"b", "d"} < {to.node for to in kept}
    assert cache.peek(KEYS) == [b"value"] * len(KEYS)
    assert len(peers(cache.client)) <= 3, "the call itself closes the others"
    ended = figures(kv, "requests_bye_total")["b"]
    cache.close()
    wait_for(lambda: figures(kv, "requests_bye_total")["b"] > ended, "the session ends")


def test_a_client_closes_idle_connections(cluster, kv, monkeypatch):
    monkeypatch.setattr(idle_connections, "IDLE_NS", seconds(0.1))
    monkeypatch.setattr(blocking_driver, "UNUSED_S", 0.1)
    with cluster.client(path="tcp") as client:
        assert all(client.batch_exists(KEYS))
        wait_for(lambda: not peers(client), "all are closed")
        assert client.put("after a pause", b"value")


async def test_an_asyncio_client_closes_idle_connections(cluster, kv, monkeypatch):
    monkeypatch.setattr(idle_connections, "IDLE_NS", seconds(0.1))
    async with AsyncClient.from_config(cluster.client_config(path="tcp")) as client:
        assert all(await client.batch_exists(KEYS))
        await asyncio.to_thread(wait_for, lambda: not client._driver._channel.peers, "closed")
        assert await client.put("after a pause", b"value")


def test_connection_setup_does_not_count_toward_the_lookup_timeout(engine, kv, monkeypatch):
    cache, link = engine("d", lookup_timeout_s=1), channel.ZmqLink
    new = min(set(NODES) - {member.node for member in cache.client.router.welcomes.of})
    monkeypatch.setattr(blocking_driver, "CONNECTING_MAX_NS", seconds(FOREVER_S))
    monkeypatch.setattr(channel, "ZmqLink", lambda *a, **k: time.sleep(1) or link(*a, **k))
    assert cache.present([key_on(kv, new)]) == [True]


@pytest.mark.parametrize("host", "be")
def test_usage_reports_go_to_the_local_node(engine, kv, host):
    client, usage = engine(host).client, wire.Usage("none", "", {"found_keys": 1})
    assert asked(kv, "usage", lambda: client.report_usage(usage)) == {host}


def test_removals_are_polled_only_where_blocks_were_announced(engine, kv):
    watcher = Watcher(engine("d").client)
    assert not asked(kv, "removals", watcher.look)
    watcher.stored([b"block"], [[key_on(kv, "c")]])
    watcher.look()
    assert asked(kv, "removals", watcher.look) == {"c"}


def test_engines_compare_fingerprints_on_one_node(engine, kv, caplog):
    one = Fingerprint(model="none", dtype="none", block_tokens=16, layout="none")
    engine("b").announce(one)
    other = msgspec.structs.replace(one, block_tokens=32)
    assert len(asked(kv, "scan", lambda: engine("c").announce(other))) == 1
    assert f"blocks of {one.digest()} are not shared" in caplog.text
    assert len(list(kv.scan_keys(announcing.RECORDS))) == 2


def test_a_ring_that_the_client_has_is_not_sent_again(kv):
    def ring(revision):
        request = Request(kv.router.table.members[0], wire.Kind.ROUTES, wire.Routes(revision))
        (answer,) = yield Exchange([request], kv._ops.context(None).deadline)
        return answer.body

    wait_for(lambda: not kv._driver.run(ring(kv._driver.run(ring(0)).revision)).owners, "no ring")


def test_ring_refreshes_caused_by_an_unresponsive_node_are_rate_limited(engine, kv):
    client = engine("d").client
    client.router.neighbourhood.ring_pause_ns = seconds(FOREVER_S)
    first, second = client.router.table.members[:2]

    def asks(answered):
        refresh = client._ops.context(None).refresh(answered)
        return next(refresh, None) is not None

    while client._driver.run(client._ops.context(None).refresh({first: False})):
        pass
    client.router.revision_seen = client.router.table.revision
    assert not asks({first: False})
    assert asks({first: True})
    assert asks({second: False})
    client.router.hear(client.router.table.revision + 1)
    assert asks({first: False})
