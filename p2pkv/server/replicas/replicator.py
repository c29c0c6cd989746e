"""Performs the I/O of this node's replicas: messages to peers, changes in etcd, and timers.

``Replicas`` in ``local_replicas.py`` makes the decisions. This module performs the I/O with peers
and etcd, and reports the results back. All output from one event loop iteration is sent together.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from random import Random

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.cluster.membership.timer_coalescing import TimerCoalescer
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import BucketChange, View
from p2pkv.config import NodeConfig
from p2pkv.errors import AuthorityUnavailable
from p2pkv.protocol.replica_messages import (
    CONTROL_MESSAGE,
    QUORUM_LEASE,
    LeaseMessage,
    decode,
    decode_lease_message,
    encode,
)
from p2pkv.server.replicas.copier import Copier
from p2pkv.server.replicas.link_prober import LinkProber
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.pulling_peers import PullingPeers
from p2pkv.server.replicas.quorum_leases import QuorumLeases
from p2pkv.server.replicas.senders import BatchSender, Threads
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.replicas.staged_values import PIECES_PER_MESSAGE
from p2pkv.server.replicas.ticker import Ticker
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.transport.stream import parse_endpoint
from p2pkv.types import Member

log = logging.getLogger("p2pkv.replicator")

TICKS_PER_BEACON = 5
NAP_TICKS = 4
"""While ``Ticker.may_nap`` holds, ticks are this many times less frequent."""
CONTACT_MAX_NS = 2 * clock.SECOND_NS
"""No handover starts if etcd's last response is older than this. A handover pauses the bucket until
etcd confirms it, so the bucket would be unavailable throughout an etcd outage.
"""
LATE_BEACONS = 1.5
"""A peer whose message is this many beacon intervals late gets a TCP probe."""
TCP_PROBE_TIMEOUT_S = 0.25
TCP_PROBE_STRETCH_MAX = 8
"""If many peers are late, all may be overloaded, so probes slow down by up to this factor."""
GATHER_NS, GATHER_MAX_NS = 20 * clock.MILLISECOND_NS, clock.SECOND_NS
"""Non-urgent proposals are batched for GATHER_NS per node, up to GATHER_MAX_NS."""


def idle_beacon_s(config: NodeConfig) -> float:
    """Returns an idle node's beacon interval, which is below ``lease_s`` and ``slow_s``."""
    return max(config.beacon_s, min(config.lease_s - config.beacon_s, config.slow_s / 5))


