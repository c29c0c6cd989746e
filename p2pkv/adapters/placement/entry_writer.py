"""Writes directory entries in the background, coalescing them into batches.

A directory entry is a small value that tells other hosts where saved blocks are stored (see
``directory.py``). ``Placer`` queues the entries when it chooses the blocks' node.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import JoinedJobs
from p2pkv.adapters.cache.outcomes import TROUBLE, attempt
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.placement.chains import BlockLocations, spare_keys
from p2pkv.adapters.placement.directory import RUNS_BACK, DirectoryEntry
from p2pkv.errors import P2PKVError

log = logs.logger(__name__)


class NewEntries(NamedTuple):
    """Entries of one chain that are yet to be written."""

    keys: dict[int, bytes]
    stale: set[int]
    """The positions that may already have an entry, which must be deleted first."""
    vital: set[int]
    """The positions at which the chain moves to another node. Readers cannot guess that node, so
    these entries also get a spare copy."""
    known: BlockLocations
    run: int
    announces: bool


class EntryWriter:
    """Batches directory entries, and writes them on the cache's store threads. Thread-safe.

    ``lost`` is called with the number of dropped or rejected entries.
    """

    def __init__(
        self, cache: Cache, engine: int, ttl_s: float | None, lost: Callable[[int], None]
    ) -> None:
        self._cache, self._engine, self._ttl_s, self._lost = cache, engine, ttl_s, lost
        self._failure_log = FailureLog(log)
        self._jobs = JoinedJobs(cache.store_pool, self._write, self._drop)
        self._replacements = JoinedJobs(cache.store_pool.deletes, self._write, self._drop)

    def submit(self, entries: NewEntries) -> None:
        (self._replacements if entries.stale else self._jobs).submit(entries)

    def _drop(self, waiting: Sequence[NewEntries], why: str) -> None:
        self._failure_log.report_dropped("directory entry", why)
        self._lost(sum(len(each.keys) for each in waiting))

    def _write(self, waiting: Sequence[NewEntries]) -> None:
        values: dict[bytes, bytes] = {}
        stale_keys: set[bytes] = set()
        vital_keys: list[bytes] = []
        for keys, stale, vital, known, run, announces in waiting:
            now = max(time.time_ns(), known.newest_ns + 1)
            for at, key in keys.items():
                homes = known.homes(range(max(0, at - RUNS_BACK * run), at + 1))
                entry = DirectoryEntry.of(
                    homes, now, announces=announces, engine=self._engine, recalls=known.recalls
                )
                values[key] = entry.encode()
            stale_keys.update(keys[at] for at in stale)
            vital_keys += [keys[at] for at in vital]
        spares = self._spares(vital_keys)
        stale_keys.update([spare for spare, key in spares.items() if key in stale_keys])
        errors = self._put(values | {s: values[key] for s, key in spares.items()}, [*stale_keys])
        failed = [key for key in errors if key in values]
        spares = self._spares([key for key in failed if isinstance(errors[key], TROUBLE)])
        again = self._put({s: values[key] for s, key in spares.items()}, [*spares])
        if lost := len(failed) - len(spares) + len(again):
            self._failure_log.report_outcomes("directory entry", [errors[key] for key in failed])
            self._lost(lost)

    def _spares(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Returns a mapping from each entry's spare key to its regular key."""
        table = self._cache.client.router.table
        return dict(zip(spare_keys(keys, table), keys, strict=False)) if table else {}

    def _put(self, entries: Mapping[bytes, bytes], stale: list[bytes]) -> dict[bytes, P2PKVError]:
        """Writes directory entries, and returns the errors by key.

        Entries are write-once, since only write-once values are served by backups and hot copies,
        and survive when a node rejoins after its restart timeout. A write-once value cannot be
        overwritten, so the ``stale`` keys are deleted first.
        """
        cache, keys = self._cache, list(entries)

        def put(items: Sequence[int]) -> list[int]:
            some, timeout = (
                {keys[i]: entries[keys[i]] for i in items},
                cache.config.transfer_timeout_s,
            )
            return cache.client.batch_put(some, write_once=True, ttl=self._ttl_s, timeout=timeout)

        def delete(items: Sequence[int]) -> list[bool]:
            some = [stale[i] for i in items]
            return cache.client.batch_delete(some, timeout=cache.config.transfer_timeout_s)

        # A replacement times out if the node's drive is slow, which must not suspend the saves.
        send = cache.calls.write_uncounted if stale else cache.ask
        if stale:
            attempt(stale, lambda: send(stale, delete))
        outcomes = attempt(keys, lambda: send(keys, put)) if keys else []
        return {k: o for k, o in zip(keys, outcomes, strict=True) if isinstance(o, P2PKVError)}
