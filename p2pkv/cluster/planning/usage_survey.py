"""Asks the nodes for their usage reports (``usage.py``)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from xxhash import xxh3_64_intdigest

from p2pkv.cluster.metadata.records import View
from p2pkv.cluster.planning.usage import UNKNOWN, of_empty
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, RequestResult
from p2pkv.protocol.wire import Kind
from p2pkv.ring import sample
from p2pkv.types import NodeId

SURVEY_S = 2.0
"""The timeout for the nodes' reports."""
NODES_PER_S = 250
"""A survey takes up to a second longer for this many nodes."""
SAMPLE_MAX, SAMPLE_S = 32, 1.0
"""The sample size and timeout of a leaving node's survey. Hundreds may leave together."""

Ask = Callable[[str, Kind, wire.Body], Awaitable[RequestResult]]
"""Sends a request to an endpoint. It limits the number of concurrent requests."""


async def survey(
    ask: Ask, view: View, nodes: Collection[NodeId], timeout_s: float
) -> dict[NodeId, wire.UsageReport]:
    """Returns the reports of these registered nodes, with assumptions for unresponsive ones."""
    records = {node: view.nodes[node] for node in nodes}
    reports: dict[NodeId, wire.UsageReport] = {}

    async def query(node: NodeId) -> None:
        response = await ask(records[node].control[0], Kind.USAGE_BY_BUCKET, wire.Empty())
        if isinstance(response, Reply) and response.kind == Kind.USAGE_REPORT:
            reports[node] = response.body

    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s + len(nodes) / NODES_PER_S):
            await asyncio.gather(*(query(node) for node in nodes if records[node].control))
    if silent := records.keys() - reports.keys():
        holders = {m.node for found in view.buckets.values() for m in found.record.in_sync}
        reports |= {n: UNKNOWN if n in holders else of_empty(records[n]) for n in silent}
    return reports


async def survey_for_leaving(
    ask: Ask, view: View, me: NodeId, live: Collection[NodeId]
) -> dict[NodeId, wire.UsageReport]:
    """Surveys a node and a sample of the ``live`` others."""
    others = sorted(node for node in live if node != me)
    asked = {me, *sample(others, SAMPLE_MAX, xxh3_64_intdigest(me.encode()))} & view.nodes.keys()
    return dict.fromkeys(others, UNKNOWN) | await survey(ask, view, asked, SAMPLE_S)
