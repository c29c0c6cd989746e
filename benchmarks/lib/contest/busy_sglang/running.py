"""Executes the runs of the round. Each has new engines and a new store."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from lib.compare.processes import cpu_seconds, free_port
from lib.earlier import ROOT

from ..busy import cores, report
from ..busy import running as busy_running
from ..busy.cpu_bound import CoreTimes
from ..busy.running import RUN_TIMEOUT_S
from ..busy.servers import ForkServer, mapped
from ..busy.workloads import OUR_ARMS, Request, Run
from ..report import Row
from ..running import Say
from ..serving import START_TIMEOUT_S
from . import arms, manual
from .counters import Counters
from .manual import Options
from .workloads import GPU_TOKENS, LAYOUT

VARIABLES = {
    "PYTHONPATH": str(ROOT / "tests/engines/sglang_cpu"),
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "TOKENIZERS_PARALLELISM": "false",
}
ON_A_CPU = {
    "host": "127.0.0.1",
    "device": "cpu",
    "dtype": "bfloat16",
    "attention_backend": "torch_native",
    "sampling_backend": "pytorch",
    "sleep_on_idle": True,
    "mem_fraction_static": 0.9,
    "max_total_tokens": GPU_TOKENS,
    "chunked_prefill_size": 8192,
    "max_running_requests": 256,
}
IDLE_TIMEOUT_S = 60.0


def rows_of(
    more: Options, runs: Iterable[Run], against: str | None, seed: int, folder: Path, say: Say
) -> Iterator[Row]:
    """``more`` has options of SGLang that replace those of each arm."""
    start = partial(ForkServer, module=f"{__package__}.forks", variables=VARIABLES)
    measure = busy_running.Measure(LAYOUT, start, partial(_figures_of, more))
    return busy_running.measured(runs, measure, against, seed, folder, say)


class Engine:
    """One server, which is started at once and ended by the stack."""

    def __init__(
        self,
        stack: ExitStack,
        forks: ForkServer,
        options: Options,
        log: Path,
        gpu_slowdown: float = 1.0,
    ) -> None:
        port, self._log, self._metrics = free_port(), log, log.with_suffix(".json")
        self.url = f"http://127.0.0.1:{port}"
        counters_file = log.with_suffix(".counters")
        self.counters = mapped(Counters, counters_file, gpu_slowdown)
        words = manual.words_of(ON_A_CPU | options | {"model_path": forks.model, "port": port})
        log.touch()
        self._fork = forks.fork(stack, "serve", log, str(counters_file), str(self._metrics), words)

    def wait_for_log(self, words: str) -> None:
        def has_said() -> bool:
            return words in self._log.read_text(errors="replace")

        self._fork.wait_for(has_said, f"SGLang did not say {words!r}", START_TIMEOUT_S)

    def metrics(self) -> dict[str, int]:
        """Waits until the engine is idle, and returns the counters of its storage."""

        def read() -> Row:
            return json.loads(self._metrics.read_text()) if self._metrics.exists() else {}

        def is_idle() -> bool:
            return read().get("steps") == self.counters.steps

        self._fork.wait_for(is_idle, "SGLang did not become idle", IDLE_TIMEOUT_S)
        return read()["metrics"]


def _figures_of(more: Options, run: Run, forks: ForkServer, seed: int, logs: Path) -> Row:
    with ExitStack() as stack:
        store = arms.start(stack, run.arm, run.setup, more, logs, forks.package)
        engines = [
            Engine(
                stack, forks, store.options, logs / f"sglang-{number}.log", run.setup.gpu_slowdown
            )
            for number in range(run.setup.engines)
        ]
        for engine in engines:
            engine.wait_for_log("ready to roll")
            if run.arm in OUR_ARMS:  # It saves only once it has read the model's weights.
                engine.wait_for_log("is on record")
            if engine.counters.overlaps == bool(more.get("disable_overlap_schedule")):
                raise RuntimeError("SGLang's overlap scheduling is not in the requested state")
            engine.counters.reset()
        before = _totals(engines, store.pids)
        result, urls = logs / "bench.json", [engine.url for engine in engines]
        arguments = str(result), urls, forks.model, run.setup, seed
        failure, timeout_s = "the clients did not finish", RUN_TIMEOUT_S * run.setup.gpu_slowdown
        with cores.sampled() as core_times:
            load = forks.fork(stack, "bench", logs / "bench.log", *arguments)
            load.wait_for(lambda: load.has_ended and result.exists(), failure, timeout_s)
        counts = _totals(engines, store.pids) - before
        return _figures(json.loads(result.read_text()), engines, counts, core_times)


def _totals(engines: Sequence[Engine], store: Sequence[int]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for engine in engines:
        counts.update(engine.metrics(), num_preemptions=engine.counters.preemptions)
    counts["engine_cpu_s"] = cpu_seconds([engine.counters.pid for engine in engines])
    counts["node_cpu_s"] = cpu_seconds(store)
    return counts


def _figures(
    result: Row, engines: Sequence[Engine], counts: Counter[str], core_times: Sequence[CoreTimes]
) -> Row:
    requests = [Request(range(prompt), answer) for prompt, answer in result["sizes"]]
    counters = [engine.counters for engine in engines]
    figures = report.figures_of([requests], [result], counters, counts, core_times)
    if "reason" in figures:
        return figures
    prefetches = {name: count for name, count in counts.items() if name.startswith("prefetch_")}
    return figures | {
        "requests_per_s": (figures["requests"] - figures["failed"]) / figures["seconds"],
        "requests_by_engine": [result["engines"].count(n) for n in range(len(engines))],
        "overlap_scheduling": all(own.overlaps for own in counters),
        "wrong_pages": sum(own.wrong_pages for own in counters),
        "metrics": figures["metrics"] | prefetches,
    }
