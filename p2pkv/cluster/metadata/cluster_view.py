"""The node's in-memory copy of the cluster metadata in etcd. No network, no clock.

This module caches each bucket's newest record and the nodes' addresses, and builds from them the
routing table that clients fetch (the *ring*). ``replication.py`` decides how a replica reacts to a
record.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from p2pkv.cluster.metadata.histories import (
    forgotten,
    is_remembered,
    recalled,
    replaces,
    with_proposed,
    written_back,
)
from p2pkv.cluster.metadata.records import (
    BucketChange,
    BucketRecord,
    Delta,
    EtcdHistory,
    NodeRecord,
    Versioned,
    View,
    apply,
    copies,
)
from p2pkv.protocol import tenants, wire
from p2pkv.types import BootId, BucketId, Member, NodeId, Revision

News = Mapping[BucketId, Versioned | None]


class _Ring:
    """The columns of a ``wire.Table``, changed bucket by bucket."""

    def __init__(self, bucket_count: int, records: News) -> None:
        self.numbers: dict[Member, int] = {}
        self.owners = [-1] * bucket_count
        self.generations = [0] * bucket_count
        self.backups: list[list[int]] = [[]] * bucket_count
        self.owned = Counter({-1: bucket_count})
        self.backed: Counter[int] = Counter()
        self.take(records)

    def number(self, member: Member) -> int:
        return self.numbers.setdefault(member, len(self.numbers))

    def held(self, member: Member) -> tuple[int, int]:
        """Returns how many buckets ``member`` has as their primary, and as a backup."""
        number = self.numbers.get(member)
        return (0, 0) if number is None else (self.owned[number], self.backed[number])

    def take(self, news: News) -> None:
        for bucket, found in news.items():
            if bucket < len(self.owners):
                self._count(bucket, -1)
                self.owners[bucket], self.generations[bucket], self.backups[bucket] = (
                    self._row(found.record) if found else (-1, 0, [])
                )
                self._count(bucket, 1)

    def _row(self, record: BucketRecord) -> tuple[int, int, list[int]]:
        backups = [self.number(m) for m in record.in_sync if m != record.primary]
        return self.number(record.primary), record.generation, backups

    def _count(self, bucket: int, by: int) -> None:
        self.owned[self.owners[bucket]] += by
        for number in self.backups[bucket]:
            self.backed[number] += by


class ClusterView:
    """Keeps this node's view of the cluster up to date.

    ``on_news`` is called with the bucket records that are new, and ``on_change`` after any change.
    ``proposed`` returns this node's unresolved proposal for a bucket, or None.
    """

    def __init__(
        self,
        me: Member,
        view: View,
        cluster_id: str,
        *,
        on_news: Callable[[News], None] = lambda _: None,
        on_change: Callable[[], None] = lambda: None,
        proposed: Callable[[BucketId], BucketRecord | None] = lambda _: None,
    ) -> None:
        self.me = me
        self.view = view
        self.bucket_count = view.meta.bucket_count if view.meta else 0
        self.has_lost_tenants = False
        """True while etcd has an older record of the tenants than this node."""
        self._on_news = on_news
        self._on_change = on_change
        self._proposed = proposed
        self._cluster_id = cluster_id
        self._addresses: dict[Member, NodeRecord] = {}
        self._transacted = Revision(0)
        """The highest etcd revision returned by one of this node's own transactions."""
        self._table: wire.Table | None = None
        self._ring = _Ring(self.bucket_count, view.buckets)
        self._endpoints: list[tuple[str, ...]] = []
        self._departed: list[Member] | None = None
        """The members of the ring that are not registered, or None after the nodes changed."""
        self._outdated_revisions: dict[BucketId, Revision] = {}
        """For each bucket whose cached record must be written back, the revision of the outdated
        record in etcd. The compare-and-swap expects this revision.
        """
        self._boots: dict[NodeId, BootId] = {}
        """The highest boot of each node that was ever seen in etcd."""
        self._remember_lives(view.boots, view.nodes)

    # -- updates

    def begin(self) -> None:
        """Reports all records of the first view to the callbacks."""
        self._announce(dict(self.view.buckets))

    def take_delta(self, delta: Delta) -> None:
        """Applies a change from the watch. Records older than the known ones are ignored."""
        current = self.view.buckets
        before = history = self.view.history
        if not isinstance(delta.history, msgspec.UnsetType):
            history = delta.history
            self._outdated_revisions.clear()
            for bucket, known in list(current.items()):
                current[bucket] = self._remember(bucket, known, before, history, delta.newcomer)
            self._ring.take(current)
        kept: dict[BucketId, Versioned] = {}
        for bucket, found in delta.buckets.items():
            mine = current.get(bucket)
            if mine is not None and self._knows_better(bucket, mine, found, history):
                kept[bucket] = mine
        known_tenants = self.view.tenants
        apply(self.view, delta)
        if delta.tenants is not msgspec.UNSET:
            in_etcd = self.view.tenants
            self.view.tenants = tenants.merged(known_tenants, in_etcd)
            self.has_lost_tenants = self.view.tenants != in_etcd
        current.update(kept)
        self._remember_lives(delta.boots, delta.nodes)
        if delta.nodes:
            self._departed = None
        self._announce({b: current.get(b) for b in delta.buckets})

    def _remember(
        self,
        bucket: BucketId,
        known: Versioned,
        before: EtcdHistory,
        now: EtcdHistory,
        newcomer: bool,
    ) -> Versioned:
        """Returns the cached record to carry into a new history, after etcd has lost data."""
        if newcomer:
            return forgotten(known)
        known, proposed = recalled(known, before, now), self._proposed(bucket)
        if proposed is None or known.record.primary != self.me:
            return known
        return with_proposed(known, proposed)

    def take_records(self, records: Iterable[tuple[BucketId, Versioned | None]]) -> None:
        """Applies the results of this node's transactions, which the watch may report later."""
        current, history = self.view.buckets, self.view.history
        new: dict[BucketId, Versioned | None] = {}
        for bucket, found in records:
            known = current.get(bucket)
            if found is None or (known and self._knows_better(bucket, known, found, history)):
                continue
            new[bucket] = current[bucket] = found
            self._transacted = max(self._transacted, found.mod_revision)
        if new:
            self._announce(new)

    def _knows_better(
        self, bucket: BucketId, known: Versioned, found: Versioned | None, history: EtcdHistory
    ) -> bool:
        """Returns True if the record in etcd is older than ``known``.

        If so, and if ``known`` predates etcd's data loss, etcd's revision is saved for writing
        ``known`` back.
        """
        remembered = is_remembered(known, history)
        if found is None:
            better = remembered
        else:
            better = not replaces(found, known, history) or (
                remembered and self._knows_best(known, found.record)
            )
        if better and remembered:
            self._outdated_revisions[bucket] = found.mod_revision if found else Revision(0)
        return better

    def _knows_best(self, known: Versioned, found: BucketRecord) -> bool:
        """Returns True if this primary's cached record should replace one of the same epoch.

        Among cached records of equal age, the primary's wins, because only the primary knows its
        pending proposal. But if ``found`` names a different primary, it is kept: that member was
        promoted from an older record, and may have served in this epoch (I1).
        """
        ours = written_back(known)
        equal = ours.epoch == found.epoch and ours.primary == found.primary
        return equal and ours.primary == self.me and ours != found

    def _announce(self, news: News) -> None:
        self._ring.take(news)
        self._table = None
        self._on_news(news)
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

    # -- derived state

    @property
    def is_refounded(self) -> bool:
        """True if another cluster has taken the place of this one in etcd."""
        meta = self.view.meta
        return meta is not None and meta.cluster_id != self._cluster_id

    def lost_buckets(self) -> list[BucketId]:
        """Returns the buckets whose records must be written back, this primary's own first."""
        records = self.view.buckets
        return sorted(self._lost(records), key=lambda at: records[at].record.primary != self.me)

    def memories(self, among: Iterable[BucketId] | None = None) -> list[BucketChange]:
        """Returns changes that restore the cached records that etcd lacks (``histories``)."""
        records = self.view.buckets
        return [
            BucketChange(
                at, self._outdated_revisions.get(at, Revision(0)), written_back(records[at])
            )
            for at in self._lost(records if among is None else among)
        ]

    def _lost(self, buckets: Iterable[BucketId]) -> Iterator[BucketId]:
        for bucket in () if self.is_refounded else buckets:
            known = self.view.buckets.get(bucket)
            if known and known.mod_revision and is_remembered(known, self.view.history):
                yield bucket

    def affirmations(self) -> list[BucketChange]:
        """Returns changes that rewrite, unchanged, each record that lists this node as a replica.

        The rewrite makes any pending reset fail its compare-and-swap. Buckets of which this node is
        only a backup are included, since their primary may serve once the backup counts as alive
        again.
        """
        return [
            BucketChange(bucket, versioned.mod_revision, versioned.record)
            for bucket, versioned in self.view.buckets.items()
            if self.me in copies(versioned.record)
            and not is_remembered(versioned, self.view.history)
        ]

    @property
    def held(self) -> int:
        """The number of buckets that name this node as their primary or as in sync."""
        return sum(self._ring.held(self.me))

    @property
    def owned(self) -> int:
        """The number of buckets that name this node as their primary."""
        return self._ring.held(self.me)[0]

    def member_of(self, node: NodeId) -> Member | None:
        """Returns the registered member of a node, or None if it is not registered."""
        record = self.view.nodes.get(node)
        return None if record is None else Member(node, record.boot)

    def is_newest(self, member: Member) -> bool:
        """Returns True if ``member`` is its node's registered boot, or else its last known boot.

        Callers ignore other members, which have exited, are bogus, or have not yet appeared in the
        watch.
        """
        record = self.view.nodes.get(member.node)
        newest = self._boots.get(member.node) if record is None else record.boot
        return newest == member.boot

    def address_of(self, member: Member) -> NodeRecord | None:
        """Returns a member's last known record, which is kept while it still has a bucket."""
        return self._addresses.get(member)

    # -- the ring for clients

    def table(self) -> wire.Table:
        """Returns the ring for clients. It has dead owners too, with their last known addresses."""
        if self._table is None:
            self._table = self._build_table()
        return self._table

    def _build_table(self) -> wire.Table:
        if self._departed is None or len(self._endpoints) != len(self._ring.numbers):
            self._departed = self._list_members()
        if any(self._ring.held(member) == (0, 0) for member in self._departed):
            # A new ring renumbers the members.
            self._ring = _Ring(self.bucket_count, self.view.buckets)
            self._departed = self._list_members()
        ring = self._ring
        return wire.Table(
            self._cluster_id,
            int(self.view.revision),
            self.bucket_count,
            list(ring.numbers),
            self._endpoints,
            ring.owners.copy(),
            ring.generations.copy(),
            ring.backups.copy() if ring.backed.total() else [],
        )

    def _list_members(self) -> list[Member]:
        """Rebuilds the endpoint list, and returns the ring's unregistered members."""
        for node, record in self.view.nodes.items():
            self._ring.number(Member(node, record.boot))
        members = self._ring.numbers
        addresses = self._addresses = {m: r for m, r in self._addresses.items() if m in members}
        self._endpoints = [addresses[m].control if m in addresses else () for m in members]
        return [member for member in members if self.member_of(member.node) != member]

    @property
    def revision(self) -> Revision:
        """The metadata revision sent in responses, by which clients detect an outdated ring.

        A ring older than this may list replicas that did not receive the request. The revision
        includes this node's own transactions. ``table()`` reports only the watch's revision, since
        it may lack later changes to other buckets.
        """
        return max(self.view.revision, self._transacted)
