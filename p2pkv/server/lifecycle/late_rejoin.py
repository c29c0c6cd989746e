"""Reclaims the buckets that were recreated empty on other nodes while this node was down.

A restarted node may have *dormant* values, which survived the restart but are not yet validated.
The node checks with each bucket's primary whether the bucket's tombstones (records of deleted and
replaced keys) cover all changes since those values were current. If so, the node puts itself first
in ``assigned``, the list of target nodes in the bucket's etcd record. The primary then hands the
bucket over as in any rebalancing, and this node serves its old write-once values again without
copying them (``store/recovery.py``). If the planner wants the bucket on another node, the bucket
moves there afterwards, together with these values.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

import msgspec

from p2pkv import clock
from p2pkv.calls.drivers.async_driver import AsyncDriver
from p2pkv.cluster.metadata.authority import Authority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.records import BucketChange, Versioned
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.requests.replica_requests import member_of
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.store.store import Store
from p2pkv.types import BucketId, Member, NodeId

log = logging.getLogger("p2pkv.node")

ROUNDS: Final = 60
"""The most attempts to reclaim a bucket whose primary is missing or unresponsive."""
PAUSE_S: Final = 0.5
ANSWER_NS: Final = 2 * clock.SECOND_NS
UNWANTED_S: Final = 30.0
"""Dormant values in memory are freed if their bucket is not assigned here after this long."""


def reclaimed(bucket: BucketId, found: Versioned, node: NodeId) -> BucketChange:
    """Returns the change that makes ``node`` the bucket's assigned primary."""
    assigned = tuple(dict.fromkeys((node, *found.record.assigned)))[: len(found.record.assigned)]
    record = msgspec.structs.replace(found.record, assigned=assigned)
    return BucketChange(bucket, found.mod_revision, record)


class LateRejoin:
    """Reclaims this node's former buckets, and handles the same requests from other nodes."""

    def __init__(
        self, authority: Authority, cluster_view: ClusterView, store: Store, driver: AsyncDriver
    ) -> None:
        self._authority = authority
        self._cluster_view = cluster_view
        self._store = store
        self._driver = driver

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.RECLAIM: self._on_reclaim}

    def _on_reclaim(
        self, session: Session, body: wire.Reclaim, frames: Frames, now: int
    ) -> Response:
        member_of(session)
        statuses = bytes(self._status(bucket, epoch) for bucket, epoch in body.epochs.items())
        return Kind.STATUSES, wire.Statuses(statuses), ()

    def _status(self, bucket: int, epoch: int) -> Status:
        if bucket not in self._store.buckets or bucket in self._store.backlog:
            return Status.MOVING
        tombstones = self._store.tombstones(bucket)
        return Status.OK if tombstones and tombstones.since == epoch + 1 else Status.MISS

    async def run(self) -> None:
        """Reclaims buckets, then frees the dormant values of buckets that did not return."""
        view, me = self._cluster_view.view, self._cluster_view.me.node
        # Buckets still assigned to this node need no reclaiming. It may have been their primary
        # only as a stand-in for another node.
        placed = {bucket for bucket, found in view.buckets.items() if me in found.record.assigned}
        placed.update(map(BucketId, self._store.buckets))
        wanted = {}
        for recovery in self._store.recoveries:
            for bucket in range(self._store.bucket_count):
                if bucket not in placed and (epoch := recovery.last_served(bucket)):
                    wanted[BucketId(bucket)] = epoch
        for _ in range(ROUNDS):
            try:
                await self._reclaim(wanted)
            except (AuthorityUnavailable, Conflict) as e:
                log.debug("reclaiming buckets is waiting for etcd: %s", e)
            if not wanted:
                break
            await asyncio.sleep(PAUSE_S)
        while self._store.stats().dormant:
            await asyncio.sleep(UNWANTED_S)
            self._free_unwanted()

    async def _reclaim(self, wanted: dict[BucketId, int]) -> None:
        """Makes one attempt, and removes from ``wanted`` the buckets that need no retry."""
        view, me = self._cluster_view.view, self._cluster_view.me
        own = view.nodes.get(me.node)
        if self._store.keeps_dropped or (own and (own.draining or not own.weight)):
            wanted.clear()
        by_member: dict[Member, dict[int, int]] = defaultdict(dict)
        for bucket, epoch in list(wanted.items()):
            found = view.buckets.get(bucket)
            if bucket in self._store.buckets or found is None:
                del wanted[bucket]
            elif (primary := found.record.primary) == self._cluster_view.member_of(primary.node):
                by_member[primary][bucket] = epoch
        by_member.pop(me, None)
        changes = []
        for bucket, status in (await self._send_requests(by_member)).items():
            found = view.buckets.get(bucket)
            if status == Status.OK and found and found.record.assigned[0] != me.node:
                changes.append(reclaimed(bucket, found, me.node))
            elif status != Status.MOVING:
                del wanted[bucket]
        if changes:
            log.info("reclaiming %d buckets whose values this node has kept", len(changes))
            outcomes = await self._authority.update_buckets(changes)
            self._cluster_view.take_records((o.bucket, o.current) for o in outcomes)

    async def _send_requests(
        self, by_member: Mapping[Member, dict[int, int]]
    ) -> dict[BucketId, int]:
        """Returns the primaries' statuses. A rejection counts as MISS, so it is not retried."""
        requests = [Request(to, Kind.RECLAIM, wire.Reclaim(each)) for to, each in by_member.items()]
        if not requests:
            return {}
        responses = await self._driver.exchange(requests, clock.monotonic() + ANSWER_NS)
        statuses: dict[BucketId, int] = {}
        for epochs, response in zip(by_member.values(), responses, strict=True):
            if isinstance(response, Reply) and response.kind == Kind.STATUSES:
                statuses.update(zip(map(BucketId, epochs), response.body.statuses, strict=False))
            elif isinstance(response, Reply):
                statuses.update(dict.fromkeys(map(BucketId, epochs), Status.MISS))
        return statuses

    def _free_unwanted(self) -> None:
        store, me = self._store, self._cluster_view.me.node
        if store.dormant is None or store.keeps_dropped:
            return
        for bucket, found in self._cluster_view.view.buckets.items():
            if bucket not in store.buckets and me not in found.record.assigned:
                store.backlog.add(bucket, store.dormant.recovery.drop(bucket))
