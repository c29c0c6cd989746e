"""Stores the nodes' load reports in etcd, for load-based rebalancing
(``cluster/planning/balancer.py``).

The keys are outside the prefix that all nodes watch, because only the planner reads them. A
``Factor`` records how far balancing has scaled a node's share of the buckets.

Under ``/p2pkv/<cluster>:load/``::

    nodes/<id>    LoadReport   attached to the node's etcd lease; absent until the node has load
    factors       Factor       per node; written by the planner
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec

from p2pkv.cluster.etcd.client import EtcdClient, LeaseLost
from p2pkv.cluster.etcd.watch import Compacted
from p2pkv.cluster.metadata.etcd_view import ROOT
from p2pkv.cluster.metadata.load_reports import Factor, LoadReport
from p2pkv.errors import AuthorityUnavailable
from p2pkv.types import NodeId

HISTORY_MAX = 500_000
"""No load reports are written while etcd retains more revisions than this. Without compaction, the
reports would fill etcd's storage, and it would then reject the writes that a failover needs.
"""

_FACTORS = msgspec.json.Decoder(dict[str, dict[NodeId, Factor]])


class LoadBoard:
    """Reads and writes load reports and the balancer's factors. Malformed ones are ignored.

    Calls raise AuthorityUnavailable, or Conflict if the node has no session.
    """

    def __init__(self, client: EtcdClient, cluster: str, lease: Callable[[], int]) -> None:
        self._client = client
        self._lease = lease
        prefix = ROOT + cluster.encode() + b":load"
        self._nodes, self._factors = prefix + b"/nodes/", prefix + b"/factors"
        self._published: dict[int, LoadReport] = {}
        """The last published report, keyed by the etcd lease with which it expires."""
        self._rounds = self._revision = 0
        self._allowed = False

    async def _check_rights(self) -> None:
        """Raises AuthorityUnavailable if etcd's user may not read the load prefix.

        A user may have been given only the cluster's own prefix, which is enough to serve.
        """
        self._allowed = self._allowed or await self._client.may_read(self._factors)
        if not self._allowed:
            raise AuthorityUnavailable(
                f"etcd denies access to {self._factors.decode()}: give etcd.user readwrite on the "
                f"prefix {ROOT.decode()}, or set balance_every_s = 0"
            )

    async def publish(self, node: NodeId, report: LoadReport) -> None:
        """Writes the report if it differs enough from the last one. Call it once per round."""
        key, lease = self._nodes + node.encode(), self._lease()
        self._rounds += 1
        if not report.outdates(self._published.get(lease, LoadReport()), self._rounds):
            return
        await self._check_rights()
        if await self._is_overgrown():
            await self._client.delete(key)
            self._published = {}
            raise AuthorityUnavailable(
                f"etcd keeps more than {HISTORY_MAX} revisions: start it with "
                "--auto-compaction-retention=30m, or set balance_every_s = 0"
            )
        with suppress(LeaseLost):
            self._revision = await self._client.put(key, msgspec.json.encode(report), lease)
            self._published, self._rounds = {lease: report}, 0

    async def _is_overgrown(self) -> bool:
        if self._revision > HISTORY_MAX:
            # The revision is read again, since it goes back when etcd is restored.
            self._revision = (await self._client.txn([], [])).revision
        if self._revision > HISTORY_MAX:
            with suppress(Compacted):
                await self._client.get(self._nodes, self._revision - HISTORY_MAX)
                return True
        return False

    async def reports(self) -> dict[NodeId, LoadReport]:
        await self._check_rights()
        reports = {}
        for kv in (await self._client.get_prefix(self._nodes)).kvs:
            with suppress(msgspec.DecodeError, UnicodeError):
                node = NodeId(kv.key.removeprefix(self._nodes).decode())
                reports[node] = msgspec.json.decode(kv.value, type=LoadReport)
        return reports

    async def factors(self, cluster_id: str) -> dict[NodeId, Factor]:
        await self._check_rights()
        kv = await self._client.get(self._factors)
        with suppress(msgspec.DecodeError, UnicodeError):
            return _FACTORS.decode(kv.value if kv else b"{}").get(cluster_id, {})
        return {}

    async def keep_factors(self, cluster_id: str, factors: dict[NodeId, Factor]) -> None:
        """Stores the factors with the cluster id, as they outlast a deleted cluster."""
        rows = {
            n: (f.weight, round(f.copies, 3), round(f.primaries, 3)) for n, f in factors.items()
        }
        await self._client.put(self._factors, msgspec.json.encode({cluster_id: rows}))
