"""Keeps the storage's threads out of the scheduler's way while it prepares a step.

SGLang hands out lookups, loads and saves at the beginning of a step, and reads their results at the
beginning of the next. Each of the scheduler's many calls of torch would hand the GIL to them, while
the GPU may be waiting for the step. After its launch, the scheduler waits for the GPU instead.
"""

from __future__ import annotations

import threading
import time
from typing import Any

from p2pkv.adapters.sglang.wrapping import follow, precede

WAIT_MAX_S = 0.012
"""Calls begin this long after the beginning of a step at the latest. A launch that takes longer has
given the GPU work by then."""


class Launches:
    """Make it on the scheduler's thread. Only other threads wait."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, self._scheduler_thread = scheduler, threading.get_ident()
        self._launched = threading.Event()
        self._launched.set()
        self._deadline = 0.0

    def install(self) -> None:
        """Does nothing if SGLang lacks these methods, since that only costs some speed."""
        cache = self._scheduler.tree_cache
        if hasattr(self._scheduler, "run_batch") and hasattr(cache, "check_hicache_events"):
            follow(self._scheduler, "run_batch", lambda _: self._launched.set())
            precede(cache, "check_hicache_events", lambda _: self._step_begins())

    def _step_begins(self) -> None:
        if getattr(self._scheduler, "last_batch", None) is None:  # The engine waits for the store.
            self._launched.set()
        elif self._launched.is_set():
            self._deadline = time.monotonic() + WAIT_MAX_S
            self._launched.clear()

    def wait(self) -> None:
        """Returns when the present step is launched."""
        if not self._launched.is_set() and threading.get_ident() != self._scheduler_thread:
            self._launched.wait(max(0.0, self._deadline - time.monotonic()))
