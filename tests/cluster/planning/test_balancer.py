"""The balancer, with the real planner and meters, in the simulated world."""

import json
import subprocess
import sys

import pytest
from msgspec.structs import replace
from simulators import TESTS
from simulators.load import scenarios
from simulators.load.scenarios import Start, busiest_over_mean, least_bytes
from simulators.load.world import SPEED, LoadWorld

from p2pkv.cluster.metadata.load_reports import LoadReport, Meter, Sample
from p2pkv.cluster.metadata.records import LinkReport, NodeSizing, Restart, registered
from p2pkv.cluster.planning.balancer import RESTART_ROUNDS, Balancer, buckets_for
from p2pkv.cluster.planning.planner import Planner
from p2pkv.cluster.planning.usage import MEMORY, USABLE
from p2pkv.commands.checks import bucket_count
from p2pkv.host.network import link_bytes_per_s
from p2pkv.protocol.wire import UsageReport
from p2pkv.store.objects import Carried
from p2pkv.types import Member


def even(load=0.6, nodes=6, **layout):
    world = LoadWorld(nodes, 256, seed=1, **layout)
    world.reads = [load * SPEED * nodes / 256] * 256
    return world


def with_slow_node(**how):
    world = even(**how)
    world.nodes["n0"].speed /= 2
    return world


def moves_in(world, seconds):
    before = world.moves
    world.run(seconds)
    return world.moves - before


@pytest.mark.processes
def test_the_small_scenarios_meet_their_targets():
    command = [sys.executable, "-m", "simulators.load", "--nodes", "8", "--json"]
    results = json.loads(subprocess.check_output(command, cwd=TESTS))["scenarios"]
    assert len(results) == 5
    for result in results:
        assert result["busiest_over_mean"] < 1.15 < result["busiest_over_mean_before"]
        assert 1 <= result["moved_over_least"] < 3


def test_the_lower_bound_on_moved_bytes_matches_a_manual_calculation():
    busy = Start(10, 10, [(4, 100), (3, 50), (3, 300)])
    assert least_bytes([busy, Start(0, 10, [])], load=0.5) == 50 + 100
    hot = Start(40, 10, [(40, 7)])
    assert least_bytes([hot, *[Start(0, 10, [])] * 9], load=1) == 3 * 7


@pytest.mark.parametrize(("copies", "zones"), [(1, 0), (2, 0), (2, 3), (3, 3)])
def test_load_moves_off_a_slow_node_and_then_balancing_converges(copies, zones):
    world = with_slow_node(copies=copies, zones=zones)
    world.run(180)
    assert busiest_over_mean(world) < 1.15
    assert moves_in(world, 300) <= 1
    for found in world.view.buckets.values() if zones else ():
        assert len({world.view.nodes[n].zone for n in found.record.assigned}) == copies


def test_balancing_onto_existing_backups_copies_no_data():
    world = with_slow_node(nodes=3, copies=3)
    assert moves_in(world, 120)
    assert world.moved_bytes == 0


@pytest.mark.parametrize("copies", [1, 2])
def test_the_next_planner_keeps_the_moves(copies):
    world = with_slow_node(copies=copies)
    world.run(180)
    world.planner, world.balancer = Planner(), Balancer(world.balancer.factors)
    assert moves_in(world, 60) <= 2
    world.view.nodes["n0"] = replace(world.view.nodes["n0"], weight=1.01)
    assert moves_in(world, 5) > 10, "a new weight counts as it is"


@pytest.mark.parametrize(("load", "writes"), [(0, 0), (0.1, 6)])
def test_a_light_load_moves_nothing_and_is_reported_at_most_once_per_node(load, writes):
    world = with_slow_node(load=load)
    assert (moves_in(world, 200), world.writes) == (0, writes)


def test_short_load_bursts_move_no_bucket():
    world = even()
    world.run(60)
    for _ in range(60):
        scenarios.steady(world)
        world.run(5)
    assert world.moves == 0


def test_a_bucket_that_overloads_any_node_is_not_moved():
    world = even(load=0.2)
    world.reads[0] = 0.9 * SPEED
    world.run(300)
    assert moves_in(world, 300) == 0
    assert 0 in world.nodes["n0"].led


def test_ages_of_evicted_blocks_are_evened_out():
    world = even(load=0)
    world.puts = [2e6] * 256
    world.nodes["n0"].memory /= 2
    world.run(600)
    ages = [node.memory / node.inflow for node in world.nodes.values()]
    assert max(ages) < 1.2 * min(ages)
    assert moves_in(world, 300) == 0


def test_balancing_by_load_and_by_eviction_age_does_not_oscillate():
    world = with_slow_node()
    world.puts = [2e6] * 256
    world.nodes["n0"].memory *= 4
    world.run(600)
    assert busiest_over_mean(world) < 1.15
    assert moves_in(world, 300) <= 2


def test_a_node_without_load_reports_gains_one_bucket_and_a_draining_node_none():
    world = with_slow_node(load=0.5)
    world.nodes["n1"].reports = False
    world.view.nodes["n2"] = replace(world.view.nodes["n2"], draining=True)
    world.run(5)
    share = len(world.planner.placement.held["n1"])
    world.run(300)
    assert (len(world.nodes["n1"].led), len(world.nodes["n2"].led)) == (share + 1, 0)


