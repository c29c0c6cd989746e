"""Stands in for the GPU of an SGLang server, and counts its steps.

The model's layers are skipped. As on a GPU, a launch returns immediately, steps run one after
another, and the scheduler waits when it reads a step's result.

A GPU copies pages to and from host memory at no cost to the CPU, so here only one number of each
token is copied, its *mark*, which is the token's id. The store moves whole pages. Each prefill
compares the marks of its cached prefix with its tokens.
"""

from __future__ import annotations

import json
import os
import time
from collections import deque
from pathlib import Path
from typing import Any

import torch
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost as HostPool
from sglang.srt.models.llama import LlamaModel

from ..busy.cores import CpuDemand
from .counters import Counters


class StandIn:
    """Whenever the engine becomes idle, it writes the metrics of its storage to ``metrics``."""

    def __init__(self, counters: Counters, metrics: Path) -> None:
        self._counters, self._metrics = counters, metrics
        self._marks: Any = None
        """The mark of each token in the GPU's pool."""
        self._scheduler: Any = None
        self._batch: Any = None
        self._in_flight: deque[tuple[float, list[int]]] = deque()
        """The end time of each launched step, and the token count of each of its requests."""
        self._idle_at = 0.0
        self._demand = CpuDemand()
        self._reported_steps = -1

    def install(self) -> None:
        _follow(HostPool, "__init__", self._new_pool)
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
            self._scheduler, self._batch = scheduler, batch
            return run_batch(scheduler, batch, *arguments, **keywords)

        def to_host(pool: Any, _: Any, host: Any, device: Any, *__: Any, **___: Any) -> None:
            pool.v_buffer[:, -1, -1, -1][host] = self._marks[device]

        def to_gpu(pool: Any, _: Any, host: Any, device: Any, layer: int, *__: Any, **___: Any):
            if layer == 0:
                self._marks[device] = pool.v_buffer[:, -1, -1, -1][host]

        def forward(model: Any, input_ids: Any, _: Any, step: Any, *__: Any, **___: Any) -> Any:
            self._compute(input_ids, step)
            return model.embed_tokens(input_ids)

        Scheduler.run_batch, LlamaModel.forward = begin_step, forward
        Scheduler.event_loop_overlap, Scheduler.process_batch_result = run_overlap_loop, end_step
        HostPool.backup_from_device_all_layer, HostPool.load_to_device_per_layer = to_host, to_gpu

    def _new_pool(self, pool: Any, *_: Any, **__: Any) -> None:
        pool.kv_buffer.fill_(1)  # p2pkv would take a layer of zeros for one that is not written.
        self._marks = pool.device_v_buffers[-1][:, -1, -1]
        self._counters.pid = os.getpid()

    def _scheduled(self) -> list[int]:
        batch = self._batch
        return list(batch.extend_lens) if batch.forward_mode.is_extend() else [1] * len(batch.reqs)

    def _compute(self, input_ids: Any, step: Any) -> None:
        self._marks[step.out_cache_loc] = input_ids.to(torch.bfloat16)
        if step.forward_mode.is_extend():
            rows = zip(step.req_pool_indices, step.extend_prefix_lens_cpu, strict=True)
            for request, (row, cached) in zip(self._batch.reqs, rows, strict=True):
                self._check(self._scheduler.req_to_token_pool.req_to_token[row, :cached], request)
        scheduled, now, demand_s = self._scheduled(), time.monotonic(), self._demand.seconds()
        self._idle_at = self._counters.launch(scheduled, self._idle_at, now, demand_s)
        self._in_flight.append((self._idle_at, scheduled))

    def _check(self, slots: Any, request: Any) -> None:
        if len(slots):
            tokens = torch.frombuffer(request.full_untruncated_fill_ids[: len(slots)], dtype=int)
            differs = (self._marks[slots.long()].long() != tokens).nonzero()
            self._counters.wrong_pages += len((differs // self._scheduler.page_size).unique())

    def _step_ended(self, scheduler: Any, batch: Any, scheduled: list[int]) -> None:
        running = (*batch.reqs, *scheduler.running_batch.reqs)
        has_running = not all(request.finished() for request in running)
        waiting = len(scheduler.waiting_queue)
        self._counters.step_ended(scheduled, has_running, time.perf_counter(), waiting)

    def _queued(self, _: Any, *__: Any, is_retracted: bool = False, **___: Any) -> None:
        self._counters.preemptions += is_retracted

    def _report(self, scheduler: Any) -> None:
        if self._counters.steps == self._reported_steps or not scheduler.is_fully_idle():
            return
        self._reported_steps, cache = self._counters.steps, scheduler.tree_cache
        ours = getattr(cache.cache_controller.storage_backend, "figures", dict)()
        metrics = {f"p2pkv_{name}": count for name, count in ours.items()}
        metrics |= {f"prefetch_{n}": c for n, c in cache.prefetch_outcome_stats_snapshot().items()}
        new = self._metrics.with_suffix(".new")
        new.write_text(json.dumps({"steps": self._reported_steps, "metrics": metrics}))
        new.replace(self._metrics)


def _follow(kind: type, name: str, after: Any) -> None:
    method = getattr(kind, name)

    def followed(*arguments: Any, **keywords: Any) -> Any:
        result = method(*arguments, **keywords)
        after(*arguments, **keywords)
        return result

    setattr(kind, name, followed)
