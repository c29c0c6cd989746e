"""What nodes are told of writes that were given up, message by message."""

from __future__ import annotations

from typing import Any

import pytest

from p2pkv.calls.operations.abandoned_writes import Abandoned, in_order
from p2pkv.calls.operations.routing import Router
from p2pkv.errors import Unreachable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Lost, Operation, Reply, Request
from p2pkv.protocol.wire import CANCELS_MAX, Fault, Kind
from p2pkv.types import BootId, Member, NodeId

A, B = (Member(NodeId(name), BootId(1)) for name in "ab")
SESSION = b"c" + bytes(15)
DONE = Reply(Kind.STATUSES, wire.Statuses(b""), ())
PONG = Reply(Kind.PONG, wire.Empty(), ())
LATE = Lost("no answer", deadline=True)


def write(to: Member = A, number: int = 0, kind: Kind = Kind.DELETE) -> Request:
    request = Request(to, kind, wire.Delete([b"k"]))
    request.id, request.sent = number, bool(number)
    return request


def exchange(*requests: Request) -> Operation[Any]:
    return (yield Exchange(requests, 5))


def begun(abandoned: Abandoned, *requests: Request) -> tuple[Operation[Any], list[Request]]:
    """An operation of one exchange, and what leaves first."""
    operation = exchange(*requests)
    operation = in_order(operation, SESSION, abandoned, operation.send(None))
    effect: Any = operation.send(None)
    return operation, list(effect.requests)


def end(operation: Operation[Any], *answers: Any) -> Any:
    with pytest.raises(StopIteration) as stop:
        operation.send(answers)
    return stop.value.value


def ring(revision: int, *members: Member) -> wire.Table:
    endpoints = [("tcp://127.0.0.1:1",) for _ in members]
    return wire.Table("f", revision, 1, list(members), endpoints, [0], [1])


def refused(fault: Fault) -> Reply:
    return Reply(Kind.ERROR, wire.Error(fault, "no"), ())


@pytest.fixture
def abandoned() -> Abandoned:
    """One write, to A."""
    made = Abandoned(Router())
    made.add(Exchange([write(number=7), write(number=8, kind=Kind.GET), write()], 0), SESSION)
    assert list(made) == [(A, SESSION, 7)], "reads, and what never left, are nobody's concern"
    return made


def test_the_next_write_to_the_node_is_pipelined_behind_a_cancel(abandoned: Abandoned) -> None:
    operation, sent = begun(abandoned, write(B), write(A))
    assert [(r.to, r.kind) for r in sent] == [(A, Kind.CANCEL), (B, Kind.DELETE), (A, Kind.DELETE)]
    assert sent[0].body == wire.Cancel(SESSION, [7])
    assert end(operation, PONG, DONE, DONE) == [DONE, DONE]
    assert not abandoned


def test_reads_and_writes_to_other_nodes_send_no_cancel(abandoned: Abandoned) -> None:
    for request in (write(B), write(kind=Kind.GET)):
        operation, sent = begun(abandoned, request)
        assert sent == [request]
        end(operation, DONE)
    assert list(abandoned) == [(A, SESSION, 7)]


def test_abandoned_writes_to_nodes_that_left_the_ring_are_dropped() -> None:
    """Neither can they run anything, nor will they ever be told."""
    router = Router()
    abandoned = Abandoned(router)
    router.install(ring(1, A, B))
    for node in (A, B):
        abandoned.add(Exchange([write(node, number=7)], 0), SESSION)
    end(begun(abandoned, write(B))[0], LATE, LATE)
    assert list(abandoned) == [(A, SESSION, 7), (B, SESSION, 7)]
    router.install(ring(2, B))
    end(begun(abandoned, write(B))[0], PONG, DONE)
    assert not abandoned


def test_a_timed_out_cancel_leaves_both_the_old_and_the_new_write_abandoned(
    abandoned: Abandoned,
) -> None:
    request = write()
    operation, _ = begun(abandoned, request)
    request.id, request.sent = 9, True
    assert end(operation, LATE, LATE) == [LATE]
    assert list(abandoned) == [(A, SESSION, 7), (A, SESSION, 9)]


def test_a_rejected_cancel_leaves_the_write_abandoned(abandoned: Abandoned) -> None:
    operation, _ = begun(abandoned, write())
    end(operation, refused(Fault.NOT_READY), refused(Fault.NOT_READY))
    assert list(abandoned) == [(A, SESSION, 7)]


def test_above_cancels_max_a_write_waits_until_the_cancels_are_acknowledged() -> None:
    abandoned = Abandoned(Router())
    abandoned.add(Exchange([write(number=n) for n in range(1, CANCELS_MAX + 2)], 0), SESSION)
    operation, sent = begun(abandoned, write(A), write(B))
    assert [r.kind for r in sent] == [Kind.CANCEL, Kind.CANCEL, Kind.DELETE]
    assert end(operation, LATE, LATE, DONE) == [LATE, DONE], "nothing more was sent to A"
    operation, _ = begun(abandoned, write(A), write(B))
    second: Any = operation.send([PONG, PONG, DONE])
    assert [(r.to, r.kind) for r in second.requests] == [(A, Kind.DELETE)]
    assert end(operation, DONE) == [DONE, DONE]
    assert not abandoned


def test_a_write_whose_retry_succeeds_is_not_abandoned() -> None:
    abandoned, request = Abandoned(Router()), write(number=3)

    def twice() -> Operation[None]:
        yield Exchange([request], 5)
        yield Exchange([request], 5)

    for last, left in ((DONE, 0), (refused(Fault.NOT_READY), 1)):
        operation = in_order(twice(), SESSION, abandoned)
        operation.send(None)
        assert operation.send([LATE]) == Exchange([request], 5)
        end(operation, last)
        assert len(abandoned) == left, "what is refused now may still run as it was sent first"


def test_an_interrupted_write_is_abandoned() -> None:
    abandoned, request = Abandoned(Router()), write()
    operation, _ = begun(abandoned, request)
    request.id = 4  # it was being sent
    operation.close()
    assert list(abandoned) == [(A, SESSION, 4)]


def test_errors_of_the_driver_reach_the_operation() -> None:
    operation, _ = begun(Abandoned(Router()), write())
    with pytest.raises(Unreachable, match="gone"):
        operation.throw(Unreachable("gone"))
