"""Decides which peers a connection without a key may have.

Both ends of a loopback connection accept only their own user and root, unless ``insecure`` is set.
The connecting end checks too, since anybody may listen on a dead node's port, or register a node in
an etcd without credentials. For the same reason, the members and clients of a cluster that is
confined to this host connect to no other host.

In a user namespace, ``nobody`` may be any user of the host, and so is not even its own user.
"""

from __future__ import annotations

import os
import pwd
import socket
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from typing import Any
from urllib.parse import urlsplit

from p2pkv.config import ClientConfig
from p2pkv.host import local_state
from p2pkv.host.network import is_loopback
from p2pkv.host.socket_owners import TcpEnd, owner_of
from p2pkv.host.user_namespace import is_ambiguous

RULE = (
    "without a key, client and node must run as the same user: start a trial with "
    "`p2pkv up --share`, give both a key_file (see `p2pkv keys`), or set insecure "
    "(P2PKV_INSECURE) on both"
)
_CREDENTIALS = Struct("@iII")


def is_own(uid: int | None) -> bool:
    return uid is not None and uid in (os.geteuid(), 0) and not is_ambiguous(uid)


def user_of(sock: socket.socket) -> int | None:
    """Returns the uid of the peer of an accepted connection, or of any Unix connection.

    The result is None for a peer on another host. Raises OSError, as when the peer is gone.
    """
    if sock.family == socket.AF_UNIX:
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        return int(_CREDENTIALS.unpack(credentials)[1])
    return owner_of(TcpEnd.of(sock.getpeername()), TcpEnd.of(sock.getsockname()), accepted=True)


class ForeignPeer(PermissionError):
    """A connection leads to the user ``uid``, or for None to another host or container."""

    def __init__(self, uid: int | None) -> None:
        who = "is on another host or in a container" if uid is None else f"runs as {_name_of(uid)}"
        super().__init__(f"the listener {who}, and {RULE}")
        self.uid = uid


def _name_of(uid: int) -> str:
    if is_ambiguous(uid):
        return f"the user {uid}, which in this user namespace may be anybody"
    with suppress(KeyError):
        return f"the user {pwd.getpwuid(uid).pw_name}"
    return f"the user {uid}"


def check_listener(peer: tuple[Any, ...], own: tuple[Any, ...], owner: int | None = None) -> None:
    """Raises OSError if a connection leads to a loopback port of a user who is neither this
    process's, root, nor ``owner``."""
    if (end := TcpEnd.of(peer)).address.is_loopback:
        uid = owner_of(end, TcpEnd.of(own), accepted=False)
        if uid is None or not (is_own(uid) or uid == owner):
            raise ForeignPeer(uid)


class _BorrowedSocket(socket.SocketType):  # gevent replaces ``socket.socket``, but not this class.
    """Never closes its descriptor, wherever a signal's exception lands. libzmq would abort."""

    __del__ = socket.SocketType.detach


class NodeCheck:
    """Checks the nodes to which a client or a node connects without a key. Thread-safe.

    ``is_confined`` returns True if the cluster is known to have no node on another host.
    """

    def __init__(self, insecure: bool = False, is_confined: Callable[[], bool] = bool) -> None:
        self.insecure = insecure
        self.has_session = False
        """True once any node has begun a session."""
        self._is_confined = is_confined

    def welcomed(self, data_endpoint: str) -> None:
        """Notes a node's address for data. If that is loopback, other hosts cannot be members."""
        self.has_session = True
        if _is_loopback_url(data_endpoint):
            self._is_confined = lambda: True

    def require_own(self, descriptor: int) -> None:
        """Checks a connection of libzmq. Raises ForeignPeer, or OSError if it has ended."""
        borrowed = _BorrowedSocket(fileno=descriptor)
        if borrowed.family not in (socket.AF_INET, socket.AF_INET6):
            raise ConnectionResetError("the descriptor has been reused")
        peer, own = TcpEnd.of(borrowed.getpeername()), TcpEnd.of(borrowed.getsockname())
        is_checked = peer.address.is_loopback or self._is_confined()
        if is_checked and not is_own(uid := owner_of(peer, own, accepted=False)):
            raise ForeignPeer(uid)


def is_trial(config: ClientConfig) -> bool:
    """Returns True if the client looks for its cluster on loopback, where ``p2pkv up`` runs it."""
    places = config.etcd.endpoints if config.etcd else config.seeds
    is_here = all(map(_is_loopback_url, places))
    return is_here and bool(local_state.endpoints(config.cluster, os.environ))


def _is_loopback_url(url: str) -> bool:
    with suppress(ValueError):
        return is_loopback(urlsplit(url).hostname or "")
    return False
