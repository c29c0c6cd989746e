"""Checks and times the vLLM connector's transfer paths, using its worker without vLLM."""

from __future__ import annotations

import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib import import_module
from random import Random
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.gpu_checks.copies import dma_rates
from p2pkv.adapters.gpu_checks.frameworks import as_engine
from p2pkv.adapters.gpu_checks.rank import TIMEOUT_S, GpuRank, comes_true, is_direct
from p2pkv.adapters.gpu_checks.registering import register_all
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.vllm.metadata import Run, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.pages import TorchPages
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.config import CacheConfig
from p2pkv.errors import DeadlineExceeded

LLAMA_PAGES = (8192,) * 80
"""The bytes of a block in each layer of Llama-3-70B, on one of eight ranks."""
DEEPSEEK_PAGES = (8448, 41984) * 61
"""The per-layer page sizes of DeepSeek V3.2, whose indexer has separate pages."""
FINGERPRINT = Fingerprint(model="check-gpu", dtype="uint8", block_tokens=16, layout="vllm")
OPTIONS = Options()
PRODUCTS_S = 0.5
"""The duration of each matmul throughput measurement, with and without concurrent loads."""


class _Blocks:
    """Saves the even blocks of a cache, and loads them into the odd ones."""

    def __init__(
        self, rank: GpuRank, cache: Cache, way: str, layers: list[Any], contents: list[Any]
    ) -> None:
        self._rank, self._client, self._way, self._contents = rank, cache.client, way, contents
        self._pages = TorchPages(layers)
        self._tally = Tally()
        count = len(layers[0]) // 2
        self.size = count * self._pages.block_bytes
        self._hashes = [os.urandom(32) for _ in range(count)]
        self._keys = BlockKeys(FINGERPRINT, 0, OPTIONS.blocks_per_group).of(self._hashes)
        places = Random(0).sample(range(count), count)  # An engine's blocks are unordered.
        self._even = self._transfer([2 * place for place in places])
        self._odd = self._transfer([2 * place + 1 for place in places])
        self._load_cpu_s: list[float] = []
        self._are_right = True
        self.worker = ConnectorWorker(
            cache, self._pages, 0, OPTIONS, self._tally, registers=way != "staged"
        )
        if way != "staged":
            is_direct(self._client, self._keys)

    def _transfer(self, blocks: list[int]) -> list[Transfer]:
        runs = []
        for first in range(0, len(blocks), OPTIONS.blocks_per_group):
            some = slice(first, first + OPTIONS.blocks_per_group)
            runs.append(Run(self._hashes[first], self._hashes[some], blocks[some]))
        return [Transfer(1, "request", runs)]

    def _settle(self) -> None:
        if not self.worker.settle(2 * TIMEOUT_S):
            raise DeadlineExceeded("a connector load or save did not finish")

    def save(self) -> None:
        self.worker.start_saves(StepPlan(FINGERPRINT, [], self._even))
        self._settle()

    def load(self) -> None:
        began = time.process_time()
        self.worker.start_loads(StepPlan(FINGERPRINT, self._odd, []))
        self._settle()
        self._load_cpu_s.append(time.process_time() - began)

    def delete(self) -> None:
        self._client.batch_delete(self._keys)

    def compare_and_clear(self) -> None:
        """Verifies each load separately, because a later load would hide missing bytes."""
        if self._load_cpu_s and not all(each[::2].equal(each[1::2]) for each in self._contents):
            self._are_right = False
        for layer in self._contents:
            layer[1::2].zero_()
        self._rank.gpu.wait_for_own_stream()

    def rates(self, limits: tuple[float, float]) -> dict[str, Any]:
        save = self._rank.rate(self.size, self.save, before=self.delete)
        load = self._rank.rate(self.size, self.load, before=self.compare_and_clear)
        return {
            "save": save,
            "load": load,
            "save_ratio": save / limits[0],
            "load_ratio": load / limits[1],
            "load_cpu_ms": 1000 * statistics.median(self._load_cpu_s),
            "kernels": self._pages.kernels,
        }

    def verdict(self) -> dict[str, Any]:
        self.compare_and_clear()
        counts = self._tally.take()
        took_way = bool(counts.get("staged_bytes")) == (self._way == "staged")
        has_failed = counts.get("load_failed_blocks") or counts.get("save_failed_blocks")
        right = self._are_right and took_way and not has_failed
        return {"same_bytes": self._are_right, "took_way": took_way, "right": right}


