"""Hashes keys to buckets, and assigns buckets to nodes by weighted rendezvous hashing. Does no I/O.

As in consistent hashing, a membership change moves few buckets. But the assignment is an explicit
table rather than a function of the current nodes alone: it is stored in etcd, and changed bucket by
bucket. ``plan`` computes the next table from the nodes and the previous table. A ``Placement``
retains the table, so that replanning is incremental. A node's *part* is the number of buckets that
it should hold, or of which it should be the primary. Where a bucket fits, a ``Room`` decides.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import Counter, defaultdict, deque
from collections.abc import (
    Callable,
    Collection,
    Generator,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
)
from functools import partial
from itertools import pairwise
from typing import TypeVar

import msgspec
from xxhash import xxh3_64_intdigest

from p2pkv import _native
from p2pkv.errors import InvalidArgument
from p2pkv.types import BucketId, NodeId

HASH_SCHEME = "xxh3_64/tag"
"""The name of the mapping from keys to buckets. A node that joins compares it with ``meta``."""

PLACED = b"@host"
"""The suffix of a hash tag that the writer chose so that the key maps to a specific node.
``_native/engine_keys.h`` also depends on this suffix.
"""

OVER, UNDER = 0.02, 0.08
"""How far a node may be above or below its target number of copies before rebalancing starts.

Both are fractions of the target. A node with too many copies evicts early and becomes hot. A node
with too few only leaves some memory unused, and tolerating that avoids moves. So ``UNDER`` is the
wider margin.
"""

CHOICES_MAX = 16
"""The most nodes that are compared at a time to place one copy."""
HOME_BUCKETS = 16
"""Engines save their blocks in this many buckets of a node; see ``home_buckets``.

It is a fixed number rather than a fraction, so that the set stays the same while the node hands
over other buckets. With fewer buckets, a drain or replication would concentrate a node's blocks on
too few other nodes.
"""
_PART_MIN = 1e-9

G = TypeVar("G", bound=Hashable)

Table = tuple[tuple[NodeId, ...], ...]
"""For each bucket, the nodes that should hold it, with the primary first."""
Factors = Mapping[NodeId, tuple[float, float]]
"""For each node, two positive weight multipliers: one for copies, and one for primaries."""


# -- keys ------------------------------------------------------------------------------------------


def route(key: bytes) -> bytes:
    """Returns the bytes that are hashed: the tag in the key's first ``{…}``, or the whole key.

    As in Redis Cluster, an empty or unclosed hash tag is ignored.
    """
    return _tag(key) or key


def bucket_of(key: bytes, bucket_count: int) -> BucketId:
    """Returns the bucket of a key. ``bucket_count`` is a power of two."""
    return BucketId(xxh3_64_intdigest(_tag(key) or key) & (bucket_count - 1))


def buckets_of(keys: Sequence[bytes], bucket_count: int) -> list[int]:
    """Returns the bucket of each key, as ``bucket_of`` does, in one native call."""
    return _native.buckets_of(keys if isinstance(keys, list) else list(keys), bucket_count)


def bucket_of_prefix(prefix: bytes, bucket_count: int) -> BucketId | None:
    """Returns the bucket of all keys that start with ``prefix``, or None if there are several."""
    tag = _tag(prefix)
    return BucketId(xxh3_64_intdigest(tag) & (bucket_count - 1)) if tag else None


def _tag(key: bytes) -> bytes:
    start = key.find(b"{") + 1
    if not start:
        return b""
    end = key.find(b"}", start)
    return key[start:end] if end > start else b""


# -- placement -------------------------------------------------------------------------------------


class NodeSpec(msgspec.Struct, frozen=True):
    """A node's weight and failure domains. A node of weight 0 holds no buckets."""

    weight: float = 1.0
    host: str = ""
    zone: str = ""
    """The nodes of one host, and the hosts of one zone, may fail together. Without a label, a node
    counts as a host of its own, and a host as a zone of its own.
    """
    rounds_down: bool = False
    """True if the node's target number of copies must not be rounded up, except to one."""


