"""A channel holds one session per node and the connections to the nodes, on one event loop.

A *session* is the state that a node keeps for a channel, such as its uncommitted allocations.

An asyncio client has one channel for all its calls. A blocking client has one for each thread that
is in a call, with a ``Reactor`` as its event loop.
"""

from __future__ import annotations

import os
from asyncio import AbstractEventLoop
from collections.abc import Collection, Container, Iterable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from copy import copy
from typing import Any

import zmq

from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.calls.drivers.fast_path import GET, PUT_FROM_GPU, NativeRoutes, Outcome, native_call
from p2pkv.calls.drivers.idle_connections import PeerUse
from p2pkv.calls.drivers.in_flight import LATE, Call, Timeouts
from p2pkv.calls.drivers.peer import NodePeer
from p2pkv.calls.drivers.shared_index import LocalIndexes
from p2pkv.calls.drivers.transfers import SharedTransfers
from p2pkv.calls.drivers.upkeep import UPKEEP_S
from p2pkv.calls.operations.abandoned_writes import Abandoned
from p2pkv.calls.operations.hedging import GAP_MAX_NS
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import monotonic
from p2pkv.config import TENANT_FILE, ClientConfig, replace
from p2pkv.config.config_sources import origins
from p2pkv.config.key_syntax import tenant_file_at
from p2pkv.errors import ConfigError, ForkedClient, TooManyOpenFiles, Unreachable
from p2pkv.protocol import wire
from p2pkv.protocol.checksums import WRITING
from p2pkv.protocol.requests import CUT_SHORT, OVERDUE, Hedge, Lost, Peer
from p2pkv.transport import own_user, tls
from p2pkv.transport.rdma.routes import RdmaUse
from p2pkv.transport.zeromq import (
    CLIENT,
    NODE,
    ClientSession,
    ZmqLink,
    new_client_id,
    new_context,
    open_key_file,
)
from p2pkv.types import Member

NOTES_EVERY = 128
"""Hedging is updated after at most this many native calls."""


class Shared:
    """The state that all channels of a client share.

    Only a node passes ``member``, and its setting ``ucx``.
    """

    def __init__(
        self,
        config: ClientConfig,
        router: Router,
        published: LocalIndexes,
        context: zmq.Context[Any] | None = None,
        member: Member | None = None,
        ucx: str = "off",
    ) -> None:
        self.config = config
        self.key_file = open_key_file(config.key_file)
        tls.check(config.encrypt)
        self.check = own_user.NodeCheck(
            config.insecure, lambda: member is not None or own_user.is_trial(config)
        )
        self.router = router
        router.tenant = self.key_file.prefix
        self.published = router.published = published
        self.context = context or new_context()
        self.member = member
        self.rdma = RdmaUse.of(config.ucx if member is None else ucx, config.rdma_devices)
        if self.rdma is not None:
            router.memory.rdma_register = self.rdma.rdma.register
        self.abandoned = Abandoned(router)
        self.id = new_client_id(NODE if member else self.key_file.session_mark or CLIENT)
        self.pid = os.getpid()

    def for_threads(self) -> Shared:
        """Returns the same state with its own ZeroMQ context, for a driver that ends by itself."""
        other = copy(self)
        other.context = new_context()
        return other

    def search_config(self) -> ClientConfig:
        """Returns the configuration for node discovery. If the seeds came from a tenant key file,
        they are reloaded from it."""
        first, config = self.key_file.tenant, self.config
        # Also compare the seeds, since a configuration from another process has lost its
        # ``origins``.
        if first and (config.seeds == first.seeds or origins(config).get("seeds") == TENANT_FILE):
            now = tenant_file_at(self.key_file.path)
            if now and config.seeds and now.prefix == first.prefix and now.seeds != config.seeds:
                with suppress(ConfigError):
                    return replace(config, seeds=now.seeds)
        return config

    def check_process(self, kind: str) -> None:
        if os.getpid() != self.pid:
            raise ForkedClient(
                f"these connections belong to the parent process: make a new {kind} after the "
                "fork; if C code forked, it can call PyOS_AfterFork_Child instead (uWSGI's "
                "--py-call-osafterfork)"
            )


