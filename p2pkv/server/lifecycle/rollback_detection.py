"""Lets a restarted node detect that etcd was rolled back, for example by restoring a backup.

A restarted node uses each bucket's epoch, a number that rises with each new primary, to decide
whether its stored values are still current (``store/recovery.py``), but after a rollback, epoch
numbers can repeat. So the node writes an etcd key that no other node writes. The revision of that
write is a *receipt*. The node saves its latest receipt with its values, on disk and in the memory
that it keeps for a warm restart. If the key has an older revision at the next start, etcd has lost
data.

A node with a disk or with ``on_stop = keep`` takes a receipt at startup and shutdown, when the etcd
record of one of its buckets changes, and about once a minute while new values are being stored. So
it has a recent receipt even if etcd is unavailable at shutdown.
"""

from __future__ import annotations

import asyncio
import logging

from p2pkv import clock
from p2pkv.cluster.membership.timer_coalescing import Pause
from p2pkv.cluster.metadata.disk_board import DiskBoard
from p2pkv.cluster.metadata.records import View
from p2pkv.config import NodeConfig
from p2pkv.errors import P2PKVError
from p2pkv.store.disk import folders
from p2pkv.store.kept_memory import Description
from p2pkv.store.store import Store
from p2pkv.types import BucketId

log = logging.getLogger("p2pkv.node")

LOOK_S = 0.5
WRITING_NS = 60 * clock.SECOND_NS
"""The interval between receipts while values are being stored but no bucket record changes."""


class RollbackDetector:
    """Writes a process's receipts to etcd, and tracks which bucket epochs the latest one covers."""

    def __init__(
        self,
        config: NodeConfig,
        board: DiskBoard,
        store: Store,
        view: View,
        trust_records: folders.DiskTrustRecords | None,
        adopted: Description | None,
    ) -> None:
        self.are_allowed = trust_records is not None
        """False if the etcd user lacks permission to write receipts. The node then uses none."""
        self.last = adopted.receipt if adopted else 0
        self._covered = dict(view.buckets) if adopted else {}
        """The bucket records that the node had seen before its latest receipt."""
        self._config = config
        self._board = board
        self._store = store
        self._removed: set[str] = set()
        """The disk directories whose removal has already been logged."""

    async def run(self, view: View, pause: Pause) -> None:
        """Takes receipts until it is cancelled."""
        covered, stored, taken_ns = None, 0, 0
        while True:
            records, now = self._records(view), clock.monotonic()
            if records != covered or (now - taken_ns > WRITING_NS and self._stored() != stored):
                stored, taken_ns = self._stored(), now
                try:
                    await self.take(view)
                    covered = records
                except P2PKVError as e:
                    log.debug("could not write this node's receipt to etcd: %s", e)
            await pause(LOOK_S)

    async def take(self, view: View) -> None:
        """Takes a new receipt, and stores it on the disk if there is one. Raises P2PKVError."""
        known = dict(view.buckets)
        self.last, self._covered = await self._board.new_receipt(self._config.node_id), known
        if tier := self._store.tier:
            await asyncio.get_running_loop().run_in_executor(
                tier.threads, self._write, self.last, frozenset(self._store.buckets)
            )

    def taint_uncovered(self, view: View) -> None:
        """Makes the next process drop kept memory of buckets whose epoch postdates the receipt.

        It could not detect an etcd rollback that undoes such an epoch.
        """
        if not (self.are_allowed and self._store.dormant):
            return
        for bucket, found in view.buckets.items():
            covered = self._covered.get(bucket)
            if covered is None or covered.record.epoch != found.record.epoch:
                self._store.dormant.notes.pop(bucket, None)

    def _write(self, receipt: int, held: frozenset[int]) -> None:
        """Writes the receipt to disk, and the list of held buckets for ``p2pkv disk check``."""
        folders.keep_receipt(self._config.disk_path[0], receipt)
        folders.keep_held(self._config.disk_path, held, self._store.bucket_count)
        for path in set(self._config.disk_path) - self._removed:
            if folders.is_removed(path):
                self._removed.add(path)
                log.warning(
                    "the files of the disk tier in %s were removed. This node still serves from "
                    "the open files; when it exits, their blocks are lost and their space is freed",
                    path,
                )

    def _stored(self) -> int:
        """Returns a number that rises when a value is stored in memory or on disk."""
        tier = self._store.tier
        return self._store.stats().counters.puts + (tier.counts().queued if tier else 0)

    def _records(self, view: View) -> tuple[int, int]:
        """Returns a value that changes when a bucket comes or goes, or its record changes."""
        ours = [r.mod_revision for b in self._store.buckets if (r := view.buckets.get(BucketId(b)))]
        return len(ours), max(ours, default=0)
