"""Finds what a drain costs for lack of room: beforehand by a forecast, and then by a count.

A full cache loses its oldest values all the time, so there a drain that displaces values is normal.
Otherwise it is refused if the loss is certain, and fails if it has happened.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pkv.cluster.metadata.records import View
from p2pkv.cluster.planning.displacement import Displacement, Responses
from p2pkv.commands.output import Failure, say
from p2pkv.config import ClientConfig
from p2pkv.server.monitoring.formatting import size
from p2pkv.types import NodeId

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
        self._displacement = Displacement(view, node, self.forecast)
        self._displacement.begin(self._query())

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
        return self._displacement.evicted(self._query())

    def _query(self) -> Responses:
        from p2pkv.commands import survey

        return survey.ask_nodes(self._config, self._displacement.endpoints)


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
