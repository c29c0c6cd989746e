"""A GPU loads what lies on its host whole, and never disturbs the engine meanwhile."""

from __future__ import annotations

import mmap
import threading
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torch")

import seeds
import torch
from clusters import Cluster
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu
from gpuside import BLOCK_BYTES, BLOCKS, LOADED, a_rank, await_index

from p2pkv._native.mappings import FileMapping
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.vllm.worker import reserve
from p2pkv.adapters.worker import loads, whole_loads
from p2pkv.adapters.worker.buffer_plan import INDEXES_BYTES
from p2pkv.adapters.worker.finite_check import FiniteCheck
from p2pkv.adapters.worker.pages import TorchPages
from p2pkv.calls.tensors import gpu_arena, registrar
from p2pkv.errors import DeviceError
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.shared_memory import SharedArena

MEMORY = 64 << 20
ONE_BLOCK_EACH = {"staging_bytes": 8 * BLOCK_BYTES}


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd, memory_limit_bytes=MEMORY, prefault=True) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cache(cluster: Cluster) -> Iterator[Cache]:
    with Cache(cluster.client(), CacheConfig(transfer_timeout_s=60.0), owned=True) as cache:
        cache.connect(60)
        await_index(cache)
        yield cache


@pytest.mark.parametrize("runs_alone", [False, True], ids=["late", "seeded"])
def test_gpu_buffers_are_reused_to_load_values_from_several_nodes(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, runs_alone: bool
) -> None:
    gpu = FakeCuda(seed=seeds.RUN_SEED if runs_alone else None)
    with a_rank(cache, gpu, blocks_per_group=1, **ONE_BLOCK_EACH) as rank:
        rank.save()
        monkeypatch.setattr(cache, "load", None)
        rank.check_load()


@pytest.mark.parametrize("comes_back", [False, True])
def test_a_value_evicted_during_its_copy_is_reloaded_or_fails(
    cache: Cache, comes_back: bool
) -> None:
    with a_rank(cache) as rank:
        rank.save()
        key = rank.keys[1][7]
        (place,), value = cache.client._ops.places([key]), cache.client.get(key)

        def evict() -> None:
            cache.client.delete(key)
            wait_for(lambda: not place.memory.unchanged(key, *place[1:]), "the value is gone")
            if comes_back:
                cache.client.put(key, value, write_once=True)

        rank.gpu.library.before_copies = evict
        failed = rank.load()
        came = BLOCKS if comes_back else 7
        assert failed == LOADED[came:]
        assert rank.holds(LOADED[:came]).equal(rank.computed[:, :came])
        assert comes_back or not rank.holds(LOADED[7:8]).any()


def test_a_released_gpu_buffer_goes_to_the_waiting_load_first(cache: Cache) -> None:
    with a_rank(cache) as rank:
        buffers, got = rank.worker._load_buffers, SimpleQueue[Any]()
        held = [buffers.take() for _ in buffers.on_gpu]
        threading.Thread(target=lambda: got.put(buffers.take())).start()
        wait_for(lambda: buffers._waiting, "the short load waits")
        buffers.give_back(held[0])
        assert not buffers._free
        assert got.get(timeout=60) is held[0]


