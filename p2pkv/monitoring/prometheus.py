"""A node's figures as Prometheus' metrics.

A figure ``x_s`` is the metric ``p2pkv_x_seconds``, unless ``_LABELLED`` makes it one of a family.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache
from itertools import accumulate
from types import SimpleNamespace
from typing import NamedTuple

from p2pkv.monitoring.reports import EngineUsage
from p2pkv.protocol.wire import NodeStats
from p2pkv.server.traffic import Flows
from p2pkv.store.objects import Counters, RemovalReason

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_DURATIONS = [(i, f"{2 ** (i + 1) / 1e9:.4g}") for i in (*range(11, 23), *range(23, 34, 2))]
"""Which of the log2 buckets are shown, and their bounds: 4 µs to 17 s."""
_AGES = [(i, f"{2**i:.1f}") for i in range(0, 19, 2)]

_LABELLED = (
    (r"requests_refused_total", "refusals_total", "reason", "request"),
    (r"garbage_total", "refusals_total", "reason", "undecodable"),
    (r"refused_(\w+)_total", "refusals_total", "reason", r"\1"),
    (r"requests_(\w+)_total", "messages_total", "kind", r"\1"),
    (r"objects_(\w+)_total", "objects_removed_total", "reason", r"\1"),
    (r"members_(\w+)", "members", "state", r"\1"),
)
_HELP = {
    "node_info": "Who this node is",
    "ready": "Whether /ready says so",
    "fenced": "Whether the node has stopped serving for lack of etcd",
    "requests_total": "Requests for keys; read: gets and lookups that clients did in shared memory",
    "request_keys_total": "Keys of requests",
    "request_bytes_total": "Value bytes of requests",
    "request_duration_seconds": "From a request's arrival to its answer",
    "messages_total": "Requests of clients and nodes, by their kind on the wire",
    "hits_total": "Values that gets found",
    "misses_total": "Values that gets did not find",
    "puts_total": "Values stored, copies included",
    "refusals_total": "Values, requests and connections that were refused",
    "objects": "Values held, copies included",
    "objects_removed_total": "Values that left",
    "objects_removed_bytes_total": "Bytes that left",
    "objects_removed_age_seconds": "How old values were when they left",
    "memory_bytes": "The arena by use; adds up to memory_limit_bytes",
    "memory_missing_bytes": "What /dev/shm or the cgroup does not give",
    "metadata_bytes": "Memory for keys and their index",
    "memory_batch_bytes": "What offline jobs have put",
    "disk_errno": "The error that turned the disk tier off; 0 while it is on",
    "disk_loaded_total": "Values that came from disk into memory",
    "disk_joined_total": "Loads that were spared, as another reader had begun them",
    "disk_late_total": "Values answered as not there, as they would have come too late",
    "disk_skipped_total": "Values that left memory before the disk could take them",
    "disk_too_large_total": "Writes to disk that were refused, as the value exceeds a segment",
    "disk_dormant_blocks": "Blocks of buckets that this node does not hold, which cannot be read",
    "disk_full": "Whether a drive has no room, so that the tier holds less than its limit",
    "disk_uring": "Whether the disk tier reads through io_uring",
    "disk_outdated_total": "Dormant blocks that were dropped, as their bucket went on elsewhere",
    "values_left_behind_total": "Values of copied buckets that the other node could not take",
    "drain_values_left_behind": "Values that the present drain could not hand over",
    "disk_recovered_total": "Values on disk that were found valid after a restart",
    "load_ratio": "The busy part of network or threads, whichever is larger, in the last seconds",
    "load_mean_ratio": "Its mean over some rounds of balance_every_s",
    "load_unreported": "Whether etcd does not take this node's load, which is then not balanced",
    "hot_keys": "Keys of this primary that have copies for their many readers",
    "hot_copies": "Such copies that this node holds for others",
    "hot_reads_total": "Reads that they served",
    "members": "Other nodes as gossip sees them",
    "buckets_owned": "Buckets of which this node is the primary",
    "buckets_backed_up": "Buckets of which it is a backup in sync",
    "buckets_lacking_copies": "Buckets served here with fewer copies than replication_factor",
    "buckets_copying": "Copies being sent",
    "buckets_learning": "Copies being received",
    "buckets_moved_total": "Planned changes of primary, in the whole cluster",
    "buckets_balanced_total": "Moves for load that this node has ordered as the planner",
    "buckets_promoted_total": "Buckets that this node took over",
    "buckets_reset_total": "Buckets that started again empty, in the whole cluster",
    "copies_missing": "Values that a backup lacks",
    "copies_found_missing": "Values that a backup lacked when their bucket was last compared",
    "copies_in_use_missing": "Values read in the last minute that a backup lacks and cannot take",
    "copies_uses_told_total": "Uses of values that this node has passed on to their backups",
    "fences_total": "Times that the node was fenced",
    "etcd_contact_age_seconds": "Since etcd last confirmed this node's session",
    "etcd_lost_seconds_total": "Time without etcd, beyond peer_contact_s each time",
    "engine_keys_total": "Keys that engines reported to this node",
    "engine_tokens_total": "Tokens that engines reported to this node",
    # The node and its peers
    "uptime_seconds": "Time since the node started",
    "start_time_seconds": "When the node started, in seconds since 1970",
    "fenced_seconds_total": "Time during which the node was fenced",
    "heartbeats_sent_total": "Heartbeats by which this node told others of its contact with etcd",
    "gossip_awareness": "How much gossip doubts this node's own health; 0 if not at all",
    "gossip_away_total": "Times that this node noticed that it had stood still",
    "gossip_refuted_total": "Times that this node contradicted a suspicion against itself",
    "gossip_sent_total": "Gossip messages that this node sent",
    "gossip_dropped_total": "Gossip messages that a peer could not take",
    "gossip_refused_total": "Gossip messages that were not of this cluster",
    # Buckets and copies
    "replication_factor": "Copies that the cluster is to keep of each value",
    "buckets_served": "Buckets whose requests this node serves now",
    "buckets_waiting": "Buckets of which this node is the primary, and which it cannot serve yet",
    "buckets_taken_away_total": "Buckets that this node lost without handing them over",
    "buckets_copied_total": "Snapshots of buckets that this node has sent in full",
    "buckets_copied_bytes_total": "Value bytes that this node has sent in snapshots",
    "buckets_copy_failures_total": "Snapshots that this node could not send in full",
    "copies_dropped_total": "Copies that this backup had no room for, evicted or found corrupt",
    "copies_compared_total": "Comparisons of a bucket with its copies",
    "copies_differing_total": "Comparisons that found a difference; those with a disk do not count",
    "copies_stale_total": "Values of which a backup had another write than the primary",
    "copies_extra_total": "Values that a backup had and the primary lacked, without a known cause",
    "copies_resent_total": "Values that were sent to the backups again",
    "copies_resent_bytes_total": "Bytes of the values that were sent to the backups again",
    "copies_restored_total": "Values that this primary fetched back from a backup",
    "batches_replicated_total": "Batches of writes that were sent to backups",
    "batches_lost_total": "Batches of writes that did not reach their backup",
    "operations_replicated_total": "Writes that were sent to backups",
    "replicated_bytes_total": "Value bytes that were sent to backups",
    "values_staged": "Large values that are held outside the replication log now",
    "staged_bytes_total": "Bytes of large values that arrived outside the replication log",
    "hot_recalled_total": "Hot copies that were called back because their key was written",
    "hot_copies_bytes": "Memory of the hot copies that this node holds for others",
    "hot_fetched_bytes_total": "Bytes that this node fetched for hot copies",
    # Connections
    "sessions": "Clients and nodes that have a session with this node",
    "sessions_reaped_total": "Sessions that the node ended because their client was silent",
    "data_connections": "Data connections that are open",
    "data_connections_dropped_total": "Data connections closed as malformed, stalled or too many",
    "hidden_from_clients": "Whether the node gives up its buckets as clients cannot connect to it",
    "answers_dropped_total": "Answers that a peer's full queue, or its absence, did not take",
    "read_connections": "Data connections on which something has been read",
    "read_connections_dropped_total": "Dropped data connections on which something had been read",
    "read_requests_total": "Gets and lookups that the native threads took",
    "read_values_total": "Values that the native threads sent for gets",
    "read_value_bytes_total": "Value bytes that the native threads sent",
    "read_flags_total": "Keys that the native threads found for lookups",
    "read_misses_total": "Keys that the native threads did not find",
    "read_asks_total": "Reads that the native threads left to Python",
    "ucx_clients": "Clients that are connected by UCX",
    "ucx_pushes_total": "Transfers by which this node wrote into a client's memory",
    "ucx_pushed_bytes_total": "Bytes that this node wrote into clients' memory",
    "ucx_push_failures_total": "Transfers into a client's memory that failed",
    "ucx_values_held_total": "Values that were held for clients to read by UCX",
    "ucx_values_allocated_total": "Values that got memory for a client to write by UCX",
    "ucx_quarantine_bytes": "Memory that stays unused, as a late RDMA write may still reach it",
    "ucx_quarantine_unproven_bytes": "Quarantined memory that stays so until the node ends",
    # Memory
    "pins": "Values that are kept in place for clients that read them",
    "allocations": "Values that have memory and are not committed yet",
    "value_bytes": "Size of all values in memory, copies included",
    "put_bytes_total": "Size of the values that were stored, copies included",
    "memory_limit_bytes": "Memory that the node is to have for values",
    "memory_reserved_bytes": "What the node has taken of /dev/shm so far",
    "memory_used_bytes": "Part of the arena that is in use",
    "memory_free_bytes": "Part of the arena that is free",
    "memory_largest_free_bytes": "Size of the largest free extent",
    "memory_retiring_bytes": "Memory of removed values that is not free yet",
    "memory_rooms_bytes": "Memory that clients have reserved for their puts",
    "memory_fragmentation_ratio": "Share of the free bytes outside the largest free extent",
    "hard_pinned_bytes": "Memory of the values that are never evicted",
    "hard_pin_quota_bytes": "The most memory that hard pins may take",
    "metadata_limit_bytes": "The most memory that keys and their index may take",
    "corrupt_arrivals_total": "Values that arrived with a checksum that did not match",
    "scrubs_total": "Times that this node began to check all its values",
    "scrub_checked_bytes": "Bytes that the latest scrub has checked",
    "index_slots": "Entries that the shared index has room for",
    "index_objects": "Values that clients of this host can find in the shared index",
    "index_refused_objects": "Always 0, since every value is in the shared index",
    "index_hits_total": "Keys that clients found in the shared index",
    "index_misses_total": "Keys that clients did not find in the shared index",
    "index_torn_total": "Values that changed while a client copied them from shared memory",
    # The disk
    "disk_limit_bytes": "The most that the disk tier may take",
    "disk_blocks": "Values on disk, copies included",
    "disk_value_bytes": "Size of the values on disk",
    "disk_index_bytes": "Memory that the disk's index takes",
    "disk_read_queue_bytes": "Size of the disk reads that are not done yet",
    "disk_writes_waiting": "Values that wait to be written to disk",
    "disk_over_budget": "Whether the next write waits for the budget of disk_writes_per_day",
    "disk_written_total": "Values that were written to disk",
    "disk_written_bytes_total": "Bytes that were written to disk",
    "disk_reads_total": "Reads that the drives saw, after neighbouring ones were joined",
    "disk_read_bytes_total": "Bytes that were read from disk",
    "disk_loaded_bytes_total": "Size of the values that came from disk into memory",
    "disk_evicted_total": "Values that left the disk to make room",
    "disk_voided_total": "Values on disk that were invalidated by a change of their key",
    "disk_corrupt_total": "Values on disk that failed their check",
    "disk_syncs_total": "Times that the disk tier was flushed to its drives",
    "disk_dirty_buckets_dropped_total": "Buckets dropped as their host failed during a change",
}


class Scrape(NamedTuple):
    cluster: str
    stats: NodeStats
    ready: bool
    counters: Counters
    flows: Flows
    engines: list[EngineUsage]


def render(scrape: Scrape) -> bytes:
    import prometheus_client as library  # slow to import, and many nodes never need it

    families = _Families()
    for add in (_node, _figures, _memory, _requests, _removals, _engines):
        add(families, scrape)
    return "".join(families.lines()).encode() + library.generate_latest(library.PROCESS_COLLECTOR)


_Series = tuple[str, tuple[tuple[str, str], ...]]
"""What follows the family's name, and the labels."""


