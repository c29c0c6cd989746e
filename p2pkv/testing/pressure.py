"""Keeps the nodes evicting during ``p2pkv failover``, without evicting the keys under test.

This runs only with ``Plan.full``. Filler values, which are never read, force continuous eviction.
Every key whose history is checked is read before each portion of filler is written. Primaries and
backups must therefore evict the filler first, so a miss on a checked key still proves data loss. No
filler is written while a checked key is unreadable, because that key's recency cannot be refreshed.

The exception are hard-pinned values, which are read only at the end. Only their pins protect them.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from itertools import count, islice

from p2pkv import ring
from p2pkv.client import Client
from p2pkv.errors import P2PKVError
from p2pkv.store.objects import extent_bytes
from p2pkv.testing import probe
from p2pkv.testing.recording import RecordedClient
from p2pkv.testing.workload import BLOCK, REGISTER
from p2pkv.types import BucketId, Member

FILLER, PINNED = "f/", "h/"
FILLER_VALUE = bytes(64 << 10)
BATCH = 16
"""The number of filler values in one ``batch_put``."""
PORTIONS = 16
"""Each portion of filler is 1/PORTIONS of the cluster's capacity."""
PAUSE_S = 1.0
"""The pause between two portions of filler."""
FILL_TIMEOUT_S = 60.0
"""The put timeout of the initial fill. It is long, since slow puts are harmless at that point."""
PINNED_FRACTION_MAX = 0.375
"""All pins together take at most this fraction of the smallest node's memory. After a fault, one
node may hold them all, and still needs room for the checked keys and the filler."""
GENERATIONS_KEPT = 8
"""How many past generations of the workload's register keys are kept.

Older keys are read once more and deleted. Otherwise they would fill the memory in a long run.
"""


class Pressure:
    """Writes filler values to keep the nodes evicting.

    ``kv`` writes the filler and refreshes the checked keys, and must read only from primaries.
    ``recorded`` makes the calls that belong in the history: it writes the hard-pinned values, and
    reads and deletes old register keys.
    """

    def __init__(self, kv: Client, recorded: RecordedClient, copies: int) -> None:
        self._kv = kv
        self._recorded = recorded
        self._numbers = count()
        memory = [stats.figures["memory_limit_bytes"] for stats in kv.stats().values()]
        self._capacity_bytes = int(sum(memory)) // min(copies, len(memory))
        self._pinned_bytes_max = PINNED_FRACTION_MAX * min(memory)

    def pin(self, primaries: Mapping[BucketId, Member], bucket_count: int) -> None:
        """Uses up the hard-pin quota of one primary after another. Raises P2PKVError.

        The earlier nodes thus have to keep copies of the later nodes' pins beyond their quotas.
        """
        size, keys = len(FILLER_VALUE), (f"{PINNED}{number}" for number in count())
        left = self._pinned_bytes_max
        for member in sorted(set(primaries.values())):
            node = self._kv.stats()[str(member)].figures
            room = max(0, min(left, node["hard_pin_quota_bytes"] - node["hard_pinned_bytes"]))
            left -= room
            own = (
                key
                for key in keys
                if primaries.get(ring.bucket_of(key.encode(), bucket_count)) == member
            )
            for key in islice(own, int(room) // extent_bytes(size)):
                self._recorded.put(key, "pinned", size, hard_pin=True)

    def fill(self) -> None:
        """Fills every store before the load begins. Raises P2PKVError."""
        self._write(self._capacity_bytes * 3 // 2, FILL_TIMEOUT_S)

    def run(self, stopped: threading.Event) -> None:
        """Writes filler until ``stopped`` is set."""
        while not stopped.wait(PAUSE_S):
            try:
                self._use_judged_keys()
                self._write(self._capacity_bytes // PORTIONS)
            except P2PKVError:
                continue  # a fault is in progress, and the recorded clients show its effect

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
