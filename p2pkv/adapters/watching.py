"""Keeps an engine's ledger true to the cluster, for its cache events (docs/routers.md)."""

from __future__ import annotations

import random
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import groupby

from p2pkv import clock
from p2pkv.adapters.ledger import Keys, Ledger
from p2pkv.client import Client
from p2pkv.errors import BatchError, P2PKVError
from p2pkv.operations.removals import RemovalCursor, RemovedKeys

BLOCKS_MAX = 1 << 18
EVERY_S = 0.5
TIMEOUT_S = 1.0
CHUNK = 1024
"""Blocks or hashes that are handled at once, under the lock that the engine needs too."""
SWEEP_CHUNKS = 8
"""In one ``look``."""


class Watcher:
    """Tells which blocks routers must hear of. Only ``look`` waits for the cluster."""

    def __init__(self, client: Client, blocks_max: int = BLOCKS_MAX) -> None:
        self._client = client
        self._ledger = Ledger(blocks_max)
        self._cursor = RemovalCursor()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="p2pkv-watcher", daemon=True)

    def stored(self, blocks: Sequence[bytes], keys: Sequence[Keys], start: int = 0) -> list[range]:
        """These blocks, from ``start`` of a chain on, were saved or found; the runs of new ones."""
        with self._lock:
            news = self._ledger.add(blocks, keys)
        runs = []
        for new, alike in groupby(news):
            stop = start + len(list(alike))
            if new:
                runs.append(range(start, stop))
            start = stop
        return runs

    def take_removed(self) -> set[bytes]:
        """Blocks that were told as stored, and are gone."""
        with self._lock:
            return self._ledger.take_gone()

    def remove_all(self) -> None:
        with self._lock:
            self._ledger.remove_all()

    def look(self) -> None:
        """Ask the nodes what has left, and check the blocks in doubt. By one thread."""
        with suppress(P2PKVError):  # no ring: the first one is a gap
            hashes, gap = self._client.removals(self._cursor, timeout=TIMEOUT_S)
            for at in range(0, len(hashes) + 1, CHUNK):
                with self._lock:
                    self._ledger.doubt(RemovedKeys(hashes[at : at + CHUNK], gap))
        for _ in range(SWEEP_CHUNKS):
            with self._lock:
                self._ledger.sweep(CHUNK, clock.monotonic())
        for _ in range(0, self._ledger.doubted, CHUNK):
            if not self._closed.is_set():
                self._check()

    def _check(self) -> None:
        with self._lock:
            asked = self._ledger.ask(CHUNK)
        there = self._exists([key for keys in asked.values() for key in keys])
        with self._lock:
            self._ledger.answered(there, clock.monotonic())

    def _exists(self, keys: list[bytes]) -> Mapping[bytes, object]:
        """Not through the Cache: these are no lookups to count, and must open no breaker."""
        try:
            return dict(zip(keys, self._client.batch_exists(keys, timeout=TIMEOUT_S), strict=True))
        except BatchError as e:
            return dict(zip(keys, e.results, strict=True))
        except P2PKVError:
            return {}

    def start(self) -> None:
        """Have a thread ``look`` until ``close``."""
        self._thread.start()

    def _run(self) -> None:
        while not self._closed.wait(EVERY_S * random.uniform(0.5, 1.0)):
            self.look()

    def close(self) -> None:
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(2 * TIMEOUT_S)
