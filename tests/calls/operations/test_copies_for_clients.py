"""With copies, a client asks a backup when an owner does not answer; few writes go there again."""

from __future__ import annotations

from typing import Any

import pytest
from clientside import (
    BROKEN,
    BUCKETS,
    LATE,
    A,
    B,
    C,
    Desk,
    Script,
    key_in,
    reply,
    statuses,
    table,
    values,
)
from msgspec.structs import replace

from p2pkv import Indeterminate, ProtocolError, Unreachable
from p2pkv.calls.operations.retries import ROUNDS_WITHOUT
from p2pkv.calls.operations.routing import RoutingTable
from p2pkv.clock import SECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Lost, Pause, Reply
from p2pkv.protocol.tenants import prefix_of
from p2pkv.protocol.wire import Kind, Status

K0, K1 = key_in(0), key_in(1)
NOT_PRIMARY, MISS = Status.NOT_PRIMARY, Status.MISS


def ring(primary: Any = A, backup: Any = B, revision: int = 1, **more: Any) -> wire.Table:
    """Bucket 0 has a copy; bucket 1 is C's alone."""
    owners = [primary, C] + [C] * (BUCKETS - 2)
    backups = [[backup]] + [[]] * (BUCKETS - 1)
    return table(owners, members=[A, B, C], backups=backups, revision=revision, **more)


@pytest.fixture
def desk() -> Desk:
    return Desk(ring())


def asked(script: Script) -> list[tuple[Any, Any]]:
    """Who is asked, and for what."""
    return [(r.to, r.body.keys) for r in script.requests]


# -- reads


@pytest.mark.parametrize("lost", [BROKEN, LATE], ids=["broken", "late"])
def test_a_read_goes_to_the_backup_immediately_after_the_primary_fails(
    desk: Desk, lost: Any
) -> None:
    script = desk.start(desk.ops.batch_get([K0], None))
    assert asked(script) == [(A, [K0])]
    script.answer(lost)
    assert asked(script) == [(B, [K0])], "without a pause, and without a look at the ring"
    assert script.request.body.any_copy
    script.answer(values(b"v"))
    assert script.result == [b"v"]


def test_a_primary_with_backups_has_one_second_to_respond(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_get([K0], None))
    assert isinstance(script.effect, Exchange)
    assert script.given_up_ns - desk.now == SECOND_NS


def test_the_primary_gets_a_third_of_a_short_timeout_before_the_backup_is_tried(
    desk: Desk,
) -> None:
    script = desk.start(desk.ops.batch_get([K0], 0.3))
    assert isinstance(script.effect, Exchange)
    assert script.given_up_ns - desk.now == SECOND_NS // 10
    desk.now = script.given_up_ns
    script.answer(LATE)
    assert asked(script) == [(B, [K0])]
    assert script.given_up_ns > desk.now


@pytest.mark.parametrize("mode", ["any", "primary"])
def test_a_primary_only_read_waits_for_the_whole_timeout(mode: str) -> None:
    desk = Desk(ring(), read=mode)
    read = desk.ops.batch_get([K0], 0.3) if mode == "primary" else desk.ops.batch_exists([K0], 0.3)
    script = desk.start(read)
    assert isinstance(script.effect, Exchange)
    assert script.given_up_ns - desk.now == round(0.3 * SECOND_NS)


def test_only_the_failed_primarys_keys_of_a_batch_go_to_its_backup(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_get([K1, K0], None))
    by_owner = dict(asked(script))
    assert by_owner == {A: [K0], C: [K1]}
    answers = [BROKEN if r.to == A else values(b"1") for r in script.requests]
    script.answer(*answers)
    assert asked(script) == [(B, [K0])]
    script.answer(values(b"0"))
    assert script.result == [b"1", b"0"]


def test_a_read_that_the_backup_cannot_serve_waits_for_the_new_primary(desk: Desk) -> None:
    """A miss is only ever the primary's word."""
    script = desk.start(desk.ops.batch_get([K0], None))
    script.answer(BROKEN).answer(values(NOT_PRIMARY))
    assert isinstance(script.effect, Pause)
    script.pause().routes()
    assert asked(script) == [(B, [K0])]
    script.answer(values(NOT_PRIMARY)).pause()
    script.routes(ring(B, C, revision=2))
    assert asked(script) == [(B, [K0])]
    script.answer(values(MISS))
    assert (script.result, script.error) == ([None], None)


def test_a_disconnected_primary_is_retried_if_the_backup_cannot_serve_the_read(
    desk: Desk,
) -> None:
    """It may live: a connection also breaks when another call that uses it is cancelled."""
    script = desk.start(desk.ops.batch_get([K0], None)).answer(BROKEN)
    for _ in range(2):
        assert asked(script) == [(B, [K0])]
        script.answer(values(NOT_PRIMARY)).pause().routes()
    assert asked(script) == [(A, [K0])]
    script.answer(BROKEN)
    assert asked(script) == [(B, [K0])]


