"""The measures of a schedule: how many nodes, how fast, what goes wrong how often."""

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
"""Between the beacons of an idle node."""
RESEND_NS = 60 * MILLISECOND_NS
SLOW_NS = 300 * MILLISECOND_NS
PROMOTE_STEP_NS = 20 * MILLISECOND_NS
TICK_NS = 15 * MILLISECOND_NS

SESSION_NS = 600 * MILLISECOND_NS
"""The time to live of a node's session in etcd."""
FENCE_NS = 900 * MILLISECOND_NS
"""A node that long without etcd is fenced."""
RESET_NS = 600 * MILLISECOND_NS
"""A member without a session for so long may be given up by the planner."""
RESET_AFTER_NS = SESSION_NS + RESET_NS
"""A node that long without etcd may have been given up. Provisional records wait as long."""
SERVED_AGAIN_NS = SESSION_NS + RESET_AFTER_NS + RESET_AFTER_NS // 2
"""Once etcd and most nodes are there, every bucket serves within this time. The last part stands
for 10 s, where ``reset_after_s`` is 20."""
HEARTBEAT_NS = 60 * MILLISECOND_NS
AWAY_NS = SESSION_NS // 2
"""A node that long without etcd lacks it."""
TERM_NS = 4 * BEACON_NS
"""The term of a majority's quorum read leases."""
ETCD_TIMEOUT_NS = 150 * MILLISECOND_NS
PREPARE_TIMEOUT_NS = 80 * MILLISECOND_NS
TIMEOUTS_MAX = 32
"""At most this many batches to one member are about to time out. Each timeout sends the whole
backlog again, so batches would multiply otherwise. Real senders limit their batches in flight."""
PROBE_NS = 200 * MILLISECOND_NS
"""A write is done everywhere within this time when nothing goes wrong."""
PIECE_TIMEOUT_NS = 50 * MILLISECOND_NS
PIECE_TRIES_MAX = 5
PLANNER_NS = 100 * MILLISECOND_NS
RETURN_NS = 900 * MILLISECOND_NS
"""The planner waits so long for records that etcd has lost."""
HAND_OVER_NS = 1500 * MILLISECOND_NS
"""A node that stops in order to come back waits so long for the others to go on without it."""
CLIENT_TIMEOUT_NS = 250 * MILLISECOND_NS

FAULTS_NS = 3000 * MILLISECOND_NS
"""Things go wrong for so long."""
HEALING_NS = 6000 * MILLISECOND_NS
"""After that much more time everything has to be well again."""
CHECK_NS = 40 * MILLISECOND_NS
CALM_CHECKS = 5
"""This many checks in a row have to find everything well."""
RATE_ERROR = 0.0099


class SchedulePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What is drawn once for a whole schedule."""

    nodes: int
    replication_factor: int
    min_in_sync: int
    clients: int
    late_joiners: int
    """Nodes that are not there at first."""
    fault_gap_ns: float
    """Mean time between faults."""
    round_trips: bool
    """True if messages go through their encoding."""
    rebuild_ns: int
    readers: int = 0
    """This many of the clients only get, so that no write holds them up."""
    plain: int = 0
    """This many nodes answer probes, but watch no links and grant no quorum read leases.
    Replication must be safe without both, and they would hide some of its races."""
    lull: range = range(0)
    """The times at which no client calls, so that nodes come to rest."""
    full: bool = False
    """True if filler takes all free memory, so that puts have to evict it."""
    evictions: bool = False
    """True if nodes also evict the clients' values. A miss then proves no loss by itself."""
    echoes: bool = False
    """True if old messages come again when a bucket changes hands or is copied."""
    ambushes: bool = False
    """True if faults also strike right after a record has changed."""
    range_chunks: bool = False
    """True if a range may have more keys than one chunk takes."""
    short: bool = False
    """One of ``bad_links``: the planner stays, the watch is prompt, clients take their time, and
    nodes are looked at after a tenth of their ticks."""
    departures: bool = False
    """True if nodes may stay away for good. All then go by the real rules of ``fencing``."""
    former_chance: float = 0
    """The chance that a process is of version 0.5, in ``mixed_versions``."""
    disks: bool = False
    """One of ``disks``: values get lost, and outlive generations."""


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
