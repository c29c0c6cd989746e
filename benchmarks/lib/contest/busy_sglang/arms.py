"""Starts the store of each arm, which gets the host memory that SGLang's own pools leave."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from lib.compare.processes import Servers, StoreFailed, cpu_seconds
from lib.compare.servers import mooncake_environment, start_mooncake_master
from p2pkv.testing.cluster import NodeProcess

from ..busy.node import Nodes
from ..busy.workloads import TOKEN_BYTES
from ..busy.workloads import Setup as NodeSetup
from . import manual
from .manual import BACKEND_CONFIG, LINKER_CONFIG, Options
from .models import MODELS
from .workloads import HICACHE_OPTIONS, IDEAL, LINKER, MOONCAKE, Setup

DEFAULT_RATIOS = {"cache": 2.0, "buffer_only": 1.2}
"""SGLang's host pool has so many times the size of its GPU's pool, by its mode."""
RUNNING_MAX, LASTING_RUNNING_MAX = 256, 12
"""SGLang reserves five recurrent states for each running request, so 64 states allow 12."""


@dataclass
class Store:
    options: Options
    """The engines get these."""
    pids: list[int] = field(default_factory=list)
    """The store's own processes."""
    node: NodeProcess | None = None
    _ended_cpu_s: float = 0.0

    def cpu_seconds(self) -> float:
        return self._ended_cpu_s + cpu_seconds(self.pids)

    def kill_node(self) -> None:
        self._ended_cpu_s, self.pids = self.cpu_seconds(), []
        self.node.kill()


def engines_of(arm: str, setup: Setup) -> int:
    return 1 if arm == IDEAL else setup.engines


def options_of(arm: str, setup: Setup, more: Options) -> Options:
    """Returns an arm's options without its store's address. Those in ``more`` replace them."""
    backend = manual.first_command(manual.HICACHE_PAGE)
    sizes = MODELS[setup.model].pool_options(
        setup.engines * (1 + setup.pools) if arm == IDEAL else 1
    )
    sizes["max_running_requests"] = LASTING_RUNNING_MAX if setup.is_lasting else RUNNING_MAX
    sizes["page_size"] = backend["page_size"]
    plain = sizes | {"enable_hierarchical_cache": True}
    if arm in (IDEAL, LINKER):
        own = manual.first_command() if arm == LINKER else {}
        return sizes | own | _without(more, "hicache")
    if arm in HICACHE_OPTIONS:
        others = _without(more, "host_memory_mode")
        return plain | HICACHE_OPTIONS[arm] | others | {"hicache_ratio": setup.pools}
    # With SGLang's default host pool, a tight host would have no memory left for Mooncake.
    if arm == MOONCAKE and setup.pools > DEFAULT_RATIOS["cache"]:
        return plain | more
    return sizes | backend | more


def _without(options: Options, word: str) -> Options:
    return {name: value for name, value in options.items() if word not in name}


def start(
    stack: ExitStack, arm: str, setup: Setup, more: Options, logs: Path, package: Path
) -> Store:
    options = options_of(arm, setup, more)
    if arm == IDEAL or arm in HICACHE_OPTIONS:
        return Store(options)
    if arm == MOONCAKE:
        return _mooncake(stack, options, setup, logs)
    nodes = Nodes(stack, NodeSetup(memory_bytes=store_bytes(options, setup)), logs, package=package)
    nodes.fill(options["page_size"] * TOKEN_BYTES)
    (node,) = nodes.processes
    return Store(with_address(options, nodes.address), [node.pid], node)


def with_address(options: Options, address: dict[str, str]) -> Options:
    name, key = (BACKEND_CONFIG, "p2pkv")
    if LINKER_CONFIG in options:
        name, key = (LINKER_CONFIG, "linker_extra_config")
    config = options[name]
    return options | {name: config | {key: config.get(key, {}) | address}}


def store_bytes(options: Options, setup: Setup) -> int:
    if LINKER_CONFIG in options:
        return setup.memory_bytes
    mode = options.get("hicache_host_memory_mode", "cache")
    ratio = options.get("hicache_ratio", DEFAULT_RATIOS[mode])
    if ratio >= setup.pools:
        raise StoreFailed(f"a host pool of {ratio} times the GPU's leaves the store no memory")
    return setup.memory_bytes - round(setup.engines * ratio * MODELS[setup.model].gpu_bytes)


def _mooncake(stack: ExitStack, options: Options, setup: Setup, logs: Path) -> Store:
    """The memory lies inside the engines, as in SGLang's manual."""
    servers = stack.enter_context(Servers(logs))
    port = start_mooncake_master(servers, sys.executable, mooncake_environment(sys.executable))
    backend = {
        "master_server_address": f"127.0.0.1:{port}",
        "metadata_server": "P2PHANDSHAKE",
        "local_hostname": "127.0.0.1",
        "protocol": "tcp",
        "global_segment_size": store_bytes(options, setup) // setup.engines,
    }
    options = options | {"hicache_storage_backend": "mooncake", BACKEND_CONFIG: backend}
    return Store(options, [servers.pid])
