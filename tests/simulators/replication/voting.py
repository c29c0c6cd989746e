"""Runs the production rules of ``cluster/membership/fencing.py`` inside the simulator.

These rules decide when a node that has lost etcd must stop serving (fence itself), and when other
nodes may reset its buckets (recreate them empty).
"""

from __future__ import annotations

from msgspec import UNSET

from p2pkv.cluster.membership.fencing import Fencing, Heartbeat
from p2pkv.cluster.metadata.bucket_index import BucketIndex, voters_of
from p2pkv.cluster.metadata.records import Delta, registered
from p2pkv.config import local
from p2pkv.types import Member, NodeId
from simulators.replication import plan as measures
from simulators.replication.node import Life, SimNode
from simulators.replication.objects import FullObjects, SimObjects

CONFIG = local(
    heartbeat_s=measures.HEARTBEAT_NS / 1e9,
    peer_contact_s=measures.SESSION_NS / 1e9,
    fence_after_s=measures.FENCE_NS / 1e9,
    reset_after_s=measures.RESET_AFTER_NS / 1e9,
)


class VotingLife(Life):
    """A node process that drives the real Fencing, in place of ``Heartbeats`` and ``Voting``.

    Every node acts as a deputy (standby planner), so all track how long other nodes are absent.
    """

    def __init__(self, node: SimNode, me: Member, objects: SimObjects) -> None:
        super().__init__(node, me, objects)
        self.fencing = Fencing(CONFIG, me)
        self.fencing.register(registered(self.view), self.view.revision)
        self._bucket_index = BucketIndex()
        self.voters: frozenset[NodeId] = frozenset()
        """The voter set that this process last tried to write to etcd."""
        self._recorded: tuple[str, frozenset[NodeId]] | None = None
        self._writes = 0
        self.fencing.propose_voters(self.voters)
        self.etcd.record_voters(me, self.view.history.mark, self.voters)

    def start(self) -> None:
        super().start()
        self._beat()

    def fenced(self, now: int) -> bool:
        return not self.fencing.may_serve(now, self.contact_ns)

    def lost(self) -> set[Member]:
        self._bucket_index.catch_up(self.view.buckets)
        return self.fencing.lost(self.now, self._bucket_index.held.keys())

    def _take_delta(self, delta: Delta) -> None:
        super()._take_delta(delta)
        gap = delta.history is not UNSET
        if delta.nodes or gap:
            self.fencing.register(registered(self.view), self.view.revision, gap)
        else:
            self.fencing.unchanged(self.view.revision)
        self._record_voters(again=False)

    def _beat(self) -> None:
        self.lost()
        self._record_voters(again=True)
        for owner in self.fencing.unread_voters():
            self._read_voters(owner)
        for peer, heartbeat in sorted(self.fencing.beat(self.now, self.contact_ns).items()):
            self.send(peer, "take_heartbeat", heartbeat)
        self.call_later(CONFIG.heartbeat_s, self._beat)

    def take_heartbeat(self, heartbeat: Heartbeat) -> None:
        sender, now = heartbeat.sender, self.now
        if self.cluster_view.is_newest(sender) and self.fencing.heard(heartbeat, now):
            response = self.fencing.answer(heartbeat, now, self.contact_ns)
            if response is not None:
                self.send(sender, "take_heartbeat", response)

    def _record_voters(self, again: bool) -> None:
        """Writes the voter set to etcd if it has changed.

        With ``again``, also retries a write that etcd has not confirmed.
        """
        self._bucket_index.catch_up(self.view.buckets)
        mark, voters = self.view.history.mark, self._wanted_voters()
        is_same = voters == self.voters and type(voters) is type(self.voters)
        if is_same and (self._recorded == (mark, voters) or not again):
            return
        self._recorded, self.voters = None, voters
        self._writes += 1
        number = self._writes

        def write() -> bool:
            # Models the transaction guard that keeps a delayed write from overwriting a newer one.
            return number == self._writes and self.etcd.record_voters(self.me, mark, voters)

        def written(succeeded: bool) -> None:
            if succeeded and number == self._writes:
                self.fencing.confirm_voters(voters, self.now)
                self._recorded = mark, voters

        self.fencing.propose_voters(voters)
        self.ask_etcd(write, written)

    def _wanted_voters(self) -> frozenset[NodeId]:
        """Returns the voters to write. A HashedVoters result models the hashed record format."""
        return voters_of(self.view, self._bucket_index)

    def _recorded_voters(self, owner: Member, mark: str) -> frozenset[NodeId] | None:
        return self.etcd.voters.get((owner, mark), self.provisional.former_voters(owner))

    def _read_voters(self, owner: Member) -> None:
        requested_ns, mark = self.now, self.view.history.mark
        self.ask_etcd(
            lambda: self._recorded_voters(owner, mark),
            lambda voters: self.fencing.note_voters(owner, voters, requested_ns, self.now),
        )


class VotingNode(SimNode):
    """Its processes use the real fencing rules if the schedule's plan has ``departures``."""

    def new_life(self, member: Member) -> Life:
        if not self.around.plan.departures:
            return super().new_life(member)
        return VotingLife(self, member, FullObjects(measures.BUCKETS))
