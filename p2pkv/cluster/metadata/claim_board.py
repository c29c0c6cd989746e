"""Reads and writes the etcd keys that decide which node may keep its data after etcd is replaced.

After ``p2pkv init --take-over``, nodes write *claims* to the new etcd: a claim states the newest
revision of a bucket's record that the node knows. ``cluster/metadata/local_metadata.py`` has the
rules. A *founder* is a node that was running during the take-over, and took part in it. A *history*
is the period between two losses of etcd's data, and its *mark* is a random id.

Under ``/p2pkv/<cluster>:claims/<mark of the new history>-<mark of the former one>/``::

    all            Claims
    founders/<id>  empty; shows that ``all`` includes this founder's claims
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping

import msgspec
from msgspec.json import encode
from msgspec.structs import replace

from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd.client import EtcdClient, get, if_revision, put
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.metadata.etcd_follower import BOOTS_AT_ONCE
from p2pkv.cluster.metadata.etcd_view import ROOT, Declaration, Decoder, Keys
from p2pkv.cluster.metadata.histories import following
from p2pkv.cluster.metadata.local_metadata import Claims, LocalMetadata, OperatorRecords, caught_up
from p2pkv.cluster.metadata.records import Meta, View
from p2pkv.types import BucketId, Member, NodeId

Marks = tuple[str, str]
"""The marks of the new history and of the former one."""


class ClaimBoard:
    """Reads and writes the claims. Calls raise what those of ``EtcdClient`` do."""

    def __init__(self, client: EtcdClient, cluster: str, forgotten_s: int) -> None:
        self._client = client
        self._prefix = ROOT + cluster.encode() + b":claims/"
        self._keys = Keys(cluster)
        self._forgotten_s = forgotten_s

    def _key(self, marks: Marks, name: str = "all") -> bytes:
        return self._prefix + f"{'-'.join(marks)}/{name}".encode()

    async def found_again(self, noted: LocalMetadata, term: Term) -> bool:
        """Recreates the cluster in an empty etcd, with all former boots forgotten.

        Returns False if etcd already has a cluster. The cluster appears only with the last write,
        so a second call completes an interrupted call.
        """
        keys, is_empty = self._keys, [if_revision(self._keys.meta, 0)]
        lease, puts = await self._client.grant(self._forgotten_s), []
        for node in {*noted.boots, *map(NodeId, term.dead)}:
            boot = b"%d" % _above(noted.boots.get(node, 0))
            puts.append(put(keys.boot(node), boot))
            if node in term.dead:
                puts.append(put(keys.forgotten(node), boot, lease.id))
        for at in range(0, len(puts), BOOTS_AT_ONCE):
            await self._client.txn(is_empty, puts[at : at + BOOTS_AT_ONCE])
        known = View(revision=noted.operators.revision, history=noted.history)
        history = following(known, secrets.token_hex(8), term.first_revision)
        puts = [
            put(keys.history, encode(msgspec.convert(history, Declaration, from_attributes=True))),
            put(self._key((history.mark, noted.history.mark)), encode(Claims({}, noted.operators))),
            *self._puts_of(noted.meta, noted.operators),
        ]
        return (await self._client.txn(is_empty, puts)).succeeded

    def _puts_of(self, meta: Meta, records: OperatorRecords) -> list[pb.RequestOp]:
        return [
            put(self._keys.meta, encode(meta.with_format_for(records.tenants))),
            put(self._keys.copies, b"%d" % records.copies),
            put(self._keys.tenants, encode(records.tenants)),
        ]

    async def end_unknown_boot(self, member: Member) -> None:
        """Prevents a node that is unknown to this etcd from reusing an earlier boot number."""
        key = self._keys.boot(member.node)
        await self._client.txn([if_revision(key, 0)], [put(key, b"%d" % _above(member.boot))])

    async def read(self, marks: Marks) -> Claims | None:
        found = await self._client.get(self._key(marks))
        return msgspec.json.decode(found.value, type=Claims) if found else None

    async def founders(self, marks: Marks) -> set[str]:
        """Returns the founders that have made their claims."""
        prefix = self._key(marks, "founders/")
        found = await self._client.get_prefix(prefix)
        return {kv.key.removeprefix(prefix).decode() for kv in found.kvs}

    async def claim_as_founder(
        self, marks: Marks, node: str, revisions: Mapping[BucketId, int]
    ) -> None:
        await self.claim(marks, revisions, None)
        await self._client.put(self._key(marks, f"founders/{node}"), b"")

    async def claim(
        self, marks: Marks, revisions: Mapping[BucketId, int], noted: OperatorRecords | None
    ) -> Claims:
        """Merges a node's claims into etcd, and returns the combined claims of all nodes.

        ``noted`` has the replication factor and tenants from the node's local metadata copy. They
        are applied too if they are newer than the copy from which etcd was last filled.
        """
        keys = self._keys
        names = self._key(marks), keys.meta, keys.copies, keys.tenants
        while True:
            reads = (await self._client.txn([], list(map(get, names)))).reads
            found = msgspec.json.decode(reads[0][0].value, type=Claims) if reads[0] else Claims()
            view = Decoder(keys).view(0, [kv for kvs in reads[1:] for kv in kvs], View())
            claims, taken, puts = found.raised(revisions), found.operators, []
            if view.meta and noted and taken and noted.revision > taken.revision:
                puts = self._puts_of(view.meta, caught_up(view, taken, noted))
                claims = replace(claims, operators=noted)
            if claims == found:
                return claims
            guards = [
                if_revision(name, kvs[0].mod_revision if kvs else 0)
                for name, kvs in zip(names, reads, strict=True)
            ]
            if (await self._client.txn(guards, [put(names[0], encode(claims)), *puts])).succeeded:
                return claims


def _above(boot: int) -> int:
    """Returns a boot number above any that the node may have used since ``boot``.

    Like ``Registration``, it relies on the Unix time in seconds.
    """
    return max(boot + 1, int(time.time()))
