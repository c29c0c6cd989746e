"""The parts of ``benchmarks/request_cost.py`` that need no engine."""

import ast
import importlib
import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

ROOT = Path(__file__).parent.parent
sys.path.insert(0, str(ROOT / "benchmarks"))

import request_cost  # noqa: E402
from lib.cost import meter, operations, report  # noqa: E402
from lib.cost.arms import Arm, arm_of  # noqa: E402
from lib.cost.memory import Memory  # noqa: E402
from lib.cost.workloads import Run  # noqa: E402

EXCLUSIVE = "counter.exclusive_caching_requests:exclusive"


def runs(*arguments):
    return request_cost.runs_of(request_cost.make_parser().parse_intermixed_args(arguments))


def counts(**changes):
    """Ten requests on a core that hashes at half the reference's speed."""
    usual = {"requests": 10, "hashing_ns": 6000, "hashed_blocks": 1, "step_ns": 4e7, EXCLUSIVE: 10}
    return Counter(usual | changes)


# -- options


def test_an_arm_is_a_kind_or_a_folder_with_settings():
    assert arm_of("ideal") == Arm("ideal", "ideal")
    text = f"{ROOT}:A=1:B=x=y"
    assert arm_of(text) == Arm(text, "p2pkv", str(ROOT), (("A", "1"), ("B", "x=y")))


def test_the_arms_take_turns_within_each_seed():
    order = [(r.title, r.seed) for r in runs("ideal", "--workloads=roomy", "--seeds=3,1", "none")]
    assert order == [("roomy ideal", 3), ("roomy none", 3), ("roomy ideal", 1), ("roomy none", 1)]
    assert [(r.title, r.seed) for r in runs("--seed=2")][:3] == [
        ("queued lazy_offload", 2),
        ("queued p2pkv", 2),
        ("saturated lazy_offload", 2),
    ]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("p2kv", "or a checkout's folder"),
        ("p2pkv:A", "NAME=VALUE"),
        ("--workloads=queued,other", "'other': must be of"),
        ("--seeds=0,", "whole numbers"),
        ("--seed=0 --seeds=1", "not allowed"),
        ("--jobs=0", "from 1 on"),
        ("--workloads=branching_window fair", "only full attention"),
    ],
)
def test_a_bad_option_is_a_usage_error(arguments, reason, capsys):
    with pytest.raises(SystemExit, match="2"):
        request_cost.main(arguments.split())
    assert reason in capsys.readouterr().err


@pytest.mark.parametrize(
    ("vllm", "has_compiler", "reason"),
    [
        (None, True, "scripts/test-engines --install"),
        ((0, 32, 0), True, "needs vLLM 0.36"),
        ((0, 36, 0), False, "C compiler"),
        ((0, 36, 0), True, "P2PKV_ETCD"),
    ],
)
def test_a_missing_program_is_named(vllm, has_compiler, reason, tmp_path, monkeypatch, capsys):
    if has_compiler:
        (tmp_path / "cc").touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("P2PKV_ETCD", str(tmp_path / "etcd"))
    monkeypatch.setattr(request_cost, "version_of", lambda engine: vllm)
    assert request_cost.main([]) == 2
    assert reason in capsys.readouterr().err


# -- workloads and rows


def test_the_ideal_gets_the_stores_memory_and_the_same_turns():
    ideal, ours = runs("--workloads=saturated", "--requests=5", "ideal", "p2pkv")
    assert ideal.cache_tokens == 2 * ours.cache_tokens
    assert ideal.plan() == ours.plan()
    assert len(ours.plan().measured) == 5


def test_a_row_is_per_request_and_scaled_to_the_reference_core():
    more = {"counter.saved_bytes": 5 << 20, "message.put": 12, "message.get": 3, "ns.load": 1e7}
    row = report.row_of(counts(threads_ns=2e7, computed=1234, **more))
    assert (row["step_ms"], row["gil_ms"], row["reference_us"]) == (2, 3, 6)
    assert (row["computed"], row["saved_mib"], row["messages"]) == (123.4, 0.5, 1.5)
    assert (row["exclusive"], row["parts"]["ms"]) == (1, {"load": 0.5})


def test_seeds_give_means_of_the_same_shape_but_wrong_blocks_add_up():
    results = report.Results()
    for seed, changes in enumerate([{"computed": 100, "message.put": 10}, {"wrong": 1}]):
        results.add(Run("queued", arm_of("lazy_offload"), seed), counts(step_ns=2e7))
        row, _ = results.add(Run("queued", arm_of("p2pkv"), seed), counts(**changes))
    mean = results.means()["queued p2pkv"]
    assert list(mean) == list(row)
    assert (mean["computed"], mean["wrong"], mean["gil_over_lazy"]) == (5, 1, 2)
    assert mean["parts"]["messages"] == {"put": 0.5}
    assert report.exit_code(results.means().values()) == 1


