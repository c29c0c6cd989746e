"""Measures the CPU time that saving a generated token takes. Needs torch, but no GPU.

    python benchmarks/run.py gpu/gpu_answers.py [--running 256] [--tokens 512] [--against COMMIT]
        [--json]

The connector's scheduler and one of Llama 3 70B's eight ranks save generated tokens from a mock GPU
to a real, full node. The requests begin one after the other, and finish as if by a stop token.
Results are in microseconds per token, without the mock's own time and the check for NaNs. With
``--against``, runs of that commit are interleaved with this checkout's. Each ratio has its median
and its range.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import statistics
import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

if __name__ == "__main__":
    from lib.needs import require

    require("torch", description=__doc__)

import torch
from gpu_estimates import FINGERPRINT, NODE_BYTES, StandInTime
from lib.compare.processes import cpu_seconds
from lib.earlier import ROOT, output_with, package_of
from modelless import PATIENT, Request

from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.identity.sequence_keys import SequenceKeys
from p2pkv.adapters.vllm.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks
from p2pkv.adapters.vllm.scheduler.lookups import Lookups
from p2pkv.adapters.vllm.scheduler.scheduler import ConnectorScheduler
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.pages import TorchPages
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.testing.cluster import Cluster
from p2pkv.testing.fakecuda import FakeCuda
from p2pkv.testing.fakecuda.torch_shim import FakeTorchGpu
from p2pkv.testing.waiting import wait_for

BLOCK, LAYERS, PIECE_BYTES = 16, 80, 8 << 10


def scheduler_of(cache: Any, options: Options, blocks: int) -> ConnectorScheduler:
    layers = LayerGroups([LayerGroup(0, LayerKind.FULL, BLOCK)], BLOCK)
    keys = SequenceKeys(FINGERPRINT, layers, [[0]], options.blocks_per_group)
    pool = SimpleNamespace(blocks=range(blocks), touch=len, free_blocks=len)
    pool.null_block, pool.get_num_free_blocks = SimpleNamespace(block_id=-1), lambda: blocks
    lookups = Lookups(cache, 0.0, Tally(), Placer(cache, by_host=True))
    held, names = HeldBlocks(pool, 1, 1.0), BlockNames(BLOCK)
    return ConnectorScheduler(
        lookups, options, layers, lambda _: keys, FINGERPRINT, held, names, cache.pace
    )


def generate(
    scheduler: ConnectorScheduler, save: Callable[[Any], None], running: int, tokens: int
) -> None:
    """Gives each step's plan to ``save``. A prompt has one token."""
    each, requests, tables = tokens // BLOCK + 1, {}, {}
    for step in range(running + tokens):
        if step < running:
            request = requests[str(step)] = Request(str(step), [], 1, 1)
            tables[str(step)] = [range(step * each, (step + 1) * each)]
            scheduler.allocated(request, tables[str(step)], scheduler.matched(request, 0, 0))
        save(scheduler.plan(dict.fromkeys(requests, 1), tables.get))
        for name, request in list(requests.items()):
            request.num_computed_tokens += 1
            request.num_tokens += 1
            if request.num_tokens % BLOCK == 0:
                request.block_hashes.append(os.urandom(32))
            if request.num_computed_tokens == tokens:
                scheduler.save_last_window(request, tables[name])
                scheduler.finished(requests.pop(name))


def measure(running: int, tokens: int) -> dict[str, float]:
    torch.set_num_threads(1)
    gpu: Any = FakeCuda()
    shim: Any = FakeTorchGpu(gpu)
    stand_in, starting, tally = StandInTime(), StandInTime(), Tally()
    gpu.library._copy, shim.dispatch = stand_in.of(gpu.library._copy), stand_in.of(shim.dispatch)
    gpu.library.moves_bytes, blocks = False, running * (tokens // BLOCK + 1)
    with Cluster(1, memory_limit_bytes=NODE_BYTES, prefault=True) as cluster, shim.installed():
        where = {"cluster": cluster.name, "seeds": [cluster.endpoint("n0")]}
        options = Options.read(where | {"cache": PATIENT})
        cache = options.open(logging.getLogger("rank"))
        for number in range(NODE_BYTES // (LAYERS * PIECE_BYTES)):
            cache.client.put(f"filling/{number}", bytes(LAYERS * PIECE_BYTES))
        pages = TorchPages(shim.layers_of([(blocks, PIECE_BYTES)] * LAYERS))
        worker = ConnectorWorker(cache, pages, 0, options, tally)
        scheduler = scheduler_of(cache, options, blocks)
        wait_for(lambda: gpu.registered_bytes >= NODE_BYTES, "registering")

        def save(plan: Any) -> None:
            starting.of(worker.start_saves)(plan)
            assert worker.flush(60)
            if done := worker.take_saved():
                scheduler.arrived((), done.counts, done.failed)

        def clocks() -> dict[str, float]:
            threads = time.process_time() - time.thread_time()
            return {
                "rank_us": threads + sum(starting.seconds) - sum(stand_in.seconds),
                "node_us": cpu_seconds([cluster["n0"].pid]),
            }

        before = clocks()
        generate(scheduler, save, running, tokens)
        after = clocks()
        worker.release_memory(60)
        cache.close()
    assert tally.take()["saved_blocks"] == running * (tokens // BLOCK)
    return {name: round((after[name] - before[name]) * 1e6 / running / tokens, 2) for name in after}


def by_turns(commit: str, pairs: int, options: list[str]) -> dict[str, Any]:
    run = partial(output_with, script=__file__, options=["--json", *options])
    with package_of(commit) as old:
        turns = [(run(ROOT), run(old)) for _ in range(pairs)]
    row: dict[str, Any] = {}
    for name in turns[0][0]:
        ratios = [round(ours[name] / theirs[name], 3) for ours, theirs in turns]
        row[name] = statistics.median(ours[name] for ours, _ in turns)
        row[f"{name}_before"] = statistics.median(theirs[name] for _, theirs in turns)
        row[f"{name}_ratio"] = [statistics.median(ratios), min(ratios), max(ratios)]
    return row


def main(given: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--running", type=int, default=256)
    parser.add_argument("--tokens", type=int, default=512)
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args(given)
    if arguments.against:
        options = [f"--running={arguments.running}", f"--tokens={arguments.tokens}"]
        row = by_turns(arguments.against, arguments.pairs, options)
    else:
        row = measure(arguments.running, arguments.tokens)
    print(json.dumps(row) if arguments.json else "  ".join(f"{k}={v}" for k, v in row.items()))


if __name__ == "__main__":
    main()
