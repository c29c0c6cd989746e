"""Mock CUDA streams. Work is ordered within a stream, but not across streams."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random

DELAY_MAX_S = 0.002


class FakeStream:
    """A FIFO queue of GPU work.

    Without ``delays``, work runs only when a caller waits for it, which reliably exposes missing
    synchronization. With ``delays``, a background thread also runs the work after random pauses,
    which exposes code that assumes the work has not started yet.
    """

    def __init__(self, delays: Random | None, faults: list[str]) -> None:
        self.device: int | None = None
        """The stream's GPU, or None for a handle that a test made up, which works on any GPU."""
        self._delays, self._faults = delays, faults
        self._work: deque[Callable[[], object]] = deque()
        self._queued = self._done = 0
        self._has_thread = False
        self._queueing, self._running = threading.Lock(), threading.RLock()

    @property
    def is_idle(self) -> bool:
        return self._done == self._queued

    def put(self, work: Callable[[], object]) -> None:
        with self._queueing:
            self._work.append(work)
            self._queued += 1
            if self._delays is not None and not self._has_thread:
                self._has_thread = True
                threading.Thread(target=self._run_alone, args=[self._delays], daemon=True).start()

    def mark(self) -> Callable[[], None]:
        """Returns a function that waits for the work that is queued now."""
        return partial(self._run_until, self._queued)

    def _run_until(self, count: int) -> None:
        while self._done < count:
            # The holder may have gone on to later work, which waits for this thread's stream.
            if self._running.acquire(timeout=DELAY_MAX_S):
                try:
                    if self._done < count:
                        self._run_next()
                finally:
                    self._running.release()

    def _run_next(self) -> None:
        try:
            self._work.popleft()()
        except Exception as error:
            self._faults.append(f"work on a stream has raised {error!r}")
        finally:
            self._done += 1

    def _run_alone(self, delays: Random) -> None:
        while True:
            time.sleep(delays.random() * DELAY_MAX_S)
            with self._queueing:
                if (following := self._done + 1) > self._queued:
                    self._has_thread = False
                    return
            self._run_until(following)
