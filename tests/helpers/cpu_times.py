"""The pytest plugin that measures each test's CPU time, including that of its child processes.

A test's duration says little, since the workers compete for the cores. A shared fixture counts for
the tests that start and stop it. A process that outlives its parent is not counted.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from pathlib import Path

import pytest
from process_tree import cpu_seconds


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
    before_s, own_s = cpu_seconds(os.getpid()), sum(os.times()[:2])
    result = yield
    total_s = cpu_seconds(os.getpid()) - before_s
    with path.open("a") as file:
        file.write(f"{total_s:.2f}\t{sum(os.times()[:2]) - own_s:.2f}\t{item.nodeid}\n")
    return result
