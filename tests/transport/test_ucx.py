"""The UCX path, over TCP: engines in real processes."""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import math
import os
import random
import signal
import subprocess
import sys
import threading
import time
import weakref
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import xxhash
from untimed import FOREVER_S

from p2pkv._native.library import lib
from p2pkv.config import NodeConfig
from p2pkv.errors import (
    ClosedClient,
    ConfigError,
    Conflict,
    InvalidArgument,
    ProtocolError,
    TooLarge,
)
from p2pkv.server.requests.pulls import SILENCES_PER_SLOW
from p2pkv.testing.waiting import TIMEOUT_S, until
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.ucx_library import doctor, options_for
from p2pkv.ucx_transfer import (
    Busy,
    Peer,
    PeerLost,
    RemoteRegion,
    Transfer,
    TransferTimeout,
    UcxConfig,
    UcxEngine,
    UcxUnavailable,
)

FACTS = doctor({"TLS": "tcp"})
pytestmark = pytest.mark.skipif(not FACTS.usable, reason=f"no UCX here: {FACTS.why_not}")

KiB, MiB = 1 << 10, 1 << 20
TCP: dict[str, Any] = {"options": {"TLS": "tcp"}}
SMALL_CHUNKS = {**TCP, "chunk_bytes": 64 * KiB}


