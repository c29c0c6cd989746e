"""Mutation testing: deliberate replication bugs that the simulator's random runs must detect.

A mutant of Python code temporarily patches classes or modules, so production code needs no hooks
for it. Mutants of C code, such as the replication log, are switches that exist only in the native
library's ``mutants`` build flavour. No run detects the switch ``origins``, because it changes no
behaviour (see ``README.md``).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from p2pkv._native.library import FLAVOUR
from p2pkv.cluster.links.link_monitor import LinkMonitor
from p2pkv.cluster.links.partition_avoidance import PartitionAvoidance
from p2pkv.cluster.links.partitions import Links, LinkVerdict
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.cluster.membership.read_leases import ReadLeases
from p2pkv.cluster.metadata import cluster_view
from p2pkv.cluster.metadata.histories import counts
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.planning.planner import Planner
from p2pkv.protocol.replica_messages import SyncSession
from p2pkv.replication import (
    Copying,
    Follower,
    Replica,
)
from p2pkv.server.replicas import quorum_leases
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.quorum_leases import QuorumLeases
from p2pkv.store import recovery
from p2pkv.store.disk.blocks import Disk
from p2pkv.store.dormant_values import DormantValues
from p2pkv.store.succession import Successor
from p2pkv.testing.linearizability import Kind
from simulators.replication import etcd_model, node
from simulators.replication.clients import NOT_HERE, Served
from simulators.replication.etcd_model import EtcdModel

Patch = tuple[Any, str, Any]
"""A monkeypatch: the class or module, the attribute's name, and its replacement."""
MUTANTS: dict[str, tuple[str, Callable[[], list[Patch]]]] = {}
"""Maps each mutant's name to a description of its bug, and its patches."""
SWITCHES = {
    "keepold": "a new value or end leaves the key's block on disk",
    "keepdeleted": "a delete leaves what is on disk alone",
    "keeprange": "the delete of a range does",
    "keepend": "a new time to live does",
    "quietvoid": "a snapshot does not hear that a block was voided",
    "notombstone": "a bucket keeps no tombstones",
    "rangeunnoted": "a copy's tombstones count though a range was deleted",
    "lateload": "a block is committed though its key changed while it was read",
    "anyprimary": "operations are taken from anybody, in any epoch (I2)",
    "lateexpand": "a learner has to acknowledge only when it is known to be in sync (I3)",
    "unconfirmed": "a follower that is not in step yet is not waited for (I4)",
    "commitsent": "what was sent counts as acknowledged (I4)",
    "earlyrefusal": "a refusal does not wait for the entry that it rests on (I4)",
    "onlycommitted": "conditions ignore what is under way",
    "norange": "conditions ignore a range that is being deleted",
    "evictnew": "the copies are told of an eviction though the key has a new value",
    "tellprepared": "backups are told that all is committed that is prepared (I5)",
    "gap": "a backup appends operations that do not follow on its log (I5)",
    "dropstaged": "a new primary drops what it has prepared (I9)",
    "keepsuffix": "a backup keeps what the new primary does not have (I9)",
    "origins": "a suffix is compared by its length, not by origin (I9)",
    "noorigins": "inherited entries are sent as if they were of this epoch (I9)",
    "nosid": "acknowledgements of an earlier session count (I11)",
    "abandonok": "a deposed primary answers as if it had committed (I13)",
    "bound": "below min_in_sync is committed what an eligible member lacks (I15)",
}
"""Describes the bug behind each ``MUTANT(name)`` switch in ``_native``."""


@contextmanager
def planted(name: str) -> Iterator[None]:
    """Enables the named mutant inside the ``with`` block. An empty name enables none."""
    if name in SWITCHES and FLAVOUR != "mutants":
        raise RuntimeError(f"mutant {name} is native: set P2PKV_TEST_NATIVE=mutants")
    os.environ["P2PKV_TEST_MUTANT"] = name
    patches = MUTANTS[name][1]() if name and name not in SWITCHES else []
    before = [(owner, attribute, owner.__dict__[attribute]) for owner, attribute, _ in patches]
    for owner, attribute, value in patches:
        setattr(owner, attribute, value)
    try:
        yield
    finally:
        del os.environ["P2PKV_TEST_MUTANT"]
        for owner, attribute, value in before:
            setattr(owner, attribute, value)


