"""The drivers of both clients, against peers that do what the test says, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest
from nodeside import MIB
from rawpeer import Answer, RawPeer, echo, error, silent, table_of
from untimed import FOREVER_S

from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.clock import monotonic
from p2pkv.config import ClientConfig, Limits
from p2pkv.errors import ClosedClient, DeadlineExceeded, ForkedClient, Miss, TooManyOpenFiles
from p2pkv.host import descriptors
from p2pkv.host.finalizers import _Socket as Socket
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Exchange, Lost, Operation, Pause, Reply, Request
from p2pkv.protocol.wire import Fault, Kind, PutOptions
from p2pkv.testing.waiting import until
from p2pkv.transport import zeromq
from p2pkv.types import BootId, Member, NodeId

LIMITS = Limits(
    key_bytes_max=64,
    batch_keys_max=256,
    scan_keys_max=256,
    head_bytes_max=64 << 10,
    message_bytes_max=1 * MIB,
    inflight_max=4,
)
PEER = Member(NodeId("n0"), BootId(1))
STRANGER = Member(NodeId("x"), BootId(1))


def exchanges(*waves: Sequence[Request], timeout_s: float = 20.0) -> Operation[list[Any]]:
    """An operation that sends waves of requests and returns the last one's answers."""
    answers: list[Any] = []
    for wave in waves:
        deadline = monotonic() + round(timeout_s * 1e9)
        answers = yield Exchange(list(wave), deadline)
    return answers


def ping(to: Any = PEER) -> Request:
    return Request(to, Kind.PING, wire.Empty())


def put(payload: bytes = b"v", to: Any = PEER) -> Request:
    body = wire.Put([b"k"], [len(payload)], PutOptions())
    return Request(to, Kind.PUT, body, [payload])


class Driver:
    """Either driver, its calls awaited."""

    def __init__(self, kind: str, **config: Any) -> None:
        self.router = Router()
        self.config = ClientConfig(seeds=("tcp://127.0.0.1:1",), limits=LIMITS, **config)
        self.blocking = kind == "blocking"
        made: Any = SocketDriver if self.blocking else AsyncDriver
        self.driver = made(self.config, self.router)

    def ring(self, *endpoints: str, revision: int = 1) -> None:
        self.router.install(table_of(*endpoints, revision=revision))

    async def run(self, operation: Operation[Any]) -> Any:
        if self.blocking:
            return await asyncio.to_thread(self.driver.run, operation)
        return await self.driver.run(operation)

    async def ask(self, *requests: Request, timeout_s: float = 20.0) -> list[Any]:
        result: list[Any] = await self.run(exchanges(requests, timeout_s=timeout_s))
        return result


@pytest.fixture(params=["blocking", "asyncio"])
async def driver(request: pytest.FixtureRequest) -> AsyncIterator[Driver]:
    driver = Driver(request.param)
    yield driver
    driver.driver.close()


@pytest.fixture
async def async_driver() -> AsyncIterator[Driver]:
    driver = Driver("asyncio")
    yield driver
    driver.driver.close()


def kinds(answers: Sequence[Any]) -> list[Any]:
    return [a.kind if isinstance(a, Reply) else a for a in answers]


def all_lost(answers: Sequence[Any], reason: str) -> bool:
    return all(isinstance(a, Lost) and reason in a.reason and not a.deadline for a in answers)


# -- the usual way


async def test_responses_are_returned_in_request_order(driver: Driver) -> None:
    with RawPeer() as one, RawPeer() as two:
        driver.ring(one.endpoint, two.endpoint)
        other = Member(NodeId("n1"), BootId(1))
        requests = [put(b"%d" % i, PEER if i % 3 else other) for i in range(12)]
        answers = await driver.ask(*requests)
        assert [bytes(a.frames[0]) for a in answers] == [b"%d" % i for i in range(12)]
        assert len(one.hellos) == len(two.hellos) == 1


