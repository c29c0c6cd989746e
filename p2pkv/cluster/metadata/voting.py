"""Writes this node's voters to etcd, and reads the voters of replicas that are not registered.

A node that has lost etcd avoids being fenced after ``fence_after_s`` only if a majority of its
*voters* (the nodes that are registered or listed in bucket records) confirms that they have lost
etcd too. ``cluster/membership/fencing.py`` needs an absent node's voters to prove that it has
stopped serving, so that its buckets can be recreated elsewhere.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from contextlib import suppress

from p2pkv import clock
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.bucket_index import BucketIndex, voters_of
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.provisional import Provisional
from p2pkv.cluster.metadata.records import View
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.types import Member, NodeId

log = logging.getLogger("p2pkv.node")

DEPUTIES = 3
"""The number of standby planners. They also collect the evidence for resets, so that a newly
elected planner need not start over. If all nodes did, there would be too many heartbeats.
"""
PAUSE_S = 0.05
"""The shortest pause between two rounds."""
SPELLED_OUT_MAX = 16
"""A record lists up to this many voters inline, since a shared list would save little."""
STORERS_FACTOR = 4
"""The first node by name stores a new list. After each round in which the list is still missing,
the number of nodes that may store it grows by this factor. If all sent it concurrently, etcd's log
would get every copy, regardless of the guards."""


def is_deputy(view: View, node: NodeId) -> bool:
    """Returns True if the node is a standby planner, which has priority in the next election."""
    return node in heapq.nsmallest(DEPUTIES, view.nodes)


class Voting:
    """Keeps ``Fencing`` and this node's voter record consistent with the bucket records.

    While a replica's node is unregistered or etcd requests fail, a round runs every ``every_s``.
    """

    def __init__(
        self,
        authority: Authority,
        cluster_view: ClusterView,
        fencing: Fencing,
        every_s: float,
        provisional: Provisional | None = None,
    ) -> None:
        self._authority = authority
        self._cluster_view = cluster_view
        self._fencing = fencing
        self._every_s = every_s
        self._provisional = provisional or Provisional()
        self._bucket_index = BucketIndex()
        self._wanted = asyncio.Event()
        self._recorded: tuple[str, frozenset[NodeId], bool] | None = None
        """This node's voter record in etcd: the history's mark, the voters, and whether they are
        referenced by hash. It is None while the record's content is uncertain.
        """
        self._storers = 1
        self._retry_ns = 0
        """A list that was missing is not looked for again before this time."""
        if authority.voters.is_allowed:
            fencing.propose_voters(frozenset())  # The registration has written these.
        else:
            log.warning(
                "etcd denies access to the prefix %s: if this node stays down after a power cut, "
                "its buckets are unavailable until you run `p2pkv forget`; grant etcd.user "
                "readwrite on that prefix",
                authority.voters.prefix.decode(),
            )

    def wake(self) -> None:
        """Requests a round, after a change of the view."""
        self._wanted.set()

    def lost(self, now: int) -> set[Member]:
        """Returns the holders that the Reset rule declares lost."""
        return self._fencing.lost(now, self._bucket_index.held.keys())

    async def run(self) -> None:
        """Runs a round after each change, until cancelled."""
        while True:
            self._wanted.clear()
            try:
                at_rest = await self._round()
            except (AuthorityUnavailable, Conflict) as e:
                log.debug("updating the voter records is waiting for etcd: %s", e)
                at_rest = False
            await asyncio.sleep(PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if at_rest else self._every_s):
                    await self._wanted.wait()

    async def _round(self) -> bool:
        """Returns True if no further round is needed until something changes."""
        view, me = self._cluster_view.view, self._cluster_view.me
        self._bucket_index.catch_up(view.buckets)
        is_recorded = not self._authority.voters.is_allowed or await self._record(view)
        if view.planner != me and not is_deputy(view, me.node):
            return is_recorded
        self.lost(clock.monotonic())  # This begins the proof, and keeps the heartbeats going.
        for member in self._fencing.unread_voters():
            requested_ns = clock.monotonic()
            voters = await self._authority.voters.read(member)
            if voters is None and self._authority.voters.is_allowed:
                voters = self._provisional.former_voters(member)
            self._fencing.note_voters(member, voters, requested_ns, clock.monotonic())
        return is_recorded and all(member.node in view.nodes for member in self._bucket_index.held)

    async def _record(self, view: View) -> bool:
        """Updates this node's voter record. Returns False if the shared list is still missing."""
        board, me = self._authority.voters, self._cluster_view.me
        history, revision = view.history.mark, view.revision - view.history.base
        voters = voters_of(view, self._bucket_index)
        by_hash = len(voters) > SPELLED_OUT_MAX
        if self._recorded == (history, voters, by_hash):
            return True
        self._recorded = None
        self._fencing.propose_voters(voters)
        rank = sum(node < me.node for node in view.nodes)
        if not by_hash:
            await board.write(me, voters)
        elif not await self._write_hash(voters, rank):
            return False
        self._fencing.confirm_voters(voters, clock.monotonic())
        self._recorded, self._storers = (history, voters, by_hash), 1
        await self._authority.make_contact()  # The former voters count until the next contact.
        if by_hash and rank == 0:
            await board.drop_unused_lists(voters, revision)
        return True

    async def _write_hash(self, voters: frozenset[NodeId], rank: int) -> bool:
        if clock.monotonic() < self._retry_ns:
            return False
        board, me = self._authority.voters, self._cluster_view.me
        if await board.write_hash(me, voters, may_store=rank < self._storers):
            return True
        self._storers *= STORERS_FACTOR
        self._retry_ns = clock.monotonic() + clock.seconds(self._every_s)
        return False
