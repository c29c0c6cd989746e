"""Requests, answers, and the effects by which an operation asks for them. Pure.

An operation is a generator. It yields *effects* (``Exchange``, ``Pause``, ``Rediscover``), gets
their results sent back, and returns its own. ``drivers`` carry the effects out; none knows what an
operation does, and no operation knows a socket (https://sans-io.readthedocs.io).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any, Protocol, TypeVar

import msgspec

from p2pkv.clock import SECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.scatter_gather import Parts
from p2pkv.protocol.wire import Kind
from p2pkv.types import Member

Peer = Member | str
"""Whom to send to: a member of the ring, or an endpoint (before the ring is known)."""
T = TypeVar("T")
Sink = Callable[[wire.Values], Sequence[Parts]]
"""Tells where the values of an answer go: for each memory of exactly its size."""

TRANSFER_MAX_NS = 120 * SECOND_NS
"""A node waits this long at most for an answer of a peer with which bytes keep moving."""


class Source(Protocol):
    """The values of a request that are not in host memory."""

    def part(self, items: Sequence[int]) -> Source:
        """Those of these numbers. Raises DeviceError if they could not be read before."""

    def staged(self) -> Sequence[memoryview]:
        """They, brought to host memory. Raises DeviceError."""

    def write(self, memory: Any, made: Sequence[int], offsets: Sequence[int]) -> None:
        """Copy those of these numbers to where a node on this host made room in its memory.

        All has arrived when it returns. Raises DeviceError.
        """


class Request:
    """A message to be sent.

    The driver gives ``id`` at the first sending and keeps it, and sets ``sent`` once the message
    may have reached the peer. Until then the operation has certainly not run.
    """

    __slots__ = (
        "begun", "body", "id", "kind", "payload", "seal", "sent", "sink", "source", "to", "unsure",
    )  # fmt: skip

    def __init__(
        self, to: Peer, kind: Kind, body: wire.Body, payload: Sequence[wire.Buffer] = ()
    ) -> None:
        self.to = to
        self.kind = kind
        self.body = body
        self.payload = payload
        self.id = 0
        self.sent = False
        self.unsure = False
        """An earlier sending of it got no answer: it may have run. It keeps its ``id`` for ever."""
        self.sink: Sink | None = None
        self.seal: Callable[[], None] | None = None
        """To be called by the driver before the payload is sent: it puts the values' checksums into
        the body. Not called where the driver finds them while it copies."""
        self.begun = False
        """It is under way already (``Begun``): the driver only waits for its answer."""
        self.source: Source | None = None
        """Where the payload is to come from, as long as it is not there."""

    def prepare(self) -> None:
        """To be called by the driver before it sends the payload."""
        if self.source is not None and not self.payload:
            self.payload = self.source.staged()
        if self.seal is not None:
            self.seal()


VIEWS_MAX = 4096
"""A node gives one connection no more ``zero_copy`` views than these."""


class Reply(msgspec.Struct, frozen=True, gc=False):
    """A peer's answer."""

    kind: int
    body: Any
    frames: Sequence[wire.Buffer]
    revision: int = 0
    values: Sequence[Any] | None = None
    """The values of the answer, each an object of its own, where the driver made them so."""
    delivered: bool = False
    """The values are where the request's sink wanted them."""
    sums: Sequence[int] = ()
    """Checksums of the values, where the driver found them on the way (0: not of this one)."""


class Lost(msgspec.Struct, frozen=True):
    """No answer came."""

    reason: str
    deadline: bool = False
    """Whether it was the deadline that ended the waiting."""
    unconnected: bool = False
    """Whether no connection came about: it was refused, or the network did not let it through."""
    stands_still: bool = False
    """Whether a connection was accepted, and nothing said on it."""
    wrong_key: bool = False
    """Whether the peer is there and refuses a node's key. A client gets an error instead."""


Answer = Reply | Lost
OVERDUE = Lost("no answer in the usual time", deadline=True)
Hedge = Callable[[Sequence[Request]], bool]
"""Is told when only overdue requests are left, and says whether they end as OVERDUE."""


def note_lost(requests: Sequence[Request], answers: Sequence[Answer]) -> None:
    """After an exchange: which requests may have run without our knowing."""
    for request, answer in zip(requests, answers, strict=True):
        if isinstance(answer, Lost) and request.sent:
            request.unsure = True


class Begun(msgspec.Struct):
    """How far a batch has come before its operation. Keys are named by their positions."""

    results: list[Any]
    """None where there is none yet."""
    left: Sequence[int]
    """Those that nobody was asked for."""
    sent: Sequence[tuple[Member, list[int]]] = ()
    """Requests that are under way, all with this ``number``."""
    number: int = 0
    began_ns: int = 0
    run: Callable[[Any], Any] | None = None
    """Runs the operation where those requests are, for a client that has several channels."""


class Exchange(msgspec.Struct, frozen=True):
    """Send all requests at once; answers in their order. Waits until ``deadline_ns`` at most."""

    requests: Sequence[Request]
    deadline_ns: int
    hedge: Hedge | None = None
    silence_ns: int = 0
    """If not 0, a peer is given up sooner, once no byte has moved to or from it for this long."""

    @classmethod
    def between_nodes(cls, requests: Sequence[Request], now: int, silence_ns: int) -> Exchange:
        """Returns an exchange that no caller's deadline bounds: a slow link does not end it."""
        return cls(requests, now + TRANSFER_MAX_NS, None, silence_ns)

    def given_up_ns(self, moved_ns: int) -> int:
        """Returns when a peer is given up with which no byte has moved since ``moved_ns``."""
        if not self.silence_ns:
            return self.deadline_ns
        return min(self.deadline_ns, moved_ns + self.silence_ns)


class Pause(msgspec.Struct, frozen=True):
    """Wait."""

    duration_ns: int


class Rediscover(msgspec.Struct, frozen=True):
    """Find endpoints of nodes anew (seeds, etcd). Answer: ``Found``."""

    deadline_ns: int


class Nowhere(msgspec.Struct, frozen=True):
    """Why no node was found, or none gave the ring."""

    why: str
    passing: bool = False
    """Whether it looks like a cluster that is starting, failing over, or slow."""


Found = list[str] | Nowhere
Effect = Exchange | Pause | Rediscover
Operation = Generator[Effect, Any, T]
