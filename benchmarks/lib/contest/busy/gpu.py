"""Simulates the GPU of a vLLM server, and counts its steps.

The model's layers are skipped. As on a GPU, a launch returns immediately, steps run one after
another, and the engine schedules the next step before it waits for the current one's output.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Any

from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import AsyncModelRunnerOutput, KVConnectorOutput
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.kv_connector import _merge_transfer_results

from . import steps
from .cores import CpuDemand


class PendingOutput(AsyncModelRunnerOutput):
    """As in vLLM's runner for GPUs, it also reports the transfers that end during its step."""

    def __init__(self, output: Any, ready_at: float) -> None:
        self._output, self._ready_at = output, ready_at

    def get_kv_connector_output(self) -> Any:
        return self._output.kv_connector_output

    def get_output(self) -> Any:
        time.sleep(max(0.0, self._ready_at - time.perf_counter()))
        transfers = self.get_kv_connector_output()
        if transfers and (connector := get_kv_transfer_group()).supports_transfer_polling:
            ended = connector.get_transfer_results(set())
            polled = KVConnectorOutput(
                finished_sending=ended.finished_sending,
                finished_recving=ended.finished_recving,
                failed_recving=ended.failed_recving,
                invalid_block_ids=connector.get_block_ids_with_load_errors(),
                kv_connector_worker_meta=connector.build_connector_worker_meta(),
            )
            _merge_transfer_results(transfers, polled)
        return self._output


class SimulatedGpu:
    """Each data-parallel rank is a fork with a copy of this, and takes its own of the counters."""

    def __init__(self, counters_by_rank: Sequence[steps.StepCounters]) -> None:
        self._counters_by_rank, self._counters = counters_by_rank, counters_by_rank[0]
        self._scheduled: list[int] = []
        """The token count of each request in the step that is being launched."""
        self._in_flight = 0
        self._idle_at = 0.0
        self._demand = CpuDemand()

    def install(self) -> None:
        _keep_async_scheduling()
        schedule, update = Scheduler.schedule, Scheduler.update_from_output
        load, sample = CPUWorker.load_model, CPUWorker.sample_tokens

        def load_model(worker: Any, *arguments: Any, **keywords: Any) -> None:
            load(worker, *arguments, **keywords)
            type(worker.get_model()).forward = forward
            self._counters = self._counters_by_rank[worker.parallel_config.data_parallel_index]
            self._counters.pid = os.getpid()

        def begin_step(scheduler: Any, *arguments: Any, **keywords: Any) -> Any:
            step = schedule(scheduler, *arguments, **keywords)
            self._step_scheduled(scheduler, list(step.num_scheduled_tokens.values()))
            return step

        def forward(model: Any, input_ids: Any, **_: Any) -> Any:
            self._launch()
            return model.embed_input_ids(input_ids)

        def sample_tokens(worker: Any, grammar: Any) -> PendingOutput:
            return PendingOutput(sample(worker, grammar), self._idle_at)

        def end_step(scheduler: Any, step: Any, *arguments: Any, **keywords: Any) -> Any:
            outputs = update(scheduler, step, *arguments, **keywords)
            self._step_ended(scheduler, list(step.num_scheduled_tokens.values()))
            return outputs

        Scheduler.schedule, Scheduler.update_from_output = begin_step, end_step
        CPUWorker.load_model, CPUWorker.sample_tokens = load_model, sample_tokens

    def _step_scheduled(self, scheduler: Any, scheduled: list[int]) -> None:
        self._scheduled = scheduled
        self._in_flight += bool(scheduled)
        self._counters.overlaps |= self._in_flight > 1
        if scheduled and self._counters.steps % steps.SAMPLE_STEPS == 0:
            cache = scheduler.kv_cache_manager
            groups = cache.coordinator.single_type_managers
            tables = (table for group in groups for table in group.req_to_blocks.values())
            held = set().union(*(map(id, table) for table in tables))
            self._counters.sample(scheduled, len(held) / len(cache.block_pool.blocks))

    def _launch(self) -> None:
        if self._scheduled and not self._counters.skips_sleep:
            end = time.thread_time() + steps.PYTHON_S
            while time.thread_time() < end:
                sum(range(1000))
            now, demand_s = time.perf_counter(), self._demand.seconds()
            self._idle_at = self._counters.launch(self._scheduled, self._idle_at, now, demand_s)

    def _step_ended(self, scheduler: Any, scheduled: list[int]) -> None:
        self._in_flight -= bool(scheduled)
        running, waiting = scheduler.get_request_counts()
        self._counters.step_ended(scheduled, bool(running), time.perf_counter(), waiting)


def _keep_async_scheduling() -> None:
    """vLLM would turn it off on a CPU. It still may for other reasons, which fails the run."""
    update_config = CpuPlatform.check_and_update_config.__func__

    def keep_default(platform: Any, config: Any) -> None:
        default = config.scheduler_config.async_scheduling
        update_config(platform, config)
        config.scheduler_config.async_scheduling = default

    CpuPlatform.check_and_update_config = classmethod(keep_default)
