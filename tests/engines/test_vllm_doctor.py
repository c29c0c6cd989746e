"""``p2pkv doctor --gpu`` serves its random model with a real vLLM."""

import pytest
from fakecuda.doctor import run_doctor

from p2pkv.commands.gpu import plan

pytest.importorskip("vllm")
pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_the_doctor_compares_the_tokens_of_a_hit(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("P2PKV_KEY_FILE", "/the/key/of/this/hosts/real/cluster")
    checks = [check for check in plan.LOCAL if check.name == "vLLM"]
    code, report = run_doctor(tmp_path, monkeypatch, checks)
    assert code == 0, report
    (row,) = report["rows"]
    assert (row["hits"], row["same_tokens"], row["prefix_matters"]) == (3, True, True)
    assert row["metrics"]["vllm:p2pkv_loaded_bytes"] >= 3 * 512 * 4096
