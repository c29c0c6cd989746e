"""Runs the gossip protocol of ``swim.py``: sends packets, drives timers, notifies subscribers.

    liveness.subscribe(on_event)        # Alive, Suspect, Dead, Left, each with .member
    liveness.status(member)             # Status, or None

Here ``liveness`` is the node's ``FailureDetector``, and the status is a ``MemberStatus``, or None
for an unknown member. These reports are only hints. Use them to check a node sooner, to try another
node first, or to shorten a wait.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Protocol

from p2pkv import clock
from p2pkv.cluster.membership import messages
from p2pkv.cluster.membership.members import Alive, Dead, Event, Left, MemberEntry
from p2pkv.cluster.membership.messages import Digest, MemberStatus
from p2pkv.cluster.membership.swim import Action, Send, Swim
from p2pkv.types import Member

log = logging.getLogger("p2pkv.liveness")

PACKET = b"s"
"""The tag that marks a SWIM packet among the messages of ``datagrams``."""
ROUNDING_S = 0.001
"""Added to each timer, which could otherwise fire this much early and have to be set again."""

Subscriber = Callable[[Event], object]


class PacketSender(Protocol):
    """Sends packets to members, as ``datagrams.Gossip`` does."""

    def add(self, member: Member, endpoint: str) -> None: ...
    def send(self, member: Member, kind: bytes, body: bytes) -> None: ...


class FailureDetector:
    """Connects the ``Swim`` state machine to the network and the event loop.

    The owner runs ``run``, passes received packets to ``take``, and reports broken connections to
    ``broke``. ``digest`` is called before each tick, and returns the local node's state.
    ``refuses`` returns True for a member that is unresponsive only because it has a different
    cluster key; that reason is then logged.
    """

    def __init__(
        self,
        swim: Swim,
        sender: PacketSender,
        digest: Callable[[], Digest],
        refuses: Callable[[Member], bool] = lambda _: False,
    ) -> None:
        self._refuses = refuses
        self._swim = swim
        self._sender = sender
        self._digest = digest
        self._subscribers: list[Subscriber] = []
        self._due = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._waits_until_ns = 0

    # -- queries

    @property
    def swim(self) -> Swim:
        return self._swim

    def entries(self) -> list[MemberEntry]:
        """Returns the other members, including those that died or left lately."""
        return self._swim.entries()

    def status(self, member: Member) -> MemberStatus | None:
        """Returns the believed status of a member, or None if the member is unknown."""
        return self._swim.status(member)

    def subscribe(self, subscriber: Subscriber) -> Callable[[], None]:
        """Calls ``subscriber`` with each later event. Returns a function that unsubscribes it.

        The subscriber is called on the event loop, and must not block.
        """
        self._subscribers.append(subscriber)
        return lambda: self._subscribers.remove(subscriber)

    # -- events

    def register(self, addresses: Mapping[Member, str]) -> None:
        """Sets the members that are registered in etcd, with their gossip endpoints."""
        self._carry_out(self._swim.register(addresses, clock.monotonic()))

    def take(self, frame: bytes) -> None:
        """Handles a received packet. Raises ProtocolError if it is malformed."""
        packet = messages.decode(frame)
        self._carry_out(self._swim.receive(packet, clock.monotonic()))

    def broke(self, member: Member) -> None:
        """Notes that a connection to ``member`` was refused, closed or reset."""
        self._carry_out(self._swim.connection_broke(member, clock.monotonic()))

    def leave(self) -> None:
        """Announces to all members that this node leaves, so that none declares it dead."""
        self._carry_out(self._swim.leave(clock.monotonic()))

    async def run(self) -> None:
        """Ticks the protocol whenever it is due, until cancelled."""
        while True:
            self._swim.digest = self._digest()
            self._carry_out(self._swim.tick(clock.monotonic()))
            self._due.clear()
            self._set_timer()
            await self._due.wait()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._waits_until_ns = self._swim.due_ns
        wait_s = max(0, self._waits_until_ns - clock.monotonic()) / clock.SECOND_NS
        self._timer = asyncio.get_running_loop().call_later(wait_s + ROUNDING_S, self._due.set)

    def _carry_out(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Send):
                self._sender.send(action.to, PACKET, messages.encode(action.packet))
            else:
                self._publish(action)
        if self._timer and not self._due.is_set() and self._swim.due_ns != self._waits_until_ns:
            self._set_timer()

    def _publish(self, event: Event) -> None:
        if isinstance(event, Dead) and self._refuses(event.member):
            log.info("%s is treated as dead, because it has a different cluster key", event.member)
        elif isinstance(event, Left):
            log.info("%s has left", event.member)
        else:
            log.info("%s is %s", event.member, type(event).__name__.lower())
        if isinstance(event, Alive):
            entry = next(e for e in self._swim.entries() if e.member == event.member)
            self._sender.add(entry.member, entry.address)
        for subscriber in list(self._subscribers):
            subscriber(event)
