"""The calls of CUDA's driver, and how strict the stand-in below them is."""

from __future__ import annotations

import mmap
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from fakecuda import FakeCuda
from fakecuda.library import BATCH_COPIES_MAX

from p2pkv.calls.operations.registered_memory import check_mapped
from p2pkv.calls.tensors import cuda
from p2pkv.errors import ConfigError, DeviceError, InvalidArgument
from p2pkv.protocol.buffers import address_of
from p2pkv.transport.rdma import registrations, ucx_library


@pytest.mark.parametrize(("stream", "batches"), [(7, True), (0, True), (1, True), (7, False)])
def test_many_copies_are_one_call_of_a_driver_that_takes_batches(
    stream: int, batches: bool
) -> None:
    gpu, rows = FakeCuda(), np.arange(10)
    gpu.library.takes_batches = batches
    source, device, back = gpu.pinned(10, 1), gpu.allocate(10, 1), gpu.pinned(10, 1)
    source[:] = bytes(range(10))
    for copy, host, order in ((gpu.scatter, source, -1), (gpu.gather, back, 1)):
        copy(1, np.array((address_of(host) + rows, device + rows[::order], [1] * 10)).T, stream)
    gpu.mark(1, stream)()
    assert bytes(back) == bytes(source)[::-1]
    assert gpu.library.costs.launches == (2 if batches else 20)
    del source, back, host
    assert (gpu.page_locked_bytes, gpu.library.events, gpu.thread.pushed, gpu.faults) == (
        0,
        {},
        [],
        [],
    )
    assert gpu.contexts == {gpu.device_of(device)} == {1}


