"""Counts the values that the other nodes evict during a drain. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from p2pkv.cluster.metadata.records import NodeRecord, View
from p2pkv.types import Member, NodeId

if TYPE_CHECKING:
    from p2pkv.cluster.planning.forecast import DrainForecast
    from p2pkv.protocol.wire import NodeStats


class Response(Protocol):
    @property
    def stats(self) -> NodeStats | None: ...

    def metric(self, name: str) -> float: ...


Responses = Mapping[str, Response]


class Displacement:
    """The caller queries ``endpoints`` before the drain for ``begin``, and again after it."""

    def __init__(self, view: View, node: NodeId, forecast: DrainForecast) -> None:
        self.forecast = forecast
        # A disk also counts the evicted blocks of buckets that left it long ago, which are no loss.
        self._metrics = {
            record.control[0]: _eviction_metric(record)
            for name, record in view.nodes.items()
            if name != node and (forecast.possible.value_bytes or not _has_large_disk(record))
        }
        self._before: dict[Member, int] = {}

    @property
    def endpoints(self) -> list[str]:
        return list(self._metrics)

    def begin(self, responses: Responses) -> None:
        self._before = self._counts(responses)

    def evicted(self, responses: Responses) -> int:
        before, now = self._before, self._counts(responses)
        return sum(now[member] - before[member] for member in now.keys() & before.keys())

    def _counts(self, responses: Responses) -> dict[Member, int]:
        return {
            response.stats.member: int(response.metric(self._metrics[endpoint]))
            for endpoint, response in responses.items()
            if response.stats
        }


def _has_large_disk(record: NodeRecord) -> bool:
    return bool(record.sizing and record.sizing.disk_bytes > record.capacity_bytes)


def _eviction_metric(record: NodeRecord) -> str:
    return "disk_evicted_total" if _has_large_disk(record) else "objects_evicted_total"
