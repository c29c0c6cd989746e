"""In which order the files run, and where."""

from __future__ import annotations

import gc
import os
import sys
from collections import Counter
from collections.abc import Generator

import pytest

from p2pkv.config import host_files
from p2pkv.testing import isolation

pytest_plugins = ["tiers", "seeds", "cpu_times", "forked", "workers"]
collect_ignore = ["rdma", "engines", "upgrade", "web_servers"]
"""Scripts of their own run these. They name the files, which pytest then collects all the same."""


def pytest_configure(config: pytest.Config) -> None:
    # If this machine has joined a cluster, no client of a test may find it.
    if host_files.client_file():
        os.environ[host_files.VARIABLE] = os.devnull
    # With any of these, typer puts colour codes into the help and the errors that tests read.
    for name in ("GITHUB_ACTIONS", "FORCE_COLOR", "PY_COLORS"):
        os.environ.pop(name, None)
    gc.disable()  # Collecting the tests makes little garbage.


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None, None, None]:
    yield  # -k, -m and --tier choose
    longest_files_first(items)
    items[:] = map(in_its_place, items)


def pytest_collection_finish() -> None:
    gc.freeze()  # or each full collection would walk through thousands of tests
    gc.enable()


def longest_files_first(items: list[pytest.Item]) -> None:
    """So that no worker begins a long file when the others are about to end."""
    slow = Counter(item.path for item in items if item.get_closest_marker("slow"))
    starting = {item.path for item in items if item.get_closest_marker("processes")}
    items.sort(key=lambda item: (-slow[item.path], item.path not in starting))


def in_its_place(item: pytest.Item) -> pytest.Item:
    if not item.get_closest_marker("isolated") or isolation.inside():
        return item
    outer = Isolated.from_parent(item.parent, name=item.name)
    kept = "timeout", "isolated", "timed", "slow", "long"
    outer.own_markers.extend(mark for mark in item.iter_markers() if mark.name in kept)
    return outer


class Isolated(pytest.Item):
    """Stands for a test, and runs it by another pytest, apart from the machine's network."""

    def runtest(self) -> None:
        if why := isolation.why_not():
            pytest.skip(why)
        test = f"{self.path}::{self.nodeid.partition('::')[2]}"
        if isolation.run([sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", test]):
            pytest.fail("failed in its namespaces: see what it printed", pytrace=False)

    def reportinfo(self) -> tuple[str, int, str]:
        return str(self.path), 0, self.name