class _Families:
    def __init__(self) -> None:
        self._values: dict[tuple[str, str], dict[_Series, float]] = defaultdict(dict)

    def add(self, name: str, value: float, **labels: str) -> None:
        kind = "counter" if name.endswith("_total") else "gauge"
        self._values[name, kind]["", tuple(labels.items())] = value

    def histogram(
        self, name: str, bounds: Sequence[tuple[int, str]], counts: Sequence[int], total: float,
        **labels: str,
    ) -> None:  # fmt: skip
        values, pairs = self._values[name, "histogram"], tuple(labels.items())
        below = list(accumulate(counts))
        for index, bound in (*bounds, (-1, "+Inf")):
            values["_bucket", (*pairs, ("le", bound))] = below[index]
        values["_count", pairs], values["_sum", pairs] = below[-1], total

    def lines(self) -> Iterator[str]:
        for (name, kind), values in self._values.items():
            head, starts = _form(name, kind, tuple(values))
            yield head
            for start, value in zip(starts, values.values(), strict=True):
                yield f"{start} {float(value)}\n"


@lru_cache(256)
def _form(name: str, kind: str, series: tuple[_Series, ...]) -> tuple[str, list[str]]:
    """A family's text without its values. Checking and escaping it is most of a scrape's cost."""
    import prometheus_client as library

    stem = name.removesuffix("_total")
    text = _HELP.get(name) or stem.replace("_", " ").capitalize()
    family = library.Metric(f"p2pkv_{stem}", f"{text}.", kind)
    for suffix, labels in series:
        family.add_sample(f"p2pkv_{name}{suffix}", dict(labels), 0)
    lines = library.generate_latest(SimpleNamespace(collect=lambda: [family])).decode().split("\n")
    return f"{lines[0]}\n{lines[1]}\n", [line.rpartition(" ")[0] for line in lines[2:-1]]


