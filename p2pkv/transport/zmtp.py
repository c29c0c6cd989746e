"""A server implementation of ZeroMQ's wire protocol (ZMTP 3.1, NULL or CURVE) on an event loop.

The connecting side uses libzmq. The listening side does not, for three reasons: libzmq aborts the
process when a connection breaks after its peer has reconnected on another connection, it leaks the
descriptors of such connections, and it spins on a full core when no descriptor is free.

::

    greeting  0xff · 8 bytes · 0x7f · version 3.1 · mechanism, padded to 20 · 32 bytes   both, once
    frame     flags u8 · size u8, or u64 with LONG · bytes
    command   a frame: length u8 · name · data. READY ends the handshake

A peer is identified by the name (routing id) that it announces. If it reconnects under the same
name, the old connection is closed. For backpressure, the server stops reading from a peer that does
not read its responses. The kernel detects peers that have vanished. The server detects peers that
do not finish their handshake or that stall in the middle of a message.

libzmq's abort, mentioned above, is the assertion ``!_io_error`` in ``stream_engine_base.cpp`` of
libzmq 4.3.5. It takes three steps: libzmq stops reading from a connection whose routing id was
reused, that connection breaks, and a heartbeat follows on it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from importlib import import_module
from struct import Struct
from typing import TYPE_CHECKING

from p2pkv.clock import MILLISECOND_NS, SECOND_NS, monotonic
from p2pkv.config import Limits
from p2pkv.errors import ProtocolError
from p2pkv.protocol import tenant_limits, wire
from p2pkv.protocol.buffers import ArenaRun
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.tenants import slot_of_session
from p2pkv.transport import own_user
from p2pkv.transport.accepting import Acceptor, listen
from p2pkv.transport.batched_readers import BatchedReaders
from p2pkv.transport.cluster_key import Key, KeyFile, TenantKey
from p2pkv.transport.connection import BUFFER_BYTES, OUTGOING_BYTES_MAX, Connection, OutgoingMessage
from p2pkv.transport.guard import AccessGuard, Refusal, Refused, Unauthenticated
from p2pkv.transport.stream import configure, payload_buffer
from p2pkv.transport.zeromq import HANDSHAKE_MS, NODE, frame_bytes_max

if TYPE_CHECKING:
    from p2pkv.transport.curve import CurveConnection

log = logging.getLogger("p2pkv.node")

MORE, LONG, COMMAND = 1, 2, 4
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
CURVE_GREETING = GREETING[:12] + b"CURVE".ljust(20, b"\0") + b"\x01" + bytes(31)
MECHANISM = slice(12, 32)
SHORT_MAX = 255
SIZE = Struct(">Q")
PROPERTY = Struct(">I")

WHOLE_MAX = 16 << 10
"""Frames up to this size are read from the buffer. Larger frames are received in place."""
JOINED_MAX = 8 << 10
"""Frames up to this size are copied into one piece, which is cheaper than tracking them."""
FRAMES_MAX = 64 << 10
"""One message has at most this many frames."""
FRAME_COST = 64
"""The memory overhead of a frame, in bytes."""
ARRIVING_MAX = 256 << 20
"""The limit on the total size of partly received messages. Above it, a peer without a session is
disconnected when it sends another frame."""
REUSED_MAX = 4 << 20
"""Frames up to this size are received into heap memory, which the allocator reuses. That avoids a
page fault per 4 KiB. Larger frames use an anonymous mapping, whose pages are allocated as data
arrives."""
REUSED_TOTAL_MAX = 64 << 20
"""The limit on the heap memory for all incoming frames, since a peer may announce a frame and never
send it."""
UNAUTHENTICATED_BYTES = 1024
"""The buffer size for an unauthenticated peer. No handshake is longer."""
IGNORED_MAX = 64 << 10
"""This much of a rejected peer's input is read and thrown away."""
UNBATCHED_MAX = 64
"""With ``may_batch``, connections beyond this number are read through ``BatchedReaders``."""
SWEEP_S = 1.0
STALL_NS = 30 * SECOND_NS
_OTHER_USER = wire.key_refusal(f"the node runs as another user, and {own_user.RULE}")


class SocketRole(Enum):
    """What a socket does with messages, and whom it talks to."""

    ROUTER = (b"ROUTER", (b"DEALER", b"REQ", b"ROUTER"))
    PULL = (b"PULL", (b"PUSH",))


