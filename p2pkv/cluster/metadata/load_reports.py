"""Measures a node's load, and builds the report for the planner. Does no I/O.

*Work* is measured in bytes per second, and consists of the bytes of values sent and received, plus
``KEY_BYTES`` for each key that is read or put. *Load* is the node's network utilization or thread
utilization, whichever is higher. *Speed* is the work at which the load would be 1.

Shared-memory reads cause no load, while shared-memory puts count as network traffic.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from heapq import nlargest
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from p2pkv.store.objects import Carried

KEY_BYTES = 4096
LOAD_MIN = 0.4
"""No buckets are moved for traffic off a node below this load, however idle the others are."""
YOUNG_S = 3600
"""A node that keeps its blocks for longer than this has enough memory."""
OVER, ENOUGH = 1.08, 1.05
"""Buckets move off a node above ``OVER`` times the mean, until it is at ``ENOUGH`` times it."""
OFFERS = 16
TRAFFIC_ROUNDS, MEMORY_ROUNDS = 4, 12
"""The rates of traffic and of memory are averages over about this many rounds."""
DISTURBED = 0.05
"""The weight of a speed sample taken while buckets are copied, which also busies the threads."""
PLACED_MAX = 0.5
"""A node lists no move candidates if more than this fraction of its incoming bytes is from writers
that chose the node explicitly. They would switch to its remaining buckets, so a move would not
lower its load, and would only make their existing blocks remote.
"""

Amount = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class MoveCandidate(msgspec.Struct, frozen=True, array_like=True):
    """A bucket that is worth moving."""

    bucket: Amount
    size: Amount
    serving: Amount
    """The work that moves with the role of primary."""
    holding: Amount
    """The work that moves with the copy."""
    inflow: Amount


class LoadReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    buckets: tuple[int, int] = (0, 0)
    """The number of measured buckets, and how many of them this node is primary of. The balancer
    compares both with its plan to detect an outdated report.
    """
    work: Amount = 0
    noise: Amount = 0
    """By how much ``work`` may be off: half of its usual change from round to round."""
    hot_work: Amount = 0
    """The further work for keys with hot copies, which spreads without moving buckets."""
    speed: Amount = 0
    inflow: Amount = 0
    """The bytes per second that are stored and stay until they are evicted."""
    capacity_bytes: Amount = 0
    evicted_age_s: Amount = 0
    """The mean age of the values evicted lately, or 0 if there were none."""
    offers: tuple[MoveCandidate, ...] = ()

    @property
    def load(self) -> float:
        return (self.work + self.hot_work) / self.speed if self.speed else 0.0

    def outdates(self, last: LoadReport, rounds: int) -> bool:
        """Returns True if this report is worth writing to etcd, ``rounds`` after ``last``."""
        if self.buckets != last.buckets:
            return bool(self.work or last.speed)
        if abs(self.load - last.load) > (0.01 if self.load > LOAD_MIN else 0.05):
            return True
        if bool(self.evicted_age_s) != bool(last.evicted_age_s):
            return True  # The balancer may fill a node that evicts.
        tolerated = (last.inflow + self.capacity_bytes / YOUNG_S) / 20
        changed = bool(self.offers) or abs(self.inflow - last.inflow) > tolerated
        return changed and rounds >= MEMORY_ROUNDS


_Times = Annotated[float, Meta(ge=0.01, le=100)]


class Factor(NamedTuple):
    """The factors by which balancing has scaled a node's shares of copies and of primaries.

    They apply only while the node still has this ``weight``.
    """

    weight: float
    copies: _Times = 1
    primaries: _Times = 1


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """What a node has counted since the previous sample."""

    seconds: float
    carried: Mapping[int, Carried]
    led: Mapping[int, int]
    """For each in-sync bucket, its number of copies if this node is primary, else 0."""
    disk_bytes: Mapping[int, int] = {}
    """The bytes on disk by bucket. A move copies these too."""
    moving: bool = False
    hot_bytes: int = 0
    """The bytes read of keys with hot copies, here or elsewhere. ``carried`` omits them."""
    busy_s: float
    capacity_bytes: int
    evicted: int = 0
    evicted_ages_s: float = 0


class _Average:
    """A moving average: the ratio of two sums that both decay."""

    def __init__(self) -> None:
        self._weight = self.value = 0.0

    def add(self, amount: float, weight: float, kept: float) -> None:
        self._weight = self._weight * kept + weight
        if weight:
            self.value += (amount - self.value * weight) / self._weight


class _Bucket(msgspec.Struct, gc=False):
    led: int
    size: int
    seconds: float = 0.0
    serving: float = 0.0
    holding: float = 0.0
    inflow: float = 0.0


class Meter:
    """Measures load with per-bucket moving averages, so a moved bucket's load leaves with it."""

    def __init__(self, round_s: float, network_bytes_per_s: float) -> None:
        self.load = 0.0
        """The load during the last sample alone."""
        self._traffic_s, self._memory_s = TRAFFIC_ROUNDS * round_s, MEMORY_ROUNDS * round_s
        self._network = network_bytes_per_s
        self._buckets: dict[int, _Bucket] = {}
        self._speed, self._noise, self._hot, self._age = (_Average() for _ in range(4))
        self._placed = _Average()
        self._capacity_bytes = 0
        self._disk_bytes: Mapping[int, int] = {}
        self._unevicted_s = self._surprise = 0.0

    def take(self, sample: Sample) -> None:
        seconds, rows = sample.seconds, sample.carried.values()
        passed_on = sum(
            sample.carried[b].put_bytes * (n - 1) for b, n in sample.led.items() if n > 1
        )
        sent = sum([row.read_bytes for row in rows]) + passed_on + sample.hot_bytes
        received = sum([row.put_bytes for row in rows])
        keys = sum([row.reads + row.puts for row in rows])
        busy_s = max(sample.busy_s, max(sent, received) / self._network)
        self.load = min(1.0, busy_s / seconds)
        self._capacity_bytes, self._disk_bytes = sample.capacity_bytes, sample.disk_bytes

        kept, trust = math.exp(-seconds / self._traffic_s), DISTURBED if sample.moving else 1
        if work := sent + received + keys * KEY_BYTES:
            self._speed.add(work * trust, busy_s * trust, kept**trust)
        # Noise is the difference of two prediction errors, so a lasting change does not count as
        # noise.
        before, self._surprise = self._surprise, self._take_buckets(sample)
        self._noise.add(abs(self._surprise - before) * seconds / 2, seconds, kept)
        placed = sum([row.placed_bytes for row in rows])
        self._placed.add(placed, received, math.exp(-received / max(1, sample.capacity_bytes)))
        self._hot.add(sample.hot_bytes, seconds, kept)
        self._age.add(sample.evicted_ages_s, sample.evicted, kept)
        self._unevicted_s = 0 if sample.evicted else self._unevicted_s + seconds
        if self._unevicted_s > self._memory_s:
            self._age = _Average()

    def _take_buckets(self, sample: Sample) -> float:
        """Updates the buckets' averages. Returns how much more work there was than expected."""
        known, self._buckets, surprise, seconds = self._buckets, {}, 0.0, sample.seconds
        quick, slow = seconds / (seconds + self._traffic_s), seconds / (seconds + self._memory_s)
        for number, led in sample.led.items():
            row, bucket = sample.carried[number], known.get(number)
            # The bucket has just moved, which distorts its counts.
            if bucket is None or bucket.led != led:
                self._buckets[number] = _Bucket(led, row.size)
                continue
            backups = max(0, led - 1)
            serving = row.read_bytes + row.reads * KEY_BYTES + backups * row.put_bytes
            more_serving = serving / seconds - bucket.serving
            more_holding = (row.put_bytes + row.puts * KEY_BYTES) / seconds - bucket.holding
            more_inflow = (row.size - bucket.size + row.evicted_bytes) / seconds - bucket.inflow
            surprise += more_serving + more_holding if bucket.seconds else 0
            bucket.seconds += seconds
            # Use the plain mean until there are enough samples for the decay.
            plain = seconds / bucket.seconds
            part = max(plain, quick)
            bucket.serving += part * more_serving
            bucket.holding += part * more_holding
            bucket.inflow += max(plain, slow) * more_inflow
            bucket.size, self._buckets[number] = row.size, bucket
        return surprise

    def report(self) -> LoadReport:
        buckets = [bucket for bucket in self._buckets.values() if bucket.seconds]
        work = sum([bucket.serving + bucket.holding for bucket in buckets])
        inflow = max(0, sum([bucket.inflow for bucket in buckets]))
        return LoadReport(
            buckets=(len(buckets), sum([bucket.led > 0 for bucket in buckets])),
            work=int(work),
            noise=int(self._noise.value),
            hot_work=int(self._hot.value),
            speed=int(self._speed.value),
            inflow=int(inflow),
            capacity_bytes=self._capacity_bytes,
            evicted_age_s=math.ceil(self._age.value),
            offers=self._move_candidates(
                traffic=work > LOAD_MIN * self._speed.value,
                memory=self._age.value > 0 and inflow * YOUNG_S > self._capacity_bytes,
            ),
        )

    def _move_candidates(self, *, traffic: bool, memory: bool) -> tuple[MoveCandidate, ...]:
        """Returns the buckets with the most load per byte, without favouring nearly empty ones."""
        if self._placed.value > PLACED_MAX:
            return ()
        buckets = self._buckets.items()
        size = {n: b.size for n, b in buckets}
        size |= {n: on_disk for n, on_disk in self._disk_bytes.items() if on_disk > size.get(n, 0)}
        overhead = 1 + sum(size.values()) / (1 + 4 * len(buckets))
        best = []
        if traffic:
            best += nlargest(
                OFFERS, [((b.serving + b.holding) / (size[n] + overhead), n) for n, b in buckets]
            )
        if memory:
            best += nlargest(
                OFFERS // 2, [(b.inflow / (size[n] + overhead), n) for n, b in buckets]
            )
        return tuple(
            MoveCandidate(n, size[n], int(b.serving), int(b.holding), max(0, int(b.inflow)))
            for n, b in {n: self._buckets[n] for worth, n in best if worth > 0}.items()
        )
