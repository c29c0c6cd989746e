"""The plugins that run the tests in parallel, fork their commands and measure their CPU time."""

import math
import os
import signal
import subprocess
import sys
from pathlib import Path

import forked
import pytest
from workers import worker_count

from p2pkv import __version__
from p2pkv.host.processes import start_time
from p2pkv.testing.waiting import wait_for

OUTCOMES = """
import os, subprocess, sys, pytest
open("collections", "a").write("x")

def test_crashes():
    os.abort()

def test_fails():
    print("its own output")
    assert [1] == [2]

@pytest.mark.long_unless("1")
@pytest.mark.parametrize("case", [1, 2])
def test_cases(case):
    assert case == 1

@pytest.mark.timed
@pytest.mark.processes
def test_child():
    print("another test's output")
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.2: pass"])
"""
LATE_FAILURE = """
import ctypes, threading, pytest

def native_crash():
    libc = ctypes.CDLL(None)
    libc.on_exit(libc.abort, None)

def thread_exception():
    (thread := threading.Thread(target=lambda: 1 / 0)).start()
    thread.join()

@pytest.fixture(scope="session")
def shared():
    yield
    {}()

def test_passes(shared):
    pass
"""
DAEMON = """
import os, time

def test_waits():
    os.system("setsid sleep 600 & echo $! $PPID >new; mv new pids")
    time.sleep(600)
"""


def start_pytest(folder, source, *arguments):
    (folder / "test_sample.py").write_text(source)
    helpers = str(Path(__file__).parents[1] / "helpers")
    command = [sys.executable, "-m", "pytest", "-ptiers", "-pworkers", "-pcpu_times", "--workers=2"]
    return subprocess.Popen(
        ["env", "--default-signal=INT", *command, f"--basetemp={folder}/temp", *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": helpers, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        stdout=subprocess.PIPE,
        text=True,
    )


@pytest.mark.parametrize(
    ("cores", "gib", "count"), [(2, 24, 6), (16, math.inf, 48), (16, 4.5, 4), (1, 0.3, 1)]
)
def test_the_number_of_workers_follows_cores_and_memory(cores, gib, count):
    assert worker_count(cores, gib * 2**30) == count


@pytest.mark.processes
def test_failures_and_crashes_reach_one_summary_and_the_other_tests_run(tmp_path):
    run = start_pytest(tmp_path, OUTCOMES, "--tier=suite", "--cpu-times=times")
    output = run.communicate()[0]
    assert run.returncode == 1
    assert "2 failed, 2 passed, 1 deselected" in output
    assert "line 6 in test_crashes" in output
    assert "its own output" in output
    assert "another test's output" not in output
    assert (tmp_path / "collections").read_text() == "x"
    times = map(str.split, (tmp_path / "times").read_text().splitlines())
    assert next(float(total) - float(own) for total, own, test in times if "child" in test) > 0.1


@pytest.mark.processes
@pytest.mark.parametrize(("failure", "code"), [("native_crash", -6), ("thread_exception", 1)])
def test_a_failure_while_a_worker_exits_fails_the_run(tmp_path, failure, code):
    run = start_pytest(tmp_path, LATE_FAILURE.format(failure))
    assert f"exited with code {code} after this test" in run.communicate()[0]
    assert run.returncode == 1


@pytest.mark.processes
def test_coverage_includes_the_lines_that_workers_run(tmp_path):
    source = "def test_runs():\n    print()\n"
    run = start_pytest(tmp_path, source, "-ppytest_cov", "--cov=.", "--cov-fail-under=100")
    assert "Total coverage: 100.00%" in run.communicate()[0]


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_leaves_no_process(tmp_path, number):
    run = start_pytest(tmp_path, DAEMON)
    wait_for((tmp_path / "pids").exists)
    pids = list(map(int, (tmp_path / "pids").read_text().split()))
    assert all(map(start_time, pids))
    run.send_signal(number)
    run.communicate()
    assert run.returncode == pytest.ExitCode.INTERRUPTED
    assert not any(map(start_time, pids))


@pytest.mark.processes
def test_a_command_starts_cold_once_and_is_forked_afterwards(tmp_path, monkeypatch):
    command, cold, execute = [sys.executable, "-m", "p2pkv", "--version"], [], forked._execute
    monkeypatch.setattr(forked, "_used", tmp_path)
    monkeypatch.setattr(forked, "_execute", lambda *a: cold.append(a[1]) or execute(*a))
    for _ in range(3):
        assert subprocess.check_output(command, text=True) == f"{__version__}\n"
    assert cold.count(command) == 1
