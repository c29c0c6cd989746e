"""What one peer has to be told goes in messages that it takes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from typing import Any

import pytest
import zmq
from nodeside import A, B, C
from replicating import Cluster, Node, keys_in

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.cluster.links.link_monitor import LinkMonitor, LinkTimeouts
from p2pkv.cluster.membership.timer_coalescing import TimerCoalescer
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import NodeRecord, View
from p2pkv.config import ClientConfig, Limits, NodeConfig
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.replica_messages import Beacon, ControlMessage, Grant, decode, encode
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.link_prober import LinkProber
from p2pkv.server.replicas.pulling_peers import PullingPeers
from p2pkv.server.replicas.replicator import Replicator
from p2pkv.server.requests.data_connections import DataServer
from p2pkv.store.replication_log import LogOptions
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.types import BootId


@pytest.mark.parametrize("seed", range(10))
def test_batches_respect_their_limits_and_deliver_all_entries_in_order(seed: int) -> None:
    rand = random.Random(seed)
    log = LogOptions(entries_max=5, batch_bytes=60, head_bytes_max=rand.randint(300, 2000))
    with ExitStack() as stack, Cluster(stack, log=log) as cluster:
        node = cluster.start(A, B, buckets=range(4))
        keys = {bucket: keys_in(bucket, rand.randint(1, 20), "k" * 50) for bucket in range(4)}
        for key in chain(*keys.values()):
            node.put(key, value=bytes(rand.choice([0, 0, 0, 5, 30, 61])))
        sent: dict[int, list[bytes]] = {bucket: [] for bucket in keys}
        for [batch] in iter(node.batches, []):
            sizes = [op.size for prepare in batch.body.prepares for op in prepare.ops]
            assert len(sizes) == 1 or sum(sizes) <= log.batch_bytes
            assert list(map(len, batch.payload)) == [size for size in sizes if size]
            assert len(wire.encode(Kind.REPLICATE, 1, 1, batch.body)) <= log.head_bytes_max
            for prepare in batch.body.prepares:
                assert 0 < len(prepare.ops) <= log.entries_max
                assert prepare.first == len(sent[prepare.bucket]) + 1
                sent[prepare.bucket] += [op.key for op in prepare.ops]
        assert sent == keys


def test_buckets_are_batched_round_robin() -> None:
    with ExitStack() as stack, Cluster(stack, log=LogOptions(batch_bytes=1)) as cluster:
        node = cluster.start(A, B, buckets=(0, 1))
        node.put(*keys_in(0, 3), *keys_in(1, 1))
        assert [b.body.prepares[0].bucket for [b] in iter(node.batches, [])] == [0, 1, 0, 0]


def test_a_control_message_survives_encoding_and_decoding() -> None:
    control_message = ControlMessage(A, B, Beacon(7, {3: 4}), Grant(5, [1, 2]))
    assert decode(encode(control_message)) == control_message


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"garbage",
        encode(ControlMessage(A, B))[:-1],
        encode(ControlMessage(A, B)) + b"\0",
        encode(ControlMessage(A, B, Beacon(7, {1 << 20: 4}))),
        encode(ControlMessage(A, B, Beacon(-1, {}))),
    ],
    ids=["nothing", "garbage", "cut off", "too long", "no such bucket", "negative"],
)
def test_a_malformed_control_message_is_rejected(frame: bytes) -> None:
    with pytest.raises(ProtocolError, match="between replicas"):
        decode(frame)


# -- a replicator without peers


@contextmanager
def replicator_of(node: Node, view: View) -> Iterator[Replicator]:
    context: zmq.Context[Any] = zmq.Context()
    sockets = GossipSocket(context, Limits(), b"token", {}, lambda member: None)
    driver = AsyncDriver(ClientConfig(seeds=("tcp://127.0.0.1:1",)), Router(), member=A)
    copier: Any = None
    silent: Any = Silent()
    link_monitor = LinkMonitor(node.replicas, LinkTimeouts.within(2 * 10**9, 10**8), lambda: 0, 0)
    link_prober = LinkProber(A, link_monitor, driver, silent, random.Random(1))
    yield Replicator(
        NodeConfig(),
        node.replicas,
        node.learning,
        ClusterView(A, view, "f"),
        driver,
        DataServer(0, 1, 1),
        sockets,
        copier,
        link_prober,
        silent,
        random.Random(1),
        TimerCoalescer(1, object),
        lambda: None,
        node.quorum_leases,
        PullingPeers(driver),
    )
    driver.close()
    sockets.close()
    context.term()


async def test_a_stopping_replicator_starts_no_new_work() -> None:
    with ExitStack() as stack, Cluster(stack) as cluster:
        cluster.now = clock.monotonic()
        node = cluster.start(A, B)
        with replicator_of(node, View()) as replicator:
            running = asyncio.create_task(replicator.run())
            await asyncio.sleep(0)
            running.cancel()
            await asyncio.sleep(0)
            node.put(*keys_in(0, 1))
            replicator.broke(C)
            replicator.wake()
            replicator.flush()
            with suppress(asyncio.CancelledError):
                await running
            replicator.broke(C)
            assert node.replicas.due == [B]


async def test_the_state_of_a_superseded_boot_is_discarded() -> None:
    with ExitStack() as stack, Cluster(stack) as cluster:
        node = cluster.start(A, B)
        cluster.tick()
        assert B in node.replicas.remembered
        view = View(boots={B.node: B.boot}, nodes={B.node: NodeRecord(boot=B.boot, control=())})
        with replicator_of(node, view) as replicator:
            replicator.forget_superseded()
            assert B in node.replicas.remembered
            view.boots[B.node] = BootId(B.boot + 1)
            replicator.forget_superseded()
            assert B not in node.replicas.remembered


async def test_a_member_that_has_left_is_forgotten_but_not_its_lease() -> None:
    with ExitStack() as stack, Cluster(stack) as cluster:
        cluster.start(A, B)
        cluster.tick()
        backup = cluster.nodes[B]
        granted_ns = backup.replicas.leases.granted_ns(0)
        assert A in backup.replicas.remembered
        with replicator_of(backup, View(boots={A.node: A.boot})) as replicator:
            replicator.forget_superseded()
        assert A not in backup.replicas.remembered
        assert backup.replicas.leases.granted_ns(0) == granted_ns > 0


class Silent:
    """An etcd that was never heard of."""

    last_contact_ns = None
