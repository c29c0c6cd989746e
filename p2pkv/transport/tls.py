"""Encrypts data connections with TLS 1.3. ``_native/tls.c`` holds their state, for C and Python.

::

    preface    "P2KV+TLS" · version u8 · session id · client's nonce (16 bytes)      client
    handshake  TLS 1.3 with a pre-shared key and (EC)DHE, AES-128-GCM                both

The pre-shared key is the HMAC of the preface under the session's secret, which the client received
over the CURVE-encrypted ZeroMQ control connection. So the handshake also authenticates both sides,
in place of ``challenge.py``, and no certificate is needed.

An altered byte closes the connection, and the call is retried. OpenSSL releases after 3.0 are
faster on CPUs with vector AES instructions (VAES).
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import os
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, Self

from p2pkv import _native
from p2pkv._native.library import ffi, lib
from p2pkv.clock import monotonic, seconds
from p2pkv.config import NodeConfig
from p2pkv.errors import ConfigError
from p2pkv.host.forks import after_fork, leave_socket
from p2pkv.protocol import wire
from p2pkv.transport.challenge import SECRET_BYTES

MAGIC: Final = b"P2KV+TLS"
LIBRARIES: Final = ("libssl.so.4", "libssl.so.3", "libssl.so.1.1")
"""The first of these that can be loaded is used, since newer versions encrypt faster."""
RECORDS_PER_KEY = 1 << 23
"""The TLS key is updated after this many records. RFC 8446 allows 2**24.5 AES-GCM records per key,
and libssl does not update keys automatically."""
_FLIGHT_BYTES: Final = 4096
_loading = threading.Lock()


def _unlock() -> None:
    """Replaces the lock, whose holder does not exist in a forked child."""
    global _loading
    _loading = threading.Lock()


after_fork(_unlock)


@cache
def _load(files: Sequence[str]) -> str:
    reasons, refusing = [], ""
    for file in files:
        if why := lib.p2pkv_tls_load(file.encode()):
            reasons.append(ffi.string(why).decode(errors="replace"))
        elif _refuses_handshakes():
            refusing = file
        else:
            return ""
    if refusing:
        return (
            f"this host's {refusing} refuses TLS 1.3 with a pre-shared key and AES-128-GCM; allow "
            "that in openssl.cnf (see MaxProtocol), or set OPENSSL_CONF to a file that does"
        )
    remedy = "install OpenSSL 3 or 4 (Debian: libssl3, Red Hat: openssl-libs)"
    return f"this host has no usable libssl; {remedy}: {'; '.join(reasons)}"


def _refuses_handshakes() -> bool:
    """Returns True if a test handshake over a socket pair fails. That is the only way to detect
    whether the host's OpenSSL policy forbids these TLS parameters."""
    try:
        near, far = socket.socketpair()
        with near, far:
            client, node = Handshake(b"", b""), Handshake(b"", b"", accepts=True)
            errors = [end.step(sock) for end, sock in 3 * [(client, near), (node, far)]]
    except OSError:  # A lack of descriptors says nothing about libssl, and the result is cached.
        return False
    return any(errors[-2:])


def lack() -> str:
    """Loads libssl. Returns "" on success, or the reason for the failure, for use in an error
    message."""
    with _loading:
        return _load(LIBRARIES)


def check(encrypt: bool | str) -> None:
    """Raises ConfigError if the setting ``encrypt`` requires TLS, and libssl cannot be used."""
    if encrypt is True and (why := lack()):
        raise ConfigError(f"encrypt = {encrypt!r}: {why}", "encrypt")


def lack_of(config: NodeConfig) -> str:
    """Returns why a node that should encrypt cannot, or ""."""
    return lack() if config.key_file and config.encrypt else ""


def encryption_of(config: NodeConfig) -> wire.Encryption:
    """Returns what a node offers. ``accept`` has no effect without a key, or without libssl."""
    if config.encrypt is True:
        return wire.Encryption.REQUIRED
    is_possible = config.key_file and config.encrypt and not lack()
    return wire.Encryption.ACCEPTED if is_possible else wire.Encryption.OFF


def is_offered(welcome: wire.Welcome) -> bool:
    """Returns True if the node accepts TLS, and the session has a key for it."""
    return welcome.abilities.encrypt > 0 and len(welcome.token) == SECRET_BYTES


def obstacle(welcome: wire.Welcome, required: bool) -> str:
    """Returns why a node may not be used because one side requires TLS, or "" if it may."""
    if not is_offered(welcome):
        return "encrypt = true, but that node does not encrypt" if required else ""
    why = lack() if welcome.abilities.encrypt >= wire.Encryption.REQUIRED else ""
    return f"that node requires encryption, but {why}" if why else ""


def state_of(sock: socket.socket) -> Any:
    """Returns the ``p2pkv_tls`` of a socket that is encrypted, and otherwise NULL."""
    return sock.tls if type(sock) is TlsSocket else ffi.NULL


