"""Values through the memory of a real node, for both clients.

Calls with a ``ForPython`` argument are operations from the start, so their messages can be seen.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

import pytest
from dataside import put
from seeds import new_random
from ways import KIB, MIB, a_client, a_node

from p2pkv import AsyncClient, NodeThread
from p2pkv._native.library import ffi, lib
from p2pkv.calls.drivers.data_connection import DataConnection
from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.config import Limits
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Kind
from p2pkv.testing.waiting import until, wait_for
from p2pkv.transport.shared_memory import LocatedValues, SharedArena

MEMORY = 128 * MIB


@pytest.fixture(scope="module")
def node() -> Iterator[NodeThread]:
    with a_node(Limits(), MEMORY) as node:
        yield node


@pytest.fixture
def other(node: NodeThread) -> Iterator[Any]:
    """Another client, which reserves no memory. The test's clients must leave none in use."""
    with a_client(node, "tcp") as other:
        yield other

        def is_emptied() -> bool:  # A put that was cancelled may still be on its way.
            other.delete_range("")
            return not figure(other, "memory_used_bytes")

        wait_for(is_emptied, "all memory is free")


def figure(kv: Any, name: str) -> float:
    return sum(stats.figures[name] for stats in kv.stats().values())


def mapped(kv: Any) -> bool:
    return getattr(kv, "_client", kv)._driver.path_to(kv.locate(["k"])[0].member) == "shm"


@pytest.fixture(params=["auto", "asyncio"])
def kv(request: pytest.FixtureRequest, node: NodeThread, other: Any) -> Iterator[Any]:
    with a_client(node, request.param) as kv:
        wait_for(lambda: kv.put("warm", b"up") and mapped(kv), "the data connection")
        yield kv


class ForPython(list[Any]):
    """Native code takes only plain lists and tuples, and leaves a subclass to an operation."""


class Sent(list[str]):
    def take(self) -> str:
        names, self[:] = " ".join(self), []
        return names


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    """The kinds of the messages that Python sends."""
    sent, transmit = Sent(), DataConnection._transmit

    def recording(self: DataConnection, message: Request, at_once: bool) -> None:
        sent.append(message.kind.name)
        transmit(self, message, at_once)

    monkeypatch.setattr(DataConnection, "_transmit", recording)
    return sent


