"""Predicts where buckets will go, by planning without proposing any change."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from msgspec.structs import replace

from p2pkv import clock
from p2pkv.cluster.metadata.records import EtcdHistory, View, registered
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.cluster.planning.room import Shortfall
from p2pkv.cluster.planning.usage import MEMORY
from p2pkv.protocol.wire import UsageReport
from p2pkv.types import NodeId

Reports = Mapping[NodeId, UsageReport]


async def shortfall_of_drain(view: View, node: NodeId, reports: Reports) -> Shortfall:
    """Returns the bytes of a registered node for which the other nodes have no room."""
    nodes = view.nodes | {node: replace(view.nodes[node], draining=True)}
    planner = await _planned(replace(view, nodes=nodes), reports)
    return planner.room.shortfall(set(reports[node].buckets.get(MEMORY, ())))


async def gets_a_bucket(view: View, node: NodeId, reports: Reports) -> bool:
    """Returns False if the node has too little room for any bucket."""
    return bool((await _planned(view, reports)).placement.held.get(node))


async def _planned(view: View, reports: Reports) -> Planner:
    # The buckets are copied because the view may change while the plan pauses.
    view = replace(view, buckets=dict(view.buckets), history=EtcdHistory())
    planner = Planner(PlannerLimits(settle_s=0, rebuild_delay_s=0), clock.monotonic)
    planner.usage.take(reports, registered(view), clock.monotonic())
    while True:
        planner.step(view, registered(view), (), clock.monotonic())
        if not planner.busy:
            return planner
        await asyncio.sleep(0)
