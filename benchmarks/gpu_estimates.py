"""Estimates how fast one rank of vLLM loads a long prompt on an H100. Needs torch, but no GPU.

    python benchmarks/gpu_estimates.py [--tokens 100000] [--saves] [--against COMMIT] [--json]

The connector's worker loads from a real node on this host into a mock GPU, which moves no byte and
applies the cost model in ``p2pkv/testing/fakecuda/costs.py``. Each kernel first waits 0.5 ms, as if
behind one of the engine's kernels. The prompt repeats the blocks that a small node can hold.

* ``gpu_s`` is the time in that model, and ``of_dma`` is the time of one large DMA divided by it.
* ``processor_s`` is measured: this process's minimum CPU time over the rounds, minus what
  the mock's copies and operators have taken. A real driver and torch add their own.
  ``processor_per_dma`` is that divided by the time of the DMA.
* ``launches`` counts the driver calls that start copies, and ``launch_ms`` is their time in the
  model. Long lists of copies are split into batches, whose launches overlap the earlier copies.
* The way ``mooncake`` is one multi-buffer call of the Mooncake shim instead of the connector. It
  copies each page separately, in ``driver_calls`` calls of the driver.
* With ``--saves``, the stored blocks are also saved, and the results scaled to the prompt.
* With ``--against``, that commit's connector is interleaved with this one on the same mock.
  ``processor_ratio`` has the median, minimum and maximum of the pairs.

The exit code is 1 if a mirrored load reaches less than 0.8 of one large DMA's speed, or needs the
CPU for more than half of its time.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shutil
import statistics
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from random import Random
from typing import Any
from unittest import mock

if __name__ == "__main__":
    from lib.needs import require

    require("numpy", "torch", description=__doc__)

import numpy as np
import torch
from lib.earlier import ROOT, output_with, package_of

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.mooncake import MooncakeDistributedStore
from p2pkv.adapters.vllm.metadata import Run, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.pages import TorchPages
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.fakecuda import FakeCuda
from p2pkv.testing.fakecuda.costs import BUS_BYTES_PER_S, LAUNCH_S, GpuCosts
from p2pkv.testing.fakecuda.torch_shim import FakeTorchGpu
from p2pkv.testing.waiting import wait_for

RUN, STORED_BLOCKS = 64, 128
MODELS = {
    "Llama-3-70B, TP 8": (16, [8 << 10] * 80),
    "DeepSeek V3, MLA": (16, [18 << 10] * 61),
    "DeepSeek V3.2, two page sizes": (64, [656 * 64, 132 * 64] * 61),
}
"""Each model has so many tokens in a block, and these bytes of it in its layers."""
WAYS: dict[str, dict[str, Any]] = {"mirrored": {}, "staged": {"gpu_registered_bytes_max": 0}}
SHIM = "mooncake"
NODE_BYTES, CACHE_BYTES = 512 << 20, 40 << 30
KERNEL_WAIT_S = 0.0005
OF_DMA_MIN, PROCESSOR_PER_DMA_MAX = 0.8, 0.5
FINGERPRINT = Fingerprint(model="m", dtype="bfloat16", block_tokens=16, layout="vllm")
HASHES = [hashlib.sha256(b"%d" % i).digest() for i in range(STORED_BLOCKS)]


class StandInTime:
    """Adds up the CPU time within the functions that it wraps."""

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


def transfer_of(blocks: int) -> list[Transfer]:
    places, runs = Random(0).sample(range(blocks), blocks), []
    for start in range(0, blocks, RUN):
        some, first = places[start : start + RUN], start % STORED_BLOCKS
        runs.append(Run(HASHES[first], HASHES[first : first + len(some)], some))
    return [Transfer(1, "request", runs)]


def estimate(
    cache: Cache, model: str, way: str, tokens: int, rounds: int, *, saves: bool
) -> dict[str, Any]:
    (block_tokens, pieces), gpu = MODELS[model], FakeCuda()
    blocks, keys = tokens // block_tokens, BlockKeys(FINGERPRINT, 0, RUN).of(HASHES)
    moved = min(blocks, STORED_BLOCKS) if saves else blocks
    library: Any = gpu.library
    shim: Any = FakeTorchGpu(gpu)
    stand_in, spent, library.moves_bytes = StandInTime(), [], False
    library._copy, shim.dispatch = stand_in.of(library._copy), stand_in.of(shim.dispatch)
    with shim.installed():
        of_cache = max(blocks, CACHE_BYTES // sum(pieces))
        pages = TorchPages(shim.layers_of([(of_cache, piece) for piece in pieces]))
        worker = ConnectorWorker(cache, pages, 0, Options(**WAYS[way]), Tally())
        wait_for(lambda: way == "staged" or gpu.registered_bytes >= NODE_BYTES, "registering")
        transfer = transfer_of(moved)
        for _ in range(rounds):
            if saves:
                cache.client.batch_delete(keys, timeout=60)
            library.costs = costs = GpuCosts(kernel_wait_s=KERNEL_WAIT_S)
            stand_in.seconds, began = [], time.process_time()
            if saves:
                worker.start_saves(StepPlan(FINGERPRINT, [], transfer))
            else:
                worker.start_loads(StepPlan(FINGERPRINT, transfer, []))
            assert worker.settle(600)
            spent.append(time.process_time() - began - sum(stand_in.seconds))
            assert not worker.take_saved().failed
            assert not any(worker.take_finished().values())
        worker.release_memory(60)
    return row_of(model, f"{way} save" if saves else way, blocks, moved, costs, spent)


def estimate_shim(
    cluster: Cluster, model: str, tokens: int, rounds: int, *, saves: bool
) -> dict[str, Any]:
    (block_tokens, pieces), gpu = MODELS[model], FakeCuda()
    blocks = tokens // block_tokens
    moved = min(blocks, STORED_BLOCKS) if saves else blocks
    keys = [str(block % STORED_BLOCKS) for block in range(moved)]
    library: Any = gpu.library
    stand_in, spent, library.moves_bytes = StandInTime(), [], False
    library._copy = stand_in.of(library._copy)
    settings = {"P2PKV_CLUSTER": cluster.name, "P2PKV_TRANSFER_TIMEOUT_S": "60"}
    settings["P2PKV_ETCD__ENDPOINTS"] = ",".join(cluster.etcd.endpoints)
    with FakeTorchGpu(gpu).installed(), closing(MooncakeDistributedStore()) as store:
        with mock.patch.dict(os.environ, settings):
            assert store.setup_dummy(0, 0, "") == 0
        stored = keys[:STORED_BLOCKS]
        assert store.put_batch(stored, [bytes(sum(pieces))] * len(stored)) == 0
        layers = [gpu.allocate(blocks * piece, 0) for piece in pieces]
        for layer, piece in zip(layers, pieces, strict=True):
            assert store.register_buffer(layer, blocks * piece) == 0
        wait_for(lambda: store.get("0") and gpu.registered_bytes >= NODE_BYTES, "registering")
        pages = (np.outer(Random(0).sample(range(blocks), moved), pieces) + layers).tolist()
        call = store.batch_put_from_multi_buffers if saves else store.batch_get_into_multi_buffers
        for _ in range(rounds):
            if saves:
                store.batch_remove(keys)
            library.costs, library.calls = GpuCosts(), 0
            stand_in.seconds, began = [], time.process_time()
            assert min(call(keys, pages, [pieces] * moved)) >= 0
            spent.append(time.process_time() - began - sum(stand_in.seconds))
        store.remove_all()
        row = row_of(model, f"{SHIM} save" if saves else SHIM, blocks, moved, library.costs, spent)
        return row | {"driver_calls": library.calls}


def row_of(
    model: str, way: str, blocks: int, moved: int, costs: GpuCosts, spent: list[float]
) -> dict[str, Any]:
    scale, dma_s = blocks / moved, moved * sum(MODELS[model][1]) / BUS_BYTES_PER_S
    return {
        "model": model,
        "way": way,
        "kernels": round(scale * costs.kernels),
        "launches": round(scale * costs.launches),
        "launch_ms": round(scale * costs.launches * LAUNCH_S * 1000, 2),
        "gpu_s": round(scale * costs.seconds, 3),
        "of_dma": round(dma_s / costs.seconds, 2),
        "processor_s": round(scale * min(spent), 4),
        "processor_per_dma": round(min(spent) / dma_s, 2),
    }


def measure(tokens: int, ways: list[str], *, rounds: int, saves: bool) -> list[dict[str, Any]]:
    torch.set_num_threads(1)
    rows, keys = [], BlockKeys(FINGERPRINT, 0, RUN).of(HASHES)
    with (
        Cluster(1, memory_limit_bytes=NODE_BYTES, prefault=True) as cluster,
        Cache(cluster.client(), CacheConfig(transfer_timeout_s=60.0), owned=True) as cache,
    ):
        cache.counts_savings = False  # As in the connector, whose scheduler counts them.
        for model, (_, pieces) in MODELS.items():
            cache.client.batch_delete(keys, timeout=60)
            cache.client.batch_put(dict.fromkeys(keys, bytes(sum(pieces))), timeout=60)
            wait_for(lambda: all(cache.client._ops.places(keys)), "the node's index is read")
            directions = (False, True) if saves else (False,)
            for way in filter(WAYS.__contains__, ways):
                rows += [estimate(cache, model, way, tokens, rounds, saves=s) for s in directions]
            if SHIM in ways:
                cache.client.batch_delete(keys, timeout=60)
                rows += [estimate_shim(cluster, model, tokens, rounds, saves=s) for s in directions]
    return rows


def by_turns(commit: str, pairs: int, options: list[str]) -> list[dict[str, Any]]:
    """Returns our rows, each with the figures of that commit beside its own."""
    run = partial(output_with, script=__file__, options=["--json", *options])
    with package_of(commit) as old:
        stand_in = "p2pkv/testing/fakecuda"
        shutil.copytree(ROOT / stand_in, old / stand_in, dirs_exist_ok=True)
        runs = [list(zip(run(ROOT), run(old), strict=True)) for _ in range(pairs)]
    rows = []
    for of_row in zip(*runs, strict=True):
        ratios = sorted(ours["processor_s"] / theirs["processor_s"] for ours, theirs in of_row)
        spread = statistics.median(ratios), ratios[0], ratios[-1]
        ours, theirs = (
            min(side, key=lambda row: row["processor_s"]) for side in zip(*of_row, strict=True)
        )
        before = {f"{name}_before": theirs[name] for name in ("kernels", "of_dma", "processor_s")}
        rows.append(ours | before | {"processor_ratio": [round(each, 3) for each in spread]})
    return rows


def main(given: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tokens", type=int, default=100_000)
    parser.add_argument("--ways", nargs="+", choices=[*WAYS, SHIM])
    parser.add_argument("--staging-mib", type=int)
    parser.add_argument("--saves", action="store_true")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args(given)
    tokens, ways, rounds, saves = (
        arguments.tokens,
        # The shim of an earlier commit may reject GPU memory.
        arguments.ways or (list(WAYS) if arguments.against else [*WAYS, SHIM]),
        arguments.rounds,
        arguments.saves,
    )
    if arguments.staging_mib:
        for of_way in WAYS.values():
            of_way["staging_bytes"] = arguments.staging_mib << 20
    if arguments.against:
        options = [f"--tokens={tokens}", f"--rounds={rounds}", "--ways", *ways]
        options.append(f"--staging-mib={arguments.staging_mib or 0}")
        rows = by_turns(
            arguments.against, arguments.pairs, [*options, "--saves"] if saves else options
        )
    else:
        rows = measure(tokens, ways, rounds=rounds, saves=saves)
    lines = ["  ".join(f"{name}={value}" for name, value in row.items()) for row in rows]
    print(json.dumps(rows) if arguments.json else "\n".join(lines))
    return any(
        row["of_dma"] < OF_DMA_MIN or row["processor_per_dma"] > PROCESSOR_PER_DMA_MAX
        for row in rows
        if row["way"] == "mirrored"
    )


if __name__ == "__main__":
    sys.exit(main())