def frame(flags: int, size: int) -> bytes:
    """Returns the header of a frame."""
    if size > SHORT_MAX:
        return bytes((flags | LONG,)) + SIZE.pack(size)
    return bytes((flags, size))


def command(name: bytes, body: bytes) -> bytes:
    """Returns a whole command frame."""
    data = bytes((len(name),)) + name + body
    return frame(COMMAND, len(data)) + data


def ready(properties: dict[bytes, bytes]) -> bytes:
    """Returns the command that ends the handshake."""
    return command(b"READY", _listed(properties))


def _listed(properties: dict[bytes, bytes]) -> bytes:
    return b"".join(
        bytes((len(name),)) + name + PROPERTY.pack(len(value)) + value
        for name, value in properties.items()
    )


def properties(body: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields a peer's properties, with their names in lower case. Raises ProtocolError."""
    at = 0
    while at < len(body):
        begin = at + 1 + body[at]
        if begin + PROPERTY.size > len(body):
            raise ProtocolError("truncated property")
        end = begin + PROPERTY.size + PROPERTY.unpack_from(body, begin)[0]
        if end > len(body):
            raise ProtocolError("truncated property")
        yield body[at + 1 : begin].lower(), body[begin + PROPERTY.size : end]
        at = end


class _Peer(Connection):
    """The connection of one peer."""

    key: Key | None = None
    """The key with which the peer has authenticated."""
    _first_words = GREETING

    def __init__(
        self, sock: socket.socket, server: ServerSocket, loop: asyncio.AbstractEventLoop, last: bool
    ) -> None:
        self.name = b""
        self.ready = False
        self.began_ns = monotonic()
        self._server = server
        self._last = last
        self._greeted = False
        self._flags = 0
        self._frame = memoryview(b"")
        """The frame that is being received."""
        self._reused = 0
        self._frames: list[wire.Buffer] = []
        """The frames of the message that is arriving."""
        self._bytes = 0
        self._messages = 0
        """The number of messages queued for sending."""
        self._in_turn = False
        super().__init__(sock, loop, OUTGOING_BYTES_MAX)
        self._queue(OutgoingMessage(self._first_words))
        self._leave()

    @property
    def busy(self) -> bool:
        """Returns True if a message is partly received or not yet sent."""
        return bool(self._targets or self._frames or self._outgoing or self._end > self._start)

    # -- reading

    def _read_on(self) -> None:
        if self._server.started or not self.ready:
            super()._read_on()

    def _readable(self) -> None:
        self._in_turn = True
        try:
            super()._readable()
        finally:
            self._in_turn = False

    def _step(self) -> bool:
        return self._receive_payload() if self._targets else super()._step()

    def _take_message(self) -> bool:
        """Takes the next frame from the buffer. Returns False if it is incomplete."""
        have = self._end - self._start
        if not self._greeted:
            return self._take_greeting(have)
        if have < 2 or (self.ready and not self._server.started):
            return False
        flags, size, begin = self._buffer[self._start], self._buffer[self._start + 1], 2
        if flags & LONG:
            begin = 1 + SIZE.size
            if have < begin:
                return False
            (size,) = SIZE.unpack_from(self._buffer, self._start + 1)
        if size > self._server.frame_bytes_max or flags > (MORE | LONG | COMMAND):
            raise ProtocolError(f"a frame of {size} bytes")
        if size > WHOLE_MAX:
            if flags & COMMAND or not self.ready:
                raise ProtocolError(f"a command of {size} bytes")
            self._expect(size)
            self._start += begin
            self._flags, self._frame = flags, self._room(size)
            self._targets = [self._frame]
            self._fill_from_buffer()
        elif have < begin + size:
            return False
        else:
            begin += self._start
            self._start = begin + size
            if not flags & COMMAND:
                self._expect(size)
            self._take_frame(flags, bytes(self._buffer[begin : self._start]))
        return True

    def _expect(self, size: int) -> None:
        """Accounts for the next frame of the incoming message.

        Raises ProtocolError if the message exceeds its size or frame limit, or if a peer without a
        session exceeds ARRIVING_MAX.
        """
        server, frames = self._server, len(self._frames)
        self._bytes += size + FRAME_COST
        server.arriving += size + FRAME_COST
        if self._bytes > 2 * server.frame_bytes_max or frames >= FRAMES_MAX:
            raise ProtocolError(f"a message of {self._bytes} bytes in {frames + 1} frames")
        if server.arriving > ARRIVING_MAX and not server.knows(self.name):
            raise ProtocolError("too much data from peers without a session")

    def _has_message(self) -> None:
        """Stops counting the arriving message, which is complete or lost."""
        self._server.arriving -= self._bytes
        self._bytes = 0

    def _room(self, size: int) -> memoryview:
        """Returns memory for a frame that was announced."""
        server = self._server
        if size > REUSED_MAX or server.reused_bytes + size > REUSED_TOTAL_MAX:
            return payload_buffer(size)
        self._reused = size
        server.reused_bytes += size
        return memoryview(bytearray(size))

    def _has_come(self) -> None:
        """Stops counting the memory of the arriving frame, which is complete or lost."""
        self._server.reused_bytes -= self._reused
        self._reused = 0

    def _finish_payload(self) -> None:
        self._has_come()
        whole, self._frame = self._frame, memoryview(b"")
        self._take_frame(self._flags, whole)

    def _take_greeting(self, have: int) -> bool:
        begin = bytes(self._buffer[self._start : self._start + min(have, len(GREETING))])
        # The eight bytes between the first and the tenth may be anything.
        if begin[:1] != GREETING[:1] or begin[9:10] not in (b"", GREETING[9:10]):
            raise ProtocolError("not ZMTP")
        if len(begin) < len(GREETING):
            return False
        if begin[10] < GREETING[10]:
            raise ProtocolError("not ZMTP 3")
        self._agree_on(begin[MECHANISM])
        self._greeted = True
        self._start += len(GREETING)
        return True

    def _agree_on(self, mechanism: bytes) -> None:
        if mechanism != GREETING[MECHANISM]:
            raise ProtocolError("expected ZMTP's NULL mechanism")

    def _take_frame(self, flags: int, data: wire.Buffer) -> None:
        if flags & COMMAND:
            self._take_command(bytes(data))
            return
        if not self.ready:
            raise ProtocolError("a message before the handshake")
        self._frames.append(data)
        if not flags & MORE:
            self._has_message()
            frames, self._frames = self._frames, []
            self._server.deliver(self.name, frames)

    def _take_command(self, data: bytes) -> None:
        end = 1 + data[0] if data else 1
        name, body = data[1:end], data[end:]
        if not self.ready:
            self._shake_hands(name, body)

    def _shake_hands(self, name: bytes, body: bytes) -> None:
        if name != b"READY":
            raise ProtocolError("a command before the handshake")
        self._introduce(dict(properties(body)))

    def _say_ready(self, own: bytes) -> None:
        self._queue(OutgoingMessage(command(b"READY", own)))

    def _introduce(self, peer_properties: dict[bytes, bytes]) -> None:
        """Checks the properties that the peer has sent, and responds with READY."""
        role, wanted = self._server.role.value
        name = peer_properties.get(b"identity", b"")
        if peer_properties.get(b"socket-type") not in wanted:
            raise ProtocolError(f"the peer's socket type is incompatible with {role.decode()}")
        if self._last and self._server.role is SocketRole.ROUTER and name[:1] != NODE:
            raise ProtocolError("the remaining file descriptors are reserved for nodes")
        self.ready = True
        self.name = name or b"\0" + secrets.token_bytes(8)
        self._say_ready(_listed({b"Socket-Type": role, b"Identity": b""}))
        self._server.know(self)
        if not self._server.started:
            self._stop_reading()

    def go_on(self) -> None:
        """Resumes reading, since the server takes messages now."""
        self._read_on()

    # -- writing

    def send(self, frames: Sequence[wire.Buffer | ArenaRun]) -> bool:
        """Queues a message, or returns False if too many wait already."""
        if self._messages >= self._server.queue_max:
            return False
        self._messages += 1
        self._queue_frames(frames)
        self._outgoing[-1].dones.append(self._message_left)
        self._leave()
        return True

    def _queue_frames(self, frames: Sequence[wire.Buffer | ArenaRun]) -> None:
        joined: list[wire.Buffer] = []
        copied: list[ArenaRun] = []
        flags = MORE
        for left, piece in enumerate(frames, 1 - len(frames)):
            flags = MORE if left else 0
            view = piece.view if isinstance(piece, ArenaRun) else piece
            joined.append(frame(flags, len(view)))
            if len(view) > JOINED_MAX:
                self._queue(OutgoingMessage(b"".join(joined), (piece,)))
                joined = []
                continue
            joined.append(view)
            if isinstance(piece, ArenaRun):
                copied.append(piece)
        if joined:
            self._queue(OutgoingMessage(b"".join(joined)))
        for run in copied:
            run.done()

    def _leave(self) -> None:
        """Sends what is queued, unless this connection is being read and will send afterwards."""
        if self._in_turn or self._writing or self.closed:
            return
        try:
            self._write()
        except OSError as e:
            self._loop.call_soon(self._broken, e)

    def _message_left(self) -> None:
        self._messages -= 1

    # -- closing

    def _broken(self, error: Exception) -> None:
        self.close()

    def close(self) -> None:
        if not self.closed:
            self._stop()
            self._sock.close()
            self._has_come()
            self._has_message()
            self._server.forget(self)


class _GuardedPeer(_Peer):
    """A connection that may be rejected: the node has a cluster key, or the peer is another user.

    The server delays the rest of its greeting until the peer has named its security mechanism, so
    one port serves both NULL and CURVE.
    """

    _first_words = GREETING[: MECHANISM.start]

    def __init__(
        self, sock: socket.socket, server: ServerSocket, loop: asyncio.AbstractEventLoop, last: bool
    ) -> None:
        self._unauthenticated = Unauthenticated(server.guard, server.port_name, sock, self.close)
        self._keyless = False
        self._curve: CurveConnection | None = None
        self._refusal = b""
        self._ignored = 0
        super().__init__(sock, server, loop, last)
        self._buffer = memoryview(bytearray(UNAUTHENTICATED_BYTES))

    # -- admission

    def _agree_on(self, mechanism: bytes) -> None:
        self._keyless = mechanism == GREETING[MECHANISM]
        greeting = GREETING if self._keyless else CURVE_GREETING
        if mechanism != greeting[MECHANISM]:
            raise ProtocolError("neither NULL nor CURVE")
        self._queue(OutgoingMessage(greeting[MECHANISM.start :]))

    def _grow_buffer(self) -> None:
        if not self.ready:
            raise ProtocolError("the handshake is too long")
        super()._grow_buffer()

    def _shake_hands(self, name: bytes, body: bytes) -> None:
        from p2pkv.transport.curve import CurveConnection

        try:
            if self._keyless and name == b"READY":
                self._admit(None, body)
            elif self._curve and name == b"INITIATE":
                peer_properties = self._curve.initiate(body, self._server.guard.tenant_keys)
                self._admit(self._curve.key, peer_properties)
            elif not (self._keyless or self._curve) and name == b"HELLO":
                self._curve = CurveConnection(self._server.guard.keys, body)
                self._queue(OutgoingMessage(command(b"WELCOME", self._curve.welcome)))
            else:
                raise ProtocolError("a command is out of sequence")
        except Refused as e:
            if e.reason is Refusal.CROWDED:  # The peer must not take this for a wrong key.
                self._unauthenticated.refuse(e.reason)
                raise
            if self._curve and not self._server.started:
                # The peer may be a valid tenant, since a starting node has not loaded the tenants
                # yet. Disconnect without rejecting its key.
                raise ConnectionAbortedError("the node is starting") from None
            self._refuse(e.reason)

    def _admit(self, key: Key | None, peer_properties: bytes) -> None:
        if not self._server.guard.accepts(key):
            raise Refused(Refusal.WRONG_KEY if key else Refusal.NO_KEY)
        if key is None and not self._server.guard.admits_user(self._sock):
            raise Refused(Refusal.OTHER_USER)
        introduction = dict(properties(peer_properties))
        self._server.check_name(key, introduction.get(b"identity", b""))
        self.key = key
        self._buffer = memoryview(bytearray(self._buffer).ljust(BUFFER_BYTES))
        self._introduce(introduction)
        self._unauthenticated.leave()

    def _say_ready(self, own: bytes) -> None:
        super()._say_ready(self._curve.ready(own) if self._curve else own)

    def _refuse(self, reason: Refusal) -> None:
        """Sends the peer an authentication error. The connection stays open, because the peer might
        otherwise see the disconnect before it reads the error.

        A client without a key receives a message that it can show to its user.
        """
        self._unauthenticated.refuse(reason)
        self._start = self._end
        if self._keyless and self._server.role is SocketRole.ROUTER:
            body = _OTHER_USER if reason is Refusal.OTHER_USER else wire.KEY_REQUIRED
            error = wire.encode(wire.Kind.ERROR, 0, 0, body)
            self._refusal = frame(0, len(error)) + error
            self._queue(OutgoingMessage(ready({b"Socket-Type": b"ROUTER"}) + self._refusal))
        else:
            self._queue(OutgoingMessage(command(b"ERROR", b"\x03400")))  # "authentication failed"

    def _take_message(self) -> bool:
        if not self._unauthenticated.refused:
            return super()._take_message()
        self._ignored += self._end - self._start
        self._start = self._end
        if self._ignored > IGNORED_MAX:
            raise ProtocolError("a rejected peer keeps sending")
        if self._refusal and not self._outgoing:
            self._queue(OutgoingMessage(self._refusal))
        return False

    # -- messages

    def _take_frame(self, flags: int, data: wire.Buffer) -> None:
        if self._curve and self.ready:
            if flags & COMMAND:  # its size was not counted
                raise ProtocolError("unencrypted command")
            data, more, is_command = self._curve.open(data)
            flags = (MORE if more else 0) | (COMMAND if is_command else 0)
            if is_command and not self._frames:
                self._has_message()
        super()._take_frame(flags, data)

    def _queue_frames(self, frames: Sequence[wire.Buffer | ArenaRun]) -> None:
        if self._curve is None:
            super()._queue_frames(frames)
            return
        for left, piece in enumerate(frames, 1 - len(frames)):
            view = piece.view if isinstance(piece, ArenaRun) else piece
            super()._queue_frames([self._curve.seal(view, more=bool(left))])
            if isinstance(piece, ArenaRun):
                piece.done()

    # -- closing

    def _broken(self, error: Exception) -> None:
        if isinstance(error, ProtocolError):
            self._unauthenticated.refuse(Refusal.MALFORMED)
        self.close()

    def close(self) -> None:
        self._unauthenticated.leave()
        super().close()


class ServerSocket:
    """A listening ZMTP socket, for use on one event loop.

    It accepts connections after ``bind``, but reads messages only after ``start``. Until then,
    messages stay queued at their senders.
    """

    def __init__(
        self,
        limits: Limits,
        role: SocketRole = SocketRole.ROUTER,
        *,
        frame_max: int = 0,
        stall_ns: int = STALL_NS,
        connections_max: int = 16384,
        guard: AccessGuard | None = None,
        port_name: str = "control",
        may_batch: bool = False,
    ) -> None:
        self.guard = guard or AccessGuard(KeyFile())
        if self.guard.keyed:  # Import now, to avoid delaying the first handshake.
            import_module("p2pkv.transport.curve")
        self.port_name = port_name
        self.role = role
        self.frame_bytes_max = frame_max or frame_bytes_max(limits)
        self.queue_max = 2 * limits.inflight_max
        self.dropped = 0
        """The number of messages dropped because the peer was gone or its queue was full."""
        self.reused_bytes = 0
        """The memory of the frames that are arriving."""
        self.refused_ns = 0
        """When a connection was last refused because of the connection limit, or 0."""
        self._stall_ns = stall_ns
        self._connections_max = connections_max
        self._acceptor: Acceptor | None = None
        self._may_batch = may_batch
        self._batched: BatchedReaders | None = None
        self._peers: set[_Peer] = set()
        self._named: dict[bytes, _Peer] = {}
        self._sweeping: asyncio.TimerHandle | None = None
        self.arriving = 0
        """The bytes of incomplete messages."""
        self.knows: Callable[[bytes], bool] = lambda _: False
        """Returns True if a peer of this name is known, and may send large amounts of data."""
        self.on_close: Callable[[bytes], object] = lambda _: None
        """Is called with the name of a peer whose connection has closed, unless its key was
        retired."""
        self._on_message: Callable[[bytes, list[wire.Buffer]], object] | None = None

    def __len__(self) -> int:
        return len(self._peers)

    def bind(self, address: str, port: int = 0) -> int:
        """Starts listening, and returns the port. Raises ConfigError if it cannot listen."""
        listener = listen(address, port)
        self._acceptor = Acceptor(listener, self._accept)
        self._sweep()
        return int(listener.getsockname()[1])

    @property
    def started(self) -> bool:
        return self._on_message is not None

    def start(self, on_message: Callable[[bytes, list[wire.Buffer]], object]) -> None:
        """Starts delivering messages. The event loop calls ``on_message(peer_name, frames)``."""
        self._on_message = on_message
        for peer in list(self._named.values()):
            peer.go_on()

    def _accept(self, sock: socket.socket, last: bool) -> None:
        is_guarded = self.guard.keyed or not self.guard.admits_user(sock)
        # Unauthenticated connections have a limit of their own.
        is_full = len(self._named if is_guarded else self._peers) >= self._connections_max
        if is_full and not self._close_one_unknown():
            self.refused_ns = monotonic()
            sock.close()
            return
        configure(sock)
        kind = _GuardedPeer if is_guarded else _Peer
        self._peers.add(kind(sock, self, asyncio.get_running_loop(), last))

    def _close_one_unknown(self) -> bool:
        """Closes the oldest connection of a client without a session. Returns False if there is
        none."""
        for name, peer in self._named.items() if self.role is SocketRole.ROUTER else ():
            if name[:1] != NODE and not self.knows(name):
                peer.close()
                return True
        return False

    def is_from_own_address(self, name: bytes) -> bool:
        """Returns True if the peer's IP address equals the local address of its connection."""
        try:
            sock = self._named[name]._sock
            return bool(sock.getpeername()[0] == sock.getsockname()[0])
        except OSError:
            return False

    def check_name(self, key: Key | None, name: bytes) -> None:
        """Raises Refused unless the holder of an accepted key may connect under this name."""
        tenant = self.guard.tenant_of(key)
        if tenant is None or not isinstance(key, TenantKey):
            if slot_of_session(name):
                raise Refused(Refusal.WRONG_KEY)
            return
        others = (other for other in self._named if other != name)
        if self.role is not SocketRole.ROUTER:
            denial = Denial.PORT
        elif not name.startswith(key.session_mark):
            denial = Denial.IDENTITY
        elif not tenant_limits.has_place(self.guard.tenants, self._connections_max, others, name):
            denial = Denial.CONNECTIONS
        else:
            return
        self.guard.deny(tenant, denial)
        raise Refused(Refusal.CROWDED if denial is Denial.CONNECTIONS else Refusal.WRONG_KEY)

    def names(self) -> set[bytes]:
        """Returns the names of the connected peers."""
        return set(self._named)

    def key_of(self, name: bytes) -> Key | None:
        """Returns the key that a connected peer has authenticated with, or None if it has none."""
        return self._named[name].key

    def drop_retired(self) -> None:
        """Closes the connections whose key is no longer accepted."""
        for peer in list(self._named.values()):
            if not self.guard.accepts(peer.key):
                peer.close()

    def _sweep(self) -> None:
        now = monotonic()
        for peer in list(self._peers):
            late = not peer.ready and now - peer.began_ns > HANDSHAKE_MS * MILLISECOND_NS
            if late or (peer.busy and peer.stands_still(now, self._stall_ns)):
                peer.close()
        Connection.notice_resets(self._peers)
        self._sweeping = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    def know(self, peer: _Peer) -> None:
        """Registers a peer that has finished its handshake, and closes an older one of its name."""
        old = self._named.get(peer.name)
        self._named[peer.name] = peer
        if old is not None:
            old.close()
        if self._may_batch and len(self._named) > UNBATCHED_MAX:
            self._batched = self._batched or BatchedReaders()
            peer.read_in_batches(self._batched)

    def forget(self, peer: _Peer) -> None:
        self._peers.discard(peer)
        if self._named.get(peer.name) is peer:
            del self._named[peer.name]
            if self._acceptor is not None and self.guard.accepts(peer.key):
                self.on_close(peer.name)

    def transfers(self) -> list[tuple[bytes, int]]:
        """Returns the peers that are in the middle of a message, and when bytes last moved."""
        return [(name, peer.progress_ns) for name, peer in self._named.items() if peer.busy]

    def deliver(self, name: bytes, frames: list[wire.Buffer]) -> None:
        assert self._on_message is not None
        try:
            self._on_message(name, frames)
        except Exception:  # An error in handling a message is no reason to close its connection.
            log.exception("unexpected error while handling a control message")

    def send(
        self, name: bytes, head: bytes, payload: Sequence[wire.Buffer | ArenaRun] = ()
    ) -> bool:
        """Sends a reply, and returns True if it was sent or queued.

        If the peer is gone or does not read, the message is dropped and counted in ``dropped``.
        """
        peer = self._named.get(name)
        if peer is not None and peer.send((head, *payload)):
            return True
        self.dropped += 1
        for piece in payload:
            if isinstance(piece, ArenaRun):
                piece.done()
        return False

    def close(self) -> None:
        if self._sweeping is not None:
            self._sweeping.cancel()
        if self._acceptor is not None:
            self._acceptor.close()
        self._sweeping = self._acceptor = None
        for peer in list(self._peers):
            peer.close()
        if self._batched is not None:
            self._batched.close()
            self._batched = None
