"""The pytest plugin that gives each test its seed.

A test's seed follows from its name and from the run's seed, which is 0 unless ``P2PKV_TEST_SEED``
says otherwise. So every ordinary run makes the same choices, and ``scripts/test --all`` new ones.
A seed that has failed stays with its test as ``@pytest.mark.seeds(1234)``, or under Hypothesis as
an ``@example``.
"""

from __future__ import annotations

import os
import random
import zlib
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, core, settings
from hypothesis.internal.conjecture import providers

RUN_SEED = int(os.environ.get("P2PKV_TEST_SEED") or 0)

_seeds = random.Random()
_SEED = pytest.StashKey[int]()


def new_seed() -> int:
    """Returns the running test's next seed."""
    return _seeds.getrandbits(32)


def new_random() -> random.Random:
    return random.Random(new_seed())


def amount(usual: int, fresh: int) -> int:
    """Returns how many random cases to try. A run with fresh seeds has the time for more."""
    return fresh if RUN_SEED else usual


def schedules(count: int, first: int = 0) -> range:
    """Returns the seeds of simulated schedules: from ``first`` on, or others in a fresh run."""
    first += RUN_SEED * 1000
    return range(first, first + count)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "seeds(*numbers): also runs with these seeds")
    # conftest.py freezes the collector, so Hypothesis may not see who holds its own generator.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    # By default Hypothesis fails an example that takes 200 ms, and a strategy that seems slow.
    settings.register_profile(
        "tests",
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        derandomize=not RUN_SEED,
        database=None,
    )
    settings.load_profile("tests")
    if RUN_SEED:
        core.global_force_seed = RUN_SEED
    # Hypothesis also draws the constants of all modules that have been imported. Its examples would
    # then depend on the tests that ran before, and its search would trigger cupy's lazy imports.
    none = providers._local_constants
    providers._get_local_constants = lambda: none


def pytest_report_header() -> str:
    return f"P2PKV_TEST_SEED={RUN_SEED}"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if kept := [n for mark in metafunc.definition.iter_markers("seeds") for n in mark.args]:
        metafunc.fixturenames.append("kept_seed")
        metafunc.parametrize("kept_seed", [None, *kept])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, None, None]:
    seed = getattr(getattr(item, "callspec", None), "params", {}).get("kept_seed")
    if seed is None:
        seed = zlib.crc32(f"{RUN_SEED}/{item.nodeid}".encode())
    item.stash[_SEED] = seed
    _reseed(item)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    _reseed(item, 1)  # A shared fixture has drawn numbers only if this test is its first.
    return (yield)


def _reseed(item: pytest.Item, phase: int = 0) -> None:
    random.seed(f"{item.stash[_SEED]}/{phase}")
    _seeds.seed(random.getrandbits(64))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and RUN_SEED:
        again = f"P2PKV_TEST_SEED={RUN_SEED} repeats this run's choices.\n"
        keep = f"@pytest.mark.seeds({item.stash[_SEED]}) keeps this test's for every run."
        report.sections.append(("seed", again + keep))
    return report
