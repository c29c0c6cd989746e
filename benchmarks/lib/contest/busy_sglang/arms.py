"""Starts the store of each arm, which gets the host memory that SGLang's own pools leave."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from lib.compare.processes import Servers, StoreFailed
from lib.compare.servers import mooncake_environment, start_mooncake_master

from ..busy.node import Nodes
from ..busy.workloads import TOKEN_BYTES
from ..busy.workloads import Setup as NodeSetup
from . import manual
from .manual import BACKEND_CONFIG, Options
from .workloads import GPU_BYTES, HICACHE_OPTIONS, MOONCAKE, Setup

DEFAULT_RATIOS = {"cache": 2.0, "buffer_only": 1.2}
"""SGLang's host pool has so many times the size of its GPU's pool, by its mode."""


class Store(NamedTuple):
    options: Options
    """The engines get these."""
    pids: list[int]
    """The store's own processes."""


def start(
    stack: ExitStack, arm: str, setup: Setup, more: Options, logs: Path, package: Path
) -> Store:
    """``more`` has options of SGLang that replace those of the arm."""
    ours = manual.first_command()
    plain = {name: ours[name] for name in ("page_size", "enable_hierarchical_cache")}
    if arm in HICACHE_OPTIONS:
        others = {name: value for name, value in more.items() if "host_memory_mode" not in name}
        return Store(plain | HICACHE_OPTIONS[arm] | others | {"hicache_ratio": setup.pools}, [])
    if arm == MOONCAKE:
        return _mooncake(stack, plain | more, setup, logs)
    return _p2pkv(stack, ours | more, setup, logs, package)


def store_bytes(options: Options, setup: Setup) -> int:
    mode = options.get("hicache_host_memory_mode", "cache")
    ratio = options.get("hicache_ratio", DEFAULT_RATIOS[mode])
    if ratio >= setup.pools:
        raise StoreFailed(f"a host pool of {ratio} times the GPU's leaves the store no memory")
    return setup.memory_bytes - round(setup.engines * ratio * GPU_BYTES)


def _p2pkv(stack: ExitStack, options: Options, setup: Setup, logs: Path, package: Path) -> Store:
    nodes = Nodes(stack, NodeSetup(memory_bytes=store_bytes(options, setup)), logs, package=package)
    nodes.fill(options["page_size"] * TOKEN_BYTES)
    backend = options[BACKEND_CONFIG]
    backend = backend | {"p2pkv": backend.get("p2pkv", {}) | nodes.address}
    return Store(options | {BACKEND_CONFIG: backend}, [node.pid for node in nodes.processes])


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
