"""Message framing and socket setup for data connections.

::

    preface   "P2KVDATA" · version u8 · session id (16 bytes) · token (16 bytes)     client, once
    message   head bytes u32 · payload bytes u64 · head (see ``wire``) · payload     both ways

The token is handed out in the node's handshake response (WELCOME) on the ZeroMQ control connection,
and a client without its session's token is rejected. There is no response to the preface: a node
that does not accept it closes the connection. If the cluster has a key, the preface is replaced by
the handshake in ``challenge.py``. An encrypted TCP connection uses the handshake in ``tls.py``
instead; Unix sockets are never encrypted.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import ipaddress
import mmap
import os
import select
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
from p2pkv.transport import challenge, own_user, tls

MAGIC = b"P2KVDATA"
PREFACE = Struct("<8sB16s16s")
SIZES = Struct("<IQ")
IOV_MAX = 1024
LAZY_MIN = 256 << 10

KEEPALIVE_IDLE_S = 5
"""TCP keep-alive starts after a connection has been idle for this long."""
KEEPALIVE_INTERVAL_S = 2
KEEPALIVE_PROBES = 3
UNACKNOWLEDGED_MS = 10_000
"""TCP_USER_TIMEOUT: the kernel drops a connection whose peer has acknowledged nothing for this
long. A link that is merely slow still delivers acknowledgements, so it does not time out."""
CLIENT_UNACKNOWLEDGED_MS = 1_500
"""A client's shorter TCP_USER_TIMEOUT, about three lost packets. It leaves time to find the next
primary before the call's deadline."""
CLIENT_KEEPALIVE_S = 1

LOCAL = "unix:@"
"""The endpoint prefix for abstract Unix sockets, whose round trips are a third shorter than
TCP's."""
LOOPBACK_BUFFER_BYTES = 4_000_000
"""The socket buffer for a peer on the same host.

The kernel's initial buffer holds only half of a large response, which would cost both sides a
second wake-up.
"""
_TCP_INFO = Struct("=44xI4xI72xQ8xI")
"""Linux's tcp_info: tcpi_last_data_sent, _last_data_recv, _bytes_received and _notsent_bytes."""
_getsockopt = ctypes.CDLL(None).getsockopt


class Closed(Exception):
    """The peer closed the connection, or it broke."""


def preface(session: bytes, token: bytes) -> bytes:
    return PREFACE.pack(MAGIC, wire.VERSION, session, token)


def message(kind: int, request: int, revision: int, body: wire.Body, payload_bytes: int) -> bytes:
    """Returns the part of a message that precedes its payload."""
    head = wire.encode(kind, request, revision, body)
    return SIZES.pack(len(head), payload_bytes) + head


def parse_endpoint(endpoint: str) -> tuple[str, int]:
    """Returns the host and port of ``tcp://host:port``. Raises ValueError."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    host = host.strip("[]")
    ipaddress.ip_address(host)
    return host, int(port)


def is_here(endpoint: str) -> bool:
    """Returns True if the endpoint's address belongs to this host, which binding to it shows."""
    try:
        host, _ = parse_endpoint(endpoint)
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as sock:
            sock.bind((host, 0))
    except (OSError, ValueError) as e:
        raise_if_interrupt(e)
        return False
    return True


def open_data(
    welcome: wire.Welcome,
    session: bytes,
    *,
    local: bool,
    patient: bool,
    hasty: bool = False,
    owner: int | None = None,
    insecure: bool = False,
) -> tuple[socket.socket, bytes, challenge.Prover | tls.Handshake | None]:
    """Starts connecting to a node's data endpoint. Raises OSError or ValueError.

    Returns the socket, the bytes to send first, and the object that completes authentication: a
    challenge prover, a TLS handshake, or None without a key. Set ``local`` if the node is verified
    to be on this host, to try its Unix socket first. ``patient`` disables TCP_USER_TIMEOUT
    (``wait_for_ever``); otherwise ``hasty`` shortens it (``give_up_soon``). ``owner`` is the user
    who owns the node's mapped memory. Without a key or ``insecure``, a loopback port must belong to
    that user, to this process's, or to root.
    """
    if not welcome.data:
        raise ValueError("the node has no data endpoint")
    sock = _connect_locally(welcome.data, owner) if local else None
    if sock is None:
        is_checked = len(welcome.token) != challenge.SECRET_BYTES and not insecure
        sock = _connect(welcome.data[0], is_checked, owner)
        if patient:
            wait_for_ever(sock)
        elif hasty:
            give_up_soon(sock)
        if tls.is_offered(welcome) and not tls.lack():
            first = PREFACE.pack(tls.MAGIC, wire.VERSION, session, challenge.nonce())
            sock, handshake = tls.TlsSocket.of(sock), tls.Handshake(welcome.token, first)
            return sock, first + handshake.hello(), handshake
    if len(welcome.token) != challenge.SECRET_BYTES:
        return sock, preface(session, welcome.token), None
    first = PREFACE.pack(challenge.MAGIC, wire.VERSION, session, challenge.nonce())
    return sock, first, challenge.Prover(welcome.token, first)


