"""Selects the idle and least recently used connections that a client closes. Does no I/O.

Every client closes connections that have been idle for IDLE_NS, except those that use shared
memory. An inference engine's client also limits the file descriptors of its connections, and keeps
the most recently used connections. Local nodes, and nodes with a recent KV block transfer, are
exempt from the limit. An engine needs the limit because it reads directory entries (small values
that record which host stores a prompt) from a constantly changing set of nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from p2pkv.clock import SECOND_NS

T = TypeVar("T")

LINK_DESCRIPTORS = 4
"""A control link takes this many descriptors. A data connection takes one."""
IDLE_NS = 30 * SECOND_NS
"""A connection is closed after this time without a response. By default, its node has then ended
the session, so the next request would have to connect again anyway."""


class PeerUse(NamedTuple):
    """What one channel has open to one node."""

    idle_ns: int
    has_link: bool
    has_data: bool
    is_exempt: bool = False
    """True if the peer does not count towards the file descriptor limit."""
    lacks_route: bool = False
    """True if the connection was opened without RDMA but now carries blocks. It is closed, so that
    reconnecting sets up RDMA."""

    @property
    def descriptors(self) -> int:
        return LINK_DESCRIPTORS * self.has_link + self.has_data

    @property
    def can_spare_link(self) -> bool:
        return self.has_link and self.has_data


def surplus(uses: Mapping[T, PeerUse], descriptors_max: int | None) -> tuple[set[T], set[T]]:
    """Returns two sets of peers: those to disconnect, and those that lose only their control link.

    Above ``descriptors_max``, control links are closed first, because a peer with a data connection
    seldom needs its control link.
    """
    closed = {peer for peer, use in uses.items() if use.idle_ns >= IDLE_NS or use.lacks_route}
    left = {peer: use for peer, use in uses.items() if peer not in closed}
    if descriptors_max is None or sum(use.descriptors for use in left.values()) <= descriptors_max:
        return closed, set()
    kept = 0
    for peer, use in sorted(left.items(), key=lambda pair: pair[1].idle_ns):
        if not use.is_exempt:
            kept += 1 if use.can_spare_link else use.descriptors
            if kept > descriptors_max:
                closed.add(peer)
    return closed, {peer for peer, use in left.items() if use.can_spare_link} - closed
