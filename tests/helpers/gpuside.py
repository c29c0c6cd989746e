"""A worker of vLLM's connector on the stand-in for a GPU. Needs torch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any
from unittest import mock

import torch
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu
from vllmside import FINGERPRINT, runs_of

from p2pkv.adapters.blocks.plans import StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.finite_check import FiniteCheck
from p2pkv.adapters.worker.pages import TorchPages
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.calls.tensors import registrar
from p2pkv.testing.waiting import wait_for

LAYERS, SHARDS, PIECE = 4, 2, 8 << 10
BLOCK_BYTES = LAYERS * SHARDS * PIECE
BLOCKS, BATCHES = 12, 3
SAVED, LOADED = list(range(0, 2 * BLOCKS, 2)), list(range(2 * BLOCKS - 1, 0, -2))
DEVICE, ENGINE_STREAM = 3, 0
WAYS: dict[str, dict[str, Any]] = {
    "mirrored": {},
    "staged": {"gpu_registered_bytes_max": 0},
}
_prompts = count()


class Rank:
    """It saves one new prompt from the blocks SAVED, and loads it into the blocks LOADED."""

    def __init__(
        self,
        cache: Cache,
        shim: FakeTorchGpu,
        *,
        awaits_use: bool = False,
        checks: bool = False,
        **options: Any,
    ) -> None:
        self.cache, self.shim, self.gpu, self.tally = cache, shim, shim.gpu, Tally()
        layers = shim.layers(LAYERS, 2 * BLOCKS, SHARDS, PIECE)
        self.pages, self._contents = TorchPages(layers), shim.contents(layers)
        buffers = 2 * max(2, cache.config.threads, cache.config.load_batches)
        staging_bytes = buffers * BLOCK_BYTES * BLOCKS // BATCHES
        read = Options(**{"staging_bytes": staging_bytes} | options)
        self._check = FiniteCheck([layers[-1].view(2 * BLOCKS, -1)], torch.float16)
        check = self._check if checks else None
        self.worker = ConnectorWorker(
            cache, self.pages, 0, read, self.tally, awaits_use=awaits_use, check=check
        )
        prompt, self._run = next(_prompts), read.blocks_per_group
        self._chain = [b"%16d%16d" % (block, prompt) for block in range(BLOCKS)]
        self.keys = [BlockKeys(FINGERPRINT, n, self._run).of(self._chain) for n in range(SHARDS)]
        chance, shape = torch.Generator().manual_seed(prompt), (LAYERS, BLOCKS, SHARDS, PIECE)
        self.computed = torch.randint(2, 256, shape, generator=chance, dtype=torch.uint8)

    def step(self, blocks: Sequence[int], data: Any) -> None:
        """Queues a step of the engine that writes these blocks."""

        def kernel() -> None:
            for layer, own in zip(self._contents, data, strict=True):
                layer[blocks] = own

        self.gpu.put_on(ENGINE_STREAM, kernel)

    def spoil(self, block: int) -> None:
        """Turns the check for NaNs on, and gives only this block of the prompt one."""
        self.worker._groups[0] = self.worker._groups[0]._replace(check=self._check)
        self.computed &= 0x3F
        self.computed[-1, block, 1, 1] = 0xFF

    def holds(self, blocks: Sequence[int]) -> Any:
        """Returns what is in these blocks at this moment."""
        return torch.stack([layer[blocks] for layer in self._contents])

    def _transfers(self, blocks: list[int]) -> list[Transfer]:
        return [Transfer(1, "r", runs_of(self._chain, blocks, 0, BLOCKS, self._run), 60.0)]

    def save(self) -> None:
        self.step(SAVED, self.computed)
        self.worker.start_saves(StepPlan(FINGERPRINT, [], self._transfers(SAVED)))
        assert self.worker.flush(60)

    def load(self) -> list[int]:
        """Returns the blocks that have failed."""
        self.worker.start_loads(StepPlan(FINGERPRINT, self._transfers(LOADED), []))
        assert self.worker.settle(60)
        return list(self.worker.take_finished()["r"])

    def check_load(self) -> None:
        """Loads the prompt, which must be there when that is reported, and stay there."""
        assert self.load() == []
        is_right = self.holds(LOADED).equal(self.computed)
        self.gpu.drain()
        stays_right = self.holds(LOADED).equal(self.computed)
        assert (is_right, stays_right) == (True, True)

    def staged_bytes(self) -> float:
        return self.tally.take().get("staged_bytes", 0)


@contextmanager
def a_rank(
    cache: Cache, gpu: FakeCuda | None = None, *, readable: bool = False, **options: Any
) -> Iterator[Rank]:
    with (
        FakeTorchGpu(gpu or FakeCuda(), DEVICE, readable=readable).installed() as shim,
        mock.patch.object(registrar, "gpus_of_host", return_value=1),
    ):
        rank = Rank(cache, shim, **options)
        try:
            yield rank
        finally:
            assert rank.worker.release_memory(60)
    assert (shim.gpu.faults, shim.gpu.contexts) == ([], {DEVICE})


def await_index(cache: Cache) -> None:
    """Waits until the client finds the values of all buckets in its node's memory."""
    client, keys = cache.client, [b"any%d" % i for i in range(4000)]
    client.batch_put(dict.fromkeys(keys, b"x"))
    wait_for(lambda: client.batch_get(keys) and all(client._ops.places(keys)), "the index is read")
    client.batch_delete(keys)
