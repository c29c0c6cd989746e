"""The pytest plugin that measures each test's CPU time, including that of its child processes.

A test's duration says little, since the workers compete for the cores. A shared fixture counts for
the tests that start and stop it. A process that outlives its parent is not counted.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from pathlib import Path

import pytest

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def tree_ticks(pid: int) -> int:
    """Returns the CPU time of a process and of all its descendants, running or reaped."""
    process = Path(f"/proc/{pid}")
    try:
        fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
        children = [child for task in (process / "task").iterdir() for child in _children(task)]
    except OSError:
        return 0
    # These are utime, stime, cutime and cstime of proc(5).
    return sum(map(int, fields[11:15])) + sum(map(tree_ticks, children))


def _children(task: Path) -> list[int]:
    try:
        return list(map(int, (task / "children").read_bytes().split()))
    except OSError:  # The thread has exited.
        return []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--cpu-times",
        metavar="FILE",
        type=Path,
        help="append each test's CPU seconds to FILE: in total, and in pytest's own process",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if (path := item.config.getoption("cpu_times")) is None:
        return (yield)
    ticks, own_s = tree_ticks(os.getpid()), sum(os.times()[:2])
    result = yield
    total_s = (tree_ticks(os.getpid()) - ticks) / TICKS_PER_S
    with path.open("a") as file:
        file.write(f"{total_s:.2f}\t{sum(os.times()[:2]) - own_s:.2f}\t{item.nodeid}\n")
    return result