def _node(out: _Families, scrape: Scrape) -> None:
    stats = scrape.stats
    labels = {name: stats.labels[name] for name in ("version", "host", "zone")}
    out.add("node_info", 1, cluster=scrape.cluster, node=stats.member.node, **labels)
    out.add("ready", scrape.ready)
    out.add("fenced", stats.labels["serving"] != "true")


def _figures(out: _Families, scrape: Scrape) -> None:
    for figure, value in scrape.stats.figures.items():
        name, labels = _metric_of(figure)
        out.add(name, value, **labels)


@cache
def _metric_of(figure: str) -> tuple[str, dict[str, str]]:
    for pattern, name, label, value in _LABELLED:
        if found := re.fullmatch(pattern, figure):
            return name, {label: found.expand(value)}
    name = re.sub(r"^bytes_(\w+)_total", r"\1_bytes_total", figure)
    return re.sub(r"_s(_total)?$", r"_seconds\1", name), {}


def _memory(out: _Families, scrape: Scrape) -> None:
    figures = scrape.stats.figures
    uses = {
        "values": figures["value_bytes"],
        "reservations": figures["memory_rooms_bytes"],
        **{use: figures[f"memory_{use}_bytes"] for use in ("retiring", "free", "missing")},
    }
    uses["other"] = figures["memory_limit_bytes"] - sum(uses.values())
    for use, size in uses.items():
        out.add("memory_bytes", size, use=use)


