"""Random schedules of faults against the real replicas, and mistakes that they have to find."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable, Iterator
from multiprocessing.pool import Pool

import pytest
from msgspec.structs import replace
from seeds import schedules
from simulators import TESTS
from simulators.replication.__main__ import main
from simulators.replication.bad_links import BadLinks
from simulators.replication.departures import UsualFaults
from simulators.replication.mutants import MUTANTS, SWITCHES
from simulators.replication.plan import HEALING_NS, SERVED_AGAIN_NS, SLOW_NS
from simulators.replication.running import Order, new_pool, run
from simulators.replication.simulation import ScheduleVerdict

pytestmark = pytest.mark.processes

SEARCHED_MAX = 5000

FOUND_BY = {
    "long": {
        "hbonly": 3,
        "anyprimary": 39,
        "evictnew": 80,
        "sawleave": 0,
        "awaitholders": 16,
        "novoters": 2,
        "awaitrebuild": 0,
    },
    "lossless": {
        "voidunwanted": 6,
        "fencedgrants": 6,
        "anymemory": 30048,
        "unratified": 3227,
        "dropunnamed": 23,
        "readstaged": 55,
        "earlyrefusal": 81,
        "keepsuffix": 45,
        "abandonok": 55,
        "planatonce": 19,
    },
    "races": {
        "noepoch": 0,
        "servebeforerec": 0,
        "eagershrink": 0,
        "earlylearner": 7,
        "lateconfirm": 1070,
        "norevision": 0,
        "snapregress": 1,
        "staleafter": 0,
        "commitonce": 6,
        "nolease": 0,
        "leasefromack": 0,
        "nograce": 0,
        "norecheck": 0,
        "releasedbyany": 10,
        "takenback": 255,
        "eligiblenotasked": 4,
        "proposednotasked": 1,
        "promoteany": 3,
        "noboot": 1,
        "backupcounts": 1,
        "sameepoch": 0,
        "forgetproposed": 19,
        "bootagain": 1,
        "lateexpand": 1,
        "unconfirmed": 0,
        "commitsent": 0,
        "onlycommitted": 0,
        "norange": 15,
        "tellprepared": 0,
        "gap": 2,
        "dropstaged": 6,
        "noorigins": 3,
        "nosid": 9,
        "bound": 4,
    },
    "links": {
        "primarywins": 4,
        "bothyield": 14,
        "noanswer": 44,
        "nosettle": 34,
        "comeback": 897,
        "refusalfirst": 196,
        "noping": 2,
        "nodetour": 1,
        "untried": 2,
    },
    "outages": {
        "boundshrinks": 3,
        "boundserves": 19,
        "rashpromise": 3,
        "anyrecord": 1,
        "nomajority": 27,
        "nohalf": 1,
        "noterm": 12,
        "promisedstale": 3,
    },
    "disks": {
        "anyheir": 94,
        "skippedepoch": 131,
        "earlynote": 3,
        "nodoubt": 42,
        "keepdoubted": 9,
        "unsettled": 16,
        "keepold": 0,
        "keepdeleted": 0,
        "keeprange": 0,
        "keepend": 7,
        "lateload": 0,
        "quietvoid": 323,
    },
    "handovers": {"unprepared": 0, "nofinal": 96, "nowithdrawal": 20},
    "kept": {
        "anysince": 63,
        "allwake": 11,
        "nodrop": 102,
        "notombstone": 302,
        "rangeunnoted": 2,
        "nobequest": 29,
    },
    "takeovers": {"keepnothing": 0, "keepmutable": 11, "keepprepared": 2, "keepunforgotten": 91},
}
"""By kind of schedule and mutant, the seed at which the search begins. It only saves time."""
EQUIVALENT = {"origins"}
"""See the simulator's README."""


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    with new_pool() as pool:
        yield pool


@pytest.fixture(scope="module")
def switched() -> Iterator[Pool]:
    with new_pool(1, switches=True) as pool:
        yield pool


def passed(pool: Pool, kind: str, seeds: Iterable[int]) -> list[ScheduleVerdict]:
    verdicts = pool.map(run, [Order(seed, kind=kind) for seed in seeds], 2)
    assert not [v for v in verdicts if v.violation]
    return verdicts


def with_seeds(few: int, many: int, tests: int = 1) -> pytest.MarkDecorator:
    """Gives a test a few schedules in every tier. The long run adds ``tests`` times ``many``.

    Only the many get fresh seeds. The tests also check that their schedules exercise a feature,
    which a few random ones may fail to do by chance.
    """
    more = [schedules(many, few + n * many) for n in range(tests)]
    return pytest.mark.parametrize(
        "seeds",
        [pytest.param(range(few), marks=pytest.mark.quick, id="few")]
        + [pytest.param(s, marks=pytest.mark.long, id=f"many{n}") for n, s in enumerate(more)],
    )


