"""What the markers do."""

from __future__ import annotations

import sys

import pytest

from p2pkv.testing import isolation


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "isolated: runs in namespaces of its own; needs root")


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


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for n, item in enumerate(items):
        if item.get_closest_marker("isolated") and not isolation.inside():
            items[n] = Isolated.from_parent(item.parent, name=item.name)
            items[n].own_markers = list(item.iter_markers("timeout"))
