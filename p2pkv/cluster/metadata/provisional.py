"""Decides when a bucket record that was written back after etcd lost data may be used. Does no I/O.

After etcd has lost data, nodes write back their cached bucket records. Each such loss begins a new
*history* (``cluster/metadata/histories.py``). The node with a bucket's newest record may be
partitioned, paused or dead, so a written-back record is *provisional*: the bucket is not served,
and none of the replicas that the record lists (its *members*) is removed (invariant I17 in
docs/design.md). Eventually either the record is *ratified*, or the bucket is *reset* (recreated).
Both give the record an epoch above the history's ``base``, which exceeds every revision that the
nodes saw before the loss, so no cached record can replace it afterwards.

*Ratification.* The primary ratifies the record once every member listed in it has accepted its
epoch. A node never accepts a record older than its cached one. Every change that lets a bucket
accept writes without one of its members is proposed by a member: by a primary that removes a backup
or hands over, or by a backup that promotes itself. That member does not act on the change until it
knows the result. A primary that got no response from etcd to a handover lists its intended
successor as in sync in the record that it writes back (``histories.with_proposed``). So if all
members accept the record, none of them has missed a write.

The only such change that no member proposes is a reset. The planner proposes one when every member
has restarted, is forgotten (see below), or is *fenced*: it has stopped serving because it lost
etcd. A node may therefore have missed a reset if it is fenced and has been without etcd for about
``reset_after_s``, or if it has missed a whole history. Such a node is *stale*: it accepts no
provisional record.

*Reset.* If a record is not ratified within ``reset_after_s``, the bucket is reset. A node without
etcd avoids being fenced after ``fence_after_s`` only if a majority of its *voters* (the nodes that
are registered or listed in bucket records) confirms that they have lost etcd too
(``cluster/membership/fencing.py``). So the ``reset_after_s`` timer runs only while at least half of
the voters are registered, which rules out such a majority. Any node that still relies on a lost
record is fenced by the time of the reset. The lists of voters in etcd are lost too, so each node
uses the voters that it had when the history began, or when the node started. The history's
declaration adds the voters that held no bucket (``idle_voters``), since a node that starts later
could not otherwise know them. A surviving member proposes the reset; if there is none, the planner
does. The bucket's new *generation* (a counter that rises with each reset) equals the new epoch,
because the lost record may have had any generation up to its own epoch.

A voter that is *forgotten* (declared permanently dead by the operator) counts as registered.
Forgetting a node does not shorten the wait, since the node may only be partitioned.

A node may ratify a record and then die before recording its voters in the new history. Until it has
recorded them, it can serve without etcd only with a majority of its former voters, like a node that
never reached the new etcd. So ``fencing.py`` uses those same voters in place of the missing voter
record when it declares the node lost (``former_voters``).

*Values that survive a reset.* The *witnesses* are the voters' processes at the time etcd lost its
data. A member that proposes the reset keeps its write-once values if every witness either is
forgotten or has been registered for half of ``reset_after_s``, which is assumed to be enough time
to write back. The member drops the values that are not write-once. It drops everything if a witness
that is not forgotten is absent, or has restarted and so lost its cached records.

A write-once value has the same bytes in every put, so the only risk is that a deleted value
reappears. The member's log has every write that was acknowledged while the records listed it (I5,
I15), and it commits those writes first. Any other delete happened under a newer record, which was
known to every node that applied the delete. A registered witness would have written that record
back, and the proposal's compare-and-swap would fail. So only forgotten nodes saw the delete. A
missed reset is also such a newer record, so it does not matter how long the member was fenced.

This argument requires cached records to be ranked by age. If etcd loses its data again while
records are still provisional, the written-back records outrank the cached records of a witness that
was absent. Values therefore survive only if such a witness is forgotten, and a node that has missed
a history keeps nothing.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from p2pkv.clock import seconds
from p2pkv.cluster.metadata.bucket_index import BucketIndex
from p2pkv.cluster.metadata.records import BucketRecord, EtcdHistory, View
from p2pkv.config import NodeConfig, default
from p2pkv.types import BootId, Epoch, Member, NodeId

RESET_AFTER_NS = seconds(default(NodeConfig, "reset_after_s"))


def provisional_base(history: EtcdHistory) -> int:
    """Returns the epoch up to which records are provisional in this history, or 0 if none are."""
    return history.base if history.provisional else 0


def has_provisional_records(view: View) -> bool:
    """Returns True if some bucket's record is provisional, or has yet to be written back."""
    base = provisional_base(view.history)
    final = sum(found.record.epoch > base for found in view.buckets.values())
    return base > 0 and view.meta is not None and final < view.meta.bucket_count


def awaited_idle_voters(view: View) -> tuple[Member, ...]:
    """Returns the former voters that held no bucket, or none once no record is provisional."""
    idle = view.history.idle_voters
    return idle if idle and has_provisional_records(view) else ()


def idle_voters(known: View) -> tuple[Member, ...]:
    """Returns the voters without a bucket, for the history that follows ``known``."""
    bucket_index = BucketIndex()
    bucket_index.catch_up(known.buckets)
    # While records are provisional, a partitioned node may still count the previous history's
    # voters, so they are carried over.
    boots = {member.node: member.boot for member in awaited_idle_voters(known)}
    boots |= {node: record.boot for node, record in known.nodes.items()}
    idle = boots.keys() - {member.node for member in bucket_index.held}
    return tuple(Member(node, boots[node]) for node in sorted(idle))