@contextmanager
def _blocks(rank: GpuRank, way: str, pages: Sequence[int] = LLAMA_PAGES) -> Iterator[_Blocks]:
    gpu, count = as_engine(rank.gpu), max(1, rank.setup.largest // sum(pages))
    config = CacheConfig(transfer_timeout_s=TIMEOUT_S)
    with (
        rank.client() as kv,
        Cache(kv, config) as cache,
        gpu.layers([(2 * count, page) for page in pages]) as (layers, contents),
    ):
        cache.connect(TIMEOUT_S)
        cache.counts_savings = False  # As in the connector, whose scheduler counts them.
        if way != "staged" and not rank.setup.connection:
            register_all(rank, kv)  # The worker's thread would take minutes.
        blocks = _Blocks(rank, cache, way, layers, contents)
        yield blocks
        rank.together()  # Unregistering its memory would stall the GPUs that are still being timed.
        blocks.worker.release_memory(TIMEOUT_S)
        blocks.delete()


def _check_way(rank: GpuRank, way: str, pages: Sequence[int], name: str) -> None:
    with _blocks(rank, way, pages) as blocks:
        rates = blocks.rates(dma_rates(rank, blocks.size))
        rank.add(f"vLLM's blocks, {name}", blocks.size, **rates, **blocks.verdict())


def check_mirrored(rank: GpuRank) -> None:
    _check_way(rank, "mirrored", LLAMA_PAGES, "mirrored")


def check_staged(rank: GpuRank) -> None:
    _check_way(rank, "staged", LLAMA_PAGES, "staged")


def check_two_page_sizes(rank: GpuRank) -> None:
    _check_way(rank, "mirrored", DEEPSEEK_PAGES, "mirrored, two page sizes")


def check_deterministic(rank: GpuRank) -> None:
    """Checks loads in torch's deterministic mode, which RL frameworks set. It changes kernels."""
    torch = import_module("torch")
    with _blocks(rank, "mirrored", DEEPSEEK_PAGES) as blocks:
        blocks.save()
        torch.use_deterministic_algorithms(True)
        try:
            load = rank.rate(blocks.size, blocks.load, before=blocks.compare_and_clear)
        finally:
            torch.use_deterministic_algorithms(False)
        rank.add("vLLM's blocks, deterministic mode", blocks.size, load=load, **blocks.verdict())


def check_capture(rank: GpuRank) -> None:
    """Checks that a load on the worker's threads does not break a concurrent CUDA graph capture."""
    with _blocks(rank, "mirrored") as blocks:
        blocks.save()
        blocks.compare_and_clear()
        works = as_engine(rank.gpu).captures(blocks.load)
        verdict = blocks.verdict()
        verdict["right"] = verdict["right"] and works
        rank.add("capture beside a load", blocks.size, **verdict)


def check_products(rank: GpuRank) -> None:
    """Times the mirrored path while matrix products fill the GPU, and measures their slowdown."""
    with _blocks(rank, "mirrored") as blocks:
        limits = dma_rates(rank, blocks.size)
        with _products(rank) as count:

            def products_per_s(meanwhile: Callable[[], None]) -> float:
                rank.together()
                first, start = count(), time.perf_counter()
                while time.perf_counter() < start + PRODUCTS_S or count() == first:
                    meanwhile()
                return (count() - first) / (time.perf_counter() - start)

            rates = blocks.rates(limits)
            alone = products_per_s(lambda: time.sleep(0.01))
            rates["products_ratio"] = products_per_s(blocks.load) / alone
        name = "vLLM's blocks, mirrored, beside products"
        rank.add(name, blocks.size, **rates, **blocks.verdict())


@contextmanager
def _products(rank: GpuRank) -> Iterator[Callable[[], int]]:
    """Runs matmuls on a background thread. Yields a function that returns the batch count."""
    gpu, stop, done = as_engine(rank.gpu), threading.Event(), 0

    def work() -> None:
        nonlocal done
        multiply = gpu.multiplier(rank.device)
        while not stop.is_set():
            multiply()
            done += 1

    def count() -> int:
        if working.done():
            working.result()
        return done

    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(work)
        try:
            comes_true(lambda: count() > 2)  # The first product loads cuBLAS.
            yield count
        finally:
            stop.set()
    gpu.synchronize()