def mutant(description: str) -> Callable[[Callable[[], list[Patch]]], Callable[[], list[Patch]]]:
    def register(make: Callable[[], list[Patch]]) -> Callable[[], list[Patch]]:
        MUTANTS[make.__name__] = description, make
        return make

    return register


# -- epochs


@mutant("whoever says so is taken for the primary, in any epoch (I2)")
def noepoch() -> list[Patch]:
    return [(Replica, "is_led_by", lambda self, sender, epoch: True)]


@mutant("a new primary serves before the others know of it (I9)")
def servebeforerec() -> list[Patch]:
    begin = Replica._begin_primary_epoch

    def serving(self: Any, record: Any, now: int) -> None:
        begin(self, record, now)
        self.active = True

    return [(Replica, "_begin_primary_epoch", serving)]


# -- the ack set


@mutant("a member need not acknowledge from when its removal is proposed (I3)")
def eagershrink() -> list[Patch]:
    propose = Replica._propose_shrunk

    def eager(self: Any, record: Any, gone: Any) -> None:
        propose(self, record, gone)
        for member in gone:
            self.followers.pop(member, None)

    return [(Replica, "_propose_shrunk", eager)]


@mutant("a learner counts as in step before its last piece has arrived")
def earlylearner() -> list[Patch]:
    cut = Replica.copy_cut

    def cutting(self: Any, session: Any, now: int) -> Any:
        base = cut(self, session, now)
        if base is not None:
            self.followers[self.copying.member] = Follower(now, session, base)
            self._changed(now)
        return base

    return [(Replica, "copy_cut", cutting)]


@mutant("an old confirmation of the epoch counts for a member that is copied anew (I11)")
def lateconfirm() -> list[Patch]:
    take = Replica.take_new_epoch_ack

    def taking(self: Any, sender: Any, ack: Any, now: int) -> None:
        self._copied = lambda member: False
        take(self, sender, ack, now)
        del self._copied

    return [(Replica, "take_new_epoch_ack", taking)]


@mutant("a copy may begin before the learner knows the record that it goes by (I11)")
def norevision() -> list[Patch]:
    return [(SyncSession, "revision", property(lambda self: 0))]


@mutant("a complete copy is dropped when the planner wants others")
def voidunwanted() -> list[Patch]:
    follow = Replica._follow

    def following(self: Any, before: Any, record: Any, now: int) -> None:
        follow(self, before, record, now)
        unwanted = self.me.node not in record.assigned and not self._named(record)
        if self.generation and unwanted:
            self._invalidate(now, lost=False)

    return [(Replica, "_follow", following)]


@mutant("a copy that was begun before is begun again by a late message (I11)")
def snapregress() -> list[Patch]:
    may = Replica.may_learn

    def may_learn(self: Any, epoch: int, session: Any, sender: Any) -> bool:
        floor, own = self._copy_floor, self.session
        self._copy_floor = self.session = SyncSession(0)
        allowed = may(self, epoch, session, sender)
        self._copy_floor, self.session = floor, own
        return allowed

    return [(Replica, "may_learn", may_learn)]


@mutant("a follower leaves only for silence, not for lack of progress (I14)")
def hbonly() -> list[Patch]:
    return [(Replica, "_stuck", lambda self, member, follower, now: False)]


@mutant("the result of one's own transaction is not adopted (I12)")
def staleafter() -> list[Patch]:
    decided = Replica.decided
    return [
        (Replica, "decided", lambda self, change, current, now: decided(self, change, None, now)),
        (cluster_view.ClusterView, "take_records", lambda self, records: None),
    ]


@mutant("a commit is told once, whether it arrives or not")
def commitonce() -> list[Patch]:
    notify = Replicas._notify_commits

    def notifying(self: Any, member: Any, *rest: Any) -> None:
        self._commit_unacked.pop(member, None)
        notify(self, member, *rest)

    return [(Replicas, "_notify_commits", notifying)]


