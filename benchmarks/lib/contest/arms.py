"""The stores under comparison. Each class starts a store, and an ExitStack stops it."""

from __future__ import annotations

import importlib.util
import json
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from lib.compare.processes import Servers, StoreFailed, connects, free_port
from lib.compare.servers import (
    SHIPPED,
    mooncake_environment,
    start_mooncake_master,
    start_mooncake_storage,
)
from lib.compare.work import MIB
from lib.earlier import variables_for
from p2pkv.testing.cluster import Cluster

from . import workloads
from .conversations import BLOCK_TOKENS
from .report import BASELINE


class Connection(NamedTuple):
    """How an engine is told of a store."""

    connector: str = ""
    options: dict[str, Any] | None = None
    environment: dict[str, str] | None = None
    stand_ins: tuple[str, ...] = ()
    """The functions of ``p2pkv.testing.vllm_cpu`` without which the connector needs a GPU."""
    module: str | None = None
    """vLLM imports the connector from this module, unless it knows the connector's name."""

    def transfer_config(self) -> dict[str, Any] | None:
        """Returns vLLM's ``kv_transfer_config``, or None without a store."""
        if not self.connector:
            return None
        return {
            "kv_connector": self.connector,
            "kv_connector_module_path": self.module,
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": self.options,
        }


class Store(Protocol):
    def connection(self) -> Connection:
        """Is called once for each engine."""


class NoStore:
    def __init__(self, stack: ExitStack, folder: Path, memory_bytes: int) -> None:
        """There is nothing to start."""

    def connection(self) -> Connection:
        return Connection()


