"""Measures direct and staged loads of 100 blocks of 80 layers by vLLM's connector. Needs torch.

    python benchmarks/run.py connector/vllm_blocks.py [--path auto|tcp|ucx] [--shards 8]
        [--rounds 7] [--json]

The worker side of the connector runs with two real nodes. Its cache is that of Llama 3 70B on one
rank, in host memory and in vLLM's layout LBHNC. The two load paths are interleaved. The counts need
no GPU:

* Copies are the bytes that the client delivers, that it copies out of RDMA's slots, and that torch
  writes, divided by the blocks' size. Without RDMA, ``--path ucx`` emulates it over TCP.
* Kernels and transfers are torch's operators that are not views. While they are counted, staging
  buffers have a second copy, as they have on a GPU.
* Python calls are those of functions, comprehensions and generators on the thread of the load. The
  calls of a batch reach from the connector down through the client. A direct load from this host
  counts as one batch. The others happen once a load, and most of them build its keys.

The exit code is 1 if a count misses its target.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest import mock

if __name__ == "__main__":
    from lib.needs import require

    require("torch", description=__doc__)

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from p2pkv.adapters.blocks.plans import Run, StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.loads import Loader
from p2pkv.adapters.worker.local_copies import copy_local
from p2pkv.adapters.worker.pages import TorchPages, TorchStaging, pages_by_head
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.testing.cluster import Cluster
from p2pkv.transport.rdma import ucx_library
from p2pkv.transport.rdma.routes import rdma_of

BLOCKS, LAYERS, HEADS, TOKENS = 100, 80, 8, 16
TOKEN_BYTES = 512
"""The key and the value of one head, with 128 numbers of 2 bytes each."""
DIRECT_COPIES_MAX = 1
BATCH_CALLS_MAX = 40
"""A batch by TCP takes 40 calls, whatever its size. One for each block would add 100."""
PATIENT = CacheConfig(transfer_timeout_s=60.0)
FINGERPRINT = Fingerprint(model="m", dtype="bfloat16", block_tokens=TOKENS, layout="vllm")
BATCHES = [each.__code__ for each in (copy_local, Loader._load_directly, Loader._load_by_buffer)]


class Engine:
    """A cache with random blocks. All sizes are divided by ``shrink``, which keeps the counts."""

    def __init__(self, shards: int, shrink: int = 1) -> None:
        shape = (LAYERS, BLOCKS, HEADS, TOKENS, TOKEN_BYTES // shrink // 8)
        self.memory = torch.empty(shape, dtype=torch.int64).random_()
        self._saved_sums: Any = None
        self._shards, self._shrink = shards, shrink
        self._hashes = [hashlib.sha256(b"%d" % i).digest() for i in range(BLOCKS)]
        self._shuffled = Random(0).sample(range(BLOCKS), BLOCKS)

    def pages(self) -> TorchPages:
        caches = {str(i): layer for i, layer in enumerate(self.memory)}
        return pages_by_head(caches, list(caches), BLOCKS, self._shards)

    def options(self, way: str) -> Options:
        usual = Options()
        return Options(
            staging_bytes=usual.staging_bytes // self._shrink,
            direct_piece_bytes_min=1 if way == "direct" else 1 << 40,
        )

    def _transfer(self, blocks: Sequence[int]) -> Transfer:
        length, hashes = Options().blocks_per_group, self._hashes
        runs = [
            Run(hashes[i], hashes[i : i + length], list(blocks[i : i + length]))
            for i in range(0, BLOCKS, length)
        ]
        return Transfer(1, "request", runs, within_s=60.0)

    def save(self, worker: ConnectorWorker) -> float:
        """Saves all blocks into an empty store, and returns the seconds."""
        worker._cache.client.delete_range("")
        self._saved_sums = self.memory.sum((3, 4))
        began = time.perf_counter()
        worker.start_saves(StepPlan(FINGERPRINT, [], [self._transfer(range(BLOCKS))]))
        assert worker.flush(600)
        seconds, saved = time.perf_counter() - began, worker.take_saved()
        assert saved is not None
        assert not saved.failed
        return seconds

    def load(self, worker: ConnectorWorker) -> float:
        """Loads all blocks into other places, checks them, and returns the seconds."""
        self.memory.zero_()
        began = time.perf_counter()
        worker.start_loads(StepPlan(FINGERPRINT, [self._transfer(self._shuffled)], []))
        assert worker.settle(600)
        seconds = time.perf_counter() - began
        assert worker.take_finished() == {"request": []}
        assert self.memory.sum((3, 4))[:, self._shuffled].equal(self._saved_sums)
        return seconds


class Operators(TorchDispatchMode):
    """Counts the operators that would start work on a GPU, and the bytes that they write."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__()
        self._counts = counts

    def __torch_dispatch__(self, call: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not call.is_view:
            is_transfer = call.overloadpacket is torch.ops.aten.copy_
            self._counts["transfers" if is_transfer else "kernels"] += 1
            tensors = [a for a in args[1:] if isinstance(a, torch.Tensor)]
            self._counts["bytes"] += max([tensor.nbytes for tensor in tensors], default=0)
        return call(*args, **(kwargs or {}))


@contextmanager
def worker_of(cache: Cache, pages: TorchPages, options: Options) -> Iterator[ConnectorWorker]:
    cache.counts_savings = False  # As in the connector, whose scheduler counts them.
    worker = ConnectorWorker(cache, pages, 0, options, Tally())
    try:
        yield worker
    finally:
        worker.release_memory(60)


def bytes_through_slots(cache: Cache) -> int:
    config = cache.client._config
    options = ucx_library.options_for(config.path, config.rdma_devices)
    return rdma_of(options).metrics()["copied_bytes"]


def count_launches(cache: Cache, engine: Engine, way: str) -> dict[str, float]:
    pages: Any = engine.pages()
    counts, scatter = Counter[str](), pages.scatter

    def counted_scatter(*arguments: Any) -> None:
        with Operators(counts):
            scatter(*arguments)

    pages.scatter = counted_scatter
    pages.staging = lambda rows: TorchStaging(rows * pages.block_bytes, pages.device, mirrored=True)
    with worker_of(cache, pages, engine.options(way)) as worker:
        before = bytes_through_slots(cache)
        engine.load(worker)
        counts["bytes"] += bytes_through_slots(cache) - before
    copies = round(1 + counts["bytes"] / engine.memory.nbytes, 1)
    return {"copies": copies, "kernels": counts["kernels"], "transfers": counts["transfers"]}


def count_calls(cache: Cache, engine: Engine, way: str) -> dict[str, float]:
    batches: list[int] = []
    others, batch = 0, None

    def count(frame: Any, event: str, _: Any) -> None:
        nonlocal others, batch
        if event == "call" and frame.f_code in BATCHES:
            batch = frame
            batches.append(0)
        if event == "call" and batch:
            batches[-1] += 1
        elif event == "call":
            others += 1
        elif event == "return" and frame is batch:
            batch = None

    def counted_load(*arguments: Any) -> int:
        sys.setprofile(count)
        try:
            return Loader._load(worker._loader, *arguments)
        finally:
            sys.setprofile(None)

    with worker_of(cache, engine.pages(), engine.options(way)) as worker:
        engine.load(worker)
        worker._loader._load = counted_load  # type: ignore[assignment,method-assign]
        with mock.patch.object(cache.fetch_pool, "submit"):  # One thread fetches all batches.
            engine.load(worker)
    return {
        "batches": len(batches),
        "batch_calls": statistics.median(batches),
        "other_calls": others,
    }


def count(cache: Cache, engine: Engine) -> dict[str, dict[str, float]]:
    """Saves the engine's blocks, and returns the counts of a load on each way."""
    with worker_of(cache, engine.pages(), engine.options("direct")) as worker:
        engine.save(worker)
    return {
        way: count_launches(cache, engine, way) | count_calls(cache, engine, way)
        for way in ("direct", "staged")
    }


def missed(counts: dict[str, dict[str, float]]) -> list[str]:
    """Returns a line for each target that was missed."""
    targets = [
        ("direct", "copies", DIRECT_COPIES_MAX),
        ("direct", "batch_calls", BATCH_CALLS_MAX),
        ("staged", "kernels", counts["staged"]["batches"]),
    ]
    return [
        f"{way}: {counts[way][name]} {name}, target {most}"
        for way, name, most in targets
        if counts[way][name] > most
    ]


def measure_times(cache: Cache, engine: Engine, rounds: int) -> dict[str, dict[str, float]]:
    """Returns the median milliseconds of a save and of a load on each way."""
    seconds: dict[str, list[tuple[float, float]]] = {"direct": [], "staged": []}
    for _ in range(rounds):
        for way, taken in seconds.items():
            with worker_of(cache, engine.pages(), engine.options(way)) as worker:
                engine.load(worker)
                engine.save(worker)  # Threads and buffers are there from now on.
                taken.append((engine.load(worker), engine.save(worker)))
    return {
        way: {
            name: round(1000 * statistics.median(times), 1)
            for name, times in zip(("load_ms", "save_ms"), zip(*taken, strict=True), strict=True)
        }
        for way, taken in seconds.items()
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--path", default="auto")
    parser.add_argument("--shards", type=int, default=HEADS, help="values per block")
    parser.add_argument("--rounds", type=int, default=7, help="timed rounds; 0 prints only counts")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    engine = Engine(arguments.shards)
    ucx = "on" if arguments.path == "ucx" else "auto"
    with (
        Cluster(2, memory_limit_bytes=768 << 20, ucx=ucx) as cluster,
        Cache(cluster.client(path=arguments.path), PATIENT, owned=True) as cache,
    ):
        cache.connect(30.0)
        figures = count(cache, engine)
        if arguments.rounds:
            for way, times in measure_times(cache, engine, arguments.rounds).items():
                figures[way] |= times
    if arguments.json:
        print(json.dumps(figures))
    else:
        for way, of_way in figures.items():
            print(way, *(f"{name}={value:g}" for name, value in of_way.items()))
    for line in missed(figures):
        print("missed:", line, file=sys.stderr)
    return bool(missed(figures))


if __name__ == "__main__":
    sys.exit(main())
