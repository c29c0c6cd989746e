"""A snapshot of a cluster, built from its metadata and the nodes' responses. Does no I/O.

The health checks in ``findings.py`` and the summary in ``overview.py`` are computed from this
snapshot, an ``Observation``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from functools import cached_property
from urllib.parse import urlsplit

import msgspec

from p2pkv.cluster.metadata.records import BucketRecord, View, copies, registered
from p2pkv.server.monitoring import running_engines
from p2pkv.server.monitoring.engines import merged
from p2pkv.server.monitoring.reports import EngineReport, EngineUsage, NodeReport, NodeResponse
from p2pkv.server.monitoring.shares import PromptTokens
from p2pkv.types import Member, NodeId

STARTING_S = 30
"""For this long after a node's start, buckets that wait for it are no error. When many nodes join
at once, the planner waits up to half as long for further ones."""


class Buckets(msgspec.Struct):
    """Counts the buckets of the whole cluster by their state."""

    total: int
    without_owner: int = 0
    """Buckets that have never been given to a node."""
    moving: int = 0
    """Buckets whose primary is not yet the node that the planner assigned."""
    lost_owner: int = 0
    """Buckets whose primary is down or no longer registered."""
    short_of_copies: int = 0
    """Buckets with fewer copies than the replication factor. A backup that lacks hard-pinned values
    is no copy."""
    reset: int = 0
    """Buckets that have been recreated at least once, either empty or from the data that their node
    retained."""
    restarting: int = 0
    """Buckets that are not served until a restarting node is back. They are excluded from
    ``moving``, ``lost_owner`` and ``short_of_copies``."""


def moving(record: BucketRecord) -> bool:
    """Returns True if the bucket's primary is not yet the node that the planner assigned."""
    return record.assigned[:1] != (record.primary.node,)


def unsettled(record: BucketRecord) -> bool:
    """Returns True if the bucket's primary has yet to move, or an assigned node is not in sync."""
    return moving(record) or not {m.node for m in record.in_sync}.issuperset(record.assigned)


def control_endpoints(view: View) -> dict[Member, str]:
    """Returns the control endpoint of each registered node."""
    return {Member(n, r.boot): r.control[0] for n, r in sorted(view.nodes.items()) if r.control}


def node_of(who: str) -> str:
    """Returns the node id of a member, such as ``n2`` for ``n2@1``. An endpoint stays unchanged."""
    return who.partition("@")[0]


