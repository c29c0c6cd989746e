"""Rules for recovering the cluster metadata after etcd was restored or emptied. Does no I/O.

After such a rollback, etcd's revisions, the buckets' epochs and the nodes' boot numbers (which rise
with each start) may be lower than those the nodes have seen. The nodes' cached records (their
*memories*) are newer, so the nodes write them back. The period between two rollbacks is a
*history*.

1. A node that detects a rollback (``continues`` returns False) *declares* a new history. It writes
   the key ``history`` with a ``base``, which exceeds every revision that the node has seen. From
   then on, p2pkv adds ``base`` to all of etcd's revisions. A node that has seen a revision above
   ``base`` declares yet another history (``is_ahead``).
2. All earlier bucket records become invalid, whether restored by etcd or cached by nodes. Each node
   writes back its cached records (``written_back``) by compare-and-swap, unless the record in etcd
   is at least as new (``replaces``).
3. A written-back record is used only after all replicas listed in it have accepted it. If that
   takes too long, the bucket is reset (``cluster/metadata/provisional.py``).

*Which record wins.* The revisions at which a bucket's records were written order all of them, even
if two nodes both believe that they are the primary. A written-back record therefore gets, as its
epoch, the revision at which the cached record was written. The newest record on any live node gets
the highest epoch regardless of which node writes first, and no node accepts a record derived from
an older one than it has cached. An epoch is lower than its record's revision, since it starts
lower, and every change that raises the epoch also raises the revision. So the new epoch is higher
than the cached record's, and it begins like every epoch: each in-sync replica must confirm it.

*Detection.* Replacing etcd's data closes all watches. A node then rereads everything before it
changes a bucket record, and before it trusts an etcd lease that has gone unconfirmed for longer
than its TTL. A rollback shows as a lower revision or boot number, or as a missing bucket record,
boot number or key ``meta``, since these are never deleted otherwise. A node that knows nothing
newer than etcd's backup sees none of these signs, and instead detects that etcd's Raft log has
restarted.

*Precautions.* The records that one node or etcd's backup has may be outdated. If a primary does not
know whether its last change of a record succeeded, the record that it writes back also lists the
replicas that the change would have added. A node that a written-back record omits keeps its copy of
the bucket for a while, because the record's author may not have learned that the copy is valid. The
planner waits until all records have been written back, or for ``PlannerLimits.return_s``, before it
uses those from etcd's backup. A node that registers with a restored etcd uses at least the Unix
time in seconds as its boot number, since its latest boot numbers may not have been written back
yet.

If a new cluster was created in the emptied etcd, the former cluster wins: the new cluster's nodes
drop their data and join the former one. A node whose local metadata copy lists tenants of the new
cluster refuses to join instead (``server/lifecycle/startup_recovery.py``).

A provisional bucket is also reset if a replica was fenced, and had been without etcd for 90 % of
``reset_after_s``. The timer runs only while at least half of the former nodes are back or
forgotten. The reset keeps one copy's write-once values only if every former node has reached the
new etcd without a restart, or been forgotten.
"""

from __future__ import annotations

import msgspec

from p2pkv.cluster.metadata.provisional import idle_voters
from p2pkv.cluster.metadata.records import (
    BucketRecord,
    Delta,
    EtcdHistory,
    Versioned,
    View,
    is_same_cluster,
)
from p2pkv.types import BucketId, Epoch, Revision

LINE_MAX = 16
"""How many earlier histories are remembered, by their ``mark``."""
MARGIN = 1 << 20
"""How many more revisions other nodes and clients may have seen than the declaring node."""
STAMPED_EPOCHS = 1 << 24
"""A write's stamp holds its epoch modulo this number (``p2pkv_stamp``)."""


def continues(known: View, found: View) -> bool:
    """Returns True if the view found in etcd can have developed from the known one.

    Bucket records, boots and ``meta`` are never deleted, and no revision or boot goes back.
    """
    return (
        found.history == known.history
        and found.revision >= known.revision
        and (known.meta is None or is_same_cluster(known.meta, found.meta))
        and all(found.boots.get(node, 0) >= boot for node, boot in known.boots.items())
        and all(
            bucket in found.buckets and found.buckets[bucket].mod_revision >= record.mod_revision
            for bucket, record in known.buckets.items()
        )
    )


