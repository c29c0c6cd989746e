"""Starts and drives ``vllm serve`` and its load generator, which are forks of ``forks``."""

from __future__ import annotations

import json
import mmap
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from lib.compare.processes import BENCHMARKS, StoreFailed, connects, free_port
from p2pkv.testing.waiting import wait_for

from ..arms import Connection
from ..serving import DIRECTLY, ENVIRONMENT, START_TIMEOUT_S, UNWANTED_VARIABLES
from .hosts import Host
from .report import counters_in
from .steps import StepCounters
from .turns import RANK_HEADER
from .workloads import BLOCK_TOKENS, MODEL, MODEL_TOKENS_MAX, TOKEN_BYTES, Setup, model_folder

ANSWER_TIMEOUT_S = 60.0
POLL_S = 0.05
ANY_NUMA_NODE = {"VLLM_CPU_SIM_MULTI_NUMA": "0"}
"""Unless this variable has some value, vLLM on a CPU needs a NUMA node for each rank."""

C = TypeVar("C", bound=StepCounters)


def mapped(kind: type[C], path: Path, gpu_slowdown: float) -> C:
    """Returns counters that lie in a new file, which an engine then maps too."""
    with path.open("w+b") as file:
        file.write(kind(gpu_slowdown))
        file.flush()
        return kind.from_buffer(mmap.mmap(file.fileno(), 0))


def _failure(what: str, log: Path) -> StoreFailed:
    errors = re.findall(r"\b\w*(?:Error|Exception): .*", log.read_text(errors="replace"))
    return StoreFailed(f"{what}: {errors[0] if errors else '--logs keeps its log'}")


class Fork:
    def __init__(self, pid: int, log: Path) -> None:
        self._pid, self._log = pid, log

    @property
    def has_ended(self) -> bool:
        return not Path(f"/proc/{self._pid}").exists()

    def wait_for(self, condition: Callable[[], bool], failure: str, timeout_s: float) -> None:
        """Raises StoreFailed if the process ends or the time passes before the condition holds."""
        deadline = time.monotonic() + timeout_s
        while not self.has_ended and time.monotonic() < deadline:
            if condition():
                return
            time.sleep(POLL_S)
        if not condition():
            raise _failure(failure, self._log)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGKILL)


class ForkServer:
    """The process of a ``module`` like ``forks``. It imports the p2pkv in ``package``."""

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        package: Path,
        module: str = f"{__package__}.forks",
        variables: Mapping[str, str] = {},
    ) -> None:
        folder.mkdir(parents=True)
        self.package = package
        self.model, self._log = str(folder / "model"), folder / "forks.log"
        variables = {**os.environ, **ENVIRONMENT, **variables}
        variables |= {"TORCH_COMPILE_DISABLE": "1", "no_proxy": "127.0.0.1"}
        for name in UNWANTED_VARIABLES:
            variables.pop(name, None)
        path = [str(package), variables.get("PYTHONPATH", ""), str(BENCHMARKS)]
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", module, self.model],
                env=variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
            )
        stack.enter_context(self._process)
        stack.callback(self._process.kill)

    def fork(self, stack: ExitStack, function: str, log: Path, *arguments: Any) -> Fork:
        """Calls a function of ``forks`` in a new process, which the stack ends."""
        with suppress(BrokenPipeError):
            self._process.stdin.write(json.dumps([function, str(log), *arguments]).encode() + b"\n")
        if not (answer := self._process.stdout.readline()):
            raise _failure("the engine could not be imported", self._log)
        fork = Fork(int(answer), log)
        stack.callback(fork.kill)
        return fork


class Server:
    """One ``vllm serve`` with an engine for each rank. It starts at once, and the stack ends it."""

    def __init__(
        self,
        stack: ExitStack,
        forks: ForkServer,
        connection: Connection,
        setup: Setup,
        cache_tokens: int,
        log: Path,
        host: Host | None = None,
        port: int = 0,
    ) -> None:
        ranks, gpu_slowdown = setup.ranks, setup.gpu_slowdown
        self._port = port or free_port()
        # An engine of the last run keeps its port until the kernel has freed its memory.
        wait_for(lambda: not connects(self._port), f"port {self._port} is free")
        self.url = f"http://127.0.0.1:{self._port}"
        files = [log.with_suffix(f".{rank}.counters") for rank in range(ranks)]
        self.engines = [
            Engine(self.url, mapped(StepCounters, file, gpu_slowdown), rank if ranks > 1 else None)
            for rank, file in enumerate(files)
        ]
        arguments = [
            model_folder(forks.model, setup.is_hybrid),
            f"--served-model-name={MODEL}",
            "--host=127.0.0.1",
            f"--port={self._port}",
            "--dtype=bfloat16",
            "--enforce-eager",
            "--skip-tokenizer-init",
            "--disable-uvicorn-access-log",
            "--distributed-executor-backend=uni",
            f"--block-size={BLOCK_TOKENS}",
            "--max-num-seqs=256",
            f"--max-num-batched-tokens={MODEL_TOKENS_MAX}",
            f"--kv-cache-memory-bytes={cache_tokens * TOKEN_BYTES}",
        ]
        if transfer := connection.transfer_config():
            arguments.append(f"--kv-transfer-config={json.dumps(transfer)}")
        variables = connection.environment or {}
        if ranks > 1:
            # By default each rank would add an API server, which takes cores from the engines.
            arguments += [f"--data-parallel-size={ranks}", "--api-server-count=1"]
            variables = variables | ANY_NUMA_NODE
        needs = host, variables, connection.stand_ins
        self._fork = forks.fork(stack, "serve", log, list(map(str, files)), arguments, *needs)

    def wait_until_up(self) -> None:
        failure = "vllm serve did not start"
        self._fork.wait_for(lambda: connects(self._port), failure, START_TIMEOUT_S)


class Engine:
    """One scheduler with its cache. It has a ``rank`` if its server has several."""

    def __init__(self, url: str, counters: StepCounters, rank: int | None) -> None:
        self.url, self.counters, self.rank = url, counters, rank

    def ask(self, prompt: list[int], answer_tokens: int = 1) -> None:
        """Sends a request that is not measured."""
        body = {"prompt": prompt, "max_tokens": answer_tokens, "temperature": 0, "ignore_eos": True}
        route = {} if self.rank is None else {RANK_HEADER: str(self.rank)}
        request = urllib.request.Request(
            f"{self.url}/v1/completions",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"} | route,
        )
        with DIRECTLY.open(request, timeout=ANSWER_TIMEOUT_S * self.counters.slowdown) as response:
            response.read()

    def metrics(self) -> dict[str, float]:
        with DIRECTLY.open(f"{self.url}/metrics", timeout=ANSWER_TIMEOUT_S) as response:
            return counters_in(response.read().decode(), self.rank)

    @contextmanager
    def without_sleep(self) -> Iterator[None]:
        self.counters.skips_sleep = True
        yield
        self.counters.skips_sleep = False
