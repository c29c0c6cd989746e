"""The benchmarks run, with real servers; the client does not grow."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parent.parent.parent / "benchmarks"


def run(script: str, *arguments: str) -> str:
    command = [sys.executable, str(BENCHMARKS / "run.py"), script, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=460, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_the_transfer_benchmark_runs_all_parts_and_verifies_the_bytes(tmp_path: Path) -> None:
    file = tmp_path / "out.json"
    stores = "p2pkv-auto,p2pkv-tcp,p2pkv-zmq,memcpy,socket"
    text = run("transfers/peers.py", "--quick", "--stores", stores, "--json", str(file))
    rows = json.loads(file.read_text())["rows"]
    parts = {"calls", "sequences", "pieces", "clients", "spin", "asyncio", "copies"}
    assert {r["part"] for r in rows} == parts
    stored = [r for r in rows if r["store"] not in ("memcpy", "socket")]
    moved = [r for r in stored if r["workload"] not in ("exists", "match")]
    assert all(r["verified"] > 0 for r in moved)
    assert "two copies, batch_put" in text


@pytest.mark.long
def test_client_and_node_resource_usage_stays_flat_in_a_soak_run() -> None:
    counts = [
        "--operations",
        "6000",
        "--connects",
        "48",
        "--killed-clients",
        "12",
        "--deaths",
        "12",
    ]
    text = run("leaks/soak.py", *counts)
    assert text.count("flat") >= 20
