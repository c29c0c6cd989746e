"""How requests are answered, and the shapes of answer that several kinds of request have."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response, mapped
from p2pkv.protocol.wire import Kind
from p2pkv.replicas.state_machine import RequestOutcome
from p2pkv.server.sessions import Session

Frames = Sequence[wire.Buffer]
"""Values of a request, in as many pieces as they came."""

Handler = Callable[[Session, Any, Frames, int], Response | Deferred]
"""Answers one kind of request: the session, the body, the values, the time."""


def statuses(statuses: Sequence[int]) -> Response:
    """A status for each key, in short form if all are OK."""
    return Kind.STATUSES, wire.Statuses(bytes(statuses) if any(statuses) else b""), ()


def told(outcome: RequestOutcome) -> Response:
    """The answer to a write."""
    statuses, copies = outcome.statuses, outcome.copies
    several = max(copies, default=0) > 1
    body = wire.Statuses(
        bytes(statuses) if any(statuses) else b"", bytes(copies) if several else b""
    )
    return Kind.STATUSES, body, ()


def with_room(answer: Response | Deferred, room: tuple[int, int]) -> Response | Deferred:
    """The answer to a write, which also tells its client what to fill next."""

    def extended(response: Response) -> Response:
        kind, body, _ = response
        return kind, wire.Statuses(body.statuses, body.copies, room), ()

    return mapped(answer, extended)
