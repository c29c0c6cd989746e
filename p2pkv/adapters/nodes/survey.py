"""Asks the nodes for their reports, for as long as an engine looks blocks up and saves them."""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from contextlib import suppress

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.nodes.hosts import ThisHost
from p2pkv.adapters.nodes.node_choice import MemoryReport, NodeChoice
from p2pkv.client import Client
from p2pkv.errors import P2PKVError
from p2pkv.operations.routing import RoutingTable
from p2pkv.protocol.wire import NodeStats
from p2pkv.types import Member

log = logs.logger(__name__)

PAUSE_MIN_NS, PAUSE_MAX_NS = clock.seconds(0.05), clock.seconds(5)
FILLED = 0.1
"""The pause between two rounds is such that a node fills about this fraction of its memory."""
OTHERS_MAX = 16
"""Beside new nodes and those that the engine writes to, a round asks this many in turn. So a node
answers equally often in a cluster of any size."""


class NodeSurvey:
    """Any thread may use it. Only ``ask`` and ``close`` wait."""

    def __init__(self, client: Client, host: ThisHost, timeout_s: float) -> None:
        self._client = client
        self._host = host
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._reports: dict[Member, MemoryReport] = {}
        self.own_zone: str | None = None
        """The zone of this host's nodes, also while they are away, or None if it never had one."""
        self._asked_at: dict[Member, int] = {}
        self.silent: frozenset[Member] = frozenset()
        """These nodes did not answer when they were last asked."""
        self.behind: frozenset[Member] = frozenset()
        """The disks of these nodes take only the prompts that are offered to them."""
        self._primaries: tuple[RoutingTable | None, frozenset[Member]] = None, frozenset()
        self._last_ns = self._due_ns = 0
        self._pause_ns = PAUSE_MIN_NS
        self._is_wanted = False
        """True from when a round is ordered until it has ended."""
        self._is_closed = False
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self.written: set[Member] = set()
        """Writers add the nodes that they have chosen."""
        self.choice = NodeChoice()

    def usable(self, table: RoutingTable) -> frozenset[Member]:
        """Returns the nodes that have a bucket, and did not fail to answer when last asked."""
        known, primaries = self._primaries
        if known is not table:
            primaries = frozenset(table.members[i] for i in set(table.owners) if i >= 0)
            self._primaries, self._due_ns = (table, primaries), self._last_ns + PAUSE_MIN_NS
        return primaries - self.silent

    def ask_soon(self) -> None:
        """Has the thread ask the nodes, if a round is due. The first round starts that thread."""
        with self._lock:
            if self._is_wanted or self._is_closed or clock.monotonic() < self._due_ns:
                return
            self._is_wanted = True
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="p2pkv-survey", daemon=True)
                self._thread.start()
            self._changed.notify()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_wanted or self._is_closed)
                if self._is_closed:
                    return
            try:
                self.ask()
            except Exception:  # Without this thread, blocks would be placed by stale reports.
                log.exception("asking the nodes for their reports failed")
            with self._lock:
                self._is_wanted = False

    def close(self, timeout_s: float) -> None:
        """Ends the thread. If that waits for a dead node, it may end after this call."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def ask(self) -> None:
        """Makes one round."""
        asked, stats = self._next_round(), {}
        with suppress(P2PKVError):
            stats = self._client.stats(nodes=[m.node for m in asked], timeout=self._timeout_s)
        self.take(stats, asked if stats else ())

    def _next_round(self) -> set[Member]:
        table, asked_at = self._client.router.table, self._asked_at
        written, self.written = self.written, set()
        members = sorted(table.reachable() if table else (), key=lambda m: asked_at.get(m, 0))
        wanted = self._host.nodes | written
        return {m for m in members if m in wanted or m not in asked_at}.union(members[:OTHERS_MAX])

    def take(self, stats: Mapping[str, NodeStats], asked: Collection[Member] = ()) -> None:
        """Takes the answers of the nodes that were ``asked``, and maybe of others."""
        table, now = self._client.router.table, clock.monotonic()
        reports = {node.member: MemoryReport.of(node) for node in stats.values()}
        members = table.endpoints if table else {}
        with self._lock:
            self._host.learn(stats.values())
            asked_at = self._asked_at | dict.fromkeys([*asked, *reports], now)
            self._asked_at = {member: at for member, at in asked_at.items() if member in members}
            self.silent = self.silent.union(asked).difference(reports).intersection(members)
            behind = (node.member for node in stats.values() if node.figures.get("disk_behind"))
            self.behind = self.behind.difference(reports).union(behind).intersection(members)
            filled = _most_filled(self._reports, reports)
            self._reports = {m: r for m, r in (self._reports | reports).items() if m in members}
            zones = [reports[member].zone for member in self._host.nodes & reports.keys()]
            self.own_zone = min(zones, default=self.own_zone)
            usable = self.usable(table) if table else frozenset()
            known = {member: r for member, r in self._reports.items() if member in usable}
            self.choice = NodeChoice.of(known, self.own_zone or "")
            fitting = int((now - self._last_ns) * FILLED / filled) if filled > 0 else PAUSE_MAX_NS
            self._pause_ns = max(PAUSE_MIN_NS, min(fitting, 2 * self._pause_ns, PAUSE_MAX_NS))
            is_whole = not table or self._asked_at.keys() >= set(table.reachable()) or not stats
            self._last_ns = now
            self._due_ns = now + (self._pause_ns if is_whole else PAUSE_MIN_NS)


def _most_filled(
    before: Mapping[Member, MemoryReport], after: Mapping[Member, MemoryReport]
) -> float:
    """Returns the largest fraction of a node's memory that was filled between two reports."""
    pairs = [(before[member], after[member]) for member in before.keys() & after.keys()]
    return max(((b.used + b.evicted - a.used - a.evicted) / b.size for a, b in pairs), default=0.0)
