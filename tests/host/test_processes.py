"""Whether the process that made something still runs."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from p2pkv.host.processes import start_time
from p2pkv.testing.waiting import wait_for

DEAD_PID = 2**22 + 1  # above the kernel's limit


def test_a_process_keeps_its_start_time() -> None:
    started = start_time(os.getpid())
    assert started
    assert start_time(os.getpid()) == started


def test_a_dead_process_has_no_start_time() -> None:
    assert start_time(DEAD_PID) is None


@pytest.mark.processes
def test_a_zombie_has_no_start_time() -> None:
    """It is there until its parent asks for it, and holds nothing any more."""
    child = subprocess.Popen([sys.executable, "-c", ""])
    wait_for(lambda: start_time(child.pid) is None, "it does not end")
    os.kill(child.pid, 0)  # still there
    assert child.wait() == 0