def test_a_timed_out_primary_is_skipped_in_the_next_retries(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_get([K0], None)).answer(LATE)
    for _ in range(5):
        assert asked(script) == [(B, [K0])]
        script.answer(values(NOT_PRIMARY)).pause().routes()


def test_the_primary_is_retried_if_the_backup_fails_too(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_get([K0], None))
    script.answer(BROKEN).answer(BROKEN)
    assert asked(script) == [(A, [K0])], "there is nobody else"
    script.answer(values(b"v"))
    assert script.result == [b"v"]


@pytest.mark.parametrize("second", [b"v", NOT_PRIMARY])
def test_a_key_that_one_backup_lacks_is_requested_from_the_next(second: Any) -> None:
    desk = Desk(table([A] * BUCKETS, members=[A, B, C], backups=[[B, C], [C, B]] * (BUCKETS // 2)))
    script = desk.start(desk.ops.batch_get([K0, K1], None)).answer(LATE)
    assert asked(script) == [(B, [K0]), (C, [K1])]
    script.answer(values(NOT_PRIMARY), values(NOT_PRIMARY)).pause().routes()
    assert asked(script) == [(C, [K0]), (B, [K1])]
    script.answer(values(second), values(b"w"))
    if second == NOT_PRIMARY:
        assert asked(script.pause().routes()) == [(B, [K0])], "the owner is still silent"
    else:
        assert script.result == [b"v", b"w"]


@pytest.mark.parametrize(("newer", "then"), [(ring(A, C, revision=2), C), (None, A)])
def test_no_backup_is_read_with_a_ring_older_than_a_delete(
    desk: Desk, newer: Any, then: Any
) -> None:
    desk.start(desk.ops.delete(K0)).answer(replace(statuses(), revision=2))
    script = desk.start(desk.ops.get(K0)).answer(BROKEN)
    assert script.request.to != A
    assert asked(script.routes(newer)) == [(then, [K0])]


def test_a_ring_that_changes_during_a_read_does_not_hold_it_up(desk: Desk) -> None:
    script = desk.start(desk.ops.get(K0))
    desk.router.hear(2)
    assert asked(script.answer(BROKEN)) == [(B, [K0])]


def test_without_backups_a_failed_read_backs_off_before_retrying() -> None:
    desk = Desk(table([A] * BUCKETS))
    script = desk.start(desk.ops.batch_get([K0], None)).answer(BROKEN)
    assert isinstance(script.effect, Pause)


def test_read_primary_never_queries_a_backup() -> None:
    desk = Desk(ring(), read="primary")
    script = desk.start(desk.ops.batch_get([K0], None))
    assert not script.request.body.any_copy
    script.answer(BROKEN)
    assert isinstance(script.effect, Pause)
    script.pause().routes()
    assert asked(script) == [(A, [K0])]


# -- writes


def written(desk: Desk, sent: bool = True, **options: Any) -> Script:
    """A put whose owner cannot be reached any more, and is no longer in the ring."""
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions(**options)))
    script.answer(BROKEN, sent=sent).pause()
    return script.routes(table([B] + [C] * 7, members=[B, C], revision=2))


def test_a_write_without_a_response_is_resent_to_the_same_member(
    desk: Desk,
) -> None:
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions()))
    first = script.request
    script.answer(BROKEN).pause().routes()
    assert script.request is first
    assert script.request.to == A
    script.answer(reply(wire.Statuses(b"", bytes([2]))))
    assert script.result == 2


def test_a_write_whose_member_left_without_a_response_is_indeterminate(desk: Desk) -> None:
    script = written(desk)
    assert isinstance(script.error, Indeterminate)


def test_a_write_once_put_is_retried_at_the_new_primary(desk: Desk) -> None:
    """Whoever of the two comes second finds the same value there."""
    script = written(desk, write_once=True)
    assert (script.request.to, script.request.body.keys) == (B, [K0])
    script.answer(reply(wire.Statuses(b"", bytes([2]))))
    assert script.result == 2


def test_a_conditional_write_once_put_is_not_retried_at_the_new_primary(desk: Desk) -> None:
    script = written(desk, write_once=True, if_absent=True)
    assert isinstance(script.error, Indeterminate)


def test_an_unsent_write_goes_to_the_new_primary(desk: Desk) -> None:
    script = written(desk, sent=False)
    assert script.request.to == B
    script.answer(statuses())
    assert script.result == 1