# -- promotion and reads


@mutant("a primary reads without grants (I7)")
def nolease() -> list[Patch]:
    return [(Replica, "serve_until", lambda self: 1 << 62 if self.serving else 0)]


@mutant("a grant counts from its arrival (I7)")
def leasefromack() -> list[Patch]:
    take_control_message, take_grant = Replicas.take_control_message, ReadLeases.take_grant

    def control_message(self: Any, message: Any, now: int) -> None:
        self.leases.arrived_ns = now
        take_control_message(self, message, now)

    def grant(self: Any, sender: Any, message: Any) -> bool:
        taken = take_grant(self, sender, message)
        if taken:
            self._held[sender].until_ns = self.arrived_ns + self.lease_ns
        return taken

    return [(Replicas, "take_control_message", control_message), (ReadLeases, "take_grant", grant)]


@mutant("what was granted need not lapse, neither before promotion nor before serving (I8)")
def nograce() -> list[Patch]:
    return [
        (ReadLeases, "lapsed", lambda self, bucket, now: True),
        (ReadLeases, "granted_ns", lambda self, bucket: -(1 << 62)),
    ]


@mutant("what was granted is not looked at again when the primary begins to serve (I8)")
def norecheck() -> list[Patch]:
    return [(ReadLeases, "lapsed", lambda self, bucket, now: True)]


@mutant("the word of any earlier primary ends the waiting for grants to lapse")
def releasedbyany() -> list[Patch]:
    take = Replica.take_stepped_down

    def taking(self: Any, sender: Any, message: Any, now: int) -> None:
        take(self, sender, message, now)
        if self.primary_epoch:
            self._released = self.primary_epoch - 1
            self.activate(now)

    return [(Replica, "take_stepped_down", taking)]


@mutant("an eligible member is taken back although it is named no more (I15)")
def takenback() -> list[Patch]:
    def take_back(self: Any, member: Any, now: int) -> None:
        self.copying = Copying(member, SyncSession(self.primary_epoch))
        self.followers[member] = Follower(now)
        self._changed(now)
        self._announce_epoch(now)

    return [(Replica, "_readmit", take_back)]


@mutant("an eligible member is not asked for grants (I15)")
def eligiblenotasked() -> list[Patch]:
    def candidates(self: Any) -> list[Any]:
        return [m for m in self.followers if not self._is_learner(m)]

    return [(Replica, "candidates", candidates)]


@mutant("a learner that is proposed to be in sync is not asked for grants (I7)")
def proposednotasked() -> list[Patch]:
    def is_learner(self: Any, member: Any) -> bool:
        return not self._counted(member)

    return [(Replica, "_is_learner", is_learner)]


@mutant("a learner may be promoted (I6)")
def promoteany() -> list[Patch]:
    return [
        (Replica, "_named", lambda self, record: bool(self.synced)),
        (Replica, "_rank", lambda self, record: 0),
    ]


@mutant("a fenced node grants")
def fencedgrants() -> list[Patch]:
    create: Callable[..., None] = Replicas.__init__

    def creating(self: Any, *arguments: Any) -> None:
        create(self, *arguments[:-1], lambda now: True)

    return [(Replicas, "__init__", creating)]


@mutant("a restarted node is the same member as before (I10)")
def noboot() -> list[Patch]:
    register = EtcdModel.register

    def again(self: Any, node: Any) -> Any:
        self.view.boots.pop(node, None)
        return register(self, node)

    return [(EtcdModel, "register", again)]


# -- links that fail; for the schedules of ``bad_links``


@mutant("the primary goes on, however it is connected")
def primarywins() -> list[Patch]:
    return [(Links, "compare", lambda self, me, peer: LinkVerdict.EQUAL)]


@mutant("of two equals each waits for the other")
def bothyield() -> list[Patch]:
    compare = Links.compare

    def anti_entropy(self: Any, me: Any, peer: Any) -> LinkVerdict:
        verdict = compare(self, me, peer)
        return LinkVerdict.STRONGER if verdict is LinkVerdict.EQUAL else verdict

    return [(Links, "compare", anti_entropy)]