def _connect(endpoint: str, is_checked: bool, owner: int | None) -> socket.socket:
    host, port = parse_endpoint(endpoint)
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        sock.setblocking(False)
        configure(sock)
        error = sock.connect_ex((host, port))
        if error not in (0, errno.EINPROGRESS):
            raise OSError(error, os.strerror(error))
        if is_checked:
            own_user.check_listener((host, port), sock.getsockname(), owner)
        if sock.getsockname()[0] == host:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, LOOPBACK_BUFFER_BYTES)
    except BaseException:
        sock.close()
        raise
    return sock


def _connect_locally(endpoints: Sequence[str], owner: int | None) -> socket.socket | None:
    """Returns a connection to the node's Unix socket, or None.

    If the node is in another network namespace, any process here could have bound the same abstract
    socket name. So the listener must run as this process's user or as ``owner``.
    """
    for name in (e.removeprefix(LOCAL) for e in endpoints if e.startswith(LOCAL)):
        sock = socket.socket(socket.AF_UNIX)
        sock.setblocking(False)
        try:
            sock.connect("\0" + name)
            if own_user.user_of(sock) in (os.geteuid(), owner):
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
    """Shortens the TCP timeouts, so that a client detects packet loss quickly. Keep-alive probes
    cover the time in which it only waits for a response.

    Only the kernel can distinguish packet loss from a busy node or a slow link.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, CLIENT_KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, CLIENT_KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, CLIENT_UNACKNOWLEDGED_MS)


def wait_for_ever(sock: socket.socket) -> None:
    """Disables TCP_USER_TIMEOUT, so that a peer with shared-memory access may be paused
    indefinitely.

    Otherwise the kernel closes a connection whose peer does not read, and the peer's reservation
    would be reused while the peer may still write to it.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


def unacknowledged(sock: socket.socket) -> int:
    """Returns the sent bytes that the peer's kernel has not acknowledged, or 0 if unknown."""
    try:
        response = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
    except OSError as e:  # gVisor lacks this call.
        raise_if_interrupt(e)
        return 0
    return int.from_bytes(response, sys.byteorder)


def moved_ago_ns(descriptor: int) -> int | None:
    """Returns the time since the last activity on a TCP socket, or None if TCP_INFO does not report
    it.

    Received data always counts as activity. Sent data counts only while more data is queued. The
    descriptor may belong to a library such as libzmq.
    """
    info, size = ctypes.create_string_buffer(_TCP_INFO.size), ctypes.c_uint(_TCP_INFO.size)
    if _getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)):
        return None
    sent_ms, received_ms, received_bytes, unsent_bytes = _TCP_INFO.unpack(info.raw)
    if not received_bytes:
        return None
    return int(min(sent_ms, received_ms) if unsent_bytes else received_ms) * MILLISECOND_NS


def has_hung_up(descriptor: int) -> bool:
    """Returns True if the peer has closed the connection, even if received bytes remain unread."""
    ended = select.poll()
    ended.register(descriptor, select.POLLRDHUP)
    return bool(ended.poll(0))


def payload_buffer(size: int) -> memoryview:
    """Returns a buffer for an announced payload. A large one takes pages only as the bytes come."""
    return memoryview(mmap.mmap(-1, size) if size >= LAZY_MIN else bytearray(size))


def advance(views: list[memoryview], done: int) -> list[memoryview]:
    """Returns what is left of ``views`` after their first ``done`` bytes."""
    for i, view in enumerate(views):
        size = len(view)
        if done < size:
            return [view[done:], *views[i + 1 :]] if done else views[i:]
        done -= size
    return []


def receive_some(sock: socket.socket, targets: list[memoryview]) -> int:
    """Receives what is there into ``targets``. Returns its size, or 0 at the end of the stream.

    Raises BlockingIOError if there is nothing, OSError.
    """
    got = _native.recv_some(sock.fileno(), targets, 0, tls.state_of(sock))
    if got < 0 and got != -_native.CLOSED:
        raise OSError(-got, _native.describe(got))
    return max(got, 0)


def inline_sizes(body: wire.Values) -> list[int]:
    """Returns each value's bytes in the payload, 0 for one in the arena. Raises ProtocolError."""
    if not body.offsets:
        return body.sizes
    if len(body.offsets) != len(body.sizes):
        raise ProtocolError(f"{len(body.offsets)} offsets for {len(body.sizes)} values")
    return [0 if at else n for n, at in zip(body.sizes, body.offsets, strict=True)]
