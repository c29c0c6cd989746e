"""The load balancing simulator's model of nodes, traffic rates and the duration of bucket moves.

One tick is a second.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.load_reports import LoadReport, Meter, Sample
from p2pkv.cluster.metadata.records import (
    BucketRecord,
    Meta,
    NodeRecord,
    Versioned,
    View,
    registered,
)
from p2pkv.cluster.planning.balancer import Balancer
from p2pkv.cluster.planning.hot_copies import HotBlock, HotCopies, KnownPeers
from p2pkv.cluster.planning.planner import Planner
from p2pkv.config import GiB, MiB, NodeConfig, default
from p2pkv.store.objects import Carried
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

SPEED = 3e9
BUCKET_BYTES, BLOCK_BYTES = GiB // 2, 2 * MiB
ROUND_S = round(default(NodeConfig, "balance_every_s"))
MOVE_BYTES_PER_S: int = default(NodeConfig, "move_bytes_per_s")
BUCKET_NOISE, NODE_NOISE = 0.2, 0.03
"""The relative standard deviations of measured bucket traffic and of measured node busy time."""
READS_SAMPLED = 512
BOOT = BootId(1)


@dataclass
class LoadSimNode:
    hot: HotCopies
    memory: float
    speed: float = SPEED
    meter: Meter = field(default_factory=lambda: Meter(ROUND_S, SPEED))
    led: dict[int, int] = field(default_factory=dict)
    demand: float = 0
    """Client demand in bytes per second, which may exceed the node's capacity."""
    hot_demand: float = 0
    inflow: float = 0
    evicted_age_s: float = 0
    copied_bytes: int = 0
    """The bytes that were copied in or out in this round."""
    told_at: int = 0
    reports: bool = True

    @property
    def served(self) -> float:
        return self.speed / max(self.speed, self.demand)