def test_stale_load_reports_trigger_moves_only_once():
    world = with_slow_node()
    world.run(15)
    for node in world.nodes.values():
        node.reports = False
    assert moves_in(world, 30)
    assert moves_in(world, 200) == 0


def test_nothing_is_balanced_while_a_link_is_broken():
    world = with_slow_node()
    for node, other in (("n0", "n1"), ("n1", "n0")):
        asked = ((Member(other, 1), 1),)
        world.view.links[node] = LinkReport(boot=1, unheard=asked, answers=asked)
    assert moves_in(world, 60) == 0
    world.view.links.clear()
    assert moves_in(world, 10)


def test_the_recommended_number_of_buckets():
    assert [buckets_for(n) for n in (16, 17, 1000, 5000)] == [1024, 2048, 65536, 65536]
    assert not list(bucket_count(1024, 256))
    assert not list(bucket_count(4096, 1000))
    assert "bucket_count = 4096" in next(bucket_count(1024, 300)).remedy


def test_the_fastest_link_counts(tmp_path):
    assert link_bytes_per_s(tmp_path) == 10e9 / 8
    for name, speed in {"a": "-1\n", "b": "25000\n", "c": "1000\n", "d": ""}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "speed").write_text(speed)
    assert link_bytes_per_s(tmp_path) == 25e9 / 8


def test_an_old_eviction_is_forgotten():
    meter, ages = Meter(5, SPEED), []
    quiet = Sample(seconds=50, carried={}, led={}, busy_s=0, capacity_bytes=1)
    for sample in (replace(quiet, evicted=2, evicted_ages_s=14), quiet, quiet):
        meter.take(sample)
        ages.append(meter.report().evicted_age_s)
    assert ages == [7, 7, 0]
    assert LoadReport().outdates(LoadReport(evicted_age_s=7), rounds=1)


@pytest.mark.parametrize("copies", [1, 2])
def test_balancing_goes_on_when_only_the_busy_node_has_free_memory(copies):
    world = with_slow_node(copies=copies)
    world.puts = [1e6] * 256

    def report(name):
        sizes = {bucket: world.sizes[bucket] for bucket in world.nodes[name].led}
        used = sum(sizes.values())
        limit = int(USABLE * used * (2 if name == "n0" else 1))
        return UsageReport({MEMORY: limit}, {MEMORY: used}, {MEMORY: sizes})

    world.run(5)
    for _ in range(36):
        reports = {name: report(name) for name in world.nodes}
        world.planner.usage.take(reports, registered(world.view), 0)
        world.run(5)
    assert busiest_over_mean(world) < 1.15


def test_bytes_on_disk_count_as_the_cost_of_a_move():
    meter, row = Meter(5, 1000), Carried(size=100, read_bytes=1000)
    sample = Sample(
        seconds=1, carried={0: row, 1: row}, led={0: 1, 1: 1}, busy_s=0, capacity_bytes=1
    )
    for _ in range(2):
        meter.take(replace(sample, disk_bytes={0: 50, 1: 9000}))
    assert [(offer.bucket, offer.size) for offer in meter.report().offers] == [(0, 100), (1, 9000)]


def test_a_node_offers_no_bucket_to_the_balancer_while_placed_writes_dominate():
    meter, offers = Meter(5, 1000), []
    for put, placed in ((100, 90), (100, 90), (0, 0), (300, 0)):
        row = Carried(size=100, read_bytes=1000, put_bytes=put, placed_bytes=placed)
        meter.take(Sample(seconds=1, carried={0: row}, led={0: 1}, busy_s=0, capacity_bytes=100))
        offers.append(len(meter.report().offers))
    assert offers == [0, 0, 0, 1]


@pytest.mark.parametrize("copies", [1, 2])
def test_a_removed_host_that_is_awaited_pauses_balancing_only_briefly(copies):
    world = with_slow_node(copies=copies)
    gone = Member("n5", 1)
    world.view.boots["n5"], world.view.restarts["n5"] = 1, Restart(boot=1, host="n5")
    del world.view.nodes["n5"]
    for bucket, found in list(world.view.buckets.items()):
        if copies == 2 and gone in found.record.in_sync:
            [other] = set(found.record.in_sync) - {gone}
            world._write(bucket, replace(found.record, primary=other, in_sync=(other,)))
            world.nodes[other.node].led[bucket] = 1
    awaited = {b: v for b, v in world.view.buckets.items() if "n5" in v.record.assigned}
    assert moves_in(world, RESTART_ROUNDS * 5) == 0
    assert moves_in(world, 300) > 0
    assert awaited.items() <= world.view.buckets.items()


def test_a_small_node_takes_no_buckets_of_busy_ones():
    world, sizing = even(load=0.8), NodeSizing(is_automatic=True)
    for name, record in world.view.nodes.items():
        memory = 1 if name == "n0" else 4
        world.view.nodes[name] = replace(record, capacity_bytes=memory, sizing=sizing)
    world.run(600)
    assert world.nodes["n1"].demand > 0.8 * SPEED
    assert len(world.nodes["n0"].led) <= 256 / 21
