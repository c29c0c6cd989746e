"""Checks the cluster after each step of a seed, and collects the failures."""

import time
from collections import Counter
from typing import NamedTuple

from moves import checks
from moves.checks import Finding
from moves.deployment import POLL_S
from moves.lru import Allowance, Caches, Period
from moves.model import COPY_LOST, LOST, PINNED, TTL_CHANGED, UNPINNED
from moves.plan import MiB

WRAPPED_PART, OLDEST_PART = 7 / 8, 1 / 32
"""Once the first part of a disk is written, it overwrites its oldest segment, the second part."""
SETTLE_S = 60
"""Backups apply changes of pins and TTLs a little later, which no metric shows."""
DROPS = (
    "objects_evicted_total",
    "out_of_order_evictions_total",
    "copies_dropped_total",
    "disk_evicted_total",
    "disk_skipped_total",
)


class Losses(NamedTuple):
    values: list
    """The values that have lost a copy or a hard pin, whether they were allowed to or not."""
    allowance: Allowance


class Audit:
    def __init__(self, deployment, model, traffic, failures):
        self._deployment, self._model, self._traffic = deployment, model, traffic
        self._failures, self._caches = failures, Caches(deployment.settings)
        self._checked, self._copies, self._wrapped, self._written = [], {}, set(), {}
        self.on_disk = {}
        """The keys that were only on some node's disk at the last check, with those nodes."""
        deployment.take_routes()

    def drops(self):
        nodes = self._deployment.metrics()
        return {name: {metric: nodes[name].get(metric) for metric in DROPS} for name in nodes}

    def note_wrapped_disks(self, nodes):
        self._deployment.metrics()
        written = {node: self._deployment.written_to_disk(node.name) for node in nodes}
        self._wrapped = {n.name for n in nodes if written[n] > WRAPPED_PART * n.disk > 0}

    def check(self, event, lack, stage, before=None):
        """Compares the cluster with the model, which then forgets the damaged values.

        ``lack`` says why values may have been evicted, and ``before`` is the earlier placement.
        """
        deployment, traffic = self._deployment, self._traffic
        before, allowance = before or deployment.placement, None
        deadline = time.monotonic() + SETTLE_S
        while True:
            findings, self._copies = checks.inspect(deployment, self._model, event.after)
            allowance = allowance or self._caches.advance(self._take_period(event))
            violations = self._violations(findings, event, lack, allowance)
            knows_pins = not (event.shrinking or (lack and allowance.unpinned))
            knows_pins &= not any(finding.value.is_hard for finding in findings)
            lines = checks.pinned_bytes(deployment, self._model.all) if knows_pins else []
            may_be_late = lines or any(
                f.what in (PINNED, UNPINNED, TTL_CHANGED) for f in violations
            )
            if not may_be_late or time.monotonic() > deadline:
                break
            time.sleep(POLL_S)
        lost = [finding for finding in findings if finding.what in (LOST, COPY_LOST)]
        size = sum(finding.value.extent for finding in lost)
        if lack and size > allowance.bytes_max and not violations:
            lines.append(f"lost {size} bytes, but only {allowance.bytes_max:.0f} do not fit")
            violations = lost
        if not lack and any(finding.what == COPY_LOST for finding in violations):
            _, status = deployment.finish(deployment.command("status"))
            lines += ["`status` has not noticed the lost copies"] * ("all is well" in status)
        for name, needless in allowance.needless_writes.items():
            lines.append(f"the disk of {name} has written {needless / MiB:.1f} MiB too much")
        self.fail(stage, lines)
        damaged = {finding.value.key: finding.value for finding in findings}
        violations += self._failed_calls(damaged, allowance.serials if lack else ())
        self.report(stage, violations, before)
        traffic.delete(damaged.values())
        if not knows_pins:
            traffic.release_pins(range(deployment.settings.buckets))
        self._note_values()
        return Losses([f.value for f in findings if f in lost or f.value.is_hard], allowance)

    def read(self, values, stage):
        for value in values:
            self._model.use(value)
        findings = checks.read(self._deployment, values, self._copies)
        self.report(stage, findings, self._deployment.placement)

    def _take_period(self, event):
        by_memory = sorted(event.before + event.after, key=lambda node: -node.memory)
        nodes, routes = {node.name: node for node in by_memory}, self._deployment.take_routes()
        crashed = tuple(node.name for node in event.crashing)
        puts, uses = self._model.take_calls()
        totals = {name: self._deployment.written_to_disk(name) for name in nodes}
        written = {name: total - self._written.get(name, 0) for name, total in totals.items()}
        self._written = totals
        return Period(nodes, routes, self._checked, self.on_disk, puts, uses, written, crashed)

    def in_memory(self, value):
        """Returns the nodes that had a value in their memory at the last check."""
        pairs = zip(self._deployment.placement[value.bucket], self._copies[value.key], strict=True)
        return {name for name, copy in pairs if copy.size is not None and not copy.is_on_disk}

    def _note_values(self):
        placement, self._checked, self.on_disk = self._deployment.placement, self._model.all, {}
        for value in self._checked:
            pairs = zip(placement[value.bucket], self._copies[value.key], strict=True)
            if names := [name for name, copy in pairs if copy.is_on_disk]:
                self.on_disk[value.key] = names

    def _failed_calls(self, damaged, evictable):
        wrong, failed = self._traffic.take_failures()
        return [Finding("a read returned wrong bytes for", value) for value in wrong] + [
            Finding(what, value)
            for what, value in failed
            if value.key not in damaged and value.serial not in evictable
        ]

    def _violations(self, findings, event, lack, allowance):
        left = [f for f in findings if not self._is_allowed(f, event, lack, allowance)]
        return left if lack else self._without_oldest_segments(left, event)

    def _is_allowed(self, finding, event, lack, allowance):
        value, what = finding.value, finding.what
        if what == UNPINNED and value.is_hard:
            # The quota shrinks with the memory.
            return bool(event.shrinking or (lack and value.serial in allowance.unpinned))
        if what == UNPINNED:
            # A value that a full node has evicted to its disk has no soft pin afterwards.
            has_disks = any(node.disk > node.memory for node in event.before + event.after)
            return has_disks or value.key in self.on_disk
        if value.is_hard and event.kind.startswith(("join", "busy_node")) and not event.crashing:
            return False
        return bool(lack) and what in (LOST, COPY_LOST) and value.serial in allowance.serials

    def _without_oldest_segments(self, findings, event):
        """Omits what disks that had been written all the way round may lose to the next write."""
        allowed = {node.name: OLDEST_PART * node.disk for node in event.before}
        left = []
        for finding in findings:
            value = finding.value
            holders = self._wrapped.intersection(self.on_disk.get(value.key, ()), allowed)
            name = next((name for name in holders if allowed[name] >= value.extent), None)
            if name and finding.what in (LOST, COPY_LOST):
                allowed[name] -= value.extent
            else:
                left.append(finding)
        return left

    def fail(self, stage, lines):
        self._failures += [f"{stage}: {line}" for line in lines]

    def report(self, stage, findings, before):
        if not findings:
            return
        placement, stored = self._deployment.placement, Counter()
        self.fail(stage, checks.described(findings, before, placement, self.on_disk))
        for value in {v.key: v for v in self._model.all + [f.value for f in findings]}.values():
            stored.update(dict.fromkeys(placement[value.bucket], value.extent))
        for name, drops in sorted(self.drops().items()):
            counts = "".join(f", {metric} {count:.0f}" for metric, count in drops.items() if count)
            self._failures.append(f"    {name} should hold {stored[name] / MiB:.1f} MiB{counts}")
