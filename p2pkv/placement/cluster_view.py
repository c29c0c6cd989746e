"""This node's copy of what stands in etcd, and what it tells others of it. No network, no clock.

What a record means for a bucket is the business of ``replication``; here the newest record of each
is kept, and the addresses of members, and the ring is made for clients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec

from p2pkv.placement.census import copies
from p2pkv.placement.histories import (
    forgotten,
    is_remembered,
    recalled,
    replaces,
    with_proposed,
    written_back,
)
from p2pkv.placement.records import (
    BucketChange,
    BucketRecord,
    Delta,
    History,
    NodeRecord,
    Versioned,
    View,
    apply,
)
from p2pkv.protocol import wire
from p2pkv.types import BootId, BucketId, Member, NodeId, Revision

News = Mapping[BucketId, Versioned | None]


class ClusterView:
    """The view. ``on_news`` is told of bucket records that are new, ``on_change`` of any change.

    ``proposed`` tells what we have proposed for a bucket and had no answer to.
    """

    def __init__(
        self,
        me: Member,
        view: View,
        fingerprint: str,
        *,
        on_news: Callable[[News], None] = lambda _: None,
        on_change: Callable[[], None] = lambda: None,
        proposed: Callable[[BucketId], BucketRecord | None] = lambda _: None,
    ) -> None:
        self.me = me
        self.view = view
        self.bucket_count = view.meta.bucket_count if view.meta else 0
        self._on_news = on_news
        self._on_change = on_change
        self._proposed = proposed
        self._fingerprint = fingerprint
        self._addresses: dict[Member, NodeRecord] = {}
        self._table: wire.Table | None = None
        self._standing: dict[BucketId, Revision] = {}
        """What stands in etcd where we know better."""
        self._boots: dict[NodeId, BootId] = {}
        """The highest boot of each node that etcd ever told of."""
        self._remember_lives(view.boots, view.nodes)

    # -- news

    def begin(self) -> None:
        """Tell of everything that the first view has."""
        self._on_news(dict(self.view.buckets))
        self._changed()

    def take_delta(self, delta: Delta) -> None:
        """News from the watch. Records that are older than what we know are passed over."""
        current = self.view.buckets
        before = history = self.view.history
        if not isinstance(delta.history, msgspec.UnsetType):
            history = delta.history
            self._standing.clear()
            for bucket, known in list(current.items()):
                current[bucket] = self._remember(bucket, known, before, history, delta.newcomer)
        kept: dict[BucketId, Versioned] = {}
        for bucket, found in delta.buckets.items():
            mine = current.get(bucket)
            if mine is not None and self._knows_better(bucket, mine, found, history):
                kept[bucket] = mine
        apply(self.view, delta)
        current.update(kept)
        self._remember_lives(delta.boots, delta.nodes)
        self._on_news({b: current.get(b) for b in delta.buckets})
        self._changed()

    def _remember(
        self, bucket: BucketId, known: Versioned, before: History, now: History, newcomer: bool
    ) -> Versioned:
        """What is known of a bucket as another history begins."""
        if newcomer:
            return forgotten(known)
        known, proposed = recalled(known, before, now), self._proposed(bucket)
        if proposed is None or known.record.primary != self.me:
            return known
        return with_proposed(known, proposed)

    def take_records(self, records: Iterable[tuple[BucketId, Versioned | None]]) -> None:
        """Results of transactions of our own, which the watch may tell later."""
        current, history = self.view.buckets, self.view.history
        new: dict[BucketId, Versioned | None] = {}
        for bucket, found in records:
            known = current.get(bucket)
            if found is None or (known and self._knows_better(bucket, known, found, history)):
                continue
            new[bucket] = current[bucket] = found
        if new:
            self._on_news(new)
            self._changed()

    def _knows_better(
        self, bucket: BucketId, known: Versioned, found: Versioned | None, history: History
    ) -> bool:
        """Whether what stands in etcd is older than ``known``, which is then to be written back if
        it is of an earlier history."""
        remembered = is_remembered(known, history)
        if found is None:
            better = remembered
        else:
            better = not replaces(found, known, history) or (
                remembered and self._knows_best(known, found.record)
            )
        if better and remembered:
            self._standing[bucket] = found.mod_revision if found else Revision(0)
        return better

    def _knows_best(self, known: Versioned, found: BucketRecord) -> bool:
        """Of equal memories that of the primary counts, which knows what it has proposed."""
        ours = written_back(known)
        return ours.primary == self.me and ours.epoch == found.epoch and ours != found

    def _changed(self) -> None:
        self._table = None
        self._on_change()

    def _remember_lives(
        self, boots: Mapping[NodeId, BootId | None], nodes: Mapping[NodeId, NodeRecord | None]
    ) -> None:
        lives = [(node, boot) for node, boot in boots.items() if boot is not None]
        for node, record in nodes.items():
            if record is not None:
                self._addresses[Member(node, record.boot)] = record
                lives.append((node, record.boot))
        for node, boot in lives:
            self._boots[node] = max(boot, self._boots.get(node, boot))

    # -- what follows

    @property
    def is_refounded(self) -> bool:
        """Whether another cluster has the place of ours in etcd."""
        meta = self.view.meta
        return meta is not None and meta.fingerprint != self._fingerprint

    def memories(self) -> list[BucketChange]:
        """The records that etcd has lost, and nobody has written back yet (``histories``)."""
        if self.is_refounded:
            return []
        history = self.view.history
        return [
            BucketChange(bucket, self._standing.get(bucket, Revision(0)), written_back(known))
            for bucket, known in self.view.buckets.items()
            if known.mod_revision and is_remembered(known, history)
        ]

    def affirmations(self) -> list[BucketChange]:
        """The records that name us as holding a copy, to be written again as they are.

        Not those that name us as primary alone: with a backup that counts as alive again, its
        primary may serve.
        """
        return [
            BucketChange(bucket, versioned.mod_revision, versioned.record)
            for bucket, versioned in self.view.buckets.items()
            if self.me in copies(versioned.record)
            and not is_remembered(versioned, self.view.history)
        ]

    @property
    def held(self) -> int:
        """How many buckets name us as their primary or as in sync."""
        me = self.me
        return sum(
            1
            for v in self.view.buckets.values()
            if v.record.primary == me or me in v.record.in_sync
        )

    @property
    def owned(self) -> int:
        """How many buckets name us as their primary."""
        return sum(1 for v in self.view.buckets.values() if v.record.primary == self.me)

    def member_of(self, node: NodeId) -> Member | None:
        """The registered life of a node."""
        record = self.view.nodes.get(node)
        return None if record is None else Member(node, record.boot)

    def is_newest(self, member: Member) -> bool:
        """Whether this is the life of a node that is registered, or was last. Others have no say:
        they are gone, or made up, or their record has yet to come here."""
        record = self.view.nodes.get(member.node)
        newest = self._boots.get(member.node) if record is None else record.boot
        return newest == member.boot

    def address_of(self, member: Member) -> NodeRecord | None:
        """The last known record of a member, also after it left, while it has a bucket."""
        return self._addresses.get(member)

    # -- what others are told

    def table(self) -> wire.Table:
        """The ring for clients: owners, dead ones too, with the last known addresses."""
        if self._table is None:
            self._table = self._build_table()
        return self._table

    def _build_table(self) -> wire.Table:
        members: dict[Member, int] = {}
        for node, record in self.view.nodes.items():
            members.setdefault(Member(node, record.boot), len(members))
        owners = [-1] * self.bucket_count
        generations = [0] * self.bucket_count
        backups: list[list[int]] = [[] for _ in range(self.bucket_count)]
        for bucket, versioned in self.view.buckets.items():
            if bucket < self.bucket_count:
                record_ = versioned.record
                owners[bucket] = members.setdefault(record_.primary, len(members))
                generations[bucket] = record_.generation
                backups[bucket] = [
                    members.setdefault(m, len(members))
                    for m in record_.in_sync
                    if m != record_.primary
                ]
        addresses = self._addresses = {m: r for m, r in self._addresses.items() if m in members}
        endpoints = [addresses[m].control if m in addresses else () for m in members]
        return wire.Table(
            self._fingerprint,
            int(self.view.revision),
            self.bucket_count,
            list(members),
            endpoints,
            owners,
            generations,
            backups if any(backups) else [],
        )

    @property
    def revision(self) -> Revision:
        return self.view.revision