def _voters(view: View, registered: Iterable[NodeId]) -> dict[NodeId, BootId]:
    """Returns the voters, each with the newest boot that holds a copy, or else its last one."""
    bucket_index = BucketIndex()
    bucket_index.catch_up(view.buckets)
    others = {
        node: view.boots.get(node, BootId(0)) for node in (*registered, *bucket_index.assigned)
    }
    idle = {member.node: member.boot for member in view.history.idle_voters}
    return idle | others | {member.node: member.boot for member in sorted(bucket_index.held)}


class Provisional:
    """Determines which records are provisional, when they may be reset, and what a reset keeps."""

    def __init__(self, reset_after_ns: int = RESET_AFTER_NS) -> None:
        self.base = 0
        """Records up to this epoch are provisional. It is 0 until etcd loses data."""
        self.stale = False
        """True if this node may have missed a reset, and so accepts no provisional record."""
        self._reset_after_ns = reset_after_ns
        self._history: EtcdHistory | None = None
        self.began_ns = 0
        """When this node learnt of the history."""
        self._registered: dict[NodeId, BootId] = {}
        """The nodes that were registered in the last view, with their boots."""
        self.absent_since: dict[NodeId, int] = {}
        """Since when this node has seen each peer without a session, regardless of elections."""
        self._names: object = None
        """What ``absent_since`` was last computed from."""
        self._voters: dict[NodeId, BootId] = {}
        """The voters when the history began, with their boots."""
        self._quorum_ns: int | None = None
        """Since when half of those nodes have been registered in this history."""
        self._witnesses: dict[Member, int | None] = {}
        """Since when each witness has been registered in this history, or None while it is not."""
        self._outranked: set[Member] = set()
        """These witnesses were absent from an earlier history whose records stayed provisional."""
        self._missed_history = False
        self._forgotten: dict[NodeId, BootId] = {}
        """An operator has declared all lower boots of these nodes dead."""

    def follow(self, view: View, now: int, stale: bool = False, unfinished: bool = False) -> None:
        """Updates the state from ``view``. Call it before acting on the view's records.

        ``stale`` is True if this node may have missed a reset. ``unfinished`` is True if it holds a
        bucket whose record was still provisional. Both matter only if the view starts a new
        history.
        """
        history, before = view.history, self._history
        present = {node: record.boot for node, record in view.nodes.items()}
        registered, self._registered = self._registered or present, present
        self._forgotten.update(view.forgotten)
        # Most calls are about a bucket's record, and ``boots`` has every name that was ever used.
        if (names := (history, present, len(view.boots))) != self._names:
            since, self._names = self.absent_since if history == before else {}, names
            self.absent_since = {node: since.get(node, now) for node in view.boots.keys() - present}
        if history != before:
            self._history, self._quorum_ns, self.began_ns = history, None, now
            self.base = provisional_base(history)
            if not self.base:
                self.stale = False
                return
            missed = before is not None and (history.line or ("",))[-1] != before.mark
            self.stale = missed or (before is not None and stale)
            self._missed_history = missed or (unfinished and self._missed_history)
            self._voters = _voters(view, registered)
            absent = {member for member, at in self._witnesses.items() if at is None}
            self._outranked = self._outranked | absent if unfinished else set()
            self._witnesses = {Member(*each): None for each in (self._voters | registered).items()}
        if self.base:
            self._count_registered(view, now)

    def _count_registered(self, view: View, now: int) -> None:
        for member, since in self._witnesses.items():
            if self._registered.get(member.node) != member.boot:
                self._witnesses[member] = None
            elif since is None:
                self._witnesses[member] = now
        absent = sum(
            node not in view.nodes
            and view.boots.get(node, 0) <= boot
            and not self._is_forgotten(Member(node, boot))
            for node, boot in self._voters.items()
        )
        if 2 * absent > len(self._voters):
            self._quorum_ns = None
        elif self._quorum_ns is None:
            self._quorum_ns = now

    def _is_forgotten(self, member: Member) -> bool:
        # No process has the boot number written by forget, but a voter may be listed under it.
        return member.boot <= self._forgotten.get(member.node, -1)

    def former_voters(self, member: Member) -> frozenset[NodeId] | None:
        """Returns the voters of a member whose record etcd has lost, or None if none are known."""
        is_former = self.base and member.node in self._voters
        return frozenset(self._voters) if is_former else None

    def covers(self, record: BucketRecord) -> bool:
        """Returns True if the record is provisional."""
        return record.epoch <= self.base

    def may_reset(self, now: int) -> bool:
        """Returns True once every node that relies on a lost record is fenced."""
        return self._quorum_ns is not None and now - self._quorum_ns >= self._reset_after_ns

    def keeps_from(self) -> int | None:
        """Returns the time from which a member's reset keeps its write-once values.

        Returns None if a node that is not forgotten may know of deletes that nobody else does.
        """
        if self._missed_history or not all(map(self._is_forgotten, self._outranked)):
            return None
        latest = self.began_ns
        for member, since in self._witnesses.items():
            if not self._is_forgotten(member):
                if since is None:
                    return None
                latest = max(latest, since)
        return latest + self._reset_after_ns // 2

    def ratified(self, record: BucketRecord) -> BucketRecord:
        """Returns the record that confirms a provisional one."""
        return msgspec.structs.replace(record, epoch=Epoch(self.base + 1))

    def reset(self, home: Member, assigned: tuple[NodeId, ...]) -> BucketRecord:
        """Returns the record that resets a provisional bucket on the node ``home``."""
        epoch = Epoch(self.base + 1)
        return BucketRecord(
            epoch=epoch, generation=epoch, primary=home, in_sync=(home,), assigned=assigned
        )
