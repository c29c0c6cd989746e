"""Tracks which peers can read replicated values from this node's memory by RDMA.

A peer on another host receives the locations of values instead of their bytes only after it has
reported that its RDMA connection (*route*) to this node is up. Until then it receives the bytes, so
replication also works while a route is being established, or if no route is possible.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member, NodeId

PAUSE_MIN_NS, PAUSE_MAX_NS = 50 * MILLISECOND_NS, 4 * SECOND_NS
"""The bounds of the exponential backoff between queries to a peer whose route is not up."""
CALM_NS = 60 * SECOND_NS
"""The backoff is reset if a peer has not needed a query for this long."""
WATCH_NS = 100 * MILLISECOND_NS
"""How often a peer with an outstanding response is polled to see if it is still pulling."""


@dataclass(slots=True)
class _Known:
    member: Member
    up: bool = False
    asking: bool = False
    asked_ns: int = 0
    pause_ns: int = 0
    busy_ns: int = 0


class PullingPeers:
    """Caches each peer's route state, and queries the peer again when needed.

    ``welcome_of`` returns a peer's WELCOME if one has arrived. It is None if this node has no RDMA,
    and then no peer is queried.
    """

    def __init__(
        self, driver: AsyncDriver, welcome_of: Callable[[Member], wire.Welcome | None] | None = None
    ) -> None:
        self.possible = welcome_of is not None
        self._driver = driver
        self._welcome_of = welcome_of
        self._known: dict[NodeId, _Known] = {}

    def can_pull(self, member: Member, now: int) -> bool:
        """Returns True if the member's route is up. Otherwise the call triggers a query."""
        if not self.possible:
            return False
        known = self._of(member)
        if not (known.up or known.asking) and now >= known.asked_ns + known.pause_ns:
            doubled = 2 * known.pause_ns if now - known.asked_ns < CALM_NS else 0
            known.pause_ns = min(max(doubled, PAUSE_MIN_NS), PAUSE_MAX_NS)
            self._query_route(known, now)
        return known.up

    def note_failure(self, member: Member) -> None:
        """Notes that the member may have failed to pull. It must confirm its route again."""
        self._of(member).up = False

    def busy_ns(self, member: Member, since: int, now: int) -> int:
        """Returns when the member last reported an RDMA pull in flight, and polls it if due.

        ``since`` is when this node began to wait for the member. A stalled pull fails quickly, so a
        pull in flight counts as progress (invariant I14).
        """
        known = self._of(member)
        if not known.asking and now >= max(since, known.asked_ns) + WATCH_NS:
            self._query_route(known, now)
        return known.busy_ns

    def _of(self, member: Member) -> _Known:
        known = self._known.get(member.node)
        if known is None or known.member != member:
            known = self._known[member.node] = _Known(member)
        return known

    def _query_route(self, known: _Known, now: int) -> None:
        """Queries the state of the route. A peer whose abilities are not known is only pinged."""
        assert self._welcome_of is not None
        member, known.asked_ns = known.member, now
        welcome = self._welcome_of(member)
        if welcome and (not welcome.abilities.pulls or self._driver.shares_memory(member)):
            return
        known.asking = True
        request = Request(member, Kind.CAN_PULL if welcome else Kind.PING, wire.Empty())
        self._driver.post(request, partial(_take, known))


def _take(known: _Known, response: RequestResult) -> None:
    known.asking = False
    if isinstance(response, Reply) and response.kind == Kind.PULL_STATE:
        known.up = response.body.up
        if response.body.busy:
            known.busy_ns = known.asked_ns
