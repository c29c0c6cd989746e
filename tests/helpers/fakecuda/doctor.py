"""Runs ``p2pkv doctor --gpu`` on two mock GPUs."""

import json
import os
from pathlib import Path

from p2pkv.commands.gpu import plan
from p2pkv.commands.gpu.run import check_gpus

MOCK = "fakecuda.framework:FakeFramework"


def run_doctor(folder, monkeypatch, checks=None, *, framework=MOCK, **setup):
    """Returns the exit code and the report."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
    setup, path = plan.GpuSetup(largest=plan.MIB, framework=framework, **setup), folder / "report"
    code = check_gpus(setup, path, as_json=False, checks=checks)
    return code, json.loads(path.read_text())