@pytest.mark.parametrize("once", [False, True])
def test_a_write_stops_retrying_an_unreachable_former_primary(desk: Desk, once: bool) -> None:
    """It is in the ring still, as a dead node is until its session ends."""
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions(write_once=once)))
    script.answer(BROKEN).pause().routes(ring(B, C, revision=2))
    assert script.request.to == A, "one broken connection proves nothing"
    script.answer(BROKEN).pause().routes()
    if once:
        assert script.request.to == B
    else:
        assert isinstance(script.error, Indeterminate)


def test_a_write_keeps_retrying_a_former_primary_that_is_only_slow(desk: Desk) -> None:
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions(), 600.0))
    script.answer(LATE).pause().routes(ring(B, C, revision=2))
    for _ in range(3):
        assert script.request.to == A
        script.answer(LATE).pause().routes()
    script.answer(statuses())
    assert script.result == 1


def test_a_batch_put_returns_the_copy_count_of_each_key(desk: Desk) -> None:
    script = desk.start(desk.ops.batch_put({K0: b"0", K1: b"1"}, wire.PutOptions()))
    answers = {A: reply(wire.Statuses(b"", bytes([2]))), C: statuses()}
    script.answer(*[answers[r.to] for r in script.requests])
    assert script.result == [2, 1]


def test_a_response_with_too_many_copy_counts_is_indeterminate(desk: Desk) -> None:
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions()))
    script.answer(reply(wire.Statuses(b"", bytes([2, 2]))))
    assert isinstance(script.error, Indeterminate)


# -- what one call leaves to the next

DROPPED = Lost("its host does not answer", unconnected=True)
PONG = Reply(Kind.PONG, wire.Empty(), ())


@pytest.mark.parametrize(("usual_s", "waited_s"), [(0.001, 0.25), (0.1, 0.4), (0.9, 1.0)])
def test_a_backup_is_read_after_an_adaptive_timeout_and_immediately_by_the_next_call(
    desk: Desk, usual_s: float, waited_s: float
) -> None:
    desk.start(desk.ops.get(K0)).pass_time(usual_s).answer(values(b"v"))
    began, script = desk.now, desk.start(desk.ops.get(K0)).answer(LATE)
    assert (asked(script), desk.now - began) == ([(B, [K0])], waited_s * SECOND_NS)
    script.answer(values(b"v"))
    script = desk.start(desk.ops.get(K0))
    assert script.request.to == B, "the ring comes from one that is known to answer"
    assert asked(script.routes()) == [(B, [K0])]
    script.pass_time(waited_s)
    assert asked(desk.start(desk.ops.get(K0))) == [(A, [K0])]


def test_a_slow_primary_is_retried_with_a_longer_timeout(desk: Desk) -> None:
    desk.start(desk.ops.get(K0)).pass_time(0.001).answer(values(b"v"))
    script = desk.start(desk.ops.get(K0)).answer(LATE)
    for _ in range(ROUNDS_WITHOUT):
        script.answer(values(NOT_PRIMARY)).pause().routes()
    assert (script.request.to, script.given_up_ns - desk.now) == (A, SECOND_NS)


def test_the_error_names_the_unresponsive_primary_despite_a_backups_rejection(desk: Desk) -> None:
    script = desk.start(desk.ops.get(K0)).answer(LATE).pass_time(4).answer(values(NOT_PRIMARY))
    assert "its primary a@1: no answer" in str(script.error)


def put_without_a(desk: Desk, timeout: float, over_s: float = 99) -> tuple[Any, float]:
    """Outcome and seconds of a put while A is out of reach; B takes over after ``over_s``."""
    began, script = desk.now, desk.start(desk.ops.put(K0, b"v", wire.PutOptions(), timeout))
    while not script.done:
        if isinstance(script.effect, Pause):
            script.pause()
        elif not script.requests:
            script.answer()
        elif script.request.to == A:
            desk.now = min(desk.now + SECOND_NS, script.given_up_ns)
            script.answer(DROPPED, sent=False)
        elif script.request.kind == Kind.ROUTES:
            script.routes(ring(B, C, 2) if desk.now - began >= over_s * SECOND_NS else None)
        else:
            script.answer(statuses())
    return script.error or script.result, (desk.now - began) / SECOND_NS


def test_an_unreachable_primary_costs_one_timeout_and_is_retried_later(desk: Desk) -> None:
    for seconds in (5, 0, 0):
        error, took = put_without_a(desk, 5)
        assert isinstance(error, Unreachable)
        assert DROPPED.reason in str(error)
        assert round(took, 1) == seconds
    desk.now += 3 * SECOND_NS
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions()))
    assert script.request.to == A
    assert script.answer(statuses()).result == 1
    assert put_without_a(desk, 5)[1] == 5, "an answer makes all that forgotten"