class Room:
    """Tells a plan where buckets fit. In this base class, all are empty
    (``cluster/planning/room.py``)."""

    def note(self, bucket: int, before: Collection[NodeId], after: Collection[NodeId]) -> None:
        """Notes that the plan has changed a bucket's nodes."""

    def size(self, bucket: int) -> tuple[int, int]:
        """Returns the bucket's hard-pinned bytes, and all its bytes."""
        return 0, 0

    def best(self, bucket: int, preferred: NodeId, allowed: Iterable[NodeId]) -> NodeId:
        """Returns the node for a copy that must be placed. ``preferred`` would suit the parts."""
        return preferred

    def allows(self, bucket: int, node: NodeId) -> bool:
        """Returns True if a copy that could stay where it is may move to the node."""
        return True

    def cost(self, bucket: int, source: NodeId, target: NodeId) -> int:
        """Returns 0 if the move is as good as any, and otherwise more the worse it is."""
        return 0

    def may_lead(self, bucket: int, node: NodeId) -> bool:
        """Returns True if no value is lost when this replica becomes the primary."""
        return True


def plan(
    nodes: Mapping[NodeId, NodeSpec],
    previous: Sequence[tuple[NodeId, ...]],
    replication_factor: int,
) -> Table:
    """Returns which nodes should hold each bucket of ``previous``, with the primary first.

    A copy stays where it is while its node has a positive weight, and the bucket's copies are
    spread over zones and hosts as evenly as possible. Missing copies go to nodes that are below
    their target number of copies, in the order of weighted rendezvous hashing (Schindelhauer and
    Schomaker 2005). Then copies move, along a chain of nodes if necessary, until each node is near
    its target (``OVER``, ``UNDER``). Finally, primaries are balanced in the same way among each
    bucket's replicas.

    A node's target is proportional to its weight, as far as the zone and host constraints allow.
    For example, with two hosts and two copies, each host has every bucket, whatever its weight.

    With a ``Placement.room``, buckets go only where they fit, even if nodes then miss their target.

    The result is deterministic. With fewer nodes than ``replication_factor``, buckets get fewer
    copies. Raises InvalidArgument if the replication factor is below 1, or if a weight is negative
    or not finite.
    """
    placement = Placement(len(previous))
    for bucket, held in enumerate(previous):
        placement.put(bucket, held)
    deque(placement.replan(nodes, replication_factor, {}), maxlen=0)
    return tuple(placement.table)


def target_copies(
    nodes: Mapping[NodeId, NodeSpec], bucket_count: int, replication_factor: int
) -> dict[NodeId, float]:
    """Returns the number of copies at which ``plan`` aims, for each node with a positive weight."""
    eligible = {name: spec for name, spec in nodes.items() if spec.weight > 0}
    spread = _Spread(eligible, min(replication_factor, len(eligible)))
    return spread.parts({name: spec.weight for name, spec in eligible.items()}, bucket_count)


def home_buckets(node: NodeId, led: Iterable[int]) -> list[int]:
    """Returns the buckets in which engines save blocks on a node that is the primary of ``led``.

    Rebalancing moves these buckets last, so blocks stay on their host when other nodes join.
    """
    return _by_preference(led, node)[-HOME_BUCKETS:]


def _by_preference(buckets: Iterable[int], node: NodeId) -> list[int]:
    """Returns the buckets in the order of the node's rendezvous score, with the best last."""
    return sorted(buckets, key=partial(xxh3_64_intdigest, node.encode()))


def sample(items: Sequence[G], most: int, offset: int) -> Sequence[G]:
    """Returns at most ``most`` items, spread evenly over ``items``.

    Calls with consecutive values of ``offset`` go through all items.
    """
    stride = math.ceil(len(items) / most) or 1
    return items[offset % stride :: stride]


