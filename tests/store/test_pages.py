"""Memory that is taken before it is used. Some tests fill a /dev/shm of their own."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from storeside import named
from untimed import FOREVER_S

from p2pkv.protocol.wire import Status
from p2pkv.store import prefaulting as reserve
from p2pkv.store.arena import Arena
from p2pkv.store.prefaulting import STEP_BYTES
from p2pkv.store.store import Store
from p2pkv.testing.waiting import wait_for

MIB = 1 << 20
AHEAD = 4 * STEP_BYTES
SIZE = 4 * AHEAD


class Host:
    """How much memory there is."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.limit = SIZE
        self.asked = 0
        allocate = os.posix_fallocate

        def limited(fd: int, offset: int, size: int) -> None:
            self.asked += 1
            if offset + size > self.limit:
                raise OSError(errno.ENOSPC, "No space left on device")
            allocate(fd, offset, size)

        monkeypatch.setattr(os, "posix_fallocate", limited)
        monkeypatch.setattr(reserve, "RETRY_S", 0.05)
        for name in ("AHEAD_MAX", "SOON_BYTES"):
            monkeypatch.setattr(reserve, name, AHEAD)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine that is slow to give pages does not count as one that has none."""
    monkeypatch.setattr(reserve, "WAIT_MAX_S", FOREVER_S)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The reserve's time is ``clock.now``, which only the test moves."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(reserve, "time", clock)
    return clock


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(monkeypatch)


@pytest.fixture
def arena(host: Host) -> Iterator[Arena]:
    with Arena.create(SIZE, "reserve") as arena:
        yield arena


def test_pages_are_allocated_a_bounded_distance_ahead_of_use(arena: Arena) -> None:
    wait_for(lambda: arena.reserve.taken == AHEAD)
    assert arena.reserve.reach(AHEAD)
    wait_for(lambda: arena.reserve.taken == 2 * AHEAD)
    assert arena.path.stat().st_blocks * 512 < 2 * AHEAD + STEP_BYTES


def test_reach_blocks_until_the_requested_pages_are_allocated(arena: Arena) -> None:
    assert arena.reserve.reach(SIZE)
    assert arena.reserve.taken == SIZE


def test_a_large_page_allocation_runs_in_the_background(arena: Arena) -> None:
    assert arena.reserve.awaits(SIZE)
    wait_for(lambda: not arena.reserve.awaits(SIZE))
    assert arena.reserve.reach(SIZE)
    assert not arena.reserve.awaits(2 * SIZE), "there will be no more"


def test_a_failed_page_allocation_is_logged_once_and_retried_after_a_delay(
    arena: Arena, host: Host, caplog: pytest.LogCaptureFixture, clock: SimpleNamespace
) -> None:
    wait_for(lambda: arena.reserve.taken == AHEAD)
    host.limit = AHEAD + STEP_BYTES
    assert not arena.reserve.reach(SIZE)
    assert arena.reserve.short
    assert arena.reserve.taken == host.limit
    host.asked = 0
    assert not arena.reserve.reach(SIZE)
    assert host.asked == 0, "not at once"
    clock.now += reserve.RETRY_S
    assert not arena.reserve.reach(SIZE)
    assert host.asked == 1
    host.limit = SIZE
    clock.now += reserve.RETRY_S
    arena.reserve.retry()
    wait_for(lambda: not arena.reserve.short)
    assert arena.reserve.reach(SIZE)
    assert caplog.text.count(f"memory_limit_bytes = {SIZE}: only {AHEAD + STEP_BYTES}") == 1


def test_a_memory_cgroup_is_not_filled(arena: Arena, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel would end the node for it."""
    wait_for(lambda: arena.reserve.taken == AHEAD)
    monkeypatch.setattr(reserve, "headroom", lambda: STEP_BYTES - 1)
    assert not arena.reserve.reach(SIZE)
    assert arena.reserve.taken == AHEAD


@pytest.mark.parametrize("error", [errno.EOPNOTSUPP, errno.ENOSYS])
def test_pages_are_allocated_by_writing_if_fallocate_is_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int
) -> None:
    def unsupported(fd: int, offset: int, size: int) -> None:
        raise OSError(error, os.strerror(error))

    monkeypatch.setattr(os, "posix_fallocate", unsupported)
    with Arena.create(3 * MIB + 5, directory=tmp_path) as arena:
        assert arena.reserve.taken == arena.size
        assert arena.path.stat().st_blocks * 512 >= arena.size
        assert arena.path.read_bytes()[arena.size :] == arena.proof


def test_page_allocation_recovers_from_a_failure_to_start_its_thread(
    arena: Arena, monkeypatch: pytest.MonkeyPatch, clock: SimpleNamespace
) -> None:
    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    wait_for(lambda: not arena.reserve._running)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        assert not arena.reserve.reach(SIZE)
    clock.now += reserve.RETRY_S
    assert arena.reserve.reach(SIZE)


