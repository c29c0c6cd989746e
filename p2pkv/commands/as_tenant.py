"""Collects what a tenant may see of the cluster, for ``p2pkv status``, ``trace`` and ``doctor``.

A tenant is a team with its own credentials and key space. It can read the ring (the table of each
bucket's nodes), its own metrics and the traces of the keys that it stores. It receives no node
diagnostics (``NodeReport``), and does not read the cluster metadata in etcd.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pkv.calls.operations.routing import RoutingTable
from p2pkv.client import Client
from p2pkv.config import ClientConfig
from p2pkv.host import descriptors
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Kind, NodeStats, Trace
from p2pkv.server.monitoring.polling import document
from p2pkv.server.monitoring.reports import KeyTrace
from p2pkv.transport.cluster_key import KeyFile


class TenantView(NamedTuple):
    """The ring, and the stats and key traces that members returned, keyed by ``node@boot``."""

    table: RoutingTable
    stats: dict[str, NodeStats]
    traces: dict[str, KeyTrace]

    @property
    def endpoints(self) -> dict[str, str]:
        """The control endpoint of each member that has one."""
        return {str(m): self.table.endpoints[m][0] for m in self.table.reachable()}

    def state_of(self, who: str) -> str:
        if who not in self.stats:
            return "does not answer"
        return "serving" if self.stats[who].labels["serving"] == "true" else "not serving"


def is_read_only(config: ClientConfig) -> bool:
    file = KeyFile(config.key_file).tenant
    return file is not None and file.read_only


def observe(config: ClientConfig, key: bytes | None = None) -> TenantView:
    """Queries all nodes for the tenant's metrics, and for a stored key's trace if one is given.

    Raises P2PKVError if no node sends the ring.
    """
    descriptors.raise_limit()  # Each queried node needs several descriptors.
    with Client.from_config(config) as kv:
        stats, table = kv.stats(), kv._ops.router.table
        assert table is not None
        seen = TenantView(table, stats, {})
        if key is not None and stats:
            requests = [
                Request(s.labels["endpoint"], Kind.TRACE, Trace(key)) for s in stats.values()
            ]
            responses = kv._driver.run(kv._ops.context(None).exchange(requests))
            for who, response in zip(stats, responses, strict=True):
                if trace := document(response, KeyTrace):
                    seen.traces[who] = trace
        return seen