class Placement:
    """An assignment table that can be replanned incrementally.

    ``held`` maps each node to all its assigned buckets, and ``led`` to those of which it is the
    assigned primary.
    """

    def __init__(self, bucket_count: int) -> None:
        self.table: list[tuple[NodeId, ...]] = [()] * bucket_count
        self.held: dict[NodeId, set[int]] = {}
        self.led: dict[NodeId, set[int]] = {}
        self.room = Room()
        self.is_balanced = True
        """False if the last plan has left a node outside its bounds."""
        self.lacked_room = False
        """True if the last plan has ruled out a move for lack of room."""
        self._weights: dict[NodeId, float] = {}
        self._spread = _Spread({}, 0)
        self._touched: set[int] = set()
        """The buckets that ``put`` has changed since the last plan."""
        self._leaderless: set[int] = set()

    def put(self, bucket: int, nodes: tuple[NodeId, ...], *, led: bool = True) -> None:
        """Assigns a bucket to ``nodes``. The next plan corrects any violated constraint.

        The first node is the primary if ``led`` is set. Otherwise the next plan chooses one.
        """
        self.room.note(bucket, self.table[bucket], nodes)
        for node in self.table[bucket]:
            self.held[node].discard(bucket)
            self.led[node].discard(bucket)
        self.table[bucket] = nodes
        for node in nodes:
            self._add_node(node)
            self.held[node].add(bucket)
        if nodes and led:
            self.led[nodes[0]].add(bucket)
        elif nodes:
            self._leaderless.add(bucket)
        self._touched.add(bucket)

    def allows(self, nodes: tuple[NodeId, ...]) -> bool:
        """Returns True if exactly these nodes are a legal placement for a bucket."""
        return len(nodes) == self._spread.copies and self._spread.legal_part(nodes) == nodes

    def replan(
        self, nodes: Mapping[NodeId, NodeSpec], replication_factor: int, factors: Factors
    ) -> Generator[None, None, set[int]]:
        """Updates the table as ``plan`` describes, and returns the buckets that may have changed.

        It yields wherever the caller may pause it.
        """
        _check(nodes, replication_factor)
        self.lacked_room = False
        eligible = {name: nodes[name] for name in sorted(nodes) if nodes[name].weight > 0}
        self._weights, to_lead = {}, {}
        for name, spec in eligible.items():
            holding, leading = factors.get(name, (1, 1))
            self._weights[name] = spec.weight * holding
            to_lead[name] = spec.weight * leading
        yield from self._apply_constraints(
            _Spread(eligible, min(replication_factor, len(eligible)))
        )
        if eligible:
            parts = self._spread.parts(self._weights, len(self.table))
            yield from self._fill(parts)
            rounded_down = {node for node in eligible if eligible[node].rounds_down}
            self.is_balanced = yield from self._balance_copies(parts, rounded_down)
            self.is_balanced &= yield from self._choose_primaries(to_lead)
        touched, self._touched = self._touched, set()
        return touched

    def _try_move(self, bucket: int, node: NodeId) -> bool:
        """Returns True if the node has room for a copy, and otherwise notes the lack."""
        fits = self.room.allows(bucket, node)
        self.lacked_room |= not fits
        return fits

    def _try_lead(self, bucket: int, node: NodeId) -> bool:
        """Like ``_try_move``, for the role of primary."""
        fits = self.room.may_lead(bucket, node)
        self.lacked_room |= not fits
        return fits

    def _add_node(self, node: NodeId) -> None:
        if node not in self.held:
            self.held[node], self.led[node] = set(), set()

    def _preference(self, bucket: int, node: NodeId) -> float:
        """Returns the rendezvous score, exponential with the node's weight as rate. Lowest wins."""
        uniform = ((xxh3_64_intdigest(node.encode(), bucket) >> 12) + 0.5) / (1 << 52)
        return -math.log(uniform) / self._weights[node]

    def _apply_constraints(self, spread: _Spread) -> Iterator[None]:
        """Applies new zone and host constraints, and drops the copies that violate them."""
        before, self._spread = self._spread, spread
        if spread.limits != before.limits:
            self._touched.update(range(len(self.table)))
        for node, buckets in self.held.items():
            if spread.host.get(node) != before.host.get(node):
                self._touched |= buckets
        for bucket in self._touched:
            if (kept := spread.legal_part(self.table[bucket])) != self.table[bucket]:
                self.put(bucket, kept)
            yield
        for node in self.held.keys() - self._weights.keys():
            del self.held[node], self.led[node]
        for node in self._weights:
            self._add_node(node)

    def _fill(self, parts: Mapping[NodeId, float]) -> Iterator[None]:
        below = [node for node in self._weights if len(self.held[node]) < parts[node]]
        short = sorted(b for b in self._touched if len(self.table[b]) < self._spread.copies)
        for bucket in sorted(short, key=self.room.size, reverse=True):
            led = bool(self.table[bucket]) and self._try_lead(bucket, self.table[bucket][0])
            while len(held := self.table[bucket]) < self._spread.copies:
                allowed = filter(partial(self._spread.allows, held), self._weights)
                node = self.room.best(bucket, self._pick(bucket, below, parts), allowed)
                self.put(bucket, (*held, node), led=led)
                if len(self.held[node]) == math.ceil(parts[node]):
                    below.remove(node)
            yield

    def _pick(self, bucket: int, below: list[NodeId], parts: Mapping[NodeId, float]) -> NodeId:
        """Chooses the node for a new copy, among the nodes that the zone and host limits allow.

        It prefers nodes below their target, by rendezvous score, and otherwise takes the least
        loaded node.
        """
        held, allows = self.table[bucket], self._spread.allows
        offset = xxh3_64_intdigest(bytes(len(held)), bucket)
        for attempt in range(math.ceil(len(below) / CHOICES_MAX)):
            choices = sample(below, CHOICES_MAX, offset + attempt)
            for node in sorted(choices, key=lambda n: self._preference(bucket, n)):
                if allows(held, node):
                    return node
        allowed = (node for node in self._weights if allows(held, node))
        return min(
            allowed, key=lambda n: (len(self.held[n]) / parts[n], self._preference(bucket, n))
        )

    def _balance_copies(
        self, parts: Mapping[NodeId, float], rounded_down: Set[NodeId]
    ) -> Generator[None, None, bool]:
        def candidates(source: NodeId, target: NodeId) -> list[int]:
            buckets = self._in_order_of_moving(self.held[source], source, target)
            return sorted(buckets, key=lambda bucket: -self.room.cost(bucket, source, target))

        def legal(bucket: int, source: NodeId, target: NodeId) -> bool:
            others = [node for node in self.table[bucket] if node != source]
            return self._spread.allows(others, target) and self._try_move(bucket, target)

        def move(bucket: int, source: NodeId, target: NodeId) -> None:
            held = self.table[bucket]
            led = source != held[0] and bucket not in self._leaderless
            self.put(bucket, tuple(target if n == source else n for n in held), led=led)

        return _Rebalancer(self.held, parts, candidates, legal, move, rounded_down).run()

    def _choose_primaries(self, weights: Mapping[NodeId, float]) -> Generator[None, None, bool]:
        def candidates(source: NodeId, target: NodeId) -> list[int]:
            return self._in_order_of_moving(self.led[source] & self.held[target], source, target)

        def legal(bucket: int, _source: NodeId, target: NodeId) -> bool:
            return self._try_lead(bucket, target)

        def move(bucket: int, _source: NodeId, target: NodeId) -> None:
            self.put(bucket, (target, *(n for n in self.table[bucket] if n != target)))

        caps = {node: len(buckets) for node, buckets in self.held.items()}
        parts = _divide(len(self.table), weights, caps)
        for bucket in sorted(self._leaderless):
            held = self.table[bucket]
            able = [node for node in held if self._try_lead(bucket, node)] or held
            move(bucket, held[0], min(able, key=lambda n: ((len(self.led[n]) + 1) / parts[n], n)))
            yield
        self._leaderless.clear()
        return (yield from _Rebalancer(self.led, parts, candidates, legal, move).run())

    def _in_order_of_moving(self, buckets: Set[int], source: NodeId, target: NodeId) -> list[int]:
        """Sorts buckets so that the best one to move is last, and home buckets are first."""
        kept = home_buckets(source, self.led[source]) if len(buckets) > 1 else ()
        return sorted(_by_preference(buckets, target), key=set(kept).__contains__, reverse=True)


