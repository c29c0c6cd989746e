"""Records a failure of the node's disk in etcd, in case it cannot be recorded in a file.

A failed disk no longer learns of deletes and overwrites, so the values on it become stale. Without
a record of the failure, the node would trust those values after a restart. Client writes therefore
wait until a file or etcd has the record. They wait for at most about 6 s, and then continue without
it.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from threading import Thread

from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata.disk_board import DiskBoard
from p2pkv.config import NodeConfig
from p2pkv.errors import P2PKVError
from p2pkv.store.disk.blocks import Disk

RETRY_S = 0.5


class DiskFailureRecorder:
    """Watches one disk, and records its failure in etcd."""

    def __init__(self, config: NodeConfig, disk: Disk) -> None:
        self._config = config
        self._disk = disk

    async def run(self) -> None:
        """Runs the watcher thread until cancelled."""
        standing_by = Thread(target=self._stand_by, name="p2pkv-witness", daemon=True)
        self._disk.await_witness(True)
        standing_by.start()
        try:
            await asyncio.Event().wait()
        finally:
            self._disk.await_witness(False)
            standing_by.join()

    def _stand_by(self) -> None:
        """Waits for the disk to fail, and reports that to etcd.

        It runs on a thread with its own client, because the node's event loop may be blocked on the
        disk.
        """
        while self._disk.await_failure():
            with suppress(P2PKVError, OSError):
                asyncio.run(self._record_failure())
                return
            time.sleep(RETRY_S)

    async def _record_failure(self) -> None:
        config, disk = self._config, self._disk
        async with EtcdClient(config.etcd, patient=False) as client:
            await DiskBoard(client, config.cluster).report_failed(config.node_id, disk.id)
            disk.witnessed()
