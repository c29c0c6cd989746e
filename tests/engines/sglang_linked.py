"""SGLang engines with p2pkv's linker, which a test can steer while they run."""

from __future__ import annotations

import ctypes
import multiprocessing
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster
from sglang_engine import Engine
from sglang_pages import backend

from p2pkv.adapters.exclusive.policy import Policy, State
from p2pkv.testing.waiting import wait_for

CONFIG = "unified_cache_external_linker_config"
PAGE = 64
MODES = {"inclusive": State.NO_MISSES, "exclusive": State.EXCLUSIVE}
CHECKS = {
    "SGLANG_ENABLE_STRICT_MEM_CHECK_DURING_IDLE": "1",
    "SGLANG_ENABLE_TREE_CACHE_SANITY_CHECK": "1",
}
"""With these, an idle scheduler exits if a slot has leaked, or its tree is inconsistent."""


def has_outside_linkers() -> bool:
    spec = find_spec("sglang")
    factory = "srt/mem_cache/unified_cache/linker_factory.py"
    return bool(spec and spec.origin and (Path(spec.origin).parent / factory).exists())


MARKS = [
    pytest.mark.skipif(not has_outside_linkers(), reason="needs SGLang 1.0.1, for outside linkers"),
    pytest.mark.slow,
    pytest.mark.filterwarnings("default"),
    pytest.mark.timeout(900),
]


def with_linker(cluster: Cluster, **options: Any) -> dict[str, Any]:
    """Returns the arguments of the manual's first command, for this cluster."""
    sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))
    from lib.contest.busy_sglang.manual import first_command

    taught = first_command()
    assert taught["page_size"] == PAGE
    extra = {"linker_extra_config": backend(cluster, **options)["p2pkv"]}
    return taught | {CONFIG: taught[CONFIG] | extra, "variables": CHECKS}


def shared(kind: Any, *value: Any) -> Any:
    """Returns a ctypes object that the test shares with the engines that get it at their start."""
    return multiprocessing.get_context("forkserver").RawValue(kind, *value)


class Caching:
    """Overrides the policy's choice of a caching mode, which would take much traffic."""

    def __init__(self) -> None:
        self._mode = shared(ctypes.c_int, -1)

    def force(self, mode: str | None) -> None:
        """With None, the policy decides."""
        self._mode.value = list(MODES).index(mode) if mode else -1

    def __call__(self) -> None:
        own, states = Policy.state.fget, list(MODES.values())

        def state(policy: Policy) -> State:
            return own(policy) if (mode := self._mode.value) < 0 else states[mode]

        Policy.state = property(state)


class Linked(Engine):
    """``hooks`` are called in the engine's process, before it forks its schedulers."""

    def __init__(self, model: Path, log: Path, *hooks: Callable[[], None], **arguments: Any):
        self.caching = Caching()
        super().__init__(model, log, hooks=[self.caching, *hooks], **arguments)

    def wait_for_fingerprint(self) -> None:
        super().wait_for_fingerprint()
        assert "keys begin with" in self.log

    def link(self, attach: bool) -> None:
        wait_for(lambda: self.call("link", attach=attach), "the engine is not idle", 120.0)

    def wait_until_idle(self) -> None:
        """Waits for the transfers, and keeps the cache. SGLang ignores a second attachment."""
        self.link(attach=True)

    def assert_no_errors(self) -> None:
        log = self.log
        assert "Traceback" not in log, log[log.find("Traceback") - 500 :][:8000]


def parts_of(key: bytes) -> tuple[int, str]:
    """Returns the shard and the hash in the key of a page that is placed by host."""
    shard, name = key.split(b"@host}")[1].split(b".")
    return int(shard), name.decode()