def _check(nodes: Mapping[NodeId, NodeSpec], replication_factor: int) -> None:
    if replication_factor < 1:
        raise InvalidArgument(f"replication_factor = {replication_factor}: must be at least 1")
    for name, spec in nodes.items():
        if not (0 <= spec.weight < math.inf):
            raise InvalidArgument(
                f"weight = {spec.weight} of {name}: must be finite and not below 0"
            )


class _Spread:
    """Anti-affinity constraints: the most copies of one bucket per zone and per host.

    Both limits are as low as the topology allows. Because hosts are nested in zones, a partial
    replica set within the limits can always be completed, and per-node targets that respect the
    limits can always be met.
    """

    def __init__(self, specs: Mapping[NodeId, NodeSpec], copies: int) -> None:
        self.copies = copies
        self.host: dict[NodeId, tuple[str, str]] = {}
        """The zone and host of each node."""
        for node, spec in specs.items():
            label = spec.host or f"\0{node}"
            self.host[node] = spec.zone or f"\0{label}", label
        sizes = Counter(self.host.values())
        self.host_limit = _smallest_limit(list(sizes.values()), copies)
        self.host_capacity = {host: min(size, self.host_limit) for host, size in sizes.items()}
        capacity: Counter[str] = Counter()
        for (zone, _), size in self.host_capacity.items():
            capacity[zone] += size
        self.zone_limit = _smallest_limit(list(capacity.values()), copies)
        self.zone_capacity = {zone: min(size, self.zone_limit) for zone, size in capacity.items()}
        self.limits = copies, self.host_limit, self.zone_limit

    def allows(self, held: Sequence[NodeId], node: NodeId) -> bool:
        """Returns True if ``node`` may be added to the nodes that hold a bucket."""
        host = self.host[node]
        in_zone = [self.host[n] for n in held if self.host[n][0] == host[0]]
        return (
            node not in held
            and len(in_zone) < self.zone_limit
            and in_zone.count(host) < self.host_limit
        )

    def legal_part(self, nodes: Iterable[NodeId]) -> tuple[NodeId, ...]:
        """Returns those of ``nodes`` that may keep a bucket together, preferring earlier ones."""
        kept: list[NodeId] = []
        for node in nodes:
            if len(kept) < self.copies and node in self.host and self.allows(kept, node):
                kept.append(node)
        return tuple(kept)

    def parts(self, weights: Mapping[NodeId, float], bucket_count: int) -> dict[NodeId, float]:
        """Returns how many copies each node should have, dividing by zone, host and weight."""
        hosts: dict[tuple[str, str], dict[NodeId, float]] = defaultdict(dict)
        for node, host in self.host.items():
            hosts[host][node] = weights[node]
        zones: dict[str, dict[tuple[str, str], float]] = defaultdict(dict)
        for host, nodes in hosts.items():
            zones[host[0]][host] = sum(nodes.values())
        zone_weights = {zone: sum(within.values()) for zone, within in zones.items()}
        zone_caps = {zone: capacity * bucket_count for zone, capacity in self.zone_capacity.items()}
        host_caps = {host: capacity * bucket_count for host, capacity in self.host_capacity.items()}
        node_caps = dict.fromkeys(weights, bucket_count)
        parts: dict[NodeId, float] = {}
        for zone, of_zone in _divide(bucket_count * self.copies, zone_weights, zone_caps).items():
            for host, of_host in _divide(of_zone, zones[zone], host_caps).items():
                parts |= _divide(of_host, hosts[host], node_caps)
        return parts