def test_a_row_has_its_mean_ttft_and_its_ratios_to_the_fair_arm():
    results = report.Results()
    results.add(Run("queued", arm_of("fair")), counts(computed=100, gpu_s=8, ttft_s=2))
    row, _ = results.add(Run("queued", arm_of("p2pkv")), counts(computed=150, gpu_s=10, ttft_s=4))
    assert row["ttft_mean_ms"] == 400
    assert [row[f"{name}_over_fair"] for name in ("computed", "gpu_s", "ttft")] == [1.5, 1.25, 2]


def test_one_failed_seed_empties_the_row():
    results, run = report.Results(), Run("queued", arm_of("p2pkv"))
    results.add(run, counts())
    assert report.exit_code(results.means().values()) == 0
    assert results.add(run._replace(seed=1), "it has crashed") == ({}, "it has crashed")
    assert results.means() == {"queued p2pkv": {}}
    assert report.exit_code(results.means().values()) == 2


@pytest.mark.parametrize(
    ("workload", "arm", "fails"),
    [("agents", "p2pkv", True), ("roomy", "p2pkv", False), ("agents", "ideal", False)],
)
def test_a_run_fails_if_it_needs_exclusive_caching_and_had_none(workload, arm, fails):
    results = report.Results()
    states = {EXCLUSIVE: 6, "counter.exclusive_caching_requests:backoff": 4}
    _, problem = results.add(Run(workload, arm_of(arm)), counts(**states))
    assert ("40% backoff" in problem) == bool(problem) == fails
    assert report.exit_code(results.means().values()) == (2 if fails else 0)


# -- the engine's process


def test_blocks_are_wrong_if_they_are_anothers_or_spoiled_or_partly_overwritten():
    first, second = layers = [np.zeros((6, 1 << 14), np.uint64) for _ in range(2)]
    memory, blocks, labels = Memory(layers), [5, 1, 2, 3, 4], [1, 2, 3, 4, 5]
    memory.compute(blocks, labels)
    assert memory.count_wrong(blocks, labels, 128) == memory.count_wrong([], [], 128) == 0
    second[1] = first[1]
    assert memory.count_wrong(blocks, labels, 128) == 1
    memory.compute([2], [9])
    memory.spoil([3])
    second[4, -128:] = second[4, :128]
    assert memory.count_wrong(blocks, labels, 128) == 4


def test_every_listed_operation_is_a_plain_method_of_this_tree():
    """This reads the source, since the connector's module imports vLLM."""

    def exists(method):
        module, owner, name = operations.parts_of(method)
        file = ROOT.joinpath(*operations.PACKAGE.split("."), *module.split(".")).with_suffix(".py")
        return file.exists() and any(
            isinstance(member, ast.FunctionDef)
            and member.name == name
            and not member.decorator_list
            for kind in ast.parse(file.read_text()).body
            if isinstance(kind, ast.ClassDef) and kind.name == owner
            for member in kind.body
        )

    assert [m for methods in operations.OPERATIONS.values() for m in methods if not exists(m)] == []


TIMED = """
now = 0

class Work:
    def outer(self):
        global now
        now += 1
        return self.inner() + self.inner()

    def inner(self):
        global now
        now += 10
        return 3
"""


def test_operations_exclude_nested_ones_and_missing_ones_are_skipped(tmp_path, monkeypatch):
    (tmp_path / "timed_package").mkdir()
    (tmp_path / "timed_package/work.py").write_text(TIMED)
    monkeypatch.syspath_prepend(tmp_path)
    work, found = importlib.import_module("timed_package.work"), Counter()
    listed = {
        "gone": ["gone:Work.outer", "work:Gone.outer", "work:Work.gone"],
        "a": ["work:Work.outer"],
        "b": ["work:Work.inner"],
    }
    operations.time_operations(found, lambda: work.now, listed, "timed_package")
    assert work.Work().outer() == 6
    assert found == {"ns.a": 1, "ns.b": 20, "calls.Work.outer": 1, "calls.Work.inner": 2}


METERED = """
import hashlib, json, threading, time
from lib.cost.meter import Meter

def spin(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass

meter = Meter()
meter.start(counts_calls=False)
spin(0.2)
with meter:
    spin(0.02)
    end = time.thread_time() + 0.2
    while time.thread_time() < end:
        hashlib.pbkdf2_hmac("sha256", b"", b"", 20_000)  # This drops the GIL.
thread = threading.Thread(target=spin, args=(0.02,))
thread.start()
thread.join()
print(json.dumps(meter.stop()))
"""


@pytest.mark.processes
def test_the_meter_counts_only_cpu_time_with_the_gil_held(tmp_path):
    variables = {"LD_PRELOAD": str(meter.build(tmp_path)), "PYTHONPATH": str(ROOT / "benchmarks")}
    output = subprocess.check_output([sys.executable, "-c", METERED], env=os.environ | variables)
    found = json.loads(output)
    assert 0.02e9 <= found["step_ns"] < found["cpu_ns"] - 0.15e9
    assert 0.02e9 <= found["threads_ns"] < found["cpu_ns"] - 0.15e9
    assert found["takes"] >= 2
