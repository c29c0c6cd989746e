"""Rewrites a node's cached metadata to etcd, after its etcd lease expired or etcd lost data."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from random import Random

from p2pkv import clock
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.etcd_buckets import CHUNK_CHANGES_MAX
from p2pkv.cluster.metadata.records import BucketChange
from p2pkv.errors import AuthorityUnavailable, Conflict, InvalidArgument
from p2pkv.protocol import tenants

log = logging.getLogger("p2pkv.node")

SLICES_MAX = 32
"""Lost records are restored in about this many batches, since applying a batch delays clients."""


class MetadataRestore:
    """Rewrites this node's records whenever the event ``wanted`` is set.

    The owner sets it when the session was renewed, or etcd's data were replaced by older ones.
    """

    def __init__(
        self,
        authority: Authority,
        cluster_view: ClusterView,
        wanted: asyncio.Event,
        chance: Random,
    ) -> None:
        self._authority = authority
        self._cluster_view = cluster_view
        self._wanted = wanted
        self._random = chance

    async def run(self) -> None:
        """Rewrites the records each time that ``wanted`` is set, until cancelled."""
        wanted = self._wanted
        while True:
            await wanted.wait()
            wanted.clear()
            requested_ns = clock.monotonic()
            try:
                await self._authority.update_node()
                await self._write_back_tenants()
                # A pending reset may expect a record that this node has not seen yet.
                if hasattr(self._authority, "sync_watch"):  # A program's own may predate it.
                    await self._authority.sync_watch()
                # Rewrite the current records, so that a pending reset fails. Records that etcd has
                # lost are skipped: they are not served before their ratification, which is also a
                # compare-and-swap, and an extra rewrite would only make that fail.
                await self._write(self._cluster_view.affirmations())
                await self._write_back()
            except (AuthorityUnavailable, Conflict, InvalidArgument) as e:
                log.warning("could not restore this node's records in etcd; retrying: %s", e)
                wanted.set()
                await self._pause(0.5)
            if not wanted.is_set():
                self._authority.affirm(requested_ns)

    async def _write_back_tenants(self) -> None:
        known = self._cluster_view
        if known.has_lost_tenants and not known.is_refounded:
            await self._authority.change_tenants(partial(tenants.merged, known.view.tenants))

    async def _write_back(self) -> None:
        """Writes back the bucket records that etcd has lost (``histories``), until all are there.

        All nodes start immediately, so that the newest version of each record arrives in time. Each
        node begins with the buckets of which it is primary, and so finds most other records already
        restored.
        """
        known = self._cluster_view
        while lost := known.lost_buckets():
            size = max(CHUNK_CHANGES_MAX, len(lost) // SLICES_MAX)
            for start in range(0, len(lost), size):
                await self._write(known.memories(lost[start : start + size]))

    async def _write(self, changes: list[BucketChange]) -> None:
        """Issues the changes, and retries each one until its outcome is definite."""
        while changes:
            outcomes = await self._authority.update_buckets(changes)
            self._cluster_view.take_records((o.bucket, o.current) for o in outcomes)
            unknown = {o.bucket for o in outcomes if o.unknown}
            changes = [c for c in changes if c.bucket in unknown]
            if changes:
                await self._pause(0.1)

    async def _pause(self, about_s: float) -> None:
        await asyncio.sleep(self._random.uniform(0.5, 1.0) * about_s)
