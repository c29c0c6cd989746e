"""Reads from Linux how busy the cores are, and how much CPU time an engine asks for."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

from .cpu_bound import CoreTimes

SAMPLE_S = 0.25


def _read_core_times() -> CoreTimes:
    """Covers only the cores that this process may use."""
    own = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    idle_ticks = ticks = 0
    for name, *fields in map(str.split, Path("/proc/stat").read_text().splitlines()):
        if name in own:
            times = list(map(int, fields[:8]))  # The later ones are parts of the first two.
            idle_ticks += times[3] + times[4]  # A core that waits for I/O is free too.
            ticks += sum(times)
    return CoreTimes(time.perf_counter(), idle_ticks, ticks)


@contextmanager
def sampled() -> Iterator[list[CoreTimes]]:
    """Fills a list with samples, since only a load's result says when its requests began."""
    samples, ended = [_read_core_times()], threading.Event()

    def sample() -> None:
        while not ended.wait(SAMPLE_S):
            samples.append(_read_core_times())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()
        samples.append(_read_core_times())


class CpuDemand:
    """The CPU time that a process has used, plus the time that one thread has waited for a core.

    That thread is the first to call ``seconds``.
    """

    @cached_property
    def _schedstat(self) -> int | None:
        try:
            return os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        except FileNotFoundError:  # A kernel can be built without it.
            return None

    def seconds(self) -> float:
        if self._schedstat is None:
            return time.process_time()
        return time.process_time() + int(os.pread(self._schedstat, 100, 0).split()[1]) / 1e9
