"""The schema of the cluster metadata in etcd, and the compare-and-swap guard for changes.

One cluster's keys, under ``/p2pkv/<cluster>/``::

    meta           Meta          written at cluster creation; only its format_version changes
    nodes/<id>     NodeRecord    attached to the node's session (the etcd lease that it renews)
    boots/<id>     decimal       highest boot number ever registered; never deleted
    buckets/<b>    BucketRecord  the bucket's replicas; guarded by mod_revision
    links/<id>     LinkReport    attached to the session, only while links fail; see ``links``
    restarts/<id>  Restart       has its own lease; the cluster waits until that expires
    forgotten/<id> decimal       temporary: the boot written by forget; see ``provisional``
    planner        Member        the elected planner; attached to its session
    copies         decimal       replication_factor, once an operator has changed it
    tenants        Tenants       once an operator has added a tenant; see ``protocol.tenants``
    history        Declaration   once etcd was restored from a backup or emptied; see ``histories``

A node's *boot number* rises with each start, and with ``p2pkv forget``. The wait for a restart also
ends when the node's next boot registers.

Values are JSON, so that an operator can read them with ``etcdctl get --prefix`` even if no node
runs.

Does no I/O.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple, TypeVar

import msgspec
from msgspec import Meta as Limit
from msgspec.structs import replace

from p2pkv.protocol import release_0_12, versions
from p2pkv.protocol.tenants import Tenants
from p2pkv.types import BootId, BucketCount, BucketId, Epoch, Member, NodeId, Revision

FORMAT_VERSION = 1
FORMAT_WITH_TENANTS = 2
"""The format while a cluster has tenants, so that versions without tenant support cannot join."""
NUMBER_MAX = (1 << 62) - 1
"""The largest number allowed in a record. A larger, hand-edited one would not fit in messages."""


class Meta(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters that are fixed when a cluster is created."""

    format_version: int = FORMAT_VERSION
    bucket_count: BucketCount
    hash_scheme: str
    replication_factor: Annotated[int, Limit(ge=1)] = 1
    min_in_sync: Annotated[int, Limit(ge=1)] = 1
    cluster_id: str = msgspec.field(name="fingerprint")
    """A random string that distinguishes a recreated cluster from its deleted predecessor."""

    def with_format_for(self, tenants: Tenants) -> Meta:
        """Returns the parameters with the format that a cluster with these tenants has."""
        version = FORMAT_WITH_TENANTS if tenants.present else FORMAT_VERSION
        return replace(self, format_version=version)


def is_same_cluster(one: Meta | None, other: Meta | None) -> bool:
    """Returns True if the parameters differ at most in their format."""
    if one is None or other is None:
        return one is other
    return one == replace(other, format_version=one.format_version)


class NodeSizing(msgspec.Struct, frozen=True, kw_only=True):
    """What determines a node's share of the buckets, besides its weight and its memory."""

    is_automatic: bool
    """True if the operator has set no weight, so that the share follows the capacity."""
    disk_bytes: Annotated[int, Limit(ge=0)] = 0
    is_hidden: bool = False
    """True if clients cannot reach the node, so its buckets must move (``client_reach.py``)."""


class NodeSize(NamedTuple):
    """The fields of a node's record from which its weight is derived."""

    published: float
    memory: int
    sizing: NodeSizing

    @property
    def capacity(self) -> int:
        """A disk also has the values that are in memory, so the two do not add up."""
        return max(self.memory, self.sizing.disk_bytes)


class NodeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A running node's endpoints, failure domains and capacity."""

    boot: Annotated[BootId, Limit(ge=0, le=NUMBER_MAX)]
    control: tuple[str, ...]
    """The ZeroMQ endpoints for requests, best first, such as ``tcp://10.0.0.7:4711`` or
    ``tcp://[::1]:4711``.
    """
    gossip: tuple[str, ...] = ()
    data: tuple[str, ...] = ()
    replication: tuple[str, ...] = ()
    """The endpoints at which the node takes the control messages of replicas."""
    kernel: str = ""
    """The node's ``Abilities.host`` as text."""
    weight: Annotated[float, Limit(ge=0, le=1e9)] = 1.0
    host: str = ""
    zone: str = ""
    capacity_bytes: int = 0
    draining: bool = False
    """True if the node wants to leave. It then accepts no bucket and hands over its own."""
    sizing: NodeSizing | msgspec.UnsetType = msgspec.UNSET
    protocol: int = versions.CURRENT

    @property
    def is_too_old(self) -> bool:
        """True if the node cannot share a cluster with this release, and so gets no buckets."""
        return self.protocol < versions.OLDEST

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, value: bytes) -> NodeRecord:
        """Raises msgspec.DecodeError."""
        return msgspec.convert(release_0_12.plain(msgspec.json.decode(value, type=dict)), cls)


class LinkReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report on its links while some of them are failing."""

    boot: BootId
    unheard: tuple[tuple[Member, int], ...] = ()
    """The members that do not respond to this node, each with the number of a challenge to it."""
    refusing: tuple[Member, ...] = ()
    """The unresponsive members that were challenged immediately because they refuse connections."""
    answers: tuple[tuple[Member, int], ...] = ()
    """The challenges from other members that this node acknowledges."""
    clients: bool = False
    """True if clients on other hosts have reached the node since its links began to fail."""


class Restart(msgspec.Struct, frozen=True, kw_only=True):
    """Announces that a boot of a node is stopping for a restart.

    The record has its own etcd lease, which is never renewed. Its expiry is the restart timeout, so
    no clocks are compared. The cluster waits only while ``boots/<id>`` still equals ``boot``. Once
    the next boot has registered, the record shows that this boot stopped gracefully.
    """

    boot: BootId
    weight: Annotated[float, Limit(ge=0, le=1e9)] = 1.0
    host: str = ""
    zone: str = ""
    until: float = 0.0
    """The Unix time at which the lease ends, by the node's clock. It is only for display."""
    capacity_bytes: int = 0
    sizing: NodeSizing | None = None
    """As in the node's record, so that its share stays the same while it restarts."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


class BucketRecord(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Who owns a bucket. ``epoch`` rises with every change of ``primary`` or ``generation``."""

    epoch: Annotated[Epoch, Limit(ge=1, le=NUMBER_MAX)]
    generation: Annotated[int, Limit(ge=1, le=NUMBER_MAX)]
    """A number that rises when the bucket is reset, because all copies were lost."""
    primary: Member
    in_sync: tuple[Member, ...]
    eligible: tuple[Member, ...] = ()
    assigned: Annotated[tuple[NodeId, ...], Limit(min_length=1)]
    """Where the planner wants the copies, primary first. The owner moves them there."""


class Versioned(msgspec.Struct, frozen=True, gc=False):
    """A bucket's record and the token that guards its next change."""

    record: BucketRecord
    mod_revision: Revision


class BucketChange(msgspec.Struct, frozen=True):
    """Writes ``record`` if the bucket's ``mod_revision`` is ``expected``, which is 0 if new."""

    bucket: BucketId
    expected: Revision
    record: BucketRecord


