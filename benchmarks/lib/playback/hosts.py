"""Starts the nodes and the engines of a row. An engine is a fork of a process that has vLLM."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
from collections import Counter
from contextlib import ExitStack, closing
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from fleet import NODES
from modelless import PATIENT

from lib.earlier import CURRENT, variables_with
from lib.playback import disks
from lib.playback.scale import (
    BLOCK_BYTES,
    IDEAL,
    INCLUSIVE,
    LAZY_TUNED,
    P2PKV,
    TUNED_BATCH_STEPS,
    Case,
    Conditions,
)
from lib.playback.timing import TIMEOUT_S
from p2pkv.etcd_server import EtcdCluster
from p2pkv.store.objects import extent_bytes
from p2pkv.testing.cluster import Cluster

VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_TARGET_DEVICE": "cpu",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_LOGGING_STREAM": "ext://sys.stderr",
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
    "TORCH_COMPILE_DISABLE": "1",
}
OPTIONS = {
    "connect_timeout_s": 60.0,
    "lookup_wait_s": TIMEOUT_S,
    # Over shared memory, the clients' reservations would take much of such small nodes.
    "path": "tcp",
}
CACHE = PATIENT | dict.fromkeys(("transfer_timeout_s", "job_age_max_s"), TIMEOUT_S)
THREADS = {"threads": 1}
"""With one thread in each pool, its jobs end in the order in which they came."""
LOG_TAIL_CHARACTERS = 4000
ENGINE_MODULE = "lib.playback.engine"


class EngineFailed(Exception):
    """An engine's process has ended. The message has the end of its log."""


@cache
def _forks(module: str) -> Any:
    os.environ.update(VARIABLES | variables_with(CURRENT) | {"PYTHONPATH": _python_path()})
    os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([module])
    return context


def _python_path() -> str:
    paths = variables_with(CURRENT)["PYTHONPATH"], os.environ.get("PYTHONPATH")
    return os.pathsep.join(filter(None, paths))


def _write_model(*arguments: Any) -> None:
    """Runs in a fork, so that the benchmark's own process need not import transformers."""
    import_module("lib.playback.models").write_model(*arguments)


def write_model(
    folder: Path,
    kind: str,
    heads: int = 1,
    layers: int | None = None,
    *,
    module: str = ENGINE_MODULE,
) -> None:
    """``module`` is that of the engines which will be started, since they share a fork server."""
    process = _forks(module).Process(target=_write_model, args=(folder, kind, heads, layers))
    process.start()
    process.join()
    if process.exitcode:
        raise EngineFailed("the tiny model could not be written")


def _serve(module: str, pipe: Any, log: Path, *arguments: Any) -> None:
    """Starts an engine, and calls its methods for the other end of the pipe."""
    with log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    engine = import_module(module).Engine(*arguments)
    while True:
        method, given = pipe.recv()
        pipe.send(getattr(engine, method)(*given))


class EngineProcess:
    """``arguments`` are those of the class ``Engine`` in ``module``."""

    def __init__(self, log: Path, *arguments: Any, module: str = ENGINE_MODULE) -> None:
        self._log, self._arguments, self._module = log, arguments, module
        self._start()

    def _start(self) -> None:
        self._pipe, theirs = multiprocessing.Pipe()
        arguments = self._module, theirs, self._log, *self._arguments
        self._process = _forks(self._module).Process(target=_serve, args=arguments)
        self._process.start()
        theirs.close()

    def call(self, method: str, *arguments: Any) -> Any:
        try:
            self._pipe.send((method, arguments))
            return self._pipe.recv()
        except (EOFError, OSError):
            self._process.join(TIMEOUT_S)
            tail = self._log.read_text(errors="replace")[-LOG_TAIL_CHARACTERS:]
            raise EngineFailed(f"an engine has ended:\n{tail}") from None

    def replace(self) -> None:
        """Kills the engine, and starts an empty one."""
        self.close()
        self._start()

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def start_nodes(stack: ExitStack, case: Case, folder: Path) -> Cluster:
    """Starts a node for each host. Its engine finds it by the label ``host``."""
    etcd = stack.enter_context(EtcdCluster(1))
    memory = case.store_blocks * extent_bytes(BLOCK_BYTES)
    cluster = stack.enter_context(
        Cluster(0, etcd=etcd, **NODES | {"memory_limit_bytes": memory, "balance_every_s": 0})
    )
    session = {"endpoints": etcd.endpoints, "session_ttl_s": 60}
    if case.disk_tb:
        disks.build_package(folder)
    for name in (f"n{number}" for number in range(case.hosts)):
        disk = disks.settings_of(case.disk_tb, folder, folder / name) if case.disk_tb else {}
        cluster.add_node(name, wait=False, host=name, etcd=session, **disk)
    cluster.wait_settled()
    return cluster


class Hosts:
    """Each host has an engine, and a store of the arm's kind."""

    def __init__(
        self,
        stack: ExitStack,
        case: Case,
        arm: str,
        conditions: Conditions,
        longest: int,
        model: Path,
        logs: Path,
    ) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._cluster = start_nodes(stack, case, folder) if arm in (P2PKV, INCLUSIVE) else None
        options = (conditions.options or {}) | ({"late_saves": False} if arm == INCLUSIVE else {})
        blocks = case.engine_blocks + (case.store_blocks if arm == IDEAL else 0)
        sizes = blocks, longest, TUNED_BATCH_STEPS if arm == LAZY_TUNED else 1
        self.engines = []
        for name in (f"n{number}" for number in range(case.hosts)):
            log = logs / f"{'_'.join(map(str, case))}_{arm}_{name}.log"
            transfer = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
            transfer |= self._connector(case, options | {"host": name})
            engine = EngineProcess(
                log, model, *sizes, None if arm == IDEAL else transfer, conditions
            )
            self.engines.append(stack.enter_context(closing(engine)))
            if case.disk_tb and self._cluster:
                engine.call("publish_time", folder / name)

    def count_block_usage(self, case: Case) -> None:
        """Makes the engine sample the use of both caches. It needs one host, without a disk."""
        if self._cluster is not None:
            self.engines[0].call("count_block_usage", case.store_blocks)

    def _connector(self, case: Case, given: dict[str, Any]) -> dict[str, Any]:
        if (cluster := self._cluster) is None:
            size = (case.store_blocks + 1) * BLOCK_BYTES  # vLLM keeps one block empty.
            return {
                "kv_connector": "PlainCopiesConnector",
                "kv_connector_module_path": "lib.contest.lazy_offload",
                "kv_connector_extra_config": {"cpu_bytes_to_use": size, "lazy_offload": True},
            }
        options = OPTIONS | given | {"cache": CACHE | THREADS | given.get("cache", {})}
        options |= {"cluster": cluster.name, "etcd_endpoints": list(cluster.etcd.endpoints)}
        return {"kv_connector": "P2PKVConnector", "kv_connector_extra_config": options}

    def stored_blocks(self) -> int:
        """Returns the number of blocks in the nodes, or 0 for an arm without nodes."""
        if self._cluster is None:
            return 0
        with self._cluster.client(timeout=TIMEOUT_S) as kv:
            return sum(1 for _ in kv.scan_keys("kv:"))

    def disk_figures(self) -> Counter[str]:
        """Returns the sums of the nodes' disk metrics."""
        sums: Counter[str] = Counter()
        if self._cluster is not None:
            with self._cluster.client(timeout=TIMEOUT_S) as kv:
                for stats in kv.stats().values():
                    sums.update({name: n for name, n in stats.figures.items() if "disk_" in name})
        return +sums
