"""No hot copy serves a value that its bucket's primary has replaced, whatever goes wrong.

The simulator's nodes, with their real replicas and stores, also lend all that they can. For more
schedules: ``PYTHONHASHSEED=0 python tests/server/replicas/test_hot_leasing.py COUNT [MUTANT ...]``.
"""

import itertools
import os
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import nullcontext
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from simulators import TESTS
from simulators.replication import node, plan, simulation
from simulators.replication.audit import Auditor, InvariantViolation
from simulators.replication.objects import VALUE_BYTES, SimObjects
from simulators.replication.running import make_replayable
from simulators.replication.world import REQUESTS

from p2pkv import ring
from p2pkv.clock import MILLISECOND_NS as MS
from p2pkv.cluster.membership import hot_leases
from p2pkv.cluster.membership.hot_leases import HotLeases
from p2pkv.protocol.replica_messages import WRITE_ONCE, OpKind
from p2pkv.protocol.wire import Status
from p2pkv.server.replicas.hot_leasing import Holder, HotLeaseGranter
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.replicas.state_machine import Journal, RequestOutcome
from p2pkv.store.objects import Object, RemovalReason
from p2pkv.store.replication_log import Logs

NAMES = [b"k%d" % i for i in range(64)]
KEYS = {next(k for k in NAMES if ring.bucket_of(k, 4) == b): b for b in range(plan.BUCKETS)}
HOT_LEASE_NS = 2 * plan.SESSION_NS
"""Longer than all that a loan has to end within."""


class LendingLife(node.Life):
    def __init__(self, place, me):
        super().__init__(place, me, SimObjects(4))
        self.store = self.objects.store
        self.journal = Journal(self.store, None, place.clock, lambda _: self.replicas)
        self.lender, self.holders = (
            HotLeaseGranter(self.replicas),
            defaultdict(lambda: Holder(self.store)),
        )
        self.lender.mark(KEYS, self.now)

    def post(self, to, what, *arguments):
        wire = self.node.number, to.node.number, REQUESTS
        self.network.send(wire, to.node.do, to, what, *arguments)

    def value(self, bucket, key):
        item = self.store.find(bucket, key, self.now)
        return item and int.from_bytes(self.store.value(item))

    def session_end(self):
        return self.contact_ns + plan.SESSION_NS * 3 // 4

    def borrow(self, primary):
        holder = self.holders[primary.me]
        asked = holder.ask(self.now)

        def lend():
            primary.post(self, take, primary.lender.grant(KEYS, primary.session_end(), primary.now))

        def take(lent):
            for hot_lease in self.take_loans(holder, asked, lent):
                self.post(primary, get, hot_lease)

        def get(hot_lease):
            if primary.may_read(KEYS[hot_lease.key]) and (
                v := primary.value(KEYS[hot_lease.key], hot_lease.key)
            ):
                primary.post(self, keep, hot_lease, v)

        def keep(hot_lease, value):
            [item] = holder.allocate([hot_lease], self.now)
            self.store.value(item)[:] = value.to_bytes(VALUE_BYTES)
            holder.keep([item], self.now)

        self.post(primary, lend)

    def take_loans(self, holder, asked, lent):
        return holder.take(asked, lent)


class LendingNode(node.SimNode):
    def new_life(self, member):
        return LendingLife(self, member)

    def boot(self):
        """As real ones do, it waits for its predecessor's session."""
        if self.life is None and self.name in self.around.etcd.view.nodes:
            self.around.world.after(10 * MS, self.boot)
        else:
            super().boot()


class Lenient(Auditor):
    """Its model of the content knows no eviction or expiry."""

    def stepped(self, life, generations):
        life.objects.traced = []

    def recorded(self, bucket, old, new):
        """Also kills primaries that have just got their first backup, which chance seldom does."""
        super().recorded(bucket, old, new)
        life, world = self.lives.get(new.record.primary), self.etcd.world
        first = old and len(old.record.in_sync) == 1 < len(new.record.in_sync)
        if (
            first
            and life
            and life.replicas.hot_leases.ends
            and world.now < plan.FAULTS_NS
            and world.rng.random() < 0.2
        ):
            world.after(0, life.node.crash)
            world.after(MS, life.node.boot)
            for other in life.node.others:
                world.after(30 * MS, other.receive, "hear_of_death", life.me)

    def compare(self, life, bucket):
        pass


