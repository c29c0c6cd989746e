"""Keeps the stores of the fault harness full, and keeps the keys that are judged in use.

Filler values, which nobody reads, turn the memory over. Before each portion of them every judged
key is read. So eviction has no right to any of those, on a primary or on a backup, and a miss still
proves a loss. While a key cannot be read no filler is written.
"""

from __future__ import annotations

import threading
from itertools import count

from p2pkv.client import Client
from p2pkv.errors import P2PKVError
from p2pkv.testing import probe
from p2pkv.testing.recording import RecordedClient
from p2pkv.testing.workload import BLOCK, REGISTER

FILLER = "f/"
FILLER_VALUE = bytes(64 << 10)
BATCH = 16
"""This many filler values are put at once."""
PORTIONS = 16
"""This many portions of filler turn the memory over."""
PAUSE_S = 1.0
"""The time between two portions."""
FILL_TIMEOUT_S = 60.0
"""The timeout of each put before the load begins, when a slow one is no finding."""
GENERATIONS_KEPT = 8
"""Older registers are read a last time and deleted, or they would fill the memory in a long run."""


class Pressure:
    """``kv`` reads only from primaries. ``recorded`` makes the calls that go into the history."""

    def __init__(self, kv: Client, recorded: RecordedClient, copies: int) -> None:
        self._kv = kv
        self._recorded = recorded
        self._numbers = count()
        memory = [told.figures["memory_limit_bytes"] for told in kv.stats().values()]
        self._capacity_bytes = int(sum(memory)) // min(copies, len(memory))

    def fill(self) -> None:
        """Fills every store before the load begins. Raises P2PKVError."""
        self._write(self._capacity_bytes * 3 // 2, FILL_TIMEOUT_S)

    def run(self, stopped: threading.Event) -> None:
        """Turns the memory over until ``stopped`` is set."""
        while not stopped.wait(PAUSE_S):
            try:
                self._use_judged_keys()
                self._write(self._capacity_bytes // PORTIONS)
            except P2PKVError:
                continue  # a fault is under way, and the recorded clients show what it does

    def _write(self, size: int, timeout_s: float | None = None) -> None:
        for _ in range(1 + size // (BATCH * len(FILLER_VALUE))):
            keys = [f"{FILLER}{next(self._numbers)}" for _ in range(BATCH)]
            self._kv.batch_put(dict.fromkeys(keys, FILLER_VALUE), timeout=timeout_s)

    def _use_judged_keys(self) -> None:
        prefixes = REGISTER, BLOCK, probe.PREFIX
        keys = [key.decode() for prefix in prefixes for key, _ in self._kv.scan_keys(prefix)]
        self._kv.batch_get(keys)
        generations = {key: int(key.split("/")[1]) for key in keys if key.startswith(REGISTER)}
        oldest = max(generations.values(), default=0) - GENERATIONS_KEPT
        for key, generation in generations.items():
            if generation < oldest and self._recorded.get(key).acknowledged:
                self._recorded.delete(key)
