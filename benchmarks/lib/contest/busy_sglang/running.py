"""Executes the runs of the round. Each has new engines and a new store."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path

from lib.compare.processes import StoreFailed, cpu_seconds, free_port
from lib.earlier import ROOT

from ..busy import cores, report
from ..busy import running as busy_running
from ..busy.cpu_bound import CoreTimes
from ..busy.running import RUN_TIMEOUT_S
from ..busy.servers import ForkServer, mapped
from ..busy.workloads import Request, Run
from ..report import Row
from ..running import Say
from ..serving import START_TIMEOUT_S
from . import arms, faults, manual
from .counters import Counters
from .manual import Options
from .models import GPU_TOKENS
from .targets import LAYOUT
from .workloads import OUR_ARMS, Setup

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
        setup: Setup,
    ) -> None:
        port, self._log, self._metrics = free_port(), log, log.with_suffix(".json")
        self.url = f"http://127.0.0.1:{port}"
        counters_file = log.with_suffix(".counters")
        self.counters = mapped(Counters, counters_file, setup.gpu_slowdown)
        self.model = f"{forks.model}/{setup.model}"
        words = manual.words_of(ON_A_CPU | options | {"model_path": self.model, "port": port})
        log.touch()
        files = str(counters_file), str(self._metrics)
        self._fork = forks.fork(stack, "serve", log, *files, setup.model, words)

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
            Engine(stack, forks, store.options, logs / f"sglang-{number}.log", run.setup)
            for number in range(arms.engines_of(run.arm, run.setup))
        ]
        for engine in engines:
            engine.wait_for_log("ready to roll")
            if run.arm in OUR_ARMS:  # It saves only once it has read the model's weights.
                engine.wait_for_log("is on record")
            if engine.counters.overlaps == bool(more.get("disable_overlap_schedule")):
                raise RuntimeError("SGLang's overlap scheduling is not in the requested state")
        send = partial(_send, forks, engines, run.setup, seed)
        warm_up = logs / "warm-up.json" if run.setup.is_lasting else None
        if warm_up:
            _check_answered(send(warm_up))
        before = _begin_counting(engines, store)
        fault = nullcontext()
        if run.setup.fault:
            fault = faults.injected(run.setup.fault, store, engines[0].counters)
        with cores.sampled() as core_times, fault:
            result = send(logs / "bench.json", warm_up)
        return _figures(result, engines, _totals(engines, store) - before, core_times)


def _send(
    forks: ForkServer,
    engines: Sequence[Engine],
    setup: Setup,
    seed: int,
    result: Path,
    warm_up: Path | None = None,
) -> Row:
    urls = [engine.url for engine in engines]
    arguments = str(result), urls, engines[0].model, setup, seed, str(warm_up or "")
    failure, timeout_s = "the clients did not finish", RUN_TIMEOUT_S * setup.gpu_slowdown
    with ExitStack() as stack:
        load = forks.fork(stack, "bench", result.with_suffix(".log"), *arguments)
        load.wait_for(lambda: load.has_ended and result.exists(), failure, timeout_s)
    return json.loads(result.read_text())


def _check_answered(result: Row) -> None:
    lengths = zip(result["sizes"], result["output_lens"], result["errors"], strict=True)
    for (_, wanted), length, error in lengths:
        if length != wanted:
            why = error or f"its answer has {length} tokens instead of {wanted}"
            raise StoreFailed(f"a turn failed before the measurement: {why}")


def _begin_counting(engines: Sequence[Engine], store: arms.Store) -> Counter[str]:
    """Returns the totals so far. Wrong pages of the warm-up still count."""
    totals = _totals(engines, store)
    for engine in engines:
        engine.counters.reset()
    return totals


def _totals(engines: Sequence[Engine], store: arms.Store) -> Counter[str]:
    counts: Counter[str] = Counter()
    for engine in engines:
        counts.update(engine.metrics(), num_preemptions=engine.counters.preemptions)
        counts["scheduler_cpu_s"] += engine.counters.scheduler_cpu_s
    counts["engine_cpu_s"] = cpu_seconds([engine.counters.pid for engine in engines])
    counts["node_cpu_s"] = store.cpu_seconds()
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
        "ttft_max_s": max(result["ttfts"]),
        "scheduler_cpu_ms": 1e3 * counts["scheduler_cpu_s"] / len(requests),
        "process_cpu_ms": 1e3 * counts["engine_cpu_s"] / len(requests),
        "host_pool_bytes": sum(own.host_pool_bytes for own in counters),
        "overlap_scheduling": all(own.overlaps for own in counters),
        "wrong_pages": sum(own.wrong_pages for own in counters),
        "metrics": figures["metrics"] | prefetches,
    }
