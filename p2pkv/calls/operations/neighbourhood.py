"""Limits an engine's polling and idle connections, regardless of cluster size. Does no I/O.

The engine's adapter chooses up to ``NEIGHBOURS`` remote nodes to poll in every round, and tells the
client which ones (``adapters/nodes/survey.py``). Between calls, the client limits the file
descriptors that it keeps open to remote nodes. Nodes with which it has recently transferred blocks
are exempt from that limit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.protocol.requests import Peer
from p2pkv.types import Member

NEIGHBOURS = 16
"""An engine polls this many remote nodes."""
RANK_DESCRIPTORS_MAX = 40
"""Between calls, an engine's client keeps at most this many file descriptors open to remote nodes
with which it has not recently transferred blocks."""
SCHEDULER_DESCRIPTORS_MAX = 256
"""The higher limit for the scheduler's client: its lookups delay requests, and each engine has only
one scheduler."""
EXEMPT_NS = 30 * SECOND_NS
"""After a block transfer, a node is exempt from the descriptor limit for this long."""
RING_PAUSE_NS = 750 * MILLISECOND_NS
"""While the same nodes stay unresponsive, an engine fetches the ring only once in this time."""


class Neighbourhood:
    """The nodes that an engine uses regularly, as set by its adapter. For any other client it stays
    empty, and has no effect.

    Thread-safe, since its collections are replaced and never changed.
    """

    def __init__(self) -> None:
        self.own: frozenset[str] = frozenset()
        """The ids of the nodes on this host, which take the usage reports."""
        self.followed: frozenset[Peer] = frozenset()
        """The nodes that the adapter polls regularly. They are also preferred for ring
        refreshes."""
        self.descriptors_max: int | None = None
        """The file descriptor limit above which idle connections are closed, or None."""
        self.ring_pause_ns = 0
        self._blocks_ns: Mapping[Member, int] = {}
        self._same_ring: tuple[frozenset[Peer], int] = frozenset(), 0

    def limit(self, descriptors_max: int) -> None:
        """Applies the limits of an engine's client."""
        self.descriptors_max, self.ring_pause_ns = descriptors_max, RING_PAUSE_NS

    def note_blocks(self, members: Iterable[Member], now: int) -> None:
        """Notes that blocks travel to or from these nodes."""
        recent = {member: at for member, at in self._blocks_ns.items() if now - at < EXEMPT_NS}
        self._blocks_ns = recent | dict.fromkeys(members, now)

    def has_blocks(self, peer: Peer, now: int) -> bool:
        """Returns True for a node of this host, and for one with a recent transfer."""
        if isinstance(peer, str):
            return False
        return peer.node in self.own or now - self._blocks_ns.get(peer, -EXEMPT_NS) < EXEMPT_NS

    def is_passing(self, peer: Peer, now: int) -> bool:
        """Returns True if an engine contacts this node only occasionally, for directory entries or
        a single report. Such a node is not worth an RDMA connection."""
        is_limited = self.descriptors_max is not None and bool(self.followed)
        return is_limited and peer not in self.followed and not self.has_blocks(peer, now)

    def note_same_ring(self, silent: Iterable[Peer], now: int) -> None:
        """Notes that the ring has not changed, although these nodes do not respond."""
        known, until = self._same_ring
        if now < until:
            self._same_ring = known.union(silent), until
        elif silent := frozenset(silent):
            self._same_ring = silent, now + self.ring_pause_ns

    def ring_can_wait(self, asked: Mapping[Peer, bool], now: int) -> bool:
        """Returns True if a ring refresh can be skipped: no node in ``asked`` responded, but a
        recent refresh after their earlier failures found the ring unchanged."""
        known, until = self._same_ring
        return now < until and bool(asked) and not any(asked.values()) and known.issuperset(asked)
