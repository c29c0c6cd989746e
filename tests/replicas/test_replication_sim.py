"""Random schedules of faults against the real replicas, and mistakes that they have to find."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from multiprocessing.pool import Pool

import pytest

from p2pkv.testing.sim.__main__ import main
from p2pkv.testing.sim.bad_links import BadLinks
from p2pkv.testing.sim.mutants import DISK_SWITCHES, SWITCHES
from p2pkv.testing.sim.plan import SLOW_NS
from p2pkv.testing.sim.running import Order, new_pool, run

SCHEDULES = 1000
CHUNK = 100

FOUND_SOON = {"noepoch": 200, "eagershrink": 20, "nolease": 200}
"""Mutants, and within how many schedules they have to be found; the simulator's README has all."""
FIRST_TRIED = {
    "anyprimary": 13,
    "lateexpand": 34,
    "earlyrefusal": 14,
    "abandonok": 12,
    "keepsuffix": 52,
    "refusalfirst": 1393,
    "comeback": 182,
}
"""Seeds that have found a mutant before, to save time."""
LINK_MUTANTS = [
    "primarywins",
    "bothyield",
    "noanswer",
    "nosettle",
    "noping",
    "nodetour",
    "untried",
    "refusalfirst",
    "comeback",
]


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    with new_pool() as pool:
        yield pool


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SCHEDULES, CHUNK))
def test_no_schedule_violates_an_invariant(pool: Pool, first: int) -> None:
    orders = [Order(seed) for seed in range(first, first + CHUNK)]
    verdicts = pool.map(run, orders, chunksize=4)
    assert not [v for v in verdicts if v.violation]
    assert sum(v.acknowledged for v in verdicts) > 50 * CHUNK
    assert sum(v.promotions for v in verdicts) > CHUNK / 2


@pytest.mark.slow
@pytest.mark.parametrize(("mutant", "limit"), FOUND_SOON.items())
def test_a_mistake_is_found(pool: Pool, mutant: str, limit: int) -> None:
    assert is_found(pool, [Order(seed, mutant) for seed in range(limit)])


@pytest.mark.slow
def test_mistakes_in_the_native_log_are_found() -> None:
    """But two, for which the simulator's README names unit tests."""
    with new_pool(1, switches=True) as pool:
        for mutant in sorted(SWITCHES.keys() - DISK_SWITCHES.keys() - {"origins", "nosid"}):
            seeds = [FIRST_TRIED.get(mutant, 0), *range(200)]
            assert any(pool.apply(run, [Order(seed, mutant)]).violation for seed in seeds), mutant


@pytest.mark.slow
def test_no_disk_tells_an_old_value_unless_a_mistake_is_planted() -> None:
    with new_pool(1, switches=True) as pool:
        verdicts = pool.map(run, [Order(seed, disks=True) for seed in range(15)])
        assert not [v for v in verdicts if v.violation]
        assert any(v.recovered for v in verdicts)
        for mutant in "keepold", "keepdeleted", "keeprange", "keepend", "nodoubt":
            orders = (Order(seed, mutant, disks=True) for seed in range(200))
            assert any(pool.apply(run, [order]).violation for order in orders), mutant


@pytest.mark.slow
def test_what_is_promised_for_failing_links_holds(pool: Pool) -> None:
    verdicts = pool.map(run, [Order(seed, links=True) for seed in range(SCHEDULES)], chunksize=20)
    assert not [v for v in verdicts if v.violation]
    assert sum(v.promotions for v in verdicts) > SCHEDULES / 4


@pytest.mark.slow
@pytest.mark.parametrize("mutant", LINK_MUTANTS)
def test_a_mistake_in_who_gives_way_is_found(pool: Pool, mutant: str) -> None:
    seeds = [FIRST_TRIED.get(mutant, 0), *range(5 * SCHEDULES)]
    assert is_found(pool, [Order(seed, mutant, links=True) for seed in seeds])


def test_no_link_fails_before_the_buckets_have_their_copies() -> None:
    """A node that is cut off with the only copy there ever was has nobody to give way to."""
    simulation = next(s for s in map(BadLinks, range(SCHEDULES)) if s.plan.min_in_sync == 1)
    simulation.network.calm()
    simulation.nodes[0].boot()
    simulation.world.run_until(SLOW_NS)
    assert not simulation.complaint()
    simulation.nodes[1].boot()
    assert "the planner's target" in simulation.complaint()


def is_found(pool: Pool, orders: list[Order]) -> bool:
    """A few at a time, so that none runs on after the first violation."""
    batches = (orders[start : start + 8] for start in range(0, len(orders), 8))
    return any(verdict.violation for batch in batches for verdict in pool.map(run, batch))


def test_a_seed_means_the_same_in_each_process() -> None:
    command = [sys.executable, "-m", "p2pkv.testing.sim", "--first", "709", "--trace"]
    told = [subprocess.run(command, capture_output=True, check=True).stdout for _ in range(3)]
    assert told[0] == told[1] == told[2]
    assert b"promotions" in told[0]


def test_the_command_tells_what_it_found(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "2", "--processes", "1", "--json"]) == 0
    assert '"violations": 0' in capsys.readouterr().out
