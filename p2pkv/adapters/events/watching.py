"""Detects which stored blocks an engine must report to routers as added or removed.

``Watcher`` records the blocks that the engine saves or finds, and polls the nodes to learn when
those blocks are gone. The adapter publishes these additions and removals as KV cache events. See
docs/routers.md.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from random import SystemRandom

from p2pkv import clock
from p2pkv.adapters.events.ledger import SWEEP_EVERY_NS, Keys, Ledger
from p2pkv.client import Client
from p2pkv.client_access import ClientAccess, RemovalCursor, RemovedKeys
from p2pkv.errors import BatchError, P2PKVError

BLOCKS_MAX = 1 << 18
EVERY_S = 0.5
TIMEOUT_S = 1.0
CHUNK = 1024
"""This many blocks or hashes are handled per batch, under the lock that the engine needs too."""
SWEEP_CHUNKS = 8
"""One ``look`` sweeps this many chunks of blocks."""
FOLLOWED_NS = 3 * SWEEP_EVERY_NS
"""A bucket's nodes are polled for removals for this long after a block in it was last verified.
Each block is verified when it is announced, and then by every sweep.
"""


class Watcher:
    """Finds the stores and removals that must be reported to routers.

    Only ``look`` waits for the cluster.
    """

    def __init__(self, client: Client, blocks_max: int = BLOCKS_MAX) -> None:
        self._client = client
        self._ledger = Ledger(blocks_max, client.tenant_prefix)
        self._cursor = RemovalCursor()
        self._checked_ns: dict[int, int] = {}
        """When a block was last checked, by bucket."""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="p2pkv-watcher", daemon=True)

    def stored(
        self,
        blocks: Sequence[bytes],
        keys: Sequence[Keys],
        start: int = 0,
        media: Sequence[str] = (),
    ) -> list[range]:
        """Records consecutive blocks that were saved or found, from block ``start`` of a prompt.

        Returns the ranges of block indices that need a store event. If ``media`` gives each block's
        medium, all blocks of a range have the same medium.
        """
        media = media or [""] * len(blocks)
        with self._lock:
            news = self._ledger.add(blocks, keys, media)
        runs = []
        for (new, _), alike in groupby(zip(news, media, strict=True)):
            stop = start + len(list(alike))
            if new:
                runs.append(range(start, stop))
            start = stop
        return runs

    def take_removed(self) -> set[bytes]:
        """Returns the blocks that were announced as stored and have gone since the last call."""
        return set().union(*self.take_removed_by_medium().values())

    def take_removed_by_medium(
        self, comes_back: Callable[[bytes], bool] | None = None
    ) -> dict[str, set[bytes]]:
        """Like ``take_removed``, but groups the blocks by medium.

        A missing block is not reported if ``comes_back(block)`` says that it will be saved again.
        """
        with self._lock:
            return self._ledger.take_gone(comes_back)

    def remove_all(self) -> None:
        with self._lock:
            self._ledger.remove_all()

    def look(self) -> None:
        """Polls the nodes of announced blocks for removals, and checks unverified blocks.

        Only one thread may call it.
        """
        since = clock.monotonic() - FOLLOWED_NS
        self._checked_ns = {bucket: at for bucket, at in self._checked_ns.items() if at > since}
        # A newly polled node first reports a gap, which triggers a sweep. So removals from before
        # the polling began are not missed.
        self._cursor.buckets = self._checked_ns.keys()
        with suppress(P2PKVError):  # Without a ring, the next response counts as a gap.
            hashes, gap = self._client.removals(self._cursor, timeout=TIMEOUT_S)
            for at in range(0, len(hashes) + 1, CHUNK):
                with self._lock:
                    self._ledger.mark_unverified(RemovedKeys(hashes[at : at + CHUNK], gap))
        for _ in range(SWEEP_CHUNKS):
            with self._lock:
                self._ledger.sweep(CHUNK, clock.monotonic())
        for _ in range(0, self._ledger.unverified, CHUNK):
            if not self._closed.is_set():
                self._check()

    def _check(self) -> None:
        with self._lock:
            queried = self._ledger.ask(CHUNK)
        keys = [key for of_block in queried.values() for key in of_block]
        there = self._exists(keys)
        if self._client.router.table:
            buckets = ClientAccess(self._client).buckets(keys)
            self._checked_ns.update(dict.fromkeys(buckets, clock.monotonic()))
        with self._lock:
            self._ledger.answered(there, clock.monotonic())

    def _exists(self, keys: list[bytes]) -> Mapping[bytes, object]:
        """Bypasses the Cache, since these lookups must not count as hits or failures."""
        try:
            return dict(zip(keys, self._client.batch_exists(keys, timeout=TIMEOUT_S), strict=True))
        except BatchError as e:
            return dict(zip(keys, e.results, strict=True))
        except P2PKVError:
            return {}

    def start(self) -> None:
        """Starts a thread that calls ``look`` until ``close``."""
        self._thread.start()

    def _run(self) -> None:
        while not self._closed.wait(EVERY_S * SystemRandom().uniform(0.5, 1.0)):
            self.look()

    def close(self) -> None:
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(2 * TIMEOUT_S)
