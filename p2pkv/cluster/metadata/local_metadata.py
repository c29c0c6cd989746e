"""Decides which data a node may keep if it was stopped while a take-over replaced etcd.

A *take-over* (``p2pkv init --take-over``) starts an empty etcd in place of a lost one. Running
nodes write their cached bucket records back to the new etcd (``cluster/metadata/histories.py``).
Each node also keeps a local copy of the cluster metadata on its host (``LocalMetadata``, its
*notes*), in case a take-over happens while the node is stopped. If no node was running, the node on
etcd's new host recreates the cluster from its notes, without bucket records, and declares that etcd
has lost data (a new *history*). Every bucket is then *reset*, that is, recreated in a new epoch
(``cluster/metadata/provisional.py``).

A stopped node cannot know what was written after it last saved its notes. It keeps only the
write-once values on its disk, so the only risk is that a deleted value reappears. To limit this
risk, nodes write ``Claims`` to the new etcd. A *claim* states the newest revision of a bucket's
record that a node knows:

- Each *founder* (a running node that took part in the take-over) claims every bucket at the
  revision it has cached. If any founder has a copy of the bucket, the claim has the highest
  possible revision instead, so that no returning node keeps that bucket. A returning node keeps
  nothing unless all founders have written their claims, for which it waits at most
  ``reset_after_s``.
- Each returning node claims the buckets that it held, at the revision in its notes.

A returning node keeps a bucket's values unless another claim is newer than its own. If it keeps
them, no founder saw a delete that it missed. Only the other nodes may have seen one, and the
take-over has forgotten those (declared them permanently dead). The values are treated as belonging
to the epoch before the reset, so the checks in ``store/recovery.py`` keep them from undoing any
later write.

A node that has missed two take-overs keeps nothing.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping

import msgspec
from msgspec.structs import replace

from p2pkv.cluster.metadata.records import (
    NUMBER_MAX,
    BucketChange,
    BucketRecord,
    EtcdHistory,
    Meta,
    View,
    copies,
)
from p2pkv.protocol.tenants import Tenants, recovered
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision


class HeldBucket(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes the last record of a bucket that had this node in sync."""

    revision: int
    generation: int
    is_primary: bool
    assigned: tuple[NodeId, ...]


class OperatorRecords(msgspec.Struct, frozen=True):
    """The operator's settings (replication factor and tenants) at one revision."""

    revision: Revision
    copies: int
    tenants: Tenants


class LocalMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The local copy of the cluster metadata, for use if etcd is lost while the node is down."""

    member: Member
    term_mark: str
    history: EtcdHistory
    meta: Meta
    operators: OperatorRecords
    boots: dict[NodeId, BootId]
    disk_id: str
    """This is empty unless the node had a working disk."""
    held: dict[BucketId, HeldBucket]
    cluster: str = ""
    """The cluster's name, since clusters that share an etcd share the file. 0.7 leaves it out."""


class Claims(msgspec.Struct, frozen=True):
    """For each bucket, the newest revision in the former etcd that a surviving node claims."""

    revisions: dict[BucketId, int] = {}
    operators: OperatorRecords | None = None
    """The operator's settings from the newest local metadata copy so far, or None if running nodes
    restored the metadata themselves.
    """

    def raised(self, revisions: Mapping[BucketId, int]) -> Claims:
        newer = {b: at for b, at in revisions.items() if at > self.revisions.get(b, 0)}
        return replace(self, revisions=self.revisions | newer)

    def unrivalled(self, held: Mapping[BucketId, HeldBucket]) -> set[BucketId]:
        """Returns the buckets of which no surviving node claims a later state."""
        return {b for b, own in held.items() if own.revision >= self.revisions.get(b, 0)}


def held_by(
    me: Member, view: View, ready: Container[int], earlier: Mapping[BucketId, HeldBucket]
) -> dict[BucketId, HeldBucket]:
    """Returns this node's buckets, for its local copy of the cluster metadata.

    ``ready`` has the buckets that the store has finished opening. A stopping node hands its buckets
    to their backups. It keeps the ``earlier`` entries of the buckets that are still assigned to it,
    since such a backup may be on the host that is later lost.
    """
    held = {}
    for bucket, found in view.buckets.items():
        record, before = found.record, earlier.get(bucket)
        if bucket in ready and me in record.in_sync and record.epoch > view.history.base:
            is_primary = record.primary == me
            held[bucket] = HeldBucket(
                found.mod_revision, record.generation, is_primary, record.assigned
            )
        elif before and before.generation == record.generation and me.node in record.assigned:
            held[bucket] = before
    return held


def claims_of_founder(known: View, founders: Collection[str]) -> dict[BucketId, int]:
    """Returns what a founder claims, given its last view of the former etcd."""
    claimed: dict[BucketId, int] = {}
    for bucket, found in known.buckets.items():
        has_copy = any(member.node in founders for member in copies(found.record))
        claimed[bucket] = NUMBER_MAX if has_copy else found.mod_revision
    return claimed


def caught_up(present: View, taken: OperatorRecords, newer: OperatorRecords) -> OperatorRecords:
    """Merges a ``newer`` local copy of the operator's settings into the ``present`` settings.

    ``taken`` is the copy from which etcd was filled. Changes that an operator has made since then
    are kept.
    """
    count, tenants, saved = present.replication_factor, present.tenants, newer.tenants
    if taken.tenants not in (tenants, saved) and tenants != saved:
        # Both have changed, so their versions do not say which is more recent.
        version = max(tenants.version, saved.version) + 1
        tenants, saved = replace(tenants, version=version), replace(saved, version=version)
    return OperatorRecords(
        newer.revision, newer.copies if count == taken.copies else count, recovered(saved, tenants)
    )


def homecomings(
    former: Member, kept: Mapping[BucketId, HeldBucket], view: View
) -> list[BucketChange]:
    """Returns provisional records that make the planner reset ``kept`` on the node with the data.

    Each record lists only the node's ``former`` boot, so no live member can ratify it. If two nodes
    have the same revision of a bucket, the former primary wins, since a backup may not have
    committed the last deletes.
    """
    changes = []
    for bucket, own in kept.items():
        found, epoch = view.buckets.get(bucket), Epoch(min(own.revision, view.history.base))
        if found and (found.record.epoch > epoch or found.record.in_sync == (former,)):
            continue
        is_taken = found and found.record.epoch == epoch and len(found.record.in_sync) == 1
        if own.is_primary or not is_taken:
            record = BucketRecord(
                epoch=epoch,
                generation=own.generation,
                primary=former,
                in_sync=(former,),
                assigned=own.assigned,
            )
            expected = found.mod_revision if found else Revision(0)
            changes.append(BucketChange(bucket, expected, record))
    return changes
