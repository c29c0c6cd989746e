"""Decides which values a full node must keep. Does no I/O, and shares no code with the product.

A node's memory is an LRU cache: it must keep a value that fits beside all *rivals*, which are the
values that are newer, pinned or read. A disk is a log: it must keep a value until it has been
written all the way round. Its capacity is that of docs/guarantees.md.

Moves have a coarser order than puts (docs/guarantees.md, "Moves in a full cache"). A value is
*young* until a quarter of the memory has been put after it, and *old* after half. Old values that
arrive are no rivals of young values. Apart from that, all that arrive are rivals of all others.
"""

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import accumulate
from typing import NamedTuple

from moves.room import PINNED_MAX

SLACK = 1 / 8
"""Eviction may free this part of the memory or of a guarantee, so that holes merge."""
YOUNG, OLD = 1 / 4, 1 / 2
BLOCK_BYTES = 320
"""What a value takes on a disk besides its bytes."""


class Routes:
    """The nodes that have held each bucket in some period, and those of them that received it."""

    def __init__(self):
        self.held, self.received = defaultdict(set), defaultdict(set)
        self.first = {}
        """The nodes that held each bucket at the start."""

    def note(self, bucket, holders, receivers=()):
        self.first.setdefault(bucket, set(holders))
        self.held[bucket].update(holders, receivers)
        self.received[bucket].update(receivers)


class Period(NamedTuple):
    """What has happened between two checks."""

    nodes: dict
    """The nodes by name, each with the least memory that it had."""
    routes: Routes
    values: list
    """The values at the start."""
    on_disk: dict
    """By key, the nodes that had a value only on their disks at the start."""
    puts: list
    uses: list
    written: dict
    """The bytes that each node says that it has written to its disk."""
    crashed: tuple = ()

    def with_pins(self):
        """Gives each value the hard pin that it has had at any time."""
        pins = {value.serial: value.pin for value in self.uses if value.is_hard}

        def pinned(values):
            return [value._replace(pin=pins.get(value.serial, value.pin)) for value in values]

        return self._replace(values=pinned(self.values), puts=pinned(self.puts))


class Allowance(NamedTuple):
    """What the nodes may have lost in a period."""

    serials: set
    bytes_max: float
    """The values that have lost a copy take at most this much."""
    unpinned: set
    """The serials of the values that may have lost their hard pins."""
    overwritten: set
    """The serials of the values that a disk may have overwritten."""
    needless_writes: dict
    """By node, the bytes that its disk has rewritten without a reason."""


