"""Makes etcd a witness of the node's disk, for what the disk cannot know or note by itself.

*etcd goes back* while no node lives, and epochs repeat. So the node takes a new *receipt* as it
starts and stops, when the record of one of its buckets changes, and now and then while it writes.
Nobody else writes that key, so an etcd with an older receipt than the disk's has lost data.

*The disk fails*, and no file can record that. Writes then wait until etcd has recorded it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from threading import Thread

from p2pkv import clock
from p2pkv.config import NodeConfig
from p2pkv.disk import folders
from p2pkv.errors import P2PKVError
from p2pkv.etcd.client import EtcdClient
from p2pkv.membership.rhythm import Pause
from p2pkv.placement.cluster_view import ClusterView
from p2pkv.placement.disk_board import DiskBoard
from p2pkv.store.store import Store
from p2pkv.store.tier import Tier
from p2pkv.types import BucketId

log = logging.getLogger("p2pkv.node")

LOOK_S = 0.5
WRITING_NS = 60 * clock.SECOND_NS
"""The time between two receipts while nothing changes but that blocks are written."""


class DiskWitness:
    def __init__(
        self, config: NodeConfig, board: DiskBoard, store: Store, tier: Tier, view: ClusterView
    ) -> None:
        self._config = config
        self._board = board
        self._store = store
        self._tier = tier
        self._cluster_view = view
        self._removed: set[str] = set()
        """The directories whose removal has been logged."""

    async def run(self, pause: Pause) -> None:
        """Takes receipts, and stands by to report a failure of the disk, until cancelled."""
        standing_by = Thread(target=self._stand_by, name="p2pkv-witness", daemon=True)
        self._tier.disk.await_witness(True)
        standing_by.start()
        try:
            await self._take_receipts(pause)
        finally:
            self._tier.disk.await_witness(False)
            standing_by.join()

    async def take_receipt(self) -> None:
        """Takes a new receipt and stores it on the disk. Raises P2PKVError if that fails.

        It also stores which buckets are held, for ``p2pkv disk check``.
        """
        receipt = await self._board.new_receipt(self._config.node_id)
        await asyncio.get_running_loop().run_in_executor(
            self._tier.threads, self._keep, receipt, frozenset(self._store.buckets)
        )

    def _keep(self, receipt: int, held: frozenset[int]) -> None:
        folders.keep_receipt(self._config.disk_path[0], receipt)
        folders.keep_held(self._config.disk_path, held, self._store.bucket_count)
        for path in set(self._config.disk_path) - self._removed:
            if folders.is_removed(path):
                self._removed.add(path)
                log.warning(
                    "the files of the disk tier in %s were removed. This node serves on from "
                    "them, but its blocks are lost, and their space is freed, only when it ends",
                    path,
                )

    async def _take_receipts(self, pause: Pause) -> None:
        covered, queued, taken_ns = None, 0, 0
        while True:
            records, now = self._records(), clock.monotonic()
            writing = now - taken_ns > WRITING_NS and self._tier.counts().queued != queued
            if records != covered or writing:
                queued, taken_ns = self._tier.counts().queued, now
                try:
                    await self.take_receipt()
                    covered = records
                except P2PKVError as e:
                    log.debug("the disk gets no receipt: %s", e)
            await pause(LOOK_S)

    def _records(self) -> tuple[int, int]:
        """Returns a value that changes when a bucket comes or goes, or its record changes."""
        known = self._cluster_view.view.buckets
        ours = [r.mod_revision for b in self._store.buckets if (r := known.get(BucketId(b)))]
        return len(ours), max(ours, default=0)

    def _stand_by(self) -> None:
        """Waits for the disk to fail, and reports that to etcd.

        It runs on a thread with its own client, because the node's event loop may be blocked on the
        disk.
        """
        while self._tier.disk.await_failure():
            with suppress(P2PKVError, OSError):
                asyncio.run(self._tell_failure())
                return
            time.sleep(LOOK_S)

    async def _tell_failure(self) -> None:
        config, disk = self._config, self._tier.disk
        async with EtcdClient(config.etcd, patient=False) as client:
            await DiskBoard(client, config.cluster).tell_failed(config.node_id, disk.id)
            disk.witnessed()
