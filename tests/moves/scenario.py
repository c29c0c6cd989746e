"""Plays one seed: fills the cluster, changes values, carries out an event, checks, and repeats."""

import math
import re
import time
import traceback
from collections import Counter
from contextlib import ExitStack
from typing import NamedTuple

from moves import drains, events, room
from moves.audit import Audit
from moves.checks import Finding
from moves.deployment import Deployment
from moves.model import Model
from moves.plan import Event, Plan
from moves.traffic import Traffic
from moves.workload import Budget, Workload

DISK_WRITTEN_MAX = 0.8
"""A disk is a log that also has keys and dead values, so the workload writes only this much."""
TRAFFIC_WRITTEN_MAX = 0.02
FIRST_FLOOD, TURNOVER = 1.4, 0.4
"""A full cache first gets the one multiple of its size, and the other after each event."""
EVENT_WRITES = 0.05, 0.1, 0.25
"""A full cache gets one of these parts of its capacity during an event."""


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
        self._evicting = "the cache is full" if settings.is_full else ""
        self._flooded, self._balanced = set(), 0

    def summary(self):
        played = list(map(str, self.played))
        rooms = sum(event.has_room for event in self.played)
        played += [f"{self._balanced} buckets moved for load"] * bool(self._balanced)
        return f"{rooms} of {len(self.played)} events had room: {', '.join(played)}"

    def play(self):
        began, stage = time.monotonic(), "the start"
        self.folder.mkdir()
        try:
            with ExitStack() as stack:
                self._deployment = Deployment(stack, self.settings, self._plan, self.folder)
                self._traffic = Traffic(self._deployment, self._model)
                self._audit = Audit(self._deployment, self._model, self._traffic, self.failures)
                for number, event in enumerate(self._plan.events):
                    stage = f"event {number + 1}, {event}"
                    self._prepare(number, event, stage)
                    self._carry_out(number, event, stage)
                stage = "the end"
                self._finish(self._plan.events[-1].after)
        except Exception:
            self.failures.append(f"{stage}: {traceback.format_exc(limit=-8)[:3000].rstrip()}")
        for log in self.folder.glob("*.log"):
            text = log.read_text(errors="replace")
            self._balanced += sum(
                map(int, re.findall(r"moving (\d+) buckets to less loaded", text))
            )
            if "Traceback" in text:
                self.failures.append(f"{log.name} has a traceback")
        if self.failures:
            nodes = sorted(self._plan.all_nodes, key=lambda node: (node.name, node.memory))
            self.failures.append(f"nodes: {', '.join(map(str, nodes))}")
        self._model = self._deployment = self._traffic = self._audit = None
        self.seconds = time.monotonic() - began
        return self

    # -- before an event

    def _prepare(self, number, event, stage):
        audit, no_event = self._audit, Event("", event.before)
        if self.settings.is_full:
            self._flood(number, event.before)
        if self.settings.is_full or self._fill(number, event):
            audit.check(no_event, self._evicting, f"filling for {stage}")
        audit.note_wrapped_disks(event.before)
        on_disk, placement = audit.on_disk, self._deployment.placement
        chance = self.settings.random(f"changes/{number}")
        loads = self._loads()
        small = {n.name for n in event.before if n.disk <= n.memory and not self._evicting}
        writable, spared = self._writable_by_traffic(event), small & self._relying_on_disks
        retimed = self._traffic.change(chance, on_disk, writable, spared)
        audit.check(no_event, self._evicting, stage := f"changing values before {stage}")
        if placement == self._deployment.placement:
            values = [value for value in self._model.all if value.key in retimed]
            # A backup also gets a value into its memory by a repair, if its disk has lost it.
            loading = set(self._loads() - loads)
            loaded = [v for v in values if loading & audit.in_memory(v) & set(on_disk[v.key])]
            audit.report(stage, [Finding("`expire` has loaded", v) for v in loaded], placement)

    def _loads(self):
        nodes = self._deployment.metrics()
        return Counter({name: node.get("disk_loaded_total", 0) for name, node in nodes.items()})

    def _fill(self, number, event):
        """Returns True if a node may have dropped a value."""
        deployment, placement = self._deployment, self._deployment.placement
        drops, budget = self._audit.drops(), self._budget(event.before)
        surplus, new = self._workload.changes(number, event, self._model.all, placement, budget)
        self._traffic.delete(surplus)
        self._traffic.fill(new, event.before)
        return self._audit.drops() != drops or deployment.has_moved()

    def _flood(self, purpose, nodes):
        """Writes a part of each node's size, and more than all of it if the node is new."""
        volumes = {}
        for node in nodes:
            size = node.memory if self.settings.is_budget_spent else max(node.memory, node.disk)
            is_full = node in self._flooded or purpose == "last"
            volumes[node.name] = size * (TURNOVER if is_full else FIRST_FLOOD)
        self._flooded = set(nodes)
        chance = self.settings.random(f"flood/{purpose}")
        self._traffic.flood(self._stream(purpose, nodes, volumes), nodes, chance)

    def _stream(self, purpose, nodes, volumes):
        budget = self._budget(nodes)
        for value in self._model.all:
            budget.count(value)
        return self._workload.stream(purpose, nodes, self._deployment.placement, budget, volumes)

    # -- what the test may write without making a node evict

    @property
    def _relying_on_disks(self):
        return set().union(*self._audit.on_disk.values())

    def _budget(self, nodes):
        return Budget(self.settings, nodes, self._deployment.placement, *self._limits(nodes))

    def _limits(self, nodes):
        """Returns the nodes whose disks the workload may fill, and what it may still write."""
        on_disk, writable, relying = set(), {}, self._relying_on_disks
        for node in nodes:
            if node.disk > node.memory and not self.settings.is_budget_spent:
                on_disk.add(node.name)
            left = DISK_WRITTEN_MAX * node.disk - self._deployment.written_to_disk(node.name)
            writable[node.name] = left if node.name in on_disk | relying else math.inf
        return on_disk, writable

    def _writable_by_traffic(self, event):
        """Limits the traffic where a put, or a load from disk, would drop another value."""
        if event.crashing:
            return 0  # A disk loses its last second of writes.
        if self.settings.is_full:
            return math.inf
        disks = [node.disk for node in event.before + event.joining if node.disk > node.memory]
        is_spent = disks and self.settings.is_budget_spent
        if is_spent or min(self._limits(event.before)[1].values()) < 0:
            return 0
        return TRAFFIC_WRITTEN_MAX * min(disks, default=math.inf)

    # -- an event

    def _lack(self, event):
        values, placement, settings = self._model.all, self._deployment.placement, self.settings
        return room.lack_of_room(event, values, placement, settings.copies, settings.tenant_shares)

    def _carry_out(self, number, event, stage):
        # The traffic makes no bucket larger, so these values decide whether there is room.
        first_lack, values = self._lack(event), self._model.all
        on_disk = sum(value.key in self._audit.on_disk for value in values)
        for step in event.steps:
            # An operator may check for room before a replacement, or after its join.
            lack = (first_lack or self._evicting) and self._lack(step)
            self._take_step(number, step, lack, stage + ", the join" * (step.kind != event.kind))
        volume = sum(value.extent for value in values)
        fill = volume / room.volume_max(event.remaining, self.settings.copies)
        self.played.append(
            Played(event.kind, not (lack or self._evicting), fill, len(values), on_disk)
        )

    def _take_step(self, number, event, lack, stage):
        deployment, audit, purpose = self._deployment, self._audit, f"{number}/{event.kind}"
        before, on_disk, new = deployment.placement, audit.on_disk, []
        audit.note_wrapped_disks(event.before)
        reason, evictions = self._evicting or lack, self._evictions(event)
        if event.crashing:
            reason = self._prepare_crash(event) or reason
        elif self.settings.is_full:
            part = self.settings.random(f"writes/{purpose}").choice(EVENT_WRITES)
            volumes = {node.name: part * node.capacity for node in event.before}
            new = list(self._stream(purpose, event.before, volumes))
        if event.kind == "busy_node":
            self._traffic.overload(self.settings.random(f"busy/{number}").choice(event.before).name)
        with self._traffic.running(purpose, self._writable_by_traffic(event), new):
            said = events.carry_out(deployment, event, number)
        puts = self._model.puts if self.settings.is_full else []
        stage = f"{stage} ({reason or 'with room'})"
        losses = audit.check(event, reason, stage, before)
        if said:
            evictions = self._evictions(event) - evictions
            context = drains.Context(not lack, before, on_disk, puts, evictions)
            audit.fail(
                stage, drains.disagreements(said, drains.outcome_of(event, *losses, context))
            )
        if not self.settings.is_full:
            # A read changes how a move treats a block, and a full disk drops values to rewrite it.
            relying, placement = self._relying_on_disks, deployment.placement
            due = [v for v in self._model.all if relying.isdisjoint(placement[v.bucket])]
            audit.read([value for value in due if value.is_read], f"after {stage}")

    def _evictions(self, event):
        """Returns how many values have left the memory of staying nodes without a large disk."""
        drops = self._audit.drops()
        names = [n.name for n in event.before if n.disk <= n.memory and n not in event.leaving]
        return int(sum(drops[name]["objects_evicted_total"] for name in names))

    def _prepare_crash(self, event):
        """Ends the pins that need not survive a crash. Returns why values need not, or ""."""
        (node,), placement = event.crashing, self._deployment.placement
        at_risk = {b for b, names in enumerate(placement) if event.fault or node.name in names}
        self._traffic.release_pins(at_risk)
        # With two copies, the other nodes rebuild its copies until it is back.
        staying = event.remaining if event.fault else event.before
        absence = Event("kill", staying, leaving=tuple(n for n in staying if n.name == node.name))
        if self.settings.copies > 1 and (lack := self._lack(absence)):
            return lack
        size = min(n.disk for n in (node, *event.before) if n.name == node.name)
        is_wrapped = self._deployment.written_to_disk(node.name) > DISK_WRITTEN_MAX * size
        return "the disk has overwritten values" if is_wrapped else ""

    def _finish(self, nodes):
        if self.settings.is_full:
            # A wrong order of eviction shows only after further writes.
            self._flood("last", nodes)
            self._audit.check(Event("", nodes), self._evicting, "the last writes")
        self._audit.read(self._model.all, "the last read")