class EtcdHistory(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a *history*: the period between two rollbacks of etcd's data (``histories``).

    p2pkv adds ``base`` to all of etcd's revisions, so that they never decrease.
    """

    mark: str = ""
    """A random name of the history. It is empty in the first one."""
    line: tuple[str, ...] = ()
    """The marks of the earlier histories that the declaring node had followed, newest last."""
    base: int = 0
    since: Revision = Revision(0)
    """The revision of the declaration. Older bucket records do not count until written again."""
    provisional: bool = False
    """True if records that are written back must be ratified (``provisional``). It is False in
    the first history, and in one that version 0.2 has left in etcd."""
    idle_voters: tuple[Member, ...] = ()
    """The former voters that held no bucket, so that no written-back record names them."""


class View(msgspec.Struct, kw_only=True):
    """All records of one cluster at one revision."""

    revision: Revision = Revision(0)
    history: EtcdHistory = EtcdHistory()
    meta: Meta | None = None
    nodes: dict[NodeId, NodeRecord] = msgspec.field(default_factory=dict)
    boots: dict[NodeId, BootId] = msgspec.field(default_factory=dict)
    buckets: dict[BucketId, Versioned] = msgspec.field(default_factory=dict)
    links: dict[NodeId, LinkReport] = msgspec.field(default_factory=dict)
    restarts: dict[NodeId, Restart] = msgspec.field(default_factory=dict)
    forgotten: dict[NodeId, BootId] = msgspec.field(default_factory=dict)
    planner: Member | None = None
    copies: int | None = None
    tenants: Tenants = Tenants()

    @property
    def restarting(self) -> dict[NodeId, Member]:
        """The members that have announced a restart, and whose next boot is still awaited."""
        announced = self.restarts.items()
        return {n: Member(n, r.boot) for n, r in announced if self.boots.get(n) == r.boot}

    @property
    def replication_factor(self) -> int:
        """The factor in force: the last that an operator set, else the one from the creation."""
        return self.copies or (self.meta.replication_factor if self.meta else 1)


def copies(record: BucketRecord) -> set[Member]:
    """Returns the members that have, or may have, the bucket's data."""
    return {record.primary, *record.in_sync, *record.eligible}


def holders(view: View) -> set[Member]:
    """Returns all members that a bucket record names as holding a copy."""
    return {member for v in view.buckets.values() for member in copies(v.record)}


def registered(view: View) -> set[Member]:
    """Returns the members that have a node record."""
    return {Member(node, record.boot) for node, record in view.nodes.items()}


class Delta(msgspec.Struct, frozen=True, kw_only=True):
    """What changed in a View up to ``revision``; None stands for a record that was deleted.

    Fields that are not dictionaries are UNSET if they did not change. ``gap`` is True if
    intermediate states were skipped, because all keys were reloaded or a node record changed twice.
    ``newcomer`` is True if a new history was declared and this node started after etcd's rollback,
    so that it has no cached records from before the rollback.
    """

    revision: Revision
    gap: bool = False
    newcomer: bool = False
    history: EtcdHistory | msgspec.UnsetType = msgspec.UNSET
    meta: Meta | msgspec.UnsetType | None = msgspec.UNSET
    nodes: dict[NodeId, NodeRecord | None] = msgspec.field(default_factory=dict)
    boots: dict[NodeId, BootId | None] = msgspec.field(default_factory=dict)
    buckets: dict[BucketId, Versioned | None] = msgspec.field(default_factory=dict)
    links: dict[NodeId, LinkReport | None] = msgspec.field(default_factory=dict)
    restarts: dict[NodeId, Restart | None] = msgspec.field(default_factory=dict)
    forgotten: dict[NodeId, BootId | None] = msgspec.field(default_factory=dict)
    planner: Member | msgspec.UnsetType | None = msgspec.UNSET
    copies: int | msgspec.UnsetType | None = msgspec.UNSET
    tenants: Tenants | msgspec.UnsetType | None = msgspec.UNSET

    def __bool__(self) -> bool:
        """Returns True if anything changed."""
        single = (self.meta, self.planner, self.history, self.copies, self.tenants)
        rest = any(value is not msgspec.UNSET for value in single)
        tables = self.nodes, self.boots, self.buckets, self.links, self.restarts, self.forgotten
        return any(tables) or rest


def apply(view: View, delta: Delta) -> None:
    """Applies ``delta`` to ``view`` in place."""
    _apply(view.nodes, delta.nodes)
    _apply(view.boots, delta.boots)
    _apply(view.buckets, delta.buckets)
    _apply(view.links, delta.links)
    _apply(view.restarts, delta.restarts)
    _apply(view.forgotten, delta.forgotten)
    if not isinstance(delta.meta, msgspec.UnsetType):
        view.meta = delta.meta
    if not isinstance(delta.planner, msgspec.UnsetType):
        view.planner = delta.planner
    if not isinstance(delta.history, msgspec.UnsetType):
        view.history = delta.history
    if not isinstance(delta.copies, msgspec.UnsetType):
        view.copies = delta.copies
    if not isinstance(delta.tenants, msgspec.UnsetType):
        view.tenants = delta.tenants or Tenants()
    view.revision = delta.revision


def difference(old: View, new: View) -> Delta:
    """Returns the delta that turns ``old`` into ``new``."""
    return Delta(
        revision=new.revision,
        meta=msgspec.UNSET if old.meta == new.meta else new.meta,
        nodes=_difference(old.nodes, new.nodes),
        boots=_difference(old.boots, new.boots),
        buckets=_difference(old.buckets, new.buckets),
        links=_difference(old.links, new.links),
        restarts=_difference(old.restarts, new.restarts),
        forgotten=_difference(old.forgotten, new.forgotten),
        planner=msgspec.UNSET if old.planner == new.planner else new.planner,
        history=msgspec.UNSET if old.history == new.history else new.history,
        copies=msgspec.UNSET if old.copies == new.copies else new.copies,
        tenants=msgspec.UNSET if old.tenants == new.tenants else new.tenants,
    )


K = TypeVar("K")
V = TypeVar("V")


def _apply(target: dict[K, V], changes: dict[K, V | None]) -> None:
    for key, value in changes.items():
        if value is None:
            target.pop(key, None)
        else:
            target[key] = value


def _difference(old: dict[K, V], new: dict[K, V]) -> dict[K, V | None]:
    changes: dict[K, V | None] = {k: v for k, v in new.items() if old.get(k) != v}
    changes.update((k, None) for k in old.keys() - new.keys())
    return changes
