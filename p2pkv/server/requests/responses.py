"""The types of request handlers, and the responses that several request types share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response, mapped
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.state_machine import RequestOutcome
from p2pkv.server.requests.sessions import Session

Frames = Sequence[wire.Buffer]
"""The value bytes of a request, in as many pieces as they arrived in."""

Handler = Callable[[Session, Any, Frames, int], Response | Deferred]
"""Handles one kind of request, given the session, the body, the values and the time."""


def statuses(statuses: Sequence[int]) -> Response:
    """Returns a response with a status for each key, or with none if all are OK."""
    return Kind.STATUSES, wire.Statuses(bytes(statuses) if any(statuses) else b""), ()


def of_write(outcome: RequestOutcome) -> Response:
    """Returns a write's response. Replica counts are omitted unless one of them exceeds 1."""
    statuses, copies = outcome.statuses, outcome.copies
    several = max(copies, default=0) > 1
    body = wire.Statuses(
        bytes(statuses) if any(statuses) else b"", bytes(copies) if several else b""
    )
    return Kind.STATUSES, body, ()


def with_reservation(
    answer: Response | Deferred, reservation: tuple[int, int]
) -> Response | Deferred:
    """Adds to the response of a write the reservation that its client may fill next."""

    def extended(response: Response) -> Response:
        kind, body, _ = response
        return kind, wire.Statuses(body.statuses, body.copies, reservation), ()

    return mapped(answer, extended)