class Replicator:
    """Drives the replicas' I/O. Call ``wake`` after anything that may have produced output.

    ``on_granted`` is called when the leases of an idle node were renewed.
    """

    def __init__(
        self,
        config: NodeConfig,
        replicas: Replicas,
        learning: SnapshotReceiver,
        cluster_view: ClusterView,
        driver: AsyncDriver,
        threads: Threads,
        sockets: GossipSocket,
        copier: Copier,
        link_prober: LinkProber,
        authority: Authority,
        random: Random,
        timer_coalescer: TimerCoalescer,
        on_granted: Callable[[], None],
        quorum_leases: QuorumLeases,
        pulling: PullingPeers,
    ) -> None:
        self._pulling = pulling
        self._config = config
        self._replicas = replicas
        self._threads = threads
        self._snapshot_receiver = learning
        self._cluster_view = cluster_view
        self._driver = driver
        self._sockets = sockets
        self._copier = copier
        self._ticker = Ticker(replicas, link_prober, timer_coalescer, config.beacon_s)
        self._authority = authority
        self._random = random
        self._timer_coalescer = timer_coalescer
        self._on_granted = on_granted
        self._quorum_leases = quorum_leases
        self._proposing = self._decided_ns = 0
        self._senders: dict[Member, BatchSender] = {}
        self._tcp_probes: set[Member] = set()
        self._group: asyncio.TaskGroup | None = None
        self._flush_wanted = False

    # -- scheduling

    async def run(self) -> None:
        """Tick until cancelled."""
        tick_s = self._config.beacon_s / TICKS_PER_BEACON
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                while True:
                    self._tick(clock.monotonic())
                    if self._ticker.may_nap:
                        await self._timer_coalescer.nap(NAP_TICKS * tick_s)
                    else:
                        await self._timer_coalescer.pause(tick_s, self._ticker.stretch)
            finally:
                self._group = None  # from here on it takes no tasks

    def _tick(self, now: int) -> None:
        timer_coalescer, beacon_s = self._timer_coalescer, self._config.beacon_s
        self._say(self._quorum_leases.tick(self._cluster_view.view, now))
        if self._ticker.tick(now, self._etcd_responds(now)):
            self._tcp_probe(
                now,
                (timer_coalescer.beat_s if timer_coalescer.idle else beacon_s)
                + LATE_BEACONS * beacon_s,
            )
        self._snapshot_receiver.reap(now)
        for member in self._senders.keys() - self._replicas.partners:
            self._senders.pop(member).close()
        if self._pulling.possible and self._group is not None:
            # Create senders before the first write, since RDMA routes are slow to establish.
            for member in self._replicas.partners - self._senders.keys():
                self._sender(member, self._group)
        for sender in self._senders.values():
            sender.tick(now)
        self.flush()

    def wake(self) -> None:
        """Schedules new output to be sent in this event loop iteration."""
        if not self._flush_wanted and self._group is not None:
            self._flush_wanted = True
            asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        """Sends all queued messages, and starts all queued work."""
        self._flush_wanted = False
        group, replicas = self._group, self._replicas
        self._threads.flush()
        replicas.settle(clock.monotonic())
        if group is None:
            return
        for member in replicas.due:
            self._sender(member, group).send(clock.monotonic())
        if replicas.control_messages:
            for control_message in replicas.drain_control_messages():
                self._sockets.send(control_message.to, CONTROL_MESSAGE, encode(control_message))
        if replicas.proposals and self._is_time_to_propose():
            self._proposing += 1
            # The latest change wins.
            changes = list({c.bucket: c for c in replicas.proposals}.values())
            replicas.proposals = []
            group.create_task(self._propose(changes)).add_done_callback(self._note_decided)
        if replicas.copies:
            copies, replicas.copies = replicas.copies, []
            self._copier.start(copies, group)

    def take(self, frame: bytes) -> None:
        """Takes a control message from a peer. Raises ProtocolError if it is malformed."""
        control_message = decode(frame)
        if not self._cluster_view.is_newest(control_message.sender):
            return
        if self._ticker.take_control_message(control_message, clock.monotonic()):
            self._on_granted()
        self.wake()

    def take_lease_message(self, frame: bytes) -> None:
        """Takes a message about quorum read leases. Raises ProtocolError if it is malformed."""
        lease_message = decode_lease_message(frame)
        if self._cluster_view.is_newest(lease_message.sender):
            self._say(
                self._quorum_leases.take(lease_message, self._cluster_view.view, clock.monotonic())
            )

    def _say(self, words: list[LeaseMessage]) -> None:
        for lease_message in words:
            self._sockets.send(lease_message.to, QUORUM_LEASE, encode(lease_message))
        if self._quorum_leases.bound:
            self._timer_coalescer.wake()

    def broke(self, member: Member) -> None:
        """Probes a peer whose connection has broken, to see whether it is gone."""
        if self._group is not None and member not in self._tcp_probes:
            self._tcp_probes.add(member)
            self._group.create_task(self._tcp_probe_at(member))

    def _sender(self, to: Member, group: asyncio.TaskGroup) -> BatchSender:
        if to not in self._senders:
            piece_bytes = self._config.limits.message_bytes_max // PIECES_PER_MESSAGE
            self._senders[to] = BatchSender(
                to,
                self._replicas,
                self._driver,
                self._threads,
                group,
                self.wake,
                piece_bytes,
                self._pulling,
            )
        return self._senders[to]

    # -- etcd

    def _etcd_responds(self, now: int) -> bool:
        contact = self._authority.last_contact_ns
        return contact is not None and now - contact <= CONTACT_MAX_NS

    def _is_time_to_propose(self) -> bool:
        """Returns True if the queued proposals are to be sent now.

        Each etcd transaction wakes all nodes' watches. So proposals that only add a replica, for
        which no client waits, are delayed and batched.
        """
        view = self._cluster_view.view
        gather_ns = min(GATHER_MAX_NS, GATHER_NS * len(view.nodes))
        if not self._proposing and clock.monotonic() - self._decided_ns >= gather_ns:
            return True
        replicas = self._replicas
        return bool(replicas.dead) or not all(_can_wait(c, view) for c in replicas.proposals)

    def _note_decided(self, _: object) -> None:
        self._proposing -= 1
        self._decided_ns = clock.monotonic()

    async def _propose(self, changes: list[BucketChange]) -> None:
        """Changes records in etcd, and retries until each outcome is definite (invariant I12)."""
        wait = 0.05
        records = self._cluster_view.view.buckets
        while changes:
            try:
                outcomes = await self._authority.update_buckets(changes)
            except AuthorityUnavailable:
                outcomes = []
            known = {o.bucket: o for o in outcomes if not o.unknown}
            if any(o.lost and o.current is None for o in known.values()):
                # The record was manually deleted or damaged. Without a pause it would be proposed
                # in a tight loop.
                await asyncio.sleep(self._random.uniform(0.5, 1.0))
            self._cluster_view.take_records((b, o.current) for b, o in known.items())
            now = clock.monotonic()
            for change in changes:
                if change.bucket in known:
                    self._replicas.decided(change, records.get(change.bucket), now)
            self.wake()
            changes = [c for c in changes if c.bucket not in known]
            if changes:
                await asyncio.sleep(self._random.uniform(wait / 2, wait))
                wait = min(wait * 2, 1.0)

    # -- failure detection

    def forget_superseded(self) -> None:
        """Forgets the members whose nodes have booted again since, and those that have left."""
        boots, address_of = self._cluster_view.view.boots, self._cluster_view.address_of

        def is_over(member: Member) -> bool:
            # A member has an address while it is registered, or a bucket record names it.
            last = boots.get(member.node, 0)
            return last > member.boot or (last == member.boot and address_of(member) is None)

        self._replicas.forget([m for m in self._replicas.remembered if is_over(m)])

    def _tcp_probe(self, now: int, limit_s: float) -> None:
        """Starts a TCP probe of each unresponsive peer.

        A refused connection means that its process is gone.
        """
        assert self._group is not None
        for member in self._replicas.silent(now, clock.seconds(limit_s)):
            if member not in self._tcp_probes:
                self._tcp_probes.add(member)
                self._group.create_task(self._tcp_probe_at(member))

    async def _tcp_probe_at(self, member: Member) -> None:
        try:
            record = self._cluster_view.address_of(member)
            if record is None or not record.control:
                return
            writer: asyncio.StreamWriter | None = None
            try:
                address = parse_endpoint(record.control[0])
                async with asyncio.timeout(TCP_PROBE_TIMEOUT_S):
                    _, writer = await asyncio.open_connection(*address)
            except (ConnectionRefusedError, ConnectionResetError):
                level = logging.INFO if record.draining else logging.WARNING
                log.log(level, "%s is down: it refuses connections", member)
                self._replicas.suspect(member)
                self._timer_coalescer.wake()
            except (OSError, TimeoutError, ValueError):
                pass  # The peer may only be distant or slow, or its address may be invalid.
            if writer is not None:
                writer.close()
                with suppress(OSError):
                    await writer.wait_closed()
            await asyncio.sleep(
                self._config.beacon_s / 2 * min(len(self._tcp_probes), TCP_PROBE_STRETCH_MAX)
            )
        finally:
            self._tcp_probes.discard(member)


def _can_wait(change: BucketChange, view: View) -> bool:
    """Returns True if the change only adds a copy to a bucket that takes writes without it."""
    found = view.buckets.get(change.bucket)
    if found is None or view.meta is None or found.record.epoch != change.record.epoch:
        return False
    return view.meta.min_in_sync <= len(found.record.in_sync) < len(change.record.in_sync)
