"""Fencing: when a node without etcd must stop serving, and when its buckets may be reset.

A node that cannot reach etcd may still be running. Before other nodes *reset* its buckets (recreate
them empty elsewhere), it must be *fenced*: it must have stopped serving them, apart from hits on
write-once values. Below, a *member* is one run (*boot*) of a node's process, and its *session* is
the etcd lease that keeps it registered.

Fencing does not stop a primary from serving a bucket whose backups still grant it read leases,
because such a bucket is never reset (``server/requests/admission.py``).

A node that needs evidence, either to keep serving or to reset a bucket, *polls* the others
(``asks`` in the code): it sends heartbeats to all of them, and they respond. A heartbeat reports
how long ago nodes were last in contact with etcd, as far as its sender knows. Heartbeats drive two
decisions, and a member must never both keep serving and be reset:

Self-fence (``may_serve``)
    A node keeps serving its buckets for ``fence_after_s`` after its last contact with etcd. With
    ``etcd_loss = serve`` (the default), this period also runs from the last moment at which a
    majority of the node's *voters* (defined below) *vouched* for it. A majority vouches if none of
    its nodes knows of any other member's contact with etcd within ``peer_contact_s``. When the
    period expires, the node is fenced until it has a contact of its own. A later majority does not
    unfence it.

Reset (``lost``)
    A node may reset a member's buckets to empty if it has seen that the member has no session, and
    has then read the member's voters from etcd. The resetting node then needs proof from at least
    half of these voters: for ``reset_after_s`` without interruption, each must have known of an
    etcd contact of the resetting node within the last ``peer_contact_s``. Half is enough because it
    intersects every majority, so in a cluster of two nodes, one can decide alone. If the voter set
    is empty, no proof is needed.

Voters
    The voters are the registered nodes and the nodes listed in bucket records. A node that holds a
    replica thus remains a voter while a power cut expires one session after another. Voters are
    counted by node id, regardless of boot. Each node records its voters in etcd
    (``cluster/metadata/voting.py``), where they outlive its session and the in-memory state of all
    other nodes. To be vouched for, a node needs a majority of every voter set that its voter record
    may have contained since its last contact. The set is empty, and so has no majority, when the
    node registers and after a graceful stop. A record may reference its set by hash. A reader that
    cannot resolve the hash gets a nonexistent voter (``cluster/metadata/voter_board.py``), and so
    never obtains proof from half of the voters.

Heartbeat contents
    A heartbeat has at most four reports: on its sender, on its intended receiver, and on the two
    peers with the most recent contacts. Even if one of those two is the receiver, the heartbeat
    thus includes the most recent contact among all other peers. Therefore:

    (H) If the sender knows of a contact within ``peer_contact_s`` by any member other than the
    receiver, then the heartbeat shows such a contact.

    This holds for every receiver, including one that has taken over the intended receiver's
    address.

Definition of a contact
    A contact is the *send* time of a request whose response showed that this member's session was
    alive. A node that lost its session registers again, and waits until its watch has reported
    that. It then rewrites each bucket record that lists it as a replica, unchanged and by
    compare-and-swap. Only after that does it have a contact. Each such record has then been written
    since the registration, by this node or by another. So a reset that was decided earlier but
    executed late fails its compare-and-swap.

When a node polls
    With ``etcd_loss = serve``, a node polls from when its own contact is older than half of
    ``peer_contact_s`` until it has a new contact or is fenced. With either setting, it polls while
    ``lost`` is being called for a bucket's primary or backup that has no session. Otherwise it
    sends no unsolicited heartbeats. The proof below needs no heartbeats at other times: both rules
    depend on *responses*, and without responses neither applies. A node that polls for a reset
    counts its ``reset_after_s`` of proof from when it began polling. Since the rules depend only on
    responses, a node in a large cluster may poll its peers round robin, and count their responses
    in batches.

Proof that a lost member is fenced
    The times below are the default settings. Let P declare X lost at time t. X's session expired,
    and P then read X's voters V, before t - 20 s (``reset_after_s``). X's last contact was earlier
    still. So unless it was vouched for, X has been fenced since t - 10 s (``fence_after_s``), and
    since t - 20 s it has needed a majority of V.

    Suppose that X was vouched for continuously until t. Each vouching is valid for 10 s from the
    moment e to which it refers. So X accepted some vouching with t - 10 s <= e before the previous
    vouching (or X's last contact) expired, and thus at a time x < t. Some voter Y in V belongs both
    to that majority and to P's half. X took Y's report from the response to a heartbeat that X sent
    at e. So Y sent the response after e and before x, and thus between t - 10 s and t.

    But P had proof that, throughout the last 20 s, one process of Y knew of a contact of P more
    recent than ``peer_contact_s`` (if Y is P, then P has tracked its own gaps), and P is not X. By
    (H) the response showed a recent contact, so Y did not vouch: a contradiction. Hence X is fenced
    before t, and stays fenced until it has a contact, from which it learns of the new primary.
    Pausing and resuming a process only makes its x later.

    Y is not X itself, because P excludes X from its half. X also excludes itself from its
    majority while it knows of a recent contact. Either measure is sufficient.

    No contact has to be relayed: P's proof is Y's report on P, in heartbeats addressed to P.

    The proof uses nothing that P or Y knew before t - 20 s. So it holds after a power cut, when
    both have started after X left, and regardless of which etcd changes P has missed.

    The proof assumes nothing about message delays. It assumes that clock rates differ by less than
    the ratio of 20 s to 10 s, and by less than ``_MARGIN`` allows. It also assumes that at most one
    process at a time runs under a node id, and that whatever a process does after calling
    ``may_serve`` counts as done at the time of that call.

Proof of death on the same host
    A higher boot number lets the planner reset a member's buckets without any voter. So only
    someone who knows that the member's process has ended may write one. Besides the node's next
    process and an operator, a node N on the same host may
    (``server/lifecycle/dead_neighbours.py``):

    1. X locks a file before it registers as boot b, and then links that file under a name with b
       (``host/node_lock.py``). X gives up the lock only by exiting, after it has stopped serving,
       or after the file has left its path. A pause releases nothing. X closes no other descriptor
       of the file, nor does N open a file that its own process holds.
    2. N locks the linked file, and then finds it still at its path. A removed file never returns to
       its path, so X has stopped serving for good. If a file is missing, differs, belongs to
       another user or is still locked by a child of X, N concludes nothing.
    3. N waits out X's hot-copy leases. Read leases need no wait here, since a promoted backup waits
       for those that it has granted.
    4. N raises the boot number by a compare-and-swap on b. If the node id has started again
       anywhere, that fails, so the proof is never applied to another process.

    A node with a disk or kept memory creates no link, because its values outlive its process.

The rules above fix four flaws in the naive rule "keep serving if a majority is reachable, and none
of its nodes had a contact within 5 s":

- The *current* state does not reveal a reset a minute ago if etcd has died since. Hence a majority
  cannot unfence a node.
- A delayed heartbeat describes the contacts at the time it was *sent*. Hence it must be a response
  to one of this node's heartbeats.
- Connectivity may be one-way. Hence P needs proof that its contact is known.
- Members that join while X is partitioned could outvote the members that X still counts. Hence X
  records its voters.

Members without a voter record
    Nodes whose etcd user may not access voter records count majorities in the last set of
    registered members that included them, and report that set's revision, also in their gossip
    digests (``note_revision``). While such a node serves because a majority vouched, it reports the
    revision of that majority's set. Other nodes need such a majority too, and report the same
    revision. So any X is also lost if P has proof from half of all nodes that were registered at or
    after the last revision that X reported to P, counting proof only from nodes that have been
    registered ever since. That half intersects every majority of every such set that X may be
    using, so the same proof applies. P must have observed all registrations since that revision.

Monotonic clocks of different hosts cannot be compared, so times are sent as ages. Transit time is
not added, so a contact can only appear more recent than it is, which errs towards fencing. A
contact is identified by its time on its own node's clock. Of two ages for the same contact, the
greater is more accurate and is kept, so relaying a contact in a cycle does not keep it fresh.

The nodes' etcd user needs write access to ``/p2pkv/CLUSTER:voters/``, or restarts of other nodes
leave a dead node's buckets blocked until an operator forgets it.

Does no I/O.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Set
from typing import Annotated

import msgspec
from msgspec import Meta as Limit

from p2pkv.clock import MILLISECOND_NS, seconds
from p2pkv.config import NodeConfig, check_fencing
from p2pkv.errors import InvalidArgument, ProtocolError
from p2pkv.types import BootId, Member, NodeId, Revision

HEARTBEAT = b"h"
"""The tag that marks a heartbeat among the messages of ``datagrams``."""
HEARTBEATS_MISSED_MAX = 3
MEMBERS_MAX = 4096
"""The most members of a cluster, and of one heartbeat's reports."""
DEPARTED_MAX = 256
"""How many members that have left are remembered."""
ASKED_PER_BEAT = 200
"""A node with more peers than this polls them round robin, as slowly as the timeouts allow."""
VOUCHED_STRETCH = 2
"""Round-robin polling slows down by this factor while ``is_well_vouched`` holds."""
COUNTS_PER_ROUND = 8
"""The majority is recounted at each beat, and about this often per round of peer heartbeats."""

