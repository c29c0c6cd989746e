"""Names, reads and decodes one cluster's keys in etcd."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec

from p2pkv import types
from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata.records import (
    BucketRecord,
    Delta,
    EtcdHistory,
    LinkReport,
    Meta,
    NodeRecord,
    Restart,
    Versioned,
    View,
)
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.protocol.tenants import Tenants
from p2pkv.types import (
    BUCKETS_MAX,
    NAME_IN_WORDS,
    BootId,
    BucketId,
    Copies,
    Member,
    NodeId,
    Revision,
)

log = logging.getLogger(__name__)

NAME = re.compile(types.NAME)
ROOT = b"/p2pkv/"


FIRST = EtcdHistory()


class Declared(Exception):
    """A node has declared another history (``histories``), so everything has to be read again."""


class Declaration(msgspec.Struct, frozen=True):
    """The value of ``history``. Its revision is ``EtcdHistory.since``.

    Every release ignores the fields of this value that it does not know.
    """

    mark: str
    line: tuple[str, ...]
    base: Annotated[int, msgspec.Meta(ge=0)]
    provisional: bool = False
    idle_voters: tuple[Member, ...] = ()


class Keys:
    """The names of one cluster's keys. Raises ConfigError for a bad cluster name."""

    def __init__(self, cluster: str) -> None:
        if not NAME.fullmatch(cluster):
            raise ConfigError(f"cluster = {cluster!r}: must be {NAME_IN_WORDS}")
        self.prefix = ROOT + f"{cluster}/".encode()
        self.meta = self.prefix + b"meta"
        self.planner = self.prefix + b"planner"
        self.history = self.prefix + b"history"
        self.copies = self.prefix + b"copies"
        self.tenants = self.prefix + b"tenants"

    def node(self, node: NodeId) -> bytes:
        return self.prefix + f"nodes/{node}".encode()

    def boot(self, node: NodeId) -> bytes:
        return self.prefix + f"boots/{node}".encode()

    def links(self, node: NodeId) -> bytes:
        return self.prefix + f"links/{node}".encode()

    def restart(self, node: NodeId) -> bytes:
        return self.prefix + f"restarts/{node}".encode()

    def forgotten(self, node: NodeId) -> bytes:
        return self.prefix + f"forgotten/{node}".encode()

    def bucket(self, bucket: BucketId) -> bytes:
        return self.prefix + b"buckets/%d" % bucket


class Decoder:
    """Decodes etcd's keys into a View, and its events into Deltas.

    A record that cannot be read, because it was written by hand or by another version, must not
    stop the cluster: it is logged, counted in ``malformed``, and skipped, which leaves the record
    before it in force. A ``quiet`` decoder neither logs nor counts.
    """

    def __init__(self, keys: Keys, quiet: bool = False) -> None:
        self._keys = keys
        self._quiet = quiet
        self.malformed = 0
        self.bucket_count = BUCKETS_MAX
        """Records with this bucket number or higher are skipped. They exist if a node found etcd
        empty and created a cluster with more buckets, before the other nodes restored the original
        cluster.
        """

    def view(self, revision: int, kvs: Sequence[pb.KeyValue], before: View) -> View:
        """Returns the view of ``kvs``. For a malformed record, the one in ``before`` is kept."""
        history = self.history(kvs)
        view = View(revision=Revision(history.base + revision), history=history)
        for kv in kvs:
            place = self._place(kv.key)
            if place is not None:
                _set(view, place, self._value(place[0], kv, _get(before, place), history))
        return view

    def delta(self, events: Iterable[pb.Event], history: EtcdHistory = FIRST) -> Delta:
        """Returns the delta with the last state of each key in ``events``, which is not empty.

        Raises Declared if another history begins among them.
        """
        changes = _Changes()
        for event in events:
            if event.kv.key == self._keys.history:
                raise Declared("another node has reported an etcd rollback")
            changes.revision = Revision(history.base + event.kv.mod_revision)
            place = self._place(event.kv.key)
            if place is None:
                continue
            changes.gap |= place[0] == "nodes" and place[1] in changes.nodes
            if event.type == pb.Event.DELETE:
                _set(changes, place, None)
            elif (value := self._value(place[0], event.kv, None, history)) is not None:
                _set(changes, place, value)
        return changes.freeze()

    def versioned(self, kvs: list[pb.KeyValue], history: EtcdHistory = FIRST) -> Versioned | None:
        """Returns the bucket record that a read found, or None if it is missing or malformed."""
        return self._value("buckets", kvs[0], None, history) if kvs else None

    def history(self, kvs: Iterable[pb.KeyValue]) -> EtcdHistory:
        """Returns the history that was declared last, or FIRST if none can be read."""
        for kv in kvs:
            if kv.key == self._keys.history:
                try:
                    declared = msgspec.json.decode(kv.value, type=Declaration)
                except msgspec.DecodeError as e:
                    self._pass_over(kv.key, str(e))
                    continue
                since = Revision(declared.base + kv.mod_revision)
                return EtcdHistory(**msgspec.structs.asdict(declared), since=since)
        return FIRST

    def _place(self, key: bytes) -> tuple[str, Any] | None:
        """Returns the field of a View that a key belongs to, and its key there, or None."""
        kind, _, name = key.removeprefix(self._keys.prefix).decode(errors="replace").partition("/")
        if kind in ("meta", "planner", "copies", "tenants") and not name:
            return kind, None
        if key == self._keys.history:
            return None
        if kind in ("nodes", "boots", "links", "restarts", "forgotten") and NAME.fullmatch(name):
            return kind, NodeId(name)
        if kind == "buckets" and name.isascii() and name.isdigit() and len(name) < 6:
            bucket = int(name)
            if bucket < BUCKETS_MAX and str(bucket) == name:
                return (kind, BucketId(bucket)) if bucket < self.bucket_count else None
        self._pass_over(key, "not a p2pkv key")
        return None

    def _value(self, kind: str, kv: pb.KeyValue, otherwise: Any, history: EtcdHistory) -> Any:
        try:
            if kind == "nodes":
                return NodeRecord.decode(kv.value)
            value = msgspec.json.decode(kv.value, type=_TYPES[kind])
        except (msgspec.DecodeError, UnicodeDecodeError) as e:
            self._pass_over(kv.key, str(e))
            return otherwise
        if kind != "buckets":
            return value
        return Versioned(value, Revision(history.base + kv.mod_revision))

    def _pass_over(self, key: bytes, reason: str) -> None:
        if self._quiet:
            return
        self.malformed += 1
        log.warning("ignoring the invalid record %r in etcd: %s", key, reason)