@mutant("a peer has no time to answer in etcd")
def noanswer() -> list[Patch]:
    return [(LinkMonitor, "_response_time", lambda self: 0)]


@mutant("the ranks count before all links of a fault are reported")
def nosettle() -> list[Patch]:
    return [(node, "LINK_TIMEOUTS", replace(node.LINK_TIMEOUTS, settle_ns=0))]


@mutant("who was outranked goes on as soon as its first links are back")
def comeback() -> list[Patch]:
    rank = LinkMonitor._rank

    def ranking(self: Any, member: Any, link: Any) -> LinkVerdict:
        link.outranked_ns = 0
        return rank(self, member, link)

    return [(LinkMonitor, "_rank", ranking)]


@mutant("a link that refuses is judged before those that fail in silence are reported")
def refusalfirst() -> list[Patch]:
    return [(LinkMonitor, "_head_start", lambda self, member, link: 0)]


@mutant("data connections are not probed")
def noping() -> list[Patch]:
    probe = LinkMonitor._probe

    def probing(self: Any, member: Any, link: Any, now: int) -> None:
        probe(self, member, link, now)
        self.take_pong(member)

    return [(LinkMonitor, "_probe", probing)]


@mutant("the planner takes no notice of broken links")
def nodetour() -> list[Patch]:
    return [(PartitionAvoidance, "adopt", lambda self, view, now: None)]


@mutant("a node is given buckets before anybody has tried to reach it")
def untried() -> list[Patch]:
    return [(LinkMonitor, "untried", property(lambda self: set()))]


# -- an etcd that lost its data


@mutant("a node takes a record that was written back from an older memory than its own")
def anymemory() -> list[Patch]:
    def replaces(found: Any, known: Any, history: Any) -> bool:
        return counts(found, history) and found.mod_revision > known.mod_revision

    return [(cluster_view, "replaces", replaces)]


@mutant("what a backup brought back counts")
def backupcounts() -> list[Patch]:
    def replaces(found: Any, known: Any, history: Any) -> bool:
        return bool(found.mod_revision > known.mod_revision)

    return [(cluster_view, "replaces", replaces)]


@mutant("a record is written back with the epoch that it had")
def sameepoch() -> list[Patch]:
    return [(cluster_view, "written_back", lambda known: known.record)]


@mutant("who writes back forgets what it has proposed and had no answer to")
def forgetproposed() -> list[Patch]:
    return [(cluster_view, "with_proposed", lambda known, proposed: known)]


@mutant("a restored etcd counts the lives of a node on from the backup")
def bootagain() -> list[Patch]:
    return [(etcd_model, "CALENDAR", -(1 << 40))]


@mutant("the planner does not wait for what is to be written back")
def planatonce() -> list[Patch]:
    return [(Planner, "_returning", lambda self, view, now: False)]


@mutant("a copy is dropped when a record written back does not name it")
def dropunnamed() -> list[Patch]:
    follow = Replica._follow

    def following(self: Any, before: Any, record: Any, now: int) -> None:
        follow(self, before, record, now)
        if self._retained_copy is not None:
            self._retained_copy = None
            self._invalidate(now, lost=False)

    return [(Replica, "_follow", following)]


@mutant("a record that was written back is acted upon before its members have accepted it (I17)")
def unratified() -> list[Patch]:
    return [(Provisional, "covers", lambda self, record: False)]


@mutant("a reset keeps write-once values although an absent node is not forgotten (I17)")
def keepunforgotten() -> list[Patch]:
    return [(Provisional, "keeps_from", lambda self: 0)]


@mutant("a reset keeps nothing although all absent nodes are forgotten")
def keepnothing() -> list[Patch]:
    return [(Provisional, "keeps_from", lambda self: None)]


@mutant("a reset keeps values that are not write-once (I17)")
def keepmutable() -> list[Patch]:
    return [
        (recovery.Recovery, "hide", lambda self, bucket: ()),
        (recovery.Recovery, "keep_write_once", recovery.Recovery.inherit),
    ]