def test_signals_interrupt_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    before = signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
    try:
        for prefault in (False, True):
            with Arena.create(SIZE, "signals", prefault=prefault) as arena:
                assert arena.reserve.reach(SIZE)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_take_all_allocates_the_remaining_pages_only_if_they_fit_the_cgroup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Arena.create(SIZE, "later") as arena:
        monkeypatch.setattr(reserve, "headroom", lambda: SIZE // 2)
        with pytest.raises(OSError, match="cgroup"):
            arena.reserve.take_all()
        assert os.fstat(arena.fd).st_blocks * 512 < SIZE // 2
        assert arena.reserve.reach(AHEAD + STEP_BYTES)
        monkeypatch.setattr(reserve, "headroom", lambda: SIZE - AHEAD)
        arena.reserve.take_all()
        assert arena.reserve.taken == SIZE <= os.fstat(arena.fd).st_blocks * 512


def test_closing_the_arena_stops_page_allocation(host: Host) -> None:
    arena = Arena.create(SIZE, "closed")
    arena.close()
    taken = arena.reserve.taken
    assert not arena.reserve.reach(SIZE)
    arena.reserve.retry()
    assert arena.reserve.taken == taken < SIZE


# --- a store whose host runs out of memory

HAVE, VALUE_BYTES = AHEAD // MIB, MIB - 64


@pytest.fixture
def short(arena, host, make):
    """A store that gets a quarter of what it was promised, and does not know it yet."""
    wait_for(lambda: arena.reserve.taken == AHEAD)
    host.limit = AHEAD
    return make(arena)


def test_a_store_shrinks_to_the_available_memory_and_grows_when_it_returns(short, host) -> None:
    short.fill(named(range(2 * HAVE)), size=VALUE_BYTES)
    assert (short.stats.objects, short.stats.size_bytes) == (HAVE, AHEAD)
    assert short.stats.hard_pin_quota_bytes == AHEAD // 4
    host.limit = SIZE
    wait_for(lambda: short.store.reap(1) == 0 and short.stats.size_bytes == SIZE)
    short.fill(named(range(HAVE), "more"), size=VALUE_BYTES)
    assert short.stats.objects == 2 * HAVE


def test_a_batch_stalls_the_values_that_exceed_the_available_memory(short) -> None:
    statuses = short.put(*named(range(HAVE + 2)), size=VALUE_BYTES)
    assert statuses == [Status.OK] * HAVE + [Status.STALLED] * 2


def test_more_pages_are_allocated_if_another_thread_uses_them_up(arena, make, monkeypatch) -> None:
    """Else a learner would go without objects that it has room for."""
    kv, take_pages = make(arena), Store.take_pages

    def outrun(store: Store, more_bytes: int) -> None:
        take_pages(store, more_bytes)
        monkeypatch.setattr(Store, "take_pages", lambda *_: None)
        kv.put(b"other", size=kv.stats.hole_bytes - MIB - 64)
        monkeypatch.setattr(Store, "take_pages", take_pages)

    monkeypatch.setattr(Store, "take_pages", outrun)
    assert kv.put(*named(range(3)), size=VALUE_BYTES) == [Status.OK] * 3
    assert not kv.missing(named(range(3)))


OWN_MEMORY = (
    "unshare",
    "--mount",
    "sh",
    "-c",
    'mount -t tmpfs -o size=96m none /dev/shm && exec "$@"',
    "sh",
)
"""What comes after it has a small /dev/shm of its own."""


def _why_not() -> str:
    if os.geteuid() or not shutil.which("unshare"):
        return "own mounts need root and the program unshare"
    done = subprocess.run([*OWN_MEMORY, "true"], capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


FILLED = """
import contextlib, mmap, os, sys
from pathlib import Path
from p2pkv.store.arena import Arena
from p2pkv.store.store import Store

MIB = 1 << 20
with Arena.create(80 * MIB, "filled", prefault=False, index_bytes=MIB,
                  huge_pages=sys.argv[1] == "huge") as arena:
    store = Store(arena, bucket_count=1, metadata_limit_bytes=16 * MIB, index_bytes=MIB)
    store.open_bucket(0)
    with open("/dev/shm/other", "wb", buffering=0) as other, contextlib.suppress(OSError):
        while other.write(bytes(MIB)):
            pass
    with open(arena.path, "r+b") as file:
        client = memoryview(mmap.mmap(file.fileno(), arena.size))
    stored = 0
    for i in range(200):
        [item] = store.allocate_batch([0], [b"%d" % i], [MIB], 1)
        if not isinstance(item, int):
            client[item.offset : item.offset + MIB] = bytes([i]) * MIB  # ends who has no page there
            stored += not store.commit_batch([item], 1)[0]
    kept = [i for i in range(200) if store.find(0, b"%d" % i, 1)]
    assert all(store.value(store.find(0, b"%d" % i, 1))[0] == i for i in kept)
    for i in range(20_000):  # more than the index has pages for
        assert store.commit_batch(store.allocate_batch([0], [b"%40d" % i], [1], 1), 1) == [0]
    store.validate()
    print(stored, len(kept), kept[-1])
"""


@pytest.mark.long_unless("small")
@pytest.mark.processes
@pytest.mark.skipif(bool(_why_not()), reason=_why_not() or "none")
@pytest.mark.parametrize("pages", ["small", "huge"])
def test_a_full_file_system_crashes_neither_store_nor_client(pages: str) -> None:
    command = [*OWN_MEMORY, sys.executable, "-c", FILLED, pages]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    stored, kept, last = map(int, done.stdout.split())
    assert (stored, last) == (200, 199)
    assert 2 <= kept < 80


def test_slow_page_allocation_causes_eviction_instead_of_blocking_puts(
    arena, make, monkeypatch
) -> None:
    wait_for(lambda: not arena.reserve._running)
    monkeypatch.setattr(reserve, "WAIT_MAX_S", 0.05)
    kv = make(arena)
    goes_on, allocate = threading.Event(), os.posix_fallocate

    def slow(fd: int, offset: int, size: int) -> None:
        goes_on.wait(60)
        allocate(fd, offset, size)

    monkeypatch.setattr(os, "posix_fallocate", slow)
    kv.fill(named(range(2 * HAVE)), size=VALUE_BYTES)
    assert kv.stats.objects == HAVE, "older ones are evicted for them"
    assert not kv.store.awaits(SIZE), "nobody is to come again for it"
    goes_on.set()
    wait_for(lambda: kv.store.reap(1) == 0 and kv.stats.size_bytes == SIZE)