def _requests(out: _Families, scrape: Scrape) -> None:
    for (operation, transport), flow in scrape.flows.items():
        labels = {"operation": operation, "transport": transport}
        out.add("requests_total", flow.requests, **labels)
        out.add("request_keys_total", flow.keys, **labels)
        out.add("request_bytes_total", flow.bytes, **labels)
        if flow.durations:
            seconds = flow.duration_ns / 1e9
            out.histogram("request_duration_seconds", _DURATIONS, flow.durations, seconds, **labels)


def _removals(out: _Families, scrape: Scrape) -> None:
    counters = scrape.counters
    for reason in RemovalReason:
        name, ages, total = reason.name.lower(), counters.ages[reason], counters.age_sums[reason]
        out.add("objects_removed_bytes_total", counters.lost_bytes[reason], reason=name)
        out.histogram("objects_removed_age_seconds", _AGES, ages, total, reason=name)


def _engines(out: _Families, scrape: Scrape) -> None:
    for engine in sorted(scrape.engines, key=lambda engine: engine.fingerprint):
        labels = {"fingerprint": engine.fingerprint, "model": engine.model}
        for name, count in engine.counts.items():
            outcome, _, unit = name.partition("_")
            out.add(f"engine_{unit}_total", count, outcome=outcome, **labels)