async def test_requests_beyond_inflight_max_are_queued(driver: Driver) -> None:
    most = 0
    held: list[wire.Head] = []

    def counts(head: wire.Head, frames: list[bytes]) -> Answer:
        nonlocal most
        held.append(head)
        most = max(most, len(held))
        if len(held) == LIMITS.inflight_max or len(peer.heads) > 36:
            first = held.pop(0)
            peer._answer(peer.from_[-1], first.request, echo(first, frames))
            while held and len(peer.heads) == 40:
                rest = held.pop(0)
                peer._answer(peer.from_[-1], rest.request, echo(rest, frames))
        return None

    with RawPeer(counts) as peer:
        driver.ring(peer.endpoint)
        answers = await driver.ask(*[ping() for _ in range(40)])
        assert kinds(answers) == [Kind.PONG] * 40
        assert most == LIMITS.inflight_max
        assert [h.request for h in peer.heads] == list(range(1, 41))


async def test_large_payloads_arrive_intact_in_both_directions(driver: Driver) -> None:
    data = os.urandom(MIB)
    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        answers = await driver.ask(*[put(data) for _ in range(8)])
        assert all(bytes(a.frames[0]) == data for a in answers)


async def test_one_connection_and_session_serve_many_operations(driver: Driver) -> None:
    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        for _ in range(30):
            assert kinds(await driver.ask(ping())) == [Kind.PONG]
        assert len(peer.hellos) == len(set(peer.from_)) == 1
        assert [h.request for h in peer.heads] == list(range(1, 31))


async def test_a_pause_lasts_at_least_its_duration(driver: Driver) -> None:
    def pauses() -> Operation[str]:
        yield Pause(30_000_000)
        return "done"

    began = time.monotonic()
    assert await driver.run(pauses()) == "done"
    assert time.monotonic() - began >= 0.03


async def test_an_operations_exception_propagates_and_the_driver_stays_usable(
    driver: Driver,
) -> None:
    def fails(error: Exception) -> Operation[None]:
        yield Pause(0)
        raise error

    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        for failure in (Miss("k"), ZeroDivisionError()):
            with pytest.raises(type(failure)):
                await driver.run(fails(failure))
            assert kinds(await driver.ask(ping())) == [Kind.PONG]


# -- peers that are not there, or go


async def test_requests_to_an_unknown_member_or_invalid_endpoint_fail_immediately(
    driver: Driver,
) -> None:
    driver.ring("tcp://127.0.0.1:1")
    (answer,) = await driver.ask(ping(STRANGER))
    assert answer == Lost("no address of x@1 is known")
    (answer,) = await driver.ask(ping("nonsense"))
    assert "endpoint 'nonsense'" in answer.reason


async def test_a_refused_connection_fails_requests_immediately_as_unsent(
    driver: Driver,
) -> None:
    with RawPeer() as peer:
        endpoint = peer.endpoint
    driver.ring(endpoint)
    requests = [put() for _ in range(10)]
    answers = await driver.ask(*requests, timeout_s=FOREVER_S)
    assert all_lost(answers, f"no connection to {endpoint}")
    assert [r.sent for r in requests] == [False] * 10


async def test_a_closing_peer_fails_requests_immediately_and_delivered_ones_count_as_sent(
    driver: Driver,
) -> None:
    with RawPeer(silent) as peer:
        driver.ring(peer.endpoint)
        requests = [put() for _ in range(6)]
        asking = asyncio.create_task(driver.ask(*requests, timeout_s=FOREVER_S))
        await until(lambda: len(peer.heads) == 4, "the requests")
        await asyncio.to_thread(peer.stop)
        assert all_lost(await asking, "connection lost")
        assert [r.sent for r in requests] == [True] * 4 + [False] * 2


KILLED = """
import sys, zmq
socket = zmq.Context().socket(zmq.ROUTER)
print(socket.bind_to_random_port("tcp://127.0.0.1"), flush=True)
while True:
    socket.recv_multipart()
    print("got", flush=True)
"""


