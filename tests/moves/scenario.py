"""Plays one seed: fills the cluster, carries out an event under traffic, checks, and repeats."""

import math
import time
import traceback
from collections import Counter
from contextlib import ExitStack
from typing import NamedTuple

from moves import checks, events, room
from moves.checks import Finding
from moves.deployment import Deployment
from moves.model import COPY_LOST, LOST, NEED_ROOM, UNPINNED, Model
from moves.plan import Plan
from moves.traffic import Traffic
from moves.workload import Budget, Workload

DISK_WRITTEN_MAX = 0.8
"""A disk is a log, which also has keys and dead values. The workload writes only this much of it."""
DROPS = "objects_evicted_total", "disk_evicted_total", "copies_dropped_total"


class Played(NamedTuple):
    kind: str
    has_room: bool
    fill: float
    """The fraction of the remaining nodes' capacity that the values took."""
    values: int


class Scenario:
    def __init__(self, settings, folder):
        self.settings, self.folder, self._plan = settings, folder, Plan(settings)
        self.failures, self.played, self.seconds = [], [], 0.0
        self._model, self._workload = Model(), Workload(settings, self._plan)
        self._copies = {}
        """What the nodes have said about each key at the last check."""

    def summary(self):
        played = [
            f"{e.kind} ({e.values} values, {e.fill:.0%}{'' if e.has_room else ', no room'})"
            for e in self.played
        ]
        rooms = sum(event.has_room for event in self.played)
        return f"{rooms} of {len(played)} events had room: {', '.join(played)}"

    def play(self):
        began, stage = time.monotonic(), "the start"
        self.folder.mkdir()
        try:
            with ExitStack() as stack:
                self._deployment = Deployment(stack, self.settings, self._plan, self.folder)
                self._traffic = Traffic(self._deployment, self._model)
                for number, event in enumerate(self._plan.events):
                    stage = f"event {number + 1}, {event}"
                    self._fill(number, event, stage)
                    self._carry_out(number, event, stage)
        except Exception:
            self.failures.append(f"{stage}: {traceback.format_exc(limit=-3)[:3000].rstrip()}")
        for log in self.folder.glob("*.log"):
            if "Traceback" in log.read_text(errors="replace"):
                self.failures.append(f"{log.name} has a traceback")
        if self.failures:
            nodes = sorted(self._plan.all_nodes, key=lambda node: (node.name, node.memory))
            self.failures.append(f"nodes: {', '.join(map(str, nodes))}")
        self._model = self._copies = self._deployment = self._traffic = None
        self.seconds = time.monotonic() - began
        return self

    @property
    def _values(self):
        return list(self._model.values.values())

    def _fill(self, number, event, stage):
        deployment, placement = self._deployment, self._deployment.placement
        drops = self._drops()
        budget = Budget(self.settings, event.before, placement, *self._limits(event.before))
        surplus, new = self._workload.changes(number, event, self._values, placement, budget)
        self._traffic.delete(surplus)
        self._traffic.fill(new, event.before)
        if self._drops() != drops or deployment.has_moved():
            findings, self._copies = checks.inspect(deployment, self._model, event.before)
            self._report(f"before {stage}", findings, placement)
            self._traffic.delete(finding.value for finding in findings)

    def _drops(self):
        return {n: list(map(m.get, DROPS)) for n, m in self._deployment.metrics().items()}

    def _limits(self, nodes):
        """Returns the bytes that the workload may keep on each node, and may still write to it."""
        placement, sizes, writable, relying = self._deployment.placement, {}, {}, set()
        for value in self._values:
            copies = zip(placement[value.bucket], self._copies.get(value.key, ()), strict=False)
            relying.update(name for name, copy in copies if copy.is_on_disk)
        for node in nodes:
            uses_disk = node.disk > node.memory and not self.settings.is_budget_spent
            sizes[node.name] = node.disk if uses_disk else node.memory
            left = DISK_WRITTEN_MAX * node.disk - self._deployment.written_to_disk(node.name)
            writable[node.name] = left if uses_disk or node.name in relying else math.inf
        return sizes, writable

    def _carry_out(self, number, event, stage):
        deployment, settings = self._deployment, self.settings
        values, before = self._values, deployment.placement
        with self._traffic.running(number):
            if event.joining:
                events.join(deployment, event, number)
            # The traffic makes no bucket larger, so the values from before it still count.
            arguments = values, deployment.placement, settings.copies, settings.shares
            lack = room.lack_of_room(event, *arguments)
            deployment.metrics()  # A process that stops takes its counters along.
            if event.leaving:
                events.leave(deployment, event)
            if event.restarting or event.kind == "cold_restart":
                events.restart(deployment, event, number)
        volume = sum(value.extent for value in values)
        fill = volume / room.volume_max(event.remaining, settings.copies)
        self.played.append(Played(event.kind, not lack, fill, len(values)))
        self._check(event, lack, f"{stage} ({lack or 'with room'})", before)

    def _check(self, event, lack, stage, before):
        deployment, traffic = self._deployment, self._traffic
        findings, self._copies = checks.inspect(deployment, self._model, event.after)
        damaged = {finding.value.key: finding.value for finding in findings}
        violations = [finding for finding in findings if not _is_allowed(finding, event, lack)]
        violations += [Finding("a read returned wrong bytes for", v) for v in traffic.wrong]
        if not lack:
            violations += [Finding(what, v) for what, v in traffic.failed if v.key not in damaged]
        traffic.delete(damaged.values())
        # A read changes how a move treats a block, and a load from disk evicts other values.
        is_last = event is self._plan.events[-1]
        due = [
            value
            for value in self._values
            if is_last or (value.is_read and not self._copies[value.key][0].is_on_disk)
        ]
        self._report(stage, violations + checks.read(deployment, due, self._copies), before)

    def _report(self, stage, findings, before):
        if not findings:
            return
        placement, stored = self._deployment.placement, Counter()
        self.failures += [
            f"{stage}: {line}" for line in checks.described(findings, before, placement)
        ]
        for value in {v.key: v for v in self._values + [f.value for f in findings]}.values():
            stored.update(dict.fromkeys(placement[value.bucket], value.extent))
        sizes = [f"{name} {size / (1 << 20):.1f}" for name, size in sorted(stored.items())]
        self.failures.append(f"    MiB in each node's buckets: {', '.join(sizes)}")


def _is_allowed(finding, event, lack):
    is_hard = finding.value.pin == "hard_pin"
    if is_hard and event.kind.startswith("join") and finding.what in (LOST, COPY_LOST):
        return False
    if is_hard and event.shrinking and finding.what == UNPINNED:
        return True  # The quota has shrunk with the memory.
    return bool(lack) and finding.what in NEED_ROOM
