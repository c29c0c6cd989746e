"""Ensures that an abandoned write takes effect before its client's later writes, or never.

A client *abandons* a write when it stops waiting for the response, for example on a timeout. But a
paused or slow node may execute a request long after it was sent, and a request on another
connection may overtake it. So before a client writes to that node again, it sends a CANCEL that
lists the writes that must no longer run. Any write that the node has already started is ordered
before everything sent afterwards.

If a CANCEL and later requests are sent together (in one ``Exchange``), the I/O layer keeps them in
order by sending them all on the ZeroMQ control connection.

Other nodes need no notification: if a bucket has a new primary, the bucket's higher epoch prevents
the old primary from changing it.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from p2pkv.calls.operations.routing import Router
from p2pkv.errors import ClosedClient, P2PKVError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import (
    Effect,
    Exchange,
    Lost,
    Operation,
    Peer,
    Request,
    RequestResult,
    note_lost,
)
from p2pkv.protocol.wire import Kind

T = TypeVar("T")


class Abandoned(dict[tuple[Peer, bytes, int], None]):
    """The abandoned writes of one client, keyed by node, session and request number.

    Each step is a single operation on a dict, so the class is thread-safe.
    """

    def __init__(self, router: Router) -> None:
        super().__init__()
        self._router = router

    def add(self, effect: Effect, session: bytes) -> None:
        """Records the writes in ``effect`` as abandoned. ``session`` is the session that sent
        them."""
        if type(effect) is Exchange:
            for request in effect.requests:
                if request.id and request.kind in wire.MUTATING:
                    self[request.to, session, request.id] = None

    def cancels(self, peers: set[Peer]) -> list[Request]:
        """Returns the CANCEL requests that these nodes must get before any further write.

        Writes to nodes that have left the ring are forgotten, since those run nothing more.
        """
        numbers: dict[tuple[Peer, bytes], list[int]] = {}
        table = self._router.table
        for peer, session, number in list(self):
            if peer in peers:
                numbers.setdefault((peer, session), []).append(number)
            elif table is not None and peer not in table.endpoints:
                self.pop((peer, session, number), None)
        return [
            Request(peer, Kind.CANCEL, wire.Cancel(session, of_one[i : i + wire.CANCELS_MAX]))
            for (peer, session), of_one in numbers.items()
            for i in range(0, len(of_one), wire.CANCELS_MAX)
        ]

    def take(
        self, cancels: Sequence[Request], responses: Sequence[RequestResult]
    ) -> dict[Peer, Lost]:
        """Forgets the writes whose CANCEL was acknowledged.

        Returns the failure for each node that did not acknowledge its CANCEL.
        """
        uninformed: dict[Peer, Lost] = {}
        for cancel, response in zip(cancels, responses, strict=True):
            if isinstance(response, Lost):
                uninformed[cancel.to] = response
            elif response.kind == Kind.ERROR:
                uninformed[cancel.to] = Lost(response.body.message)
            else:
                body: Any = cancel.body
                for number in body.requests:
                    self.pop((cancel.to, body.session, number), None)
        return uninformed


def in_order(
    operation: Operation[T], session: bytes, abandoned: Abandoned, first: Effect | None = None
) -> Operation[T]:
    """Wraps an operation so that its writes follow the CANCELs of abandoned ones.

    ``first`` is an effect that the operation has already yielded. The driver must close the wrapper
    if it does not run it to completion. A ClosedClient that interrupts the operation after its
    first write gets ``may_have_taken_effect``.
    """
    unsure: dict[Request, None] = {}
    has_written = False
    try:
        effect = first or operation.send(None)
        while True:
            try:
                if type(effect) is Exchange and _changes(effect.requests):
                    has_written = True
                    result: Any = yield from _write(effect, abandoned, unsure)
                else:
                    result = yield effect
            except P2PKVError as e:
                if has_written and isinstance(e, ClosedClient):
                    e.may_have_taken_effect = True
                effect = operation.throw(e)
            else:
                effect = operation.send(result)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    finally:
        operation.close()
        if unsure:
            abandoned.add(Exchange(list(unsure), 0), session)


def _changes(requests: Sequence[Request]) -> bool:
    return not wire.MUTATING.isdisjoint([request.kind for request in requests])


def _write(
    effect: Exchange, abandoned: Abandoned, unsure: dict[Request, None]
) -> Operation[Sequence[RequestResult]]:
    """Sends the pending CANCELs and then the requests of an exchange, and returns their responses.

    If a node's abandoned writes fill a whole CANCEL message, new writes to that node wait until it
    has acknowledged the CANCELs.
    """
    requests = effect.requests
    if not abandoned:
        return (yield from _send(effect, unsure))
    cancels = abandoned.cancels({request.to for request in requests})
    full = {cancel.to for cancel in cancels if _is_full(cancel)}
    responses: dict[Request, RequestResult] = {}
    for wave in (
        [request for request in requests if request.to not in full],
        [request for request in requests if request.to in full],
    ):
        wave = [request for request in wave if request not in responses]
        if not wave and not cancels:
            continue
        got = yield from _send(replace(effect, requests=[*cancels, *wave], hedge=None), unsure)
        responses |= zip(wave, got[len(cancels) :], strict=True)
        uninformed = abandoned.take(cancels, got[: len(cancels)])
        responses |= {
            r: uninformed[r.to] for r in requests if r.to in uninformed and r not in responses
        }
        cancels = []
    return [responses[request] for request in requests]


def _is_full(cancel: Request) -> bool:
    body: Any = cancel.body
    return len(body.requests) == wire.CANCELS_MAX


def _send(effect: Exchange, unsure: dict[Request, None]) -> Operation[Sequence[RequestResult]]:
    """Returns the responses of an exchange, and keeps in ``unsure`` the writes that may still
    run."""
    unsure.update(dict.fromkeys(effect.requests))
    responses: Sequence[RequestResult] = yield effect
    note_lost(effect.requests, responses)
    for request, response in zip(effect.requests, responses, strict=True):
        # A request that is rejected now may have run at an earlier attempt.
        if not (request.unsure and (isinstance(response, Lost) or response.kind == Kind.ERROR)):
            del unsure[request]
    return responses
