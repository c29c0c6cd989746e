"""Times raw CUDA copies between host and GPU, as the baseline for ``p2pkv doctor --gpu``.

The speed of a copy to or from pinned host memory is the upper bound for p2pkv's transfer paths
through host memory. Several other checks report their speeds as ratios to it.
"""

from __future__ import annotations

import mmap
import time
from collections.abc import Callable
from typing import Any

from p2pkv.calls.tensors import cuda
from p2pkv.commands.gpu.checks.rank import TIMES, GpuRank
from p2pkv.commands.gpu.plan import KIB, MIB, VALUE_BYTES_MAX
from p2pkv.errors import DeviceError
from p2pkv.protocol.buffers import address_of

SIZES = (64 * KIB, MIB, 16 * MIB, VALUE_BYTES_MAX)


def sizes(rank: GpuRank) -> list[int]:
    return [size for size in SIZES if size <= rank.setup.largest] or [rank.setup.largest]


def _copier(rank: GpuRank, tensor: Any, memory: memoryview, *, up: bool) -> Callable[[], None]:
    driver = cuda.driver()
    device, address, stream = rank.gpu.place(tensor)
    start = driver.scatter if up else driver.gather

    def copy() -> None:
        start(device, [(address_of(memory), address, len(memory))], stream)
        driver.mark(device, stream)()

    return copy


def _rates(rank: GpuRank, memory: memoryview) -> tuple[float, float]:
    """Returns the rates of one copy from the GPU to this memory, and back."""
    tensor = rank.gpu.zeros((len(memory),))
    return (
        rank.rate(len(memory), _copier(rank, tensor, memory, up=False)),
        rank.rate(len(memory), _copier(rank, tensor, memory, up=True)),
    )


def dma_rates(rank: GpuRank, size: int) -> tuple[float, float]:
    """Returns the rates to and from pinned memory, the baseline for all ratios."""
    return _rates(rank, cuda.driver().pinned(min(size, VALUE_BYTES_MAX), rank.device))


def check_copies(rank: GpuRank) -> None:
    _check_alone(rank, sizes(rank)[-1])
    for size in sizes(rank):
        limits = dma_rates(rank, size)
        rank.add("copy, pinned memory", size, to_host=limits[0], to_device=limits[1])
        with rank.gpu.plain_memory(plain := memoryview(bytearray(size))):
            to_host, to_device = _rates(rank, plain)
        rank.add("copy, plain memory", size, to_host=to_host, to_device=to_device)
        _check_registered(rank, size, limits)


def _check_alone(rank: GpuRank, size: int) -> None:
    """Times each GPU while the others are idle, which reveals GPUs that share a link."""
    tensor, memory = rank.gpu.zeros((size,)), cuda.driver().pinned(size, rank.device)
    rank.gpu.synchronize()
    for turn in range(rank.gpu.count):
        rank.together()
        if turn != rank.device:
            continue
        rates = {}
        for name, up in ("to_host", False), ("to_device", True):
            copy = _copier(rank, tensor, memory, up=up)
            copy()
            start = time.perf_counter()
            for _ in range(TIMES):
                copy()
            rates[name] = TIMES * size / (time.perf_counter() - start) / 1e9
        rank.add("copy, one GPU at a time", size, **rates)


def _check_registered(rank: GpuRank, size: int, limits: tuple[float, float]) -> None:
    name, shared = "copy, registered shared", memoryview(mmap.mmap(-1, size))
    try:
        unregister = cuda.driver().register_host(shared, rank.device)
    except DeviceError as error:
        rank.add(name, size, refused=str(error))
        return
    to_host, to_device = _rates(rank, shared)
    unregister()
    ratios = {"to_host_ratio": to_host / limits[0], "to_device_ratio": to_device / limits[1]}
    rank.add(name, size, to_host=to_host, to_device=to_device, **ratios)