def brought_back(known: View, found: View, backed_up: int) -> dict[BucketId, Versioned]:
    """Returns the records of a backup that are newer than the known ones.

    Records up to etcd revision ``backed_up`` come from the backup, and are treated like cached
    records. Later records are excluded, since their authors were unaware of the data loss.
    """
    if found.history != known.history:
        return {}
    limit, nothing = found.history.base + backed_up, Revision(0)
    seen = {bucket: record.mod_revision for bucket, record in known.buckets.items()}
    return {
        bucket: record
        for bucket, record in found.buckets.items()
        if seen.get(bucket, nothing) < record.mod_revision <= limit
    }


def is_undone(delta: Delta) -> bool:
    """Returns True if the delta deletes a record that vanishes only if etcd loses its data."""
    return delta.meta is None or None in delta.boots.values() or None in delta.buckets.values()


def is_ahead(known: View, found: View) -> bool:
    """Returns True if this node has seen more than the node that declared the found history."""
    return found.history == known.history or found.history.base < known.revision


def following(known: View, mark: str, base_min: int = 0) -> EtcdHistory:
    """Returns the history that a node which has seen ``known`` declares."""
    before = known.history
    line = (*before.line, before.mark)[-LINE_MAX:] if before.mark else ()
    base = known.revision + MARGIN
    # When jumping to ``base_min``, preserve the low bits. Write stamps contain only the epoch's low
    # bits, so new writes could otherwise repeat old stamps.
    base = max(base, base_min + (base - base_min) % STAMPED_EPOCHS)
    idle = idle_voters(known)
    return EtcdHistory(mark=mark, line=line, base=base, provisional=True, idle_voters=idle)


def recalled(known: Versioned, before: EtcdHistory, history: EtcdHistory) -> Versioned:
    """Returns a cached record of ``before``, with a revision that is comparable in ``history``.

    ``before`` may not be an ancestor of ``history``: a node that missed an entire history, which
    etcd has since lost too, may have declared its own. A record written in such a side branch is
    ranked by its epoch instead, which is a revision from before the branch.
    """
    if not before.mark or before.mark in history.line or is_remembered(known, before):
        return known
    return Versioned(known.record, Revision(known.record.epoch))


def with_proposed(known: Versioned, proposed: BucketRecord) -> Versioned:
    """Returns the record that a primary caches if etcd lost data while its proposal was pending.

    The proposal may have been applied, and seen by other nodes. So the members that it added count
    as in sync until the outcome is settled. The members that it removed stay in the ack set anyway
    (invariant I3). A record with enough in-sync members cannot list eligible members, so the
    replica tracks those itself (``Replica._unreleased``).
    """
    record = known.record
    in_sync = tuple(dict.fromkeys((*record.in_sync, *proposed.in_sync)))
    eligible = record.eligible
    if len(in_sync) > len(record.in_sync):
        eligible = tuple(member for member in eligible if member in proposed.eligible)
    record = msgspec.structs.replace(record, in_sync=in_sync, eligible=eligible)
    return Versioned(record, known.mod_revision)


def forgotten(known: Versioned) -> Versioned:
    """Returns a newcomer's record with revision 0, so that any written-back one replaces it."""
    return Versioned(known.record, Revision(0))


def is_remembered(record: Versioned, history: EtcdHistory) -> bool:
    """Returns True if the record is known from an earlier history."""
    return record.mod_revision <= history.base


def counts(record: Versioned, history: EtcdHistory) -> bool:
    """Returns True if the record was written, or written back, in this history."""
    return record.mod_revision > history.since


def replaces(found: Versioned, known: Versioned, history: EtcdHistory) -> bool:
    """Returns True if the record found in etcd is newer than the known one."""
    if not is_remembered(known, history):
        return found.mod_revision > known.mod_revision
    return counts(found, history) and found.record.epoch >= known.mod_revision


def written_back(known: Versioned) -> BucketRecord:
    """Returns the record to write back for a remembered one, with its revision as the epoch."""
    return msgspec.structs.replace(known.record, epoch=Epoch(known.mod_revision))


def next_epoch(known: Versioned, history: EtcdHistory) -> Epoch:
    """Returns the epoch for a reset, which outranks even records not yet written back."""
    before = history.base if counts(known, history) else known.mod_revision
    return Epoch(max(known.record.epoch, before) + 1)
