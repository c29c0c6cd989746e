"""Finds what a drain costs for lack of room: beforehand by a forecast, and then by a count.

A full cache loses its oldest values all the time, so there a drain that displaces values is normal.
Otherwise it is refused if the loss is certain, and fails if it has happened.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pkv.cluster.metadata.records import NodeRecord, View
from p2pkv.commands.output import Failure, say
from p2pkv.config import ClientConfig
from p2pkv.server.monitoring.formatting import size
from p2pkv.types import Member, NodeId

if TYPE_CHECKING:
    from p2pkv.cluster.planning.room import Shortfall


class DrainLosses:
    """Takes the forecast and the receivers' eviction counts, before ``node`` is drained."""

    def __init__(self, config: ClientConfig, view: View, node: NodeId) -> None:
        from p2pkv.cluster.planning.forecast import forecast_of_drain
        from p2pkv.commands import survey

        self._config, self._node = config, node
        self._is_running = view.nodes[node].draining
        self.forecast = survey.forecast(config, view, node, forecast_of_drain)
        # A disk also counts the evicted blocks of buckets that left it long ago, which are no loss.
        self._receivers = {
            name: record
            for name, record in view.nodes.items()
            if name != node and (self.forecast.possible.value_bytes or not _has_large_disk(record))
        }
        self._evictions = self._count_evictions()

    def announce(self, how_to_force: str | None) -> None:
        """Says what may be lost. Raises Failure for a needless loss, unless the hint is None."""
        certain, possible, is_full = self.forecast
        words = shortfall_in_words(self._node, possible)
        loses = certain.pinned_bytes or (certain.value_bytes and not is_full)
        if loses and how_to_force and not self._is_running:
            raise Failure(f"{words}. Nothing was moved: add a node, or {how_to_force}")
        if words:
            say(f"{words}. To cancel the drain, run `p2pkv drain {self._node} --undo`.")

    def evicted(self) -> int:
        """Returns how many values the other nodes have evicted since the forecast."""
        before, now = self._evictions, self._count_evictions()
        return sum(now[member] - before[member] for member in now.keys() & before.keys())

    def _count_evictions(self) -> dict[Member, int]:
        from p2pkv.commands import survey

        records = {record.control[0]: record for record in self._receivers.values()}
        return {
            response.stats.member: int(response.metric(_eviction_metric(records[endpoint])))
            for endpoint, response in survey.ask_nodes(self._config, list(records)).items()
            if response.stats
        }


def _has_large_disk(record: NodeRecord) -> bool:
    return bool(record.sizing and record.sizing.disk_bytes > record.capacity_bytes)


def _eviction_metric(record: NodeRecord) -> str:
    return "disk_evicted_total" if _has_large_disk(record) else "objects_evicted_total"


def shortfall_in_words(node: NodeId, shortfall: Shortfall) -> str:
    parts = []
    if shortfall.value_bytes:
        parts.append(f"about {size(shortfall.value_bytes)} of values may be lost")
    if shortfall.pinned_bytes:
        parts.append(
            f"about {size(shortfall.pinned_bytes)} of hard-pinned values will lose their pins, "
            "and may be evicted"
        )
    return f"the other nodes lack room for {node}: {', and '.join(parts)}" if parts else ""
