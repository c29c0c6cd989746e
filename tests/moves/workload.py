"""Draws the values with which a cluster is filled before an event. Does no I/O."""

from bisect import bisect_left
from collections import Counter

from moves import room
from moves.model import Value
from moves.plan import MiB
from p2pkv import ring

STORED_MAX = 160 * MiB
"""All copies together take at most this, which bounds a seed's cost."""
VALUES = 600
"""About this many values fill a cluster."""
SMALL_BYTES = 4096
"""A third of the values have up to this size. The traffic uses only those."""
REFUSALS_MAX = 200
LONG_TTL_S = 3600
FULL_PINNED, FULL_READ = 0.06, 0.04
"""In a full cache, only the first part of the values keep their drawn pin. The second is read."""


class Budget:
    """Admits a value only if it makes no node evict, and exceeds no quota.

    ``on_disk`` names the nodes that keep values on their disks, and ``writable`` has the bytes that
    each node may still be given before its disk would drop old values.
    """

    def __init__(self, settings, nodes, placement, on_disk, writable):
        self._nodes, self._placement = {node.name: node for node in nodes}, placement
        self._fill, self._shares = settings.fill / 100, settings.tenant_shares
        self._on_disk, self._writable = on_disk, dict(writable)
        self._used, self._of_tenant, self._pinned = Counter(), Counter(), Counter()
        self._guarantees = {t: settings.share_of(t).memory_min for t in ("", *self._shares)}

    def count(self, value):
        for name in self._placement[value.bucket]:
            self._used[name] += value.extent
            self._of_tenant[name, value.tenant] += value.extent
            self._pinned[name, value.tenant] += value.extent * value.is_hard

    def admitted(self, value):
        """Counts and returns the value, without its hard pin if need be, or returns None."""
        names = self._placement[value.bucket]
        if not all(self._fits(value, name) for name in names):
            return None
        for name in names:
            self._writable[name] -= value.extent
        return self.within_quota(value)

    def within_quota(self, value):
        """Like ``admitted``, but lets the nodes evict."""
        if value.is_hard and not all(
            self._may_pin(value, n) for n in self._placement[value.bucket]
        ):
            value = value._replace(pin="")
        self.count(value)
        return value

    def _fits(self, value, name):
        node = self._nodes[name] if name in self._on_disk else self._nodes[name]._replace(disk=0)
        size = node.capacity
        own = self._shares[value.tenant].capacity_on(node) if value.tenant else size
        return (
            self._used[name] + value.extent <= self._fill * size
            and self._of_tenant[name, value.tenant] + value.extent <= room.FILL_MAX * own
            and value.extent <= self._writable[name]
        )

    def _may_pin(self, value, name):
        quota = self._nodes[name].pin_quota * self._nodes[name].memory - 2 * SMALL_BYTES
        return all(
            self._pinned[name, tenant] + value.extent * (tenant == value.tenant) <= quota * part
            for tenant, part in self._guarantees.items()
        )