@pytest.mark.processes
async def test_a_killed_peer_fails_requests_immediately(driver: Driver) -> None:
    process = await asyncio.to_thread(
        subprocess.Popen, [sys.executable, "-c", KILLED], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    try:
        port = await asyncio.to_thread(process.stdout.readline)
        driver.ring(f"tcp://127.0.0.1:{int(port)}")
        asking = asyncio.create_task(driver.ask(put(), timeout_s=FOREVER_S))
        for _ in range(2):  # HELLO and the request
            assert await asyncio.to_thread(process.stdout.readline) == "got\n"
        process.send_signal(signal.SIGKILL)
        assert all_lost(await asking, "connection lost")
    finally:
        process.kill()
        process.wait(10)
        process.stdout.close()


async def test_a_retry_to_a_dead_peer_keeps_its_id_and_sent_flag(driver: Driver) -> None:
    with RawPeer(silent) as peer:
        driver.ring(peer.endpoint)
        request = put()
        asking = asyncio.create_task(driver.ask(request))
        await until(lambda: peer.heads, "the request")
        await asyncio.to_thread(peer.stop)
        assert all_lost(await asking, "connection lost")
    number = request.id
    assert all_lost(await driver.ask(request), "no connection")
    assert (request.sent, request.id) == (True, number)


async def test_a_peer_that_comes_back_is_used_again_with_the_same_session(
    driver: Driver,
) -> None:
    with RawPeer() as first:
        driver.ring(first.endpoint)
        await driver.ask(ping())
        session, port = first.from_[0], int(first.endpoint.rpartition(":")[2])
    request = ping()
    with RawPeer(port=port) as second:
        answers = await driver.ask(request)
        if isinstance(answers[0], Lost):  # the end of the old connection came to light just now
            answers = await driver.ask(request)
        assert kinds(answers) == [Kind.PONG]
        assert (second.hellos, second.from_) == ([session], [session])
        assert request.id == 2


async def test_an_unreachable_peer_does_not_affect_the_responses_of_another(driver: Driver) -> None:
    with RawPeer() as good, RawPeer() as gone:
        gone.stop()
        driver.ring(good.endpoint, gone.endpoint)
        other = Member(NodeId("n1"), BootId(1))
        answers = await driver.ask(ping(), ping(other), ping())
        assert kinds([answers[0], answers[2]]) == [Kind.PONG] * 2
        assert all_lost(answers[1:2], "no connection")


@pytest.mark.timed
async def test_the_deadline_fails_only_the_requests_without_a_response(
    driver: Driver, hold_deadlines: Any
) -> None:
    def first_only(head: wire.Head, frames: list[bytes]) -> Answer:
        return echo(head, frames) if head.request == 1 else None

    hold_deadlines(until=lambda calls: calls[0].ended)
    with RawPeer(first_only) as peer:
        driver.ring(peer.endpoint)
        began = time.monotonic()
        answers = await driver.ask(ping(), ping(), timeout_s=0.2)
        assert time.monotonic() - began >= 0.2
        assert kinds(answers[:1]) == [Kind.PONG]
        assert (answers[1].deadline, isinstance(answers[1], Lost)) == (True, True)
        peer.script = echo
        assert kinds(await driver.ask(ping(), ping())) == [Kind.PONG] * 2


async def test_too_many_open_files_is_raised_only_if_nothing_was_sent(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error says that nothing was done."""

    def none_left(*_: object) -> None:
        raise TooManyOpenFiles("none")

    with RawPeer() as known, RawPeer() as new:
        driver.ring(new.endpoint, known.endpoint)
        there = Member(NodeId("n1"), BootId(1))
        await driver.ask(ping(there))
        with monkeypatch.context() as patch:
            patch.setattr(descriptors, "require", none_left)
            for requests in ((put(), put(to=there)), (put(to=there), put())):
                with contextlib.suppress(TooManyOpenFiles):
                    answers = await driver.ask(*requests)
                    assert sorted(kinds(answers), key=str) == [Kind.STATUSES, Lost("none")]
                    known.heads.pop()
        await driver.ask(ping(there))
        assert [h.kind for h in known.heads] == [Kind.PING, Kind.PING]


@pytest.mark.timed
async def test_a_response_after_the_deadline_is_discarded(
    driver: Driver, hold_deadlines: Any
) -> None:
    late: list[tuple[bytes, int]] = []

    def holds(head: wire.Head, frames: list[bytes]) -> Answer:
        while late:
            session, number = late.pop()
            peer._answer(session, number, (Kind.STATUSES, wire.Statuses(b"\x01"), ()))
        if head.kind == Kind.PUT:
            late.append((peer.from_[-1], head.request))
            return None
        return echo(head, frames)

    with RawPeer(holds) as peer:
        driver.ring(peer.endpoint)
        hold_deadlines(until=lambda _: peer.heads)
        (answer,) = await driver.ask(put(b""), timeout_s=0.1)
        assert answer.deadline
        assert kinds(await driver.ask(ping(), ping())) == [Kind.PONG] * 2


async def test_a_malformed_response_fails_in_flight_calls_and_the_driver_reconnects(
    driver: Driver,
) -> None:
    def nonsense(head: wire.Head, frames: list[bytes]) -> Answer:
        if head.request == requests[-1].id:  # A second answer might reach the next connection.
            peer.send_raw(peer.from_[-1], b"nonsense")
        return None

    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        for requests in ([ping()], [ping(), ping()]):
            peer.script = echo
            assert kinds(await driver.ask(ping())) == [Kind.PONG]
            peer.script = nonsense
            answers = await driver.ask(*requests)
            assert all_lost(answers, "shorter than")
        peer.script = echo
        assert kinds(await driver.ask(ping())) == [Kind.PONG]


# -- sessions


async def test_an_expired_session_is_reopened_and_each_write_runs_once(
    driver: Driver,
) -> None:
    with RawPeer(sessions=True) as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())
        peer.known.clear()
        requests = [put(b"%d" % i) for i in range(3)]
        answers = await driver.ask(*requests)
        assert kinds(answers) == [Kind.STATUSES] * 3
        written = [h.request for h in peer.heads if h.kind == Kind.PUT]
        assert sorted(written) == [r.id for r in requests]
        assert len(peer.hellos) == 2
        assert len(set(peer.hellos)) == 1


async def test_a_write_that_meets_a_full_queue_as_its_session_is_renewed_is_sent_later(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    with RawPeer(sessions=True) as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())
        peer.known.clear()
        send, room = zeromq.send_frames, iter([True, True, False])  # the put, HELLO, the put
        monkeypatch.setattr(zeromq, "send_frames", lambda *a: next(room, True) and send(*a))
        assert kinds(await driver.ask(put(b"k"))) == [Kind.STATUSES]


async def test_an_expired_session_is_reopened_for_a_single_request(driver: Driver) -> None:
    with RawPeer(sessions=True) as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())
        peer.known.clear()
        assert kinds(await driver.ask(put(), timeout_s=FOREVER_S)) == [Kind.STATUSES]
        assert [h.kind for h in peer.heads] == [Kind.PING, Kind.PUT]


async def test_retries_stop_if_a_peer_keeps_rejecting_the_session(
    driver: Driver,
) -> None:
    with RawPeer(lambda *_: error(Fault.NO_SESSION, "never")) as peer:
        driver.ring(peer.endpoint)
        (answer,) = await driver.ask(ping())
        assert answer.body.fault == Fault.NO_SESSION
        assert len(peer.heads) <= 3


async def test_a_rejected_hello_fails_all_requests_with_its_error(driver: Driver) -> None:
    def refuses(head: wire.Head, frames: list[bytes]) -> Answer:
        peer._answer(peer.from_[-1], 0, error(Fault.SESSIONS_MAX, "too many"))
        return None

    with RawPeer(refuses) as peer:
        driver.ring(peer.endpoint)
        answers = await driver.ask(*[ping() for _ in range(10)])
        assert [a.body.fault for a in answers] == [Fault.SESSIONS_MAX] * 10


async def test_an_error_response_affects_only_its_own_request(driver: Driver) -> None:
    def second(head: wire.Head, frames: list[bytes]) -> Answer:
        return error(Fault.BAD_REQUEST, "no") if head.request == 2 else echo(head, frames)

    with RawPeer(second) as peer:
        driver.ring(peer.endpoint)
        answers = await driver.ask(*[ping() for _ in range(3)])
        assert kinds(answers) == [Kind.PONG, Kind.ERROR, Kind.PONG]


async def test_a_node_gets_separate_sessions_as_a_seed_and_as_a_member(driver: Driver) -> None:
    """The same node as seed and as member: one connection must not take over the other."""
    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())
        await driver.ask(ping(peer.endpoint))
        await driver.ask(ping())
        member, seed, again = peer.from_
        assert member == again != seed
        assert member[:9] == seed[:9]


async def test_request_ids_stay_unique_when_a_member_leaves_and_rejoins_the_ring(
    driver: Driver,
) -> None:
    with RawPeer() as peer, RawPeer() as other:
        second = Member(NodeId("n1"), BootId(1))
        driver.ring(peer.endpoint, other.endpoint, revision=1)
        await driver.ask(put())
        without = wire.Table("f", 2, 2, [second], [(other.endpoint,)], [-1, 0], [0, 0])
        driver.router.install(without)
        await driver.ask(ping(second))
        driver.ring(peer.endpoint, other.endpoint, revision=3)
        await driver.ask(put(), ping(second))
        await driver.ask(put())
        # ZeroMQ renames the old connection once the new one is there, and with it a late good-bye.
        rows = zip(peer.heads, peer.from_, strict=False)
        asked = [(head.request, session) for head, session in rows if head.kind != Kind.BYE]
        assert len(asked) == len({number for number, _ in asked}) == 3
        assert len({session for _, session in asked}) == 1


def test_request_ids_stay_unique_across_event_loops() -> None:
    """A write that waits on the first loop goes on there, as it was."""
    first, second = asyncio.new_event_loop(), asyncio.new_event_loop()
    driver, write = Driver("asyncio"), put()

    async def begin() -> asyncio.Task[Any]:
        operation = exchanges([write], [write], [ping()])
        task = asyncio.create_task(driver.run(operation))
        await until(lambda: peer.heads, "the write")
        return task

    with RawPeer(silent) as peer:
        driver.ring(peer.endpoint)
        waiting = first.run_until_complete(begin())
        peer.script = echo
        others = [put(b"%d" % i) for i in range(3)]
        second.run_until_complete(driver.ask(*others))
        first.run_until_complete(waiting)
        numbers = [h.request for h in peer.heads if h.kind != Kind.BYE]
        assert numbers[0] == write.id
        assert numbers.count(write.id) == 2, "it was repeated, and nothing else has its number"
        assert len(set(numbers)) == len(numbers) - 1
        first.run_until_complete(driver.ask())
        driver.driver.close()
    first.close()
    second.close()


def test_a_write_abandoned_on_another_event_loop_is_cancelled_before_the_next_write() -> None:
    driver = Driver("asyncio")

    async def give_up() -> None:
        asking = asyncio.create_task(driver.ask(put()))
        await until(lambda: peer.heads, "the write")
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking

    with RawPeer(silent) as peer:
        driver.ring(peer.endpoint)
        asyncio.run(give_up())
        peer.script = echo
        assert kinds(asyncio.run(driver.ask(put()))) == [Kind.STATUSES]
        assert kinds(asyncio.run(driver.ask(put()))) == [Kind.STATUSES]
        driver.driver.close()
        heads = [h for h in peer.heads if h.kind != Kind.BYE]
        assert [h.kind for h in heads] == [Kind.PUT, Kind.CANCEL, Kind.PUT, Kind.PUT]
        assert heads[1].body == wire.Cancel(peer.from_[0], [heads[0].request])


# -- closing


async def test_a_client_that_closes_ends_its_session(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zeromq, "LEAVE_MS", 60_000)
    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())
        driver.driver.close()
        await until(lambda: peer.heads[-1].kind == Kind.BYE, "its good-bye")


async def test_a_closed_driver_raises_closed_client(driver: Driver) -> None:
    driver.driver.close()
    driver.driver.close()
    with pytest.raises(ClosedClient):
        await driver.ask(ping())


async def test_closing_fails_in_flight_calls(async_driver: Driver) -> None:
    def persists() -> Operation[None]:
        while True:
            yield Exchange([ping()], monotonic() + 10**10)

    with RawPeer(silent) as peer:
        async_driver.ring(peer.endpoint)
        once = asyncio.create_task(async_driver.ask(ping()))
        ever = asyncio.create_task(async_driver.run(persists()))
        await until(lambda: len(peer.heads) == 2, "both requests")
        async_driver.driver.close()
        assert all_lost(await asyncio.wait_for(once, 5), "closed")
        with pytest.raises(ClosedClient):
            await asyncio.wait_for(ever, 5)


# -- the blocking driver


async def test_an_interrupted_call_leaves_no_half_message() -> None:
    driver = Driver("blocking")
    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())

        def interrupted() -> Operation[None]:
            yield Exchange([ping()], monotonic() + 10**9)
            raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            driver.driver.run(interrupted())
        assert kinds(await driver.ask(put(b"x" * MIB))) == [Kind.STATUSES]
        assert len(peer.hellos) == 2
    driver.driver.close()


async def test_a_partly_sent_put_is_never_completed_by_a_later_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An interrupt between the frames of a message, and a good-bye as long as the value."""
    driver = Driver("blocking", path="zmq")
    value = bytes(len(wire.encode(Kind.BYE, 0, 0, wire.Empty())))
    send = Socket.send

    def interrupted(self: Any, data: Any, *args: Any, **options: Any) -> Any:
        if data is value:
            raise KeyboardInterrupt
        return send(self, data, *args, **options)

    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        await driver.ask(ping())
        monkeypatch.setattr(Socket, "send", interrupted)
        with pytest.raises(KeyboardInterrupt):
            driver.driver.run(exchanges([put(value)]))
        assert kinds(await driver.ask(ping())) == [Kind.PONG]
        assert Kind.PUT not in [h.kind for h in peer.heads]
    driver.driver.close()


@pytest.mark.timed
async def test_threads_share_connections_up_to_the_limit_and_others_wait(
    hold_deadlines: Any,
) -> None:
    driver = Driver("blocking", connections_max=2, timeout_s=0.3)
    with RawPeer(silent) as peer:
        driver.ring(peer.endpoint)
        hold_deadlines()
        running = [asyncio.create_task(driver.ask(ping(), timeout_s=0.4)) for _ in range(2)]
        await until(lambda: len(peer.heads) == 2, "two calls")
        with pytest.raises(DeadlineExceeded, match="connections_max = 2"):
            await driver.ask(ping())
        hold_deadlines(until=lambda _: True)
        await asyncio.gather(*running)
        peer.script = echo
        assert kinds(await driver.ask(ping())) == [Kind.PONG]
        assert len(set(peer.from_)) == 2
    driver.driver.close()


@pytest.mark.timed
async def test_closing_waits_for_no_call_and_the_last_one_closes_the_sockets(
    hold_deadlines: Any,
) -> None:
    driver = Driver("blocking")
    with RawPeer(silent) as peer:
        driver.ring(peer.endpoint)
        hold_deadlines()
        running = asyncio.create_task(driver.ask(ping(), timeout_s=0.1))
        await until(lambda: peer.heads, "the call")
        driver.driver.close()
        assert not driver.driver._shared.context.closed
        hold_deadlines(until=lambda _: True)
        assert (await running)[0].deadline
        assert driver.driver._shared.context.closed


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
async def test_a_fork_cannot_use_the_parents_driver(kind: str) -> None:
    driver = Driver(kind)
    driver.driver._shared.pid += 1  # what a forked process sees
    with pytest.raises(ForkedClient, match="after the fork"):
        await driver.ask(ping())
    driver.driver.close()
    driver.driver._shared.pid -= 1
    driver.driver.close()


# -- the asyncio driver


async def test_concurrent_calls_each_get_their_own_response(async_driver: Driver) -> None:
    with RawPeer() as peer:
        async_driver.ring(peer.endpoint)
        calls = [async_driver.ask(put(b"%d" % i)) for i in range(300)]
        answers = await asyncio.gather(*calls)
        assert [bytes(a[0].frames[0]) for a in answers] == [b"%d" % i for i in range(300)]
        assert len(peer.hellos) == 1


async def test_a_cancelled_call_leaves_nothing_behind(async_driver: Driver) -> None:
    with RawPeer(silent) as peer:
        async_driver.ring(peer.endpoint)
        calls = [asyncio.create_task(async_driver.ask(*[ping() for _ in range(6)]))]
        await until(lambda: len(peer.heads) == 4, "the requests")
        calls[0].cancel()
        with pytest.raises(asyncio.CancelledError):
            await calls[0]
        (link,) = async_driver.driver._channel.peers.values()
        assert (len(link.waiting), len(link.backlog), link.link.closed) == (0, 0, False)
        peer.script = echo
        assert kinds(await async_driver.ask(ping())) == [Kind.PONG]
        assert len(peer.hellos) == 1


@pytest.mark.timed
async def test_a_timed_out_request_with_a_payload_closes_its_connection(
    async_driver: Driver,
) -> None:
    """Its buffer belongs to the caller again, so it must not stand in a queue any more."""
    with RawPeer(silent) as peer:
        async_driver.ring(peer.endpoint)
        other = asyncio.create_task(async_driver.ask(ping()))
        await until(lambda: len(peer.heads) == 1, "the other call")
        (answer,) = await async_driver.ask(put(), timeout_s=0.1)
        assert answer.deadline
        assert all_lost(await other, "ended early")
        (link,) = async_driver.driver._channel.peers.values()
        assert link.link.closed
        peer.script = echo
        assert kinds(await async_driver.ask(ping())) == [Kind.PONG]


async def test_a_peer_with_a_full_queue_does_not_block_the_event_loop(
    async_driver: Driver,
) -> None:
    """Its queue is full of requests that were given up; later ones wait, and are lost in time."""
    with RawPeer() as peer:
        async_driver.ring(peer.endpoint)
        await async_driver.ask(ping())
        (link,) = async_driver.driver._channel.peers.values()
        peer.paused.set()
        while link.link.send(Request(PEER, Kind.PING, wire.Empty(), [bytes(MIB)])):
            pass
        patient = asyncio.create_task(async_driver.ask(ping(), timeout_s=FOREVER_S))
        await until(lambda: link.waiting or link.backlog, "the loop runs while a request waits")
        answers = await async_driver.ask(*[ping() for _ in range(8)], timeout_s=0.3)
        assert all(a.deadline for a in answers)
        assert patient.cancel()
        await asyncio.wait([patient])
        assert (len(link.waiting), len(link.backlog)) == (0, 0)
        peer.paused.clear()
        await async_driver.ask(ping())


async def test_a_dead_peer_is_redialled_only_for_a_new_request(async_driver: Driver) -> None:
    with RawPeer() as peer:
        async_driver.ring(peer.endpoint)
        await async_driver.ask(ping())
    (link,) = async_driver.driver._channel.peers.values()
    await until(lambda: link.link.closed, "the loss")
    opened = 0
    before = link.link.open

    def counts() -> None:
        nonlocal opened
        opened += 1
        before()

    link.link.open = counts
    await asyncio.sleep(0.3)
    assert opened == 0
    assert all_lost(await async_driver.ask(ping()), "no connection")
    assert opened == 1


async def test_a_request_to_a_member_without_an_address_is_lost() -> None:
    driver = AsyncDriver(ClientConfig(seeds=("tcp://127.0.0.1:1",), limits=LIMITS), Router())
    answers = await driver.run(exchanges([ping(STRANGER)]))
    assert answers == [Lost("no address of x@1 is known")]
    driver.close()


async def test_clients_of_one_process_have_different_ids(driver: Driver) -> None:
    second = Driver("blocking" if driver.blocking else "asyncio")
    with RawPeer() as peer:
        for one in (driver, second):
            one.ring(peer.endpoint)
            await one.ask(ping())
        assert peer.from_[0][:9] != peer.from_[1][:9]
    second.driver.close()


async def test_blocking_calls_of_many_threads_each_get_their_own_response() -> None:
    driver = Driver("blocking", connections_max=4, timeout_s=FOREVER_S)
    failures: list[BaseException] = []

    def work(thread: int) -> None:
        try:
            for i in range(50):
                data = b"%d-%d" % (thread, i)
                (answer,) = driver.driver.run(exchanges([put(data)]))
                assert bytes(answer.frames[0]) == data
        except BaseException as e:
            failures.append(e)

    with RawPeer() as peer:
        driver.ring(peer.endpoint)
        threads = [threading.Thread(target=work, args=(i,)) for i in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            await asyncio.to_thread(thread.join)
        assert not failures
        assert len(peer.hellos) <= 4
    driver.driver.close()
