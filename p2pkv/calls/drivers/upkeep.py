"""A background thread that releases a blocking client's unused resources while it is idle."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from p2pkv.host import uwsgi

UPKEEP_S: Final = 0.5
"""The interval between cleanups. It is short enough to unmap an exited node's memory before the
restarted node needs that space."""
STOP_S: Final = 2.0
"""How long ``stop`` waits for a running round."""


class Upkeep:
    """Calls ``work`` every UPKEEP_S, from ``start`` to ``stop``."""

    def __init__(self, work: Callable[[], None]) -> None:
        self.started = False
        self._pid = os.getpid()
        # The class is looked up now, since gevent may have replaced it after the import.
        self._stops: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._thread = threading.Thread(
            target=self._run, args=(work,), name="p2pkv-upkeep", daemon=True
        )
        self._once = threading.Lock()

    def start(self) -> None:
        """Starts the thread. Idempotent and thread-safe."""
        if self._once.acquire(blocking=False) and not uwsgi.is_master():
            self.started = True
            with suppress(RuntimeError):  # the process may have no more threads
                self._thread.start()

    def stop(self) -> None:
        """Stops the thread, and waits for it for at most STOP_S.

        The wait is bounded to avoid a deadlock: a signal handler may call this while its thread
        holds a lock that ``work`` needs.
        """
        self._stops.put(None)
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(STOP_S)

    def _run(self, work: Callable[[], None]) -> None:
        while True:
            try:
                return self._stops.get(timeout=UPKEEP_S)
            except queue.Empty:
                pass
            # A greenlet survives a fork. It sleeps there, since its exit would log an error.
            if os.getpid() != self._pid:
                return self._stops.get()
            work()