@pytest.mark.processes
def test_the_put_method_depends_on_the_value_size_and_the_reservation(kv: Any, sent: Sent) -> None:
    for size, messages in (
        (100, "PUT"),
        (4 * KIB, "PUT"),
        (4 * KIB, "RESERVE FILLED"),
        (4 * KIB, "FILLED"),
        (3 * MIB, "ALLOC COMMIT"),
        (3 * MIB, "RESERVE FILLED"),
        (100, "PUT"),
        (3 * MIB, "FILLED"),  # the small one has not cost it its room
        (MEMORY // 8, "RESERVE ALLOC COMMIT"),  # gives back the room, which may lie in its way
        (MEMORY // 4 + 1, "PUT"),
        (3 * MIB, "RESERVE FILLED"),
    ):
        value = os.urandom(50) * (size // 50) + bytes(size % 50)
        assert kv.put_from("k", ForPython([value[:7], b"", value[7:]])) == 1
        assert sent.take() == messages, size
        assert kv.get("k") == value
        sent.clear()


@pytest.mark.processes
@pytest.mark.parametrize("size", [10, 4 * KIB, MIB])
def test_a_fast_path_put_supports_all_options(kv: Any, sent: Sent, size: int) -> None:
    a, b = b"a" * size, b"b" * size
    for _ in range(3):
        kv.batch_put({"k": a, "l": a})
    sent.clear()
    assert kv.batch_put({"k": b, "new": b}, if_absent=True, soft_pin=True) == [0, 1]
    assert kv.put("once", a, write_once=True, hard_pin=True, min_replicas=1) == 1
    assert kv.put("once", b) == 0
    assert kv.put("brief", a, ttl=0.01) == 1
    assert sent.take() == ""
    assert kv.batch_get(["k", "new", "once"]) == [a, b, a]
    wait_for(lambda: not kv.exists("brief"), "it expires")


@pytest.mark.processes
def test_each_key_of_a_put_into_extents_has_its_own_outcome(kv: Any, sent: Sent) -> None:
    values = {"warm": bytes(5 * MIB), "new": bytes(5 * MIB)}
    assert kv.batch_put(values, if_absent=True) == [0, 1]
    assert kv.batch_put(values, if_absent=True) == [0, 0]
    for_python = [ForPython([value]) for value in values.values()]  # Only its messages are seen.
    assert kv.batch_put_from(values, for_python, if_absent=True) == [0, 0]
    assert sent.take().startswith("ALLOC COMMIT ALLOC")


@pytest.mark.processes
def test_fast_path_and_python_puts_of_all_sizes_share_one_reservation(kv: Any) -> None:
    chance, stored = new_random(), {}
    for _ in range(150):
        sizes = chance.choices((0, 1, 5000, 40_000, 200_000), k=chance.randint(1, 4))
        values = {f"k{chance.randrange(30)}": chance.randbytes(size) for size in sizes}
        if chance.random() < 0.5:
            kv.batch_put(values)
        else:
            kv.batch_put_from(values, [ForPython([v[:9], v[9:]]) for v in values.values()])
        stored |= values
        assert kv.batch_get(list(stored)) == list(stored.values())
    assert kv.batch_get_range(stored, [(0, None)] * len(stored)) == list(stored.values())


@pytest.mark.processes
def test_a_denied_reservation_is_not_requested_again_with_every_put(
    kv: Any, sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(wire, "Reserve", lambda _, lease=wire.Reserve: lease(2 * MEMORY))
        for _ in range(lib.P2PKV_PUT_METHOD_PASSES):
            assert kv.put("k", bytes(4 * KIB)) == 1
    assert sent.take() == "RESERVE PUT"
    for _ in range(8):
        kv.put("k", bytes(4 * KIB))
    assert sent.take() == "RESERVE FILLED"


@pytest.mark.parametrize("room", [(64, 1 << 40), (1, 1000), (1 << 40, 64), (64, (1 << 64) - 1)])
def test_a_reservation_with_invalid_bounds_is_ignored(room: tuple[int, int]) -> None:
    connection = ffi.new("p2pkv_client_connection *", {"arena_bytes": MEMORY})
    lib.p2pkv_client_set_reservation(connection, *room)
    assert connection.room.size == 0


@pytest.mark.processes
@pytest.mark.parametrize("copy", ["read", "load"])
@pytest.mark.parametrize("after", [b"b", None])
def test_a_value_replaced_or_deleted_during_the_copy_is_requested_again(
    kv: Any, other: Any, monkeypatch: pytest.MonkeyPatch, copy: str, after: bytes | None
) -> None:
    def meddled(*arguments: Any) -> Any:
        monkeypatch.undo()
        other.put("k", after * size) if after else other.delete("k")
        other.put("in its place", b"x" * size)
        return getattr(SharedArena, copy)(*arguments)

    size = 5 * MIB
    other.put("k", b"a" * size)
    monkeypatch.setattr(SharedArena, copy, meddled)
    target, ranges = bytearray(size), [ForPython([0, size])]
    if copy == "load":
        assert kv.batch_get_range(["k"], ranges) == [after and after * size]
    else:
        (copied,) = kv.batch_get_into(["k"], [target], ranges=ranges)
        assert (copied and target) == (after and after * size)


# -- many calls on one connection


@pytest.fixture
async def akv(node: NodeThread, other: Any) -> AsyncIterator[Any]:
    async with AsyncClient(seeds=node.node.endpoint, cluster="ways", timeout=20) as kv:
        await kv.put("warm", b"up")
        await until(lambda: mapped(kv), "the data connection")
        yield kv


def connection_of(kv: Any) -> Any:
    return kv._driver._channel.peers[kv.locate(["k"])[0].member].connection


class Held:
    """Copies wait until they are let go."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
        self.begun, self.go = threading.Event(), threading.Event()
        copy = getattr(SharedArena, name)

        def held(*arguments: Any) -> Any:
            self.begun.set()
            self.go.wait(20)
            return copy(*arguments)

        monkeypatch.setattr(SharedArena, name, held)


@pytest.mark.processes
async def test_concurrent_puts_use_other_put_methods_while_the_reservation_is_busy(
    akv: Any, sent: Sent
) -> None:
    for size in (50_000, 60_000, 200_000, 200_000):
        values = {f"k{i}": os.urandom(size) for i in range(80)}
        # Direct calls would not overlap if the node answered each while the client still polls.
        await asyncio.gather(*[akv.put_from(key, ForPython([values[key]])) for key in values])
        found = await asyncio.gather(*[akv.get_range(key, 0) for key in values])
        assert found == list(values.values())
    assert {"FILLED", "PUT", "COMMIT"} <= set(sent)


@pytest.mark.processes
@pytest.mark.parametrize("before", [0, 2], ids=["extents", "room"])
async def test_a_put_that_may_have_run_is_not_run_twice(akv: Any, other: Any, before: int) -> None:
    for _ in range(before):
        await akv.put("k", bytes(MIB))
    request = put(b"v" * MIB)
    request.to = akv.locate(["k"])[0].member
    for there in (b"v" * MIB, b"other"):
        (answer,) = await akv._driver.exchange([request], monotonic() + 20 * SECOND_NS)
        assert (answer.body.statuses, other.get("k")) == (b"", there)
        other.put("k", b"other")
        request.unsure = True


@pytest.mark.processes
@pytest.mark.parametrize("what", ["get", "extents", "room"])
async def test_a_cancelled_call_returns_only_after_its_copy_finishes(
    akv: Any, other: Any, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    """However often it is cancelled: the buffer is its caller's only then."""
    buffer = bytearray(5 * MIB)
    other.put("k", buffer)
    for _ in range(2 * (what == "room")):
        await akv.put("k", buffer)
    held = Held(monkeypatch, "read" if what == "get" else "write")
    call = asyncio.create_task(akv.get_into("k", buffer) if what == "get" else akv.put("n", buffer))
    await until(held.begun.is_set, "the copy")
    for _ in range(3):
        call.cancel()
        await asyncio.sleep(0.005)
    assert not call.done()
    held.go.set()
    with pytest.raises(asyncio.CancelledError):
        await call
    await until(lambda: not connection_of(akv).in_flight, "the abort")
    assert (other.get("n"), figure(other, "allocations")) == (None, 0)
    assert await akv.put("n", buffer) == 1


@pytest.mark.processes
async def test_an_abandoned_calls_allocation_or_open_value_is_released(
    akv: Any, other: Any, sent: Sent
) -> None:
    for request in (put(bytes(MIB)), Request("", Kind.OPEN, wire.Open([b"warm"]))):
        request.to = akv.locate(["k"])[0].member
        akv._driver.give_up(akv._driver.post(request, lambda _: None))
        await until(lambda: not connection_of(akv).in_flight, "the answers")
    assert (sent.take(), figure(other, "allocations")) == ("ALLOC ABORT OPEN RELEASE", 0)


@pytest.mark.processes
async def test_a_lost_connection_stays_open_as_long_as_a_thread_writes_to_the_memory(
    akv: Any, other: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the node would give the memory to others while it is still written to."""
    held = Held(monkeypatch, "write")
    call = asyncio.create_task(akv.put("k", b"x" * (5 * MIB)))
    await until(held.begun.is_set, "the copy")
    connection_of(akv).lose("a test")
    await asyncio.sleep(0.05)
    assert figure(other, "allocations") == 1
    held.go.set()
    assert await call == 1
    await until(lambda: not figure(other, "allocations"), "the end of the connection")


@pytest.mark.processes
async def test_many_cancelled_puts_and_gets_corrupt_no_data(akv: Any) -> None:
    chance = new_random()

    async def caller(key: str) -> None:
        buffer = bytearray(4 * MIB)
        for byte in range(1, 25):
            view = memoryview(buffer)[: chance.choice((9 * KIB, 300 * KIB, 4 * MIB))]
            view[:] = bytes([byte]) * len(view)
            writing = chance.random() < 0.6
            call = asyncio.create_task(akv.put(key, view) if writing else akv.get_into(key, buffer))
            if chance.random() < 0.5:
                await asyncio.sleep(chance.choice((0, 0.001)))
                call.cancel()
            with suppress(asyncio.CancelledError):
                await call
            buffer[:] = mine = b"\xff" * len(buffer)
            value = await akv.get(key)
            assert buffer == mine, "written to after its end"
            assert value is None or (value == value[:1] * len(value) and value[0] <= byte)

    await asyncio.gather(*[caller(f"k{n}") for n in range(4)])


@pytest.mark.processes
async def test_calls_that_never_block_still_yield_to_the_event_loop(akv: Any) -> None:
    turned = asyncio.create_task(asyncio.sleep(0))
    for _ in range(100_000):
        await akv.get("warm")
        if turned.done():
            break
    assert turned.done()


@pytest.mark.processes
@pytest.mark.parametrize("size", [MIB // 2, 2 * MIB], ids=["one message", "several"])
@pytest.mark.parametrize("kind", ["auto", "asyncio"])
def test_a_get_succeeds_although_each_copy_from_shared_memory_is_overtaken_by_a_put(
    monkeypatch, kind, size
):
    values, copy, out = [bytes(size)], LocatedValues.run, bytearray(size)

    def overtaken(located):
        copy(located)
        assert len(values) < 4, "the get is starved"
        values.append(bytes([len(values)]) * size)
        other.put("k", values[-1])

    with (
        a_node(Limits(message_bytes_max=MIB), 32 * MIB) as node,
        a_client(node, kind) as kv,
        a_client(node, "tcp") as other,
    ):
        wait_for(lambda: kv.put("k", values[0]) and mapped(kv), "the data connection")
        getattr(kv, "_client", kv)._ops.router.published.close()
        monkeypatch.setattr(LocatedValues, "run", overtaken)
        assert kv.get_into("k", ForPython([out])) == size
    assert len(values) > 1
    assert out == values[-1]
