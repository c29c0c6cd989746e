"""Messages with which operators and monitors inspect, check and drain nodes. Does no I/O."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta as Limit
from msgspec import field

from p2pkv.protocol import prompt_tokens, vllm_usage
from p2pkv.protocol.wire.fields import Body, Bucket, Count, Key, Keys, Name, Size, Sizes
from p2pkv.types import Member, NodeId


class NodeStats(Body, frozen=True):
    """The response to STATS: a node's labels and metrics. The name of a metric ends in its unit."""

    member: Member
    labels: dict[str, str]
    figures: dict[str, float]


class Inspect(Body, frozen=True):
    """Requests a node's report. It is addressed to an endpoint. The response is DOCUMENT."""

    records: bool = False
    """If True, the report includes the node's copy of the records in etcd."""


class Trace(Body, frozen=True):
    """Queries what a node knows of a key, whether or not it serves the key. The response is
    DOCUMENT."""

    key: Key


class Document(Body, frozen=True):
    """The response to INSPECT, TRACE and ENGINES: one of ``monitoring.reports``, as MessagePack.

    TERM and its response also use this body, for the signed messages of
    ``server/lifecycle/term_exchange.py``.
    """

    content: bytes


USAGE = (
    *(
        f"{outcome}_{unit}"
        for unit in ("keys", "tokens")
        for outcome in ("found", "missed", "loaded", "saved", "dropped")
    ),
    "avoided_microseconds",
    "overhead_microseconds",
    "loaded_bytes",
    "local_bytes",
    "exclusive_requests",
    "inclusive_requests",
    *prompt_tokens.BY_SOURCE.values(),
    *prompt_tokens.BY_REASON.values(),
)
ENGINE_HEARTBEAT_S = 10.0
"""An idle engine reports at this interval."""
UNSHARED_MAX = 32
REPORT_REQUESTS_MAX = 256
_Tokens = Annotated[dict[Name, Size], Limit(max_length=16)]


class EngineInfo(Body, frozen=True):
    """Describes a running engine. What it does not know, or not yet, is empty."""

    id: Name
    host: Name
    pid: Size
    software: Name
    """Its name and version, such as ``vLLM 0.36.0``."""
    version: Name
    """The version of its p2pkv."""
    transport: Name = ""
    is_direct: bool | None = None
    """True if its blocks pass through no staging buffer in host memory."""
    caching: Name = ""
    """``exclusive`` or ``inclusive``."""
    blocks_per_group: Size = 0
    unshared: Annotated[dict[Name, Name], Limit(max_length=UNSHARED_MAX)] = field(
        default_factory=dict
    )
    """How it differs from other fingerprints with its weights, by their digests."""
    is_stopping: bool = False


class RequestUsage(Body, frozen=True):
    """Describes the prompt of a request that has begun to run. ``prompt_tokens`` has the names."""

    id: Name
    time: Annotated[float, Limit(ge=0, le=1 << 40)]
    """The Unix time at which it began to run. Any client may report one, so it must be a date."""
    tokens: _Tokens
    """Its tokens by source."""
    computed: _Tokens
    """Its computed tokens by reason, in their order. The first says why its hit ended."""
    lookup_s: float = 0.0
    recall_s: float = 0.0
    load_s: float = 0.0


class Usage(Body, frozen=True):
    """Reports what an engine has done since its last report. The response is PONG."""

    fingerprint: Name
    model: Name
    counts: Annotated[dict[Name, Size], Limit(max_length=vllm_usage.REPORT_NAMES_MAX)]
    """Holds the counters that USAGE and ``vllm_usage`` name. The node ignores other names."""
    engine: EngineInfo | None = None
    """One process of each engine sends this."""
    requests: Annotated[list[RequestUsage], Limit(max_length=REPORT_REQUESTS_MAX)] = field(
        default_factory=list
    )


class EngineQuery(Body, frozen=True):
    """Lists the engines that report to a node, or some of their requests. The response is
    DOCUMENT."""

    request: Name | None = None
    """Asks for the requests whose ids contain this, instead of the engines."""


class UsageReport(Body, frozen=True):
    """The response to USAGE_BY_BUCKET: what a node holds, and can hold,
    of the resources that ``cluster/planning/usage.py`` names."""

    limits: dict[Name, Size]
    used: dict[Name, Size]
    buckets: dict[Name, dict[Bucket, Size]]
    rejected: tuple[tuple[Bucket, NodeId], ...] = ()
    """The node's buckets whose hard pins did not fit into another node, each with that node."""


class Check(Body, frozen=True):
    """Compares values with their checksums, and drops those that differ. The response is
    CHECKED."""

    keys: Keys


class Checked(Body, frozen=True):
    """Has the status CORRUPT for each value that was dropped."""

    statuses: bytes
    offsets: Sizes
    """Holds the offset that each value had in the arena, or 0 if it was not there."""


class Scrub(Body, frozen=True):
    """Starts a check of all the node's values, unless one is running. The response is SCRUBBED."""

    bytes_per_s: Annotated[int, Limit(ge=0, lt=1 << 62)] = 0
    """With 0, the node starts nothing and only reports its progress."""


class Scrubbed(Body, frozen=True):
    """Describes the running scrub, or else the last one. ``runs`` is 0 if there was none."""

    runs: Count
    running: bool
    objects: Count
    """The number of objects to check, as counted when the scrub began."""
    checked: Count
    checked_bytes: Count
    without: Count
    """The number of objects that had no checksum."""
    corrupt: Count
    """The number of objects that were dropped."""


class Drain(Body, frozen=True):
    """Makes a node hand over all its buckets, or accept buckets again. The response is PONG."""

    draining: bool = True


class DrainWithin(Body, frozen=True):
    """Starts a drain with a time limit. The node skips disk blocks that it cannot hand over within
    ``limit_ms``. The response is PONG.

    A later DRAIN removes the limit.
    """

    limit_ms: Size
