"""Reads and writes each node's list of voters in etcd.

A node that has lost etcd avoids being fenced after ``fence_after_s`` only if a majority of its
*voters* (the nodes that are registered or listed in bucket records) confirms that they have lost
etcd too (``cluster/membership/fencing.py``). The lists are rarely read, so they are outside the
prefix that all nodes watch.

Under ``/p2pkv/<cluster>:voters/``::

    <id>            Voters    a majority of these nodes must vouch for this node; see ``fencing``
    lists/<hash>    names     a shared voter list, which records reference by its hash
    uses/<hash>     1         exists with the list; rewritten with each record that references it
    readers/<id>    ListUser  written with each record

A voter record outlives the node's session (its etcd lease), since it is read only after the session
has expired.

All nodes normally have the same voters, so listing them inline in every record makes the cost of a
join quadratic in the cluster size. Records in a large cluster therefore reference a shared list.
Safety does not depend on retaining a list: a reader that cannot fetch the list gets
``UNKNOWN_VOTERS``, from which it can never conclude that the node has stopped serving.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Set
from typing import TypeVar

import msgspec

from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd.client import EtcdClient, delete, get, if_revision, if_value, put
from p2pkv.cluster.metadata.etcd_view import ROOT, Keys
from p2pkv.errors import Conflict
from p2pkv.types import BootId, Member, NodeId

T = TypeVar("T")

UNKNOWN_VOTERS = (NodeId("*"),)
"""No node has this id, so a member with these voters is never declared lost."""


class Voters(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The voters of one boot of a node. Without any, that boot does not serve without etcd."""

    boot: BootId
    history: str
    """The mark of etcd's history. A record of another history was restored from a backup."""
    nodes: tuple[NodeId, ...]
    """The voters, or ``UNKNOWN_VOTERS`` in a record that names a list."""
    list_hash: str = ""


class ListUser(msgspec.Struct, frozen=True, array_like=True):
    """Names the shared voter list that a boot references.

    This is a separate key because the voter record itself may be large.
    """

    boot: BootId
    list_hash: str


class VoterBoard:
    """Reads and writes the records of voters. Calls raise what those of ``EtcdClient`` do.

    ``history`` returns the mark of the history that this node follows.
    """

    def __init__(self, client: EtcdClient, cluster: str, history: Callable[[], str]) -> None:
        self.is_allowed = False
        """True once ``check_access`` has found that etcd's user may use these keys."""
        self._client = client
        self.prefix = ROOT + cluster.encode() + b":voters/"
        self._keys = Keys(cluster)
        self._history = history
        self._lists, self._uses = self.prefix + b"lists/", self.prefix + b"uses/"
        self._readers = self.prefix + b"readers/"

    def _key(self, node: NodeId) -> bytes:
        return self.prefix + node.encode()

    def _puts(self, member: Member, nodes: Set[NodeId], list_hash: str = "") -> list[pb.RequestOp]:
        named = UNKNOWN_VOTERS if list_hash else tuple(sorted(nodes))
        record = Voters(boot=member.boot, history=self._history(), nodes=named, list_hash=list_hash)
        reader = ListUser(member.boot, list_hash)
        return [
            put(self._key(member.node), msgspec.json.encode(record)),
            put(self._readers + member.node.encode(), msgspec.json.encode(reader)),
        ]

    async def check_access(self, node: NodeId) -> None:
        self.is_allowed = await self._client.may_read(self._key(node))

    def first_record(self, member: Member) -> list[pb.RequestOp]:
        """Returns what the member's registration writes, so that it is never without a record."""
        return self._puts(member, frozenset()) if self.is_allowed else []

    async def write(self, member: Member, nodes: Set[NodeId]) -> None:
        """Replaces the member's voters. Raises Conflict if the call has to be repeated."""
        await self._replace(member, [], self._puts(member, nodes))

    async def write_hash(self, member: Member, nodes: Set[NodeId], may_store: bool) -> bool:
        """Works like ``write``, but references a shared voter list by its hash.

        If the list is missing, it is stored when ``may_store`` is set. Otherwise the call writes
        nothing and returns False.
        """
        names = msgspec.json.encode(sorted(nodes))
        list_hash = _hash_of(names)
        use = self._uses + list_hash.encode()
        puts = [*self._puts(member, nodes, list_hash), put(use, b"1")]
        if await self._client.get(use) is not None:
            await self._replace(member, [if_value(use, b"1")], puts)
        elif may_store:
            stored = put(self._lists + list_hash.encode(), names)
            await self._replace(member, [if_revision(use, 0)], [*puts, stored])
        else:
            return False
        return True

    async def _replace(
        self, member: Member, guards: list[pb.Compare], puts: list[pb.RequestOp]
    ) -> None:
        """Writes a record, so that no earlier write with an unknown outcome can land after it."""
        key = self._key(member.node)
        found = await self._client.get(key)
        own = [
            if_revision(key, found.mod_revision if found else 0),
            if_value(self._keys.boot(member.node), b"%d" % member.boot),
        ]
        if not (await self._client.txn([*own, *guards], puts)).succeeded:
            raise Conflict(f"the records of {member} were changed concurrently")

    async def drop_unused_lists(self, voters: Set[NodeId], revision: int) -> None:
        """Garbage-collects the shared voter lists that no relevant record references.

        ``voters`` is the voter set at etcd's ``revision``. Any other node held no bucket at that
        revision, so its record keeps a list alive only if it was written later.
        """
        # Read ``uses/`` first. A record written after the second read then changes its ``uses/``
        # key, so the deletion's compare-and-swap fails.
        uses = (await self._client.get_prefix(self._uses)).kvs
        needed = set()
        for kv in (await self._client.get_prefix(self._readers)).kvs:
            node = kv.key.removeprefix(self._readers).decode(errors="replace")
            reader = _decoded(kv, ListUser)
            if reader and (node in voters or kv.mod_revision > revision):
                needed.add(reader.list_hash.encode())
        for use in uses:
            if (name := use.key.removeprefix(self._uses)) not in needed:
                unchanged = if_revision(use.key, use.mod_revision)
                await self._client.txn([unchanged], [delete(use.key), delete(self._lists + name)])

    async def read(self, member: Member) -> frozenset[NodeId] | None:
        """Returns the member's voters, or None if it has recorded none in this history.

        Raises Conflict if the call has to be repeated.
        """
        found = await self._client.get(self._key(member.node)) if self.is_allowed else None
        if found is None or (record := _decoded(found, Voters)) is None:
            return None
        if (record.boot, record.history) != (member.boot, self._history()):
            return None
        if not record.list_hash:
            return frozenset(record.nodes)
        unchanged = if_revision(found.key, found.mod_revision)
        done = await self._client.txn([unchanged], [get(self._lists + record.list_hash.encode())])
        if not done.succeeded:
            raise Conflict(f"the voters of {member} were changed concurrently")
        intact = [kv for kv in done.reads[0] if _hash_of(kv.value) == record.list_hash]
        names = _decoded(intact[0], list[NodeId]) if intact else None
        return frozenset(names or UNKNOWN_VOTERS)


def _hash_of(names: bytes) -> str:
    return hashlib.sha256(names).hexdigest()[:32]


def _decoded(kv: pb.KeyValue, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(kv.value, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
