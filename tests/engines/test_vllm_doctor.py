"""``p2pkv doctor --gpu`` serves its random model with a real vLLM."""

import json

import pytest

from p2pkv.commands.gpu import plan
from p2pkv.commands.gpu.run import check_gpus

pytest.importorskip("vllm")
pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_the_doctor_compares_the_tokens_of_a_hit(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("P2PKV_KEY_FILE", "/the/key/of/this/hosts/real/cluster")
    setup, path = plan.GpuSetup(largest=plan.MIB, stand_in=plan.STAND_IN), tmp_path / "report"
    checks = [check for check in plan.LOCAL if check.name == "vLLM"]
    assert check_gpus(setup, path, as_json=False, checks=checks) == 0, path.read_text()
    (row,) = json.loads(path.read_text())["rows"]
    assert (row["hits"], row["same_tokens"], row["prefix_matters"]) == (3, True, True)
    assert row["metrics"]["vllm:p2pkv_loaded_bytes"] >= 3 * 512 * 4096


@pytest.mark.long
def test_the_doctor_compares_a_busy_engine_with_and_without_the_connector(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    setup, path = plan.GpuSetup(largest=plan.MIB, stand_in=plan.STAND_IN), tmp_path / "report"
    checks = [check for check in plan.LOCAL if check.name == "busy vLLM"]
    assert check_gpus(setup, path, as_json=False, checks=checks) == 0, path.read_text()
    without, ours, compared = json.loads(path.read_text())["rows"]
    assert compared["relative_throughput"] == ours["tokens_per_s"] / without["tokens_per_s"]
    assert compared["relative_itl_p99"] == ours["itl_p99_ms"] / without["itl_p99_ms"]
    assert compared["saved_blocks"] > 0