@dataclass(frozen=True)
class Observation:
    """A snapshot of a cluster, as seen by the command or node that polled it (the observer).

    ``answers`` maps endpoints to the nodes' responses. ``etcd_error`` says why the observer could
    not reach etcd, and is empty otherwise.
    """

    cluster: str
    view: View | None
    answers: Mapping[str, NodeResponse]
    etcd_error: str = ""
    earlier_engines: Mapping[str, list[EngineUsage]] = field(default_factory=dict)
    """The engine usage that members reported earlier. It is used for members that no longer
    respond."""
    time: float = 0.0
    """The Unix time of the observation."""
    noted_etcd_url: str = ""
    """The URL of the etcd installed by ``p2pkv init``, as recorded on the observer's host, or
    ""."""

    @cached_property
    def etcd_url(self) -> str:
        """Returns etcd's URL if ``p2pkv init`` installed it, or "" for an external etcd.

        Reports from nodes that can reach etcd take precedence, because the other nodes may still
        have the URL from before etcd was replaced by a take-over.
        """
        reports = [
            response.report for response in self.answering.values() if response.report.etcd_url
        ]
        best = min(reports, key=lambda report: report.without_etcd, default=None)
        return best.etcd_url if best else self.noted_etcd_url

    @property
    def etcd_host(self) -> str:
        """Returns the name of etcd's host, or its address if no registered node runs there."""
        address = urlsplit(self.etcd_url).hostname or ""
        for record in (self.view or View()).nodes.values():
            if record.host and any(urlsplit(e).hostname == address for e in record.control):
                return record.host
        return address

    @cached_property
    def restarting(self) -> dict[str, float]:
        """Maps each restarting member to the seconds left of its ``restart_timeout_s``."""
        view = self.view or View()
        members = sorted(view.restarting.items())
        return {str(m): max(0.0, view.restarts[node].until - self.time) for node, m in members}

    @cached_property
    def places(self) -> dict[str, str]:
        """Maps each member to its endpoint. If a member's name is unknown, its endpoint is used."""
        names = {e: m for m, e in control_endpoints(self.view or View()).items()}
        names |= {
            e: response.stats.member for e, response in self.answers.items() if response.stats
        }
        return {str(names.get(endpoint, endpoint)): endpoint for endpoint in self.answers}

    @cached_property
    def nodes(self) -> dict[str, NodeResponse]:
        return {who: self.answers[place] for who, place in self.places.items()}

    @cached_property
    def answering(self) -> dict[str, NodeResponse]:
        return {who: response for who, response in self.nodes.items() if response.stats}

    @cached_property
    def dead(self) -> list[Member]:
        """Returns the members that gossip has declared dead.

        Excludes restarting members, and members that responded to the poll, even with a rejection.
        """
        living = {who for who, response in self.nodes.items() if response.stats or response.refuses}
        living.update(self.restarting)
        return [member for member in self.witness.dead if str(member) not in living]

    @cached_property
    def engines(self) -> list[EngineUsage]:
        now = {who: e for who, response in self.answering.items() if (e := response.report.engines)}
        return merged(e for engines in {**self.earlier_engines, **now}.values() for e in engines)

    @cached_property
    def prompt_tokens(self) -> PromptTokens:
        return PromptTokens.of(engine.counts for engine in self.engines)

    @cached_property
    def listed_engines(self) -> list[EngineReport]:
        reports = (response.report for response in self.answering.values())
        return running_engines.merged(e for report in reports for e in report.listed_engines)

    @cached_property
    def witness(self) -> NodeReport:
        """Returns the node report that is likely to have the most complete cluster event history.

        It prefers nodes that can reach etcd, then nodes with events, then the longest-running node.
        """

        def rank(response: NodeResponse) -> tuple[bool, bool, float]:
            report = response.report
            return not report.without_etcd, bool(report.events), -response.metric("start_time_s")

        return max(self.answering.values(), key=rank, default=NodeResponse(None)).report

    @cached_property
    def opinions(self) -> dict[str, Counter[str]]:
        """Counts, for each member, how many responding nodes report each gossip state for it."""
        counts: Counter[str] = Counter()
        for response in self.answering.values():
            counts.update(response.label("members").split(","))
        del counts[""]
        opinions: dict[str, Counter[str]] = defaultdict(Counter)
        for opinion, count in counts.items():
            member, _, status = opinion.partition("=")
            opinions[member][status] = count
        return dict(opinions)

    @cached_property
    def shut_out(self) -> list[str]:
        """Returns the members that still run, although etcd has dropped their registration."""
        view = self.view or View()
        running = {who for who, opinion in self.opinions.items() if set(opinion) == {"alive"}}
        running.update(
            who for who, response in self.answering.items() if response.report.without_etcd
        )

        def was_dropped(who: str) -> bool:
            node, _, boot = who.partition("@")
            # A higher boot number means that the node registered after the metadata was read.
            return node not in view.nodes and int(boot) <= view.boots.get(NodeId(node), 0)

        return sorted(filter(was_dropped, running - self.restarting.keys()))

    def is_down(self, who: str) -> bool:
        """Returns true if the member does not respond, unless all other nodes see it as alive."""
        silent = who in self.nodes and who not in self.answering
        return silent and set(self.opinions.get(who, ())) != {"alive"}

    @cached_property
    def alive(self) -> Set[Member]:
        """Returns the registered members that are not down.

        If no node responds, the observer itself may be cut off, so all registered members count.
        """
        members = registered(self.view or View())
        return {m for m in members if not (self.answering and self.is_down(str(m)))}

    @property
    def takers(self) -> int:
        """Returns the number of live nodes that have a positive weight and are not draining."""
        records = [self.view.nodes[member.node] for member in self.alive] if self.view else []
        return sum(record.weight > 0 and not record.draining for record in records)

    @cached_property
    def _young(self) -> dict[NodeId, Member]:
        """Returns the live nodes that can take buckets, and have run for less than STARTING_S."""
        view, young = self.view or View(), {}
        for member in self.alive:
            record, response = view.nodes[member.node], self.answering.get(str(member))
            if not response or record.draining or not record.weight > 0:
                continue
            is_well = response.label("serving") == "true" and not response.report.without_etcd
            if is_well and 0 < response.metric("uptime_s") < STARTING_S:
                young[member.node] = member
        return young

    @cached_property
    def is_new(self) -> bool:
        """Returns True if all nodes that can take buckets have just started, and none has died."""
        return 0 < self.takers == len(self._young) and not self.dead

    def is_back(self, member: Member) -> bool:
        """Returns True if a new process of this member's node has just started."""
        return member.node in self._young and self._young[member.node].boot > member.boot

    @cached_property
    def _awaiting_start(self) -> dict[BucketRecord, int]:
        """Returns the records whose primary has just been replaced by a new process of its node."""
        return {
            record: count
            for record, count in self.records.items()
            if self.is_back(record.primary) and not self.waits_for_restart(record)
        }

    @property
    def buckets_starting(self) -> int:
        """Counts the buckets that lack a primary only because nodes have just started."""
        unplaced = self.buckets.without_owner if self.is_new else 0
        return unplaced + sum(self._awaiting_start.values())

    @cached_property
    def starting(self) -> set[str]:
        """Returns the members that have just started, and for which buckets are still waiting."""
        nodes = {record.primary.node for record in self._awaiting_start}
        if self.is_new and self.buckets.without_owner:
            nodes.update(self._young)
        return {str(self._young[node]) for node in nodes}

    def copies(self, record: BucketRecord) -> int:
        """Returns the number of the bucket's in-sync copies that are on living nodes."""
        return sum(member in self.alive for member in record.in_sync)

    def awaited(self, record: BucketRecord) -> int:
        """Counts the bucket's missing replicas that are assigned to restarting nodes."""
        living = {member.node for member in record.in_sync if member in self.alive}
        return len(self._restarting_nodes.intersection(record.assigned) - living)

    @cached_property
    def _restarting_nodes(self) -> set[str]:
        return set(map(node_of, self.restarting))

    def waits_for_restart(self, record: BucketRecord) -> bool:
        """Returns true if no living node holds the bucket, but a restarting one does."""
        held = copies(record)
        return self.alive.isdisjoint(held) and any(str(m) in self.restarting for m in held)

    @cached_property
    def records(self) -> Counter[BucketRecord]:
        """Returns how many buckets have each distinct record. Most records are equal."""
        view = self.view or View()
        total = view.meta.bucket_count if view.meta else 0
        return Counter(found.record for bucket, found in view.buckets.items() if bucket < total)

    @cached_property
    def by_primary(self) -> dict[str, dict[BucketRecord, int]]:
        """Returns ``records``, split by the member that is their primary."""
        found: dict[str, dict[BucketRecord, int]] = defaultdict(dict)
        for record, count in self.records.items():
            found[str(record.primary)][record] = count
        return dict(found)

    @cached_property
    def buckets(self) -> Buckets:
        view = self.view or View()
        total = view.meta.bucket_count if view.meta else 0
        buckets = Buckets(total, without_owner=total - self.records.total())
        for record, count in self.records.items():
            if record.generation > 1:
                buckets.reset += count
            if self.waits_for_restart(record):
                buckets.restarting += count
                continue
            if record.primary not in self.alive:
                buckets.lost_owner += count
            elif moving(record) and not self.awaited(record):
                buckets.moving += count
            if self.copies(record) < view.replication_factor:
                buckets.short_of_copies += count
        buckets.short_of_copies = min(
            buckets.short_of_copies + self.buckets_lacking_pins, total - buckets.restarting
        )
        return buckets

    @cached_property
    def buckets_lacking_pins(self) -> int:
        """Counts the buckets whose records have enough copies, but whose backups lack hard pins."""
        return int(sum(r.metric("buckets_lacking_pins") for r in self.answering.values()))