def is_ahead(sock: socket.socket) -> bool:
    """Returns True if the next byte to be sent is encrypted already, and cannot be taken back."""
    return bool((state := state_of(sock)) and lib.p2pkv_tls_is_ahead(state))


def was_altered(sock: socket.socket) -> bool:
    """Returns True if TLS aborted the connection because it received invalid data."""
    return bool((state := state_of(sock)) and lib.p2pkv_tls_has_refused(state))


class TlsSocket(socket.socket):
    """A socket that sends and receives through TLS, once a ``Handshake`` has finished on it.

    Only the methods of this class may move its bytes. It can be polled like any other socket.
    """

    tls: Any = ffi.NULL

    @classmethod
    def of(cls, plain: socket.socket) -> Self:
        """Takes over the descriptor of a non-blocking socket."""
        sock = cls(plain.family, plain.type, plain.proto, plain.detach())
        sock.setblocking(False)
        leave_socket(sock)
        return sock

    def dup(self) -> Self:
        other = super().dup()
        other.tls = self.tls
        return other

    def send(self, data: Any) -> int:  # type: ignore[override]
        return self.sendmsg([data])

    def sendmsg(self, buffers: Any) -> int:  # type: ignore[override]
        return _checked(_native.send_some(self.fileno(), buffers, self.tls))

    def sendall(self, data: Any) -> None:  # type: ignore[override]
        _checked(-self._wait(_native.send_all, [data])[1])

    def recv_into(self, buffer: Any) -> int:  # type: ignore[override]
        got = 0
        if self.gettimeout() != 0:  # This waits for the first byte.
            got, error = self._wait(_native.recv_all, [memoryview(buffer)[:1]])
            if error:
                return _checked(-error)
        more = _native.recv_some(self.fileno(), [buffer], got, self.tls)
        return got + max(more, 0) if got else _checked(more)

    def _wait(self, move: Callable[..., tuple[int, int]], buffers: Any) -> tuple[int, int]:
        timeout_s = self.gettimeout()
        deadline_ns = 1 << 62 if timeout_s is None else monotonic() + seconds(timeout_s)
        return move(self.fileno(), buffers, deadline_ns, tls=self.tls)


def _checked(result: int) -> int:
    """Returns a number of bytes, which is 0 at the end of the stream, or raises a negated errno."""
    if result < 0 and result != -_native.CLOSED:
        raise OSError(-result, _native.describe(result))
    return max(result, 0)


class Handshake:
    """One end of the handshake that follows ``preface``. libssl must be loaded.

    The client's end has the methods of ``challenge.Prover``.
    """

    def __init__(self, secret: bytes, preface: bytes, *, accepts: bool = False) -> None:
        key = hmac.digest(secret, b"T" + preface, "sha256")
        if not (made := lib.p2pkv_tls_new(key, accepts, RECORDS_PER_KEY)):
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
        self._tls = ffi.gc(made, lib.p2pkv_tls_release)

    def hello(self) -> bytes:
        """Returns the client's first message, which follows the preface."""
        lib.p2pkv_tls_handshake(self._tls, -1)
        return self._output()

    def _output(self) -> bytes:
        output, buffer = b"", ffi.new("char[]", _FLIGHT_BYTES)
        while count := lib.p2pkv_tls_take_output(self._tls, buffer, _FLIGHT_BYTES):
            output += ffi.unpack(buffer, count)
        return output

    def respond(self, sock: socket.socket) -> bytes:
        """Continues until the socket is encrypted, and returns b"", since nothing is left to send.

        Raises PermissionError if the peer lacks the key, and other OSErrors. After BlockingIOError,
        call it again when the socket is readable.
        """
        assert isinstance(sock, TlsSocket)
        while error := self.step(sock):
            if error == errno.EBADMSG:
                raise PermissionError("the peer did not authenticate with the cluster key over TLS")
            if error == _native.CLOSED:
                raise ConnectionResetError("the peer closed the connection")
            if error != errno.EAGAIN or sock.gettimeout() == 0:
                raise OSError(error, os.strerror(error))
            sock.recv(1, socket.MSG_PEEK)  # This waits for as long as the socket's timeout allows.
        sock.tls = self._tls
        return b""

    def step(self, sock: socket.socket) -> int:
        """Processes the received bytes. Returns 0 once the handshake is done, and else an errno."""
        error: int = lib.p2pkv_tls_handshake(self._tls, sock.fileno())
        output = self._output()
        # A handshake's few bytes always fit into the buffer of a new connection.
        if output and error != errno.EBADMSG:
            sent = _checked(_native.send_some(sock.fileno(), [output]))
            return error if sent == len(output) else errno.ENOBUFS
        return error

    async def prove(self, sock: socket.socket) -> None:
        """Waits for the node's messages, and finishes the handshake."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(sock.fileno(), readable.set)
        try:
            while not state_of(sock):
                await readable.wait()
                readable.clear()
                with suppress(BlockingIOError):
                    self.respond(sock)
        finally:
            loop.remove_reader(sock.fileno())
