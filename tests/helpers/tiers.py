"""The pytest plugin that sorts tests into tiers by their marks, and checks those marks.

A test without marks runs in the suite and in the quick tier, so none is left out by accident. A
test that lacks a mark which it needs fails, and is told which.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

MARKS = {
    "processes": "starts processes, so the quick tier leaves it out",
    "quick": "belongs to the quick tier although it starts processes",
    "timed": "depends on a short timer, so it runs after the others, when the machine is calm",
    "long": "runs only in scripts/test --all",
    "long_unless(*ids)": "is long, except for the cases that match these patterns",
    "slow": "takes several seconds, so its file is begun early",
    "isolated": "runs in namespaces of its own, and needs root",
    "engines": "needs an inference engine; scripts/test-engines runs it",
    "upgrade": "needs the previous release; scripts/test-upgrade runs it",
}
ELSEWHERE = {"engines", "upgrade"}
TIERS = {
    "all": lambda marks: True,
    "quick": lambda marks: (
        not marks & {"long", *ELSEWHERE} and ("quick" in marks or "processes" not in marks)
    ),
    "suite": lambda marks: not marks & {"long", *ELSEWHERE},
    "untimed": lambda marks: not marks & {"timed", "long", *ELSEWHERE},
    "timed": lambda marks: "timed" in marks and not marks & {"long", *ELSEWHERE},
    "long": lambda marks: "long" in marks and not marks & ELSEWHERE,
}
"""The last three have each test once. The suite consists of ``untimed`` and ``timed``."""
_STARTS = {"subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"}

_running: pytest.Item | None = None
_lacking: dict[str, str] = {}


def require(mark: str, why: str) -> None:
    """Fails the running test at its end, unless it has this mark."""
    if _running is not None and not _marks(_running) & {mark, *ELSEWHERE}:
        _lacking.setdefault(mark, why)


def _marks(item: pytest.Item) -> set[str]:
    marks = {mark.name for mark in item.iter_markers()}
    return marks | {"processes"} if "isolated" in marks else marks


def _audit(event: str, _: object) -> None:
    if event in _STARTS:
        require("processes", "it starts a process")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=list(TIERS), help="run only the tests of this tier")


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in MARKS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")
    sys.addaudithook(_audit)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spares the small tiers the import of files that cannot have their tests."""
    tier = config.getoption("tier")
    if tier in ("timed", "long") and collection_path.match("test_*.py"):
        return f"mark.{tier}" not in collection_path.read_text() or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Generator[None, object, object]:
    cases = yield
    if cases and isinstance(cases, list) and (mark := cases[0].get_closest_marker("long_unless")):
        kept = [[case for case in cases if fnmatchcase(case.callspec.id, id)] for id in mark.args]
        assert all(kept), f"{name}: one of {mark.args} matches no case"
        for case in set(cases).difference(*kept):
            case.add_marker("long")
    return cases


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, None, None]:
    yield  # A directory's conftest.py adds marks.
    if includes := TIERS.get(config.getoption("tier")):
        config.hook.pytest_deselected(items=[i for i in items if not includes(_marks(i))])
        items[:] = [item for item in items if includes(_marks(item))]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, None, None]:
    global _running
    _running = item
    _lacking.clear()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    global _running
    try:
        yield
    finally:
        _running = None
    for mark, why in _lacking.items():
        pytest.fail(f"this test needs the mark `{mark}`, since {why}", pytrace=False)