class Process:
    """ucx_peer.py, running."""

    def __init__(self, process: asyncio.subprocess.Process, hello: dict[str, Any]) -> None:
        self._process = process
        self.address = bytes.fromhex(hello["address"])
        self.handle = bytes.fromhex(hello["handle"])
        self.memory: int = hello["memory"]

    @classmethod
    async def start(cls, size: int, seed: int, config: dict[str, Any]) -> Process:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, str(Path(__file__).with_name("ucx_peer.py"))),
            *(str(size), str(seed), json.dumps(config)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                hello = json.loads(await process.stdout.readline())
        except BaseException:
            process.kill()
            raise
        return cls(process, hello)

    async def ask(self, do: str, **order: Any) -> dict[str, Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps({"do": do, **order}).encode() + b"\n")
        async with asyncio.timeout(TIMEOUT_S):
            answer: dict[str, Any] = json.loads(await self._process.stdout.readline())
        return answer

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    async def kill(self) -> None:
        with suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()


class Ours:
    """An engine here with registered memory."""

    def __init__(self, size: int, **config: Any) -> None:
        self.engine = UcxEngine(UcxConfig(**{**TCP, **config}))
        self.memory = bytearray(size)
        self.region = self.engine.register(self.memory)

    def whole(self, remote: RemoteRegion, length: int, *, at: int = 0) -> tuple[int, ...]:
        return (self.region.address + at, remote.key, remote.address + at, length)


Start = Callable[..., Awaitable[Process]]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    """Starts peers, which are gone after the test."""
    started: list[Process] = []

    async def begin(size: int = 4 * MiB, seed: int = 1, **config: Any) -> Process:
        process = await Process.start(size, seed, {**TCP, **config})
        started.append(process)
        return process

    yield begin
    for process in started:
        await process.kill()


@pytest.fixture
async def engines() -> AsyncIterator[Callable[..., Ours]]:
    """Makes engines in this process, which are closed after the test."""
    made: list[Ours] = []

    def make(size: int = 4 * MiB, **config: Any) -> Ours:
        ours = Ours(size, **config)
        made.append(ours)
        return ours

    yield make
    for ours in made:
        await ours.engine.close()


def scattered(rng: random.Random, count: int, size: int) -> list[tuple[int, int, int]]:
    """``(local offset, remote offset, length)`` of pieces that do not overlap on either side."""
    slot = size // count
    there = rng.sample(range(count), count)
    pieces = []
    for here, place in enumerate(there):
        length = rng.randint(1, slot)
        shift = slot - length
        pieces.append(
            (here * slot + rng.randint(0, shift), place * slot + rng.randint(0, shift), length)
        )
    return pieces


# -- moving bytes ---------------------------------------------------------------------------------


@pytest.mark.long_unless("65536-1024", "1073741824-1")
@pytest.mark.processes
@pytest.mark.parametrize("count", [1, 2, 33, 1024])
@pytest.mark.parametrize("chunk_bytes", [64 * KiB, 1 << 30])
async def test_a_batch_of_scattered_pieces_is_written_exactly(
    start: Start, engines: Callable[..., Ours], count: int, chunk_bytes: int
) -> None:
    size, rng = 4 * MiB, random.Random(count)
    theirs = await start(size, seed=7, chunk_bytes=chunk_bytes)
    ours = engines(size, chunk_bytes=chunk_bytes)
    ours.memory[:] = rng.randbytes(size)
    expected = bytearray(random.Random(7).randbytes(size))
    peer = ours.engine.connect(theirs.address, "theirs")
    remote = peer.attach(theirs.handle)

    pieces = scattered(rng, count, size)
    moved = await ours.engine.write(
        peer,
        [(ours.region.address + a, remote.key, remote.address + b, n) for a, b, n in pieces],
    )

    for a, b, n in pieces:
        expected[b : b + n] = ours.memory[a : a + n]
    assert moved == sum(n for _, _, n in pieces)
    assert (await theirs.ask("sum"))["sum"] == xxhash.xxh3_64_hexdigest(expected)


@pytest.mark.long_unless("65536-33", "1073741824-1024")
@pytest.mark.processes
@pytest.mark.parametrize("count", [1, 2, 33, 1024])
@pytest.mark.parametrize("chunk_bytes", [64 * KiB, 1 << 30])
async def test_a_batch_of_scattered_pieces_is_read_exactly(
    start: Start, engines: Callable[..., Ours], count: int, chunk_bytes: int
) -> None:
    size, rng = 4 * MiB, random.Random(count)
    theirs = await start(size, seed=7, chunk_bytes=chunk_bytes)
    there = random.Random(7).randbytes(size)
    ours = engines(size, chunk_bytes=chunk_bytes)
    expected = bytearray(size)
    peer = ours.engine.connect(theirs.address, "theirs")
    remote = peer.attach(theirs.handle)

    pieces = scattered(rng, count, size)
    await ours.engine.read(
        peer,
        [(ours.region.address + a, remote.key, remote.address + b, n) for a, b, n in pieces],
    )

    for a, b, n in pieces:
        expected[a : a + n] = there[b : b + n]
    assert ours.memory == expected


@pytest.mark.processes
async def test_the_holder_pushes_into_memory_that_the_reader_registered(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(seed=3), engines()
    there = random.Random(3).randbytes(4 * MiB)

    for at in (0, 1 * MiB, 3 * MiB):
        answer = await theirs.ask(
            "push",
            address=ours.engine.address.hex(),
            handle=ours.region.handle.hex(),
            pieces=[(at, ours.region.address + at, 512 * KiB)],
        )
        assert answer["bytes"] == 512 * KiB
        assert ours.memory[at : at + 512 * KiB] == there[at : at + 512 * KiB]


@pytest.mark.processes
async def test_local_and_remote_chunks_of_different_sizes_are_bridged(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs = await start(1 * MiB, chunk_bytes=12 * KiB)
    ours = engines(1 * MiB, chunk_bytes=20 * KiB)
    ours.memory[:] = random.Random(5).randbytes(1 * MiB)
    peer = ours.engine.connect(theirs.address, "theirs")

    await ours.engine.write(peer, [ours.whole(peer.attach(theirs.handle), 1 * MiB)])

    assert (await theirs.ask("sum"))["sum"] == xxhash.xxh3_64_hexdigest(ours.memory)


async def test_pieces_may_be_in_several_regions_on_both_sides(
    start: Start, engines: Callable[..., Ours]
) -> None:
    ours, theirs = engines(), engines()
    more_here, more_there = bytearray(b"x" * 1000), bytearray(1000)
    here, there = ours.engine.register(more_here), theirs.engine.register(more_there)
    ours.memory[:4] = b"abcd"
    peer = ours.engine.connect(theirs.engine.address, "theirs")
    first, second = peer.attach(theirs.region.handle), peer.attach(there.handle)

    await ours.engine.write(
        peer,
        [
            (here.address, first.key, first.address + 10, 1000),
            (ours.region.address, second.key, second.address, 4),
        ],
    )

    assert theirs.memory[10:1010] == more_here
    assert more_there[:4] == b"abcd"


async def test_regions_are_held_also_for_pieces_that_are_not_posted_yet(
    engines: Callable[..., Ours],
) -> None:
    ours, theirs, target = engines(), engines(), bytearray(4)
    here, there = ours.engine.register(bytearray(b"last")), theirs.engine.register(target)
    peer = ours.engine.connect(theirs.engine.address, "theirs")
    first, second = peer.attach(theirs.region.handle), peer.attach(there.handle)
    ahead = [ours.engine.write(peer, [ours.whole(first, 1)] * 500, FOREVER_S) for _ in range(2)]
    last = ours.engine.write(peer, [(here.address, second.key, second.address, 4)], FOREVER_S)

    # The peer shares this loop, so it has answered nothing, and the link is still full.
    with pytest.raises(Conflict, match="in flight"):
        here.close()
    with pytest.raises(Conflict, match="in flight"):
        peer.detach(second)

    assert await asyncio.gather(*ahead, last) == [500, 500, 4]
    assert target == b"last"
    here.close()
    peer.detach(second)


async def test_pieces_may_be_given_as_one_buffer_of_numbers(engines: Callable[..., Ours]) -> None:
    ours, theirs = engines(), engines()
    ours.memory[:] = random.Random(6).randbytes(4 * MiB)
    peer = ours.engine.connect(theirs.engine.address, "theirs")
    remote = peer.attach(theirs.region.handle)
    pieces = (ours.whole(remote, 64 * KiB, at=i * 64 * KiB) for i in range(64))

    await ours.engine.write(peer, array("Q", itertools.chain.from_iterable(pieces)))

    assert theirs.memory == ours.memory


@pytest.mark.processes
async def test_batches_to_many_peers_run_concurrently(
    start: Start, engines: Callable[..., Ours]
) -> None:
    many = await asyncio.gather(*(start(1 * MiB, seed=i) for i in range(6)))
    ours = engines(6 * MiB)
    peers = [ours.engine.connect(p.address, f"p{i}") for i, p in enumerate(many)]
    remotes = [peer.attach(p.handle) for peer, p in zip(peers, many, strict=True)]

    transfers = [
        ours.engine.read(
            peer, [(ours.region.address + i * MiB, remote.key, remote.address, 1 * MiB)]
        )
        for i, (peer, remote) in enumerate(zip(peers, remotes, strict=True))
    ]
    assert await asyncio.gather(*transfers) == [1 * MiB] * 6

    for i in range(6):
        assert ours.memory[i * MiB : (i + 1) * MiB] == random.Random(i).randbytes(1 * MiB)
    assert ours.engine.counts() == {"links": 6, "batches": 0, "regions": 1, "peers": 6}


@pytest.mark.processes
async def test_other_tasks_run_while_a_large_transfer_does(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(64 * MiB), engines(64 * MiB)
    peer = ours.engine.connect(theirs.address, "theirs")
    whole = ours.whole(peer.attach(theirs.handle), 64 * MiB)
    theirs.signal(signal.SIGSTOP)
    transfer = ours.engine.write(peer, [whole], timeout=FOREVER_S)
    await asyncio.sleep(0.05)
    assert not transfer.done(), "the loop runs while the peer stands still"
    theirs.signal(signal.SIGCONT)

    turns = 0
    while not transfer.done():
        await asyncio.sleep(0)
        turns += 1

    assert await transfer == 64 * MiB
    assert turns > 10


def test_it_runs_on_uvloop() -> None:
    uvloop = pytest.importorskip("uvloop")

    async def main() -> None:
        ours, theirs = Ours(1 * MiB), Ours(1 * MiB)
        ours.memory[:] = random.Random(8).randbytes(1 * MiB)
        peer = ours.engine.connect(theirs.engine.address, "theirs")
        await ours.engine.write(peer, [ours.whole(peer.attach(theirs.region.handle), 1 * MiB)])
        assert theirs.memory == ours.memory
        await ours.engine.close()
        await theirs.engine.close()

    uvloop.run(main())


# -- failures -------------------------------------------------------------------------------------


async def big_write(
    ours: Ours, theirs: Process, name: str, timeout: float = 30.0, times: int = 400
) -> tuple[Transfer, Peer]:
    """A transfer that is under way for long: many times the whole memory."""
    peer = ours.engine.connect(theirs.address, name)
    remote = peer.attach(theirs.handle)
    await ours.engine.write(peer, [ours.whole(remote, 1)])
    pieces = [ours.whole(remote, len(ours.memory))] * times
    transfer = ours.engine.write(peer, pieces, timeout=timeout)
    await asyncio.sleep(0)
    assert not transfer.done()
    return transfer, peer


@pytest.mark.processes
async def test_a_peer_killed_in_the_middle_is_noticed_and_named(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(), engines()
    transfer, peer = await big_write(ours, theirs, "node-7", FOREVER_S)

    await theirs.kill()
    with pytest.raises(PeerLost, match=r"peer 'node-7': write of 400 pieces") as caught:
        await transfer

    assert caught.value.peer == "node-7"
    assert not peer.connected


@pytest.mark.processes
async def test_an_idle_peer_that_dies_fails_no_later_than_the_next_batch(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(), engines()
    peer = ours.engine.connect(theirs.address, "node-7")
    remote = peer.attach(theirs.handle)
    await ours.engine.write(peer, [ours.whole(remote, 1000)])
    await theirs.kill()

    await until(lambda: not peer.connected)
    with pytest.raises(PeerLost, match="node-7"):
        await ours.engine.write(peer, [ours.whole(remote, 1000)], timeout=FOREVER_S)


@pytest.mark.processes
async def test_a_restarted_peer_is_served_under_its_new_address(
    start: Start, engines: Callable[..., Ours]
) -> None:
    first, ours = await start(), engines()
    transfer, peer = await big_write(ours, first, "node-7")
    await first.kill()
    with pytest.raises(PeerLost):
        await transfer
    peer.close()

    second = await start(seed=9)
    again = ours.engine.connect(second.address, "node-7")
    await ours.engine.read(again, [ours.whole(again.attach(second.handle), 4 * MiB)])

    assert ours.memory == random.Random(9).randbytes(4 * MiB)
    await until(lambda: ours.engine.counts()["links"] == 1)


@pytest.mark.processes
async def test_one_peers_death_leaves_the_others_alone(
    start: Start, engines: Callable[..., Ours]
) -> None:
    dying, living, ours = await start(), await start(seed=2), engines()
    transfer, _ = await big_write(ours, dying, "dying")
    other, peer = await big_write(ours, living, "living", times=50)
    await dying.kill()

    with pytest.raises(PeerLost, match="dying"):
        await transfer
    assert await other == 50 * 4 * MiB
    assert peer.connected


@pytest.mark.processes
async def test_transfers_to_a_paused_peer_time_out_at_the_deadline(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(), engines(timeout_s=FOREVER_S)
    theirs.signal(signal.SIGSTOP)
    peer = ours.engine.connect(theirs.address, "node-7")
    remote = peer.attach(theirs.handle)

    for verb in (ours.engine.write, ours.engine.read):
        began = time.monotonic()
        with pytest.raises(TransferTimeout, match="peer 'node-7'") as caught:
            await verb(peer, [ours.whole(remote, 4 * MiB)], timeout=0.3)
        assert time.monotonic() - began > 0.25
        assert not caught.value.memory_in_use


@pytest.mark.processes
async def test_the_endpoint_is_recreated_after_a_timeout(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(8 * MiB, seed=4), engines()
    transfer, peer = await big_write(ours, theirs, "node-7", timeout=0.5)
    theirs.signal(signal.SIGSTOP)
    with pytest.raises(TransferTimeout):
        await transfer
    assert not peer.connected

    theirs.signal(signal.SIGCONT)
    ours.memory[:] = written = random.Random(11).randbytes(4 * MiB)
    remote = peer.attach(theirs.handle)
    # Bytes of the old transfer may still reach the first half.
    second_half = [(ours.region.address, remote.key, remote.address + 4 * MiB, 4 * MiB)]
    await ours.engine.write(peer, second_half, timeout=FOREVER_S)

    ours.memory[:] = bytes(4 * MiB)
    await ours.engine.read(peer, second_half, timeout=FOREVER_S)
    assert ours.memory == written


@pytest.mark.processes
async def test_memory_is_free_once_a_transfer_has_timed_out(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(), engines()
    transfer, _ = await big_write(ours, theirs, "node-7", timeout=0.3)
    theirs.signal(signal.SIGSTOP)
    with pytest.raises(Conflict, match="in flight"):
        ours.region.close()
    with pytest.raises(TransferTimeout):
        await transfer

    ours.region.close()
    assert ours.engine.counts()["regions"] == 0


@pytest.mark.processes
async def test_cancelling_waits_until_ucx_has_let_go_of_the_memory(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(), engines()
    transfer, peer = await big_write(ours, theirs, "node-7")
    theirs.signal(signal.SIGSTOP)
    waiter = asyncio.ensure_future(asyncio.wait_for(transfer, 0.2))
    with pytest.raises(TimeoutError):
        await waiter

    assert transfer.cancelled()
    assert not peer.connected
    ours.region.close()


@pytest.mark.processes
async def test_a_cancelled_transfer_keeps_the_memory_that_ucx_still_holds(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "p2pkv.ucx_transfer")  # A captured record would keep the engine.
    theirs = await start()

    async def cancel_and_drop_everything() -> tuple[Any, Any]:
        config, loop = UcxConfig(**TCP, drain_timeout_s=0.01), asyncio.get_running_loop()
        engine, memory = UcxEngine(config, loop), array("B", bytes(4 * MiB))
        region, peer = engine.register(memory), engine.connect(theirs.address, "node-7")
        remote = peer.attach(theirs.handle)
        pieces = [(region.address, remote.key, remote.address, len(memory))]
        await engine.write(peer, pieces, FOREVER_S)
        theirs.signal(signal.SIGSTOP)
        transfer = engine.write(peer, pieces)
        # Over TCP, UCX releases memory at its next progress. A stuck NIC would not.
        loop.remove_reader(engine._fd)
        engine._progress = lambda *_: False
        transfer.cancel()
        await asyncio.wait([transfer])
        with pytest.raises(Conflict):
            region.close()
        return weakref.ref(engine), weakref.ref(memory)

    engine, memory = await asyncio.to_thread(asyncio.run, cancel_and_drop_everything())
    gc.collect()
    assert memory() is not None
    engine().abort()
    gc.collect()
    assert (engine(), memory()) == (None, None)


@pytest.mark.processes
async def test_closing_a_peer_fails_its_batches(start: Start, engines: Callable[..., Ours]) -> None:
    theirs, ours = await start(), engines()
    transfer, peer = await big_write(ours, theirs, "node-7")
    peer.close()
    with pytest.raises(PeerLost, match="closed here"):
        await transfer
    with pytest.raises(InvalidArgument, match="closed"):
        ours.engine.write(peer, [(1, 0, 1, 1)])


@pytest.mark.processes
async def test_closing_the_engine_fails_in_flight_transfers(start: Start) -> None:
    theirs, ours = await start(), Ours(4 * MiB)
    transfer, _ = await big_write(ours, theirs, "node-7", FOREVER_S)
    theirs.signal(signal.SIGSTOP)
    await ours.engine.close()

    with pytest.raises(PeerLost, match="engine was closed"):
        await transfer
    with pytest.raises(ClosedClient):
        ours.engine.register(bytearray(10))
    await ours.engine.close()


@pytest.mark.processes
async def test_aborting_the_engine_fails_in_flight_transfers(start: Start) -> None:
    theirs, ours = await start(), Ours(4 * MiB)
    transfer, peer = await big_write(ours, theirs, "node-7", FOREVER_S)
    ours.engine.abort()

    with pytest.raises(TransferTimeout, match="engine was closed"):
        await transfer
    assert not peer.connected


# -- bad input ------------------------------------------------------------------------------------


@pytest.mark.processes
async def test_a_wrong_piece_is_named_and_nothing_is_sent(
    start: Start, engines: Callable[..., Ours]
) -> None:
    theirs, ours = await start(seed=5), engines()
    before = (await theirs.ask("sum"))["sum"]
    peer = ours.engine.connect(theirs.address, "theirs")
    remote = peer.attach(theirs.handle)
    here, there, size = ours.region.address, remote.address, 4 * MiB
    wrong = {
        "not inside one registered region": [
            (here - 1, remote.key, there, 10),
            (here + size - 9, remote.key, there, 10),
            (here + 1, remote.key, there, size),
            (2**64 - 5, remote.key, there, 10),
        ],
        "are not inside region": [
            (here, remote.key, there - 1, 10),
            (here, remote.key, there + size - 9, 10),
            (here, remote.key, 2**64 - 5, 10),
        ],
        "is not attached": [(here, remote.key + 1, there, 10), (here, 2**63, there, 10)],
        "has no bytes": [(here, remote.key, there, 0)],
    }
    for message, pieces in wrong.items():
        for piece in pieces:
            batch = [ours.whole(remote, 1000)] * 3 + [piece]
            with pytest.raises(InvalidArgument, match=rf"pieces\[3\]: .*{message}"):
                ours.engine.write(peer, batch)

    assert ours.engine.counts()["batches"] == 0
    await ours.engine.read(peer, [ours.whole(remote, 1)])
    assert (await theirs.ask("sum"))["sum"] == before


async def test_malformed_piece_lists_are_rejected(engines: Callable[..., Ours]) -> None:
    ours, theirs = engines(), engines()
    peer = ours.engine.connect(theirs.engine.address, "theirs")
    for pieces in ([], [(1, 2, 3)], [(1, 2, 3, -4)], [(1, 2, 3, 2**64)], [(1, 2, 3, "x")]):
        with pytest.raises(InvalidArgument, match="pieces"):
            ours.engine.write(peer, pieces)  # type: ignore[arg-type]
    for numbers in (array("Q", [1, 2, 3]), array("I", [1, 2, 3, 4]), b"x" * 32):
        with pytest.raises(InvalidArgument, match="pieces"):
            ours.engine.write(peer, numbers)


async def test_memory_that_cannot_be_registered_is_refused(engines: Callable[..., Ours]) -> None:
    ours = engines()
    base = ours.region.address
    for memory, error in [
        (b"read-only", InvalidArgument),
        (bytearray(), InvalidArgument),
        (memoryview(bytearray(100))[::2], InvalidArgument),
        ((0, 10, "host"), InvalidArgument),
        ((2**64 - 1, 10, "host"), InvalidArgument),
        ((base, 10, "tape"), InvalidArgument),
        ((base + 4 * MiB - 1, 10, "host"), Conflict),
        ((base - 9, 10, "host"), Conflict),
        ((base, 1 << 62, "host"), TooLarge),
    ]:
        with pytest.raises(error):
            ours.engine.register(memory)  # type: ignore[arg-type]
    assert ours.engine.counts()["regions"] == 1


@pytest.mark.processes
async def test_limits_of_the_configuration_hold(start: Start, engines: Callable[..., Ours]) -> None:
    theirs = await start()
    ours = engines(pieces_max=400, batches_max=1, peers_max=2, regions_per_peer_max=1)
    transfer, peer = await big_write(ours, theirs, "node-7")
    with pytest.raises(Busy, match="batches_max"):
        ours.engine.write(peer, [(1, 0, 1, 1)])
    with pytest.raises(TooLarge, match="pieces"):
        ours.engine.write(peer, [(1, 0, 1, 1)] * 401)
    with pytest.raises(TooLarge, match="regions_per_peer_max"):
        peer.attach(theirs.handle)
    ours.engine.connect(theirs.address, "second")
    with pytest.raises(TooLarge, match="peers_max"):
        ours.engine.connect(theirs.address, "third")
    transfer.cancel()
    with suppress(asyncio.CancelledError):
        await transfer


async def test_corrupt_addresses_and_handles_are_rejected(engines: Callable[..., Ours]) -> None:
    ours = engines()
    address, handle = ours.engine.address, ours.region.handle
    peer = ours.engine.connect(address, "self")
    for bad in (address[:-1], address[:-1] + bytes([address[-1] ^ 1]), b"", handle):
        with pytest.raises(ProtocolError):
            ours.engine.connect(bad, "bad")
    for bad in (handle[:-1], b"x" + handle[1:], handle + b"x", address):
        with pytest.raises(ProtocolError):
            peer.attach(bad)


async def test_a_detached_region_is_refused_and_its_number_used_again(
    engines: Callable[..., Ours],
) -> None:
    ours, theirs = engines(), engines()
    peer = ours.engine.connect(theirs.engine.address, "theirs")
    remote = peer.attach(theirs.region.handle)
    transfer = ours.engine.write(peer, [ours.whole(remote, 4 * MiB)])
    if not transfer.done():
        with pytest.raises(Conflict, match="in flight"):
            peer.detach(remote)
    await transfer
    peer.detach(remote)
    with pytest.raises(InvalidArgument, match="not attached"):
        ours.engine.write(peer, [ours.whole(remote, 1)])
    assert peer.attach(theirs.region.handle).key == remote.key


async def test_wrong_options_are_named(engines: Callable[..., Ours]) -> None:
    with pytest.raises(UcxUnavailable, match="ucp_init: No such device"):
        engines(options={"TLS": "nonsense"})
    with pytest.raises(ConfigError, match="spin_us"):
        engines(spin_us=-1)
    with pytest.raises(ConfigError, match="options"):
        engines(options={"TLS": "t\0cp"})


async def test_only_registration_may_be_called_from_another_thread(
    engines: Callable[..., Ours],
) -> None:
    ours = engines()
    region = await asyncio.to_thread(ours.engine.register, bytearray(1000))
    await asyncio.to_thread(region.close)
    with pytest.raises(InvalidArgument, match="thread"):
        await asyncio.to_thread(ours.engine.connect, ours.engine.address, "x")


async def test_registration_is_thread_safe_during_transfers(
    engines: Callable[..., Ours],
) -> None:
    ours, theirs = engines(), engines()
    peer = ours.engine.connect(theirs.engine.address, "theirs")
    remote = peer.attach(theirs.region.handle)
    stop = threading.Event()

    def churn() -> None:
        while not stop.is_set():
            for region in [ours.engine.register(bytearray(1000)) for _ in range(20)]:
                region.close()

    workers = [asyncio.create_task(asyncio.to_thread(churn)) for _ in range(2)]
    for _ in range(100):
        await ours.engine.write(peer, [ours.whole(remote, 10, at=i * 1000) for i in range(50)])
    stop.set()
    await asyncio.gather(*workers)
    assert ours.engine.counts()["regions"] == 1


# -- nothing is left ------------------------------------------------------------------------------


def descriptors() -> int:
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


def threads_of_ucx() -> int:
    ours = {thread.native_id for thread in threading.enumerate()}
    return len({int(name) for name in os.listdir("/proc/self/task")} - ours)


async def test_engines_leave_no_descriptors_or_threads() -> None:
    async def use() -> None:
        ours, theirs = Ours(64 * KiB), Ours(64 * KiB)
        peer = ours.engine.connect(theirs.engine.address, "theirs")
        remote = peer.attach(theirs.region.handle)
        assert await ours.engine.write(peer, [ours.whole(remote, 64 * KiB)]) == 64 * KiB
        await ours.engine.close()
        await theirs.engine.close()

    await use()
    before, threads = descriptors(), threads_of_ucx()
    for _ in range(10):
        await use()
    assert descriptors() <= before
    # The kernel lists a thread for a moment after it has been joined.
    await until(lambda: threads_of_ucx() <= threads, "the threads are gone")


@pytest.mark.processes
async def test_an_engine_whose_closing_is_cancelled_leaves_nothing(start: Start) -> None:
    theirs, before = await start(), descriptors()
    ours = Ours(4 * MiB)
    transfer, _ = await big_write(ours, theirs, "node-7")
    theirs.signal(signal.SIGSTOP)
    closing = asyncio.create_task(ours.engine.close())
    await asyncio.sleep(0)
    closing.cancel()
    with suppress(asyncio.CancelledError):
        await closing

    with pytest.raises((PeerLost, TransferTimeout)):
        await transfer
    await until(lambda: descriptors() <= before)


async def test_peers_that_come_and_go_leave_nothing(engines: Callable[..., Ours]) -> None:
    ours = engines(64 * KiB)

    async def visit(dies_in_the_middle: bool) -> None:
        theirs = Ours(64 * KiB)
        peer = ours.engine.connect(theirs.engine.address, "visitor")
        remote = peer.attach(theirs.region.handle)
        await ours.engine.write(peer, [ours.whole(remote, 64 * KiB)])
        transfer = ours.engine.write(peer, [ours.whole(remote, 64 * KiB)] * 64)
        if dies_in_the_middle:
            await theirs.engine.close()
            with suppress(PeerLost):
                await transfer
        else:
            await transfer
            await theirs.engine.close()
        peer.close()

    await visit(True)
    await until(lambda: ours.engine.counts()["links"] == 0)
    before = descriptors()
    for i in range(40):
        await visit(i % 2 == 0)
    await until(lambda: ours.engine.counts()["links"] == 0)
    assert ours.engine.counts() == {"links": 0, "batches": 0, "regions": 1, "peers": 0}
    await until(lambda: descriptors() <= before)


# -- the library ----------------------------------------------------------------------------------


def test_doctor_reports_the_library_and_why_rdma_is_unavailable() -> None:
    assert Path(FACTS.library).name.startswith("libucp.so")
    assert FACTS.version.startswith("1.")
    assert {t.split("/")[0] for t in FACTS.transports} == {"tcp"}
    assert not FACTS.rdma
    assert FACTS.rdma_reason


@pytest.mark.parametrize("wanted", ["auto", "ucx", "on"])
def test_only_auto_excludes_the_tcp_transport(wanted: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UCX_TLS", raising=False)
    transports = doctor(options_for(wanted)).transports
    assert any(t.startswith("tcp/") for t in transports) == (wanted != "auto")


def test_auto_does_not_override_ucx_tls_from_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("UCX_TLS", "tcp")
    assert "TLS" not in options_for("auto")


def test_named_devices_are_all_used_and_win_over_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    options = options_for("on", ("mlx5_0", "mlx5_1:2", "mlx5_2"))
    assert options["NET_DEVICES"] == "mlx5_0:1,mlx5_1:2,mlx5_2:1"
    assert options["MAX_RMA_RAILS"] == "3"


@pytest.mark.parametrize("variable", ["UCX_UD_TIMEOUT", "UCX_RC_RNR_TIMEOUT"])
def test_a_nic_retransmits_before_the_route_counts_as_silent(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ucx_library, "rdma_devices", lambda: ["mlx5_0"])
    monkeypatch.setenv(variable, "1s")
    options = options_for("ucx")
    asked_ns = int(options["RC_TIMEOUT"].removesuffix("ns"))
    timeout_ns = 4096 << round(math.log2(asked_ns / 4096))  # A NIC has only these steps.
    assert 7 * timeout_ns < lib.P2PKV_RDMA_SILENCE_NS < 8 * timeout_ns
    assert timeout_ns < NodeConfig().slow_s * 1e9 / SILENCES_PER_SLOW
    assert doctor(options | {"TLS": "tcp"}).usable


@pytest.mark.parametrize("prefix", ["", "RC_", "RC_VERBS_", "RC_MLX5_", "DC_MLX5_"])
def test_the_users_retransmission_timeout_stands(
    prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ucx_library, "rdma_devices", lambda: ["mlx5_0"])
    monkeypatch.setenv(f"UCX_{prefix}TIMEOUT", "2s")
    assert "RC_TIMEOUT" not in options_for("auto")


def test_a_gpus_own_access_to_a_nic_is_not_another_nic() -> None:
    by_gpu = ("rc_gda/cuda0-mlx5_0:1", "rc_gda/cuda1-mlx5_0:1")
    by_host = ("rc_mlx5/mlx5_0:1", "dc_mlx5/mlx5_0:1")
    assert ucx_library.devices_of((*by_gpu, *by_host)) == ["mlx5_0:1"]
    assert not ucx_library.one_sided(by_gpu)


def run_python(code: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )


@pytest.mark.processes
def test_a_missing_configured_library_is_reported_without_a_fallback() -> None:
    code = "from p2pkv.transport.rdma.ucx_library import doctor; print(doctor().why_not)"
    said = run_python(code, P2PKV_UCX_LIBRARY="/no/such/libucp.so.0").stdout
    assert "/no/such/libucp.so.0" in said
    assert "P2PKV_UCX_LIBRARY" in said


@pytest.mark.processes
def test_ucx_neither_writes_to_stdout_nor_changes_the_environment() -> None:
    code = (
        "import os; before = dict(os.environ)\n"
        "from p2pkv.transport.rdma.ucx_library import doctor; doctor({'TLS': 'nonsense'})\n"
        "assert dict(os.environ) == before"
    )
    run = run_python(code)
    assert run.stdout == ""
    assert "nonsense" in run.stderr


# -- the host program's heap

WATCH_HEAP = """
import ctypes, os
from p2pkv.transport.rdma import ucx_library

def code():
    return ctypes.string_at(ctypes.cast(ctypes.CDLL(None).munmap, ctypes.c_void_p), 16)

before = code()
ucx_library.describe({"TLS": "tcp"})
os.write(1, b"patched: %r, second context" % (code() != before))
ucx_library.describe({"TLS": "tcp"})
"""


@pytest.mark.processes
@pytest.mark.parametrize("hooks", [{}, {"UCX_MEM_EVENTS": "yes"}], ids=["ours", "the program's"])
def test_a_new_context_does_not_probe_memory_hooks(hooks: dict[str, str]) -> None:
    environ = os.environ | hooks | {"UCX_MEM_LOG_LEVEL": "debug"}
    said = subprocess.check_output([sys.executable, "-c", WATCH_HEAP], env=environ, text=True)
    first, second = said.split(", second context")
    assert first.endswith(f"patched: {bool(hooks)}")
    assert "sbrk" not in second


CYCLES = """
import asyncio, gc, sys, weakref
from array import array
from p2pkv import InvalidArgument, _native
from p2pkv.transport.rdma import routes
from p2pkv.transport.rdma.ucx_memory import UcxContext
from p2pkv.ucx_transfer import UcxConfig, UcxEngine

def dropped_context(view):
    UcxContext({"TLS": "tcp"}).regions.register(view)

def region(view):
    cycle = [_native.Region(view)]
    cycle.append(cycle)

def interrupted_move(view):
    class Route:
        native = property(sys.exit)
    try:
        routes.move_all(0, {Route(): view}, None)
    except SystemExit as e:
        cycle = e

def rejected_batch(view):
    async def main():
        engine = UcxEngine(UcxConfig(options={"TLS": "tcp"}))
        try:
            engine.write(engine.connect(engine.address, "self"), view)
        except InvalidArgument as e:
            assert "has no bytes" in str(e)
            cycle = e
        await engine.close()
    asyncio.run(main())

gc.disable()
for name in sys.argv[1:]:
    memory = array("Q", [0] * 12)
    globals()[name](memoryview(memory))
    memory = weakref.ref(memory)
    gc.collect()
    assert memory() is None, name
"""


@pytest.mark.processes
def test_collecting_a_cycle_with_a_view_that_native_code_has_used_does_not_crash() -> None:
    cases = "dropped_context", "region", "interrupted_move", "rejected_batch"
    subprocess.run([sys.executable, "-c", CYCLES, *cases], check=True)
