"""What nodes tell of themselves beside their figures. Pure.

It travels by field name in a ``wire.Document``, so later versions may add fields with defaults.
"""

from __future__ import annotations

import msgspec

from p2pkv.placement.records import View
from p2pkv.protocol.wire import NodeStats
from p2pkv.store.miss_ratio_curve import MissRatioCurve
from p2pkv.types import Member

HOT_COPY = "hot copy"
"""Among the options of a trace."""


class Event(msgspec.Struct, frozen=True):
    """``node`` is whom it is about; ``time`` is in seconds since 1970."""

    time: float
    level: str
    event: str
    message: str
    node: str
    bucket: int | None = None
    epoch: int | None = None


class EngineUsage(msgspec.Struct, frozen=True):
    """What engines of one fingerprint have reported; ``counts`` by ``wire.USAGE``."""

    fingerprint: str
    model: str
    counts: dict[str, int]


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    without_etcd: bool = False
    stalled: int = 0
    """Buckets that it should serve, and may not without etcd."""
    rates: dict[str, float] = {}
    """Per second, lately."""
    round_trips_s: dict[str, float] = {}
    """Of its latest probes, by member."""
    shm_free_bytes: int | None = None
    shm_device: int = 0
    """Tells the /dev/shm of a host's containers apart."""
    engines: list[EngineUsage] = []
    curve: MissRatioCurve | None = None
    dead: list[Member] = []
    moves_queued: int = 0
    """Only the planner knows of those that it has not assigned yet."""
    settled_per_s: float = 0.0
    """Buckets of the whole cluster whose moves and repairs ended lately."""
    events: list[Event] = []
    """Of the cluster."""
    own_events: list[Event] = []
    view: View | None = None


class KeyTrace(msgspec.Struct, kw_only=True):
    """What one node knows of a key. Times are seconds ago, or to go."""

    bytes: int | None = None
    """None: it is not here."""
    options: list[str] = []
    expires_s: float | None = None
    written_s: int | None = None
    read_s: int | None = None
    left_s: int | None = None
    reason: str = ""
    events: list[Event] = []
    """Of its bucket."""


class Said(msgspec.Struct, frozen=True):
    """A node's answer, or why there is none. Older versions give no report."""

    stats: NodeStats | None
    reason: str = ""
    round_trip_us: float = 0.0
    """Of a request on a connection that is open."""
    report: NodeReport = NodeReport()
    unconnected: bool = False
    refuses: bool = False
    """It is there, and ``reason`` is its own."""
    wants_key: bool = False

    def figure(self, name: str) -> float:
        return self.stats.figures.get(name, 0) if self.stats else 0

    def label(self, name: str) -> str:
        return self.stats.labels.get(name, "") if self.stats else ""
