"""Writes that their callers gave up: they take effect before later ones, or never. Pure.

A node that was paused, or is slow, carries out what was sent to it long ago; and what comes by
another connection may overtake that. So before a client writes to a node again, it tells the node
which of its writes are not to be run any more (CANCEL). What the node has begun by then comes
before whatever is sent afterwards.

Drivers send what follows a CANCEL in an exchange behind it on one connection, the control link.

Other nodes are told nothing: where a bucket has a new primary, epochs keep the old one from
changing it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from p2pkv.errors import P2PKVError
from p2pkv.operations.routing import Router
from p2pkv.protocol import wire
from p2pkv.protocol.requests import (
    Answer,
    Effect,
    Exchange,
    Lost,
    Operation,
    Peer,
    Request,
    note_lost,
)
from p2pkv.protocol.wire import Kind

T = TypeVar("T")


class Abandoned(dict[tuple[Peer, bytes, int], None]):
    """Those of one client, by node, session, and number in that.

    Whatever is done here is made of single steps on a dict, so that any thread may do it.
    """

    def __init__(self, router: Router) -> None:
        super().__init__()
        self._router = router

    def add(self, effect: Effect, session: bytes) -> None:
        """Nobody waits for the answers of this effect any more. ``session``: of its requests."""
        if type(effect) is Exchange:
            for request in effect.requests:
                if request.id and request.kind in wire.MUTATING:
                    self[request.to, session, request.id] = None

    def cancels(self, peers: set[Peer]) -> list[Request]:
        """What these nodes have to be told. Those that are gone from the ring run nothing more."""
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

    def take(self, cancels: Sequence[Request], answers: Sequence[Answer]) -> dict[Peer, Lost]:
        """What came of that. Returns the nodes that may not have been told."""
        deaf: dict[Peer, Lost] = {}
        for cancel, answer in zip(cancels, answers, strict=True):
            if isinstance(answer, Lost):
                deaf[cancel.to] = answer
            elif answer.kind == Kind.ERROR:
                deaf[cancel.to] = Lost(answer.body.message)
            else:
                body: Any = cancel.body
                for number in body.requests:
                    self.pop((cancel.to, body.session, number), None)
        return deaf


def in_order(
    operation: Operation[T], session: bytes, abandoned: Abandoned, first: Effect | None = None
) -> Operation[T]:
    """For drivers: an operation with its writes in order. ``first``: what it has yielded already.

    To be closed when it is not run to its end.
    """
    unsure: dict[Request, None] = {}
    try:
        effect = first or operation.send(None)
        while True:
            try:
                if type(effect) is Exchange and _changes(effect.requests):
                    result: Any = yield from _write(effect, abandoned, unsure)
                else:
                    result = yield effect
            except P2PKVError as e:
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
) -> Operation[Sequence[Answer]]:
    """The answers of an exchange, whose requests follow what their nodes have to be told.

    A node that would have to be told too much must have answered before it gets any more.
    """
    requests = effect.requests
    if not abandoned:
        return (yield from _send(effect, unsure))
    cancels = abandoned.cancels({request.to for request in requests})
    full = {cancel.to for cancel in cancels if _is_full(cancel)}
    answers: dict[Request, Answer] = {}
    for wave in (
        [request for request in requests if request.to not in full],
        [request for request in requests if request.to in full],
    ):
        wave = [request for request in wave if request not in answers]
        if not wave and not cancels:
            continue
        got = yield from _send(replace(effect, requests=[*cancels, *wave], hedge=None), unsure)
        answers |= zip(wave, got[len(cancels) :], strict=True)
        deaf = abandoned.take(cancels, got[: len(cancels)])
        answers |= {r: deaf[r.to] for r in requests if r.to in deaf and r not in answers}
        cancels = []
    return [answers[request] for request in requests]


def _is_full(cancel: Request) -> bool:
    body: Any = cancel.body
    return len(body.requests) == wire.CANCELS_MAX


def _send(effect: Exchange, unsure: dict[Request, None]) -> Operation[Sequence[Answer]]:
    """The answers. Keeps in ``unsure`` what may have run, or may still run, without one."""
    unsure.update(dict.fromkeys(effect.requests))
    answers: Sequence[Answer] = yield effect
    note_lost(effect.requests, answers)
    for request, answer in zip(effect.requests, answers, strict=True):
        # What is refused now may have been sent before.
        if not (request.unsure and (isinstance(answer, Lost) or answer.kind == Kind.ERROR)):
            del unsure[request]
    return answers
