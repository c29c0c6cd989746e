"""Starts ``vllm serve`` on the GPU, with the store of an arm."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from lib.compare.processes import StoreFailed, connects, cpu_seconds, free_port
from lib.compare.servers import SHIPPED
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.waiting import wait_for

from ..busy.chat import Chat, Exchange
from ..busy.report import counters_in
from ..busy.turns import Turn
from ..busy.workloads import LAZY_OFFLOAD, MODEL, OFFLOADING, Setup
from ..report import BASELINE
from ..serving import DIRECTLY, METRICS_TIMEOUT_S, START_TIMEOUT_S
from . import model

OURS = "p2pkv"
ARMS = (OURS, OFFLOADING, LAZY_OFFLOAD, BASELINE)
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "VLLM_NO_USAGE_STATS": "1", "VLLM_HOST_IP": "127.0.0.1"}
LOG_LINES = 30


class Sizes(NamedTuple):
    """The memory of an engine's store, and the capacity of its own cache."""

    store_bytes: int
    cache_tokens: int = model.CACHE_TOKENS
    context_tokens: int = 33_000


def transfer_config(arm: str, store_bytes: int) -> dict[str, Any] | None:
    """Returns the README's flag for p2pkv. The rivals save generated tokens too, as p2pkv does."""
    if arm == BASELINE:
        return None
    if arm == OURS:
        return {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
    connector, options = {
        OFFLOADING: ("OffloadingConnector", {"offload_prompt_only": False}),
        LAZY_OFFLOAD: ("SimpleCPUOffloadConnector", {"lazy_offload": True}),
    }[arm]
    options |= {"cpu_bytes_to_use": store_bytes}
    return {"kv_connector": connector, "kv_role": "kv_both", "kv_connector_extra_config": options}


def start_node(stack: ExitStack, memory_bytes: int) -> Cluster:
    """Starts one node with the settings of ``p2pkv up``."""
    settings = SHIPPED | {"memory_limit_bytes": memory_bytes, "prefault": True}
    cluster = stack.enter_context(Cluster(0, **settings))
    # A Cluster would give the node a shorter session in etcd than it ships with.
    cluster.add_node(wait=False, etcd={"endpoints": cluster.etcd.endpoints})
    cluster.wait_settled(timeout_s=START_TIMEOUT_S)
    return cluster


def write_model(folder: Path) -> None:
    """Writes the model once for all engines, which then share their compiled kernels."""
    (folder / MODEL).mkdir(parents=True)
    (folder / MODEL / "config.json").write_text(json.dumps(model.CONFIG))


class GpuEngine:
    """One server and its store, which the stack ends. ``options`` are further words for vLLM.

    ``folder`` gets its log, and must be a new one in the folder of ``write_model``.
    """

    def __init__(
        self, stack: ExitStack, arm: str, sizes: Sizes, folder: Path, options: Sequence[str]
    ) -> None:
        self.arm, self._port, self._log = arm, free_port(), folder / "vllm.log"
        self.url = f"http://127.0.0.1:{self._port}"
        variables, self.node_pids = os.environ | ENVIRONMENT, []
        if arm == OURS:
            cluster = start_node(stack, sizes.store_bytes)
            self.node_pids = [node.pid for node in cluster]
            variables["P2PKV_CLUSTER"] = cluster.name
            variables["P2PKV_ETCD__ENDPOINTS"] = ",".join(cluster.etcd.endpoints)
        model_folder = folder.parent / MODEL
        command = [sys.executable, "-m", "vllm.entrypoints.cli.main", "serve", str(model_folder)]
        folder.mkdir()
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [*command, *self._arguments(sizes), *options],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        stack.callback(self._kill)

    def _arguments(self, sizes: Sizes) -> list[str]:
        arguments = [
            f"--served-model-name={MODEL}",
            "--host=127.0.0.1",
            f"--port={self._port}",
            "--load-format=dummy",
            "--skip-tokenizer-init",
            "--disable-uvicorn-access-log",
            "--max-num-seqs=256",
            f"--max-model-len={sizes.context_tokens}",
            f"--kv-cache-memory-bytes={sizes.cache_tokens * model.TOKEN_BYTES}",
            # vLLM requires this share to be free, although the cache's size is given.
            "--gpu-memory-utilization=0.05",
        ]
        if transfer := transfer_config(self.arm, sizes.store_bytes):
            arguments.append(f"--kv-transfer-config={json.dumps(transfer)}")
        return arguments

    def _kill(self) -> None:
        """Waits for the engine's core too, since the next engines need its GPU memory."""
        with suppress(psutil.NoSuchProcess, ProcessLookupError):
            children = psutil.Process(self._process.pid).children(recursive=True)
            os.killpg(self._process.pid, signal.SIGKILL)
            wait_for(lambda: not any(map(_is_alive, children)), "vLLM's processes end")
        self._process.wait()

    def wait_until_up(self) -> None:
        def has_started_or_ended() -> bool:
            return self._process.poll() is not None or self._is_healthy()

        wait_for(has_started_or_ended, f"the engine of {self.arm} starts", START_TIMEOUT_S)
        if self._process.poll() is not None:
            lines = self._log.read_text(errors="replace").splitlines()
            own = [line for line in lines if "EngineCore" in line] or lines
            raise StoreFailed("\n".join([f"{self.arm} did not start:", *own[-LOG_LINES:]]))

    def _is_healthy(self) -> bool:
        with suppress(OSError):  # vLLM binds its port long before it serves.
            return connects(self._port) and bool(self._get("health") == "")
        return False

    def _get(self, page: str) -> str:
        with DIRECTLY.open(f"{self.url}/{page}", timeout=METRICS_TIMEOUT_S) as response:
            return response.read().decode()

    @property
    def core_pid(self) -> int:
        children = psutil.Process(self._process.pid).children(recursive=True)
        return next(each.pid for each in children if "EngineCore" in " ".join(each.cmdline()))

    def counters(self) -> Counter[str]:
        """Returns vLLM's counters, and the CPU seconds of the engine's core and of its node."""
        counts = counters_in(self._get("metrics"))
        counts["engine_cpu_s"] = cpu_seconds([self.core_pid])
        counts["node_cpu_s"] = cpu_seconds(self.node_pids)
        return counts

    def ask(self, prompts: Sequence[list[int]], answer_tokens: int = 1) -> list[Exchange]:
        """Sends the prompts all at once."""
        turns = [Turn(str(at), prompt, answer_tokens) for at, prompt in enumerate(prompts)]
        return played(Chat(self.url, [], Setup(clients_per_engine=len(turns))), turns)


def played(chat: Chat, turns: Sequence[Turn]) -> list[Exchange]:
    """Plays the turns. Raises StoreFailed if one fails."""
    exchanges = chat.play(turns)
    if errors := [each.error for each in exchanges if each.error]:
        raise StoreFailed(f"{len(errors)} requests failed: {errors[0]}")
    return exchanges


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    return False
