"""Runs hundreds of simulated peers in one process, each behind ports of its own.

A peer is the product's ``Node``, without the work that grows with the fleet. It registers in the
real etcd, records its voters there, and serves its own buckets from its own store. But the peers of
a process share one copy of etcd's records, never talk to each other, and move no buckets.

Heartbeats, gossip and probes are mirrored: a peer returns each of a real node's datagrams with
their two names swapped. The node's request thus comes back as the peer's request, and its response
to that as the peer's response. So the node receives as much as it sends, as the average node of a
fleet does, and nothing here has to know the protocols.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import re
from collections import defaultdict
from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from msgspec.structs import replace

from p2pkv import clock
from p2pkv.cluster.membership.fencing import HEARTBEAT
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.bucket_index import BucketIndex
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import NodeRecord, Versioned, View
from p2pkv.config import NodeConfig, default
from p2pkv.host import node_lock
from p2pkv.node import Node
from p2pkv.node_thread import new_event_loop
from p2pkv.store import arena
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.types import BootId, BucketId, Member, NodeId

HOUSEKEEPING_S = 5.0
STAGGER_S = 0.02
"""Peers react to a join this far apart, so that their process goes on answering meanwhile."""
_NAME = re.compile(rb"gpu-pool-a-\d{4}\.zone-1\.compute\.example")


def name_of(number: int) -> NodeId:
    """Returns the name of a host and its node, which is as long as those in a cloud."""
    return NodeId(f"gpu-pool-a-{number:04}.zone-1.compute.example")


def reads_in(figures: Mapping[str, float]) -> float:
    """Returns how many requests of the kinds that lookups send a node has answered."""
    return sum(figures.get(f"requests_{kind}_total", 0) for kind in ("get", "exists", "match"))


def exchanged(frame: bytes, one: str, other: str) -> bytes:
    """Exchanges two texts in a message, which stays well-formed if they are equally long."""
    a, b = one.encode(), other.encode()
    return b.join(piece.replace(b, a) for piece in frame.split(a))


class _OwnRecords(EtcdAuthority):
    """Writes to the real etcd, but shows a peer only its own records."""

    def __init__(self, config: NodeConfig, own: View) -> None:
        super().__init__(config.etcd, config.cluster)
        self._own = own

    async def register(self, node: NodeId, record: NodeRecord) -> BootId:
        boot = self._own.boots[node] = await super().register(node, record)
        self._own.nodes[node] = replace(record, boot=boot)
        return boot

    async def load(self) -> View:
        return self._own


class _SharedView:
    """The process's ``ClusterView``, as one peer sees it."""

    def __init__(self, shared: ClusterView, me: Member) -> None:
        self._shared, self.me = shared, me

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shared, name)


class SimulatedPeer(Node):
    """``own`` has the records of this peer's buckets, and ``fleet`` has all records."""

    def __init__(self, config: NodeConfig, own: View, fleet: ClusterView) -> None:
        super().__init__(config, _OwnRecords(config, own))
        self.lifecycle._jobs = lambda *_: []  # A peer never drains or restarts.
        self._fleet = fleet
        self._loop = asyncio.get_running_loop()
        self._phase_s = random.uniform(0, default(NodeConfig, "heartbeat_s"))
        """Heartbeats return after this time, since a burst would be cheaper for the node."""
        self._unanswered: list[tuple[Any, ...]] = []

    def _start_parts(self) -> list[Coroutine[Any, Any, None]]:
        listeners = self._listeners
        self._shared: Any = _SharedView(self._fleet, self._cluster_view.me)
        self._frontend._cluster_view = self._shared
        for socket, port in (
            (listeners.gossip, "gossip"),
            (listeners.control_messages, "replication"),
        ):
            socket._handlers = {k: partial(self._mirror, socket, port, k) for k in socket._handlers}
            socket._on_broken = lambda _: None
        listeners.start(self._frontend, self._handlers)
        return [self._run_housekeeping()]

    async def _run_housekeeping(self) -> None:
        while True:
            self._replicator.flush()
            self._sessions.reap(clock.monotonic())
            self._publish_serving_deadlines()
            await asyncio.sleep(HOUSEKEEPING_S)

    def _mirror(self, socket: GossipSocket, port: str, kind: bytes, frame: bytes) -> None:
        first = _NAME.search(frame)
        assert first, "every datagram begins with its sender"
        sender = NodeId(first[0].decode())
        if (record := self._fleet.view.nodes.get(sender)) is None:
            return
        frame = exchanged(frame, sender, self.config.node_id)
        frame = exchanged(frame, record.gossip[0], self._listeners.gossip_endpoint)
        member, delay_s = Member(sender, record.boot), self._phase_s if kind == HEARTBEAT else 0
        self._loop.call_later(delay_s, socket.send, member, kind, frame)

    def connect(self, real: Mapping[Member, NodeRecord]) -> None:
        self._listeners.gossip.connect({m: r.gossip[0] for m, r in real.items()})
        self._listeners.control_messages.connect({m: r.replication[0] for m, r in real.items()})

    def check_voters(self) -> None:
        self._voting.wake()

    async def record_voters(self, bucket_index: BucketIndex) -> None:
        self._voting._cluster_view, self._voting._bucket_index = self._shared, bucket_index
        await self._voting.run()

    def reads(self) -> float:
        """Takes only the counters of requests, since all metrics of all peers take seconds."""
        counters = self._listeners.data.request_counters()
        return reads_in(self._make_metrics()._by_kind(self._store.stats(), counters))

    def has_voter(self, name: str) -> bool:
        recorded = self._voting._recorded
        return recorded is not None and name in recorded[1]

    def pause(self) -> None:
        """Leaves requests unanswered until ``resume``."""
        self._loop.remove_reader(self._listeners.data._fd)
        self._listeners.server.start(lambda *message: self._unanswered.append(message))

    def resume(self) -> None:
        server, data = self._listeners.server, self._listeners.data
        self._loop.add_reader(data._fd, data._poll_events)
        server.start(self._frontend.on_message)
        while self._unanswered:
            session, frames = self._unanswered.pop(0)
            if session in server._named:
                server.deliver(session, frames)