class LoadWorld:
    """A modelled cluster whose buckets start evenly distributed over the nodes.

    Set ``reads``, ``puts`` and ``keys`` to define the traffic, and then call ``run``.
    """

    def __init__(
        self, nodes: int, buckets: int, seed: int, copies: int = 1, zones: int = 0
    ) -> None:
        self.chance = Random(seed)
        meta = Meta(bucket_count=buckets, hash_scheme="", replication_factor=copies, cluster_id="")
        self.view = View(meta=meta)
        self.planner, self.balancer = Planner(), Balancer({})
        self.nodes: dict[NodeId, LoadSimNode] = {}
        self.reports: dict[NodeId, LoadReport] = {}
        self.sizes = [int(BUCKET_BYTES * self.chance.uniform(0.8, 1.2)) for _ in range(buckets)]
        self.reads, self.puts = [0.0] * buckets, [0.0] * buckets
        """Each bucket's traffic in bytes per second, excluding reads of keys with hot copies."""
        self.keys: dict[int, dict[bytes, float]] = {}
        """By bucket, the read rates of individually modelled keys, in bytes per second."""
        self.now = self.moves = self.moved_bytes = self.hot_copies = self.writes = 0
        self._memory = sum(self.sizes) * copies / nodes
        self._left_bytes: dict[BucketId, int] = {}
        self._copied: dict[bytes, tuple[int, set[NodeId]]] = {}
        self._noise = [max(0.0, self.chance.gauss(1, BUCKET_NOISE)) for _ in range(4096)]
        names = [self.add_node(f"z{n % zones}" if zones else "") for n in range(nodes)]
        for bucket in range(buckets):
            self._place(BucketId(bucket), tuple(names[(bucket + i) % nodes] for i in range(copies)))

    def add_node(self, zone: str = "") -> NodeId:
        name = NodeId(f"n{len(self.nodes)}")
        self.nodes[name] = LoadSimNode(HotCopies(name, self.chance), self._memory)
        self.view.nodes[name] = NodeRecord(boot=BOOT, control=(), host=name, zone=zone)
        return name

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            if self.keys or self.now % ROUND_S == 0:
                self.add_up()
            if self.keys:
                self._copy_hot_keys()
            if self.now % ROUND_S == 0:
                # The balancer sees the previous round's reports.
                self.balancer.step(self.planner, self.view, self.reports)
                self._report()
            self._move()
            self._plan()

    def add_up(self) -> None:
        """Computes the current demand on each node."""
        hot: dict[NodeId, float] = dict.fromkeys(self.nodes, 0)
        for node in self.nodes.values():
            for key, copied in node.hot.keys.items():
                for holder, fraction in copied.fractions.items():
                    hot[holder] += fraction * self._rate(key)
        for name, node in self.nodes.items():
            node.hot_demand, node.inflow = hot[name], sum(self.puts[b] for b in node.led)
            reads = sum([self.reads[bucket] for bucket, led in node.led.items() if led])
            node.demand = reads + node.hot_demand + node.inflow

    # -- buckets

    def _plan(self) -> None:
        view, factors = self.view, self.balancer.factors_for(self.view)
        for change in self.planner.step(
            view, registered(view), (), self.now * SECOND_NS, factors=factors
        ):
            self._write(change.bucket, change.record)
            size = self.sizes[change.bucket] * len(_learners(change.record))
            self._left_bytes[change.bucket] = size
            self.moves += 1
            self.moved_bytes += size

    def _move(self) -> None:
        sent: Counter[NodeId] = Counter()
        for bucket, left in list(self._left_bytes.items()):
            record = self.view.buckets[bucket].record
            ends = {record.primary.node, *_learners(record)}
            size = min(left, MOVE_BYTES_PER_S - sent[record.primary.node])
            size = min(size, *(int(self.nodes[n].speed) - sent[n] for n in ends))
            if size > 0:
                for name in ends:
                    sent[name] += size
                    self.nodes[name].copied_bytes += size
            self._left_bytes[bucket] -= max(0, size)
            if not left:  # handing over takes one more second
                del self._left_bytes[bucket]
                for member in record.in_sync:
                    del self.nodes[member.node].led[bucket]
                self._place(bucket, record.assigned)

    def _place(self, bucket: BucketId, nodes: tuple[NodeId, ...]) -> None:
        members = tuple(Member(name, BOOT) for name in nodes)
        for name in nodes:
            self.nodes[name].led[bucket] = len(nodes) if name == nodes[0] else 0
        record = BucketRecord(
            epoch=Epoch(1), generation=1, primary=members[0], in_sync=members, assigned=nodes
        )
        self._write(bucket, record)

    def _write(self, bucket: BucketId, record: BucketRecord) -> None:
        self.view.revision = Revision(self.view.revision + 1)
        self.view.buckets[bucket] = Versioned(record, self.view.revision)

    # -- measuring

    def _report(self) -> None:
        for name, node in self.nodes.items():
            node.meter.take(self._sample(node))
            report, published = node.meter.report(), self.reports.get(name, LoadReport())
            if node.reports and report.outdates(published, (self.now - node.told_at) // ROUND_S):
                self.reports[name], node.told_at = report, self.now
                self.writes += 1

    def _sample(self, node: LoadSimNode) -> Sample:
        """Returns a noisy load sample of a full node, which evicts as many bytes as are put."""
        seconds, carried = ROUND_S * node.served, {}
        noises = self.chance.choices(self._noise, k=len(node.led))
        for (bucket, led), noise in zip(node.led.items(), noises, strict=True):
            read = led and int(self.reads[bucket] * noise * seconds)
            put = int(self.puts[bucket] * noise * seconds)
            carried[bucket] = Carried(self.sizes[bucket], 0, read, 0, put, put)
        if node.inflow:
            age = node.memory / node.inflow
            before = node.evicted_age_s or age
            node.evicted_age_s = before + (age - before) * min(1, ROUND_S / age)
        copied, node.copied_bytes = node.copied_bytes, 0
        return Sample(
            seconds=ROUND_S,
            carried=carried,
            led=node.led,
            moving=copied > 0,
            hot_bytes=int(node.hot_demand * seconds),
            busy_s=ROUND_S * self._measured(node, node.demand + copied / ROUND_S),
            capacity_bytes=int(node.memory),
            evicted=node.inflow > 0,
            evicted_ages_s=node.evicted_age_s,
        )

    def _measured(self, node: LoadSimNode, rate: float) -> float:
        return min(1.0, rate / node.speed * self.chance.gauss(1, NODE_NOISE))

    # -- hot keys; all readers are on other hosts

    def _rate(self, key: bytes) -> float:
        return self.keys[self._copied[key][0]][key]

    def _copy_hot_keys(self) -> None:
        loads = {name: self._measured(node, node.demand) for name, node in self.nodes.items()}
        peers = KnownPeers(loads, sum(loads.values()) / len(loads), list(loads))
        for node in self.nodes.values():
            before = list(node.hot.keys)
            node.hot.keys = {
                k: h for k, h in node.hot.keys.items() if node.led.get(self._copied[k][0])
            }
            node.hot.adjust(dict(self._hot_reads(node)), node.speed, peers)
            plain = (node.demand - node.hot_demand) * node.served
            sample = self._sample_reads(node)
            node.hot.discover(self._measured(node, plain), plain / BLOCK_BYTES, sample, peers)
            self._count_copies(node, before)

    def _hot_reads(self, node: LoadSimNode) -> Iterator[tuple[bytes, float]]:
        for key, hot in node.hot.keys.items():
            served = sum(fraction * self.nodes[n].served for n, fraction in hot.fractions.items())
            yield key, self._rate(key) * served / BLOCK_BYTES

    def _sample_reads(self, node: LoadSimNode) -> Iterator[HotBlock | None]:
        keys = (item for b, led in node.led.items() if led for item in self.keys.get(b, {}).items())
        rates: dict[HotBlock | None, float] = {
            HotBlock(key, BLOCK_BYTES): rate for key, rate in keys if key not in self._copied
        }
        rates[None] = max(1, node.demand - node.hot_demand - sum(rates.values()))
        yield from self.chance.choices(list(rates), list(rates.values()), k=READS_SAMPLED)

    def _count_copies(self, node: LoadSimNode, before: list[bytes]) -> None:
        for key in before:
            if key not in node.hot.keys:
                bucket, _ = self._copied.pop(key)
                self.reads[bucket] += self.keys[bucket][key]
        for key, hot in node.hot.keys.items():
            if key not in self._copied:
                bucket = next(b for b in node.led if key in self.keys.get(b, ()))
                self._copied[key] = (
                    bucket,
                    {self.view.buckets[BucketId(bucket)].record.primary.node},
                )
                self.reads[bucket] -= self._rate(key)
            bucket, holders = self._copied[key]
            new = len(hot.fractions.keys() - holders)
            self._copied[key] = bucket, set(hot.fractions)
            self.hot_copies += new
            self.moved_bytes += new * hot.size


def _learners(record: BucketRecord) -> set[NodeId]:
    return set(record.assigned) - {member.node for member in record.in_sync}
