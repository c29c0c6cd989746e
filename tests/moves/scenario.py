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
from moves.plan import MiB, Plan
from moves.traffic import Traffic
from moves.workload import Budget, Workload

DISK_WRITTEN_MAX = 0.8
"""A disk is a log that also has keys and dead values, so the workload writes only this much."""
WRAPPED_PART, OLDEST_PART = 7 / 8, 1 / 32
"""Once the first part of a disk is written, it overwrites its oldest segment, the second part."""
TRAFFIC_WRITTEN_MAX = 0.02
DROPS = "objects_evicted_total", "disk_evicted_total", "disk_skipped_total", "copies_dropped_total"


class Played(NamedTuple):
    kind: str
    has_room: bool
    fill: float
    """The fraction of the remaining nodes' capacity that the values took."""
    values: int
    on_disk: int
    """The number of values that a node had only on its disk before the event."""

    def __str__(self):
        facts = [f"{self.values} values", f"{self.on_disk} on disk" * bool(self.on_disk)]
        facts += f"{self.fill:.0%} full", "no room" * (not self.has_room)
        return f"{self.kind} ({', '.join(filter(None, facts))})"


class Scenario:
    def __init__(self, settings, folder):
        self.settings, self.folder, self._plan = settings, folder, Plan(settings)
        self.failures, self.played, self.seconds = [], [], 0.0
        self._model, self._workload = Model(), Workload(settings, self._plan)
        self._wrapped = set()
        self._on_disk = {}
        """The keys that were only on some node's disk at the last check, with those nodes."""

    def summary(self):
        played = list(map(str, self.played))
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
        self._model = self._deployment = self._traffic = None
        self.seconds = time.monotonic() - began
        return self

    @property
    def _values(self):
        return list(self._model.values.values())

    @property
    def _relying_on_disks(self):
        return set().union(*self._on_disk.values())

    def _fill(self, number, event, stage):
        deployment, placement = self._deployment, self._deployment.placement
        drops = self._drops()
        budget = Budget(self.settings, event.before, placement, *self._limits(event.before))
        surplus, new = self._workload.changes(number, event, self._values, placement, budget)
        self._traffic.delete(surplus)
        self._traffic.fill(new, event.before)
        if self._drops() != drops or deployment.has_moved():
            findings, copies = checks.inspect(deployment, self._model, event.before)
            violations = [f for f in findings if not _is_soft_pin_on_disk(f, event)]
            self._report(f"before {stage}", violations, placement)
            self._traffic.delete(finding.value for finding in findings)
            self._note_disks(copies)

    def _note_disks(self, copies):
        placement, self._on_disk = self._deployment.placement, {}
        for value in self._values:
            pairs = zip(placement[value.bucket], copies[value.key], strict=True)
            if names := [name for name, copy in pairs if copy.is_on_disk]:
                self._on_disk[value.key] = names

    def _drops(self):
        nodes = self._deployment.metrics()
        return {name: {metric: nodes[name].get(metric) for metric in DROPS} for name in nodes}

    def _limits(self, nodes):
        """Returns the bytes that the workload may keep on each node, and may still write to it."""
        sizes, writable, relying = {}, {}, self._relying_on_disks
        for node in nodes:
            uses_disk = node.disk > node.memory and not self.settings.is_budget_spent
            sizes[node.name] = node.capacity if uses_disk else node.memory
            left = DISK_WRITTEN_MAX * node.disk - self._deployment.written_to_disk(node.name)
            writable[node.name] = left if uses_disk or node.name in relying else math.inf
        return sizes, writable

    def _writable_by_traffic(self, event):
        """Limits the traffic where a put, or a load from disk, would drop another value."""
        disks = [node.disk for node in event.before + event.joining if node.disk > node.memory]
        if (disks and self.settings.is_budget_spent) or min(
            self._limits(event.before)[1].values()
        ) < 0:
            return 0
        return TRAFFIC_WRITTEN_MAX * min(disks, default=math.inf)

    def _carry_out(self, number, event, stage):
        deployment, settings = self._deployment, self.settings
        # The traffic makes no bucket larger, so these values decide whether there is room.
        values, before = self._values, deployment.placement
        deployment.metrics()
        written = {node: deployment.written_to_disk(node.name) for node in event.before}
        self._wrapped = {n.name for n in written if written[n] > WRAPPED_PART * n.disk > 0}

        def lack_in(placement):
            return room.lack_of_room(event, values, placement, settings.copies, settings.shares)

        with self._traffic.running(number, self._writable_by_traffic(event)):
            if event.joining:
                events.join(deployment, event, number)
            # An operator may check for room before a replacement, or after its join.
            lack = lack_in(before) and lack_in(deployment.placement)
            deployment.metrics()  # A process that stops takes its counters along.
            if event.leaving:
                events.leave(deployment, event)
            if event.restarting or event.kind == "cold_restart":
                events.restart(deployment, event, number)
        volume = sum(value.extent for value in values)
        fill = volume / room.volume_max(event.remaining, settings.copies)
        on_disk = sum(value.key in self._on_disk for value in values)
        self.played.append(Played(event.kind, not lack, fill, len(values), on_disk))
        self._check(event, lack, f"{stage} ({lack or 'with room'})", before)

    def _check(self, event, lack, stage, before):
        deployment, traffic = self._deployment, self._traffic
        findings, copies = checks.inspect(deployment, self._model, event.after)
        damaged = {finding.value.key: finding.value for finding in findings}
        violations = [finding for finding in findings if not _is_allowed(finding, event, lack)]
        violations = [
            f for f in violations if not (_lost_soft_pin(f) and f.value.key in self._on_disk)
        ]
        violations = self._without_oldest_segments(violations, event)
        violations += [Finding("a read returned wrong bytes for", v) for v in traffic.wrong]
        if not lack:
            violations += [Finding(what, v) for what, v in traffic.failed if v.key not in damaged]
        self._report(stage, violations, before)
        traffic.delete(damaged.values())
        self._note_disks(copies)
        due = self._values
        if event is not self._plan.events[-1]:
            # A read changes how a move treats a block, and a full disk drops values to rewrite it.
            relying, placement = self._relying_on_disks, deployment.placement
            due = [v for v in due if v.is_read and relying.isdisjoint(placement[v.bucket])]
        self._report(f"after {stage}", checks.read(deployment, due, copies), before)

    def _without_oldest_segments(self, findings, event):
        """Omits what disks that had been written all the way round may lose to the next write."""
        allowed = {node.name: OLDEST_PART * node.disk for node in event.before}
        left = []
        for finding in findings:
            value = finding.value
            holders = self._wrapped.intersection(self._on_disk.get(value.key, ()))
            name = next((name for name in holders if allowed[name] >= value.extent), None)
            if name and finding.what in (LOST, COPY_LOST):
                allowed[name] -= value.extent
            else:
                left.append(finding)
        return left

    def _report(self, stage, findings, before):
        if not findings:
            return
        placement, stored = self._deployment.placement, Counter()
        self.failures += [
            f"{stage}: {line}"
            for line in checks.described(findings, before, placement, self._on_disk)
        ]
        for value in {v.key: v for v in self._values + [f.value for f in findings]}.values():
            stored.update(dict.fromkeys(placement[value.bucket], value.extent))
        for name, drops in sorted(self._drops().items()):
            counts = "".join(f", {metric} {count:.0f}" for metric, count in drops.items() if count)
            self.failures.append(f"    {name} should hold {stored[name] / MiB:.1f} MiB{counts}")


def _is_allowed(finding, event, lack):
    is_hard = finding.value.pin == "hard_pin"
    if is_hard and event.kind.startswith("join") and finding.what in (LOST, COPY_LOST):
        return False
    if is_hard and event.shrinking and finding.what == UNPINNED:
        return True  # The quota has shrunk with the memory.
    return _is_soft_pin_on_disk(finding, event) or (bool(lack) and finding.what in NEED_ROOM)


def _is_soft_pin_on_disk(finding, event):
    """A value that a full node has evicted to its disk has no soft pin afterwards."""
    has_disks = any(node.disk > node.memory for node in event.before + event.after)
    return has_disks and _lost_soft_pin(finding)


def _lost_soft_pin(finding):
    return (finding.what, finding.value.pin) == (UNPINNED, "soft_pin")
