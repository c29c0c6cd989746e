"""Saves and loads one block of each layer group with the connector's workers, on the mock GPU."""

import zlib
from unittest import mock

import numpy as np
import torch
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu
from vllm.v1.kv_cache_interface import MambaSpec, MLAAttentionSpec
from vllmside import FINGERPRINT

from p2pkv.adapters.blocks.plans import Run, StepPlan, Transfer
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.calls.tensors import registrar

HASH = bytes(32)
NOISE = np.random.default_rng(0).integers(1, 64, 4 << 20, np.uint8)
"""These bytes are finite numbers in every format."""


def round_trip(planned, cache):
    """Checks that each rank loads the bytes that it has computed, although another rank may have
    saved them. Returns the size of each group's block in the store."""
    cache.client.delete_range("kv:")
    with (
        FakeTorchGpu(FakeCuda()).installed() as shim,
        # The node's memory is registered without pauses.
        mock.patch.multiple(registrar, gpus_of_host=lambda: 1, HELD_FRACTION=1),
    ):
        on_gpu = dict(zip(planned.caches, shim.aliases(list(planned.caches.values())), strict=True))
        memories = [planned.memory(rank, on_gpu) for rank in range(planned.ranks)]
        facts = [memory.facts for memory in memories]
        shards = [set().union(*held) for held in zip(*(f.shards for f in facts), strict=True)]
        keys = SequenceKeys(FINGERPRINT, planned.layers, shards, Options().blocks_per_group)
        workers = [_worker(cache, memory) for memory in memories]
        try:
            saved, loaded = 1, 1 + len(shards)
            for rank, worker in enumerate(workers):
                for _, page, computed in _pages(planned, rank, saved):
                    page[:] = computed
                worker.start_saves(StepPlan(FINGERPRINT, [], [_transfer(keys, saved)]))
                assert worker.flush(60)
            for rank, worker in enumerate(workers):
                pages = list(_pages(planned, rank, loaded))
                for _, page, _ in pages:
                    page[:] = 0
                worker.start_loads(StepPlan(FINGERPRINT, [_transfer(keys, loaded)], []))
                assert worker.settle(60)
                assert not worker.take_finished()["request"]
                wrong = [name for name, page, right in pages if not np.array_equal(page, right)]
                assert not wrong, f"rank {rank}: {wrong}"
        finally:
            for worker in workers:
                worker.release_memory(60)
                worker.close()
    assert shim.gpu.faults == []
    stored, sizes = dict(cache.client.scan_keys("kv:")), [0] * len(shards)
    for group in planned.layers.groups:
        sizes[group.number] = sum(map(stored.pop, keys.of(group, [HASH] * 1024, 0, 1)))
    assert not stored
    assert sizes == list(map(sum, zip(*(f.saved_bytes for f in facts), strict=True)))
    return sizes


def _worker(cache, memory):
    first, *more = parts = memory.groups + memory.further_parts
    options = Options(staging_bytes=max(part.pages.block_bytes for part in parts))
    own = {"writer": first.writer, "replicas": first.replicas, "check": first.check}
    own |= {"more_groups": more, "rank": memory.facts.rank}
    return ConnectorWorker(cache, first.pages, first.first_shard, options, Tally(), **own)


def _transfer(keys, first_block):
    runs = [
        Run(HASH, [HASH], [first_block + group.number], group.number, keys.first_shard(group))
        for group in keys.layers.groups
    ]
    return Transfer(first_block, "request", runs, 60.0)


def _pages(planned, rank, first_block):
    """Yields each stored layer's name, its page, and the bytes that the rank computes for it."""
    model = planned.model
    for group in planned.layers.groups:
        for name, spec in planned.config.kv_cache_groups[group.number].kv_cache_specs.items():
            if isinstance(spec, MambaSpec):
                distinct = 1 if spec.tp_replicated else planned.ranks
            elif isinstance(spec, MLAAttentionSpec) or spec.max_tp_shards == 1:
                distinct = 1
            else:
                distinct = (model if name in model.layers else model.draft).kv_heads
            page = planned.caches[name][first_block + group.number].view(torch.uint8).numpy()
            start = zlib.crc32(name.encode()) % (1 << 20) + rank * distinct // planned.ranks
            yield name, page, NOISE[start : start + page.size].reshape(page.shape)
