"""Kills or pauses the node while the measured requests run."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from lib.compare.processes import StoreFailed

from .arms import Store
from .counters import Counters
from .workloads import KILLED

BEGINS_AT_STEP = 60
"""A count of steps puts the fault at the same point of the load, however fast the machine is."""
PAUSE_S = 5.0
POLL_S = 0.02


@contextmanager
def injected(fault: str, store: Store, counters: Counters) -> Iterator[None]:
    """Raises StoreFailed if the block ends before the fault, since its figures would mislead."""
    ended = threading.Event()

    def inject() -> bool:
        while counters.steps < BEGINS_AT_STEP:
            if ended.wait(POLL_S):
                return False
        if fault == KILLED:
            store.kill_node()
        else:
            store.node.pause()
            ended.wait(PAUSE_S * counters.slowdown)
            store.node.resume()
        return True

    with ThreadPoolExecutor(1) as thread:
        has_happened = thread.submit(inject)
        try:
            yield
        finally:
            ended.set()
    if not has_happened.result():
        raise StoreFailed(f"the requests ended before the node was {fault}")
