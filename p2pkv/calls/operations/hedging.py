"""Hedged reads: selects the replica for a get, and decides when to bypass a slow node. Does no I/O.

Hedging applies with ``read = any``, to buckets that have backups. A node is *overdue* if a response
is outstanding and the node has sent no byte for ``Hedging.delay_ns`` (``GAP_MAX_NS`` in the middle
of a response). Unlike response time, this inactivity does not depend on the amount of data
requested. Within a budget of extra requests (``EXTRA_FRACTION``), the node's keys are then
requested from other replicas (a *hedge*), and the node is *bypassed*: for a while, gets go directly
to the other replicas.

A node that sends slowly is never inactive. Instead it *lags* behind the other nodes of a batch, and
is bypassed if it lags in two batches in a row. The client still waits for the response in progress.
The C fast path reads from nodes sequentially and cannot compare their speeds, so an occasional
batch is *watched*: it runs in Python, which compares them.

Lookups, zero-copy views, values on disk and ``path="zmq"`` are never hedged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from p2pkv.clock import MILLISECOND_NS, SECOND_NS
from p2pkv.protocol.requests import Peer

EXTRA_FRACTION = 0.02
"""The hedging budget: extra requests are limited to this fraction of ordinary requests."""
CREDIT_MAX = 64

DELAY_MIN_NS = 5 * MILLISECOND_NS
"""The minimum delay, since a healthy thread may wait about this long for a core."""
DELAY_MAX_NS = 250 * MILLISECOND_NS
DELAY_RISE, DELAY_HALF_LIFE = 1.5, 400
"""The hedge delay is multiplied by DELAY_RISE when a response is overdue, and halves every
DELAY_HALF_LIFE requests. It converges to the inactivity period that one request in 230 exceeds."""
GAP_MAX_NS = 250 * MILLISECOND_NS
"""A partly received response is overdue only after a gap of this length, because a hedge would
discard the received data. The gap is long enough for TCP to retransmit a lost packet."""
BYPASS_MAX_NS = 10 * SECOND_NS

LAG_FACTOR = 3
LAG_BYPASS_NS = SECOND_NS
"""A node is bypassed for this long after lagging twice, and twice as long after each repeat."""
WATCH_BATCHES, WATCH_GAP_NS = 16, SECOND_NS
"""The minimum number of batches, and the minimum time, between two batches that are sampled
(*watched*) to compare node speeds. While a node lags, every batch is sampled."""
WATCH_NS = 100 * MILLISECOND_NS


def which_copies(
    copies: Sequence[tuple[int, ...]], lost: Set[int], late: Set[int], fit: Set[int]
) -> list[int]:
    """Returns the node to query for each key. ``copies`` has each key's replicas, the primary
    first.

    Any replica may replace a ``lost`` (unresponsive) node. A ``late`` (slow) node is replaced only
    by a replica in ``fit``, the nodes with which the client has completed a handshake.
    """

    def best(nodes: tuple[int, ...]) -> list[int]:
        ranks = [(n in lost, n in late or (n != nodes[0] and n not in fit)) for n in nodes]
        first = min(ranks)
        equals = [node for node, rank in zip(nodes, ranks, strict=True) if rank == first]
        return equals[:1] if any(first) else equals

    choices = {nodes: best(nodes) for nodes in set(copies)}
    if any(nodes[0] in late for nodes in choices):
        return _levelled([choices[nodes] for nodes in copies])
    return [choices[nodes][0] for nodes in copies]


def _levelled(choices: Sequence[Sequence[int]]) -> list[int]:
    """Spreads keys over the nodes that are queried anyway, and returns the node for each key.

    A batch takes as long as its largest sub-request, so keys are moved from nodes with many keys to
    replicas with fewer.
    """
    chosen = [nodes[0] for nodes in choices]
    keys_by_node, moved = Counter(chosen), True
    while moved:
        moved = False
        for key, nodes in enumerate(choices):
            for node in nodes:
                if 0 < keys_by_node[node] < keys_by_node[chosen[key]] - 1:
                    keys_by_node[chosen[key]] -= 1
                    keys_by_node[node] += 1
                    chosen[key], moved = node, True
    return chosen


class ResponseProgress(NamedTuple):
    """The bytes that a node has sent since it was queried, and the time that they took."""

    bytes: int
    ns: int


class Bypass(NamedTuple):
    until_ns: int
    length_ns: int


class Hedging:
    """The hedging state of one client. Thread-safe, since a race only loses an update."""

    def __init__(self) -> None:
        self.delay_ns = DELAY_MIN_NS
        self.credit = 0.0
        """The number of extra requests that may still be sent."""
        self.rests: dict[Peer, Bypass] = {}
        """The nodes that are bypassed. The dict is replaced, never changed."""
        self._last_overdue: Peer | None = None
        self.lags: dict[Peer, int] = {}
        """By node, the batches in a row in which it lagged. The dict is replaced, never changed."""
        self._unwatched = self._watched_ns = self._watch_until_ns = 0

    def asked(self, requests: int) -> None:
        self.credit = min(self.credit + EXTRA_FRACTION * requests, CREDIT_MAX)
        self.delay_ns = max(int(self.delay_ns * 0.5 ** (requests / DELAY_HALF_LIFE)), DELAY_MIN_NS)

    def overdue(self, peer: Peer, silence_ns: int, now: int) -> None:
        """Records that a node is overdue. Call it repeatedly while the node stays unresponsive.

        A brief stall causes a brief bypass, and a stopped node is bypassed for seconds. The period
        doubles if the node is late again soon after a bypass.
        """
        rests = {p: r for p, r in self.rests.items() if now < r.until_ns + r.length_ns}
        until, length = rests.get(peer, (0, 0))
        earned = silence_ns**2 // self.delay_ns
        if now >= until:
            length *= 2
            if peer != self._last_overdue:  # one unhealthy node must not shift the baseline
                self.delay_ns = min(int(self.delay_ns * DELAY_RISE), DELAY_MAX_NS)
            self._last_overdue = peer
        length = min(max(length, earned), BYPASS_MAX_NS)
        self.rests = rests | {peer: Bypass(now + length, length)}

    def watches(self, now: int) -> bool:
        """Returns True if the next batch should be sampled: run in Python to compare the nodes'
        speeds."""
        self._unwatched += 1
        due = now - self._watched_ns > WATCH_GAP_NS and self._unwatched > WATCH_BATCHES
        if due or (self.lags and now < self._watch_until_ns):
            self._unwatched, self._watched_ns = 0, now
        return not self._unwatched

    def reads_evenly(self, now: int) -> bool:
        """Returns True if the client should switch between its connections frequently while
        reading. That applies while node speeds are being measured, or while a slow node is
        bypassed."""
        return now - self._watched_ns < WATCH_NS or bool(self.late(now))

    def lagging(self, flows: Mapping[Peer, ResponseProgress]) -> set[Peer]:
        """Returns the nodes that took far longer than the median node, even allowing for size."""
        if len(flows) < 2:
            return set()
        median_flow = sorted(flows.values(), key=lambda f: f.bytes / max(f.ns, 1))[len(flows) // 2]
        return {
            peer
            for peer, flow in flows.items()
            if (flow.ns - self.delay_ns) * median_flow.bytes
            > LAG_FACTOR * median_flow.ns * max(flow.bytes, median_flow.bytes)
        }

    def compare(self, flows: Mapping[Peer, ResponseProgress], now: int) -> None:
        """Notes which nodes lagged in a finished batch, and bypasses those that did so before."""
        if len(flows) < 2:
            return
        known = self.lags if now < self._watch_until_ns else {}
        lags = {peer: times for peer, times in known.items() if peer not in flows}
        for peer in self.lagging(flows):
            times, length = known.get(peer, 0), 0
            if times:
                length = min(LAG_BYPASS_NS << times - 1, BYPASS_MAX_NS)
                self.rests = self.rests | {peer: Bypass(now + length, length)}
            lags[peer] = times + (length < BYPASS_MAX_NS)
            self._watch_until_ns = max(self._watch_until_ns, now + length + BYPASS_MAX_NS)
        self.lags = lags

    def late(self, now: int) -> set[Peer]:
        """Returns the nodes that are bypassed now."""
        return {peer for peer, rest in self.rests.items() if now < rest.until_ns}

    def spend(self, extra: int) -> bool:
        """Takes ``extra`` requests from the credit.

        Returns False, and takes none, if it is too low.
        """
        if self.credit < max(extra, 0):
            return False
        self.credit -= max(extra, 0)
        return True

    def in_vain(self, requests: int) -> None:
        """Charges for requests that backups could not serve. All bypasses end when the credit runs
        out."""
        self.credit -= requests
        if self.credit < 0:
            self.rests = {}