_NEVER = -(1 << 62)
_MARGIN = 0.9
"""The part of a timeout that is relied on, since clocks run at different rates."""

_TIME_MAX = (1 << 63) - 1
_Time = Annotated[int, Limit(ge=0, le=_TIME_MAX)]


class MemberReport(msgspec.Struct, frozen=True, array_like=True):
    """What the sender of a heartbeat knows of another member."""

    member: Member
    contact_name: _Time = 0
    """The time of the member's last known etcd contact, on the member's own clock, or 0."""
    contact_age_ms: _Time = 0
    """The age of that contact, rounded down, when the heartbeat was sent."""
    heard_sent_ns: _Time = 0
    """The ``sent_ns`` of the newest heartbeat that the sender had from the member, or 0."""


class Heartbeat(msgspec.Struct, frozen=True, array_like=True):
    """A heartbeat in its wire format.

    A polling node sends one to each peer, and each peer responds with its own heartbeat.
    """

    sender: Member
    sent_ns: _Time
    """The time of sending on the sender's clock. It rises with each heartbeat."""
    revision: _Time
    """etcd's revision of the set of registered members that the sender counts majorities in."""
    reports: Annotated[tuple[MemberReport, ...], Limit(max_length=MEMBERS_MAX + 1)]
    """The reports on the sender, the receiver, and the two peers with the newest contacts."""
    asks: bool = False
    """True if the sender wants a response."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Heartbeat)


def encode(heartbeat: Heartbeat) -> bytes:
    return _encoder.encode(heartbeat)


def decode(frame: bytes) -> Heartbeat:
    """Decodes a heartbeat. Raises ProtocolError if it is malformed."""
    try:
        return _decoder.decode(frame)
    except (msgspec.MsgspecError, RecursionError) as e:
        raise ProtocolError(f"heartbeat: {e}") from None


class _Peer:
    """What is known of the current boot of another node. Times are on this node's clock."""

    __slots__ = (
        "boot",
        "contact_at_ns",
        "contact_name",
        "echo_ns",
        "heard_sent_ns",
        "informed_since_ns",
        "informed_until_ns",
        "last_seen_ns",
        "quiet",
        "revision",
    )

    def __init__(self, boot: BootId) -> None:
        self.boot = boot
        self.last_seen_ns = _NEVER
        self.heard_sent_ns = 0
        """The ``sent_ns`` of this peer's newest heartbeat, on the peer's clock."""
        self.contact_name = 0
        self.contact_at_ns = _NEVER
        """The peer's last known contact with etcd was at this time, or earlier."""
        self.echo_ns = 0
        """The send time of the last local heartbeat that the peer has echoed. The peer's newest
        heartbeat was therefore sent after this time.
        """
        self.quiet = False
        """True if the peer last knew of no recent contact with etcd, except perhaps this node's."""
        self.revision = Revision(-1)
        """The peer counts majorities among the members registered at this revision or later."""
        self.informed_since_ns = _NEVER
        self.informed_until_ns = _NEVER
        """Between these two times the peer always knew of a recent etcd contact of this node."""


