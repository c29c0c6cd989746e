"""The parameters of one simulator run (a *schedule*): cluster size, timing and fault rates."""

from __future__ import annotations

from random import Random

import msgspec

from p2pkv.clock import MILLISECOND_NS

BUCKETS = 3
KEYS = 2
"""Each bucket has this many keys."""

LEASE_NS = 120 * MILLISECOND_NS
BEACON_NS = 30 * MILLISECOND_NS
PROBE_EVERY_NS = 2 * BEACON_NS
BEAT_NS = 2 * BEACON_NS
"""The beacon interval of an idle node."""
RESEND_NS = 60 * MILLISECOND_NS
SLOW_NS = 300 * MILLISECOND_NS
PROMOTE_STEP_NS = 20 * MILLISECOND_NS
TICK_NS = 15 * MILLISECOND_NS

SESSION_NS = 600 * MILLISECOND_NS
"""The time to live of a node's session in etcd."""
FENCE_NS = 900 * MILLISECOND_NS
"""A node is fenced after this long without etcd."""
RESET_NS = 600 * MILLISECOND_NS
"""The planner may declare a member dead after this long without a session."""
RESET_AFTER_NS = SESSION_NS + RESET_NS
"""The simulated ``reset_after_s``: a node may be declared dead after this long without etcd.

A record that was restored to etcd waits equally long for absent members before it is reset.
"""
SERVED_AGAIN_NS = SESSION_NS + RESET_AFTER_NS + RESET_AFTER_NS // 2
"""The deadline for every bucket to be served again once etcd and a majority are available.

The last summand corresponds to 10 s in a real cluster, whose ``reset_after_s`` is 20 s.
"""
HEARTBEAT_NS = 60 * MILLISECOND_NS
AWAY_NS = SESSION_NS // 2
"""A node considers etcd unavailable after this long without contact."""
TERM_NS = 4 * BEACON_NS
"""The duration of a majority's quorum read leases."""
ETCD_TIMEOUT_NS = 150 * MILLISECOND_NS
PREPARE_TIMEOUT_NS = 80 * MILLISECOND_NS
TIMEOUTS_MAX = 32
"""The limit on pending injected timeouts for replication batches to one member.

Each timeout resends the whole backlog, so batches would otherwise multiply without bound. Real
senders avoid that by limiting their batches in flight.
"""
PROBE_NS = 200 * MILLISECOND_NS
"""Without faults, all replicas must have applied a write within this time."""
PIECE_TIMEOUT_NS = 50 * MILLISECOND_NS
PIECE_TRIES_MAX = 5
PLANNER_NS = 100 * MILLISECOND_NS
RETURN_NS = 900 * MILLISECOND_NS
"""How long the planner waits for nodes to restore the records that etcd has lost."""
HAND_OVER_NS = 1500 * MILLISECOND_NS
"""The timeout for a restarting node to hand its buckets over."""
CLIENT_TIMEOUT_NS = 250 * MILLISECOND_NS

FAULTS_NS = 3000 * MILLISECOND_NS
"""The duration of fault injection."""
HEALING_NS = 6000 * MILLISECOND_NS
"""The cluster must recover fully within this time after the faults stop."""
CHECK_NS = 40 * MILLISECOND_NS
CALM_CHECKS = 5
"""This many consecutive checks must find the cluster healthy."""
RATE_ERROR = 0.0099


class SchedulePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters that are chosen once per schedule."""

    nodes: int
    replication_factor: int
    min_in_sync: int
    clients: int
    late_joiners: int
    """The number of nodes that start later than the others."""
    fault_gap_ns: float
    """Mean time between faults."""
    round_trips: bool
    """True if control messages are encoded and decoded, instead of being passed as objects."""
    rebuild_ns: int
    readers: int = 0
    """The number of read-only clients, which keep reading while the others wait for writes."""
    plain: int = 0
    """The number of nodes that run without the link monitor and without quorum read leases.

    They still respond to probes. Replication must be safe without these two features, which would
    also mask some of its races.
    """
    lull: range = range(0)
    """The times at which no client calls, so that nodes go idle."""
    full: bool = False
    """True if filler takes all free memory, so that puts have to evict it."""
    evictions: bool = False
    """True if nodes also evict the clients' values. A miss then proves no loss by itself."""
    echoes: bool = False
    """True if old messages are replayed when a bucket changes primary or is copied."""
    ambushes: bool = False
    """True if faults also strike right after a record has changed."""
    range_chunks: bool = False
    """True if a range delete may cover only one chunk of the range's keys."""
    short: bool = False
    """True for ``bad_links`` schedules: the planner is fixed, the watch has low latency, clients
    call less often, and nodes are checked after a tenth of their ticks."""
    departures: bool = False
    """True if nodes may never return. All nodes then follow the real rules of ``fencing``."""
    disks: bool = False
    """True if nodes have disks. Values may then be lost, or survive a reset of their bucket."""


def draw(rng: Random, seed: int) -> SchedulePlan:
    lull_ns = rng.randrange(FAULTS_NS * 2 // 3)
    return SchedulePlan(
        nodes=5,
        replication_factor=rng.choice([2, 3, 3]),
        min_in_sync=rng.choice([1, 1, 2]),
        clients=rng.choice([2, 4, 6]),
        late_joiners=rng.choice([0, 0, 1]),
        fault_gap_ns=rng.choice([120, 250, 500]) * MILLISECOND_NS,
        round_trips=seed % 16 == 0,
        rebuild_ns=rng.choice([400, 10_000]) * MILLISECOND_NS,
        plain=rng.choice([0, 2, 5]),
        lull=range(lull_ns, lull_ns + rng.choice([0, 0, 0, 0, FAULTS_NS // 2, HEALING_NS])),
        full=True,
        evictions=rng.random() < 0.8,
        echoes=rng.random() < 0.3,
        ambushes=rng.random() < 0.3,
    )


def draw_short(rng: Random, seed: int) -> SchedulePlan:
    return SchedulePlan(
        nodes=rng.choices([3, 4, 5], [12, 3, 1])[0],
        replication_factor=rng.choice([2, 2, 2, 3]),
        min_in_sync=rng.choice([1, 1, 1, 2]),
        clients=2,
        late_joiners=rng.random() < 0.1,
        fault_gap_ns=0,
        round_trips=seed % 16 == 0,
        rebuild_ns=SLOW_NS,
        full=True,
        range_chunks=True,
        short=True,
    )
