"""Authenticates data connections on the node's side, in a cluster that has a cluster key.

``transport/challenge.py`` and ``transport/tls.py`` define the two handshakes. Native code reads
nothing from a connection until it is authenticated. Without a cluster key, this module is not used,
and native code checks the session's token itself.
"""

from __future__ import annotations

import asyncio
import hmac
import socket
from collections.abc import Callable

from p2pkv.protocol import wire
from p2pkv.server.requests.sessions import Sessions
from p2pkv.transport import challenge, stream, tls
from p2pkv.transport.guard import AccessGuard, Refusal, Refused, Unauthenticated


class Challenger:
    """Authenticates a new connection, then calls ``admit(session_id)``, or closes it on failure.

    TLS is optional if ``sock`` is a ``TlsSocket``, and required if ``encrypted`` is set. The
    constructor may raise OSError.
    """

    def __init__(
        self,
        sock: socket.socket,
        guard: AccessGuard,
        sessions: Sessions,
        admit: Callable[[bytes], None],
        encrypted: bool = False,
    ) -> None:
        self._encrypted = encrypted
        self._handshake: tls.Handshake | None = None
        self._sock = sock
        self._guard = guard
        self._sessions = sessions
        self._admit = admit
        self._received = bytearray()
        self._session = self._secret = self._expected = b""
        self._unauthenticated = Unauthenticated(guard, "data", sock, self._close)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(sock.fileno(), self._readable)

    def _readable(self) -> None:
        try:
            if not self._session:
                self._take_preface(self._receive(stream.PREFACE.size))
            if self._handshake is not None:
                self._handshake.respond(self._sock)
            elif not hmac.compare_digest(self._receive(len(self._expected)), self._expected):
                raise Refused(Refusal.WRONG_KEY)
            # The session may have switched to a newer key during the handshake, and this peer has
            # only proved possession of the old key.
            if (session := self._sessions.get(self._session)) and session.secret != self._secret:
                raise Refused(Refusal.WRONG_KEY)
        except BlockingIOError:
            return
        except Refused as e:
            self._unauthenticated.expel(e.reason)
        except PermissionError:
            self._unauthenticated.expel(Refusal.WRONG_KEY)
        except OSError:
            self._close()
        else:
            self._stop()
            self._admit(self._session)

    def _receive(self, size: int) -> bytes:
        data = challenge.receive(self._sock, self._received, size)
        self._received.clear()
        return data

    def _take_preface(self, preface: bytes) -> None:
        magic, version, self._session, token = stream.PREFACE.unpack(preface)
        by_tls = magic == tls.MAGIC and isinstance(self._sock, tls.TlsSocket)
        if not (by_tls or magic in (stream.MAGIC, challenge.MAGIC)) or version != wire.VERSION:
            raise Refused(Refusal.MALFORMED)
        if self._encrypted and not by_tls:
            raise Refused(Refusal.NOT_ENCRYPTED)
        if magic == stream.MAGIC and None not in self._guard.keys:
            raise Refused(Refusal.NO_KEY)
        session = self._sessions.get(self._session)
        if session is None:
            raise Refused(Refusal.NO_SESSION)
        self._secret = session.secret
        if by_tls:
            self._handshake = tls.Handshake(session.secret, preface, accepts=True)
        elif magic == challenge.MAGIC:
            sent, self._expected = challenge.exchange(session.secret, preface, challenge.nonce())
            self._sock.sendall(sent)
        elif not hmac.compare_digest(session.secret, token):
            raise Refused(Refusal.NO_SESSION)

    def _stop(self) -> None:
        self._unauthenticated.leave()
        self._loop.remove_reader(self._sock.fileno())

    def _close(self) -> None:
        self._stop()
        self._sock.close()
