"""Starts the nodes and the engines of a row. An engine is a fork of a process that has vLLM."""

from __future__ import annotations

import multiprocessing
import os
from contextlib import ExitStack, closing
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from fleet import NODES
from modelless import PATIENT

import p2pkv
from lib.earlier import variables_with
from lib.playback.scale import BLOCK_BYTES, Case, Conditions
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


class EngineFailed(Exception):
    """An engine's process has ended. The message has the end of its log."""


@cache
def _forks() -> Any:
    os.environ.update(VARIABLES | variables_with(Path(p2pkv.__file__).parents[1]))
    os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["lib.playback.engine"])
    return context


def _call(function: str, *arguments: Any) -> None:
    """Runs in a fork, so that the benchmark's own process need not import vLLM."""
    getattr(import_module("lib.playback.engine"), function)(*arguments)


def write_model(folder: Path) -> None:
    process = _forks().Process(target=_call, args=("write_model", folder))
    process.start()
    process.join()
    if process.exitcode:
        raise EngineFailed("the tiny model could not be written")


class EngineProcess:
    """``arguments`` are those of ``engine.Engine``."""

    def __init__(self, log: Path, *arguments: Any) -> None:
        self._log, self._arguments = log, arguments
        self._start()

    def _start(self) -> None:
        self._pipe, theirs = multiprocessing.Pipe()
        arguments = "serve", theirs, self._log, *self._arguments
        self._process = _forks().Process(target=_call, args=arguments)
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


class Hosts:
    """Each host has a node and an engine, which find each other by the label ``host``."""

    def __init__(
        self,
        stack: ExitStack,
        case: Case,
        conditions: Conditions,
        longest: int,
        model: Path,
        logs: Path,
    ) -> None:
        names = [f"n{number}" for number in range(case.hosts)]
        etcd = stack.enter_context(EtcdCluster(1))
        memory = case.store_blocks * extent_bytes(BLOCK_BYTES)
        self.cluster = stack.enter_context(
            Cluster(0, etcd=etcd, **NODES | {"memory_limit_bytes": memory, "balance_every_s": 0})
        )
        session = {"endpoints": etcd.endpoints, "session_ttl_s": 60}
        for name in names:
            self.cluster.add_node(name, wait=False, host=name, etcd=session)
        self.cluster.wait_settled()
        given = conditions.options or {}
        options = OPTIONS | given | {"cache": CACHE | THREADS | given.get("cache", {})}
        options |= {"cluster": self.cluster.name, "etcd_endpoints": list(etcd.endpoints)}
        self.engines = []
        for name in names:
            log = logs / f"{'_'.join(f'{field:g}' for field in case)}_{name}.log"
            own = options | {"host": name}
            engine = EngineProcess(log, model, case.engine_blocks, longest, own, conditions)
            self.engines.append(stack.enter_context(closing(engine)))

    def stored_blocks(self) -> int:
        with self.cluster.client(timeout=TIMEOUT_S) as kv:
            return sum(1 for _ in kv.scan_keys("kv:"))
