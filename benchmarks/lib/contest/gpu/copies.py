"""Times p2pkv's transfers without an engine, relative to one DMA of the same bytes."""

from __future__ import annotations

import os
import random
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch

from lib.compare.processes import StoreFailed
from p2pkv.adapters.blocks.plans import RecencyUpdate, Run, StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import BlockKeys, Fingerprint, side_by_side
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.finite_check import FiniteCheck
from p2pkv.adapters.worker.pages import pages_by_head
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.client import Client
from p2pkv.protocol.wire import Touching
from p2pkv.testing.waiting import wait_for

from . import model
from .workloads import DIRECT_TIMEOUT_S, LONE_TOKENS, Figures

FINGERPRINT = Fingerprint(model="copies", dtype="bfloat16", block_tokens=16, layout="vllm")
OPTIONS = Options()
TIMEOUT_S = 60.0
TENSOR_BYTES, TENSOR_CALLS = 16 << 20, 30
SMALL_BYTES, SMALL_COUNT, BATCH_CALLS = 64 << 10, 2048, 5


def _seconds(call: Callable[[], object]) -> float:
    torch.cuda.current_stream().synchronize()
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def _dma_seconds(size: int, calls: int) -> tuple[float, float]:
    """Returns the time of one copy to pinned memory, and of one from there."""
    on_gpu = torch.ones(size, dtype=torch.uint8, device="cuda")
    pinned = torch.ones(size, dtype=torch.uint8, pin_memory=True)
    down = statistics.median(_seconds(lambda: pinned.copy_(on_gpu)) for _ in range(calls))
    return down, statistics.median(_seconds(lambda: on_gpu.copy_(pinned)) for _ in range(calls))


def _random_bytes(*shape: int) -> torch.Tensor:
    return torch.randint(0, 256, shape, dtype=torch.uint8, device="cuda")


def tensors(kv: Client, seed: int) -> Figures:
    """Each put has new keys, and each get fills tensors that the caller has."""
    tensor, out = _random_bytes(TENSOR_BYTES), _random_bytes(TENSOR_BYTES)
    keys = [f"large-{seed}-{at}" for at in range(TENSOR_CALLS)]
    down, up = _dma_seconds(TENSOR_BYTES, TENSOR_CALLS)
    puts = [_seconds(lambda key=key: kv.put_tensor(key, tensor)) for key in keys]
    gets = [_seconds(lambda key=key: kv.get_tensor(key, out=out)) for key in keys]
    figures = {"put_tensor": down / statistics.median(puts)}
    figures["get_tensor"] = up / statistics.median(gets)

    rows, outs = _random_bytes(SMALL_COUNT, SMALL_BYTES), _random_bytes(SMALL_COUNT, SMALL_BYTES)
    batches = [
        dict(zip((f"small-{seed}-{call}-{at}" for at in range(SMALL_COUNT)), rows, strict=True))
        for call in range(BATCH_CALLS)
    ]
    down, up, targets = *_dma_seconds(rows.nbytes, BATCH_CALLS), list(outs)
    puts = [_seconds(lambda batch=batch: kv.batch_put_tensor(batch)) for batch in batches]
    gets = [_seconds(lambda keys=b: kv.batch_get_tensor(keys, outs=targets)) for b in batches]
    figures["batch_put_tensor"] = down / statistics.median(puts)
    figures["batch_get_tensor"] = up / statistics.median(gets)
    if not (out.equal(tensor) and outs.equal(rows)):
        raise StoreFailed("a tensor has other bytes than were put")
    return figures