class Caches:
    """Follows the order of the values on each node, from one period to the next."""

    def __init__(self, settings):
        self._settings = settings
        self._ranks = {}
        """By serial, the oldest and the newest serial that a value may count as."""
        self._put, self._written = Counter(), Counter()
        """The bytes that were put into memory and written to disk, by node and tenant. The tenant
        None stands for all."""
        self._put_at, self._written_at = {}, {}
        """By node and serial, those counts from before the value came."""
        self._compacts_until, self._evicts_from = Counter(), {}
        """By node, the count of written bytes up to which it may compact, and from which it must
        have evicted blocks since."""

    def advance(self, period):
        """Returns what the nodes may have lost in the period, which must follow the last one."""
        period = period.with_pins()
        values = [*period.values, *period.puts]
        self._ranks = {v.serial: self._ranks.get(v.serial, (v.serial, v.serial)) for v in values}
        for value in (*period.uses, *(value for value in values if value.pin)):
            self._ranks[value.serial] = self._ranks[value.serial][0], math.inf
        nodes = [_Node(self._settings, node, period) for node in period.nodes.values()]
        needless = {node.name: self._count_writes(node, period) for node in nodes}
        moving = {bucket for bucket, names in period.routes.received.items() if names}
        young = self._find_young(nodes, period, moving)
        for node in nodes:
            for value in node.not_old(self._ranks):
                if value.bucket in moving:
                    self._ranks[value.serial] = self._ranks[value.serial][0], math.inf
        serials, unpinned, overwritten, bytes_max = set(), set(), set(), 0
        for node in nodes:
            written = [v for v in node.values if node.disk and node.has_written(v)]
            gone = {v.serial for v in written if self._is_overwritten(node, v)}
            on_disk = {v.serial for v in written if not self._is_trimmed(node, v)} - gone
            kept = on_disk | node.kept_in_memory(self._ranks, young)
            lost = [value for value in node.values if value.serial not in kept]
            serials.update(value.serial for value in lost)
            unpinned |= node.pins_at_risk()
            overwritten |= gone
            bytes_max += node.loss_max(lost)
        newest = max(self._ranks, default=0)
        for value in values:
            if value.bucket in moving:
                oldest, latest = self._ranks[value.serial]
                self._ranks[value.serial] = oldest * (value.serial in young), max(latest, newest)
        return Allowance(serials, bytes_max, unpinned, overwritten, +Counter(needless))

    def _count_writes(self, node, period):
        """Returns the bytes that the node's disk has rewritten without a reason."""
        name, written = node.name, self._written[node.name, None]
        in_memory = [v for v in period.values if node.holds(v) and not node.was_on_disk(v)]
        gone = {value.serial for value in in_memory if self._is_overwritten(node, value)}
        for value in node.arrivals:
            self._note_position(name, value)
        for value in filter(node.holds, period.puts):
            self._note_position(name, value)
            self._put_at[name, value.serial] = self._put[name, value.tenant]
            self._put[name, value.tenant] += value.extent
            self._write(name, value)
        for value in filter(node.holds, period.uses):  # A use may load a value, and rewrite it.
            self._put[name, value.tenant] += value.extent
            self._write(name, value)
        for value in filter(node.receives, period.values):
            self._write(name, value)
        # A value that stays in memory for longer than its block is written again when it leaves.
        lasting = [v for v in in_memory if node.arrivals or self._ranks[v.serial][1] != v.serial]
        gone.update(value.serial for value in lasting if self._is_overwritten(node, value))
        rewritable = _size(value for value in in_memory if value.serial in gone)
        return self._count_rewrites(node, period, written, rewritable)

    def _count_rewrites(self, node, period, before, rewritable):
        """Counts what a disk has rewritten with a reason, and returns the bytes without one."""
        name, disk, after = node.name, node.disk, self._written[node.name, None]
        if not (disk and name in period.written):
            return 0
        extra = max(0, period.written[name] - (after - before))
        # To take a bucket, a disk may close its gaps in its next round. One that evicts anyway does
        # so only while it is under half full.
        evicts = self._settings.is_full and before > self._evicts_from.get(name, disk)
        own = [value for value in period.values if node.holds(value) and not node.receives(value)]
        if node.arrivals and not (evicts and _size(own) > disk / 2):
            self._compacts_until[name] = after + extra + disk
        # A disk that is smaller than the memory also writes most values twice.
        if before < self._compacts_until[name] or not (self._settings.is_full and node.writes_all):
            if extra > rewritable + SLACK * disk:
                self._evicts_from[name] = after + extra + disk
            rewritable = extra
        self._written[name, None] += min(extra, rewritable)
        rounds = 1 + period.written[name] / disk
        return max(0, extra - rewritable - rounds * node.lasting_bytes - SLACK * disk)

    def _note_position(self, name, value):
        position = self._written[name, None], self._written[name, value.tenant]
        self._written_at.setdefault((name, value.serial), position)

    def _write(self, name, value):
        self._written.update(dict.fromkeys([(name, None), (name, value.tenant)], _size([value])))

    def _find_young(self, nodes, period, moving):
        """Returns the serials of the values that are young on all nodes that they were put on."""
        young = {serial for serial, (oldest, _) in self._ranks.items() if oldest}
        for node in nodes:
            for value in node.values:
                at = self._put_at.get((node.name, value.serial), -math.inf)
                age = (self._put[node.name, value.tenant] - at) / node.guarantee(value.tenant)
                # An engine's blocks count as old when they leave its host.
                is_demoted = value.style == "block" and value.bucket in moving
                is_old = age >= YOUNG and node.is_source_of(value)
                if is_old or is_demoted or value.key in period.on_disk:
                    young.discard(value.serial)
        return young

    def _is_overwritten(self, node, value):
        position, _ = self._written_at.get((node.name, value.serial), (0, 0))
        return self._written[node.name, None] - position + node.lasting_bytes > node.disk_capacity

    def _is_trimmed(self, node, value):
        """Returns True if newer blocks of the value's tenant may have filled its share."""
        _, position = self._written_at.get((node.name, value.serial), (0, 0))
        share = self._settings.share_of(value.tenant)
        since = self._written[node.name, value.tenant] - position + node.disk * share.disk_min
        return since > share.disk_max * node.disk_capacity


