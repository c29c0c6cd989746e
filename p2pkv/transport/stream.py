"""The data connection's framing, and its sockets.

::

    preface   "P2KVDATA" · version u8 · session id (16 bytes) · token (16 bytes)     client, once
    message   head bytes u32 · payload bytes u64 · head (see ``wire``) · payload     both ways

The token is handed out over the control channel (WELCOME), so whoever has none is not listened to.
There is no answer to the preface: a peer that does not accept it closes the connection. With a key,
``challenge`` takes the place of the preface.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import ipaddress
import mmap
import os
import socket
import sys
import termios
from collections.abc import Sequence
from struct import Struct

from p2pkv import _native
from p2pkv.clock import MILLISECOND_NS
from p2pkv.errors import ProtocolError
from p2pkv.host.forks import leave_socket
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol import wire
from p2pkv.transport import challenge

MAGIC = b"P2KVDATA"
PREFACE = Struct("<8sB16s16s")
SIZES = Struct("<IQ")
IOV_MAX = 1024
LAZY_MIN = 256 << 10

KEEPALIVE_IDLE_S = 5
"""An idle connection is asked after so long whether its peer is still there."""
KEEPALIVE_INTERVAL_S = 2
KEEPALIVE_PROBES = 3
UNACKNOWLEDGED_MS = 10_000
"""The kernel gives a connection up when the peer's has acknowledged nothing for so long. On a slow
way something is acknowledged all the time."""
CLIENT_UNACKNOWLEDGED_MS = 1_500
"""The same for a client, which has to look for the next owner within its call: three packets in a
row were lost."""
CLIENT_KEEPALIVE_S = 1

LOCAL = "unix:@"
"""An endpoint that begins so is an abstract Unix socket: a round trip there takes a third less."""
LOOPBACK_BUFFER_BYTES = 4_000_000
"""For what arrives from the same host. The kernel begins with room for half of a large answer: the
node stops in the middle of it, and both wake up twice."""
_CREDENTIALS = Struct("@iII")
_TCP_INFO = Struct("=44xI4xI72xQ8xI")
"""Linux's tcp_info: tcpi_last_data_sent, _last_data_recv, _bytes_received and _notsent_bytes."""
_getsockopt = ctypes.CDLL(None).getsockopt


class Closed(Exception):
    """The peer closed the connection, or it broke."""


def preface(session: bytes, token: bytes) -> bytes:
    return PREFACE.pack(MAGIC, wire.VERSION, session, token)


def message(kind: int, request: int, revision: int, body: wire.Body, payload_bytes: int) -> bytes:
    """The part of a message before its payload."""
    head = wire.encode(kind, request, revision, body)
    return SIZES.pack(len(head), payload_bytes) + head


