"""Estimates how fast one rank of vLLM loads a long prompt on an H100. Needs torch, but no GPU.

    python benchmarks/gpu_estimates.py [--tokens 100000] [--staging-mib 128] [--json]

The connector's worker loads from a real node on this host into the stand-in for a GPU, which moves
no byte and adds up the costs in ``p2pkv/testing/fakecuda/costs.py``. The prompt repeats the blocks
that a small node can hold.

* ``gpu_s`` is the sum of those costs, and ``of_dma`` is the time of one large DMA over that.
* ``processor_s`` is measured: the least processor time of this process in some rounds, less what
  the stand-in's copies and operators have taken. A real driver and torch add their own.

The exit code is 1 if the mirrored way has less than 0.8 of one large DMA.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import sys
import threading
import time
from collections.abc import Callable
from random import Random
from typing import Any

import torch

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.vllm.metadata import Run, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.pages import TorchPages
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.fakecuda import FakeCuda
from p2pkv.testing.fakecuda.costs import BUS_BYTES_PER_S, GpuCosts
from p2pkv.testing.fakecuda.torch_shim import FakeTorchGpu
from p2pkv.testing.waiting import wait_for

BLOCK_TOKENS, RUN, STORED_BLOCKS = 16, 64, 128
MODELS = {"Llama-3-70B, TP 8": (80, 8 << 10), "DeepSeek, MLA": (61, 18 << 10)}
"""Each model has so many layers, and so many bytes of a block in each."""
WAYS: dict[str, dict[str, Any]] = {
    "mirrored": {},
    "staged": {"gpu_registered_bytes_max": 0},
    "direct": {"gpu_piece_bytes_min": 1},
}
OF_DMA_MIN = 0.8
FINGERPRINT = Fingerprint(model="m", dtype="bfloat16", block_tokens=BLOCK_TOKENS, layout="vllm")
HASHES = [hashlib.sha256(b"%d" % i).digest() for i in range(STORED_BLOCKS)]


class StandInTime:
    """Adds up the processor time within the functions that it wraps."""

    def __init__(self) -> None:
        self.seconds: list[float] = []
        self._within: set[int] = set()

    def of(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: Any, **keywords: Any) -> Any:
            if (thread := threading.get_ident()) in self._within:
                return function(*arguments, **keywords)
            self._within.add(thread)
            began = time.thread_time()
            try:
                return function(*arguments, **keywords)
            finally:
                self.seconds.append(time.thread_time() - began)
                self._within.remove(thread)

        return timed


def load_of(blocks: int) -> StepPlan:
    places, runs = Random(0).sample(range(blocks), blocks), []
    for start in range(0, blocks, RUN):
        some, first = places[start : start + RUN], start % STORED_BLOCKS
        runs.append(Run(HASHES[first], HASHES[first : first + len(some)], some))
    return StepPlan(FINGERPRINT, [Transfer(1, "request", runs)], [])


def estimate(cache: Cache, model: str, options: Options, blocks: int, rounds: int) -> Any:
    (layers, piece), plan, gpu = MODELS[model], load_of(blocks), FakeCuda()
    library: Any = gpu.library
    shim: Any = FakeTorchGpu(gpu)
    stand_in, spent, library.moves_bytes = StandInTime(), [], False
    library._copy, shim.dispatch = stand_in.of(library._copy), stand_in.of(shim.dispatch)
    with shim.installed():
        pages = TorchPages(shim.layers(layers, blocks, piece))
        worker = ConnectorWorker(cache, pages, 0, options, Tally())
        for _ in range(rounds):
            library.costs = costs = GpuCosts()
            stand_in.seconds, began = [], time.process_time()
            worker.start_loads(plan)
            assert worker.settle(600)
            spent.append(time.process_time() - began - sum(stand_in.seconds))
            assert worker.take_finished() == {"request": []}
        worker.release_memory(60)
    rate = blocks * pages.block_bytes / costs.seconds
    return {
        "copies": costs.copies, "kernels": costs.kernels, "gpu_s": round(costs.seconds, 3),
        "gb_per_s": round(rate / 1e9, 1), "of_dma": round(rate / BUS_BYTES_PER_S, 2),
        "processor_s": round(min(spent), 3),
    }  # fmt: skip


def main(given: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tokens", type=int, default=100_000)
    parser.add_argument("--staging-mib", type=int, default=Options().staging_bytes >> 20)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args(given)
    torch.set_num_threads(1)
    rows, keys = [], BlockKeys(FINGERPRINT, 0, RUN).of(HASHES)
    with (
        Cluster(1, memory_limit_bytes=256 << 20, prefault=True) as cluster,
        Cache(cluster.client(), CacheConfig(transfer_timeout_s=60.0), owned=True) as cache,
    ):
        cache.counts_savings = False  # As in the connector, whose scheduler counts them.
        for model, (layers, piece) in MODELS.items():
            cache.client.batch_delete(keys, timeout=60)
            cache.client.batch_put(dict.fromkeys(keys, bytes(layers * piece)), timeout=60)
            wait_for(lambda: all(cache.client._ops.places(keys)), "the node's index is read")
            for way in arguments.ways:
                options = Options(staging_bytes=arguments.staging_mib << 20, **WAYS[way])
                blocks = arguments.tokens // BLOCK_TOKENS
                figures = estimate(cache, model, options, blocks, arguments.rounds)
                rows.append({"model": model, "way": way, **figures})
    lines = ["  ".join(f"{name}={value}" for name, value in row.items()) for row in rows]
    print(json.dumps(rows) if arguments.json else "\n".join(lines))
    return any(row["way"] == "mirrored" and row["of_dma"] < OF_DMA_MIN for row in rows)


if __name__ == "__main__":
    sys.exit(main())
