"""What tests use in place of a stopwatch, whose readings would depend on the machine."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable

FOREVER_S = 3600.0
"""Longer than a test's own timeout: code that waits for a deadline this far away fails the test."""


def releases_the_gil(call: Callable[[], object]) -> bool:
    """Returns whether another thread gets to run during ``call``, which is repeated until then."""
    started, ran = threading.Lock(), threading.Event()
    interval = sys.getswitchinterval()

    def run() -> None:
        with started:
            ran.set()

    started.acquire()
    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    sys.setswitchinterval(FOREVER_S)  # from here on the other thread gets only what is given away
    try:
        started.release()
        until = time.monotonic() + 60
        while not ran.is_set() and time.monotonic() < until:
            call()
        return ran.is_set()
    finally:
        sys.setswitchinterval(interval)
        thread.join()


def calls_made_by(call: Callable[[], object]) -> int:
    """Counts the calls of Python's and C's functions: a measure of work that is always the same."""
    count = 0

    def note(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        call()
    finally:
        sys.setprofile(before)
    return count
