"""Imports vLLM once, and forks for each engine and each load generator (see ``forking``).

Its argument is a folder, where it writes the model.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import json
import mmap
import multiprocessing
import os
import sys
import time
from pathlib import Path
from typing import Any

from ..load_generator import bench_serve
from . import steps, workloads
from .forking import fork_on_request
from .hosts import Host

PRELOADED = (
    "vllm.entrypoints.cli.main",
    "vllm.entrypoints.cli.serve",
    "vllm.entrypoints.cli.run_batch",
    "vllm.entrypoints.cli.benchmark.main",
    "vllm.benchmarks.serve",
    "vllm.model_executor.models.transformers",
    "vllm.v1.core.sched.scheduler",
    "vllm.v1.worker.cpu_worker",
)
RESULT_FIELDS = ("output_lens", "start_times", "latencies", "ttfts", "itls", "errors")


def write_model(folder: str, vocabulary: int, tokens_max: int) -> None:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=vocabulary,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=workloads.LAYERS,
        num_attention_heads=workloads.KV_HEADS,
        num_key_value_heads=workloads.KV_HEADS,
        head_dim=workloads.HEAD_SIZE,
        max_position_embeddings=tokens_max,
    )
    LlamaForCausalLM(config).to(torch.bfloat16).save_pretrained(folder)


def serve(
    counters_file: str,
    arguments: list[str],
    host: list[str] | None,
    variables: dict[str, str],
    stand_ins: list[str],
) -> None:
    """Runs the command ``vllm serve``, on the host if one is given."""
    from vllm.entrypoints.cli.main import main
    from vllm.model_executor.models import registry

    if host:
        Host(*host).enter()
    os.environ.update(variables)
    for name in stand_ins:
        getattr(importlib.import_module("p2pkv.testing.vllm_cpu"), name)()
    # vLLM would start new Pythons to look at the model's class, and for the engine's core.
    registry._run_in_subprocess = lambda look: look()
    forking = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda method=None: forking
    with open(counters_file, "r+b") as file:
        _replace_layers(steps.StepCounters.from_buffer(mmap.mmap(file.fileno(), 0)))
    sys.argv = ["vllm", "serve", *arguments]
    main()


def _replace_layers(counters: steps.StepCounters) -> None:
    """Replaces the model's layers by the sleep, and has the steps counted."""
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.worker.cpu_worker import CPUWorker

    schedule, update = Scheduler.schedule, Scheduler.update_from_output
    load = CPUWorker.load_model
    scheduled: list[int] = []  # On a CPU, vLLM has only one step under way.

    def load_model(worker: Any, *arguments: Any, **keywords: Any) -> None:
        load(worker, *arguments, **keywords)
        type(worker.get_model()).forward = forward
        counters.pid = os.getpid()

    def begin_step(scheduler: Any, *arguments: Any, **keywords: Any) -> Any:
        step = schedule(scheduler, *arguments, **keywords)
        scheduled[:] = step.num_scheduled_tokens.values()
        if scheduled and counters.steps % steps.SAMPLE_STEPS == 0:
            (manager,) = scheduler.kv_cache_manager.coordinator.single_type_managers
            held = set().union(*(map(id, table) for table in manager.req_to_blocks.values()))
            counters.sample(scheduled, len(held) / len(manager.block_pool.blocks))
        return step

    def forward(model: Any, input_ids: Any, **_: Any) -> Any:
        if scheduled and not counters.skips_sleep:
            end = time.thread_time() + steps.PYTHON_S
            while time.thread_time() < end:
                sum(range(1000))
            time.sleep(steps.sleep_s(steps.prefill_tokens(scheduled)))
        return model.embed_input_ids(input_ids)

    def end_step(scheduler: Any, *arguments: Any, **keywords: Any) -> Any:
        outputs = update(scheduler, *arguments, **keywords)
        counters.step_ended(scheduled, bool(scheduler.running), time.perf_counter())
        return outputs

    Scheduler.schedule, Scheduler.update_from_output = begin_step, end_step
    CPUWorker.load_model = load_model


def bench(result_file: str, urls: list[str], setup: list[Any], seed: int) -> None:
    """Sends each engine its requests, and writes the result of each to the file."""
    requests = workloads.requests_of(workloads.Setup(*setup), seed)
    gc.disable()  # A collection in the client would count as inter-token latency.

    async def send() -> list[dict[str, Any]]:
        each = zip(urls, requests, strict=True)
        return await asyncio.gather(*(bench_serve(url, workloads.MODEL, own) for url, own in each))

    results = [{name: result[name] for name in RESULT_FIELDS} for result in asyncio.run(send())]
    Path(result_file).write_text(json.dumps(results))


def prepare() -> None:
    for name in PRELOADED:
        importlib.import_module(name)
    write_model(sys.argv[1], workloads.VOCABULARY, workloads.MODEL_TOKENS_MAX)


if __name__ == "__main__":
    fork_on_request(prepare, [serve, bench])