class PeerGroup:
    """The peers of this process. The fleet calls the public methods through a pipe."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self._tasks = tasks
        self._peers: dict[str, SimulatedPeer] = {}

    async def start(self, configs: Sequence[NodeConfig], real: Sequence[NodeId]) -> None:
        self._authority = EtcdAuthority(configs[0].etcd, configs[0].cluster)
        await self._authority.open()
        view = await self._authority.load()
        assert view.meta is not None
        self._fleet = ClusterView(Member(NodeId("nobody"), BootId(0)), view, view.meta.cluster_id)
        buckets: dict[str, dict[BucketId, Versioned]] = defaultdict(dict)
        for bucket, found in view.buckets.items():
            buckets[found.record.primary.node][bucket] = found
        for config in configs:
            own = View(revision=view.revision, meta=view.meta, buckets=buckets[config.node_id])
            peer = self._peers[config.node_id] = SimulatedPeer(config, own, self._fleet)
            await peer.start()
            self._tasks.create_task(peer.wait())
        gc.freeze()  # A collection among all peers' objects would take longer than a lookup waits.
        self._tasks.create_task(self._follow(real))

    async def _follow(self, real: Sequence[NodeId]) -> None:
        nodes = self._fleet.view.nodes
        async for delta in self._authority.follow(self._fleet.view):
            self._fleet.take_delta(delta)
            records = {Member(n, nodes[n].boot): nodes[n] for n in real if n in nodes}
            if records and delta.nodes:
                for peer in self._peers.values():
                    peer.connect(records)
                for peer in self._peers.values():
                    peer.check_voters()
                    await asyncio.sleep(STAGGER_S)

    async def record_voters(self) -> None:
        bucket_index = BucketIndex()
        for peer in self._peers.values():
            self._tasks.create_task(peer.record_voters(bucket_index))
            await asyncio.sleep(4 * STAGGER_S)  # The first round reads a record of every node.

    async def have_voter(self, name: str) -> bool:
        return all(peer.has_voter(name) for peer in self._peers.values())

    async def reads(self) -> dict[str, float]:
        return {name: peer.reads() for name, peer in self._peers.items()}

    async def pause(self, name: str) -> None:
        if name in self._peers:
            self._peers[name].pause()

    async def resume(self, name: str) -> None:
        if name in self._peers:
            self._peers[name].resume()


def serve(pipe: Connection) -> None:
    """Answers the fleet's calls until the pipe is closed, or until a peer fails."""

    async def answer() -> None:
        async with asyncio.TaskGroup() as tasks:
            group = PeerGroup(tasks)
            while True:
                try:
                    method, arguments = await asyncio.to_thread(pipe.recv)
                except EOFError:
                    os._exit(0)
                pipe.send(await getattr(group, method)(*arguments))

    os.setsid()  # Linux shares the cores out by session, and each real node has its own.
    logging.getLogger("p2pkv").setLevel(logging.ERROR)
    # Each starting peer would otherwise inspect the files of all others in /dev/shm.
    arena.remove_stale = node_lock.remove_stale_locks = lambda *_: []
    try:
        new_event_loop().run_until_complete(answer())
    except Exception:
        logging.exception("the simulated peers have failed")
    finally:
        os._exit(1)  # The peers' threads would keep the process, and the fleet would wait for it.
