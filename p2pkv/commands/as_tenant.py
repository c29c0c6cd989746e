"""Collects what a tenant may see of the cluster, for the commands that inspect it.

A tenant is a team with its own credentials and key space. It can read the ring (the table of each
bucket's nodes), its own metrics and engines, and the traces of the keys that it stores. It receives
no node diagnostics (``NodeReport``), and does not read the cluster metadata in etcd.
"""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from p2pkv.calls.operations.routing import RoutingTable
from p2pkv.client import Client
from p2pkv.config import ClientConfig
from p2pkv.host import descriptors
from p2pkv.protocol.release_0_12 import lists_engines
from p2pkv.protocol.requests import Request
from p2pkv.protocol.wire import Body, EngineQuery, Kind, NodeStats, Trace
from p2pkv.server.monitoring.polling import document
from p2pkv.server.monitoring.reports import EngineList, KeyTrace
from p2pkv.transport.cluster_key import KeyFile

T = TypeVar("T")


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
        if key is not None:
            seen.traces.update(_documents(kv, stats, Kind.TRACE, Trace(key), KeyTrace))
        return seen


def engine_lists(config: ClientConfig, query: EngineQuery) -> dict[str, EngineList]:
    """Returns what each node that responds knows of the tenant's engines."""
    descriptors.raise_limit()
    with Client.from_config(config) as kv:
        stats = {who: each for who, each in kv.stats().items() if lists_engines(each)}
        return _documents(kv, stats, Kind.ENGINES, query, EngineList)


def _documents(
    kv: Client, stats: dict[str, NodeStats], kind: Kind, body: Body, form: type[T]
) -> dict[str, T]:
    requests = [Request(each.labels["endpoint"], kind, body) for each in stats.values()]
    responses = kv._driver.run(kv._ops.context(None).exchange(requests)) if requests else []
    pairs = zip(stats, responses, strict=True)
    return {who: found for who, response in pairs if (found := document(response, form))}
