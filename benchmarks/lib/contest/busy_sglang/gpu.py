"""Stands in for the GPU of an SGLang server, and counts its steps.

The model's layers are skipped. As on a GPU, a launch returns immediately, steps run one after
another, and the scheduler waits when it reads a step's result. Each prefill checks the
``marks`` of its cached prefixes.
"""

from __future__ import annotations

import json
import os
import time
from collections import deque
from pathlib import Path
from typing import Any

from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.models.llama import LlamaModel
from sglang.srt.models.mellum import MellumModel
from sglang.srt.models.qwen3_next import Qwen3NextModel

from ..busy.cores import CpuDemand
from . import marks
from .counters import Counters


class StandIn:
    """Whenever the engine becomes idle, it writes the metrics of its storage to ``metrics``."""

    def __init__(self, counters: Counters, metrics: Path) -> None:
        self._counters, self._metrics = counters, metrics
        self._marks: Any = None
        self._batch: Any = None
        self._in_flight: deque[tuple[float, list[int]]] = deque()
        """The end time of each launched step, and the token count of each of its requests."""
        self._idle_at = 0.0
        self._demand = CpuDemand()
        self._reported_steps = -1

    def install(self) -> None:
        marks.copy_only_marks()
        for kind in (marks.HostPages, marks.HostStates):
            _follow(kind, "__init__", self._new_host_pool)
        _follow(Scheduler, "__init__", self._new_scheduler)
        _follow(Scheduler, "on_idle", self._report)
        _follow(Scheduler, "_add_request_to_queue", self._queued)
        run_batch, process_result = Scheduler.run_batch, Scheduler.process_batch_result
        overlap_loop = Scheduler.event_loop_overlap

        def run_overlap_loop(scheduler: Any) -> None:
            self._counters.overlaps = True
            overlap_loop(scheduler)

        def end_step(scheduler: Any, batch: Any, *arguments: Any, **keywords: Any) -> None:
            ends_at, scheduled = self._in_flight.popleft()
            time.sleep(max(0.0, ends_at - time.monotonic()))
            process_result(scheduler, batch, *arguments, **keywords)
            self._step_ended(scheduler, batch, scheduled)

        def begin_step(scheduler: Any, batch: Any, *arguments: Any, **keywords: Any) -> Any:
            self._batch = batch
            return run_batch(scheduler, batch, *arguments, **keywords)

        def forward(model: Any, input_ids: Any, _: Any, step: Any, *__: Any, **___: Any) -> Any:
            self._compute(input_ids, step)
            return model.embed_tokens(input_ids)

        LlamaModel.forward = MellumModel.forward = Qwen3NextModel.forward = forward
        Scheduler.run_batch = begin_step
        Scheduler.event_loop_overlap, Scheduler.process_batch_result = run_overlap_loop, end_step

    def _new_host_pool(self, pool: Any, *_: Any, **__: Any) -> None:
        marks.fill_host_pool(pool)
        self._counters.host_pool_bytes += pool.size * pool.size_per_token

    def _new_scheduler(self, scheduler: Any, *_: Any, **__: Any) -> None:
        self._marks, self._counters.pid = marks.Marks(scheduler), os.getpid()

    def _scheduled(self) -> list[int]:
        batch = self._batch
        return list(batch.extend_lens) if batch.forward_mode.is_extend() else [1] * len(batch.reqs)

    def _compute(self, input_ids: Any, step: Any) -> None:
        if step.forward_mode.is_extend():
            self._counters.wrong_pages += self._marks.wrong_pages(self._batch.reqs, step)
        self._marks.write(input_ids, step)
        scheduled, now, demand_s = self._scheduled(), time.monotonic(), self._demand.seconds()
        self._idle_at = self._counters.launch(scheduled, self._idle_at, now, demand_s)
        self._in_flight.append((self._idle_at, scheduled))

    def _step_ended(self, scheduler: Any, batch: Any, scheduled: list[int]) -> None:
        running = (*batch.reqs, *scheduler.running_batch.reqs)
        has_running = not all(request.finished() for request in running)
        waiting = len(scheduler.waiting_queue)
        self._counters.step_ended(scheduled, has_running, time.perf_counter(), waiting)

    def _queued(self, _: Any, *__: Any, is_retracted: bool = False, **___: Any) -> None:
        self._counters.preemptions += is_retracted

    def _report(self, scheduler: Any) -> None:
        self._counters.scheduler_cpu_s = time.thread_time()
        if self._counters.steps == self._reported_steps or not scheduler.is_fully_idle():
            return
        self._reported_steps, cache = self._counters.steps, scheduler.tree_cache
        ours = getattr(_store_of(cache), "figures", dict)()
        metrics = {f"p2pkv_{name}": count for name, count in ours.items()}
        metrics |= {f"prefetch_{n}": c for n, c in cache.prefetch_outcome_stats_snapshot().items()}
        new = self._metrics.with_suffix(".new")
        new.write_text(json.dumps({"steps": self._reported_steps, "metrics": metrics}))
        new.replace(self._metrics)


def _store_of(cache: Any) -> Any:
    if cache.linker:
        return cache.linker.cache_linker
    return getattr(cache.cache_controller, "storage_backend", None)


def _follow(kind: type, name: str, after: Any) -> None:
    method = getattr(kind, name)

    def followed(*arguments: Any, **keywords: Any) -> Any:
        result = method(*arguments, **keywords)
        after(*arguments, **keywords)
        return result

    setattr(kind, name, followed)
