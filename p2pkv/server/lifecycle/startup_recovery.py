"""Reconciles a starting node's disk and its saved copy of the cluster metadata with etcd.

etcd may have been emptied, restored or replaced while the node was stopped. The node may then write
lost records back to etcd, and drops disk blocks that could be stale. It refuses to start if etcd
stays empty or holds a different cluster.

``cluster/metadata/local_metadata.py`` has the rules for a replacement (``p2pkv init --take-over``).
An ordinary start changes nothing.

After etcd has lost data, nodes restore all tenants and their settings, stopped nodes at their next
start. Unless ``p2pkv init`` manages etcd, a stopped node restores only removals, rotations and
revocations, from ``$XDG_STATE_HOME/p2pkv/CLUSTER``. In the chart without ``disk.statePath``, they
are in ``/dev/shm``, which a reboot empties.

If tenants were changed before a node starts, its copy is merged with etcd's. A ``--no-trusted``
overrides an earlier ``--trusted``, by the clocks of the hosts that ran the commands. A later
``--trusted`` can be lost. A new tenant can displace a tenant that etcd has lost, and share changes
can be lost.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from urllib.parse import urlsplit

from p2pkv import clock
from p2pkv.cluster.etcd.term_files import RECORDS_FILE, TermFiles
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.local_metadata import HeldBucket, homecomings
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.cluster.metadata.records import Meta, View, is_same_cluster
from p2pkv.config import NodeConfig
from p2pkv.errors import AuthorityUnavailable, ClusterMismatch
from p2pkv.host.thread_jobs import to_the_end
from p2pkv.protocol.tenants import Tenants, recovered
from p2pkv.server.lifecycle.metadata_backup import LocalCopy
from p2pkv.store.disk.folders import DiskTrustRecords
from p2pkv.store.recovery import Lineage
from p2pkv.store.store import Store
from p2pkv.types import BucketId

log = logging.getLogger("p2pkv.node")

POLL_S = 0.5
ATTEMPTS = 3
"""The number of compare-and-swap attempts for bucket records under contention."""


class StartupRecovery:
    """The reconciliation steps of one start, in order. They raise AuthorityUnavailable."""

    def __init__(self, config: NodeConfig, authority: Authority) -> None:
        self.noted = LocalCopy(config.cluster)
        self._config = config
        self._authority = authority
        self._marks = "", ""
        self._kept: dict[BucketId, HeldBucket] = {}

    async def found_again(self, term: Term) -> None:
        """Reads the local metadata copy, and recreates the cluster in etcd from it if needed.

        That is needed if a take-over moved etcd to this host while no node was running.
        """
        config, authority = self._config, self._authority
        self.noted = LocalCopy.read(config)
        local_metadata = self.noted.records
        hosts_new_etcd = not term.founders and urlsplit(term.url).hostname == config.advertised
        is_due = (
            hosts_new_etcd and local_metadata is not None and local_metadata.term_mark != term.mark
        )
        if local_metadata and is_due and await authority.claims.found_again(local_metadata, term):
            log.warning(
                "no node was running during the take-over, so etcd was restored from this host's "
                "local copy of the cluster's metadata"
            )

    async def require_own_cluster(self, last_seen: Meta | None) -> View:
        """Returns etcd's records. Raises ClusterMismatch if they are not of this host's cluster.

        The node would otherwise create or join another cluster, and overwrite what may be the last
        copy of the tenants. ``last_seen`` is what etcd held when this process last served.
        """
        config, local_metadata, files = (
            self._config,
            self.noted.records,
            TermFiles(self._config.etcd),
        )
        was_member = local_metadata or (
            not self.noted.is_foreign and config.node_id in files.peers().voters
        )
        # Running nodes refill an empty etcd as soon as they have reconnected.
        deadline = clock.monotonic() + clock.seconds(config.etcd.total_timeout_s)
        while (view := await self._authority.load()).meta is None and was_member:
            if clock.monotonic() > deadline:
                raise ClusterMismatch(
                    f"etcd has lost the records of cluster {config.cluster!r}, and no running node "
                    "has written them back. To recover the cluster, run `p2pkv init --take-over "
                    "--yes` on the host that stopped last. To discard it, run `p2pkv leave "
                    "--force` on each host"
                )
            await asyncio.sleep(POLL_S)
        if local_metadata and self.noted.conflicts_with(view):
            # A cluster that was newly created in a wiped etcd is superseded when the original
            # cluster's records are restored (``cluster/metadata/histories.py``).
            if local_metadata.operators.tenants.present or not is_same_cluster(
                last_seen, view.meta
            ):
                raise ClusterMismatch(
                    f"etcd holds a different cluster named {config.cluster!r} than this host was "
                    "in. To recover this host's cluster, stop the nodes of the other, and run "
                    "`p2pkv init --take-over --yes` here. To discard it with its tenants and join "
                    f"the other, delete {files.folder / RECORDS_FILE}"
                )
            self.noted.records = None
        return view

    async def claim(self, term: Term, view: View) -> None:
        """Writes newer local metadata to etcd, and determines which buckets may be kept."""
        local_metadata, authority = self.noted.records, self._authority
        if local_metadata is None:
            return
        self._marks = view.history.mark, local_metadata.history.mark
        has_missed = (
            local_metadata.term_mark != term.mark
            and view.history.mark != local_metadata.history.mark
        )
        if has_missed and local_metadata.member.node == self._config.node_id:
            await authority.claims.end_unknown_boot(local_metadata.member)
            if await self._are_claims_complete(term, bool(local_metadata.disk_id), view):
                revisions = {bucket: held.revision for bucket, held in local_metadata.held.items()}
                claims = await authority.claims.claim(
                    self._marks, revisions, local_metadata.operators
                )
                self._kept = {
                    b: local_metadata.held[b] for b in claims.unrivalled(local_metadata.held)
                }
        await self._recover_tenants(local_metadata.operators.tenants, view.tenants)

    async def _recover_tenants(self, known: Tenants, found: Tenants) -> None:
        if recovered(known, found) != found:
            log.warning("etcd has lost changes to the tenants; restoring them from this host")
            found = await self._authority.change_tenants(partial(recovered, known))
        for tenant in known.present:
            if tenant.prefix not in found.prefixes:
                log.warning(
                    "the tenant %r cannot be restored, because its name, slot or share was "
                    "reassigned after etcd lost it; add it again if it is still needed",
                    tenant.name,
                )

    async def _are_claims_complete(self, term: Term, has_disk: bool, view: View) -> bool:
        board, is_worth_waiting = self._authority.claims, has_disk and has_provisional_records(view)
        deadline = clock.monotonic() + clock.seconds(self._config.reset_after_s)
        while term.founders.keys() - await board.founders(self._marks):
            if not is_worth_waiting or clock.monotonic() > deadline:
                return False
            await asyncio.sleep(POLL_S)
        return await board.read(self._marks) is not None

    def for_disk(self, trust_records: DiskTrustRecords | None) -> DiskTrustRecords | None:
        """Exempts the disk from the rollback check if it may keep buckets across a take-over.

        The disk's receipt is from the old etcd, so the check would otherwise drop all its blocks.
        """
        if self.noted.records and self._kept and trust_records and not trust_records.receipt:
            return trust_records._replace(carried_over=self.noted.records.disk_id)
        self._kept = {}
        return trust_records

    async def carry_over(self, store: Store, view: View) -> None:
        """After a missed take-over, drops the disk blocks that may not be kept.

        It then requests that the buckets with surviving blocks be reset on this node.
        """
        local_metadata, kept, authority = self.noted.records, self._kept, self._authority
        self._kept = {}
        if not (
            local_metadata and kept and store.tier and store.tier.disk.id == local_metadata.disk_id
        ):
            return
        present, former = (Lineage(mark, 0) for mark in self._marks)
        await to_the_end(store.carry_over, kept, former, present, view.history.base)
        self._kept = {b: held for b, held in kept.items() if store.tier.disk.count(b)}
        log.warning(
            "etcd was taken over while this node was stopped, so its disk keeps only %d write-once "
            "values",
            store.tier.disk.held(self._kept)[0],
        )
        for _ in range(ATTEMPTS):
            view = await authority.load()
            changes = homecomings(local_metadata.member, self._kept, view)
            if not changes or view.history.mark != present.mark:
                break
            await authority.update_buckets(changes)

    async def await_resets(self, store: Store, view: View) -> None:
        """Waits until all provisional buckets have been reset after a take-over.

        Meanwhile it drops the disk blocks of unopened buckets for which another node has a newer
        claim.
        """
        while self._kept and store.tier and has_provisional_records(view):
            with suppress(AuthorityUnavailable):
                if claims := await self._authority.claims.read(self._marks):
                    for bucket in self._kept.keys() - claims.unrivalled(self._kept) - store.buckets:
                        del self._kept[bucket]
                        store.backlog.add(bucket, store.tier.recovery.drop(bucket))
            await asyncio.sleep(POLL_S)
