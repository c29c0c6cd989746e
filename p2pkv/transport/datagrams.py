"""Best-effort delivery of small messages between nodes, such as gossip.

The messages use dedicated sockets, so they never queue behind bulk transfers. A message is dropped
if its peer is not connected, or if ZeroMQ has already queued ``QUEUE_MAX`` messages for that peer.
A connection that fails (refused, closed, reset, timed out) is reported to a callback once per
outage, because that is the first sign of a node failure.

While two keys are accepted, as during a rotation of the cluster key, there is one connection per
key, so that retiring a key causes no gap.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import zmq

from p2pkv.config import Limits
from p2pkv.errors import ProtocolError, TooManyOpenFiles
from p2pkv.protocol.wire import Buffer
from p2pkv.transport.accepting import shortage
from p2pkv.transport.cluster_key import Key, Keys
from p2pkv.transport.guard import AccessGuard
from p2pkv.transport.own_user import NodeCheck
from p2pkv.transport.zeromq import (
    CONNECT_TIMEOUT_MS,
    LEAVE_MS,
    Waiter,
    new_socket,
    refusal_in,
    use_key,
)
from p2pkv.transport.zmtp import ServerSocket, SocketRole
from p2pkv.types import Member

FRAME_BYTES_MAX = 1 << 20
QUEUE_MAX = 8
UNANSWERED_MS = 5_000
"""The kernel drops a connection when the other side has acknowledged nothing for this long."""

_BROKEN = (
    zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_MONITORED = _BROKEN | zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED
_MORE, _LAST = int(zmq.NOBLOCK | zmq.SNDMORE), int(zmq.NOBLOCK)
"""``send_multipart`` spends most of its time on combining these enums."""

Handler = Callable[[bytes], object]
"""A handler takes a message's body, and raises ProtocolError if that is malformed."""


class _Connection:
    """A connection to a peer. It reconnects by itself, unless the peer has rejected its key.

    With ``check``, it is only up while that accepts the peer.
    """

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        monitor: zmq.Socket[bytes],
        on_broken: Callable[[], object],
        on_event: Callable[[_Connection], object],
        check: NodeCheck | None,
    ) -> None:
        self._check = check
        self._descriptor = -1
        self._on_event = on_event
        self.socket = socket
        self.up = self.refused = False
        self._on_broken = on_broken
        self._reported_broken = False
        self._monitor = monitor
        self._waiter = Waiter(self._monitor, self._drain)

    def _drain(self) -> bool:
        """Processes the socket monitor's events, and calls ``on_broken`` once per outage.

        A peer that rejects the key is alive, so it is not reported as broken. Returns True if more
        events may be pending.
        """
        for _ in range(16):
            try:
                event, _ = self._monitor.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return False
            kind = int.from_bytes(event[:2], "little")
            if kind == zmq.EVENT_CONNECTED:
                self._descriptor = int.from_bytes(event[2:], "little")
                continue
            self.up = not kind & _BROKEN and self._accepts_peer()
            self.refused = not self.up and (self.refused or bool(refusal_in(event)))
            self._on_event(self)
            if not (self.up or self.refused or self._reported_broken):
                self._on_broken()
            self._reported_broken = not self.up
        return True

    def _accepts_peer(self) -> bool:
        try:
            if self._check is not None:
                self._check.require_own(self._descriptor)
        except OSError:
            return False
        return True

    @property
    def may_be_up(self) -> bool:
        """True if messages may be sent even before the monitor has reported the connection."""
        return self.up or self._check is None

    def close(self, linger_ms: int) -> None:
        self._waiter.close()
        self.socket.disable_monitor()
        self._monitor.close(0)
        self.socket.close(linger_ms)


class _Peer(NamedTuple):
    endpoint: str
    connections: dict[Key | None, _Connection]
    accepted: set[Key | None]
    """The keys that the peer has accepted at some time."""
    refused: set[Key | None]
    """The keys that the peer rejected at the last attempt. This outlasts their connections."""

    def note(self, key: Key | None, connection: _Connection) -> None:
        if connection.up:
            self.accepted.add(key)
        if connection.refused:
            self.refused.add(key)
        else:
            self.refused.discard(key)

    @property
    def up(self) -> bool:
        return any(connection.up for connection in self.connections.values())

    def close(self, linger_ms: int) -> None:
        for connection in self.connections.values():
            connection.close(linger_ms)


