"""An injectable monotonic clock, in nanoseconds.

Leases, deadlines and expiry use the same clock, in Python and in C (``_native/clock.h``), so that
their times can be compared. Times from another process are comparable only if that process is on
the same host and in the same time namespace (see ``ahead_ns``).
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Final, Protocol

MILLISECOND_NS = 1_000_000
SECOND_NS = 1_000_000_000

Seconds = float | timedelta
"""A duration, as the public calls take it."""


class Clock(Protocol):
    """A callable that returns monotonic nanoseconds from an arbitrary origin."""

    def __call__(self) -> int: ...


_BOOTTIME: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", None)

monotonic: Clock = (
    time.monotonic_ns if _BOOTTIME is None else partial(time.clock_gettime_ns, _BOOTTIME)
)
"""The production clock.

Unlike Linux's CLOCK_MONOTONIC it keeps running while the host is suspended. Fencing relies on that,
since other nodes may have taken over meanwhile.
"""


_OF_THE_HOST = "boottime time:[4026531834]"
"""What ``namespace`` returns in the initial time namespace, whose inode number is a Linux constant
(PROC_TIME_INIT_INO).
"""


def namespace() -> str:
    """Returns an id of this process's time namespace, which may differ between containers."""
    try:
        whose = os.readlink("/proc/self/ns/time")
    except OSError:
        whose = ""
    return whose if _BOOTTIME is None else f"boottime {whose}"


def offset_ns() -> int | None:
    """Returns how far this process's clock is ahead of the host's, or None if unknown.

    A time namespace fixes that offset before its first process enters it.
    """
    with suppress(OSError, ValueError):
        # The file describes the children's namespace, which differs from ours after ``unshare``.
        if os.readlink("/proc/self/ns/time") == os.readlink("/proc/self/ns/time_for_children"):
            with open("/proc/self/timens_offsets", encoding="ascii") as file:
                for name, whole, nanoseconds in map(str.split, file):
                    if name in ("boottime", str(_BOOTTIME)):  # Linux 5.6 numbers the clocks
                        return int(whole) * SECOND_NS + int(nanoseconds)
    return None


def ahead_ns(name: str, offset: int | None) -> int | None:
    """Returns how far the clock of another process on this host is ahead of ours; None if unknown.

    ``name`` and ``offset`` are the results of ``namespace`` and ``offset_ns`` in that process.
    """
    ours = namespace()
    if name == ours:
        return 0
    here = 0 if ours == _OF_THE_HOST else offset_ns()
    there = 0 if name == _OF_THE_HOST else offset
    return None if here is None or there is None else there - here


def in_seconds(duration: Seconds) -> float:
    """Converts a timedelta to seconds. Anything else is returned as it is."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def seconds(value: float) -> int:
    """Returns ``value`` seconds in nanoseconds."""
    return round(value * SECOND_NS)
