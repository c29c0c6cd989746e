"""Polls a bounded subset of nodes for memory reports while an engine looks up or saves blocks.

The reports are used to choose the node for new blocks (``node_choice.py``). Every round queries the
local nodes, a fixed number of remote nodes (chosen in ``neighbours.py``), and the nodes that the
engine has chosen for saves since the last round. The polling load per node is therefore independent
of the cluster's size.

A round may add up to ``IN_TURN`` further nodes, round robin. While the engine saves blocks on other
hosts, these are drawn from all remaining nodes, so that it can use all their memory. Otherwise, in
a cluster with disks, they are the backups of the nodes that it saves on, whose disks may have a
write backlog.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.nodes.hosts import ThisHost
from p2pkv.adapters.nodes.neighbours import ranked
from p2pkv.adapters.nodes.node_choice import MemoryReport, NodeChoice
from p2pkv.client import Client
from p2pkv.client_access import (
    NEIGHBOURS,
    CallContext,
    ClientAccess,
    RoutingTable,
    hosts_of,
    stats_of,
)
from p2pkv.errors import P2PKVError
from p2pkv.protocol.requests import Operation
from p2pkv.protocol.wire import NodeHost, NodeStats
from p2pkv.types import Member

log = logs.logger(__name__)

PAUSE_MIN_NS, PAUSE_MAX_NS = clock.seconds(0.05), clock.seconds(5)
FILLED = 0.1
"""The polling interval adapts so that the fastest-filling node receives about this fraction of its
memory between two rounds.
"""
IN_TURN = 4
"""The maximum number of round-robin nodes that one round queries."""
STALE_NS = clock.seconds(300)
"""The report of a node is forgotten if the node has not been polled for this long."""


class NodeSurvey:
    """Polls nodes for memory reports, and updates ``choice`` from them. Thread-safe.

    Only ``connect``, ``ask`` and ``close`` block. ``silent`` is called with the nodes that did not
    respond, whose earlier reports are then dropped.
    """

    def __init__(
        self,
        client: Client,
        host: ThisHost,
        timeout_s: float,
        silent: Callable[[Collection[Member]], None],
    ) -> None:
        self._client, self._access, self._silent = client, ClientAccess(client), silent
        self._host = host
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._reports: dict[Member, MemoryReport] = {}
        self.own_zone: str | None = None
        """The zone of the local nodes, even while they are unavailable. None if there never was a
        local node."""
        self._queried_at: dict[Member, int] = {}
        self._hosts: dict[Member, NodeHost] = {}
        self._planned: tuple[RoutingTable | None, set[Member]] = None, set()
        """The last round's ring (None if some nodes' hosts were unknown), and polled nodes."""
        self.behind: frozenset[Member] = frozenset()
        """The nodes whose disks have a write backlog, and so write only prompts that pass disk
        admission."""
        self._primaries: tuple[RoutingTable | None, frozenset[Member]] = None, frozenset()
        self._last_ns = self._due_ns = 0
        self._created_ns = clock.monotonic()
        self._pause_ns = PAUSE_MIN_NS
        self._is_wanted = False
        """True from the time a round is requested until it finishes."""
        self._is_closed = False
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self.written: set[Member] = set()
        """The nodes chosen for saves since the last round. The next round polls them too."""
        self.choice = NodeChoice()

    def primaries(self, table: RoutingTable) -> frozenset[Member]:
        """Returns the nodes that are the primary of at least one bucket."""
        known, primaries = self._primaries
        if known is not table:
            primaries = frozenset(table.members[i] for i in set(table.owners) if i >= 0)
            self._primaries, self._due_ns = (table, primaries), self._last_ns + PAUSE_MIN_NS
        return primaries

    def ask_soon(self) -> None:
        """Requests a background round if one is due. The first round starts the thread."""
        with self._lock:
            if self._is_wanted or self._is_closed or clock.monotonic() < self._due_ns:
                return
            self._is_wanted = True
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="p2pkv-survey", daemon=True)
                self._thread.start()
            self._changed.notify()

    def follow_ring(self) -> None:
        """Requests a round if none has run for ``PAUSE_MAX_NS``, since a round refreshes the ring.

        A cache that has only hits would otherwise keep using a fenced node forever.
        """
        if clock.monotonic() >= max(self._last_ns, self._created_ns) + PAUSE_MAX_NS:
            self.ask_soon()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_wanted or self._is_closed)
                if self._is_closed:
                    return
            try:
                self.ask()
            except Exception:  # Without this thread, blocks would be placed by stale reports.
                log.exception(
                    "cannot fetch the nodes' status reports; placement uses the previous ones"
                )
            with self._lock:
                self._is_wanted = False

    def close(self, timeout_s: float) -> None:
        """Stops the thread. If it is waiting for a dead node, it may exit after this call."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def connect(self, timeout_s: float) -> bool:
        """Runs the first round, and returns True if any node has responded. Raises P2PKVError."""
        _, stats = self._access.run(self._round, timeout_s)
        self.take(stats)
        return bool(stats)

    def ask(self) -> None:
        """Runs one polling round."""
        queried, stats = set[Member](), dict[str, NodeStats]()
        with suppress(P2PKVError):
            queried, stats = self._access.run(self._round, self._timeout_s)
        self.take(stats, queried if stats else ())

    def _round(self, ctx: CallContext) -> Operation[tuple[set[Member], dict[str, NodeStats]]]:
        table = yield from ctx.newest_table()
        members = table.reachable()
        hosts = {member: host for member, host in self._hosts.items() if member in table.endpoints}
        unknown = [member for member in members if not hosts.get(member, NodeHost()).host]
        is_complete = True
        if len(members) > NEIGHBOURS and unknown:
            hosts |= yield from hosts_of(ctx, unknown)
            is_complete = hosts.keys() >= set(unknown)
        self._hosts = hosts
        queried = self._next_round(table)
        self._planned = table if is_complete else None, queried
        return queried, (yield from stats_of(ctx, list(queried)))

    def _next_round(self, table: RoutingTable) -> set[Member]:
        written, self.written = self.written, set()
        members, hosts, queried_at = set(table.reachable()), self._hosts, self._queried_at
        # Only a node's own response settles whether it is on this host.
        unreported = queried_at.keys() - self._reports.keys()
        unsettled = (m for m in hosts if m not in queried_at or m in unreported)
        own = self._host.nodes.union(m for m in unsettled if self._host.may_be(hosts[m]))
        zones = {hosts[m].zone for m in own if m in hosts} or {self.own_zone or ""}
        in_zone = {member for member, host in hosts.items() if host.zone in zones}
        others = ranked(self._host.name, members - own, in_zone)
        followed = own.union(others[:NEIGHBOURS])
        self._access.follow(followed)
        rest = others[NEIGHBOURS:]
        if rest and written <= own:
            backups = self._backups_with_disks(table, written)
            rest = [member for member in rest if member in backups]
        in_turn = sorted(rest, key=lambda member: queried_at.get(member, 0))[:IN_TURN]
        return members & followed.union(written, in_turn)

    def _backups_with_disks(self, table: RoutingTable, primaries: set[Member]) -> set[Member]:
        """Returns the backups of these nodes, if the cluster has disks that could have a
        backlog."""
        if not any(welcome.abilities.disk for welcome in self._client.router.welcomes.of.values()):
            return set()
        rows = enumerate(table.backups)
        return {table.members[i] for b, some in rows if table.owner(b) in primaries for i in some}

    def take(self, stats: Mapping[str, NodeStats], asked: Collection[Member] = ()) -> None:
        """Records a round's reports, updates ``choice``, and schedules the next round.

        Nodes that were ``asked`` but are not in ``stats`` count as unresponsive.
        """
        table, now = self._client.router.table, clock.monotonic()
        reports = {node.member: MemoryReport.of(node) for node in stats.values()}
        in_ring, silent = table.endpoints if table else {}, set(asked).difference(reports)
        self._silent(silent)
        with self._lock:
            self._host.learn(stats.values())
            latest = max(self._queried_at.values(), default=0)
            last_round = {m: r for m, r in self._reports.items() if self._queried_at[m] == latest}
            queried_at = self._queried_at | dict.fromkeys([*asked, *reports], now)
            self._queried_at = {
                member: at for member, at in queried_at.items() if member in in_ring
            }
            members = {member for member, at in self._queried_at.items() if now - at < STALE_NS}
            self._access.note_own(self._host.nodes)
            kept = members - silent
            behind = (node.member for node in stats.values() if node.figures.get("disk_behind"))
            self.behind = self.behind.difference(reports).union(behind).intersection(kept)
            filled = _most_filled(last_round, reports)
            self._reports = {m: r for m, r in (self._reports | reports).items() if m in kept}
            zones = [reports[member].zone for member in self._host.nodes & reports.keys()]
            self.own_zone = min(zones, default=self.own_zone)
            primaries = self.primaries(table) if table else frozenset()
            known = {member: r for member, r in self._reports.items() if member in primaries}
            self.choice = NodeChoice.of(known, self.own_zone or "")
            fitting = int((now - self._last_ns) * FILLED / filled) if filled > 0 else PAUSE_MAX_NS
            self._pause_ns = max(PAUSE_MIN_NS, min(fitting, 2 * self._pause_ns, PAUSE_MAX_NS))
            planned_by, planned = self._planned
            is_whole = not stats or (planned_by is table and planned <= members)
            self._last_ns = now
            self._due_ns = now + (self._pause_ns if is_whole else PAUSE_MIN_NS)


def _most_filled(
    before: Mapping[Member, MemoryReport], after: Mapping[Member, MemoryReport]
) -> float:
    """Returns the largest fraction of a node's memory that was filled between two reports."""
    pairs = [(before[member], after[member]) for member in before.keys() & after.keys()]
    return max(((b.used + b.evicted - a.used - a.evicted) / b.size for a, b in pairs), default=0.0)
