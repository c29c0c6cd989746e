"""Moves over a route, to a peer in a process of its own whose UCX emulates RDMA over TCP."""

from __future__ import annotations

import itertools
import json
import random
import signal
import subprocess
import sys
from array import array
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pkv.clock import MILLISECOND_NS, monotonic
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import address_of
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma import routes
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


@pytest.fixture
def lab() -> Iterator[Lab]:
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


@pytest.mark.parametrize("end", ["silence", "deadline", "cancel"])
def test_an_abandoned_transfer_releases_its_memory(lab: Lab, end: str) -> None:
    lab.pause()
    limits = routes.limits(NEVER, silence_ns=100 * MILLISECOND_NS if end == "silence" else NEVER)
    pieces = [(lab.registered, 0, SIZE), (lab.loose, 0, SIZE)]
    with ThreadPoolExecutor(1) as thread:
        move = thread.submit(lab.move, False, pieces, limits)
        wait_for(lambda: lab.route.native.direct_bytes, "the move has begun")
        if end == "deadline":
            limits.deadline_ns = monotonic()
        elif end == "cancel":
            routes.cancel(limits)
    with pytest.raises(
        MoveFailed, match="progress" if end == "silence" else "timed out"
    ) as failure:
        move.result()
    assert failure.value.posted
    assert not lab.route.up
    lab.registration.close()
    assert not lab.rdma.context().regions._all, "no batch keeps the region"
    lab.registration = lab.rdma.register(lab.registered, SIZE)


def test_a_transfer_started_after_its_deadline_fails_and_leaves_the_route_up(lab: Lab) -> None:
    with pytest.raises(MoveFailed, match="timed out"):
        lab.move(False, [(lab.registered, 0, SIZE)], routes.limits(monotonic() - 1))
    assert lab.route.up
    assert lab.memory == bytes(2 * SIZE)