def _smallest_limit(sizes: Sequence[int], copies: int) -> int:
    """Returns the smallest limit per group at which all groups together can hold ``copies``."""
    limit = 1
    while sum(min(size, limit) for size in sizes) < copies:
        limit += 1
    return limit


def _divide(total: float, weights: Mapping[G, float], caps: Mapping[G, int]) -> dict[G, float]:
    """Divides ``total`` by weight into positive parts that respect ``caps`` (water-filling).

    The caps must add up to at least ``total``. A key that would get too much gets its cap, and the
    others divide what is left.
    """
    parts = {}
    weight_left = math.fsum(weights.values())
    for key in sorted(weights, key=lambda key: caps[key] / weights[key]):
        part = min(caps[key], max(0.0, total) * weights[key] / weight_left)
        parts[key] = max(part, _PART_MIN)
        total -= part
        weight_left = max(weight_left - weights[key], 1e-300)
    return parts


class _Rebalancer:
    """Moves units (copies or primaries) between nodes until each is near its target in ``parts``.

    The buckets that ``candidates(source, target)`` returns are tried from last to first. ``move``
    must update ``units``.
    """

    def __init__(
        self,
        units: Mapping[NodeId, Set[int]],
        parts: Mapping[NodeId, float],
        candidates: Callable[[NodeId, NodeId], list[int]],
        legal: Callable[[int, NodeId, NodeId], bool],
        move: Callable[[int, NodeId, NodeId], None],
        rounded_down: Set[NodeId] = frozenset(),
    ) -> None:
        self.units = units
        self.parts = parts
        self.low = {node: math.floor(part * (1 - UNDER)) for node, part in parts.items()}
        # The host of a node without a bucket would have no local hits.
        at_least_one = {node: max(1, low) for node, low in self.low.items()}
        if sum(at_least_one.values()) <= sum(map(len, units.values())):
            self.low = at_least_one
        self.high = {node: math.ceil(part * (1 + OVER)) for node, part in parts.items()}
        lower = self.high | {n: max(1, math.floor(parts[n] * (1 + OVER))) for n in rounded_down}
        if sum(lower.values()) >= sum(map(len, units.values())):
            self.high = lower
        self.candidates = candidates
        self.legal = legal
        self.move = move
        self.queues: dict[tuple[NodeId, NodeId], list[int]] = {}
        self.by_load = sorted(map(self._load, parts))
        self.stuck: dict[bool, set[NodeId]] = {True: set(), False: set()}
        """The nodes from which, and those to which, no chain leads. Searching them again for each
        node that is out of bounds would take cubic time."""

    def run(self) -> Generator[None, None, bool]:
        """Moves copies or primaries from nodes with too many to nodes with too few.

        The worst node comes first, until all are within their bounds or no move helps. Returns
        True in the first case.
        """
        worst = sorted(
            (-imbalance, node) for node in self.parts if (imbalance := self._imbalance(node)) > 0
        )
        while worst:
            was, node = worst.pop(0)
            if self._imbalance(node) == -was and not (yield from self._move_one(node)):
                continue
            if (imbalance := self._imbalance(node)) > 0:
                insort(worst, (-imbalance, node))
        return all(self._imbalance(node) <= 0 for node in self.parts)

    def _imbalance(self, node: NodeId) -> int:
        count = len(self.units[node])
        return max(count - self.high[node], self.low[node] - count)

    def _load(self, node: NodeId) -> tuple[float, NodeId]:
        return len(self.units[node]) / self.parts[node], node

    def _move_one(self, node: NodeId) -> Generator[None, None, bool]:
        """Moves one unit from a node above its target, or to a node below it.

        Returns False if no chain of moves achieves that.
        """
        over = len(self.units[node]) > self.high[node]
        chain = yield from self._chain(node, outgoing=over)
        for far, near in pairwise(chain):
            source, target = (near, far) if over else (far, near)
            bucket = self._movable(source, target)
            if bucket is None:
                # After an earlier move of this chain, the zone and host limits forbid this one.
                return False
            for end in (source, target):
                del self.by_load[bisect_left(self.by_load, self._load(end))]
            self.move(bucket, source, target)
            for end in (source, target):
                insort(self.by_load, self._load(end))
        return bool(chain)

    def _chain(self, start: NodeId, outgoing: bool) -> Generator[None, None, list[NodeId]]:
        """Finds the shortest chain of nodes along which a unit can move from or to ``start``.

        The list ends with ``start``, and is empty if there is no chain. If ``outgoing`` is set, its
        first node has room for another unit. Otherwise its first node has a unit to spare.
        """
        stuck, chains = self.stuck[outgoing], {start: [start]}
        queue = deque(chains.keys() - stuck)
        while queue:
            node = queue.popleft()
            for _, other in self.by_load if outgoing else reversed(self.by_load):
                if other in chains or other in stuck:
                    continue
                yield
                source, target = (node, other) if outgoing else (other, node)
                if self._movable(source, target) is None:
                    continue
                chains[other] = [other, *chains[node]]
                if self._ends(other, outgoing):
                    return chains[other]
                queue.append(other)
        stuck.update(chains)
        return []

    def _ends(self, node: NodeId, outgoing: bool) -> bool:
        count = len(self.units[node])
        return count < self.high[node] if outgoing else count > self.low[node]

    def _movable(self, source: NodeId, target: NodeId) -> int | None:
        """Returns a bucket that may move from ``source`` to ``target``, or None."""
        queue = self.queues.get((source, target))
        if queue is None:
            queue = self.queues[source, target] = self.candidates(source, target)
        while queue:
            if queue[-1] in self.units[source] and self.legal(queue[-1], source, target):
                return queue[-1]
            queue.pop()
        return None
