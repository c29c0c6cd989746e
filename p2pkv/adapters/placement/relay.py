"""Brings a remote hit to a host once, where several of its ranks load the same bytes (MLA).

Each rank fetches a part of each batch and puts it on a node of the host for a few seconds. All
ranks then read the batch from there. They never talk to each other, so none can hang another: a
rank that misses a part after a short wait reads it from where it came.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from xxhash import xxh3_64_hexdigest

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import HASHED, placed_tag
from p2pkv.adapters.placement.homes import home_on
from p2pkv.errors import P2PKVError

PREFIX = b"kv-relay:"
TTL_S = 4.0
"""A copy lives this long, which is too short for a disk to take it (``_native/store/tier.c``)."""
POLL_FIRST_S, POLL_LAST_S = 0.0002, 0.005


class SameRanks(NamedTuple):
    """A rank's place among those on its host that hold the same bytes."""

    place: int = 0
    number: int = 1


class RankRelay:
    """One rank's part in one load, which all ranks know by the same ``name``."""

    def __init__(self, cache: Cache, name: str, ranks: SameRanks, wait_s: float) -> None:
        self._cache = cache
        self._ranks = ranks
        self._wait_s = wait_s
        self._late: set[int] = set()
        """These ranks have been waited for in vain, and are not waited for again."""
        self._buffer = memoryview(b"")
        stem, table = xxh3_64_hexdigest(name.encode()).encode(), cache.client.router.table
        nodes = cache.host.nodes.difference(cache.failing_nodes)
        homes = {home_on(node, stem, table) for node in nodes} - {HASHED} if table else ()
        self._head = b"%s{%s}" % (PREFIX, placed_tag(stem, min(homes))) if homes else b""

    def sources(self, keys: list[bytes], size: int, within: float | None) -> list[bytes]:
        """Returns the key from which to read each value of ``size`` bytes: its copy's or its own.

        All ranks call this with the same keys.
        """
        remote = [i for i, is_local in enumerate(self._cache.host.has(keys)) if not is_local]
        began, sources, (place, number) = time.monotonic(), list(keys), self._ranks
        if self._head:
            self._copy([keys[i] for i in remote if i % number == place], size, within)
        if not (remote and self._head):
            return keys
        now, pause = time.monotonic(), POLL_FIRST_S
        deadline = now + max(self._wait_s, 2 * (now - began))
        while True:
            copies = [self._head + keys[i] for i in remote]
            for i, copy, there in zip(remote, copies, self._cache.present(copies), strict=True):
                sources[i] = copy if there is True else keys[i]
            remote = [i for i in remote if sources[i] is keys[i]]
            awaited = {i % number for i in remote} - self._late - {place}
            if not awaited or time.monotonic() >= deadline:
                self._late |= awaited
                return sources
            time.sleep(pause)
            pause = min(2 * pause, POLL_LAST_S)

    def _copy(self, keys: Sequence[bytes], size: int, within: float | None) -> None:
        if not keys:
            return
        if len(self._buffer) < len(keys) * size:
            self._buffer = memoryview(bytearray(len(keys) * size))
        rows = [self._buffer[i * size : (i + 1) * size] for i in range(len(keys))]
        client, timeout = self._cache.client, self._cache.patience(len(keys) * size)

        def get(items: Sequence[int]) -> list[int | None]:
            some, targets = [keys[i] for i in items], [rows[i] for i in items]
            return client.batch_get_into(some, targets, within=within, timeout=timeout)

        outcomes = zip(keys, rows, self._cache.ask(keys, get), strict=True)
        copies = {self._head + key: row for key, row, outcome in outcomes if outcome == size}
        try:  # As those of a batch job, the copies take at most a tenth of the node.
            client.batch_put(copies, write_once=True, batch=True, ttl=TTL_S, timeout=timeout)
        except P2PKVError:  # The other ranks meet the same, for example with a read-only key.
            self._head = b""
