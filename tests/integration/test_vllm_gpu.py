"""A vLLM worker with the stand-in for a GPU, which can reach one of two nodes directly."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from vllmside import FINGERPRINT, Buffer, chain, runs_of

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.metadata import StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.pages import Extent
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.etcd_server import EtcdCluster
from p2pkv.operations.piece_tables import PieceTable
from p2pkv.tensors import cuda, gpu_arena, staging
from p2pkv.testing.fakecuda import FakeCuda
from p2pkv.testing.waiting import wait_for

COUNT, LAYERS, SHARDS, PIECE = 64, 4, 2, 16 << 10
ENGINE_STREAM, OWN_STREAM = 7, 8
CHAIN = chain(COUNT)


class GpuExtent(Extent):
    def memory(self) -> Any:
        return self.tensor


class GpuPages:
    """A cache of (layers, blocks, shards, piece) at addresses that the processor cannot touch."""

    block_bytes, shards, on_gpu, stream = LAYERS * SHARDS * PIECE, SHARDS, True, OWN_STREAM

    def __init__(self, gpu: FakeCuda) -> None:
        self.gpu = gpu
        empty = np.zeros((LAYERS, 2 * COUNT, SHARDS, PIECE), np.uint8)
        self.cache = gpu.protected(empty, stream=ENGINE_STREAM)
        self.staged: list[int] = []

    def now(self) -> Any:
        return self.gpu.mark(0, ENGINE_STREAM)

    def wait_for(self, marker: Any) -> None:
        marker()

    def extents(self) -> list[Extent]:
        return [GpuExtent(self.cache.address, 0, self.cache.nbytes, self.cache)]

    def piece_tables(self) -> list[PieceTable]:
        layer, block, shard, _ = self.cache.host.strides
        starts = [self.cache.address + i * shard for i in range(SHARDS)]
        return [
            PieceTable.of((start + i * layer, block, PIECE) for i in range(LAYERS))
            for start in starts
        ]

    def staging(self, rows: int) -> Buffer:
        return Buffer(rows * self.block_bytes)

    def gather(self, blocks: Sequence[int], into: Buffer, after: Any) -> None:
        self._rows(into, blocks, after)[:] = self.cache.host[:, blocks]

    def scatter(self, source: Buffer, blocks: Sequence[int], after: Any) -> None:
        rows = self._rows(source, blocks, after)
        self.cache.host[:, blocks] = rows

    def _rows(self, buffer: Buffer, blocks: Sequence[int], after: Any) -> Any:
        after()
        self.staged += blocks
        rows = np.frombuffer(buffer.view, np.uint8).reshape(-1, SHARDS, LAYERS, PIECE)
        return rows[: len(blocks)].transpose(2, 0, 1, 3)


@pytest.fixture
def gpu() -> Iterator[FakeCuda]:
    with cuda.using(fake := FakeCuda()):
        yield fake
    staging.forget_stages()
    gpu_arena.forget()


@pytest.fixture
def cache(etcd: EtcdCluster, gpu: FakeCuda) -> Iterator[Cache]:
    with Cluster(0, etcd=etcd) as cluster:
        cluster.add_node("near", wait=False)
        cluster.add_node("far", published_index=False)
        with Cache(cluster.client(), CacheConfig(transfer_timeout_s=60.0), owned=True) as cache:
            yield cache


def test_blocks_go_directly_where_all_their_shards_can_and_after_the_engines_kernels(
    cache: Cache, gpu: FakeCuda, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    pages, client = GpuPages(gpu), cache.client
    options = Options(blocks_per_group=1, staging_bytes=8 * pages.block_bytes)
    worker = ConnectorWorker(cache, pages, 0, options, Tally())  # type: ignore[arg-type]
    keys = [BlockKeys(FINGERPRINT, shard, 1).of(CHAIN) for shard in range(SHARDS)]
    client.batch_exists(keys[0])
    near = [[str(place.member.node) == "near" for place in client.locate(k)] for k in keys]

    def knows_the_ways() -> bool:
        client.batch_get(keys[0])
        return list(map(client.reaches_directly, keys)) == near

    wait_for(knows_the_ways, "the client maps the memory of the near node")
    far = [i for i, shards in enumerate(zip(*near, strict=True)) if not all(shards)]
    assert 0 < len(far) < COUNT
    computed = np.frombuffer(os.urandom(pages.cache.nbytes), np.uint8)
    computed = computed.reshape(pages.cache.host.shape)

    def transfer(first: int) -> list[Transfer]:
        return [Transfer(1, "r", runs_of(CHAIN, range(first, first + COUNT), 0, COUNT, 1))]

    pages.cache.write_later(computed)
    worker.start_saves(StepPlan(FINGERPRINT, [], transfer(0)))
    assert worker.flush(60)
    pages.cache.write_later(0)
    worker.start_loads(StepPlan(FINGERPRINT, transfer(COUNT), []))
    assert worker.release_memory(60)
    assert worker.take_finished() == {"r": []}
    pages.now()()
    assert (pages.cache.host[:, COUNT:] == computed[:, :COUNT]).all()
    assert pages.staged == far + [COUNT + block for block in far]
    assert gpu.copied_bytes == 2 * (COUNT - len(far)) * pages.block_bytes
    assert {line.split()[-1] for line in gpu.log if line.startswith("to_")} == {str(OWN_STREAM)}
    assert sum("blocks are staged" in line for line in caplog.messages) == 1