def parse_endpoint(endpoint: str) -> tuple[str, int]:
    """Host and port of ``tcp://host:port``. Raises ValueError."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    host = host.strip("[]")
    ipaddress.ip_address(host)
    return host, int(port)


def is_here(endpoint: str) -> bool:
    """Whether its address is one of this host: only those can be bound."""
    try:
        host, _ = parse_endpoint(endpoint)
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as sock:
            sock.bind((host, 0))
    except (OSError, ValueError) as e:
        raise_if_interrupt(e)
        return False
    return True


def open_data(
    welcome: wire.Welcome, session: bytes, *, local: bool, patient: bool, hasty: bool = False
) -> tuple[socket.socket, bytes, challenge.Prover | None]:
    """A socket that is being connected to a node, what is to be sent on it first, and, with a key,
    what responds to the node's challenge.

    ``local``: the node is proven to be on this host. ``patient``: ``wait_for_ever``; else
    ``hasty``: ``give_up_soon``. Raises OSError, ValueError.
    """
    if not welcome.data:
        raise ValueError("the node has no data endpoint")
    sock = _connect_locally(welcome.data) if local else None
    if sock is None:
        sock = _connect(welcome.data[0])
        if patient:
            wait_for_ever(sock)
        elif hasty:
            give_up_soon(sock)
    if len(welcome.token) != challenge.SECRET_BYTES:
        return sock, preface(session, welcome.token), None
    first = PREFACE.pack(challenge.MAGIC, wire.VERSION, session, challenge.nonce())
    return sock, first, challenge.Prover(welcome.token, first)


def _connect(endpoint: str) -> socket.socket:
    host, port = parse_endpoint(endpoint)
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        sock.setblocking(False)
        configure(sock)
        error = sock.connect_ex((host, port))
        if error not in (0, errno.EINPROGRESS):
            raise OSError(error, os.strerror(error))
        if sock.getsockname()[0] == host:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, LOOPBACK_BUFFER_BYTES)
    except BaseException:
        sock.close()
        raise
    return sock


def _connect_locally(endpoints: Sequence[str]) -> socket.socket | None:
    """In another network namespace the name is nobody's, or anybody's: so the user must be ours."""
    for name in (e.removeprefix(LOCAL) for e in endpoints if e.startswith(LOCAL)):
        sock = socket.socket(socket.AF_UNIX)
        sock.setblocking(False)
        try:
            sock.connect("\0" + name)
            whose = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            if _CREDENTIALS.unpack(whose)[1] == os.geteuid():
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOOPBACK_BUFFER_BYTES)
                leave_socket(sock)
                return sock
        except OSError as e:
            raise_if_interrupt(e)
        sock.close()
    return None


def configure(sock: socket.socket) -> None:
    leave_socket(sock)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)


def give_up_soon(sock: socket.socket) -> None:
    """Let the kernel tell a client soon that packets are dropped, also while it only waits.

    Only the kernel can tell that from a node that is busy, or a way that is slow.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, CLIENT_KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, CLIENT_KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, CLIENT_UNACKNOWLEDGED_MS)


def wait_for_ever(sock: socket.socket) -> None:
    """Let a peer be paused as long as it likes, where both sides use one memory.

    Else the kernel closes a connection whose peer does not read, and what the peer was given to
    write to would be used for something else while it is still going to write.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


def unacknowledged(sock: socket.socket) -> int:
    """Bytes that were sent, and are not yet with the peer's kernel. Raises OSError."""
    answer = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
    return int.from_bytes(answer, sys.byteorder)


def moved_ago_ns(descriptor: int) -> int | None:
    """Returns how long ago bytes last arrived on a TCP socket that a library owns, or left it while
    more were waiting to. Returns None if the kernel does not tell."""
    info, size = ctypes.create_string_buffer(_TCP_INFO.size), ctypes.c_uint(_TCP_INFO.size)
    if _getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)):
        return None
    sent_ms, received_ms, received_bytes, unsent_bytes = _TCP_INFO.unpack(info.raw)
    if not received_bytes:
        return None
    return int(min(sent_ms, received_ms) if unsent_bytes else received_ms) * MILLISECOND_NS


def room(size: int) -> memoryview:
    """Memory for a payload that was announced. Much of it is only taken as the bytes come."""
    return memoryview(mmap.mmap(-1, size) if size >= LAZY_MIN else bytearray(size))


def advance(views: list[memoryview], done: int) -> list[memoryview]:
    """What is left of ``views`` after ``done`` bytes."""
    for i, view in enumerate(views):
        size = len(view)
        if done < size:
            return [view[done:], *views[i + 1 :]] if done else views[i:]
        done -= size
    return []


def receive_some(sock: socket.socket, targets: list[memoryview]) -> int:
    """Bytes that were there, and are in ``targets`` now; 0 at the end of the stream.

    Raises BlockingIOError if there is nothing, OSError.
    """
    got = _native.recv_some(sock.fileno(), targets)
    if got < 0 and got != -_native.CLOSED:
        raise OSError(-got, os.strerror(-got))
    return max(got, 0)


def inline_sizes(body: wire.Values) -> list[int]:
    """Bytes of each value in the payload: none for those in the arena. Raises ProtocolError."""
    if not body.offsets:
        return body.sizes
    if len(body.offsets) != len(body.sizes):
        raise ProtocolError(f"{len(body.offsets)} places of {len(body.sizes)} values")
    return [0 if at else n for n, at in zip(body.sizes, body.offsets, strict=True)]