@pytest.mark.parametrize(("stream", "count"), [(7, BATCH_COPIES_MAX + 1), (0, 2 * cuda._BATCH_MAX)])
def test_an_oversized_batch_is_split_and_keeps_the_stream_order(stream: int, count: int) -> None:
    """The first batch of the gather reads what the last batch of the scatter writes."""
    gpu, rows = FakeCuda(), np.arange(count)
    source, device, back = gpu.pinned(count, 1), gpu.allocate(count, 1), gpu.pinned(count, 1)
    source[:] = np.random.default_rng(0).integers(1, 256, count, np.uint8).tobytes()
    for copy, host, order in ((gpu.scatter, source, -1), (gpu.gather, back, 1)):
        copy(1, np.array((address_of(host) + rows, device + rows[::order], [1] * count)).T, stream)
    gpu.mark(1, stream)()
    assert bytes(back) == bytes(source)[::-1]
    costs = gpu.library.costs
    assert (costs.copies, costs.launches) == (2 * count, 2 * -(-count // cuda._BATCH_MAX))


@pytest.mark.parametrize("count", [cuda._BATCH_MIN - 1, cuda._BATCH_MIN])
@pytest.mark.parametrize("seed", [None, 1])
def test_copies_on_the_legacy_stream_follow_the_per_thread_stream(count: int, seed: Any) -> None:
    gpu = FakeCuda(seed=seed)
    host = gpu.pinned(count, 0)
    array = gpu.protected(np.zeros(count, np.uint8), stream=cuda.PER_THREAD_STREAM)
    runs = [(address_of(host) + i, array.address + i, 1) for i in range(count)]
    for kernel, copy in (7, gpu.gather), (9, gpu.scatter):
        array.write_later(kernel)
        copy(0, runs, cuda.LEGACY_STREAM)
        gpu.mark(0, cuda.LEGACY_STREAM)()
        assert {*host, *array.host} == {7}
    assert (gpu.library.events, gpu.faults) == ({}, [])


def test_the_mock_gpu_orders_blocking_streams_only_through_the_legacy_stream() -> None:
    def follows(first: int, *others: int) -> bool:
        """Returns whether an event on the last stream waits for work on the first."""
        gpu.put_on(first, kernel := mock.Mock())
        [gpu.mark(0, stream) for stream in others][-1]()
        waited = kernel.called
        gpu.drain()
        return waited

    gpu = FakeCuda()
    blocking, own = gpu.library.new_stream(0, blocking=True), gpu.library.new_stream(0)
    for stream in blocking, cuda.PER_THREAD_STREAM:
        assert (follows(stream, 0), follows(1, stream), follows(own, stream)) == (True, True, False)
    assert not follows(own, 0)
    assert not follows(cuda.PER_THREAD_STREAM, blocking)
    assert follows(cuda.PER_THREAD_STREAM, 0, blocking)
    gpu.put_on(cuda.PER_THREAD_STREAM, of_this_thread := mock.Mock())
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: gpu.mark(0, cuda.PER_THREAD_STREAM)()).result()
    assert not of_this_thread.called


def test_an_error_in_one_batch_is_raised_and_starts_no_later_batch() -> None:
    gpu = FakeCuda()
    host, device = gpu.pinned(1, 0), gpu.allocate(1, 0)
    batch = [(address_of(host), device, 1)] * cuda._BATCH_MAX
    with pytest.raises(DeviceError, match="cuMemcpyBatchAsync: neither pinned"):
        gpu.scatter(0, [*batch, (1, device, 1), *batch], 7)
    gpu.mark(0, 7)()
    assert gpu.library.costs.launches == 1


def test_cuda_errors_are_raised_with_the_drivers_message() -> None:
    gpu = FakeCuda()
    pinned, device, foreign = gpu.pinned(16, 0), gpu.allocate(8, 0), gpu.library.new_stream(1)
    host, gpu.library.registered_bytes_max = address_of(pinned), 4096
    gpu.library.lost.add(2)
    for says, call in {
        r"cuDeviceGet: invalid device ordinal \(CUDA error 101\)": lambda: gpu.mark(8, 7),
        "cuMemcpyDtoHAsync_v2: invalid handle": lambda: gpu.gather(0, [(host, device, 8)], foreign),
        "overruns its allocation": lambda: gpu.scatter(0, [(host, device, 9)], 7),
        "another GPU's": lambda: gpu.scatter(1, [(host, device, 8)], 7),
        "neither pinned nor registered": lambda: gpu.scatter(0, [(host + 9, device, 8)], 7),
        "out of memory": lambda: gpu.register_host(memoryview(mmap.mmap(-1, 8192)), 0),
        "illegal address": lambda: gpu.mark(2, 7),
    }.items():
        with pytest.raises(DeviceError, match=says):
            call()
    assert gpu.thread.pushed == []
    with pytest.raises(ConfigError, match="needs NVIDIA's driver"):
        cuda.CudaDriver("libcuda.so.not")


def test_pinned_memory_may_be_garbage_collected_during_a_driver_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gpu = FakeCuda()
    garbage, call = [gpu.pinned(100, 0)], gpu._call

    def collecting(*arguments: Any) -> None:
        garbage.clear()
        call(*arguments)

    monkeypatch.setattr(gpu, "_call", collecting)
    gpu.mark(1, 7)()
    assert gpu.page_locked_bytes == 0


def test_the_cpu_cannot_read_the_mock_gpus_memory() -> None:
    gpu = FakeCuda()
    with pytest.raises(InvalidArgument, match="GPU memory cannot"):
        check_mapped(gpu.allocate(8, 0), 8)


def test_the_mock_gpu_runs_a_batchs_copies_out_of_order() -> None:
    gpu = FakeCuda()
    source, target = gpu.pinned(100, 0), gpu.protected(np.zeros(1, np.uint8))
    source[:] = bytes(range(100))
    gpu.scatter(0, [(address_of(source) + i, target.address, 1) for i in range(100)], 7)
    gpu.drain()
    assert 0 < target.host[0] < 99


def test_a_seeded_mock_gpu_runs_its_streams_concurrently() -> None:
    gpu, all_three = FakeCuda(seed=1), threading.Barrier(3, timeout=60)
    gpu.put_on(7, all_three.wait)
    gpu.put_on(8, all_three.wait)
    all_three.wait()


def test_the_mock_gpu_detects_host_memory_freed_during_a_copy() -> None:
    gpu = FakeCuda()
    pinned = gpu.pinned(8, 0)
    gpu.scatter(0, [(address_of(pinned), gpu.allocate(8, 0), 8)], 7)
    del pinned
    assert gpu.faults == ["host memory was given up while it was copied"]


def test_gpudirect_needs_an_rdma_nic_and_dma_buf_or_peermem(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    library, adapters, module = FakeCuda().library, list[str](), tmp_path / "version"
    monkeypatch.setattr(ucx_library, "rdma_devices", lambda: adapters)
    monkeypatch.setattr(registrations, "PEER_MEMORY_FILES", [module])
    with pytest.raises(ucx_library.UcxUnavailable, match="no RDMA NIC"):
        registrations.require_gpudirect(library.functions)
    adapters.append("mlx5_0")
    registrations.require_gpudirect(library.functions)
    library.has_dma_buf = False
    with pytest.raises(ucx_library.UcxUnavailable, match="nvidia-peermem"):
        registrations.require_gpudirect(library.functions)
    module.touch()
    registrations.require_gpudirect(library.functions)
    assert not library.contexts
