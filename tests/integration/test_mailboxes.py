"""Engines' mailboxes on real nodes."""

import signal
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue

import pytest
from clusters import Cluster
from keyside import NEW, key_file
from untimed import FOREVER_S

from p2pkv import NodeThread
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.exclusive import mailbox as mailbox_module
from p2pkv.adapters.exclusive.mailbox import Mailbox
from p2pkv.adapters.exclusive.recalls import Answer, Outcome
from p2pkv.adapters.placement.directory import ENGINE_MAX
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.calls.operations import mailboxes
from p2pkv.client_access import ClientAccess
from p2pkv.protocol.wire import MAIL_MAX, Touching, TouchSpan
from p2pkv.server.requests import mailboxes as of_node
from p2pkv.testing.waiting import wait_for

PATIENT = CacheConfig(lookup_timeout_s=60, probe_timeout_s=60)


@contextmanager
def engine(cluster, number, **options):
    """Yields an open mailbox, and a queue of what it has received or failed to send."""
    events = SimpleQueue()
    with cluster.client(**options) as kv, Cache(kv, PATIENT) as cache:
        mailbox = Mailbox(cache, number, events.put, lambda message: events.put("undelivered"))
        mailbox.start()
        wait_for(lambda: mailbox.is_open, "the mailbox is open")
        try:
            yield mailbox, partial(events.get, timeout=FOREVER_S)
        finally:
            mailbox.close()
    assert not mailbox._thread.is_alive()


def answer(number):
    return Answer(1, number, Outcome.WRITTEN)


def post(kv, key, message=b"m"):
    return ClientAccess(kv).run(partial(mailboxes.post, key=key, message=message, away=()), 60)


def receive(kv, key):
    return ClientAccess(kv).run(partial(mailboxes.receive, key=key, wait_ms=0), 60)


@pytest.mark.parametrize("path", ["auto", "tcp", "zmq"])
def test_concurrent_messages_of_several_engines_all_arrive(etcd, path):
    with (
        Cluster(2, etcd=etcd) as cluster,
        engine(cluster, 1, path=path) as (one, _),
        engine(cluster, 2, path=path) as (other, _),
        engine(cluster, 3, path=path) as (_, next_event),
    ):
        for number in range(40):
            (one, other)[number % 2].post(3, answer(number))
        assert sorted(next_event().number for _ in range(40)) == list(range(40))


def test_a_message_to_an_engine_that_has_ended_is_reported_as_undelivered(etcd):
    with Cluster(1, etcd=etcd) as cluster, engine(cluster, 1) as (mailbox, next_event):
        with engine(cluster, 2):
            pass
        wait_for(lambda: not mailbox._send(2, b""), "the node has seen the connection close")
        mailbox.post(2, answer(1))
        assert next_event() == "undelivered"


def test_an_idle_engine_sends_no_further_request_until_its_wait_ends(etcd, monkeypatch):
    monkeypatch.setattr(mailbox_module, "LISTEN_S", 60)
    waits, receive = [], mailboxes.receive
    monkeypatch.setattr(
        mailboxes,
        "receive",
        lambda ctx, key, wait_ms: receive(ctx, key, waits.append(wait_ms) or wait_ms),
    )
    with Cluster(1, etcd=etcd) as cluster, engine(cluster, 1) as (mailbox, next_event):
        wait_for(lambda: len(waits) == 2, "the engine waits")
        mailbox.post(1, answer(1))
        assert next_event() == answer(1)
        wait_for(lambda: len(waits) == 3, "the engine waits again")
        assert waits == [0, 60_000, 60_000]


def test_the_engines_of_a_large_fleet_have_different_ids_which_nodes_accept(etcd):
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv, Cache(kv, PATIENT) as cache:
        assert len({Toucher(cache).engine for _ in range(5000)}) == 5000
        kv.put("{t}1", b"block")
        spans = [TouchSpan([b"{t}"], b"1", 1, Touching.USED)]
        assert Toucher(cache).send([spans], ENGINE_MAX) == [True]


def test_a_displaced_engine_pauses_before_it_takes_its_mailbox_back(etcd, monkeypatch):
    monkeypatch.setattr(mailbox_module, "LISTEN_S", 60)
    with (
        Cluster(1, etcd=etcd) as cluster,
        engine(cluster, 1) as (mailbox, _),
        cluster.client() as kv,
    ):
        pauses, wait = [], mailbox._closed.wait
        monkeypatch.setattr(mailbox._closed, "wait", lambda s: pauses.append(s) or wait(s))

        def has_paused():
            receive(kv, mailbox_module.key_of(1))
            return mailbox_module.RETRY_S in pauses

        wait_for(has_paused, "the engine has paused")
        assert mailbox.is_open


def test_tenants_have_separate_mailboxes_under_the_same_name(etcd, tmp_path):
    with Cluster(1, etcd=etcd, key_file=key_file(tmp_path / "key", NEW)) as cluster:
        a, b = ({"key_file": str(cluster.add_tenant(name))} for name in "ab")
        with (
            engine(cluster, 1, **a) as (own, next_own),
            engine(cluster, 2, **b) as (other, next_other),
        ):
            other.post(1, answer(1))
            assert next_other() == "undelivered"
            own.post(1, answer(2))
            assert next_own() == answer(2)


def test_a_mailbox_opens_again_after_its_nodes_restart_which_it_does_not_delay(etcd, monkeypatch):
    monkeypatch.setattr(mailbox_module, "LISTEN_S", 60)
    with Cluster(1, etcd=etcd) as cluster, engine(cluster, 1) as (mailbox, next_event):
        (node,) = cluster
        node.send(signal.SIGTERM)
        wait_for(lambda: not (node.running or mailbox.is_open), "the node has stopped")
        node.start()
        wait_for(lambda: mailbox.is_open, "the mailbox is open")
        wait_for(lambda: mailbox._send(1, b"not a message"), "the engine reaches the node")
        mailbox.post(1, answer(1))
        assert next_event() == answer(1)


@pytest.mark.parametrize(
    ("size", "accepted"),
    [(1, MAIL_MAX), (of_node.QUEUED_BYTES_MAX // 4, 4)],
    ids=["count", "bytes"],
)
def test_a_mailbox_is_bounded_and_a_session_has_only_one(etcd, size, accepted, monkeypatch):
    """The node runs in this process, so that the mailbox can outlast a slow machine."""
    monkeypatch.setattr(of_node, "LINGER_S", FOREVER_S)
    with Cluster(0, etcd=etcd) as cluster, NodeThread(cluster.node_config("n")) as node:
        kv = node.client(timeout=FOREVER_S)
        kv.put("the node serves", b"")
        assert receive(kv, b"first") == receive(kv, b"second") == []
        assert not post(kv, b"first")
        assert sum(post(kv, b"second", bytes(size)) for _ in range(accepted + 2)) == accepted
        assert receive(kv, b"second") == [bytes(size)] * accepted
