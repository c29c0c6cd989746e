"""The rules that make a failed test mean a bug: tiers, seeds and patient clusters."""

import ast
import os
import re
import subprocess
import sys
from itertools import combinations
from pathlib import Path

import pytest
from tiers import TIERS

from p2pkv.testing.cluster import FAST, Cluster

TESTS = Path(__file__).parents[1]
SAMPLE = """
import random, subprocess
from types import SimpleNamespace
import pytest
from clusters import SOON_SLOW, Cluster
from hypothesis import given, settings, strategies
from seeds import new_seed

def test_unmarked_process():
    subprocess.run(["true"])

@pytest.mark.processes
def test_unmarked_timer():
    Cluster(0, etcd=SimpleNamespace(endpoints=["http://127.0.0.1:1"]), **SOON_SLOW).node_config("n")

@pytest.mark.seeds(7)
def test_seeds():
    print("drawn", new_seed(), random.random())

@settings(max_examples=3)
@given(strategies.integers())
def test_examples(number):
    print("example", number)
"""


def test_the_suite_and_the_long_run_have_each_test_once():
    marks = "processes", "quick", "timed", "long", "slow", "isolated"
    for some in (set(c) for n in range(len(marks) + 1) for c in combinations(marks, n)):
        assert sum(bool(TIERS[tier](some)) for tier in ("untimed", "timed", "long")) == 1
    assert TIERS["quick"](set())
    assert not TIERS["quick"]({"processes"})


@pytest.mark.processes
def test_missing_marks_are_reported_and_only_a_new_seed_changes_random_choices(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)

    def run(seed, *more):
        plugins = ["-p", "tiers", "-p", "seeds", "-p", "no:cacheprovider"]
        environ = {"PYTHONPATH": str(TESTS / "helpers"), "P2PKV_TEST_SEED": seed}
        environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        command = [sys.executable, "-m", "pytest", "-qs", *plugins, *more]
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | environ, capture_output=True, text=True
        )
        return (
            done.stdout,
            re.findall("drawn .*", done.stdout),
            re.findall("example .*", done.stdout),
        )

    said, *fixed = run("")
    assert "needs the mark `processes`, since it starts a process" in said
    assert "needs the mark `timed`, since it shortens slow_s" in said
    assert "2 failed, 3 passed" in said
    assert list(run("", "-k", "not unmarked")[1:]) == fixed
    _, (drawn, kept), examples = run("123", "-k", "not unmarked")
    assert (drawn == fixed[0][0], kept == fixed[0][1], examples == fixed[1]) == (False, True, False)


def test_only_listed_files_import_the_cluster_with_short_timers():
    def imports_it(path):
        return any(
            isinstance(node, ast.ImportFrom)
            and node.module == Cluster.__module__
            and "Cluster" in [alias.name for alias in node.names]
            for node in ast.parse(path.read_text()).body
        )

    paths = [path for path in TESTS.rglob("*.py") if Cluster.__module__ in path.read_text()]
    # The guest's clock is its own, and its tests have their own timers.
    assert {path.name for path in filter(imports_it, paths)} == {"hosts.py", Path(__file__).name}


@pytest.mark.processes
def test_the_released_cluster_keeps_its_short_timers():
    with Cluster(0) as cluster:
        config = cluster.node_config("n")
    assert (config.fence_after_s, config.reset_after_s, config.etcd.session_ttl_s) == (2, 4, 2)
    assert config.swim.preset == FAST["swim"]["preset"] == "local"
