"""How a call waits for, or works around, the limits of its session."""

from __future__ import annotations

from clientside import BUCKETS, SMALL, A, B, Desk, Script, key_in, refused, reply, statuses, table

from p2pkv.calls.operations.transfer_queues import TRANSFERS_MAX
from p2pkv.errors import DeadlineExceeded, ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import AwaitSignal, Signal
from p2pkv.protocol.wire import Fault, Kind, PutOptions, Status

ON_A, ON_B = key_in(0), key_in(1)
LARGE = reply(wire.Values(bytes([Status.LARGE]), [0], []))
EXISTS = reply(wire.Allocated(bytes([Status.EXISTS]), [0], [0]))
MISS = reply(wire.Opened(bytes([Status.MISS]), [0], [0]))


def desk_with(memory: int | None) -> Desk:
    desk = Desk(table([A, B] * (BUCKETS // 2)), SMALL)
    arena = None if memory is None else ("path", memory, b"")
    for member in A, B:
        desk.router.welcomed(wire.Welcome(member, 1000, wire.Abilities(), arena=arena))
    return desk


def put(desk: Desk, size: int, key: bytes = ON_A, timeout: float = 60) -> Script:
    return desk.start(desk.ops.put(key, bytes(size), PutOptions(), timeout))


def started(*scripts: Script) -> list[bool]:
    """Resumes those whose signal is set, as a driver would."""
    for script in scripts:
        if isinstance(script.effect, AwaitSignal) and script.effect.signal.is_set:
            script.send(None)
    return [not isinstance(script.effect, AwaitSignal) for script in scripts]


def test_large_puts_allocate_half_of_a_node_at_most_and_start_in_order() -> None:
    desk = desk_with(300)
    first, second, larger, last = (put(desk, size) for size in (70, 80, 200, 50))
    assert started(first, second, larger, last) == [True, True, False, False]
    assert put(desk, 200, ON_B).request.kind == Kind.ALLOC, "another node has its own queue"
    assert put(desk, SMALL.message_bytes_max).request.kind == Kind.PUT
    assert second.answer(EXISTS).result == 0
    assert started(larger, last) == [False, False]
    first.operation.close()  # Its task is cancelled.
    assert started(larger, last) == [True, False]
    assert larger.answer(refused(Fault.DENIED)).error
    assert started(last) == [True]


def test_large_puts_go_one_at_a_time_until_the_node_has_reported_its_size() -> None:
    desk = Desk(table(), SMALL)
    assert started(put(desk, 50), put(desk, 50)) == [True, False]


def test_only_the_number_of_puts_is_limited_if_the_node_hides_its_size() -> None:
    desk = desk_with(None)
    puts = [put(desk, 200) for _ in range(TRANSFERS_MAX + 1)]
    assert started(*puts) == [True] * TRANSFERS_MAX + [False]


def test_a_put_that_waits_until_its_deadline_fails_without_a_request() -> None:
    desk = desk_with(100)
    first, second, third = put(desk, 50), put(desk, 50, timeout=1), put(desk, 50)
    desk.now = second.effect.deadline_ns
    second.send(None)
    assert type(second.error) is DeadlineExceeded
    assert started(first, third) == [True, False]


def test_a_transfer_that_never_leaves_the_queue_blocks_it_only_until_its_deadline() -> None:
    desk = desk_with(100)
    stuck = put(desk, 50, timeout=1).pass_time(2)
    assert started(stuck, put(desk, 50)) == [True, True]


def test_a_client_opens_a_limited_number_of_large_values() -> None:
    desk = desk_with(100)
    writing = put(desk, 200)
    gets = [desk.start(desk.ops.get(ON_A)).answer(LARGE) for _ in range(TRANSFERS_MAX + 2)]
    assert started(writing, *gets) == [True] * (1 + TRANSFERS_MAX) + [False, False]
    assert gets[3].answer(MISS).done
    assert started(*gets[-2:]) == [True, False]


def test_a_signal_that_is_set_before_the_driver_waits_is_not_missed() -> None:
    signal, woken = Signal(), []
    signal.set()
    signal.on_set(lambda: woken.append(True))
    assert woken


def test_a_call_waits_for_a_read_token_or_an_allocation() -> None:
    fault, desk = Fault.NOT_READY, desk_with(1000)
    get = desk.start(desk.ops.get(ON_A)).answer(LARGE)
    get.answer(refused(fault, "more than 4096 open objects in one session"))
    assert get.pause().routes().request.kind == Kind.OPEN
    write = put(desk, 50).answer(refused(fault, "more than 65536 allocations in one session"))
    assert write.pause().routes().request.kind == Kind.ALLOC


def test_any_other_bad_request_is_final() -> None:
    write = put(desk_with(1000), 50).answer(refused(Fault.BAD_REQUEST, "2 sizes for 1 keys"))
    assert type(write.error) is ProtocolError


def test_a_write_that_later_ones_have_overtaken_is_sent_as_a_new_request() -> None:
    first = (write := put(desk_with(1000), 1)).request
    assert write.answer(refused(Fault.FORGOTTEN)).request is not first
    assert write.answer(statuses()).result == 1


def test_a_delete_range_that_later_writes_have_overtaken_is_sent_as_a_new_request() -> None:
    desk = Desk(table())
    first = (delete := desk.start(desk.ops.delete_range(b"pre"))).request
    assert delete.answer(refused(Fault.FORGOTTEN)).request is not first
    assert delete.answer(reply(wire.Deleted(3, BUCKETS, Status.OK))).result == 3