class Offloading:
    """vLLM's own offloading to host memory. It has no process, and each engine has its own."""

    def __init__(self, stack: ExitStack, folder: Path, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes

    def connection(self) -> Connection:
        return offloading_connection(self._memory_bytes, "PlainCopiesSpec")


def offloading_connection(memory_bytes: int, spec: str, **more: Any) -> Connection:
    """``spec`` names a class of the module ``offloading``, and ``more`` are further options."""
    options = {
        "cpu_bytes_to_use": memory_bytes,
        "spec_name": spec,
        "spec_module_path": "lib.contest.offloading",
    }
    return Connection("OffloadingConnector", options | more)


def file_tier_connection(memory_bytes: int, folder: Path, **more: Any) -> Connection:
    """vLLM's offloading then also writes each block to the folder, and never deletes one."""
    tiering = {
        "spec_module_path": f"{__package__}.file_tier",
        "secondary_tiers": [{"type": "fs", "root_dir": str(folder)}],
    }
    return offloading_connection(memory_bytes, "TieringSpec", **tiering, **more)


def lazy_offload_connection(memory_bytes: int) -> Connection:
    """vLLM's SimpleCPUOffloadConnector then saves a block only when its eviction is near."""
    options = {"cpu_bytes_to_use": memory_bytes, "lazy_offload": True}
    return Connection("PlainCopiesConnector", options, module="lib.contest.lazy_offload")


def fair_connection(blocks: int, **server: Any) -> Connection:
    """Engines share this store if they have the options of ``fair_store.start_server``."""
    return Connection("FairConnector", {"blocks": blocks} | server, module="lib.contest.fair")


class P2PKV:
    """One node on the engines' host, which takes its memory at once, as after ``p2pkv init``.

    The connector gets ``options``.
    """

    def __init__(self, stack: ExitStack, folder: Path, memory_bytes: int, **options: Any) -> None:
        cluster = Cluster(1, memory_limit_bytes=memory_bytes, prefault=True, **SHIPPED)
        self._cluster = stack.enter_context(cluster)
        self._options = options

    def connection(self) -> Connection:
        endpoints = ",".join(self._cluster.etcd.endpoints)
        options = {"etcd_endpoints": endpoints, "cluster": self._cluster.name}
        return Connection("P2PKVConnector", options | self._options)


class EarlierP2PKV(P2PKV):
    """The arm p2pkv, whose engines take the connector from the folder ``package``."""

    def __init__(self, package: Path, stack: ExitStack, folder: Path, memory_bytes: int) -> None:
        super().__init__(stack, folder, memory_bytes)
        self._package = package

    def connection(self) -> Connection:
        return super().connection()._replace(environment=variables_for(self._package))


class LMCache:
    """LMCache's server on the engines' host, with its memory shared with them.

    With the ``transfer_mode`` lmcache_driven the server makes the copies, as it does for a GPU.
    """

    ENVIRONMENT = (("LMCACHE_TRACK_USAGE", "false"), ("LMCACHE_DISABLE_BANNER", "1"))

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        memory_bytes: int,
        block_tokens: int = BLOCK_TOKENS,
        transfer_mode: str = "auto",
    ) -> None:
        _need("lmcache")
        self._environment = dict(self.ENVIRONMENT, LMCACHE_MP_TRANSFER_MODE=transfer_mode)
        self._port, web = free_port(), free_port()
        segment = Path(f"/dev/shm/lmcache_l1_pool_contest_{os.getpid()}")
        stack.callback(segment.unlink, missing_ok=True)
        servers = stack.enter_context(Servers(folder))
        command = [
            sys.executable,
            "-m",
            "lmcache.cli.main",
            "server",
            "--host=127.0.0.1",
            f"--port={self._port}",
            "--http-host=127.0.0.1",
            f"--http-port={web}",
            f"--chunk-size={block_tokens}",
            f"--l1-size-gb={memory_bytes / (1 << 30)}",
            "--eviction-policy=LRU",
            "--supported-transfer-mode=auto",
            "--no-l1-use-lazy",
            f"--shm-name={segment.name}",
        ]
        servers.start(command, **dict(self.ENVIRONMENT))
        servers.wait(lambda: connects(web), "lmcache server")
        with segment.open("r+b") as pool:  # It has its memory, as after its first minutes.
            pool.writelines(bytes(MIB) for _ in range(memory_bytes // MIB))

    def connection(self) -> Connection:
        options = {
            "lmcache.mp.host": "tcp://127.0.0.1",
            "lmcache.mp.port": self._port,
        }
        stand_ins = ("make_llvmlite_plain",)
        return Connection("LMCacheMPConnector", options, self._environment, stand_ins)


class Mooncake:
    """A master, and memory inside each engine, which is the default of vLLM's connector.

    With ``standalone``, a storage process holds the memory, and engines reach it by TCP. Mooncake
    has no setting that keeps its transfer ports on loopback.
    """

    def __init__(
        self, stack: ExitStack, folder: Path, memory_bytes: int, standalone: bool = False
    ) -> None:
        _need("mooncake")
        servers = stack.enter_context(Servers(folder))
        self._environment = mooncake_environment(sys.executable)
        master = start_mooncake_master(servers, sys.executable, self._environment)
        self.master_pid = servers.pid
        if standalone:
            start_mooncake_storage(servers, sys.executable, self._environment, master, memory_bytes)
        settings = {
            "mode": "standalone-store" if standalone else "embedded",
            "global_segment_size": 0 if standalone else memory_bytes,
            "local_buffer_size": "128MB",
            "protocol": "tcp",
            "metadata_server": "P2PHANDSHAKE",
            "master_server_address": f"127.0.0.1:{master}",
        }
        self._settings = folder / "mooncake.json"
        self._settings.write_text(json.dumps(settings))

    def connection(self, **more: Any) -> Connection:
        options = {"lookup_rpc_port": free_port()}  # the name of a socket file, one for each engine
        environment = self._environment | {"MOONCAKE_CONFIG_PATH": str(self._settings)}
        stand_ins = ("stand_in_for_cuda_events",)
        return Connection("MooncakeStoreConnector", options | more, environment, stand_ins)


def _need(module: str) -> None:
    if importlib.util.find_spec(module) is None:
        raise StoreFailed(f"{module} is not installed; see benchmarks/engines.md")


Arms = dict[str, Callable[[ExitStack, Path, int], Store]]

ARMS: Arms = {
    BASELINE: NoStore,
    "p2pkv": P2PKV,
    "lmcache": LMCache,
    "mooncake": Mooncake,
    "p2pkv-tcp": partial(P2PKV, path="tcp"),
    "lmcache-driven": partial(LMCache, transfer_mode="lmcache_driven"),
    "mooncake-tcp": partial(Mooncake, standalone=True),
    "offloading": Offloading,
}
ARMS_IN_TIGHT_MEMORY: Arms = {
    BASELINE: NoStore,
    "p2pkv": P2PKV,
    "p2pkv-prompts": partial(P2PKV, save_generated=False),
    "offloading": Offloading,
    "lmcache": partial(LMCache, block_tokens=workloads.BLOCK_TOKENS),
    "mooncake": Mooncake,
}
USUAL_ARMS = (BASELINE, "p2pkv", "lmcache", "mooncake")
