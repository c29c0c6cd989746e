"""Keeps each node's voters in etcd, outside the watched prefix, as they are rarely read.

Under ``/p2pkv/<cluster>:voters/``::

    <id>    Voters    the nodes of which a majority must vouch for this one; see ``fencing``

The record outlasts the node's session, since it is read only when that has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Set

import msgspec

from p2pkv.errors import Conflict
from p2pkv.etcd import _etcd_pb2 as pb
from p2pkv.etcd.client import EtcdClient, if_revision, if_value, put
from p2pkv.placement.etcd_view import ROOT, Keys
from p2pkv.types import BootId, Member, NodeId


class Voters(msgspec.Struct, frozen=True, kw_only=True):
    """The voters of one boot of a node. Without any, that boot does not serve without etcd."""

    boot: BootId
    history: str
    """The mark of etcd's history. A record of another one has come back with a backup."""
    nodes: tuple[NodeId, ...]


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

    def _key(self, node: NodeId) -> bytes:
        return self.prefix + node.encode()

    def _put(self, member: Member, nodes: Set[NodeId]) -> pb.RequestOp:
        record = Voters(boot=member.boot, history=self._history(), nodes=tuple(sorted(nodes)))
        return put(self._key(member.node), msgspec.json.encode(record))

    async def check_access(self, node: NodeId) -> None:
        self.is_allowed = await self._client.may_read(self._key(node))

    def first_record(self, member: Member) -> list[pb.RequestOp]:
        """Returns what the member's registration writes, so that it is never without a record."""
        return [self._put(member, frozenset())] if self.is_allowed else []

    async def write(self, member: Member, nodes: Set[NodeId]) -> None:
        """Replaces the member's voters. Raises Conflict if the call has to be repeated.

        The guard keeps an earlier write, whose outcome was unknown, from landing after this one.
        """
        key = self._key(member.node)
        found = await self._client.get(key)
        guards = [
            if_revision(key, found.mod_revision if found else 0),
            if_value(self._keys.boot(member.node), b"%d" % member.boot),
        ]
        if not (await self._client.txn(guards, [self._put(member, nodes)])).succeeded:
            raise Conflict(f"the records of {member} have changed meanwhile")

    async def read(self, member: Member) -> frozenset[NodeId] | None:
        """Returns the member's voters, or None if it has recorded none in this history."""
        found = await self._client.get(self._key(member.node)) if self.is_allowed else None
        if found is None:
            return None
        try:
            record = msgspec.json.decode(found.value, type=Voters)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return None
        if (record.boot, record.history) != (member.boot, self._history()):
            return None
        return frozenset(record.nodes)
