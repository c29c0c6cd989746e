"""Says which transports move a cluster's bytes. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, Final

from p2pkv.server.monitoring.formatting import counted
from p2pkv.server.monitoring.reports import NodeResponse

BYTES_BY: Final = "bytes_by_"
"""The prefix of the rates of a node's gets and puts, which a transport's label follows."""
TCP_BYTES_PER_S: Final = 1 << 20
"""Less than this is no fallback, since a new client uses TCP until its probe succeeds. The alert
P2pkvClientsUseTcp uses the same number."""
_NAMES: Final = {
    "shm": "shared memory",
    "rdma": "RDMA",
    "ucx": "UCX without RDMA",
    "tcp": "TCP",
    "zmq": "ZeroMQ",
}


def offered(response: NodeResponse) -> str:
    """Returns the best transport that a node offers other hosts: "rdma", "ucx" or "tcp".

    "ucx" means that UCX emulates RDMA.
    """
    return {"rdma": "rdma", "tcp": "ucx"}.get(response.label("ucx"), "tcp")


def has_fallen_back(response: NodeResponse) -> bool:
    """Returns True if the node reaches another node by TCP because RDMA has failed."""
    return bool(response.report.rdma_fallbacks)


def clients_use_tcp(response: NodeResponse) -> bool:
    """Returns True if the node offers RDMA, but TCP carries most bytes that RDMA could carry."""
    rates = response.report.rates
    tolerated = max(rates.get(f"{BYTES_BY}ucx", 0), TCP_BYTES_PER_S)
    return offered(response) == "rdma" and rates.get("large_tcp_bytes", 0) > tolerated


def of_node(response: NodeResponse) -> dict[str, Any]:
    """Returns a node's fields in the overview. Those that it does not report are None."""
    has_responded, totals = response.stats is not None, response.report.bytes_by_transport
    falls_back = has_fallen_back(response) or clients_use_tcp(response)
    return {
        "transport": offered(response) if has_responded else None,
        "tcp_fallback": falls_back or bool(response.metric("rdma_unavailable")),
        "bytes_by_transport": _renamed(totals, response) if has_responded else None,
    }


def summary(responses: Collection[NodeResponse]) -> dict[str, Any]:
    """Returns the transports of the responding nodes, with their bytes, and all that in words."""
    totals: Counter[str] = Counter()
    rates: Counter[str] = Counter()
    copies: Counter[str] = Counter()
    for response in responses:
        recent = {
            name.removeprefix(BYTES_BY): round(rate)
            for name, rate in response.report.rates.items()
            if name.startswith(BYTES_BY)
        }
        pulled = int(response.metric("replicated_by_rdma_bytes_total"))
        sent = int(response.metric("replicated_by_tcp_bytes_total"))
        rates.update(_renamed(recent, response))
        totals.update(_renamed(response.report.bytes_by_transport, response))
        copies.update(_renamed({"ucx": pulled, "tcp": sent}, response))
    nodes = Counter(map(offered, responses))
    parts = [_offers(nodes)]
    if totals:
        parts.append(f"gets and puts {'now' if rates else 'so far'} {_shares(rates or totals)}")
    if copies and set(nodes) != {"tcp"}:
        parts.append(f"replication so far {_shares(copies)}")
    return {
        "nodes": dict(nodes),
        "bytes": dict(totals),
        "bytes_per_s": dict(rates),
        "replicated_bytes": dict(copies),
        "message": "; ".join(parts) if responses else "",
    }


def _renamed(by_label: Mapping[str, int], response: NodeResponse) -> dict[str, int]:
    """Drops zeros, and calls the transport "ucx" of the metrics "rdma" where it is that."""
    ucx = "rdma" if offered(response) == "rdma" else "ucx"
    return {ucx if label == "ucx" else label: n for label, n in by_label.items() if n > 0}


def _offers(nodes: Counter[str]) -> str:
    total = counted(nodes.total(), "node", "nodes")
    offers = [f"{_NAMES[by]} on {nodes[by]} of {total}" for by in ("rdma", "ucx") if nodes[by]]
    return ", ".join(offers) or "TCP between hosts"


def _shares(by_transport: Counter[str]) -> str:
    total = by_transport.total()
    shares = ((_NAMES.get(by, by), n / total) for by, n in by_transport.most_common())
    return ", ".join(f"{max(0.001, share):.1%} by {name}" for name, share in shares)
