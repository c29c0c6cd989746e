"""Predicts where buckets will go, by planning without proposing any change."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from p2pkv import clock
from p2pkv.cluster.metadata.records import EtcdHistory, View, registered
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.cluster.planning.room import Shortfall
from p2pkv.cluster.planning.usage import MEMORY
from p2pkv.protocol.wire import UsageReport
from p2pkv.types import NodeId

Reports = Mapping[NodeId, UsageReport]


class DrainForecast(NamedTuple):
    """The bytes of a node for which the other nodes have no room."""

    certain: Shortfall
    possible: Shortfall
    """Also counts what fits so tightly that fragmentation may evict it."""
    is_full: bool
    """True if the other nodes are full without these bytes, and so evict anyway."""


async def forecast_of_drain(view: View, node: NodeId, reports: Reports) -> DrainForecast:
    nodes = view.nodes | {node: replace(view.nodes[node], draining=True)}
    planner = await _planned(replace(view, nodes=nodes), reports)
    room, buckets = planner.room, set(reports[node].buckets.get(MEMORY, ()))
    takers = [name for name, record in nodes.items() if record.weight and not record.draining]
    is_full = all(map(room.is_full, takers))
    return DrainForecast(room.certain_shortfall(buckets), room.shortfall(buckets), is_full)


async def shortfall_of_drain(view: View, node: NodeId, reports: Reports) -> Shortfall:
    return (await forecast_of_drain(view, node, reports)).possible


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
