"""Moves over a route, to a peer in a process of its own whose UCX emulates RDMA over TCP."""

from __future__ import annotations

import ctypes
import itertools
import json
import random
import signal
import subprocess
import sys
from array import array
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from p2pkv.clock import MILLISECOND_NS, monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import address_of
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import routes, ucx_library
from p2pkv.transport.rdma.routes import NEVER, MoveFailed, Rdma
from p2pkv.transport.rdma.ucx_library import doctor

OPTIONS = {"TLS": "tcp", "NET_DEVICES": "lo"}
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not doctor(OPTIONS).usable, reason="no UCX here"),
]

KiB, MiB = 1 << 10, 1 << 20
SIZE = 12 * MiB
CONTENT = random.Random(1).randbytes(SIZE)


class Lab:
    """A peer with a route to it, and local memory of which the first half is registered."""

    def __init__(self, peer: subprocess.Popen[bytes]) -> None:
        hello = json.loads(peer.stdout.readline())
        address, handle = bytes.fromhex(hello["address"]), bytes.fromhex(hello["handle"])
        self.peer, self.rdma = peer, Rdma(OPTIONS)
        self.memory = bytearray(2 * SIZE)
        self.registered = address_of(memoryview(self.memory))
        self.loose = self.registered + SIZE
        self.registration = self.rdma.register(self.registered, SIZE)
        self.route = self.rdma.route("peer", wire.Attached(address, handle, SIZE, 1, True), True)

    def move(self, write: bool, pieces: list[tuple[int, int, int]], limits=None) -> None:
        table = array("Q", itertools.chain.from_iterable(pieces))
        self.route.move(write, table, limits or routes.limits(NEVER, silence_ns=NEVER))

    def pause(self) -> None:
        self.peer.send_signal(signal.SIGSTOP)
        stat = Path(f"/proc/{self.peer.pid}/stat")
        wait_for(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", "it is paused")


@contextmanager
def opened_lab() -> Iterator[Lab]:
    command = [sys.executable, Path(__file__).with_name("ucx_peer.py"), str(SIZE), "1"]
    command.append(json.dumps({"options": OPTIONS}))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as peer:
        try:
            lab = Lab(peer)
            wait_for(lambda: lab.route.up, "the probe succeeds")
            assert lab.registration.ready
            yield lab
            lab.route.close()
            lab.registration.close()
        finally:
            peer.kill()


@pytest.fixture
def lab() -> Iterator[Lab]:
    with opened_lab() as lab:
        yield lab
    wait_for(lambda: lab.rdma._thread is None, "the worker is closed")
    lab.rdma.context().close()


def test_threads_concurrently_transfer_registered_and_unregistered_pieces(lab: Lab) -> None:
    """There are more threads than pairs of slots."""
    share = SIZE // 12

    def use(n: int) -> int:
        chance, low = random.Random(n), n * share
        cuts = sorted(chance.choices(range(low, low + share), k=chance.choice([1, 20, 700])))
        spans = list(itertools.pairwise([low, *cuts, low + share]))
        pieces = [(chance.choice([lab.registered, lab.loose]) + a, a, b - a) for a, b in spans]
        views = [memoryview(lab.memory)[at - lab.registered :][:size] for at, _, size in pieces]
        lab.move(False, pieces)
        assert b"".join(views) == CONTENT[low : low + share]
        for view in views:
            view[:] = chance.randbytes(len(view))
        written = b"".join(views)
        lab.move(True, pieces)
        lab.move(False, [(lab.loose + low, low, share)])
        assert lab.memory[SIZE + low :][:share] == written
        return sum(size for at, _, size in pieces if at < lab.loose)

    with ThreadPoolExecutor(12) as threads:
        direct = 2 * sum(threads.map(use, range(12)))
    metrics = lab.rdma.metrics()
    assert (metrics["direct_bytes"], metrics["copied_bytes"]) == (direct, 3 * SIZE - direct)


def test_wrong_pieces_are_refused_before_anything_is_posted(lab: Lab) -> None:
    good = lab.registered, 0, KiB
    for bad, why in [
        ((lab.registered, SIZE - 1, 2), "outside"),
        ((lab.loose - 1, 0, 2), "not registered"),
    ]:
        with pytest.raises(MoveFailed, match=why) as failure:
            lab.move(False, [good, bad], routes.limits(NEVER, direct_only=True))
        assert not failure.value.posted
    assert lab.route.up
    assert lab.memory == bytes(2 * SIZE)


@pytest.mark.parametrize(
    ("end", "kinds"),
    [("silence", "registered loose"), ("deadline", "registered"), ("cancel", "loose")],
)
def test_an_abandoned_transfer_releases_its_memory(lab: Lab, end: str, kinds: str) -> None:
    lab.pause()
    limits = routes.limits(NEVER, silence_ns=100 * MILLISECOND_NS if end == "silence" else NEVER)
    pieces, counts = [(getattr(lab, kind), 0, SIZE) for kind in kinds.split()], lab.route.native
    with ThreadPoolExecutor(1) as thread:
        move = thread.submit(lab.move, False, pieces, limits)
        wait_for(lambda: counts.direct_bytes or counts.copied_bytes, "the move has begun")
        if end == "deadline":
            limits.deadline_ns = monotonic()
        elif end == "cancel":
            routes.cancel(limits)
    with pytest.raises(
        MoveFailed, match="progress" if end == "silence" else "timed out"
    ) as failure:
        move.result()
    assert failure.value.posted
    assert counts.direct_bytes < SIZE, "only a part was in flight"
    assert not lab.route.up
    lab.registration.close()
    assert not lab.rdma.context().regions._all, "no batch keeps the region"
    lab.registration = lab.rdma.register(lab.registered, SIZE)


def test_a_transfer_started_after_its_deadline_fails_and_leaves_the_route_up(lab: Lab) -> None:
    with pytest.raises(MoveFailed, match="timed out"):
        lab.move(False, [(lab.registered, 0, SIZE)], routes.limits(monotonic() - 1))
    assert lab.route.up
    assert lab.memory == bytes(2 * SIZE)


@contextmanager
def stubbed(name: str, result: int = 0) -> Iterator[list[None]]:
    """Replaces a function in the extension's table of UCX functions, and yields its calls."""
    (ffi, _), library, calls = ucx_library.extension(), ucx_library.load(), []
    table = ffi.cast("uintptr_t *", library.native)
    real = ctypes.cast(ctypes.CDLL(library.file)[name], ctypes.c_void_p).value
    slot = next(i for i in itertools.count() if table[i] == real)
    stub = ctypes.CFUNCTYPE(ctypes.c_size_t)(lambda: calls.append(None) or result)
    table[slot] = ctypes.cast(stub, ctypes.c_void_p).value
    try:
        yield calls
    finally:
        table[slot] = real


def time_out_a_read_that_ucx_cannot_abort() -> None:
    routes.DRAIN_NS = 0
    with opened_lab() as lab:
        routes.DRAIN_NS = 600_000 * MILLISECOND_NS  # `stop` waits this long at most.
        lab.rdma.stop()  # Its thread would open another worker.
        lab.pause()
        (_, ucx), mover = ucx_library.extension(), lab.route.native.mover
        with (
            stubbed("ucp_ep_close_nbx", result=1),  # a request that never completes
            stubbed("ucp_mem_unmap") as unmapped,
            pytest.raises(MoveFailed),
        ):
            lab.move(False, [(lab.registered, 0, SIZE)], routes.limits(NEVER, silence_ns=1))
        assert unmapped
        with stubbed("ucp_worker_progress") as polls:
            ucx.p2pkv_ucx_mover_poll(mover, 0)
            assert ucx.p2pkv_ucx_mover_close(mover) == 1
        assert not polls


def test_a_read_that_ucx_cannot_abort_unregisters_its_memory_and_stops_the_worker() -> None:
    """It runs in another process, because such a worker is never freed."""
    subprocess.run([sys.executable, __file__], check=True)


if __name__ == "__main__":
    time_out_a_read_that_ucx_cannot_abort()