class Lending(simulation.Simulation):
    node_type = LendingNode
    auditor_type = Lenient

    @staticmethod
    def draw(rng, seed):
        copies = rng.choice([1, 2, 2, 3])
        measures = {"nodes": 4, "clients": 0, "min_in_sync": 1, "replication_factor": copies}
        return replace(plan.draw(rng, seed), **measures, evictions=False, lull=range(0))

    def run(self):
        self.counts, self.values, self.evicted = Counter(), itertools.count(1), defaultdict(set)
        self.faults.weights |= {"restore": 0, "empty": 0, "crash": 12, "drain": 8}
        self.network.twice = self.network.straggling = 0.04
        for place in self.nodes:
            place.boot()
        self.faults.begin()
        self.every(2 * MS, self.read)
        self.every(15 * MS, self.borrow)
        self.every(self.world.rng.choice([30, 30, 200, 1000]) * MS, self.change)
        self.every(40 * MS, lambda: self.change("once"))
        self.world.run_until(plan.FAULTS_NS)
        self.faults.heal()
        self._await_wellness()  # so loans keep no bucket from moving

    def every(self, gap_ns, do):
        do()
        self.world.after(gap_ns * self.world.rng.uniform(0.5, 1.5), self.every, gap_ns, do)

    def primaries(self, key):
        return [life for life in self.auditor.lives.values() if life.may_read(KEYS[key])]

    def borrow(self):
        rng, lives = self.world.rng, self.lives()
        if primaries := [life for life in lives if life.replicas.served]:
            holder = rng.choice(lives[:2])
            holder.node.do(holder, holder.borrow, rng.choice(primaries))

    def read(self):
        """By shared memory, so also where the node is paused."""
        for holder in self.auditor.lives.values():
            for key in KEYS if holder.holders else ():
                if copy := holder.value(holder.store.hot_bucket, key):
                    self.counts["reads"] += 1
                    for primary in self.primaries(key):
                        value = primary.value(KEYS[key], key)
                        if value != copy and (value or copy not in self.evicted[key]):
                            raise InvariantViolation(
                                f"stale: {holder.me} has {copy}, {primary.me} {value}"
                            )

    def change(self, kind=None, key=None):
        rng = self.world.rng
        kind = kind or rng.choice(["delete", "range", "expire", "evict"])
        key = key or rng.choice(list(KEYS))
        for life in self.primaries(key):
            if not life.node.paused:
                life.node.do(life, self.write, life, kind, key)

    def write(self, life, kind, key):
        bucket, journal, store, now = KEYS[key], life.journal, life.store, life.now
        outcome, evicted = RequestOutcome(1, lambda done: done.statuses[0]), set(self.evicted[key])
        if kind == "evict" and (item := store.find(bucket, key, now)):
            self.evicted[key].add(life.value(bucket, key))
            store.remove_batch([item], RemovalReason.EVICTED)
            kind = self.world.rng.choice(["put", "delete"])
        if kind == "delete":
            journal.delete([bucket], [key], [0], outcome, now)
        elif kind == "range":
            outcome.set(0, journal.delete_range(bucket, b"k", 9, outcome, now)[2])
        elif kind == "expire":
            journal.expire([bucket], [key], self.world.rng.choice([5, 400]), [0], outcome, now)
        else:
            flags = WRITE_ONCE * (kind == "once")
            [item] = store.allocate_batch([bucket], [key], [VALUE_BYTES], now, flags=flags)
            if isinstance(item, Object):
                store.value(item)[:] = next(self.values).to_bytes(VALUE_BYTES)
                journal.put([item], [0], outcome, now)

        def answered(status):
            self.counts[kind, Status(status).name] += 1
            if status == Status.STALLED and kind != "once":
                self.world.after(30 * MS, self.change, kind, key)
            elif status in (Status.OK, Status.MISS) and kind in ("delete", "range"):
                self.evicted[key] -= evicted

        outcome.then(answered)
        outcome.close()
        life.replicas.settle(now)