@pytest.mark.slow
@with_seeds(10, 100, tests=4)
def test_no_schedule_violates_an_invariant(pool: Pool, seeds: range) -> None:
    verdicts = passed(pool, "long", seeds)
    assert sum(v.acknowledged for v in verdicts) > 50 * len(seeds)
    assert sum(v.promotions for v in verdicts) > len(seeds) / 2
    assert len(seeds) / 2 < sum(v.evicted > 0 for v in verdicts) < len(seeds)
    assert any(v.rests for v in verdicts)


@pytest.mark.slow
def test_a_primary_that_wakes_after_a_restore_takes_no_epoch_of_its_successor(pool: Pool) -> None:
    assert passed(pool, "lossless", [10445])[0].promotions


@pytest.mark.slow
@pytest.mark.parametrize("seed", [10610, 10964])
def test_an_eligible_member_counts_until_etcd_says_otherwise(pool: Pool, seed: int) -> None:
    """Its primary had proposed to do without it as etcd lost its data."""
    assert passed(pool, "lossless", [seed])[0].promotions


@pytest.mark.long_unless("3227", "11243")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [3227, 10053, 10900, 11243, 13637, 30048, 30508, 30855])
def test_no_bucket_goes_on_from_an_older_record_after_a_restore(pool: Pool, seed: int) -> None:
    """The newest record is known only to nodes that are away, or that write it back last."""
    kind = "long" if seed == 11243 else "lossless"
    assert pool.apply(run, [Order(seed, "unratified", kind)]).violation
    passed(pool, kind, [seed])


@pytest.mark.slow
@with_seeds(4, 32)
def test_no_orderly_stop_violates_an_invariant(pool: Pool, seeds: range) -> None:
    assert all(v.committed for v in passed(pool, "rolling", seeds))


@pytest.mark.slow
@with_seeds(15, 300)
def test_no_race_violates_an_invariant(pool: Pool, seeds: range) -> None:
    assert all(v.committed for v in passed(pool, "races", seeds))


@pytest.mark.slow
@with_seeds(3, 40)
def test_quorum_leases_violate_no_invariant_during_etcd_outages(pool: Pool, seeds: range) -> None:
    assert sum(v.quorum_leased for v in passed(pool, "outages", seeds)) > len(seeds)


@pytest.mark.slow
@with_seeds(3, 40)
def test_no_stale_value_is_served_from_disk(pool: Pool, seeds: range) -> None:
    assert any(v.recovered for v in passed(pool, "disks", seeds))


@pytest.mark.slow
@with_seeds(8, 60)
def test_a_crash_during_a_handover_loses_no_value_on_disk(pool: Pool, seeds: range) -> None:
    assert any(v.recovered for v in passed(pool, "handovers", seeds))


@pytest.mark.slow
@with_seeds(6, 40)
def test_no_stale_value_is_served_after_a_warm_restart(pool: Pool, seeds: range) -> None:
    assert any(v.recovered for v in passed(pool, "kept", seeds))


@pytest.mark.slow
def test_an_isolated_primary_may_stop_with_an_unacknowledged_write(pool: Pool) -> None:
    passed(pool, "kept", [598097010, 29, 49, 57])


@pytest.mark.slow
def test_a_new_primary_may_stop_with_a_write_that_an_eligible_member_lacks(pool: Pool) -> None:
    passed(pool, "kept", [532])


@pytest.mark.slow
def test_a_reset_may_keep_the_value_of_an_unacknowledged_put(pool: Pool) -> None:
    passed(pool, "kept", [761000330])


@pytest.mark.slow
def test_a_late_rejoin_may_restore_an_evicted_value(pool: Pool) -> None:
    passed(pool, "kept", [761000568])


@pytest.mark.slow
@with_seeds(4, 40)
def test_a_take_over_keeps_the_right_values(pool: Pool, seeds: range) -> None:
    assert all(v.committed for v in passed(pool, "takeovers", seeds))


@pytest.mark.slow
@with_seeds(4, 40)
def test_stopped_nodes_bring_the_right_values_through_a_take_over(pool: Pool, seeds: range) -> None:
    assert any(v.recovered for v in passed(pool, "powercuts", seeds))


@pytest.mark.long
@pytest.mark.slow
@with_seeds(4, 40)
def test_the_rules_for_large_clusters_violate_no_invariant(pool: Pool, seeds: range) -> None:
    assert all(v.committed for v in passed(pool, "large", seeds))


@pytest.mark.slow
def test_a_minority_that_restarts_after_a_restore_resets_nothing(pool: Pool) -> None:
    passed(pool, "large", [6401899])


@pytest.mark.slow
def test_a_reset_may_commit_the_expiry_of_a_value_that_is_only_on_disk(pool: Pool) -> None:
    passed(pool, "takeovers", [5217062, 5217158])
    passed(pool, "powercuts", [283292028])


@pytest.mark.slow
def test_a_host_that_is_cut_off_with_etcd_before_its_reset_need_keep_nothing(pool: Pool) -> None:
    passed(pool, "takeovers", [5217282, 5217338])


