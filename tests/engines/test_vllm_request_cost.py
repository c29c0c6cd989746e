"""Short runs of benchmarks/request_cost.py."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import p2pkv
from p2pkv.engine_fit.versions import version_of

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif((version_of("vllm") or ()) < (0, 36), reason="it is written for vLLM 0.36"),
]

SCRIPT = Path(__file__).parents[2] / "benchmarks/request_cost.py"
INCLUSIVE_WITHOUT_LOADS = """

import os

P2PKVConnector._why_inclusive = lambda *arguments: os.environ["WHY_INCLUSIVE"]
_register = P2PKVConnector.register_kv_caches
P2PKVConnector.register_kv_caches = lambda self, caches: _register(
    self, {name: cache.clone() for name, cache in caches.items()}
)
"""
"""With this at the end of its module, the connector loads into a copy of the engine's cache, and
never caches exclusively."""


def measure(*arguments):
    command = [sys.executable, SCRIPT, "--workloads=saturated", "--requests=40", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    return done, json.loads(done.stdout.splitlines()[-1])


def test_p2pkv_recomputes_less_than_lazy_offload_and_more_than_the_ideal():
    done, rows = measure("--operations", "--calls", "--jobs=2", "ideal", "lazy_offload", "p2pkv")
    assert done.returncode == 0, done.stderr
    ideal, lazy, ours = rows.values()
    assert 0 < ideal["computed"] < ours["computed"] < lazy["computed"]
    assert 0 < ideal["calls"] < lazy["calls"] < ours["calls"]
    assert all(lazy[name] for name in ("jobs", "saved_mib", "loaded_mib"))
    zero = [name for name, value in ours.items() if not value and name != "preemptions"]
    assert zero == ["wrong", "plans"]  # The checksum needs --plans.
    assert 0 < sum(ours["parts"]["ms"].values()) < ours["gil_ms"]


def test_the_fair_arm_has_the_hits_of_the_ideal_but_its_requests_queue():
    done, rows = measure("fair", "ideal", "none")
    assert done.returncode == 0, done.stderr
    fair, ideal, none = rows.values()
    assert fair["computed"] == pytest.approx(ideal["computed"], rel=0.1)
    assert 0 < ideal["ttft_mean_ms"] < fair["ttft_mean_ms"] < none["ttft_mean_ms"]


def test_a_checkout_that_loads_wrong_bytes_without_exclusive_caching_is_noticed(tmp_path):
    package = shutil.copytree(Path(p2pkv.__file__).parent, tmp_path / "p2pkv")
    with (package / "adapters/vllm/connector.py").open("a") as module:
        module.write(INCLUSIVE_WITHOUT_LOADS)
    arm = f"{tmp_path}:WHY_INCLUSIVE=a test"
    done, rows = measure(arm)
    assert (done.returncode, rows) == (2, {f"saturated {arm}": {}})
    assert "needs exclusive caching, which was on for only 0%" in done.stderr
    assert " wrong=" in done.stdout
    assert " wrong=0" not in done.stdout
