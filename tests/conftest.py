"""What the markers do, and in which order the files run."""

from __future__ import annotations

import gc
import inspect
import sys
from collections import Counter
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings

from p2pkv.testing import isolation

WAITING = {"asyncio", "socket", "subprocess", "threading", "time", "zmq", "Cluster", "EtcdCluster"}
"""A file that imports one of these has to do with more than computing."""

collect_ignore = ["rdma"]  # scripts/test-rdma runs these in a guest.

# By default Hypothesis fails an example that takes 200 ms, and a strategy that seems slow.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "isolated: runs in namespaces of its own; needs root")
    config.addinivalue_line("markers", "quick: only computes, and not for long; set by itself")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None, None, None]:
    for item in filter(is_quick, items):
        item.add_marker("quick")
    yield  # -k and -m choose
    longest_files_first(items)
    items[:] = map(in_its_place, items)


def pytest_collection_finish() -> None:
    gc.freeze()  # or each full collection would walk through thousands of tests


def is_quick(item: pytest.Function) -> bool:
    marked = any(map(item.get_closest_marker, ("slow", "engines", "isolated")))
    waits = inspect.iscoroutinefunction(item.obj) or WAITING & vars(item.module).keys()
    return not marked and not waits


def longest_files_first(items: list[pytest.Item]) -> None:
    """So that no worker begins a long file when the others are about to end."""
    slow = Counter(item.path for item in items if item.get_closest_marker("slow"))
    quick = {item.path for item in items if item.get_closest_marker("quick")}
    items.sort(key=lambda item: (-slow[item.path], item.path in quick))


def in_its_place(item: pytest.Item) -> pytest.Item:
    if not item.get_closest_marker("isolated") or isolation.inside():
        return item
    outer = Isolated.from_parent(item.parent, name=item.name)
    outer.own_markers.extend(item.iter_markers("timeout"))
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
