"""The direct and the staged way of a vLLM worker, with torch's tensors and real nodes."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from clusters import Cluster
from vllmside import FINGERPRINT, chain, runs_of

from p2pkv._native.index import Reader
from p2pkv.adapters.blocks.plans import StepPlan, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.worker import local_copies
from p2pkv.adapters.worker.pages import TorchPages, TorchStaging, joined, pages_by_head
from p2pkv.adapters.worker.worker import ConnectorWorker
from p2pkv.calls.drivers import fast_path
from p2pkv.calls.drivers.shared_index import LocalIndexes
from p2pkv.errors import InvalidArgument
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

SIZES = {"L": 5, "B": 12, "H": 4, "N": 4, "C": 16}
"""Layers, blocks, heads, tokens, and bytes of a token."""
SAVED, LOADED = [7, 0, 3, 4, 11], [1, 2, 9, 5, 10]
CHAIN = chain(len(SAVED))
WAYS = {"direct": 1, "staged": 1 << 30}


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture(params=["auto", "tcp"])
def cache(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Cache]:
    config = CacheConfig(transfer_timeout_s=60.0)
    with Cache(cluster.client(path=request.param), config, owned=True) as cache:
        cache.connect(30.0)
        cache.client.delete_range("")
        yield cache


def random_bytes(*shape: int) -> Any:
    import torch

    return torch.randint(1, 256, shape, dtype=torch.uint8)


def in_one_allocation(layout: str) -> list[Any]:
    memory = random_bytes(*map(SIZES.__getitem__, layout))
    return list(memory.permute(*map(layout.index, "LBHNC")))


def by_head(layers: list[Any], shards: int) -> list[Any]:
    return [layer.unflatten(1, (shards, -1)) for layer in layers]


def of_two_sizes_in_turn() -> list[Any]:
    large, small = random_bytes(2, 3, 12, 1, 48)[1], random_bytes(3, 12, 1, 8)
    return [layer for pair in zip(large, small, strict=True) for layer in pair]


LAYERS: dict[str, tuple[Callable[[], list[Any]], int, int]] = {
    "LBHNC": (lambda: by_head(in_one_allocation("LBHNC"), 2), 1, 5),
    "LBNHC": (lambda: by_head(in_one_allocation("LBNHC"), 2), 1, 40),
    "BLHNC": (lambda: by_head(in_one_allocation("BLHNC"), 4), 1, 5),
    "BLHNC, whole": (lambda: by_head(in_one_allocation("BLHNC"), 1), 1, 1),
    "some layers": (lambda: by_head(in_one_allocation("LBHNC"), 1)[::2], 1, 3),
    "shuffled": (lambda: shuffled(by_head(in_one_allocation("BLHNC"), 1)), 1, 3),
    "two sizes": (of_two_sizes_in_turn, 2, 6),
    "odd sizes apart": (lambda: [random_bytes(12, 2, size) for size in (7, 7, 3)], 3, 3),
}
"""Each with its number of kernels for a batch, and of pieces for a value."""


def shuffled(layers: list[Any]) -> list[Any]:
    return [layers[i] for i in (4, 0, 1, 3)]


@contextmanager
def worker_of(cache: Cache, layers: list[Any], way: str, **more: Any) -> Iterator[ConnectorWorker]:
    """Gives a worker whose staging buffers hold two blocks, and have a copy as on a GPU."""
    pages: Any = TorchPages(layers)
    pages.staged = 0

    def staging(rows: int) -> TorchStaging:
        pages.staged += 1
        return TorchStaging(rows * pages.block_bytes, pages.device, mirrored=True)

    pages.staging = staging
    options = Options(staging_bytes=8 * pages.block_bytes, direct_piece_bytes_min=WAYS[way])
    worker = ConnectorWorker(cache, pages, 0, options, Tally(), **more)
    try:
        yield worker
    finally:
        assert worker.release_memory(60)


def has_staged(worker: Any) -> bool:
    return bool(worker._largest.staged)


def transfer(blocks: list[int]) -> Transfer:
    return Transfer(1, "r", runs_of(CHAIN, blocks, 0, len(blocks), 64))


def save(worker: ConnectorWorker) -> None:
    worker.start_saves(StepPlan(FINGERPRINT, [], [transfer(SAVED)]))
    assert worker.flush(60)


def load(worker: ConnectorWorker) -> list[int]:
    """Returns the blocks that failed."""
    worker.start_loads(StepPlan(FINGERPRINT, [transfer(LOADED)], []))
    assert worker.settle(60)
    return list(worker.take_finished()["r"])


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", LAYERS)
def test_a_value_is_a_shard_of_each_layer_and_only_its_block_is_written(
    cache: Cache, kind: str, way: str
) -> None:
    layers = LAYERS[kind][0]()
    wanted = [layer.clone() for layer in layers]
    with worker_of(cache, layers, way) as worker:
        save(worker)
        assert load(worker) == []
        assert has_staged(worker) == (way == "staged")
    for shard in range(layers[0].shape[1]):
        values = [b"".join(w[b, shard].numpy().tobytes() for w in wanted) for b in SAVED]
        assert cache.get(BlockKeys(FINGERPRINT, shard).of(CHAIN)) == values
    for layer, right in zip(layers, wanted, strict=True):
        right[LOADED] = right[SAVED]
        assert layer.equal(right)


@pytest.mark.parametrize("kind", LAYERS)
def test_layers_share_kernels_and_neighbouring_pieces_are_merged(kind: str) -> None:
    make, kernels, pieces = LAYERS[kind]
    pages = TorchPages(make())
    assert pages.kernels == kernels
    assert {table.pieces for table in pages.piece_tables()} == {pieces}


def test_groups_that_share_an_allocation_register_it_once_and_without_its_gaps() -> None:
    layers = by_head(in_one_allocation("LBHNC"), 1)
    groups = [TorchPages([layers[i] for i in numbers]) for numbers in ((0, 4), (1, 0), (3,))]
    whole = joined(extent for pages in groups for extent in pages.extents())
    size = layers[0].nbytes
    assert [(e.start // size, e.memory().nbytes // size) for e in whole] == [(0, 2), (3, 2)]


@pytest.mark.parametrize("value", [None, b"\xff" * 100], ids=["gone", "short"])
def test_a_direct_load_leaves_only_zeros_in_the_blocks_that_failed(
    cache: Cache, value: bytes | None
) -> None:
    layers = LAYERS["LBHNC"][0]()
    wanted = [layer.clone() for layer in layers]
    with worker_of(cache, layers, "direct") as worker:
        save(worker)
        key = BlockKeys(FINGERPRINT, 1).of(CHAIN)[2]
        cache.client.delete(key)
        if value:
            cache.client.put(key, value)
        assert load(worker) == LOADED[2:]
    for layer, right in zip(layers, wanted, strict=True):
        right[LOADED[:2]], right[LOADED[2:]] = right[SAVED[:2]], 0
        assert layer.equal(right)


@contextmanager
def local_hit(cache: Cache) -> Iterator[tuple[ConnectorWorker, list[Any]]]:
    """Gives a direct worker and its layers, once the nodes' indexes show what it has saved."""
    layers, keys = LAYERS["LBHNC"][0](), [BlockKeys(FINGERPRINT, n).of(CHAIN)[0] for n in (0, 1)]
    with worker_of(cache, layers, "direct") as worker:
        save(worker)
        wait_for(lambda: cache.get(keys) and all(cache.client._ops.places(keys)), "it is indexed")
        yield worker, layers