class Channel:
    """Holds a session and connections for each node, and sends calls over them on one loop.

    ``threads`` run the work that would block an event loop; a blocking client has none. ``former``
    is the closed channel that this one replaces. Nodes may still be processing that channel's
    requests, so this channel uses a new session id, but continues the request numbering.
    """

    def __init__(
        self,
        shared: Shared,
        loop: Any,
        threads: Executor | None = None,
        former: Channel | None = None,
    ) -> None:
        self.config = shared.config
        self.loop: AbstractEventLoop = loop
        self.threads = threads
        self.blocking = threads is None
        self.peers: dict[Peer, NodePeer] = {}
        self.session: ClientSession = former.session.anew() if former else ClientSession(shared.id)
        self._seed_session = ClientSession(shared.id)
        """Seeds get a separate session, so that a link to a seed cannot displace the link to the
        same node as a ring member."""
        self._shared = shared
        self.router = shared.router
        self._table = shared.router.table
        self._routes: NativeRoutes | None = None
        self.rdma = shared.rdma
        self._hedging = shared.router.hedging
        self._hedges = False
        self.has_connected = False
        """True if the channel may have opened a connection since the driver last reset this."""
        self._overdue: set[Peer] = set()
        self._ending: set[Peer] = set()
        """Local nodes whose connection was lost, and for which a check is scheduled to see whether
        they have exited."""

    # -- calls

    def call_directly(
        self,
        kind: int,
        keys: list[Any],
        buffers: Any,
        ranges: list[Any] | None,
        options: bytes,
        wait_ns: int,
    ) -> Outcome:
        """Tries a native call (see ``direct``). After an exception the channel must be closed."""
        routes, hot = self._routes, self.router.hot
        if hot.lists and kind == GET and hot.meets(keys, monotonic()):
            return None
        if self._hedges and kind == GET and len(keys) > 1 and self._hedging.watches(monotonic()):
            return None
        if routes is None or self._table is not self.router.table:
            routes = self._new_routes()
            if routes is None:
                return None
        if self._overdue:
            self._follow_overdue()
            routes.compare_notes(self.router)
        number = self.session.used = self.session.used + routes.numbers
        pools = self.router.memory.pools
        if kind == PUT_FROM_GPU:
            buffers = routes.for_native(buffers)
        outcome = native_call(
            routes.address, kind, keys, buffers, ranges, pools, options, number, wait_ns
        )
        if self._hedges and (type(outcome) is not list or number % NOTES_EVERY < routes.numbers):
            routes.compare_notes(self.router)
        return routes.adopt(number, *outcome) if type(outcome) is tuple else outcome

    def submit(self, calls: Sequence[Call]) -> None:
        """Sends the calls as flow control permits. If it raises TooManyOpenFiles, nothing was
        sent."""
        if self._table is not self.router.table:
            self._follow_ring()
        if self._overdue:
            self._follow_overdue()
        for call in calls:
            peer = self.peers.get(call.request.to)
            if peer is None or peer.connection is None:
                self._open(call, calls)
        for call in calls:
            if not call.ended:
                self.peers[call.request.to].submit(call)

    def give_up(self, calls: Sequence[Call], why: Lost = LATE) -> None:
        """Abandons the calls that have no response yet."""
        for to in {call.request.to for call in calls if not call.ended} & self.peers.keys():
            self.peers[to].give_up([c for c in calls if c.request.to == to and not c.ended], why)
        for call in calls:
            call.answer(LATE)

    # -- slow nodes

    def next_look(self, timeouts: Timeouts) -> int:
        """Returns the time at which an exchange is to call ``look`` next."""
        now = monotonic()
        if timeouts.exchange.hedge is None:
            return timeouts.next_look(now)
        return min(now + self._hedging.delay_ns // 3, timeouts.next_look(now))

    def look(self, calls: Sequence[Call], timeouts: Timeouts) -> None:
        """Fails the calls that have timed out. If all remaining calls are overdue and can be
        hedged, abandons them too."""
        now, moved_ns = monotonic(), dict[Peer, int]()
        for call in calls:
            if not call.ended:
                to = call.request.to
                at = self.peers[to].moved_ns(call, now) if to in self.peers else 0
                moved_ns[to] = max(moved_ns.get(to, 0), at)
        if expired := timeouts.expired(moved_ns, now):
            exchange = timeouts.exchange
            why = CUT_SHORT if exchange.is_delayed and now >= exchange.deadline_ns else LATE
            self.give_up([call for call in calls if call.request.to in expired], why)
        left = [call for call in calls if not call.ended]
        if left and timeouts.exchange.hedge is not None:
            self._hedge(left, timeouts.exchange.hedge)

    def _hedge(self, left: list[Call], hedge: Hedge) -> None:
        peers = {call.request.to for call in left}
        self._follow_overdue(peers)
        waiting = all(call.message.kind == wire.Kind.GET and not call.awaits for call in left)
        if waiting and peers <= self._overdue and hedge([call.request for call in left]):
            self.give_up(left, OVERDUE)

    def compare(self, calls: Sequence[Call], hedge: Hedge | None) -> None:
        """Lets hedging compare how fast the nodes responded in a finished exchange."""
        if hedge is not None and len(calls) > 1:
            flows = {call.request.to: call.flow for call in calls if call.flow}
            self._hedging.compare(flows, monotonic())

    def _follow_overdue(self, more: Iterable[Peer] = ()) -> None:
        """Reports to hedging how long nodes have been unresponsive, even if no call still waits."""
        hedging, now = self._hedging, monotonic()
        peers, self._overdue, delay_ns = self._overdue.union(more), set(), hedging.delay_ns
        for to in peers & self.peers.keys():
            connection = self.peers[to].connection
            if connection and (silence_ns := connection.silence_ns(now)) >= delay_ns:
                if connection.in_mid_response and silence_ns < GAP_MAX_NS:
                    continue
                hedging.overdue(to, silence_ns, now)
                self._overdue.add(to)

    # -- peers

    def _open(self, call: Call, calls: Sequence[Call]) -> None:
        """Opens the link to the call's peer, or fails the call with the reason."""
        to, self.has_connected = call.request.to, True
        try:
            peer = self.peers.get(to) or self._new_peer(to, {c.request.to for c in calls})
            peer.open()
        except TooManyOpenFiles as e:
            if self._shared.member is None and not any(c.request.sent for c in calls):
                raise
            call.answer(Lost(str(e)))
        except (ConfigError, Unreachable) as e:
            call.answer(Lost(str(e)))

    def _new_peer(self, to: Peer, needed: set[Peer]) -> NodePeer:
        endpoint, shared = self.router.endpoint(to), self._shared
        if endpoint is None:
            raise Unreachable(f"no address of {to} is known")
        self.leave_non_members(needed)
        session = self._seed_session if isinstance(to, str) else self.session
        hello = wire.Hello(self.config.cluster, shared.member)
        link = ZmqLink(
            shared.context,
            endpoint,
            session,
            hello,
            self.config.limits,
            self.router.welcomed,
            shared.key_file,
            check=shared.check,
            knows_tls=shared.member is None or bool(self.config.encrypt),
        )
        peer = self.peers[to] = NodePeer(to, link, self)
        return peer

    def leave_non_members(self, needed: Collection[Peer] = ()) -> None:
        """Ends the sessions with idle peers that the ring does not name."""
        table = self.router.table
        for other in self.peers.keys() - needed:
            if (table is None or other not in table.endpoints) and self.peers[other].idle:
                self.peers.pop(other).close()

    def uses(self, now: int) -> dict[NodePeer, PeerUse]:
        """Returns what is open to each peer. Thread-safe."""
        return {peer: peer.use(now) for peer in self.peers.copy().values()}

    def trim(self, closed: Container[NodePeer], unlinked: Container[NodePeer]) -> None:
        """Closes what ``surplus`` has chosen, except where a request is in flight."""
        for to, peer in list(self.peers.items()):
            # Between two calls of a blocking client, only unwanted responses can be outstanding.
            if peer in closed and (self.blocking or peer.idle):
                peer.close()
                del self.peers[to]
            elif peer in unlinked and peer.idle:
                peer.close_link()

    def _follow_ring(self) -> None:
        self._table, self._routes = self.router.table, None
        for to, peer in list(self.peers.items()):
            if self.router.moved(to, peer.link.endpoint):
                self.peers.pop(to).close()

    def _new_routes(self) -> NativeRoutes | None:
        self._follow_ring()
        if self._table is not None:
            connections = {to: peer.connection for to, peer in self.peers.items()}
            limits = self.router.welcomes.within(self.config.limits)
            sums, pid = self.config.checksums in WRITING, self._shared.pid
            self._routes = NativeRoutes(self._table, connections, limits, sums, self.blocking, pid)
            self._hedges = bool(self._table.backups) and self.config.read == "any"
            if self._hedges:
                self._routes.compare_notes(self.router)
        return self._routes

    def connection_changed(self, to: Peer, connection: DataConnection | None) -> None:
        self._routes = None
        if connection is None:
            self._unmap_when_ended(to)
            return
        is_tcp = connection.transfers.name == "tcp"
        self.router.note_connection(to, is_tcp and bool(connection.native.tls))
        if isinstance(connection.transfers, SharedTransfers):
            self._shared.published.add(to, connection.transfers.arena)
        elif connection.transfers.route is not None:
            self.router.routes[to] = connection.transfers.route

    def _unmap_when_ended(self, to: Peer) -> None:
        """Unmaps a node's memory once the node has exited.

        A node that stops gracefully closes its connections before its index says that it has
        exited, so an event loop checks again later. A blocking client's ``Upkeep`` does the same.
        """
        published, peer = self._shared.published, self.peers.get(to)
        published.prune()
        if self.blocking or to in self._ending or published.memory_of(to) is None:
            return
        if peer is not None and peer.connection is None:
            self._ending.add(to)
            self.loop.call_later(UPKEEP_S, self._look_again, to)

    def _look_again(self, to: Peer) -> None:
        self._ending.discard(to)
        self._unmap_when_ended(to)

    # -- closing

    def close(self) -> None:
        while self.peers:
            to, peer = self.peers.popitem()
            if peer.connection is not None and (number := peer.connection.native.unanswered):
                self._shared.abandoned[to, self.session.id, number] = None
            peer.close()