class GossipSocket:
    """Sends best-effort messages to peers, and dispatches incoming messages to ``handlers`` by
    kind.

    Each message starts with ``token`` (the cluster id), so a node of another cluster that reuses a
    peer's port is not mistaken for that peer. ``on_broken`` is called with a peer whose connection
    broke or was refused. With ``may_batch``, a node with many peers reads in batches, which may
    delay a message by ``batched_readers.PAUSE_S``.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        limits: Limits,
        token: bytes,
        handlers: Mapping[bytes, Handler],
        on_broken: Callable[[Member], object],
        *,
        guard: AccessGuard | None = None,
        port_name: str = "gossip",
        may_batch: bool = False,
    ) -> None:
        self._context = context
        self._limits = limits
        self._token = token
        self._handlers = handlers
        self._on_broken = on_broken
        self._peers: dict[Member, _Peer] = {}
        self._changed: set[Member] = set()
        """The peers whose connections the next ``follow_keys`` has to look at."""
        self._followed_keys: Keys = ()
        self.refused = 0
        """The number of received messages that were malformed or of another cluster."""
        self.dropped = 0
        """The number of messages that were dropped because their peer could not take them."""
        self._inbox = ServerSocket(
            limits,
            SocketRole.PULL,
            frame_max=FRAME_BYTES_MAX,
            guard=guard,
            port_name=port_name,
            may_batch=may_batch,
        )

    def _connection(self, member: Member, key: Key | None) -> _Connection:
        """Returns a new, unconnected socket for a peer and a key. Raises TooManyOpenFiles."""
        socket, monitor = new_socket(self._context, zmq.PUSH, self._limits, _MONITORED)
        socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX)
        socket.setsockopt(zmq.TCP_MAXRT, UNANSWERED_MS)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
        socket.setsockopt(zmq.SNDHWM, QUEUE_MAX)
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.RECONNECT_IVL, 50)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
        use_key(socket, key)
        note = partial(self._note, member, key)
        is_checked = key is None and not self._inbox.guard.insecure
        check = NodeCheck(is_confined=lambda: True) if is_checked else None
        return _Connection(socket, monitor, lambda: self._broke(member), note, check)

    def _note(self, member: Member, key: Key | None, connection: _Connection) -> None:
        self._peers[member].note(key, connection)
        self._changed.add(member)

    @property
    def has_refusals(self) -> bool:
        """True if any peer has rejected a key."""
        return any(peer.refused for peer in self._peers.values())

    def is_refused_by(self, member: Member) -> bool:
        """Returns True if the peer runs, and accepts none of this node's keys."""
        peer = self._peers.get(member)
        return peer is not None and peer.refused.issuperset(self._inbox.guard.keys)

    def is_shut_out(self, others: Collection[Member]) -> bool:
        """Returns True if mismatched cluster keys have partitioned the cluster, and this node is in
        the minority.

        In a tie, the side with the old key counts as the minority. This node has the old key if a
        peer that now rejects the key accepted it earlier.
        """
        refusing = [self._peers[member] for member in others if self.is_refused_by(member)]
        lead = 2 * len(refusing) - len(others) - 1
        keys = self._inbox.guard.keys
        return lead > 0 or (lead == 0 and any(p.accepted.intersection(keys) for p in refusing))

    def _broke(self, member: Member) -> None:
        if not self._peers[member].up:
            self._on_broken(member)

    def bind(self, address: str, port: int = 0) -> int:
        """Listens on the port, or on any free one for 0, and returns it. Raises ConfigError."""
        return self._inbox.bind(address, port)

    def start(self) -> None:
        self._inbox.start(self._on_message)

    def connect(self, peers: Mapping[Member, str]) -> None:
        """Connects to these peers, and disconnects from all others."""
        for member in self._peers.keys() - peers.keys():
            self._peers.pop(member).close(0)
        for member, endpoint in peers.items():
            self.add(member, endpoint)
        self._changed &= peers.keys()

    def add(self, member: Member, endpoint: str) -> None:
        """Connects to one more peer. An endpoint that is not a TCP address is ignored."""
        peer = self._peers.get(member)
        if peer is not None and peer.endpoint == endpoint:
            return
        if peer is not None:
            self._peers.pop(member).close(0)
        if endpoint.startswith("tcp://"):
            self._peers[member] = _Peer(endpoint, {}, set(), set())
            self._complete(member)

    def _complete(self, member: Member) -> None:
        """Opens a connection for each key, from the newest to the first that works."""
        endpoint, connections, *_ = self._peers[member]
        try:
            for key in self._inbox.guard.keys:
                if key not in connections:
                    connections[key] = self._connection(member, key)
                    connections[key].socket.connect(endpoint)
                elif connections[key].up:
                    return
        except (TooManyOpenFiles, zmq.ZMQError) as e:
            if isinstance(e, TooManyOpenFiles):
                shortage.report(str(e))
            self._changed.add(member)
            if not self._peers[member].up:  # The peer is added again later.
                self._peers.pop(member).close(0)

    def follow_keys(self) -> None:
        """Closes connections that use a retired key, and retries keys that peers rejected. Call it
        periodically."""
        keys = self._inbox.guard.keys
        # Compare by identity, since the keys may have changed and then changed back.
        if keys is not self._followed_keys:
            self._inbox.drop_retired()
            self._changed.update(self._peers)
        due = self._peers.keys() & self._changed
        self._changed, self._followed_keys = set(), keys
        for member in due:
            peer = self._peers[member]
            for key, connection in list(peer.connections.items()):
                if connection.refused or key not in keys:
                    peer.connections.pop(key).close(0)
            self._complete(member)

    def send(self, member: Member, kind: bytes, body: bytes) -> None:
        """Sends a message to one peer, or drops it if the peer cannot take it now."""
        try:
            socket = self._socket_to(member)
            socket.send(self._token, _MORE)
            socket.send(kind, _MORE)
            socket.send(body, _LAST)
        except zmq.Again:
            self.dropped += 1

    def _socket_to(self, member: Member) -> zmq.Socket[bytes]:
        """Returns the peer's socket with the newest key that works.

        Raises zmq.Again if none does.
        """
        connections = peer.connections if (peer := self._peers.get(member)) else {}
        for key in self._inbox.guard.keys:
            connection = connections.get(key)
            if connection and (connection.may_be_up if len(connections) == 1 else connection.up):
                return connection.socket
        raise zmq.Again

    def _on_message(self, _: bytes, frames: list[Buffer]) -> None:
        try:
            self._take([bytes(frame) for frame in frames])
        except ProtocolError:
            self.refused += 1

    def _take(self, frames: list[bytes]) -> None:
        if len(frames) != 3 or frames[0] != self._token:
            raise ProtocolError("the datagram is from another cluster")
        handler = self._handlers.get(frames[1])
        if handler is None:
            raise ProtocolError("unknown datagram kind")
        handler(frames[2])

    def close(self) -> None:
        """Closes all sockets. The last messages have a moment to leave."""
        for peer in self._peers.values():
            peer.close(LEAVE_MS)
        self._peers.clear()
        self._inbox.close()
