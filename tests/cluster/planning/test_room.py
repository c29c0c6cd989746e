"""The planner sends buckets only where they fit."""

import asyncio
from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace
from seeds import amount, new_seed
from test_planner import Cluster

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.bucket_index import in_flight
from p2pkv.cluster.metadata.records import NodeSizing, registered
from p2pkv.cluster.planning.forecast import gets_a_bucket, shortfall_of_drain
from p2pkv.cluster.planning.planner import Planner, PlannerLimits
from p2pkv.cluster.planning.usage import DISK, MEMORY, PINS, UNKNOWN, USABLE, VALUES
from p2pkv.protocol.wire import UsageReport
from p2pkv.ring import home_buckets
from p2pkv.types import Member

GIB = 1 << 30
LIMITS = PlannerLimits(settle_s=0, rebuild_delay_s=0, moves_in_flight=16, moves_per_node=8)


class Fleet(Cluster):
    """A cluster whose buckets have sizes. It records how full each node has ever been."""

    def __init__(self, count, buckets=256, copies=1):
        super().__init__(buckets, copies)
        self.planner = Planner(LIMITS, needs_usage=True)
        self.sizes, self.pinned, self.fullest = Counter(), Counter(), Counter()
        self.rejected, self.rejects, self.surveys, self.starts = set(), set(), 0, Counter()
        for number in range(count):
            self.join(f"n{number}")
        self.rest()

    def join(self, name, memory=GIB, weight=None, **labels):
        sizing = NodeSizing(is_automatic=weight is None)
        self.start(name, capacity_bytes=memory, weight=weight or 1, sizing=sizing, **labels)

    def held(self, name):
        return [b for b in self.view.buckets if any(m.node == name for m in self.record(b).in_sync)]

    def led(self, name):
        return [b for b in self.view.buckets if self.record(b).primary.node == name]

    def fill(self, name):
        return sum(self.sizes[b] for b in self.held(name)) / self.view.nodes[name].capacity_bytes

    def spread(self, size):
        self.sizes.update(dict.fromkeys(self.view.buckets, int(size / len(self.view.buckets))))

    def save_blocks(self, size):
        for name in self.view.nodes:
            homes = home_buckets(name, self.led(name))
            self.sizes.update(dict.fromkeys(homes, int(size / len(homes))))

    def report(self, name):
        held, memory = self.held(name), self.view.nodes[name].capacity_bytes
        amounts = {MEMORY: self.sizes, PINS: self.pinned}
        buckets = {r: {b: sizes[b] for b in held} for r, sizes in amounts.items()}
        used = {r: sum(sizes.values()) for r, sizes in buckets.items()}
        limits = {MEMORY: int(USABLE * memory), PINS: memory * 3 // 4}
        return UsageReport(limits, used, buckets, tuple(self.rejected))

    def reports(self):
        return {name: self.report(name) for name in self.view.nodes}

    def rest(self, seconds=3):
        """Runs until nothing has changed for this long."""
        quiet = 0
        while quiet < 2 * seconds:
            self.now += SECOND_NS // 2
            assert self.now < 3600 * SECOND_NS, "the planner does not come to rest"
            changes = self.step(self.planner)
            self.starts.update(change.bucket for change in changes)
            if self.planner.usage.is_wanted:
                self.surveys += 1
                self.planner.usage.take(self.reports(), registered(self.view), self.now)
            records = {b: self.record(b) for b in self.view.buckets}
            moving = {b: r for b, r in records.items() if in_flight(r, r.assigned)}
            quiet = 0 if changes or moving else quiet + 1
            for bucket, record in moving.items():
                if rejected := self.rejects & {(bucket, node) for node in record.assigned}:
                    self.rejected |= rejected
                    continue
                members = tuple(Member(n, self.view.nodes[n].boot) for n in record.assigned)
                self.put(bucket, primary=members[0], in_sync=members)
            for name in self.view.nodes if moving else ():
                self.fullest[name] = max(self.fullest[name], self.fill(name))

    def drain(self, *names):
        for name in names:
            self.set(name, draining=True)
        self.rest()
        for name in names:
            assert not self.held(name)
            self.kill(name)
        self.rest()


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("values", ["blocks", "hashed"])
@pytest.mark.parametrize(("hosts", "replaced", "buckets"), [(3, 1, 256), (4, 2, 256), (16, 1, 256)])
def test_replacing_hosts_at_85_percent_overfills_none(hosts, replaced, buckets, values, copies):
    fleet = Fleet(hosts, buckets, copies)
    size = 0.85 * GIB / copies
    fleet.save_blocks(size) if values == "blocks" else fleet.spread(hosts * size)
    before = {name: fleet.fill(name) for name in fleet.view.nodes}
    for number in range(replaced):
        fleet.join(f"new{number}")
    fleet.rest()
    fleet.drain(*(f"n{number}" for number in range(replaced)))
    assert all(fill <= max(USABLE, before.get(n, 0)) for n, fill in fleet.fullest.items())


@pytest.mark.parametrize("fill", [0.4, 1])
def test_a_replaced_hosts_blocks_go_to_the_new_host_and_stay_there(fill):
    fleet = Fleet(3)
    fleet.save_blocks(fill * GIB)
    fleet.join("new")
    fleet.rest()
    fleet.drain("n0")
    assert fleet.fill("new") > 0.85 * fill
    assert max(fleet.counts().values()) <= 1.03 * 256 / 3


def test_a_node_with_too_high_a_weight_takes_only_what_fits_until_values_are_deleted():
    fleet = Fleet(2)
    fleet.spread(GIB)
    fleet.join("small", GIB // 8, weight=8)
    fleet.rest()
    assert 0.8 < fleet.fill("small") <= 7 / 8
    assert (fleet.planner.usage.lacks_room, fleet.planner.at_rest) == (True, True)
    fleet.surveys = 0
    fleet.rest(1200)
    assert 4 <= fleet.surveys <= 10
    fleet.sizes.clear()
    fleet.rest(301)
    assert (len(fleet.held("small")) > 75, fleet.planner.usage.lacks_room) == (True, False)


def test_a_full_cluster_follows_the_weights():
    fleet = Fleet(16)
    fleet.spread(16 * GIB)
    fleet.join("new", weight=2)
    fleet.rest()
    assert fleet.fill("new") <= 7 / 8
    fleet.sizes.update(dict.fromkeys(fleet.held("new"), GIB // 64))
    fleet.rest(60)
    assert len(fleet.held("new")) >= 0.9 * 256 * 2 / 18


@pytest.mark.parametrize("others", [0, GIB], ids=["empty", "full"])
def test_buckets_whose_pins_do_not_fit_stay_and_others_move_instead(others):
    fleet = Fleet(1)
    fleet.pinned.update(dict.fromkeys(range(0, 256, 2), GIB // 600))
    fleet.sizes.update(fleet.pinned)
    fleet.spread(others)
    fleet.join("worker", GIB // 512, weight=64)
    fleet.rest()
    assert len(fleet.held("worker")) > 20
    assert not any(fleet.pinned[bucket] for bucket in fleet.held("worker"))


def test_hard_pins_come_before_separating_the_copies():
    fleet = Fleet(0, 16, copies=2)
    for name in "ab":
        fleet.join(name, host="x")
    fleet.rest()
    fleet.pinned[3] = fleet.sizes[3] = GIB // 8
    fleet.join("tiny", GIB // 64, host="y")
    fleet.rest()
    assert set(range(16)) - set(fleet.held("tiny")) == {3}


def test_a_backup_that_is_evicting_becomes_no_primary():
    fleet = Fleet(1, 64, copies=2)
    fleet.spread(GIB // 4)
    fleet.join("small", GIB // 8)
    fleet.rest()
    assert (len(fleet.held("small")), fleet.led("small")) == (64, [])


def test_a_drain_promotes_the_new_copy_if_the_backup_lacks_values():
    fleet = Fleet(3, 64, copies=2)
    fleet.spread(GIB // 2)
    exact, orphaned = fleet.report, set(fleet.led("n0")) & set(fleet.held("n1"))

    def report(name):
        found = exact(name)
        found.buckets[VALUES] = {
            b: 100 for b in fleet.held(name) if name != "n1" or b not in orphaned
        }
        return found

    fleet.report = report
    fleet.drain("n0")
    assert orphaned
    assert orphaned <= set(fleet.led("n2"))


def test_a_move_that_the_primary_rejects_is_called_off_and_replaced():
    fleet = Fleet(1, 64)
    fleet.rejects = {(bucket, "new") for bucket in range(0, 64, 4)}
    fleet.join("new")
    fleet.starts.clear()
    fleet.rest(30)
    assert fleet.rejected
    assert len(fleet.held("new")) >= 29
    assert max(fleet.starts.values()) == 2


def test_load_balancing_may_move_a_bucket_only_to_where_it_fits():
    fleet = Fleet(3, 64)
    bucket = fleet.held("n0")[0]
    fleet.sizes.update({bucket: GIB // 4, fleet.held("n1")[0]: GIB * 3 // 4})
    fleet.planner.usage.take(fleet.reports(), registered(fleet.view), fleet.now)
    fleet.rest()
    assert [fleet.planner.wish(bucket, (node,)) for node in ("n1", "n2")] == [False, True]


def with_busy_node(fill):
    """Returns a fleet in which n0 has room and the others have this fill, and a bucket of n0."""
    fleet = Fleet(3, 48)
    fleet.spread(3 * fill * GIB)
    bucket, *others = fleet.held("n0")
    for other in others[:8]:
        fleet.sizes[other] = 0
    return fleet, bucket


@pytest.mark.parametrize(
    ("fill", "evicts", "pinned", "expected"),
    [(1, True, 0, True), (1, False, 0, False), (0.85, True, 0, False), (1, True, 0.74, False)],
    ids=["evicts", "keeps its values", "evicts only for a tenant", "has no room for pins"],
)
def test_load_balancing_may_fill_a_full_node_that_evicts_anyway(fill, evicts, pinned, expected):
    fleet, bucket = with_busy_node(fill)
    fleet.pinned.update({bucket: GIB // 50, fleet.held("n1")[0]: int(pinned * GIB)})
    fleet.planner.usage.take(fleet.reports(), registered(fleet.view), fleet.now)
    fleet.rest()
    assert fleet.planner.wish(bucket, ("n1",), evicts) is expected
    # Newer reports must not call the move off before it begins.
    fleet.planner.usage.take(fleet.reports(), registered(fleet.view), fleet.now)
    fleet.rest()
    assert (bucket in fleet.held("n1")) is expected


def test_moves_that_have_not_begun_are_replanned_when_their_target_fills_up():
    fleet = Fleet(4)
    fleet.save_blocks(GIB // 2)
    fleet.set("n0", draining=True)
    fleet.step(fleet.planner)
    fleet.planner.usage.take(fleet.reports(), registered(fleet.view), fleet.now)
    fleet.step(fleet.planner)
    waiting = [b for b in fleet.planner.astray if fleet.planner.target[b] == ("n1",)]
    waiting = [b for b in waiting if fleet.sizes[b] and fleet.record(b).assigned == ("n0",)]
    fleet.sizes[fleet.held("n1")[0]] += GIB // 2
    fleet.now += 6 * SECOND_NS
    fleet.rest()
    assert waiting
    assert set(waiting).isdisjoint(fleet.held("n1"))


def test_an_unresponsive_node_gives_no_bucket_to_a_new_node_and_gets_none_from_a_drain():
    fleet = Fleet(3, 64)
    fleet.spread(GIB)
    exact, before = fleet.report, fleet.held("n1")
    fleet.report = lambda name: UNKNOWN if name == "n1" else exact(name)
    fleet.join("new")
    fleet.rest()
    fleet.drain("n0")
    assert fleet.held("n1") == before
    fleet.report = exact
    fleet.join("last")
    fleet.rest()
    assert set(fleet.counts().values()) <= {14, 15, 16, 17}
    assert len(fleet.held("n1")) < len(before)


@pytest.mark.parametrize("restarted", ["n0", "small"])
def test_buckets_that_are_recovered_after_a_restart_do_not_count_as_empty(restarted):
    fleet = Fleet(1, 64)
    fleet.spread(0.8 * GIB)
    fleet.join("small", GIB // 8, weight=8)
    fleet.rest()
    exact, before = fleet.report, fleet.held("small")
    for bucket in fleet.held(restarted):
        fleet.put(bucket, epoch=2)
    empty = replace(exact(restarted), used={}, buckets={})
    fleet.report = lambda name: empty if name == restarted else exact(name)
    fleet.rest(60)
    assert fleet.held("small") == before


def test_a_node_that_clients_cannot_reach_gives_its_buckets_to_full_nodes():
    fleet = Fleet(3, 64)
    fleet.spread(3 * GIB)
    for bucket in fleet.held("n0"):
        fleet.sizes[bucket] //= 2
    fleet.set("n0", weight=0.04, sizing=NodeSizing(is_automatic=False, is_hidden=True))
    fleet.rest()
    assert len(fleet.held("n0")) <= 2


def test_a_cluster_at_rest_is_not_surveyed():
    fleet = Fleet(3)
    fleet.spread(GIB)
    fleet.surveys = 0
    fleet.rest(600)
    assert fleet.surveys == 0


def test_forecasts_say_what_does_not_fit():
    fleet = Fleet(2, 64)

    def shortfall():
        return asyncio.run(shortfall_of_drain(fleet.view, "n0", fleet.reports()))

    fleet.spread(0.9 * GIB)
    assert shortfall() == (0, 0)
    fleet.pinned.update(fleet.sizes)
    assert shortfall() == (pytest.approx(0.15 * GIB, rel=0.01), 0)
    fleet.spread(0.6 * GIB)
    assert shortfall().value_bytes == pytest.approx(GIB / 2, rel=0.01)
    fleet.sizes.clear()
    fleet.spread(0.97 * GIB)
    assert shortfall().value_bytes == pytest.approx((0.97 - USABLE) * GIB, rel=0.01)
    fleet = Fleet(2, 64)
    fleet.join("small", GIB // 100, weight=100)
    for size, expected in (GIB // 4, True), (GIB // 2, False):
        fleet.spread(size)
        assert asyncio.run(gets_a_bucket(fleet.view, "small", fleet.reports())) is expected


@pytest.mark.parametrize("has_successor", [True, False])
def test_what_a_small_backup_lacks_is_lost_only_if_no_new_copy_is_made(has_successor):
    fleet = Fleet(0, 16, copies=2)
    fleet.join("old", host="x")
    fleet.join("small", GIB // 8, host="y")
    fleet.rest()
    fleet.spread(GIB // 4)
    if has_successor:
        fleet.join("new", host="x")
    reports = fleet.reports()
    halves = {bucket: size // 2 for bucket, size in fleet.sizes.items()}
    reports["small"] = replace(reports["small"], used={MEMORY: GIB // 8}, buckets={MEMORY: halves})
    assert any(asyncio.run(shortfall_of_drain(fleet.view, "old", reports))) is not has_successor


@pytest.mark.parametrize("resource", [DISK, f"{MEMORY}/1"])
def test_a_forecast_counts_the_whole_capacity_of_a_disk_or_a_tenants_share(resource):
    fleet = Fleet(2, 64)
    fleet.spread(0.97 * GIB)

    def limited(report):
        buckets = report.buckets | {resource: report.buckets[MEMORY]}
        limits, used = {resource: report.limits[MEMORY]}, {resource: report.used[MEMORY]}
        return UsageReport(limits, used, buckets)

    reports = {name: limited(report) for name, report in fleet.reports().items()}
    assert asyncio.run(shortfall_of_drain(fleet.view, "n0", reports)) == (0, 0)


def test_random_changes_of_half_full_clusters_overfill_no_node():
    for _ in range(amount(10, 300)):
        seed = new_seed()
        chance, fleet = Random(seed), Fleet(0, 64)
        for number in range(chance.randint(2, 6)):
            weight = chance.choice([None, None, 0.5, 1, 3])
            fleet.join(f"n{number}", GIB << chance.randint(0, 6), weight)
        fleet.rest()
        for name, record in fleet.view.nodes.items():
            room, held = chance.uniform(0, 0.85) * record.capacity_bytes, fleet.held(name)
            for bucket in chance.sample(held, len(held)):
                fleet.sizes[bucket] = int(min(room, GIB / 3 * chance.random() ** 3))
                room -= fleet.sizes[bucket]
        for number in range(4):
            nodes = fleet.view.nodes
            name = chance.choice(sorted(nodes))
            rest = sum(record.capacity_bytes for n, record in nodes.items() if n != name)
            if chance.random() < 0.5 and rest and fleet.sizes.total() <= rest / 2:
                fleet.drain(name)
            else:
                weight = chance.choice([None, 1, 8])
                fleet.join(f"new{number}", GIB << chance.randint(0, 6), weight)
                fleet.rest()
        assert max(fleet.fullest.values(), default=0) <= USABLE, f"seed {seed}"