def around(owner, name, wrong):
    """``wrong`` gets the real method first."""
    real = getattr(owner, name)
    return patch.object(owner, name, lambda *arguments: wrong(real, *arguments))


def unguarded(kind):
    def wrong(real, journal, op, *rest):
        return rest[:2] if op.kind == kind else real(journal, op, *rest)

    return around(Journal, "_without_hot_leased", wrong)


def unrecalled(passes):
    """``passes`` gets the variables of who asks."""

    def wrong(real, *arguments):
        return not passes(sys._getframe(2).f_locals) and real(*arguments)

    return around(HotLeases, "recall_range", wrong)


def lent_with(**fields):
    return around(HotLeaseGranter, "leasable", lambda f, *a: [replace(o, **fields) for o in f(*a)])


def without_read_leases(real, *arguments):
    with patch.object(Replicas, "serve_until", lambda *_: 1 << 62):
        return real(*arguments)


MUTANTS = {
    "delete": unguarded(OpKind.DELETE),
    "put": unguarded(OpKind.PUT),
    "expire": unguarded(OpKind.EXPIRE),
    "range": unrecalled(lambda asker: "prefix" in asker),
    "hand-over": unrecalled(lambda asker: asker.get("target")),
    "learner": unrecalled(lambda asker: asker.get("new") and not asker["target"]),
    "read-leases": around(HotLeaseGranter, "grant", without_read_leases),
    "session": patch.object(LendingLife, "session_end", lambda _: 1 << 62),
    "ttl": lent_with(expires_at=0),
    "stamp": lent_with(stamp=1),
    "under-way": patch.object(Logs, "settled", lambda logs, *a: logs.store.find_batch(*a)),
    "clock-rate": patch.object(hot_leases, "RATE_ERROR", 0),
    "from-answer": patch.object(
        LendingLife, "take_loans", lambda life, h, a, lent: h.take(a._replace(at_ns=life.now), lent)
    ),
    "starving": patch.object(HotLeases, "is_recalled", lambda *_: False),
}
FOUND_BY = {"put": 5, "expire": 2, "hand-over": 10, "learner": 80, "read-leases": 48, "session": 28}
FOUND_BY |= {"ttl": 2, "under-way": 24, "clock-rate": 28, "from-answer": 2, "starving": 17}
"""Seeds at which the search begins. They only save time."""


def run(seed, mutant=None):
    with (
        patch.object(hot_leases, "HOT_LEASE_NS", HOT_LEASE_NS),
        patch.object(hot_leases, "RECALL_NS", 100 * MS),
        MUTANTS.get(mutant, nullcontext()),
    ):
        schedule = Lending(seed)
        return schedule.verdict().violation, schedule.counts


def test_no_hot_copy_serves_a_replaced_or_deleted_value():
    total = Counter()
    for seed in range(12):
        violation, counts = run(seed)
        assert not violation, f"seed {seed}"
        total += counts
    assert total["reads"] > 1000
    for kind in ("delete", "range", "expire", "put"):
        assert min(total[kind, "STALLED"], total[kind, "OK"]) > 0, kind


@pytest.mark.long
@pytest.mark.processes
def test_every_mutant_is_found():
    command = [sys.executable, __file__, "500", *MUTANTS]
    path = os.pathsep.join([str(TESTS), *filter(None, [os.environ.get("PYTHONPATH")])])
    env = os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": path}
    lines = subprocess.check_output(command, env=env, text=True).splitlines()
    for name, line in zip(MUTANTS, lines, strict=True):
        assert ("not-well:" if name == "starving" else "stale:") in line


if __name__ == "__main__":
    make_replayable()
    for name in sys.argv[2:] or [None]:
        seeds = range(FOUND_BY.get(name, 0), int(sys.argv[1]))
        found = ((seed, why) for seed in seeds if (why := run(seed, name)[0]))
        print(name, next(found, "survives"), flush=True)