class Workload:
    def __init__(self, settings, plan):
        self._settings, nodes = settings, plan.all_nodes
        self._size_max = min(min(node.memory for node in nodes) // 3, 8 * MiB)
        if settings.tenants and settings.shares == "less_memory":
            self._size_max //= 2
        if settings.is_full:
            self._size_max = min(self._size_max, min(node.memory for node in nodes) // 32)
        if disks := [node.disk for node in nodes if node.disk > node.memory]:
            # A disk takes no value above its segment size, which is 1/32 of these small disks.
            self._size_max = min(self._size_max, min(disks) // 128)
        self._tags = settings.random("tags").choices(range(settings.buckets), k=40)

    def changes(self, number, event, values, placement, budget):
        """Returns the values to delete and to put, so that the event just has room for the rest."""
        settings = self._settings
        shares = settings.tenant_shares if event.wants_shares else {}
        states = [event.before, event.remaining] if event.wants_room else [event.before]
        volume = settings.fill / 100 * min(room.volume_max(n, settings.copies) for n in states)
        volume = min(volume, STORED_MAX / settings.copies)
        for value in values:
            budget.count(value)
        candidates, refusals = self._candidates(number, event.before, placement, volume), 0
        wanted, missing = list(values), volume - sum(value.extent for value in values)
        while missing > 0 and refusals < REFUSALS_MAX:
            value = budget.admitted(next(candidates))
            refusals = 0 if value else refusals + 1
            if value:
                wanted.append(value)
                missing -= value.extent

        def is_too_many(count):
            chosen = wanted[:count]
            return sum(value.extent for value in chosen) > volume or bool(
                event.wants_room
                and room.lack_of_room(event, chosen, placement, settings.copies, shares)
            )

        count = bisect_left(range(len(wanted) + 1), True, key=is_too_many) - 1
        return values[count:], wanted[len(values) : count]

    def stream(self, purpose, nodes, placement, budget, volumes):
        """Yields values for a full cache, until each node has got its bytes in ``volumes``.

        Few of them are pinned or read, so that their age decides which ones are evicted.
        """
        settings, chance = self._settings, self._settings.random(f"stream/{purpose}")
        capacity = sum(max(node.memory, node.disk) for node in nodes) / settings.copies
        candidates = self._candidates(purpose, nodes, placement, capacity)
        missing = {
            name: size for name, size in volumes.items() if any(name in p for p in placement)
        }
        for value in candidates:
            wanting = [name for name, size in missing.items() if size > 0]
            if not wanting:
                return
            if set(wanting).isdisjoint(placement[value.bucket]):
                buckets = [b for b, names in enumerate(placement) if wanting[0] in names]
                value = value._replace(bucket=chance.choice(buckets))
            for name in placement[value.bucket]:
                missing[name] -= value.extent
            pin = value.pin if chance.random() < FULL_PINNED else ""
            yield budget.within_quota(value._replace(pin=pin, is_read=chance.random() < FULL_READ))

    def _candidates(self, number, nodes, placement, volume):
        settings, tenants = self._settings, self._settings.tenant_shares
        purposes = "style", "bucket", "size", "tenant", "write_once", "pin", "ttl", "read"
        chance = {purpose: settings.random(f"{purpose}s/{number}") for purpose in purposes}
        styles = {"hashed": ["hashed"], "tags": ["hashed", "tag"], "blocks": ["block"]}
        styles = styles.get(settings.keys, ["hashed", "tag", "block"])
        pins = {"none": [], "soft": ["soft_pin"], "hard": ["hard_pin"] * 2}
        pins = pins.get(settings.pins, ["soft_pin", "hard_pin", "hard_pin"])
        buckets = {"hashed": range(settings.buckets), "tag": self._tags, "block": []}
        for node in nodes:
            led = [bucket for bucket, names in enumerate(placement) if names[0] == node.name]
            buckets["block"] += ring.home_buckets(node.name, led)
        while True:
            style, size = chance["style"].choice(styles), self._size(chance["size"], volume)
            ttls = [None] * 4 + [LONG_TTL_S * chance["ttl"].uniform(1, 2)] * 3
            ttls += [chance["ttl"].uniform(2, 15)] * (size <= SMALL_BYTES)
            yield Value(
                chance["bucket"].choice(buckets[style]),
                size,
                chance["tenant"].choice(["", *tenants, *tenants]),
                style,
                write_once=chance["write_once"].random() < 0.4 or style == "block",
                pin=chance["pin"].choice(["", "", *pins]),
                ttl_s=chance["ttl"].choice(ttls) if settings.ttls == "some" else None,
                is_read=chance["read"].random() < 0.15 or style != "block",
            )

    def _size(self, chance, volume):
        kind, fraction = chance.random(), chance.random()
        if kind < 1 / 3:
            return int(100 * (SMALL_BYTES / 100) ** fraction)
        if kind > 0.99 and self._settings.values == "large":
            return int(self._size_max * min(1, 0.2 + fraction))
        return 100 + int(fraction * min(3 * volume / VALUES, self._size_max - 100))
