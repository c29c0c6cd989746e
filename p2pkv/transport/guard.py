"""Access control for the ports of a node. Also counts rejected peers.

A peer needs a key, or else must run as the node's user or as root (``own_user.py``).

A connection is *unauthenticated* until it has proved that it holds a key. Such connections are
closed after ``PROOF_S``, and their number is limited. At the limit the oldest is closed, so that
idle connections cannot lock out other peers. The HTTP port has its own limits
(``server/monitoring/http_server.py``).
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import socket
import time
from collections import Counter
from collections.abc import Callable
from enum import StrEnum
from itertools import product

from p2pkv.errors import ProtocolError
from p2pkv.protocol.permissions import Denial
from p2pkv.protocol.tenants import Tenant, Tenants
from p2pkv.transport import own_user
from p2pkv.transport.cluster_key import Key, KeyFile, Keys, TenantKey, tenant_keys

log = logging.getLogger("p2pkv.node")

UNAUTHENTICATED_MAX = 1024
PROOF_S = 5.0
LOG_EVERY_S = 60.0
"""Rejections for one reason are logged at most once in this time."""
PORTS = ("control", "data", "gossip", "replication", "http")


class Refusal(StrEnum):
    NO_KEY = "no_key"
    WRONG_KEY = "wrong_key"
    NO_SESSION = "no_session"
    MALFORMED = "malformed"
    TOO_SLOW = "too_slow"
    CROWDED = "crowded"
    NOT_ENCRYPTED = "not_encrypted"
    OTHER_USER = "other_user"


class Refused(ProtocolError):
    def __init__(self, reason: Refusal) -> None:
        super().__init__(reason)
        self.reason = reason


class AccessGuard:
    """Holds a node's keys and rejection counts.

    ``refusals``, ``admits_user`` and ``admits_token`` are thread-safe.
    """

    def __init__(self, file: KeyFile, insecure: bool = False) -> None:
        self.keyed = bool(file.path)
        self.insecure = insecure
        self.refusals = dict.fromkeys(product(PORTS, Refusal), 0)
        self.unauthenticated: dict[Unauthenticated, None] = {}
        """The connections that have not proved a key yet, oldest first."""
        self.denials: Counter[tuple[str, Denial]] = Counter()
        """The number of denied requests, by tenant name and reason."""
        self.tenant_keys: dict[bytes, TenantKey] = {}
        """The accepted keys of the tenants, by their public CURVE keys."""
        self.tenants = Tenants()
        self._by_prefix: dict[bytes, Tenant] = {}
        self._file = file
        self._logged_s = dict.fromkeys((*Refusal, *Denial), -LOG_EVERY_S)

    @property
    def keys(self) -> Keys:
        return self._file.keys

    def set_tenants(self, tenants: Tenants) -> None:
        """Derives the keys of the tenants. Call it again when the cluster's keys have changed.

        Raises ConfigError if there are tenants, and the node has no key.
        """
        self._file.set_has_tenants(bool(tenants.present))
        self.tenants = tenants
        self._by_prefix = {tenant.prefix: tenant for tenant in tenants.present}
        self.tenant_keys = {
            key.own_public: key
            for tenant, read_only in product(tenants.present, (False, True))
            for key in tenant_keys(self.keys, tenant, read_only)
        }
        names = {tenant.name for tenant in tenants.present}
        self.denials = Counter({at: n for at, n in self.denials.items() if at[0] in names})

    def accepts(self, key: Key | None) -> bool:
        """Returns True if the key is one of the cluster's or of a tenant's present keys."""
        return (
            key.own_public in self.tenant_keys if isinstance(key, TenantKey) else key in self.keys
        )

    def tenant_of(self, key: Key | None) -> Tenant | None:
        """Returns the tenant that a key belongs to, unless it was removed."""
        return self._by_prefix.get(key.prefix) if isinstance(key, TenantKey) else None

    def admits_user(self, sock: socket.socket) -> bool:
        """Returns True if the peer of an accepted connection may do without a key, as far as its
        user is concerned. Raises OSError if the peer is gone."""
        return self.insecure or own_user.is_own(own_user.user_of(sock))

    def admits_token(self, token: str) -> bool:
        given = token.encode(errors="replace")
        return any(key and hmac.compare_digest(key.token.encode(), given) for key in self.keys)

    def count(self, port: str, reason: Refusal, peer: str) -> None:
        self.refusals[port, reason] += 1
        self._log(reason, f"{peer} at the {port} port")

    def deny(self, tenant: Tenant, reason: Denial) -> None:
        """Counts a denied request of a tenant."""
        self.denials[tenant.name, reason] += 1
        self._log(reason, f"the tenant {tenant.name}")

    def _log(self, reason: Refusal | Denial, who: str) -> None:
        if (now := time.monotonic()) - self._logged_s[reason] >= LOG_EVERY_S:
            self._logged_s[reason] = now
            why = own_user.RULE if reason is Refusal.OTHER_USER else reason.replace("_", " ")
            log.warning("refused %s: %s", who, why)

    def refused(self, reason: Refusal) -> int:
        return sum(self.refusals.get((port, reason), 0) for port in PORTS)

    def close(self) -> None:
        for connection in list(self.unauthenticated):
            connection.close()


def name_of_peer(sock: socket.socket) -> str:
    """Returns the peer's address for the log. Raises OSError."""
    return "a local peer" if sock.family == socket.AF_UNIX else str(sock.getpeername()[0])


class Unauthenticated:
    """A connection that has yet to prove a key. ``close`` ends it.

    The constructor raises OSError if the connection is gone already.
    """

    def __init__(
        self, guard: AccessGuard, port: str, sock: socket.socket, close: Callable[[], None]
    ) -> None:
        self.refused = False
        self._guard = guard
        self._port = port
        self._peer = name_of_peer(sock)
        self.close = close
        self._timer = asyncio.get_running_loop().call_later(PROOF_S, self.expel, Refusal.TOO_SLOW)
        if len(guard.unauthenticated) >= UNAUTHENTICATED_MAX:
            next(iter(guard.unauthenticated)).expel(Refusal.CROWDED)
        guard.unauthenticated[self] = None

    def refuse(self, reason: Refusal) -> None:
        """Counts the rejection, once. The connection may stay open to receive the reason."""
        if not self.refused:
            self.refused = True
            self._guard.count(self._port, reason, self._peer)

    def expel(self, reason: Refusal) -> None:
        self.refuse(reason)
        self.close()

    def leave(self) -> None:
        """Stops watching the connection, because it was admitted or has ended."""
        self._timer.cancel()
        self._guard.unauthenticated.pop(self, None)
        self.close = lambda: None  # This frees the connection's memory immediately.