_TYPES: dict[str, Any] = {
    "meta": Meta,
    "boots": BootId,
    "buckets": BucketRecord,
    "links": LinkReport,
    "restarts": Restart,
    "forgotten": BootId,
    "planner": Member,
    "copies": Copies,
    "tenants": Tenants,
}


class _Changes(msgspec.Struct):
    """A Delta that is being built."""

    revision: Revision = Revision(0)
    gap: bool = False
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

    def freeze(self) -> Delta:
        return Delta(**{name: getattr(self, name) for name in self.__struct_fields__})


def _set(target: View | _Changes, place: tuple[str, Any], value: Any) -> None:
    kind, name = place
    if name is None:
        setattr(target, kind, value)
    elif value is not None or isinstance(target, _Changes):
        getattr(target, kind)[name] = value


def _get(view: View, place: tuple[str, Any]) -> Any:
    kind, name = place
    return getattr(view, kind) if name is None else getattr(view, kind).get(name)


UNREVISED_MIN = 2
"""The minimum number of Raft entries that create no revision: etcd's membership and election."""


async def written_to(client: EtcdClient) -> int | None:
    """Returns etcd's Raft index, or None if etcd does not report it.

    Restoring a backup resets the Raft index, but keeps the revision. So an index below the revision
    plus UNREVISED_MIN occurs only after a restore. Raises AuthorityUnavailable.
    """
    try:
        return (await client.status()).raft_index
    except (ConfigError, InvalidArgument):
        return None


async def load(client: EtcdClient, keys: Keys, decoder: Decoder, before: View) -> View:
    """Returns all records of the cluster at one revision. Raises AuthorityUnavailable."""
    found = await client.get_prefix(keys.prefix)
    return decoder.view(found.revision, found.kvs, before)


def boot_of(kv: pb.KeyValue) -> BootId:
    """Returns the value of a ``boots/<id>`` key. Raises ConfigError if it is not a number."""
    try:
        return msgspec.json.decode(kv.value, type=BootId)
    except msgspec.DecodeError:
        raise ConfigError(f"{kv.key!r} in etcd is {kv.value!r}: must be a number") from None


def copy(view: View) -> View:
    """Returns a copy of ``view`` that can be changed independently."""
    return View(
        revision=view.revision,
        history=view.history,
        meta=view.meta,
        nodes=dict(view.nodes),
        boots=dict(view.boots),
        buckets=dict(view.buckets),
        links=dict(view.links),
        restarts=dict(view.restarts),
        forgotten=dict(view.forgotten),
        planner=view.planner,
        copies=view.copies,
        tenants=view.tenants,
    )