@pytest.mark.parametrize(("first", "timeout", "over_s"), [(1, 5, 2), (5, 30, 20), (5, 5, 0)])
def test_a_failover_within_the_timeout_is_waited_for(
    desk: Desk, first: float, timeout: float, over_s: float
) -> None:
    put_without_a(desk, first)
    assert put_without_a(desk, timeout, over_s)[0] == 1


def test_a_write_sees_a_failover_within_a_quarter_of_a_second(desk: Desk) -> None:
    put_without_a(desk, 1)
    result, took = put_without_a(desk, 1, over_s=0.02)
    assert (result, round(took, 2)) == (1, 0.25)


def test_healthy_primaries_get_the_whole_timeout_while_another_fails_over(desk: Desk) -> None:
    put_without_a(desk, 1)
    script = desk.start(desk.ops.batch_put({K0: b"0", K1: b"1"}, wire.PutOptions(), 5)).routes()
    assert script.given_up_ns - desk.now == 5 * SECOND_NS


def test_an_unreachable_primary_serves_the_first_call_after_it_recovers(desk: Desk) -> None:
    for _ in range(2):
        put_without_a(desk, 5)
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions(), 5)).answer().pause().routes()
    assert (script.request.to, script.request.kind) == (A, Kind.PING)
    assert script.answer(PONG).answer(statuses()).result == 1


def test_a_read_keeps_retrying_if_the_backup_of_an_unreachable_primary_fails(
    desk: Desk,
) -> None:
    for _ in range(2):
        put_without_a(desk, 5)
    script = desk.start(desk.ops.get(K0, 3)).answer(BROKEN).answer().answer().pause().routes()
    assert script.request.kind == Kind.PING
    assert not script.answer(DROPPED).done


@pytest.mark.parametrize("backup", [B, C], ids=["same backup", "other backup"])
def test_a_read_succeeds_while_an_unreachable_primarys_bucket_is_reassigned(
    desk: Desk, backup: Any
) -> None:
    for _ in range(2):
        put_without_a(desk, 5)
    script = desk.start(desk.ops.get(K0, 3)).answer(values(NOT_PRIMARY)).pause()
    script.routes(ring(A, backup, revision=2))
    assert script.request.kind == Kind.PING
    script.answer(DROPPED)
    if not script.requests:  # it was the turn of the owner, which is not asked
        script.answer()
    assert asked(script) == [(backup, [K0])]
    assert script.answer(values(b"v")).result == b"v"


def test_a_read_waits_for_a_current_ring_to_use_an_unreachable_primarys_backup(
    desk: Desk,
) -> None:
    for _ in range(2):
        put_without_a(desk, 5)
    desk.ops.router.hear(2)
    script, looks = desk.start(desk.ops.get(K0, 3)), 0
    while not script.done:
        if isinstance(script.effect, Pause):
            script.pause()
        elif not script.requests:
            script.answer()
        elif script.request.to == A:
            script.answer(DROPPED, sent=False)
        elif script.request.kind == Kind.ROUTES:
            looks += 1  # the nodes that are asked first have not seen the new ring yet
            script.routes(ring(revision=2) if looks > 3 else None)
        else:
            script.answer(values(b"v"))
    assert (script.result, script.error) == (b"v", None)


@pytest.mark.parametrize("tenant", [b"", prefix_of(1, b"serie")])
def test_reports_of_an_unreachable_node_are_delayed_and_rate_limited(
    desk: Desk, tenant: bytes
) -> None:
    desk.ops.router.tenant = tenant
    began, reports = desk.now, []
    script = desk.start(desk.ops.put(K0, b"v", wire.PutOptions(), 30))
    for _ in range(12):
        script.pass_time(1).answer(DROPPED, sent=False).pause().routes()
        if script.request.kind == Kind.UNREACHED:
            reports.append((script.request.body.member, (desk.now - began) // SECOND_NS))
            script.answer(reply(wire.Error(wire.Fault.BAD_REQUEST, "unknown message kind")))
    assert reports == ([] if tenant else [(A, 4), (A, 9)])
    assert script.answer(statuses()).result == 1


# -- the ring


@pytest.mark.parametrize("backups", [[[1]], [[3]] * BUCKETS, [[-1]] * BUCKETS])
def test_a_ring_with_invalid_backups_is_rejected(backups: list[list[int]]) -> None:
    body = wire.Table("f", 1, BUCKETS, [A, B, C], [()] * 3, [0] * BUCKETS, [1] * BUCKETS, backups)
    with pytest.raises(ProtocolError, match="backup"):
        RoutingTable(body)