@mutant("a reset keeps values whose delete is prepared (I17)")
def keepprepared() -> list[Patch]:
    keep = Replica._keep_write_once

    def without_commit(self: Any, record: Any, now: int) -> None:
        with patch.object(self.log, "commit"):
            keep(self, record, now)

    return [(Replica, "_keep_write_once", without_commit)]


@mutant("reads return what is prepared and not committed (I4)")
def readstaged() -> list[Patch]:
    def get(self: Any) -> None:
        if self.life.may_read(self.bucket):
            self._read(Kind.GET, self.life.prospect(self.bucket).get(self.key, [None])[0])
        else:
            self.reply(NOT_HERE)

    return [(Served, "_get", get)]


# -- resets


@mutant("only a node that has seen a member leave gives it up")
def sawleave() -> list[Patch]:
    return [(Fencing, "_is_lost_by_voters", lambda self, owner, now: False)]


@mutant("a record that was written back waits for its absent holders for ever")
def awaitholders() -> list[Patch]:
    orphans = Planner._orphans

    def ignoring_provisional(self: Any, view: Any, lost: Any, now: int) -> set[int]:
        with patch.object(Provisional, "may_reset", lambda self, now: False):
            return orphans(self, view, lost, now)

    return [
        (Planner, "_orphans", ignoring_provisional),
        (Provisional, "former_voters", lambda self, member: None),
    ]


@mutant("a bucket without copies waits for the nodes that are expected back")
def awaitrebuild() -> list[Patch]:
    expected_back = Planner._expected_back

    def ignoring_orphans(self: Any, view: Any, members: Any, orphans: Any, now: int) -> Any:
        return expected_back(self, view, members, set(), now)

    return [(Planner, "_expected_back", ignoring_orphans)]


@mutant("a member is given up without half of its voters")
def novoters() -> list[Patch]:
    note_voters = Fencing.note_voters

    def noting_none(self: Any, owner: Any, voters: Any, requested_ns: int, now: int) -> None:
        note_voters(self, owner, frozenset(), requested_ns, now)

    return [(Fencing, "note_voters", noting_none)]


# -- quorum read leases ("promises")


def _unbound(name: str) -> list[Patch]:
    """Returns a patch that makes the Replica method ``name`` ignore quorum read leases."""
    method = getattr(Replica, name)

    def heedless(self: Any, *arguments: Any) -> Any:
        quorum_leased, self.quorum_leased = self.quorum_leased, False
        try:
            return method(self, *arguments)
        finally:
            self.quorum_leased = quorum_leased

    return [(Replica, name, heedless)]


@mutant("a primary leaves a copy behind though it has promised not to")
def boundshrinks() -> list[Patch]:
    return _unbound("_reconfigure")


@mutant("a new primary begins to serve though it has promised not to")
def boundserves() -> list[Patch]:
    return _unbound("activate")


@mutant("a promise is given whatever has been proposed")
def rashpromise() -> list[Patch]:
    def everybody(replica: Any, witnesses: Any) -> Any:
        return replica.record.in_sync if replica.record else ()

    return [(quorum_leases, "_lease_holders", everybody)]


@mutant("a promise counts whatever record it is of")
def anyrecord() -> list[Patch]:
    quorum_leased = QuorumLeases._quorum_leased

    def of_ours(self: Any, member: Any, bucket: int, promise: Any) -> Any:
        received = self._lease_message_of(member, promise.circle)
        return quorum_leased(self, self._me if received else member, bucket, promise)

    return [(QuorumLeases, "_quorum_leased", of_ours)]


@mutant("a promise is used without a majority")
def nomajority() -> list[Patch]:
    return [(QuorumLeases, "_is_upheld", lambda self, promise, now: self._round == promise.round)]


