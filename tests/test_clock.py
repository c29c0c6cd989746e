"""Time as nanoseconds."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from storeside import Keyed, S

from p2pkv import clock

HERE = Path(__file__).parent
SOURCES = HERE.parent / "p2pkv"


def test_the_production_clock_is_monotonic() -> None:
    times = [clock.monotonic() for _ in range(1000)]
    assert times == sorted(times)


def test_seconds_are_rounded_to_nanoseconds() -> None:
    assert [clock.seconds(s) for s in (0, 1.5, 1e-9, 4e-10)] == [0, 1_500_000_000, 1, 0]


def test_nanoseconds_come_from_one_clock() -> None:
    """Two of them could not be compared, and only one goes on while the host is suspended."""
    others = re.compile(r"monotonic_ns|CLOCK_(MONOTONIC|BOOTTIME|REALTIME)")
    comments = re.compile(r"^ \* .*", re.MULTILINE)
    found = {
        str(path.relative_to(SOURCES))
        for pattern in ("*.py", "*.c", "*.h")
        for path in SOURCES.rglob(pattern)
        if others.search(comments.sub("", path.read_text()))
    }
    # The timed waits of POSIX threads cannot use it.
    timed_waits = {
        f"_native/{name}.c" for name in ("gil", "disk/disk", "disk/files", "rdma/ucx_mover")
    }
    assert found - timed_waits == {"clock.py", "_native/clock.h"}


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="not Linux")
def test_the_clock_namespace_names_boottime_and_the_time_namespace() -> None:
    """Other processes take our times unchanged if this name equals their own."""
    assert clock.namespace() == f"boottime {os.readlink('/proc/self/ns/time')}"


HOST, ONE, OTHER = (f"boottime time:[{n}]" for n in (4026531834, 4026532001, 4026532002))


@pytest.mark.parametrize(
    ("ours", "theirs", "ahead"),
    [
        ((ONE, None), (ONE, None), 0),
        ((ONE, 5), (OTHER, -2), -7),
        ((ONE, 5), (HOST, None), -5),  # the host's clock needs no offset
        ((HOST, None), (ONE, 5), 5),
        ((HOST, 0), (ONE, None), None),
        ((ONE, None), (HOST, 0), None),
        ((HOST, 0), ("time:[4026531834]", None), None),  # that is CLOCK_MONOTONIC
    ],
)
def test_clocks_of_two_namespaces_are_compared_only_if_both_offsets_are_known(
    monkeypatch: pytest.MonkeyPatch,
    ours: tuple[str, int | None],
    theirs: tuple[str, int | None],
    ahead: int | None,
) -> None:
    monkeypatch.setattr(clock, "namespace", lambda: ours[0])
    monkeypatch.setattr(clock, "offset_ns", lambda: ours[1])
    assert clock.ahead_ns(*theirs) == ahead


READ = """
import socket, sys, time
from p2pkv import _native, clock
from p2pkv._native import index
sys.path.insert(0, sys.argv[1])
from storeside import mapped
slept = clock.monotonic() - time.monotonic_ns() > 3000 * 10**9
a, b = socket.socketpair()
buffer = _native.Pieces.targets([memoryview(bytearray(1))])
assert _native.recv_all(a.fileno(), buffer, clock.monotonic() + 10**7)[1]
reader = index.Reader([mapped(sys.argv[2], *map(int, sys.argv[3:]))])
print(slept, *reader.get([b"old"], 1 << 20))
"""


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="not Linux")
def test_the_indexs_serving_deadline_expires_during_a_host_suspend(tmp_path: Path) -> None:
    compiler = shutil.which("cc")
    if compiler is None:
        pytest.skip("no C compiler")
    library, source = tmp_path / "suspended.so", HERE / "native" / "suspended.c"
    subprocess.run([compiler, "-shared", "-fPIC", "-o", str(library), str(source)], check=True)
    with Keyed() as kv:
        kv.put(b"old", size=3)
        kv.store.publish()
        kv.open_gates(clock.monotonic() + 1000 * S)
        place = [HERE / "helpers", kv.arena.path, kv.arena.size, *kv.arena.index_place]
        for preload, seen in (("", "False [b'old'] []"), (str(library), "True [None] [0]")):
            done = subprocess.run(
                [sys.executable, "-c", READ, *map(str, place)],
                env={**os.environ, "LD_PRELOAD": preload},
                capture_output=True,
                text=True,
                timeout=60,
            )
            assert done.stdout.strip() == seen, done.stderr
