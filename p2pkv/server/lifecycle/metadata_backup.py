"""Keeps the node's on-disk copy of the cluster metadata (its *notes*) up to date.

The copy is needed if etcd is lost and replaced while the node is stopped. A node keeps one only if
``p2pkv init`` created its etcd. ``cluster/metadata/local_metadata.py`` defines the copy's contents
and explains how it is used.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from threading import Lock

from p2pkv.cluster.etcd.term_files import RECORDS_FILE, TermFiles
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.local_metadata import LocalMetadata, OperatorRecords, held_by
from p2pkv.cluster.metadata.records import View
from p2pkv.config import NodeConfig
from p2pkv.store.store import Store

log = logging.getLogger("p2pkv.node")

NOTE_S = 2.0
"""Bucket changes are saved this often. An operator's changes are saved immediately."""


@dataclass
class LocalCopy:
    """The file ``records``, shared by startup, ``MetadataBackup`` and status reports."""

    cluster: str
    records: LocalMetadata | None = None
    is_foreign: bool = False
    """True if the file belongs to a cluster of another name, and must not be overwritten."""
    trouble: str = ""
    """Why the last write failed, or "" if it succeeded."""

    @classmethod
    def read(cls, config: NodeConfig) -> LocalCopy:
        records = TermFiles(config.etcd).noted(RECORDS_FILE, LocalMetadata)
        if records and records.cluster not in ("", config.cluster):
            return cls(config.cluster, is_foreign=True)
        return cls(config.cluster, records)

    def conflicts_with(self, view: View) -> bool:
        """Returns True if etcd holds a different cluster under this cluster's name."""
        return bool(
            self.records and view.meta and self.records.meta.cluster_id != view.meta.cluster_id
        )


class MetadataBackup:
    """Writes the local copy of the cluster metadata during one boot."""

    def __init__(
        self,
        files: TermFiles,
        term: Callable[[], Term],
        cluster_view: ClusterView,
        store: Store,
        copy: LocalCopy,
    ) -> None:
        self._files = files
        self._term = term
        self._cluster_view = cluster_view
        self._store = store
        self._copy = copy
        self._saved_state: object = None
        self._writing = Lock()
        """Serializes writes, since a cancelled task's write could otherwise replace a newer one."""

    async def run(self, urgent: asyncio.Event) -> None:
        """Saves changes until cancelled."""
        while True:
            urgent.clear()
            await self.note()
            with suppress(TimeoutError):
                async with asyncio.timeout(NOTE_S):
                    await urgent.wait()

    async def note(self) -> None:
        """Writes the file if anything has changed. A failure is logged, and shown by status."""
        copy = self._copy
        if copy.is_foreign:
            return
        known, store, tier = self._cluster_view, self._store, self._store.tier
        view, disk_id = known.view, tier.disk.id if tier and not tier.off else ""
        state = view.revision, known.revision, disk_id, bool(store.backlog)
        if state == self._saved_state or view.meta is None or known.is_refounded:
            return
        last, earlier = copy.records, {}
        if last and (last.history, last.disk_id) == (view.history, disk_id):
            earlier = last.held
        ready = {bucket for bucket in store.buckets if bucket not in store.backlog}
        copy.records = LocalMetadata(
            cluster=copy.cluster,
            member=known.me,
            term_mark=self._term().mark,
            history=view.history,
            meta=view.meta,
            operators=OperatorRecords(view.revision, view.replication_factor, view.tenants),
            boots=dict(view.boots),
            disk_id=disk_id,
            held=held_by(known.me, view, ready, earlier),
        )
        try:
            threads = tier.threads if tier else None
            await asyncio.get_running_loop().run_in_executor(threads, self._write, copy.records)
        except OSError as e:
            error = f"cannot write {self._files.folder / RECORDS_FILE}: {e.strerror or e}"
            if error != copy.trouble:
                log.warning(
                    "this node %s, so a take-over after a power cut may restore outdated metadata; "
                    "check the permissions and the free space of the file's directory",
                    error,
                )
            copy.trouble = error
        else:
            self._saved_state, copy.trouble = state, ""

    def _write(self, noted: LocalMetadata) -> None:
        with self._writing:
            if self._store.tier and noted.disk_id:
                # Sync first. Otherwise, after a power loss, the saved metadata could vouch for
                # stale blocks that were dropped when their bucket arrived.
                self._store.tier.disk.settle()
            self._files.note(RECORDS_FILE, noted)