class _Node:
    """A node in one period, with all values that were offered to it."""

    def __init__(self, settings, node, period):
        self._settings, self._period, self._memory = settings, period, node.memory
        self.name, self.disk, self.disk_capacity = node.name, node.disk, node.disk * 3 // 4
        self.writes_all = node.disk > node.memory and not settings.is_budget_spent
        self.values = list(filter(self.holds, (*period.values, *period.puts)))
        self.arrivals = list(filter(self.receives, self.values))
        self._of_tenant = defaultdict(list)
        for value in self.values:
            self._of_tenant[value.tenant].append(value)
        guaranteed = node.disk * sum(s.disk_min for s in settings.tenant_shares.values())
        self.lasting_bytes = guaranteed + _size(value for value in self.values if value.is_hard)
        """The blocks that a disk rewrites in each round, instead of evicting them."""
        self._largest = max((value.extent for value in self.values), default=0)

    def holds(self, value):
        return self.name in self._period.routes.held[value.bucket]

    def receives(self, value):
        return self.name in self._period.routes.received[value.bucket]

    def _is_put(self, value):
        return bool(self._period.puts) and value.serial >= self._period.puts[0].serial

    def is_source_of(self, value):
        """Returns False if the value can have come only by a move."""
        return self._is_put(value) or self.name in self._period.routes.first[value.bucket]

    def was_on_disk(self, value):
        return self.name in self._period.on_disk.get(value.key, ())

    def has_written(self, value):
        """Returns True if the disk has got the value. Moves need no write budget."""
        is_moved = self.receives(value) and not self._is_put(value)
        return self.writes_all or self.was_on_disk(value) or is_moved

    def guarantee(self, tenant):
        return self._settings.share_of(tenant).memory_min * self._memory

    def _maximum(self, tenant):
        return self._settings.share_of(tenant).memory_max * self._memory

    def _usable(self, size):
        """Eviction also frees the size of the put, and its last victim may overshoot."""
        return (1 - SLACK) * size - 2 * self._largest

    def not_old(self, ranks):
        """Yields the values that may be younger than ``OLD`` when they leave this node."""
        for tenant, values in self._of_tenant.items():
            own = [v for v in values if self.is_source_of(v) and not self.was_on_disk(v)]
            newer = 0
            for value in sorted(own, key=lambda value: -value.serial):
                if newer > OLD * self._maximum(tenant) + 2 * self._largest:
                    break
                yield value
                # A value that has arrived by a move has not aged the others.
                is_plain = ranks[value.serial][1] == value.serial and not self._is_put(value)
                newer += value.extent * is_plain

    def kept_in_memory(self, ranks, young):
        """Returns the serials of the values that an LRU cache of this size keeps."""
        if self.name in self._period.crashed:
            return set()
        kept, at_risk = set(), self.pins_at_risk()
        last_uses = {value.serial: value for value in self._period.uses}
        at_risk.update(serial for serial, value in last_uses.items() if not value.is_hard)
        has_room = _extent(self.values) <= self._usable(self._memory)
        buckets = Counter()
        for value in self.arrivals:
            buckets[value.bucket] += value.extent
        piece = max(buckets.values(), default=0)  # A piece evicts before it is inserted.
        for tenant, values in self._of_tenant.items():
            size = self._usable(self._maximum(tenant) if has_room else self.guarantee(tenant))
            of_young = _rivals((ranks[v.serial][1], v.extent) for v in values)
            of_old = _rivals(
                (math.inf if self.receives(v) else ranks[v.serial][1], v.extent) for v in values
            )
            for value in values:
                oldest = ranks[value.serial][0]
                rivals = of_old(0 if self.receives(value) else oldest)
                is_left_out = not has_room and self._gets_only_free_memory(value)
                if value.serial in young:
                    rivals = min(rivals, of_young(oldest) + piece)
                fits = rivals <= size and not (is_left_out or self.was_on_disk(value))
                if fits or (value.is_hard and value.serial not in at_risk):
                    kept.add(value.serial)
        return kept

    def _gets_only_free_memory(self, value):
        is_cold = value.style == "block" or value.key in self._period.on_disk
        return self.receives(value) and bool(self.disk or is_cold)

    def pins_at_risk(self):
        """Returns the serials of the hard-pinned values of the tenants that exceed their limit."""
        at_risk = set()
        for tenant, values in self._of_tenant.items():
            pinned = [value for value in values if value.is_hard]
            if _extent(pinned) > PINNED_MAX * self.guarantee(tenant):
                at_risk.update(value.serial for value in pinned)
        return at_risk

    def loss_max(self, lost):
        """Returns how many bytes of the values that may be ``lost`` can be lost together."""
        if self.disk > self._memory:
            return _extent(lost)
        excess = max(0, _extent(self.values) - self._usable(self._memory))
        for tenant, values in self._of_tenant.items():
            if self._maximum(tenant) < self._memory:
                excess += max(0, _extent(values) - self._usable(self._maximum(tenant)))
        return min(_extent(lost), excess + _extent(filter(self.was_on_disk, lost)))


def _rivals(ranked):
    """Returns a function that sums the sizes of the pairs with at least a given rank."""
    pairs = sorted(ranked)
    sums = [0, *accumulate(size for _, size in pairs)]
    return lambda rank: sums[-1] - sums[bisect_left(pairs, (rank, 0))]


def _extent(values):
    return sum(value.extent for value in values)


def _size(values):
    return sum(value.size + BLOCK_BYTES for value in values)
