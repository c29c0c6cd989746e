"""A vLLM worker with torch's tensors on the stand-in for a GPU, and with real nodes."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torch")

import seeds
from clusters import Cluster
from fakecuda import FakeCuda, register_as_host
from fakecuda.costs import GpuCosts
from gpuside import (
    BATCHES,
    BLOCK_BYTES,
    BLOCKS,
    ENGINE_STREAM,
    LAYERS,
    LOADED,
    SAVED,
    SHARDS,
    WAYS,
    a_rank,
    await_index,
)
from vllmside import FINGERPRINT

from p2pkv.adapters.blocks.plans import StepPlan
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.worker import buffer_plan, loads, worker
from p2pkv.calls.tensors import cuda, gpu_arena, registrar, staging
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.persistent_mapping import PersistentMapping
from p2pkv.transport.rdma import ucx_library

MEMORY, PROMPT_BYTES = 64 << 20, BLOCKS * BLOCK_BYTES


def cache_of(cluster: Cluster, **fields: Any) -> Cache:
    cache = Cache(cluster.client(**fields), CacheConfig(transfer_timeout_s=60.0), owned=True)
    cache.connect(60)
    return cache


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY, prefault=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cache(cluster: Cluster) -> Iterator[Cache]:
    with cache_of(cluster) as cache:
        await_index(cache)
        yield cache


@pytest.mark.parametrize("runs_alone", [False, True], ids=["late", "seeded"])
@pytest.mark.parametrize("way", WAYS)
def test_each_path_moves_the_right_bytes_and_allocates_no_memory_during_a_request(
    cache: Cache, way: str, runs_alone: bool
) -> None:
    gpu = FakeCuda(seed=seeds.RUN_SEED if runs_alone else None)
    with a_rank(cache, gpu, **WAYS[way]) as rank:
        before = gpu.library.costs.registered_bytes, rank.shim.allocated_bytes
        rank.save()
        rank.step(LOADED, [1] * LAYERS)
        rank.worker.order_loads()
        rank.check_load()
        assert (gpu.library.costs.registered_bytes, rank.shim.allocated_bytes) == before
        assert rank.staged_bytes() == (2 * PROMPT_BYTES if way == "staged" else 0)
    assert cache.get(rank.keys[1][:1]) == [rank.computed[:, 0, 1].numpy().tobytes()]


def test_a_value_may_span_two_registered_regions(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_arena, "CHUNK_BYTES", 256 << 10)
    monkeypatch.setattr(registrar, "FIRST_STEPS", 300)
    with a_rank(cache) as rank:
        rank.save()
        rank.check_load()
        assert rank.staged_bytes() == 0


@pytest.mark.parametrize("size", [0, 100, BLOCK_BYTES], ids=["missing", "short", "long"])
@pytest.mark.parametrize("way", WAYS)
def test_a_load_stops_at_a_missing_or_wrongly_sized_value(
    cache: Cache, way: str, size: int
) -> None:
    with a_rank(cache, **WAYS[way]) as rank:
        rank.save()
        cache.client.delete(rank.keys[1][5])
        if size:
            cache.client.put(rank.keys[1][5], b"x" * size)
        rank.gpu.library.costs = costs = GpuCosts()
        assert rank.load() == LOADED[5:]
        assert rank.holds(LOADED[:5]).equal(rank.computed[:, :5])
        assert not rank.holds(LOADED[5:6]).any()
        assert costs.registered_bytes == 0


def test_a_load_on_a_lost_gpu_is_reported_as_failed(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.save()
        rank.gpu.library.lost.add(rank.pages.device.index)
        assert rank.load() == LOADED
        rank.gpu.library.lost.clear()
        rank.check_load()


@pytest.mark.parametrize(("way", "values"), [("mirrored", BLOCKS * SHARDS), ("staged", 0)])
def test_a_batch_needs_one_kernel_and_no_per_layer_copies(
    cache: Cache, way: str, values: int
) -> None:
    with a_rank(cache, **WAYS[way]) as rank:
        rank.save()
        rank.gpu.library.costs = costs = GpuCosts()
        rank.check_load()
    assert (costs.kernels, costs.copies) == (BATCHES, BATCHES + values)


@pytest.mark.parametrize("way", WAYS)
def test_a_load_waits_neither_for_the_engine_nor_for_saves(cache: Cache, way: str) -> None:
    with a_rank(cache, **WAYS[way]) as rank:
        rank.save()
        ran = list[bool]()
        of_saves = [buffer.stream.cuda_stream for buffer in rank.worker._save_buffers.on_gpu]
        for stream in (ENGINE_STREAM, *of_saves):
            rank.gpu.put_on(stream, lambda: ran.append(True))
        assert (rank.load(), ran) == ([], [])


def test_waiting_for_an_engine_step_does_not_count_as_load_time(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps, limits, load = list[float](), set[float](), cache.load
    clock = SimpleNamespace(perf_counter=lambda: sum(steps), monotonic=lambda: 0.0)
    monkeypatch.setattr(loads, "time", clock)
    monkeypatch.setattr(cache, "load", lambda *a, **k: limits.add(k["within"]) or load(*a, **k))
    with a_rank(cache, **WAYS["staged"]) as rank:
        rank.save()
        rank.gpu.put_on(ENGINE_STREAM, lambda: steps.append(100.0))
        rank.worker.order_loads()
        assert (rank.load(), steps, limits) == ([], [100.0], {60.0})
        assert rank.worker.take_saved().loads == [(1, PROMPT_BYTES, 0.0, 1)]


def test_a_new_client_registers_its_hosts_node_without_a_request(cluster: Cluster) -> None:
    with cache_of(cluster) as cache, a_rank(cache) as rank:
        wait_for(lambda: rank.gpu.registered_bytes >= MEMORY, "the node's memory is registered")


def test_a_rank_on_a_second_host_registers_its_node_only_once_it_stores_blocks(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registrar, "POLL_S", 0.01)
    with a_rank(cache, awaits_use=True) as rank:
        with monkeypatch.context() as elsewhere:
            elsewhere.setattr(cache.host, "has", lambda keys: [False] * len(keys))
            rank.save()
            rank.check_load()
        assert rank.worker.release_memory(60)
        rank.worker.register_memory()  # This would make the first steps itself.
        assert gpu_arena.covered_bytes() == 0
        rank.check_load()
        wait_for(lambda: rank.gpu.registered_bytes >= MEMORY, "the node's memory is registered")


def test_a_further_rank_of_the_first_host_registers_without_a_request(cache: Cache) -> None:
    with a_rank(cache, awaits_use=True) as rank:
        rank.worker.expect_local_blocks()
        wait_for(lambda: rank.gpu.registered_bytes >= MEMORY, "the node's memory is registered")


@pytest.mark.long_unless("*-0")
@pytest.mark.parametrize("buffers", [0, 1, 2, 3])
@pytest.mark.parametrize("way", [*WAYS, "remote"])
def test_loads_and_saves_run_together_with_fewer_buffers_than_threads(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, way: str, buffers: int
) -> None:
    """``buffers`` fit into the reserve. If none does, the worker still allocates one."""
    warnings = []
    monkeypatch.setattr(worker.log, "warning", lambda text, *values: warnings.append(text % values))
    monkeypatch.setattr(buffer_plan, "INDEXES_BYTES", buffers * buffer_plan.ALLOCATION_BYTES)
    if way == "remote":
        monkeypatch.setattr(cache.host, "has_in_memory", lambda keys: [False] * len(keys))
    gpu, options = FakeCuda(seed=seeds.RUN_SEED), WAYS.get(way, WAYS["staged"])
    with a_rank(cache, gpu, staging_bytes=1, **options) as rank:
        assert len(rank.worker._registered._buffers) == max(1, buffers)
        assert f"staging_bytes = 1 is less than one block of {BLOCK_BYTES} bytes" in warnings[0]
        rank.save()
        first, second = rank._chain, [name[::-1] for name in rank._chain]
        rank._chain = second
        rank.worker.start_saves(StepPlan(FINGERPRINT, [], rank._transfers(SAVED)))
        for rank._chain in (first, second):
            rank.step(LOADED, [1] * LAYERS)
            rank.worker.order_loads()
            rank.check_load()


def test_only_values_beyond_the_budget_are_staged(cache: Cache) -> None:
    with a_rank(cache) as first:
        first.save()
    places = cache.client._ops.places([key for keys in first.keys for key in keys])
    budget = (max(place.offset + place.size for place in places) - 1) // 4096 * 4096
    with a_rank(cache, gpu_registered_bytes_max=budget) as rank:
        rank._chain, rank.computed = first._chain, first.computed
        rank.check_load()
        assert rank.gpu.registered_bytes == budget
        assert rank.staged_bytes() == BLOCK_BYTES


def test_pages_that_a_node_allocates_later_are_registered_in_the_background(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpu, taken, threads = FakeCuda(), [0], set[str]()
    (memory,), register = cache.client._ops.memories([b"any"]), gpu.register_host
    monkeypatch.setattr(PersistentMapping, "taken", lambda _: taken[0])
    monkeypatch.setattr(registrar, "POLL_S", 0.01)
    monkeypatch.setattr(
        gpu,
        "register_host",
        lambda *a: threads.add(threading.current_thread().name) or register(*a),
    )
    with a_rank(cache, gpu) as rank:
        rank.save()
        rank.check_load()
        assert rank.staged_bytes() == 2 * PROMPT_BYTES
        for taken[0] in (1 << 20, memory.size):
            wait_for(lambda: gpu_arena.covered_bytes() == taken[0], "the new pages are registered")
        rank.check_load()
        assert (rank.staged_bytes(), threads) == (0, {"p2pkv-registrar"})


@pytest.mark.parametrize("lacks", ["NVIDIA's driver", "registration", "shared memory"])
def test_blocks_are_staged_without_the_driver_registration_or_shared_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, lacks: str
) -> None:
    if lacks == "NVIDIA's driver":
        monkeypatch.setattr(cuda, "driver", lambda: cuda.CudaDriver("libcuda.so.not"))
    with (
        cache_of(cluster, path="tcp" if lacks == "shared memory" else "auto") as cache,
        a_rank(cache, FakeCuda(registers=lacks != "registration")) as rank,
    ):
        rank.save()
        rank.check_load()
        assert rank.staged_bytes() == 2 * PROMPT_BYTES


def test_rdma_uses_gpu_buffers_directly_or_the_fallback_is_logged_and_counted(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if not (facts := ucx_library.doctor({"TLS": "tcp"})).usable:
        pytest.skip(f"no UCX here: {facts.why_not}")
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    monkeypatch.setattr(staging, "STAGE_BYTES", 1 << 20)
    monkeypatch.setattr(ucx_library, "require_gpus", lambda *_: None)
    monkeypatch.setattr(ucx_library, "rdma_devices", list)
    with Cluster(1, etcd=etcd, ucx="on") as cluster, cache_of(cluster, path="ucx") as cache:
        client, keys = cache.client, [b"any"]
        wait_for(lambda: client.batch_exists(keys) and all(client._ops.routes(keys)), "RDMA is up")
        with a_rank(cache) as rank:
            rank.save()
            rank.check_load()
            rank.worker.count_rdma()
            counts = rank.tally.take()
        assert (counts["rdma_refused_buffers"], counts["staged_bytes"]) == (8, 2 * PROMPT_BYTES)
        assert "no RDMA NIC that could register GPU memory" in caplog.text
        register_as_host(client)
        with a_rank(cache, readable=True) as rank:
            before = client.rdma_metrics()["rdma_direct_bytes_total"]
            rank.save()
            rank.check_load()
            assert rank.staged_bytes() == 0
            assert client.rdma_metrics()["rdma_direct_bytes_total"] > before