@mutant("a promiser is free without half of its witnesses")
def nohalf() -> list[Patch]:
    work_off = QuorumLeases._work_off

    def hasty(self: Any, promise: Any, view: Any, now: int) -> None:
        if self._round > promise.round and promise.free_ns is None:
            promise.free_ns = now + promise.term_ns
        work_off(self, promise, view, now)

    return [(QuorumLeases, "_work_off", hasty)]


@mutant("a promiser does not wait for the term to end")
def noterm() -> list[Patch]:
    return [(quorum_leases, "grace_ns", lambda term_ns: 0)]


@mutant("a backup reads by promise what is being changed")
def promisedstale() -> list[Patch]:
    return [(Served, "_is_settled", lambda self: True)]


# -- disks


@mutant("any disk counts where its bucket starts anew")
def anyheir() -> list[Patch]:
    return [(recovery, "is_heir", lambda note, epoch: epoch > 0)]


@mutant("the last primary's disk counts though another epoch lay between")
def skippedepoch() -> list[Patch]:
    is_heir = recovery.is_heir
    return [(recovery, "is_heir", lambda note, e: is_heir(note, e) or is_heir(note, e - 1))]


@mutant("a new primary notes its epoch before it has committed what it inherits")
def earlynote() -> list[Patch]:
    begin = Replica._begin_primary_epoch

    def beginning(self: Any, record: Any, now: int) -> None:
        self.log.note_epoch(record.epoch)
        begin(self, record, now)

    return [(Replica, "_begin_primary_epoch", beginning)]


@mutant("a learner trusts its disk")
def nodoubt() -> list[Patch]:
    return [(Disk, "mark_unverified", lambda self, bucket, chains: None)]


@mutant("what was not offered to a learner stays on its disk, for the next life to find")
def keepdoubted() -> list[Patch]:
    return [(Disk, "drop_unverified", lambda self, bucket, chains: 0)]


@mutant("writes are acknowledged before the dirty bit is synced")
def unsettled() -> list[Patch]:
    return [(Disk, "settle", lambda self: None)]


# -- handovers


@mutant("a bucket is handed to a node that has not prepared its disk")
def unprepared() -> list[Patch]:
    return [(Replica, "_is_prepared", lambda self, target, last, now: True)]


@mutant("a successor need not commit the last writes")
def nofinal() -> list[Patch]:
    is_prepared = Replica._is_prepared
    return [(Replica, "_is_prepared", lambda self, to, last, now: is_prepared(self, to, None, now))]


@mutant("a backup promotes itself although it has prepared for a handover")
def nowithdrawal() -> list[Patch]:
    return [(Successor, "withdraw", lambda self, epoch: True)]


# -- kept memory and late heirs


@mutant("a primary that stops before it has served notes its epoch, but commits nothing")
def nobequest() -> list[Patch]:
    bequeath = Replica.bequeath

    def metadata_backup(self: Any, now: int) -> None:
        if self.primary_epoch and not (self.active or self.inferior):
            self.log.note_epoch(self.primary_epoch)
        else:
            bequeath(self, now)

    return [(Replica, "bequeath", metadata_backup)]


@mutant("tombstones count whenever they have begun")
def anysince() -> list[Patch]:
    learned = recovery.Recovery.learned

    def learning(self: Any, bucket: int, since: Any) -> Any:
        note = self._before_snapshot.get(bucket, recovery.NO_NOTE)
        return learned(self, bucket, lambda: since() and recovery.served_in(note) + 1)

    return [(recovery.Recovery, "learned", learning)]


@mutant("a learner serves all that it has kept in memory")
def allwake() -> list[Patch]:
    return [(DormantValues, "drop_unverified", DormantValues.accept)]


@mutant("a node that is no heir serves what it has kept in memory")
def nodrop() -> list[Patch]:
    prepare = recovery.Recovery.prepare

    def preparing(self: Any, bucket: int, epoch: int) -> Any:
        drops = epoch or self._is_incomparable(bucket)
        inherits = yield from prepare(self, bucket, epoch)
        return inherits or (drops and isinstance(self._place, DormantValues))

    keeps = DormantValues, "drop", lambda self, bucket: ()
    return [keeps, (recovery.Recovery, "prepare", preparing)]
