"""Imports vLLM once, and forks for each engine and each load generator (see ``forking``).

Its argument is a folder, where it writes the models.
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
    f"{__package__}.gpu",
)
RESULT_FIELDS = ("output_lens", "start_times", "latencies", "ttfts", "itls", "errors")


def write_model(folder: str, vocabulary: int, tokens_max: int, is_hybrid: bool = False) -> None:
    import torch
    from transformers import AutoModelForCausalLM, Gemma3TextConfig, LlamaConfig

    torch.manual_seed(0)
    sizes = {
        "vocab_size": vocabulary,
        "hidden_size": 32,
        "intermediate_size": 32,
        "num_attention_heads": workloads.KV_HEADS,
        "num_key_value_heads": workloads.KV_HEADS,
        "head_dim": workloads.HEAD_SIZE,
        "max_position_embeddings": tokens_max,
    }
    if is_hybrid:
        config = Gemma3TextConfig(
            num_hidden_layers=2 * workloads.LAYERS,
            layer_types=["sliding_attention", "full_attention"] * workloads.LAYERS,
            sliding_window=workloads.WINDOW_TOKENS,
            **sizes,
        )
    else:
        config = LlamaConfig(num_hidden_layers=workloads.LAYERS, **sizes)
    AutoModelForCausalLM.from_config(config).to(torch.bfloat16).save_pretrained(folder)


def _counters_in(path: str) -> steps.StepCounters:
    with open(path, "r+b") as file:
        return steps.StepCounters.from_buffer(mmap.mmap(file.fileno(), 0))


def serve(
    counters_files: list[str],
    arguments: list[str],
    host: list[str] | None,
    variables: dict[str, str],
    stand_ins: list[str],
) -> None:
    """Runs the command ``vllm serve``, on the host if one is given."""
    from vllm.entrypoints.cli.main import main
    from vllm.model_executor.models import registry

    from .gpu import SimulatedGpu

    if host:
        Host(*host).enter()
    os.environ.update(variables)
    for name in stand_ins:
        getattr(importlib.import_module("p2pkv.testing.vllm_cpu"), name)()
    # vLLM would start new Pythons to look at the model's class, and for the engine's core.
    registry._run_in_subprocess = lambda look: look()
    forking = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda method=None: forking
    SimulatedGpu([_counters_in(file) for file in counters_files]).install()
    sys.argv = ["vllm", "serve", *arguments]
    main()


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
    for is_hybrid in (False, True):
        folder = workloads.model_folder(sys.argv[1], is_hybrid)
        write_model(folder, workloads.VOCABULARY, workloads.MODEL_TOKENS_MAX, is_hybrid)


if __name__ == "__main__":
    fork_on_request(prepare, [serve, bench])
