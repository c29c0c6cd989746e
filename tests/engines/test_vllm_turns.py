"""The workload ``turns`` of ``benchmarks/engines.py``, with real engines and the real router."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import vllm_mixture

from p2pkv.testing import isolation

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture(autouse=True)
def newest_vllm():
    if not vllm_mixture.is_installed():
        pytest.skip("the round busy runs under scripts/test-engines vllm-on-cpu")


@pytest.mark.filterwarnings("ignore:`torch.jit:DeprecationWarning")
def test_the_lazy_offload_copy_backend_round_trips_each_layer_of_a_block(monkeypatch):
    import torch

    monkeypatch.syspath_prepend(BENCHMARKS)
    from lib.contest.lazy_offload import PlainCopyBackend

    first = torch.arange(24).view(2, 4, 3)
    device, host, events = first.clone(), torch.zeros(2, 2, 3, dtype=first.dtype), []
    backend = PlainCopyBackend()
    backend.init(dict(zip("ab", device, strict=True)), dict(zip("ab", host, strict=True)))
    for number, (sources, targets, is_store) in enumerate(
        [([2, 3], [1, 0], True), ([1, 0], [0, 1], False)]
    ):
        backend.launch_copy(sources, targets, is_store, number, events)
        events[number][1].synchronize()
    backend.shutdown()
    assert [(number, event.query()) for number, event in events] == [(0, True), (1, True)]
    assert torch.equal(device, first[:, [2, 3, 2, 3]])


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_all_benchmark_arms_complete_every_turn_with_the_expected_hits():
    if why := isolation.why_not():
        pytest.skip(why)
    options = ["--quick", "--json", "--rounds=busy", "--workloads=turns"]
    output = subprocess.check_output([sys.executable, BENCHMARKS / "engines.py", *options])
    rows = {row["arm"]: row for row in json.loads(output.splitlines()[-1])["rows"]}
    outcomes = {arm: (row["reason"], row["failed"]) for arm, row in rows.items()}
    arms = "p2pkv", "offloading", "lazy_offload", "none", "fair", "ideal"
    assert outcomes == dict.fromkeys(arms, (None, 0))
    assert len({tuple(row["requests_by_engine"]) for row in rows.values()}) == 1
    assert sum(rows["none"]["requests_by_engine"]) == rows["none"]["requests"]
    assert all(0 < row["gpu_busy_share"] <= 1 for row in rows.values())
    found = {arm: row["found_share"] for arm, row in rows.items()}
    # The system prompt alone is 0.12 of the tokens, so sticky routing has found conversations.
    assert found["none"] > 0.4
    # The offloading holds what the engine holds, and the lazy one holds what the engine has lost.
    assert found["offloading"] == pytest.approx(found["none"], abs=0.05)
    assert found["lazy_offload"] > found["offloading"] + 0.1
    assert found["ideal"] > found["none"] + 0.1
    assert rows["p2pkv"]["metrics"]["p2pkv_loaded_blocks"] > 0