class Blocks:
    """The connector's worker, with a cache in vLLM's default layout.

    It saves a long prompt from scattered even blocks, and loads it into the odd ones.
    """

    def __init__(self, cache: Cache) -> None:
        self._count = count = max(LONE_TOKENS) // model.BLOCK_TOKENS
        shape = model.LAYERS, 2 * count, model.BLOCK_TOKENS, model.KV_HEADS, 2 * model.HEAD_SIZE
        self._memory = torch.rand(shape, dtype=torch.bfloat16, device="cuda")
        layers = {str(at): layer.transpose(1, 2) for at, layer in enumerate(self._memory)}
        pages = pages_by_head(layers, list(layers), 2 * count, model.KV_HEADS)
        check = FiniteCheck.of([(self._memory[-1], torch.bfloat16)], 2 * count, last=1)
        self.size, self._tally = count * pages.block_bytes, Tally()
        self._places = random.Random(0).sample(range(count), count)
        self._hashes: list[bytes] = []
        self._client = cache.client
        self.worker = ConnectorWorker(cache, pages, 0, OPTIONS, self._tally, check=check)
        keys = BlockKeys(FINGERPRINT).of([b"probe"])

        def is_direct() -> bool:
            cache.client.batch_exists(keys)
            return all(cache.client.reaches_directly(keys))

        wait_for(is_direct, "the node's memory is registered", DIRECT_TIMEOUT_S)

    def _transfers(self, offset: int) -> list[Transfer]:
        blocks, length = [2 * place + offset for place in self._places], OPTIONS.blocks_per_group
        parts = [slice(first, first + length) for first in range(0, self._count, length)]
        runs = [Run(self._hashes[part][0], self._hashes[part], blocks[part]) for part in parts]
        recency = RecencyUpdate(Touching.USED, engine=1, shards={0: range(model.KV_HEADS)})
        return [Transfer(1, "request", runs, length=self._count, recency=recency)]

    def _rate(self, start: Callable[[StepPlan], None], plan: StepPlan, counter: str) -> float:
        seconds = _seconds(lambda: (start(plan), self.worker.settle(TIMEOUT_S)))
        if (counts := self._tally.take()).get(counter) != self.size:
            raise StoreFailed(f"a transfer of {self.size} bytes has counted {counts}")
        return self.size / seconds

    def save_rate(self) -> float:
        """Saves the blocks under new keys, so a full node evicts as many."""
        self._hashes = [os.urandom(32) for _ in range(self._count)]
        plan = StepPlan(FINGERPRINT, [], self._transfers(0))
        return self._rate(self.worker.start_saves, plan, "saved_bytes")

    def load_rate(self) -> float:
        self._memory[:, 1::2].zero_()
        plan = StepPlan(FINGERPRINT, self._transfers(1), [])
        rate = self._rate(self.worker.start_loads, plan, "loaded_bytes")
        if not all(layer[::2].equal(layer[1::2]) for layer in self._memory):
            raise StoreFailed("a load has other bytes than were saved")
        return rate

    def replace(self) -> None:
        """Replaces the blocks with unread ones. Otherwise the node would soon hold only values that
        were read, and evict new ones first. In an engine, the scheduler's touches prevent that."""
        shards = [BlockKeys(FINGERPRINT, shard) for shard in range(model.KV_HEADS)]
        self._client.batch_delete(side_by_side(shards, self._hashes))
        self.save_rate()


def blocks(own: Blocks) -> Figures:
    size = 1 << 30
    down, up = (size / seconds for seconds in _dma_seconds(size, calls=3))
    figures = {"dma_down_gb_per_s": down / 1e9, "dma_up_gb_per_s": up / 1e9}
    figures |= {"save": own.save_rate() / down, "load": own.load_rate() / up}
    with _prefill():
        figures["load_beside_prefill"] = own.load_rate() / up
    own.replace()
    return figures


@contextmanager
def _prefill() -> Iterator[None]:
    """Keeps the GPU busy with the model's longest kernel: the MLP's product for a full step."""
    shapes = (model.STEP_TOKENS, model.HIDDEN_SIZE), (model.HIDDEN_SIZE, 2 * model.MLP_SIZE)
    inputs, weights = (torch.randn(shape, dtype=torch.bfloat16, device="cuda") for shape in shapes)
    out, stop, stream = inputs @ weights, threading.Event(), torch.cuda.Stream()

    def multiply() -> None:
        with torch.cuda.stream(stream):
            earlier = stream.record_event()
            while not stop.is_set():
                for _ in range(8):
                    torch.mm(inputs, weights, out=out)
                earlier.synchronize()
                earlier = stream.record_event(torch.cuda.Event(blocking=True))
        stream.synchronize()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(multiply)
        try:
            yield
        finally:
            stop.set()
        running.result()
