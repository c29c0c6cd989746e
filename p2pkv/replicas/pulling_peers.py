"""Finds out which peers can pull values from this node's arena by RDMA.

A peer is sent the places of values, instead of their bytes, only after it has said that its route
to this node is up. So nothing is refused while a route is being made, or where none can be had.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.drivers.async_driver import AsyncDriver
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Answer, Reply, Request
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member, NodeId

PAUSE_MIN_NS, PAUSE_MAX_NS = 50 * MILLISECOND_NS, 4 * SECOND_NS
"""The pause between two questions to a peer whose route is not up doubles within these bounds."""
CALM_NS = 60 * SECOND_NS
"""The pause starts small again if a peer had not to be asked for this long."""
WATCH_NS = 100 * MILLISECOND_NS
"""A peer that owes an answer is asked this often whether it is still pulling."""


@dataclass(slots=True)
class _Known:
    member: Member
    up: bool = False
    asking: bool = False
    asked_ns: int = 0
    pause_ns: int = 0
    busy_ns: int = 0


class PullingPeers:
    """Keeps what each peer last said of its route, and asks again when that is needed.

    ``welcome_of`` returns a peer's WELCOME if there has been one. It is None if this node has no
    RDMA, and then no peer is asked anything.
    """

    def __init__(
        self, driver: AsyncDriver, welcome_of: Callable[[Member], wire.Welcome | None] | None = None
    ) -> None:
        self.possible = welcome_of is not None
        self._driver = driver
        self._welcome_of = welcome_of
        self._known: dict[NodeId, _Known] = {}

    def can_pull(self, member: Member, now: int) -> bool:
        """Returns True if the member's route is up. While it is not, calls make it be asked."""
        if not self.possible:
            return False
        known = self._of(member)
        if not (known.up or known.asking) and now >= known.asked_ns + known.pause_ns:
            doubled = 2 * known.pause_ns if now - known.asked_ns < CALM_NS else 0
            known.pause_ns = min(max(doubled, PAUSE_MIN_NS), PAUSE_MAX_NS)
            self._ask(known, now)
        return known.up

    def note_failure(self, member: Member) -> None:
        """Notes that the member may have failed to pull. It has to say anew that it can."""
        self._of(member).up = False

    def busy_ns(self, member: Member, since: int, now: int) -> int:
        """Returns when the member was last found pulling. It has owed an answer ``since`` then.

        A pull fails soon if nothing moves, so one that is under way is progress (invariant I14).
        """
        known = self._of(member)
        if not known.asking and now >= max(since, known.asked_ns) + WATCH_NS:
            self._ask(known, now)
        return known.busy_ns

    def _of(self, member: Member) -> _Known:
        known = self._known.get(member.node)
        if known is None or known.member != member:
            known = self._known[member.node] = _Known(member)
        return known

    def _ask(self, known: _Known, now: int) -> None:
        """Asks for the state of the route. A peer whose abilities are not known is only pinged."""
        assert self._welcome_of is not None
        member, known.asked_ns = known.member, now
        welcome = self._welcome_of(member)
        if welcome and (not welcome.abilities.pulls or self._driver.shares_memory(member)):
            return
        known.asking = True
        request = Request(member, Kind.CAN_PULL if welcome else Kind.PING, wire.Empty())
        self._driver.post(request, partial(_take, known))


def _take(known: _Known, answer: Answer) -> None:
    known.asking = False
    if isinstance(answer, Reply) and answer.kind == Kind.PULL_STATE:
        known.up = answer.body.up
        if answer.body.busy:
            known.busy_ns = known.asked_ns
