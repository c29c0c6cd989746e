"""Stores in etcd what a restarted node needs in order to decide whether it can trust its disk.

The keys are outside the prefix that all nodes watch, because other nodes rarely need them. The node
writes ``receipt`` to obtain an etcd revision, by which it later detects a rollback of etcd.
``NOTHING_LEFT`` means that the node stopped without leaving values on disk or in memory.

Under ``/p2pkv/<cluster>:disk/<id>/``::

    receipt    empty, or NOTHING_LEFT; the node saves its revision (``RollbackDetector``)
    failed     the id of the node's most recently failed disk
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pkv.cluster.etcd.client import EtcdClient, get
from p2pkv.cluster.metadata.etcd_view import ROOT, Keys
from p2pkv.store.disk.folders import DiskTrustRecords
from p2pkv.types import NodeId

NOTHING_LEFT = b"nothing left"


class DiskBoard:
    """Reads and writes the records about disks. Calls raise what those of ``EtcdClient`` do."""

    def __init__(self, client: EtcdClient, cluster: str) -> None:
        self._client = client
        self._prefix = ROOT + cluster.encode() + b":disk"
        self._keys = Keys(cluster)

    def _key(self, node: str, name: bytes) -> bytes:
        return b"/".join((self._prefix, node.encode(), name))

    async def trust_records(self, node: str) -> DiskTrustRecords | None:
        """Returns what etcd knows of the node's disk, or None if the user may not read it."""
        keys = [self._key(node, name) for name in (b"receipt", b"failed")]
        if not await self._client.may_read(keys[0]):
            return None
        receipts, failed = (await self._client.txn([], list(map(get, keys)))).reads
        return DiskTrustRecords(
            receipts[0].mod_revision if receipts else 0, failed[0].value if failed else b""
        )

    async def keepers(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Returns those of the nodes whose last boot may have left values in memory or on disk.

        Such a boot has written its ``receipt`` key, and has not set it to ``NOTHING_LEFT``.
        Forgotten nodes are excluded, because their boot record is newer than their receipt.
        """
        nodes = list(nodes)
        if not (nodes and await self._client.may_read(self._key(nodes[0], b"receipt"))):
            return []
        prefixes = self._prefix + b"/", self._keys.boot(NodeId(""))
        read = {kv.key: kv for p in prefixes for kv in (await self._client.get_prefix(p)).kvs}
        found = []
        for node in nodes:
            receipt, boot = read.get(self._key(node, b"receipt")), read.get(self._keys.boot(node))
            if receipt and boot and receipt.mod_revision > boot.mod_revision and not receipt.value:
                found.append(node)
        return found

    async def new_receipt(self, node: str) -> int:
        return await self._client.put(self._key(node, b"receipt"), b"")

    async def report_nothing_left(self, node: str) -> None:
        """Records that the node has stopped without leaving values on disk or in kept memory."""
        await self._client.put(self._key(node, b"receipt"), NOTHING_LEFT)

    async def report_failed(self, node: str, disk_id: str) -> None:
        await self._client.put(self._key(node, b"failed"), disk_id.encode())
