"""Defines what nodes report about themselves in addition to their metrics. Does no I/O.

Reports are encoded by field name in a ``wire.Document``, so later versions may add fields that have
defaults.
"""

from __future__ import annotations

import enum

import msgspec

from p2pkv.cluster.metadata.records import View
from p2pkv.protocol.wire import NodeStats
from p2pkv.store.miss_ratio_curve import MissRatioCurve
from p2pkv.types import Member

HOT_COPY = "hot copy"
"""This appears among the options of a KeyTrace if the node holds the value as a hot copy."""


class Event(msgspec.Struct, frozen=True):
    """One entry of the event log. ``node`` is the member it is about, and ``time`` is Unix time."""

    time: float
    level: str
    event: str
    message: str
    node: str
    bucket: int | None = None
    epoch: int | None = None
    engine: str | None = None
    """The id of the engine that it is about."""


class EngineUsage(msgspec.Struct, frozen=True):
    """The usage that engines of one fingerprint reported. ``counts`` has the keys of wire.USAGE."""

    fingerprint: str
    model: str
    counts: dict[str, int]


class EngineStatus(enum.StrEnum):
    RUNNING = enum.auto()
    STOPPED = enum.auto()
    SILENT = enum.auto()
    """It has stopped reporting without notice."""


class EngineReport(msgspec.Struct, frozen=True, kw_only=True):
    """One engine. ``wire.EngineInfo`` describes the first fields."""

    id: str
    host: str
    pid: int
    software: str
    version: str
    transport: str
    is_direct: bool | None
    caching: str
    blocks_per_group: int
    unshared: dict[str, str]
    model: str
    fingerprint: str
    tenant: str
    state: EngineStatus
    last_report_s: float
    counts: dict[str, int]
    """Its prompt tokens, under the names of ``prompt_tokens``."""

    @property
    def title(self) -> str:
        return f"{self.software} with {self.model} on {self.host} (pid {self.pid})"


class RequestReport(msgspec.Struct, frozen=True, kw_only=True):
    """A ``wire.RequestUsage``, with the title of its engine."""

    id: str
    time: float
    tokens: dict[str, int]
    computed: dict[str, int]
    lookup_s: float
    recall_s: float
    load_s: float
    engine: str


class EngineList(msgspec.Struct, frozen=True):
    """The response to ENGINES."""

    engines: list[EngineReport] = []
    requests: list[RequestReport] = []


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    without_etcd: bool = False
    etcd_alarms: list[str] = []
    """The names of the alarms that etcd has raised, such as NOSPACE."""
    etcd_url: str = ""
    """The address of the node's etcd if ``p2pkv init`` has installed it, or else ""."""
    take_over_trouble: str = ""
    """Why the node would block replacing etcd (``p2pkv init --take-over``), or "" if it would
    not."""
    stalled: int = 0
    """The number of buckets that this primary cannot serve while it has no contact with etcd."""
    rates: dict[str, float] = {}
    """The node's activity per second, over the last few seconds."""
    bytes_by_transport: dict[str, int] = {}
    """The bytes of all gets and puts, by the label of their transport."""
    rdma_fallbacks: dict[str, str] = {}
    """Some of the members that this node reaches by TCP because RDMA has failed, each with the
    reason."""
    round_trips_s: dict[str, float] = {}
    """The median round trip of the node's latest probes, for some of the members."""
    shm_free_bytes: int | None = None
    shm_device: int = 0
    """The device number of /dev/shm. It shows whether containers on one host share their
    /dev/shm."""
    engines: list[EngineUsage] = []
    listed_engines: list[EngineReport] = []
    """Some of the engines that report to this node; see ``monitor.ENGINES_MAX``."""
    engine_events: list[Event] = []
    recalls: int = 0
    """The recalls that engines have reported to this node."""
    recall_s: float = 0
    """The time for which their requests have waited."""
    curve: MissRatioCurve | None = None
    dead: list[Member] = []
    moves_queued: int = 0
    """The number of bucket moves that are planned but not assigned yet. Only the planner sets
    it."""
    settled_per_s: float = 0.0
    """The recent rate at which moves and repairs of buckets have ended, in the whole cluster."""
    events: list[Event] = []
    """The recent events of the whole cluster."""
    own_events: list[Event] = []
    view: View | None = None


class KeyTrace(msgspec.Struct, kw_only=True):
    """The state and history of a key on one node.

    ``expires_s`` is the time until expiry, and ``pinned_s`` until the last pin from ``pin()`` ends.
    The other times are seconds since the event.
    """

    bytes: int | None = None
    """The size of the value, or None if the node does not hold it."""
    options: list[str] = []
    expires_s: float | None = None
    pinned_s: float | None = None
    written_s: int | None = None
    loaded_s: int | None = None
    read_s: int | None = None
    left_s: int | None = None
    reason: str = ""
    events: list[Event] = []
    """The recent events of the key's bucket."""


class NodeResponse(msgspec.Struct, frozen=True):
    """A node's response to a poll, or the reason why there is none."""

    stats: NodeStats | None
    reason: str = ""
    round_trip_us: float = 0.0
    """The duration of one request on a connection that was already open, or 0 if unknown."""
    report: NodeReport = NodeReport()
    unconnected: bool = False
    refuses: bool = False
    """True if the node is running but rejected the request, for the given ``reason``."""
    wants_key: bool = False

    def metric(self, name: str) -> float:
        return self.stats.figures.get(name, 0) if self.stats else 0

    def label(self, name: str) -> str:
        return self.stats.labels.get(name, "") if self.stats else ""