class _RegistrationSpan:
    """The revisions of etcd between which a node was registered. Both may be overestimates."""

    __slots__ = ("gone_ns", "joined", "left")

    def __init__(self, joined: Revision) -> None:
        self.joined = joined
        self.left: Revision | None = None
        self.gone_ns: int | None = None
        """When this node noticed that the other was no longer registered, at its next heartbeat."""


class _FailingOwner:
    """The state of a bucket owner that has no etcd session. Times are on this node's clock."""

    __slots__ = ("noticed_ns", "read_ns", "voters")

    def __init__(self, noticed_ns: int) -> None:
        self.noticed_ns = noticed_ns
        self.read_ns: int | None = None
        """When etcd responded to the request for the owner's voters."""
        self.voters: Set[NodeId] | None = None
        """The owner's voters, or None if they are unread or it has no record."""


class Fencing:
    """Tracks this node's contacts with the others, and the contacts of all of them with etcd.

    Each ``now`` is in this node's monotonic nanoseconds, read *after* the message in question was
    received. Raises ConfigError if the timeouts in ``config`` are too close together for the rules.
    """

    def __init__(self, config: NodeConfig, me: Member) -> None:
        check_fencing(config)
        self.me = me
        self._fence_ns = seconds(config.fence_after_s)
        self._recent_ns = seconds(config.peer_contact_s)
        self._reset_ns = seconds(config.reset_after_s)
        self._seen_ns = (HEARTBEATS_MISSED_MAX + 1) * seconds(config.heartbeat_s)
        self._vouching = config.etcd_loss == "serve"
        # A round over all peers may take the longest ``heartbeat_s`` that ``check_fencing`` allows.
        round_s = min(config.peer_contact_s, config.fence_after_s - config.peer_contact_s) / 4
        self._beats_per_round = round_s / config.heartbeat_s

        self._peers: dict[NodeId, _Peer] = {}
        self._query_order: deque[NodeId] = deque()
        self._youngest: list[NodeId] | None = None
        """The two peers with the newest contacts, newest first, or None if not known."""
        self._uncounted = 0
        """The number of heartbeats that were heard since the majority was last counted."""
        self._registrations: dict[NodeId, _RegistrationSpan] = {}
        self._registered: dict[NodeId, BootId] = {}
        self._revision: Revision | None = None
        self._history_from = Revision(0)
        self._base = frozenset({me.node})
        self._base_revision = Revision(0)
        self._voters: dict[frozenset[NodeId], int] = {}
        """The voter sets that this node's record may have held since its last etcd contact. Each
        maps to the time by which it had certainly been replaced.
        """
        self._failing_nodes: dict[Member, _FailingOwner] = {}

        self._own_contact_ns = _NEVER
        self._in_contact_since_ns = _NEVER
        """Since this time, this node has always had a recent contact with etcd."""
        self._vouched_ns = _NEVER
        self._vouched_revision = Revision(0)
        """The revision of the set of members whose majority vouched."""
        self._querying_until_ns = _NEVER
        """Until this time the node sends heartbeats, because an owner has no session."""
        self._sent_ns = 0

    # -- who is registered

    def register(self, members: Iterable[Member], revision: Revision, gap: bool = False) -> None:
        """Sets the members that are registered in etcd at ``revision``.

        Call it for each revision at which the set changes, in order. Set ``gap`` if revisions were
        missed, as after reading the whole table again; the first call always counts as a gap. An
        absent member may have been back during a gap, so its timer restarts. Raises InvalidArgument
        for an older revision, and for more than MEMBERS_MAX members.
        """
        current = {member.node: member.boot for member in members}
        self._check_registration(current, revision)
        if gap or self._revision is None:
            self._history_from = revision
            for span in self._registrations.values():
                span.gone_ns = None
            self._failing_nodes.clear()
        self._failing_nodes = {
            m: a for m, a in self._failing_nodes.items() if m.node not in current
        }
        self._revision = revision
        for node in self._registered.keys() - current.keys():
            self._registrations[node].left = revision
        for node, boot in current.items():
            if self._registered.get(node) != boot:
                self._registrations[node] = _RegistrationSpan(revision)
                self._meet(Member(node, boot))
        self._registered = current
        if current.get(self.me.node) == self.me.boot:
            self._base, self._base_revision = frozenset(current), revision

    def unchanged(self, revision: Revision) -> None:
        """Advances to ``revision`` without a membership change, since peers may report it."""
        self._revision = max(revision, self._revision or revision)
        if self._registered.get(self.me.node) == self.me.boot:
            self._base_revision = max(revision, self._base_revision)

    def _check_registration(self, current: Mapping[NodeId, BootId], revision: Revision) -> None:
        if self._revision is not None and revision < self._revision:
            raise InvalidArgument(f"revision = {revision}: must be at least {self._revision}")
        if len(self._registrations.keys() | current.keys()) > MEMBERS_MAX:
            raise InvalidArgument(f"members: must be at most {MEMBERS_MAX} with those that left")

    def _meet(self, member: Member) -> None:
        peer = self._peers.get(member.node)
        if member.node != self.me.node and (peer is None or peer.boot < member.boot):
            self._peers[member.node] = _Peer(member.boot)
            self._youngest = None
            if peer is None:
                self._query_order.append(member.node)

    def _note_departures(self, now: int) -> None:
        """Notes when members left, and forgets the earliest if more than ``DEPARTED_MAX`` have.

        Forgetting a member creates a gap in the registration history. A member that left before the
        gap can then be declared lost only through its voter record.
        """
        departed = [(t.left, n, t) for n, t in self._registrations.items() if t.left is not None]
        excess = len(departed) - DEPARTED_MAX
        for i, (revision, node, span) in enumerate(sorted(departed, key=lambda d: d[:2])):
            if span.gone_ns is None:
                span.gone_ns = now
            elif i < excess and self._lasted(span.gone_ns, now):
                del self._registrations[node]
                if self._peers.pop(node, None):
                    self._query_order.remove(node)
                    self._youngest = None
                self._history_from = max(self._history_from, revision)

    def peers(self) -> set[Member]:
        """Returns the members that get heartbeats: those registered, and those that left lately."""
        return {Member(node, peer.boot) for node, peer in self._peers.items()}

    def _fresh(self, peer: _Peer, now: int) -> bool:
        return now - peer.last_seen_ns <= self._seen_ns

    # -- this node's voters

    def propose_voters(self, voters: frozenset[NodeId]) -> None:
        """Requires a majority of ``voters`` too. Call it before writing them to etcd."""
        self._voters[voters] = _TIME_MAX

    def count_founders(self, founders: Iterable[str]) -> None:
        """Requires a majority of ``founders`` too, until the new etcd has this node's voter record.

        The founders are the nodes listed in a take-over's term (``etcd.terms``). This node's voter
        set may have shrunk in the former etcd, where the other nodes will never read it.
        """
        self.propose_voters(frozenset(map(NodeId, founders)))

    def confirm_voters(self, voters: frozenset[NodeId], now: int) -> None:
        """Notes that the record holds ``voters``, and that no earlier write can replace them."""
        for earlier, replaced_ns in self._voters.items():
            if earlier != voters:
                self._voters[earlier] = min(replaced_ns, now)

    # -- heartbeats

    def beat(self, now: int, own_etcd_contact_ns: int) -> dict[Member, Heartbeat]:
        """Returns the heartbeats that are due, by receiver. There are none unless this node polls.

        Call it every ``heartbeat_s``. ``own_etcd_contact_ns`` is this node's last contact, as the
        module's docstring defines it, or negative if there was none.
        """
        self._note_own_contact(own_etcd_contact_ns, now)
        self._note_departures(now)
        due = (
            self._heartbeats(self._next_asked(now), now, asks=True)
            if self._is_querying(now)
            else {}
        )
        self._renew(now)
        return due

    def is_well_vouched(self, now: int) -> bool:
        """Returns True if a majority's vouching delays fencing by over half ``fence_after_s``."""
        return self._vouched_ns > max(self._own_contact_ns, now - self._fence_ns // 2)

    def _next_asked(self, now: int) -> list[NodeId]:
        beats = self._beats_per_round * (VOUCHED_STRETCH if self.is_well_vouched(now) else 1)
        count = max(ASKED_PER_BEAT, math.ceil(len(self._peers) / beats))
        queried = list(self._query_order)[:count]
        self._query_order.rotate(-len(queried))
        return queried

    def answer(self, heartbeat: Heartbeat, now: int, own_etcd_contact_ns: int) -> Heartbeat | None:
        """Returns the response to a received heartbeat.

        Returns None if the sender requested none, or if this node's next heartbeat will serve as
        the response.
        """
        self._note_own_contact(own_etcd_contact_ns, now)
        if not heartbeat.asks or self._is_querying(now):
            return None
        return self._heartbeats([heartbeat.sender.node], now, asks=False).get(heartbeat.sender)

    def _note_own_contact(self, contact_ns: int, now: int) -> None:
        if not self._is_in_contact(now):
            self._in_contact_since_ns = now
        self._own_contact_ns = max(self._own_contact_ns, contact_ns)
        self._voters = {v: at for v, at in self._voters.items() if at >= self._own_contact_ns}

    def _is_in_contact(self, now: int) -> bool:
        return now <= self._own_contact_ns + int(_MARGIN * self._recent_ns)

    def _is_querying(self, now: int) -> bool:
        return now <= self._querying_until_ns or (self._vouching and self._is_cut_off(now))

    def _is_cut_off(self, now: int) -> bool:
        """Returns True if etcd has been unreachable for a while, and this node is not yet fenced.

        Once it is fenced, no response from a peer would help.
        """
        last = max(self._own_contact_ns, self._vouched_ns)
        return now - self._own_contact_ns >= self._recent_ns // 2 and now - last <= self._fence_ns

    def reported_revision(self, now: int) -> Revision:
        """Returns etcd's revision of the set of members that this node counts majorities in."""
        vouched = now - self._vouched_ns <= self._fence_ns
        return min(self._base_revision, self._vouched_revision) if vouched else self._base_revision

    def note_revision(self, member: Member, revision: Revision) -> None:
        """Notes a member's ``reported_revision``, which may be old or relayed by others."""
        peer = self._peers.get(member.node)
        if peer is None or revision <= peer.revision:
            return
        if peer.boot == member.boot and self._revision is not None:
            # A revision that has not arrived here yet is treated as the last one that has, which
            # only makes a reset harder.
            peer.revision = max(peer.revision, min(revision, self._revision))

    def _heartbeats(self, to: list[NodeId], now: int, asks: bool) -> dict[Member, Heartbeat]:
        now = self._sent_ns = max(now, self._sent_ns + 1)
        own = self._report(self.me, max(0, self._own_contact_ns), self._own_contact_ns, 0)
        revision = self.reported_revision(now)
        relayed = [self._report_on(node) for node in self._relayed()]
        heartbeats = {}
        for node in to:
            theirs = self._report_on(node)
            reports = own, theirs, *[other for other in relayed if other.member.node != node]
            heartbeats[theirs.member] = Heartbeat(self.me, now, revision, reports, asks)
        return heartbeats

    def _relayed(self) -> list[NodeId]:
        """Returns the two peers with the newest etcd contacts, which property (H) requires."""
        if self._youngest is None:
            self._youngest = self._youngest_of(self._peers)
        return self._youngest

    def _youngest_of(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        known = [node for node in nodes if self._peers[node].contact_name]
        return heapq.nlargest(2, known, key=lambda node: (self._peers[node].contact_at_ns, node))

    def _report_on(self, node: NodeId) -> MemberReport:
        p = self._peers[node]
        return self._report(Member(node, p.boot), p.contact_name, p.contact_at_ns, p.heard_sent_ns)

    def _report(self, member: Member, name: int, at_ns: int, heard_sent_ns: int) -> MemberReport:
        age_ms = max(0, self._sent_ns - at_ns) // MILLISECOND_NS if name else 0
        return MemberReport(member, name, min(age_ms, _TIME_MAX), heard_sent_ns)

    def heard(self, heartbeat: Heartbeat, now: int) -> bool:
        """Handles a heartbeat. Returns False if its sender is unknown or a newer one came first."""
        sender = heartbeat.sender
        if sender.node not in self._peers:
            return False
        self._meet(sender)
        peer = self._peers[sender.node]
        if sender.boot < peer.boot or heartbeat.sent_ns <= peer.heard_sent_ns:
            return False
        peer.last_seen_ns, peer.heard_sent_ns = now, heartbeat.sent_ns
        self.note_revision(sender, Revision(heartbeat.revision))
        peer.quiet = True
        for report in heartbeat.reports:
            if report.member == self.me:
                self._record_response(peer, report, now)
            else:
                self._note_contact(report, now)
                if report.contact_name and self._is_recent(report):
                    peer.quiet = False
        self._uncounted += 1
        if self._uncounted * COUNTS_PER_ROUND >= len(self._peers):
            self._renew(now)
        return True

    def _is_recent(self, report: MemberReport) -> bool:
        return report.contact_age_ms * MILLISECOND_NS < self._recent_ns

    def _record_response(self, peer: _Peer, report: MemberReport, now: int) -> None:
        """Notes which of this node's heartbeats and etcd contacts the peer knew of."""
        if report.heard_sent_ns <= self._sent_ns:
            peer.echo_ns = max(peer.echo_ns, report.heard_sent_ns)
        if 0 < report.contact_name <= self._own_contact_ns:
            if now > peer.informed_until_ns:
                peer.informed_since_ns = now
            until = report.contact_name + int(_MARGIN * self._recent_ns)
            peer.informed_until_ns = max(peer.informed_until_ns, until)

    def _note_contact(self, report: MemberReport, now: int) -> None:
        """Records a member's newest etcd contact. Of two ages for it, the greater is kept."""
        peer = self._peers.get(report.member.node)
        if peer is None or peer.boot != report.member.boot:
            return
        at_ns = now - report.contact_age_ms * MILLISECOND_NS
        if (report.contact_name, -at_ns) <= (peer.contact_name, -peer.contact_at_ns):
            return
        node, has_aged = report.member.node, at_ns < peer.contact_at_ns
        peer.contact_name, peer.contact_at_ns = report.contact_name, at_ns
        if self._youngest is None or (has_aged and node in self._youngest):
            self._youngest = None
        else:
            self._youngest = self._youngest_of({node, *self._youngest})

    # -- the Self-fence rule

    def may_serve(self, now: int, last_etcd_contact_ns: int) -> bool:
        """Returns True if this node is not fenced. Each operation must check this."""
        return now <= self.serves_until(last_etcd_contact_ns)

    def serves_until(self, last_etcd_contact_ns: int) -> int:
        """Returns the time at which this node is fenced, barring a new etcd contact or vouching.

        No bucket's serving deadline may rely on a later time.
        """
        return max(last_etcd_contact_ns, self._vouched_ns) + self._fence_ns

    def _renew(self, now: int) -> None:
        """Notes the latest moment for which a majority vouches, unless this node is fenced."""
        self._uncounted = 0
        last = max(self._own_contact_ns, self._vouched_ns)
        if not self._vouching or now - last > self._fence_ns:
            return
        if now - self._own_contact_ns < self._recent_ns:
            return  # The node's own contact is recent, so it needs no majority yet.
        if any(not peer.quiet and self._fresh(peer, now) for peer in self._peers.values()):
            return
        since = min(self._vouched_by(nodes, now) for nodes in {self._base, *self._voters})
        if since > self._vouched_ns:
            self._vouched_ns, self._vouched_revision = since, self._base_revision

    def _vouched_by(self, nodes: Set[NodeId], now: int) -> int:
        """Returns the latest moment for which a majority of ``nodes`` vouches."""
        moments = [p.echo_ns for node, p in self._peers.items() if p.quiet and node in nodes]
        ages = (now - self._peers[node].contact_at_ns for node in self._relayed())
        if self.me.node in nodes and all(age >= self._recent_ns for age in ages):
            moments.append(now)
        needed = len(nodes) // 2 + 1
        return sorted(moments)[-needed] if needed <= len(moments) else _NEVER

    # -- the Reset rule

    def lost(self, now: int, owners: Collection[Member]) -> set[Member]:
        """Returns the bucket owners that are provably fenced, so that their buckets may be reset.

        If an owner has no session, this node begins to send heartbeats. While that lasts, call this
        method at least as often as ``beat``, and read the ``unread_voters``.
        """
        absent = [owner for owner in owners if owner.node not in self._registered]
        self._failing_nodes = {m: self._failing_nodes.get(m) or _FailingOwner(now) for m in absent}
        if absent:
            self._querying_until_ns = now + self._seen_ns
        return {
            owner
            for owner in absent
            if self._is_lost_by_voters(owner, now) or self._is_lost_by_registrations(owner, now)
        }

    def unread_voters(self) -> list[Member]:
        """Returns the absent owners whose voters have to be read in etcd."""
        return [owner for owner, failure in self._failing_nodes.items() if failure.read_ns is None]

    def note_voters(
        self, owner: Member, voters: Set[NodeId] | None, asked_ns: int, now: int
    ) -> None:
        """Stores an owner's voters (None if it has no record), requested at ``asked_ns``."""
        failure = self._failing_nodes.get(owner)
        if failure is not None and failure.noticed_ns <= asked_ns:
            failure.voters, failure.read_ns = voters, now

    def may_be_lost(self, now: int, last_etcd_contact_ns: int) -> bool:
        """Returns True if another node may have declared this node lost since its last contact."""
        silent = now - last_etcd_contact_ns >= _MARGIN * self._reset_ns
        return silent and not self.may_serve(now, last_etcd_contact_ns)

    def _is_lost_by_voters(self, owner: Member, now: int) -> bool:
        voters, read_ns = self._failing_nodes[owner].voters, self._failing_nodes[owner].read_ns
        if voters is None or read_ns is None or not self._lasted(read_ns, now):
            return False
        informed = sum(self._is_informed(node, now) for node in voters if node != owner.node)
        return 2 * informed >= len(voters)

    def _is_lost_by_registrations(self, owner: Member, now: int) -> bool:
        span, peer = self._registrations.get(owner.node), self._peers.get(owner.node)
        if span is None or span.gone_ns is None or not self._lasted(span.gone_ns, now):
            return False
        if peer is None or peer.boot != owner.boot or peer.revision < self._history_from:
            return False
        return self._half_informed(peer.revision, now)

    def _half_informed(self, revision: Revision, now: int) -> bool:
        """Returns True if half of the nodes knew throughout that this node reached etcd.

        The half is of all nodes registered at ``revision`` or later. A node counts if it has been
        registered ever since, and has known of a recent contact for ``reset_after_s``.
        """
        all_since = sum(t.left is None or t.left > revision for t in self._registrations.values())
        informed = sum(
            span.left is None and span.joined <= revision and self._is_informed(node, now)
            for node, span in self._registrations.items()
        )
        return 2 * informed >= all_since

    def _is_informed(self, node: NodeId, now: int) -> bool:
        if node == self.me.node:
            return self._is_in_contact(now) and self._lasted(self._in_contact_since_ns, now)
        peer = self._peers.get(node)
        if peer is None:
            return False
        return now <= peer.informed_until_ns and self._lasted(peer.informed_since_ns, now)

    def _lasted(self, since_ns: int, now: int) -> bool:
        return now - since_ns >= self._reset_ns
