"""The rules by which nodes recover when etcd's data are replaced by older ones. Pure.

etcd was restored from a backup, or emptied: then its revisions, epochs and boots begin again below
what the nodes have seen. What the nodes know is newer, so they write it back:

1. A node that finds etcd not to continue what it has seen (``continues``) *declares* another
   history: the key ``history`` has the ``base`` that is added to all revisions from now on, above
   every revision that it has seen. Nodes that have seen more declare one in turn (``is_ahead``).
2. Earlier bucket records count no more, neither what etcd brought back nor what nodes remember.
   Each node writes back the records that it remembers (``written_back``), guarded by what stands
   there, unless what stands there is as new (``replaces``).
3. A record that was written back is served only once it is ratified (``provisional``).

*Whose memory wins.* The revision at which a record was written orders all that was ever known of a
bucket, also of two that both think that they are its primary. So it becomes the epoch of the record
that is written back: the newest memory among the living has the highest epoch, whoever comes first,
and no node takes a record that was made from an older memory than its own. No epoch is above the
revision of its record, as both rise with each change, so the new epoch is above all that any member
has seen, and begins like every epoch: each member in sync has to confirm it.

*Noticing it.* A watch ends when etcd's data are replaced, and a node reads everything again before
it changes a record or counts a contact. Bucket records, boots and ``meta`` are never deleted, and
no revision goes back; a node that knows nothing newer than the backup sees etcd's log begin again.

*What others may know better.* A primary keeps the members that an unanswered proposal would have
brought in. A copy that a record written back does not name is kept for a while: its author may not
have heard that it counts. The planner waits for all records before it takes the backup's. A node
that registers takes the calendar's seconds as its boot, since later boots may not be back yet.

A cluster that was founded in the emptied etcd yields to the former one: its nodes drop what they
hold, and join.
"""

from __future__ import annotations

import msgspec

from p2pkv.placement.provisional import idle_voters
from p2pkv.placement.records import (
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

    Everything found up to etcd's revision ``backed_up`` comes from the backup. A record that was
    written later counts as nobody's memory, since its author did not know what had been lost.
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
    """Returns True if the delta deletes a record that only goes with all of etcd's data."""
    return delta.meta is None or None in delta.boots.values() or None in delta.buckets.values()


def is_ahead(known: View, found: View) -> bool:
    """Returns True if this node has seen more than the node that declared the found history."""
    return found.history == known.history or found.history.base < known.revision


def following(known: View, mark: str, base_min: int = 0) -> EtcdHistory:
    """Returns the history that a node which has seen ``known`` declares."""
    before = known.history
    line = (*before.line, before.mark)[-LINE_MAX:] if before.mark else ()
    base = known.revision + MARGIN
    # A leap to ``base_min`` keeps the low bits, or new writes would repeat the stamps of old ones.
    base = max(base, base_min + (base - base_min) % STAMPED_EPOCHS)
    idle = idle_voters(known)
    return EtcdHistory(mark=mark, line=line, base=base, provisional=True, idle_voters=idle)


def recalled(known: Versioned, before: EtcdHistory, history: EtcdHistory) -> Versioned:
    """Returns a record of the history ``before``, ranked among the memories in ``history``.

    A node that slept through a history that is also lost may have declared one of its own, for lack
    of better knowledge. A record written there ranks by its epoch, which is a revision of the time
    before.
    """
    if not before.mark or before.mark in history.line or is_remembered(known, before):
        return known
    return Versioned(known.record, Revision(known.record.epoch))


def with_proposed(known: Versioned, proposed: BucketRecord) -> Versioned:
    """Returns the record that a primary remembers if its proposal has no answer.

    Other nodes may know of the change, and of members that it added. So these stay in sync here
    too, until that is settled. The members that it removed are still waited for anyway (invariant
    I3). The replica itself remembers an eligible one, as a record with enough members in sync can
    name none.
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
    """Returns the epoch for a reset: above every memory, even one not yet written back."""
    before = history.base if counts(known, history) else known.mod_revision
    return Epoch(max(known.record.epoch, before) + 1)