@pytest.mark.slow
def test_no_reset_is_expected_of_a_survivor_whose_voters_are_mostly_dead(pool: Pool) -> None:
    passed(pool, "long", [5227094])


@pytest.mark.slow
def test_batches_to_a_dead_follower_do_not_multiply(pool: Pool) -> None:
    passed(pool, "long", [5228678])


def test_a_schedule_fails_if_its_events_multiply() -> None:
    simulation = Order(0).simulation()

    def double(times: int) -> None:
        for _ in range(2 if times else 0):
            simulation.world.after(1, double, times - 1)

    double(17)
    assert "events are waiting" in simulation.verdict().violation


@pytest.mark.slow
@with_seeds(25, 300)
def test_no_link_failure_violates_an_invariant(pool: Pool, seeds: range) -> None:
    assert sum(v.promotions for v in passed(pool, "links", seeds)) > len(seeds) / 4


@pytest.mark.long
@pytest.mark.timeout(900)  # for the search, when a change has given the seeds another meaning
@pytest.mark.parametrize("mutant", sorted({*MUTANTS, *SWITCHES} - EQUIVALENT))
def test_the_simulator_detects_each_mutant(switched: Pool, mutant: str) -> None:
    [(kind, first)] = ((kind, seeds[mutant]) for kind, seeds in FOUND_BY.items() if mutant in seeds)
    for seed in range(first, first + SEARCHED_MAX):
        if switched.apply(run, [Order(seed, mutant, kind)]).violation:
            passed(switched, kind, [seed])
            return
    pytest.fail("it survives")


def test_no_link_fails_before_the_buckets_have_their_copies() -> None:
    """A node that is cut off with the only copy there ever was has nobody to give way to."""
    simulation = next(s for s in map(BadLinks, range(250)) if s.plan.min_in_sync == 1)
    simulation.network.calm()
    simulation.nodes[0].boot()
    simulation.world.run_until(SLOW_NS)
    assert not simulation.complaint()
    simulation.nodes[1].boot()
    assert "the planner's target" in simulation.complaint()


class DeathBelowMinInSync(UsualFaults):
    """An idle cluster that needs both of its two copies loses a primary, and rebuilds late."""

    @staticmethod
    def draw(rng, seed):
        plan = replace(UsualFaults.draw(rng, seed), clients=0, departures=True)
        return replace(plan, replication_factor=2, min_in_sync=2, rebuild_ns=2 * HEALING_NS)

    def go_wrong(self) -> None:
        self.faults.heal()
        self._await_wellness()
        self._depart([self._primary(0).node])
        self._wait(SERVED_AGAIN_NS)
        assert not self._primary(0).may_read(0), "the dead primary is still eligible"
        self.await_service()


def test_a_bucket_below_min_in_sync_is_served_again_after_its_rebuild() -> None:
    assert not DeathBelowMinInSync(schedules(1)[0]).verdict().violation


class DeathWithoutVoters(UsualFaults):
    """After etcd was emptied, a bucket's only holder ratifies it, but never records its voters."""

    @staticmethod
    def draw(rng, seed):
        plan = replace(UsualFaults.draw(rng, seed), clients=0, departures=True)
        return replace(plan, replication_factor=1, min_in_sync=1)

    def go_wrong(self) -> None:
        self.faults.heal()
        self._await_wellness()
        holder = self._primary(0)
        holder._record_voters = lambda again: None
        self.etcd.replace(empty=True)
        self._await_wellness()
        assert self._primary(0) is holder
        assert self.etcd.view.buckets[0].record.epoch > self.etcd.view.history.base > 0
        self._depart([holder.node])
        for node in self.nodes:  # Then none of them has seen it registered and heard from it.
            node.crash()
            node.boot()
        self.await_service()


def test_a_replica_that_dies_before_it_records_its_voters_again_is_declared_lost() -> None:
    assert not DeathWithoutVoters(schedules(1)[0]).verdict().violation


@pytest.mark.long
def test_a_seed_gives_the_same_trace_in_each_process() -> None:
    command = [sys.executable, "-m", "simulators.replication", "--first", "709", "--trace"]
    told = [subprocess.check_output(command, cwd=TESTS) for _ in range(2)]
    assert told[0] == told[1]
    assert b"promotions" in told[0]


@pytest.mark.long
def test_the_simulator_command_reports_its_violation_count(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["--seeds", "2", "--processes", "1", "--json"]) == 0
    assert '"violations": 0' in capsys.readouterr().out


def test_a_take_over_survivor_that_alone_reached_the_old_etcd_is_not_a_majority(pool: Pool) -> None:
    passed(pool, "takeovers", [7700901])


def test_a_take_over_survivor_may_learn_late_of_a_commit_under_the_old_etcd(pool: Pool) -> None:
    passed(pool, "takeovers", [5217885])


def test_etcd_may_lose_data_before_any_record_or_just_before_a_power_cut(pool: Pool) -> None:
    passed(pool, "long", [5231604, 5231426])
