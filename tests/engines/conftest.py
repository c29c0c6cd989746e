"""Everything here needs an engine; scripts/test-engines installs it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path

import pytest
import tiny_model

from p2pkv.engine_fit.versions import SUPPORTED
from p2pkv.etcd_server import EtcdCluster

HERE = Path(__file__).parent
ENGINES = (*SUPPORTED, "transformers", "dynamo", "nixl")


def pytest_configure(config: pytest.Config) -> None:
    for engine in ENGINES:
        config.addinivalue_line("markers", f"{engine}: needs that engine")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A test needs the engine that its file is named after, or the one that it is marked with."""
    for item in items:
        if item.path.parent != HERE:
            continue
        item.add_marker(pytest.mark.engines)
        for engine in ENGINES:
            if engine in item.path.stem.split("_"):
                item.add_marker(engine)
            if item.get_closest_marker(engine) and find_spec(engine) is None:
                reason = f"{engine} is not installed: scripts/test-engines {engine}"
                item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture
def importable(request: pytest.FixtureRequest) -> None:
    """Lets a test import its engine into this process: SGLang needs stand-ins for a GPU's parts."""
    if request.node.get_closest_marker("sglang") and "sglang" not in sys.modules:
        sys.path.append(str(HERE / "sglang_cpu"))
        path = HERE / "sglang_cpu" / "sitecustomize.py"
        spec = spec_from_file_location("sglang_cpu", path)
        assert spec is not None
        assert spec.loader is not None
        spec.loader.exec_module(module_from_spec(spec))


@pytest.fixture(scope="session")
def etcd() -> Iterator[EtcdCluster]:
    with EtcdCluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("model")
    tiny_model.make(folder)
    return folder