@pytest.mark.parametrize("cache", ["auto"], indirect=True)
def test_a_local_hit_takes_one_native_call_and_is_counted(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.adapters.worker.batches.STAGED_BYTES", 1)
    with (
        local_hit(cache) as (worker, layers),
        mock.patch.object(Reader, "get", autospec=True, side_effect=Reader.get) as get,
        mock.patch.object(cache.usage, "add_counts") as counted,
    ):
        assert (load(worker), get.call_count) == ([], 1)
    assert all(layer[LOADED].equal(layer[SAVED]) for layer in layers)
    size = sum(layer[LOADED].nbytes for layer in layers)
    counted.assert_called_once_with({"loaded_keys": 10, "loaded_bytes": size, "local_bytes": size})


@pytest.mark.parametrize("cache", ["auto"], indirect=True)
@pytest.mark.parametrize("is_gone", [False, True], ids=["moved", "gone"])
def test_a_local_value_that_changes_is_fetched_again_or_ends_the_hit(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, is_gone: bool
) -> None:
    copy, changing = LocalIndexes.copy, BlockKeys(FINGERPRINT, 1).of(CHAIN)[3]

    def torn(self: LocalIndexes, keys: list[bytes], *more: Any) -> list[Any]:
        sizes = copy(self, keys, *more)
        if changing in keys:
            layers[0][LOADED[3], 1], sizes[keys.index(changing)] = 0xFF, None
            if is_gone:
                cache.client.delete(changing)
        return sizes

    monkeypatch.setattr(LocalIndexes, "copy", torn)
    with local_hit(cache) as (worker, layers):
        monkeypatch.setattr(local_copies, "SLICE_BYTES", 2 * worker._largest.block_bytes)
        end = 3 if is_gone else 5
        assert load(worker) == LOADED[end:]
    for layer in layers:
        assert layer[LOADED[:end]].equal(layer[SAVED[:end]])
        assert not layer[LOADED[end:]].any()


@pytest.mark.parametrize("cache", ["auto"], indirect=True)
def test_a_short_local_load_overtakes_a_long_one(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, passed = LocalIndexes.copy, threading.Event()

    def slow_if_long(self: LocalIndexes, keys: list[bytes], *more: Any) -> list[Any]:
        assert len(keys) == 2 or passed.wait(60)
        return copy(self, keys, *more)

    monkeypatch.setattr(LocalIndexes, "copy", slow_if_long)
    with local_hit(cache) as (worker, _):
        short = transfer([6])._replace(request="short")
        worker.start_loads(StepPlan(FINGERPRINT, [transfer(LOADED), short], []))
        assert wait_for(worker.take_finished, "a load ends") == {"short": []}
        passed.set()
        assert wait_for(worker.take_finished, "the other ends") == {"r": []}


def test_a_sleeping_engine_has_no_memory_registered(cache: Cache) -> None:
    layers = LAYERS["LBHNC"][0]()
    place = layers[0].data_ptr(), 8
    with worker_of(cache, layers, "direct") as worker:
        assert worker.release_memory(60)
        with pytest.raises(InvalidArgument, match="not within a registered buffer"):
            cache.client.put("k", place)
        worker.register_memory()
        worker.register_memory()
        save(worker)
        assert (load(worker), has_staged(worker)) == ([], False)
    with worker_of(cache, layers, "direct", registers=False) as worker:
        assert (load(worker), has_staged(worker)) == ([], True)


def test_blocks_are_staged_if_the_client_refuses_the_memory(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    layers = LAYERS["some layers"][0]()
    cache.client.register_buffer(layers[-1].data_ptr(), 8)
    with worker_of(cache, layers, "direct") as worker:
        save(worker)
        worker.register_memory()
        assert (load(worker), has_staged(worker)) == ([], True)
        with pytest.raises(InvalidArgument, match="not within a registered buffer"):
            cache.client.put("k", (layers[0].data_ptr(), 8))
    assert sum("cannot register the engine" in line for line in caplog.messages) == 1
    assert all(layer[LOADED].equal(layer[SAVED]) for layer in layers)


def test_rows_cross_between_host_and_device_in_one_contiguous_copy() -> None:
    import torch
    from torch.overrides import TorchFunctionMode

    caches = dict(zip("abcde", in_one_allocation("LBNHC"), strict=True))
    pages = pages_by_head(caches, "abcde", SIZES["B"], 2)
    staging = TorchStaging(4 * pages.block_bytes, pages.device, mirrored=True)
    host, crossings = staging.tensor.untyped_storage().data_ptr(), []

    class Watching(TorchFunctionMode):
        def __torch_function__(self, call: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            tensors = [a for a in args if isinstance(a, torch.Tensor)]
            if len(tensors) > 1 and host in [t.untyped_storage().data_ptr() for t in tensors]:
                crossings.append(all(t.is_contiguous() for t in tensors) and kwargs["non_blocking"])
            return call(*args, **(kwargs or {}))

    with Watching():
        pages.gather([5, 1, 2], staging)
        assert crossings == [True] * 2, "the index goes up, and the rows come down"
        staging.on_device.zero_()
        pages.scatter(staging, [0, 7, 3])
    assert crossings == [True] * 3
    assert all(layer[[0, 7, 3]].equal(layer[[5, 1, 2]]) for layer in caches.values())


def test_100_blocks_of_80_layers_take_one_copy_or_few_kernels(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [str(Path(__file__).parents[2] / "benchmarks"), *sys.path])
    from connector import vllm_blocks

    # The native call waits for every answer, so the counts do not depend on the machine's load.
    monkeypatch.setitem(fast_path.BLOCKING, "sleep_ns", 10**10)
    engine = vllm_blocks.Engine(shards=8, shrink=64)
    for _ in range(10):  # A batch takes more calls while the client connects, or renews its ring.
        counts = vllm_blocks.count(cache, engine)
        if not vllm_blocks.missed(counts):
            break
    assert not vllm_blocks.missed(counts)
    assert counts["staged"]["transfers"] == counts["staged"]["kernels"] > 0
    # A load takes about 120 calls whatever its length, so one more for each block would show.
    assert counts["direct"]["other_calls"] < 2 * vllm_blocks.BLOCKS