def test_a_load_ends_between_two_slices_when_its_time_is_up(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    with a_rank(cache, **ONE_BLOCK_EACH) as rank:
        rank.save()
        clock = SimpleNamespace(perf_counter=lambda: 0.0)
        monkeypatch.setattr(loads, "time", clock)
        monkeypatch.setattr(whole_loads, "time", clock)
        rank.gpu.library.before_copies = lambda: setattr(clock, "perf_counter", lambda: 100.0)
        assert rank.load() == LOADED[10:]  # The second slice begins before the first has moved.


def test_copies_into_one_gpu_buffer_overlap_the_kernels_of_another(cache: Cache) -> None:
    with a_rank(cache, **ONE_BLOCK_EACH) as rank:
        rank.save()
        rank.gpu.log.clear()
        rank.check_load()
        streams = [line.split()[-1] for line in rank.gpu.log if line.startswith("kernel")]
    assert sorted(map(streams.count, set(streams))) == [2, 2, 2, 3, 3]


@pytest.mark.parametrize("blocks", [230, 15_001])
def test_two_page_sizes_take_two_kernels(blocks: int) -> None:
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        layers = shim.layers_of([(blocks, 41_984), (blocks, 8448)] * 61)
        pages = TorchPages(layers)
        buffer = pages.staging(1)
        for number, layer in enumerate(shim.contents(layers)):
            layer[blocks - 1] = number
        pages.gather([blocks - 1], buffer)
        buffer.wait()
        pages.scatter(buffer, [3])
        buffer.wait()
        assert all((layer[3] == n).all() for n, layer in enumerate(shim.contents(layers)))
    assert (shim.gpu.library.costs.kernels, shim.gpu.faults) == (2 + 2, [])


def test_the_mock_gpu_detects_a_kernel_that_touches_the_gap_between_layers() -> None:
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        TorchPages(shim.layers(2, 4, 64))._stacks[0].pages[
            torch.tensor([5], device=shim.device)
        ] = 0
    assert shim.gpu.faults == ["a kernel has touched an address that is not mapped"]


@pytest.mark.parametrize("dtype", ["bfloat16", "float8_e4m3fn"])
def test_nans_are_found_on_the_gpu_without_moving_the_block(dtype: str) -> None:
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        layers = shim.layers(2, 8, 4096)
        shim.contents(layers)[1][5, 100:102] = 0xFF
        check, buffer = (
            FiniteCheck(layers[1:], getattr(torch, dtype)),
            TorchPages(layers).staging(1),
        )
        assert [check.leading(some, buffer) for some in ([0, 7, 3], [0, 7, 3, 5, 1])] == [3, 3]
    assert shim.gpu.library.costs.copied_bytes < 100
    assert shim.gpu.faults == []


@pytest.mark.parametrize("place", [0, 3, 4, 9, 10])
def test_a_cpu_finds_the_first_block_with_a_nan_in_any_part(place: int) -> None:
    pages, blocks = torch.zeros(11, 2, 512 << 10, dtype=torch.uint8), [*range(10, -1, -1)]
    pages[blocks[place:], 1, -2:] = 0xFF
    buffer = TorchPages(pages.unbind(1)).staging(3)
    assert FiniteCheck(pages.unbind(1), torch.bfloat16).leading(blocks[:10], buffer) == place


def test_a_gpu_that_cannot_use_host_addresses_still_loads_without_staging(cache: Cache) -> None:
    gpu = FakeCuda()
    gpu.library.uses_host_addresses = False
    with a_rank(cache, gpu) as rank:
        rank.save()
        rank.check_load()
        assert rank.staged_bytes() == 0


# -- registering


def test_background_threads_do_not_invalidate_a_cuda_graph_capture(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registrar, "FIRST_STEPS", 0)
    monkeypatch.setattr(registrar, "POLL_S", 0.01)
    gpu = FakeCuda()
    with gpu.capturing(), a_rank(cache, gpu) as rank:
        wait_for(lambda: gpu.registered_bytes >= 2 * MEMORY, "the nodes are registered")
        rank.save()
        rank.check_load()
        gpu_arena.forget()


def test_a_failed_registration_keeps_earlier_regions_and_is_retried(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_arena, "RETRY_FIRST_S", 0.01)
    monkeypatch.setattr(gpu_arena, "RETRY_LAST_S", 0.01)
    monkeypatch.setattr(registrar, "POLL_S", 0.01)
    gpu = FakeCuda()
    gpu.library.free_bytes = registrar.STEP_BYTES // 512
    with a_rank(cache, gpu) as rank:
        arenas = list(map(gpu_arena.of, rank.worker._registered._registrar.mappings()))
        assert sum(arena.reachable for arena in arenas) == registrar.STEP_BYTES
        # With such short pauses, the first node may be tried again before the second has a turn.
        assert "out of memory" in arenas[0].refused
        gpu.library.free_bytes = 1 << 30
        wait_for(lambda: gpu.registered_bytes >= 2 * MEMORY, "the nodes are registered")
        rank.save()
        rank.check_load()
        assert rank.staged_bytes() == 0


def test_the_mock_gpu_blocks_kernel_launches_during_a_registration() -> None:
    gpu, launched, seen = FakeCuda(), threading.Event(), list[bool]()

    def meanwhile(seconds: float) -> None:
        threading.Thread(target=lambda: (gpu.library.launch(7, 1, int), launched.set())).start()
        seen.append(launched.wait(0.05))

    gpu.library.while_registering = meanwhile
    gpu.register_host(memoryview(memory := mmap.mmap(-1, 4096)), 0)
    assert (seen, launched.wait(60), len(memory)) == ([False], True, 4096)
    with pytest.raises(DeviceError, match="read-only"):
        gpu.register_host(memoryview(mmap.mmap(-1, 4096, prot=mmap.PROT_READ)), 0)


def test_memory_counts_as_kept_while_its_file_has_any_name(tmp_path: Path) -> None:
    (file := tmp_path / "arena").write_bytes(bytes(4096))
    with file.open("r+b") as opened:
        is_kept = SharedArena(FileMapping(opened.fileno(), 4096), str(file)).is_kept
    file.rename(tmp_path / "kept")
    assert is_kept()
    (tmp_path / "kept").unlink()
    assert not is_kept()


def test_the_gpu_reserve_holds_buffers_in_torch_and_page_tables_outside_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.calls.tensors.page_tables.REGISTERED_BYTES_MIN", 1)
    monkeypatch.setattr(reserve, "_registered_bytes_max", 0)
    where = {"cluster": cluster.name, "etcd_endpoints": list(cluster.etcd.endpoints)}
    extra = where | {"connect_timeout_s": 60}
    ours = {"kv_connector": "P2PKVConnector", "kv_connector_extra_config": extra}
    other = {"kv_connector": "NixlConnector"}
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        free = shim.gpu.library.free_bytes
        reserve.take(other, shim.device)
        assert not shim.allocated_bytes
        reserve.take({"kv_connector_extra_config": {"connectors": [other, ours]}}, shim.device)
        assert shim.allocated_bytes == (512 << 20) + INDEXES_BYTES
        assert 2 * MEMORY <= reserve.registered_bytes_max() < 3 * MEMORY
        assert free - shim.gpu.library.free_bytes == reserve.registered_bytes_max() // 512
        reserve.release()
        assert shim.gpu.library.free_bytes == free
