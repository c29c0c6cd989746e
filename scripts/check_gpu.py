#!/usr/bin/env python3
"""Tensors of this machine's GPUs through p2pkv: right bytes, in the right order, and how fast.

    scripts/check_gpu.py                 some minutes; torch or cupy is needed
    scripts/check_gpu.py --json          the same as JSON
    scripts/check_gpu.py --seeds ADDR    GPUDirect RDMA with a cluster on other hosts
    scripts/check_gpu.py --fake          GPUs that are not there, to test this script itself

Without --seeds it starts an etcd server and a node in this process. It works as a rank does on the
last visible GPU, checks that no other GPU has got a context, and then uses all of them at once from
several threads. With --seeds it puts, gets and deletes up to 500 MiB in that cluster.

A ratio compares a rate with one plain DMA of as many bytes between the GPU and page-locked memory.
The goal is 0.9 for large pages on the direct way, and by RDMA on a network as fast as that DMA.
With torch, each way of vLLM's connector is timed too. The goal of its mirrored way is 0.8.
Exits with 1 if any byte is wrong, if values did not take their way, or if another GPU was touched.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import json
import mmap
import os
import platform
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from importlib.util import find_spec
from typing import Any, Protocol

import numpy as np

import p2pkv
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.vllm.metadata import Run, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.tally import Tally
from p2pkv.adapters.vllm.worker.pages import TorchPages
from p2pkv.adapters.vllm.worker.worker import ConnectorWorker
from p2pkv.config import ClientConfig, Limits
from p2pkv.etcd_server import EtcdCluster
from p2pkv.host import SHM_DIRECTORY
from p2pkv.protocol.buffers import address_of
from p2pkv.tensors import cuda, gpu_arena, staging
from p2pkv.testing.fakecuda import FakeCuda, register_as_host
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma.routes import rdma_of
from p2pkv.transport.rdma.ucx_library import options_for

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
SIZES = [64 * KIB, MIB, 16 * MIB, 256 * MIB, GIB]
TIMES = 5
ROUNDS = 10
LAYERS, BLOCKS = 80, 100
PAGES = [8 * KIB, 64 * KIB]
PREFIX = f"check-gpu-{os.urandom(8).hex()}/"
"""Keys begin with this in a cluster that others use too."""
WAYS = [("direct", "auto"), ("staged", "tcp")]
"""Straight from and to the node's memory, or staged and by a connection; and their paths."""
CONNECTOR_WAYS = {
    "mirrored": Options(),
    "direct": Options(gpu_piece_bytes_min=1),
    "staged": Options(),
}
FINGERPRINT = Fingerprint(model="check-gpu", dtype="uint8", block_tokens=16, layout="vllm")
THREADS_PER_GPU = 2
FAKE_GPUS = 3
BUDGET_S = 10.0
"""A measurement that has taken this long is not repeated."""


class Gpu(Protocol):
    """What a framework does for the checks."""

    name: str
    count: int
    """The number of visible GPUs."""

    def choose(self, device: int) -> None:
        """Makes a GPU the current one of this thread. The other methods work on that."""
        ...

    def contexts(self) -> set[int]:
        """Returns the GPUs on which this process has a context."""
        driver, flags, active = ctypes.CDLL("libcuda.so.1"), ctypes.c_uint(), ctypes.c_int()
        found = set()
        for device in range(self.count):
            if driver.cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(active)):
                raise p2pkv.DeviceError(f"the state of GPU {device} cannot be read")
            if active.value:
                found.add(device)
        return found

    def zeros(self, shape: tuple[int, ...]) -> Any: ...

    def random(self, shape: tuple[int, ...]) -> Any: ...

    def upload(self, array: Any) -> Any:
        """Returns a tensor on the GPU with the content of a numpy array."""
        ...

    def part(self, tensor: Any, block: int) -> Any:
        """``tensor[:, :, block]``."""
        ...

    def same(self, a: Any, b: Any) -> bool: ...

    def late_copy(self, target: Any, source: Any) -> Any:
        """On another stream, after a long time: copy. Returns the target as seen on that stream."""
        ...

    def place(self, tensor: Any) -> tuple[int, int, int]:
        """Device, address and stream."""
        ...

    def synchronize(self) -> None: ...

    def plain_memory(self, view: memoryview) -> AbstractContextManager[None]:
        """Copies from and to memory that is not page-locked are made meanwhile."""
        return nullcontext()


class TorchGpu(Gpu):
    """Bytes as uint8 tensors of torch."""

    def __init__(self) -> None:
        import torch

        if not torch.cuda.is_available():
            raise p2pkv.ConfigError("torch sees no GPU")
        self.torch = torch
        self.framework = "torch"
        self.count = torch.cuda.device_count()
        self.choose(self.count - 1)
        self.name = f"{torch.cuda.get_device_name()}, torch {torch.__version__}"
        self.side = torch.cuda.Stream()

    def choose(self, device: int) -> None:
        self.torch.cuda.set_device(device)

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self.torch.zeros(shape, dtype=self.torch.uint8, device="cuda")

    def random(self, shape: tuple[int, ...]) -> Any:
        return self.torch.randint(0, 256, shape, dtype=self.torch.uint8, device="cuda")

    def upload(self, array: Any) -> Any:
        return self.torch.from_numpy(array).to("cuda")

    def part(self, tensor: Any, block: int) -> Any:
        return tensor[:, :, block]

    def same(self, a: Any, b: Any) -> bool:
        return bool(self.torch.equal(a, b))

    @contextmanager
    def layers(self, blocks: int) -> Iterator[tuple[list[Any], list[Any]]]:
        """Gives random layers that each have a storage, as vLLM's do, and their contents."""
        layers = list(map(self.torch.from_dlpack, self.random((LAYERS, blocks, PAGES[0]))))
        yield layers, layers

    @contextmanager
    def later(self) -> Iterator[None]:
        self.side.wait_stream(self.torch.cuda.current_stream())
        with self.torch.cuda.stream(self.side):
            self.torch.cuda._sleep(50_000_000)
            yield

    def late_copy(self, target: Any, source: Any) -> Any:
        with self.later():
            target.copy_(source)
        return target

    def on_side(self, call: Callable[[], Any]) -> Any:
        with self.torch.cuda.stream(self.side):
            return call()

    def place(self, tensor: Any) -> tuple[int, int, int]:
        stream = self.torch.cuda.current_stream().cuda_stream
        return tensor.device.index, tensor.data_ptr(), stream

    def synchronize(self) -> None:
        self.torch.cuda.synchronize()


class CupyGpu(Gpu):
    """Bytes as uint8 arrays of cupy."""

    def __init__(self) -> None:
        import cupy

        self.cupy = cupy
        self.framework = "cupy"
        self.count = cupy.cuda.runtime.getDeviceCount()
        self.choose(self.count - 1)
        properties = cupy.cuda.runtime.getDeviceProperties(self.count - 1)
        self.name = f"{properties['name'].decode()}, cupy {cupy.__version__}"
        self.side = cupy.cuda.Stream(non_blocking=True)
        self.ballast = cupy.ones((4096, 4096), cupy.float32)

    def choose(self, device: int) -> None:
        self.cupy.cuda.Device(device).use()

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self.cupy.zeros(shape, "uint8")

    def random(self, shape: tuple[int, ...]) -> Any:
        return self.cupy.random.randint(0, 256, shape, "uint8")

    def upload(self, array: Any) -> Any:
        return self.cupy.asarray(array)

    def part(self, tensor: Any, block: int) -> Any:
        return tensor[:, :, block]

    def same(self, a: Any, b: Any) -> bool:
        return bool((a == b).all())

    def late_copy(self, target: Any, source: Any) -> Any:
        self.cupy.cuda.get_current_stream().synchronize()
        with self.side:
            for _ in range(20):
                self.ballast @ self.ballast
            target[...] = source
        return target

    def on_side(self, call: Callable[[], Any]) -> Any:
        with self.side:
            return call()

    def place(self, tensor: Any) -> tuple[int, int, int]:
        return tensor.device.id, tensor.data.ptr, self.cupy.cuda.get_current_stream().ptr

    def synchronize(self) -> None:
        self.cupy.cuda.runtime.deviceSynchronize()


class FakeGpu(Gpu):
    """Host memory in a GPU's clothes: everything but the hardware."""

    def __init__(self, fake: FakeCuda) -> None:
        self.name = "none (--fake)"
        self.fake = fake
        self.side = 7
        self.chance = np.random.default_rng(1)
        self.count = FAKE_GPUS
        self.choose(self.count - 1)

    def choose(self, device: int) -> None:
        self.fake.thread.device = device

    def contexts(self) -> set[int]:
        return set(self.fake.contexts)

    def _array(self, data: Any, stream: int = 1) -> Any:
        return self.fake.array(data, self.fake.thread.device, stream)

    def zeros(self, shape: tuple[int, ...]) -> Any:
        return self._array(np.zeros(shape, np.uint8))

    def random(self, shape: tuple[int, ...]) -> Any:
        return self._array(self.chance.integers(0, 256, shape, np.uint8))

    @contextmanager
    def layers(self, blocks: int) -> Iterator[tuple[list[Any], list[Any]]]:
        from p2pkv.testing.fakecuda.torch_shim import FakeTorchGpu

        with FakeTorchGpu(self.fake, self.count - 1, readable=True).installed() as shim:
            layers = shim.layers(LAYERS, blocks, PAGES[0])
            yield layers, [layer.random_() for layer in shim.contents(layers)]

    def upload(self, array: Any) -> Any:
        return self._array(array)

    def part(self, tensor: Any, block: int) -> Any:
        return self._array(tensor.host[:, :, block])

    def same(self, a: Any, b: Any) -> bool:
        self.synchronize()
        return bool(np.array_equal(a.host, b.host))

    def late_copy(self, target: Any, source: Any) -> Any:
        seen = self._array(target.host, stream=self.side)
        seen.write_later(source.host)
        return seen

    def on_side(self, call: Callable[[], Any]) -> Any:
        return call()

    def place(self, tensor: Any) -> tuple[int, int, int]:
        return self.fake.device_of(tensor.address), tensor.address, 1

    def synchronize(self) -> None:
        for stream in (1, self.side):
            self.fake.mark(self.fake.thread.device, stream)()

    def plain_memory(self, view: memoryview) -> AbstractContextManager[None]:
        return self.fake.plain_memory(view)


class Report:
    """Rows of the table, and whether all checks were right."""

    def __init__(self, quiet: bool) -> None:
        self.rows: list[dict[str, Any]] = []
        self.right = True
        self._quiet = quiet

    def add(self, check: str, size: int, **figures: Any) -> None:
        self.right = self.right and figures.get("right", True)
        self.rows.append({"check": check, "bytes": size, **figures})
        if not self._quiet:
            text = "  ".join(f"{name} {_shown(value)}" for name, value in figures.items())
            print(f"{check:<32}{_size(size):>9}  {text}", flush=True)


def _size(size: int) -> str:
    for unit, name in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if size >= unit:
            return f"{size / unit:g} {name}"
    return f"{size} B"


def _shown(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "NO"
    return f"{value:.2f}" if isinstance(value, float) else str(value)


def rate(size: int, call: Callable[[], object], synchronize: Callable[[], None]) -> float:
    """GB/s of the fastest of some runs."""
    fastest, begin = float("inf"), time.perf_counter()
    for _ in range(TIMES):
        synchronize()
        start = time.perf_counter()
        call()
        synchronize()
        now = time.perf_counter()
        fastest = min(fastest, now - start)
        if now - begin > BUDGET_S:
            break
    return size / fastest / 1e9


def copy_rates(gpu: Gpu, tensor: Any, memory: memoryview) -> tuple[float, float]:
    """Returns the rates of one copy by the driver from a tensor to host memory, and back."""
    driver, size = cuda.driver(), len(memory)
    device, address, stream = gpu.place(tensor)

    def copy(start: Callable[..., None]) -> None:
        start(device, [(address_of(memory), address, size)], stream)
        driver.mark(device, stream)()

    return (
        rate(size, lambda: copy(driver.gather), gpu.synchronize),
        rate(size, lambda: copy(driver.scatter), gpu.synchronize),
    )


def check_copies(gpu: Gpu, size: int, report: Report) -> tuple[float, float]:
    """The limits: copies by the driver between the GPU and page-locked, plain and shared memory."""
    driver, tensor = cuda.driver(), gpu.zeros((size,))
    device, both = gpu.place(tensor)[0], partial(copy_rates, gpu, tensor)
    limits = both(driver.pinned(size, device))
    report.add("copy, pinned memory", size, to_host=limits[0], to_device=limits[1])
    with gpu.plain_memory(plain := memoryview(bytearray(size))):
        to_host, to_device = both(plain)
    report.add("copy, plain memory", size, to_host=to_host, to_device=to_device)
    with mmap.mmap(-1, size) as shared, memoryview(shared) as view:
        end = driver.register_host(view, device)
        to_host, to_device = both(view)
        end()
    report.add("copy, registered shared", size, to_host=to_host, to_device=to_device)
    return limits


def check_registration(kv: Any, device: int, report: Report) -> None:
    """How fast the node's memory is registered, which is done once; or why it is not."""
    (memory,) = kv._ops.memories([b"any"])
    size = len(memory.view)
    reached, start = gpu_arena.of(memory), time.perf_counter()
    reached.reach([(0, size)], device)
    figures = {"rate": size / (time.perf_counter() - start) / 1e9}
    report.add("node's memory, registered", size, **figures, refused=reached.refused or "no")


def check_round_trip(
    kv: Any, gpu: Gpu, size: int, limits: tuple[float, float], way: str, report: Report
) -> None:
    """One tensor to the store and back."""
    tensor, out = gpu.random((size,)), gpu.zeros((size,))
    put = rate(size, lambda: kv.put_tensor("round-trip", tensor), gpu.synchronize)
    get = rate(size, lambda: kv.get_tensor("round-trip", out=out), gpu.synchronize)
    report.add(
        f"round trip, {way}", size, put=put, get=get, put_ratio=put / limits[0],
        get_ratio=get / limits[1], right=gpu.same(tensor, out),
    )  # fmt: skip
    kv.delete("round-trip")


def check_blocks(kv: Any, gpu: Gpu, block_bytes: int, way: str, report: Report) -> None:
    """Blocks of a paged KV cache: gathered from all layers of one pool, scattered to another."""
    layers, blocks = 16, 16
    pool, other = (make((layers, 2, blocks, block_bytes)) for make in (gpu.random, gpu.zeros))
    keys = [f"{{blocks}}{i}" for i in range(blocks)]
    sources = [gpu.part(pool, i) for i in range(blocks)]
    targets = [gpu.part(other, i) for i in range(blocks)]
    size = layers * 2 * blocks * block_bytes
    pairs = list(zip(keys, sources, strict=True))
    put = rate(size, lambda: kv.batch_put_tensor(pairs), gpu.synchronize)
    get = rate(size, lambda: kv.batch_get_tensor(keys, outs=targets), gpu.synchronize)
    name = f"KV blocks of {_size(block_bytes)}, {way}"
    report.add(name, size, put=put, get=get, right=gpu.same(pool, other))
    kv.batch_delete(keys)


def check_cache(kv: Any, gpu: Any, page_bytes: int, blocks: int, way: str, report: Report) -> None:
    """Blocks of a registered KV cache, named by address, against one plain DMA of as many bytes."""
    shape, keys = (LAYERS, blocks, page_bytes), [f"{PREFIX}{i}" for i in range(blocks)]
    source, target, size = gpu.random(shape), gpu.zeros(shape), LAYERS * blocks * page_bytes
    limits = copy_rates(gpu, target, cuda.driver().pinned(size, gpu.count - 1))
    starts = np.arange(0, size, page_bytes).reshape(LAYERS, blocks).T.tolist()
    sources, targets = (
        [[(address + start, page_bytes) for start in block] for block in starts]
        for address in map(kv.register_buffer, (source, target))
    )
    direct = way != "staged" and is_direct(kv, keys)
    put = rate(size, lambda: kv.batch_put_from(keys, sources), gpu.synchronize)
    get = rate(size, lambda: kv.batch_get_into(keys, targets), gpu.synchronize)
    right = gpu.same(source, target)
    # The put must wait for a slow write of the source, and the get for one of its target.
    data, stream = gpu.random(shape), gpu.side
    gpu.late_copy(source, data)
    kv.batch_put_from(keys, sources, stream=stream)
    gpu.late_copy(target, other := gpu.random(shape))
    kv.batch_get_into(keys, targets, stream=stream)
    gpu.synchronize()
    ordered = gpu.same(target, data) and not gpu.same(target, other)
    report.add(
        f"cache of {_size(page_bytes)} pages, {way}", size, put=put, get=get,
        put_ratio=put / limits[0], get_ratio=get / limits[1], direct="yes" if direct else "no",
        right=right and ordered and direct == (way != "staged"),
    )  # fmt: skip
    kv.batch_delete(keys)
    kv.unregister_buffer(source)
    kv.unregister_buffer(target)


def check_caches(kv: Any, gpu: Gpu, largest: int, way: str, report: Report) -> None:
    for page_bytes in PAGES:
        if blocks := min(BLOCKS, largest // (LAYERS * page_bytes)):
            check_cache(kv, gpu, page_bytes, blocks, way, report)


def is_direct(kv: Any, keys: list[Any]) -> bool:
    """Waits until no value of these keys would be staged. Returns False if that does not happen."""
    end = time.monotonic() + BUDGET_S
    while not all(kv.reaches_directly(keys)):
        if time.monotonic() > end:
            return False
        kv.batch_exists(keys)
        time.sleep(0.01)
    return True


def check_order(kv: Any, gpu: Any, size: int, way: str, report: Report) -> None:
    """A put of what a stream will have written; a get before what a stream will read."""
    right = True
    for _ in range(ROUNDS):
        data, tensor = gpu.random((size,)), gpu.zeros((size,))
        seen = gpu.late_copy(tensor, data)
        gpu.on_side(lambda seen=seen: kv.put_tensor("order", seen))
        out = gpu.zeros((size,))
        written = gpu.late_copy(out, gpu.random((size,)))
        gpu.on_side(lambda written=written: kv.get_tensor("order", out=written))
        right = right and gpu.same(out, data)
    report.add(f"stream order, {way}", size, rounds=ROUNDS, right=right)
    kv.delete("order")


def check_awaited(config: ClientConfig, gpu: Any, way: str, report: Report) -> None:
    """AsyncClient works on threads, and must keep to its caller's stream there.

    Into an out of so many runs that the framework has to copy, if there is a framework.
    """
    shape = (2 if isinstance(gpu, FakeGpu) else staging.DEVICE_RUNS_MAX, 2, 2, 4 * KIB)
    right, kv = True, p2pkv.AsyncClient.from_config(config)
    with asyncio.Runner() as loop:
        for _ in range(ROUNDS):
            data, old, out = (gpu.part(gpu.random(shape), 0) for _ in range(3))
            loop.run(kv.put_tensor("awaited", data))
            written = gpu.late_copy(out, old)
            gpu.on_side(lambda written=written: loop.run(kv.get_tensor("awaited", out=written)))
            right = right and gpu.same(out, data)
        loop.run(kv.close())
    report.add(f"asyncio order, {way}", shape[0] * 8 * KIB, rounds=ROUNDS, right=right)


def check_connector(kv: Any, gpu: Any, largest: int, report: Report) -> None:
    """Times each way of vLLM's connector against one plain DMA, for Llama-3-70B at TP 8."""
    if not (hasattr(gpu, "torch") or (isinstance(gpu, FakeGpu) and find_spec("torch"))):
        return
    blocks = max(1, largest // (LAYERS * PAGES[0]))
    size = blocks * LAYERS * PAGES[0]
    plain = gpu.zeros((size,))
    limits = copy_rates(gpu, plain, cuda.driver().pinned(size, gpu.count - 1))
    with Cache(kv, CacheConfig(transfer_timeout_s=60.0)) as cache:
        cache.connect(60.0)
        for way in CONNECTOR_WAYS:
            with gpu.layers(2 * blocks) as (layers, contents):
                check_connectors_way(cache, gpu, way, layers, contents, limits, report)
    gpu_arena.forget()


def check_connectors_way(
    cache: Cache, gpu: Gpu, way: str, layers: list[Any], contents: list[Any],
    limits: tuple[float, float], report: Report,
) -> None:  # fmt: skip
    """Saves the even blocks, and loads them into the odd ones. Its threads have chosen no GPU."""
    pages, tally, count = TorchPages(layers), Tally(), len(layers[0]) // 2
    worker = ConnectorWorker(cache, pages, 0, CONNECTOR_WAYS[way], tally, registers=way != "staged")
    hashes = [os.urandom(32) for _ in range(count)]
    keys, size = BlockKeys(FINGERPRINT, 0, count).of(hashes), count * pages.block_bytes
    even, odd = (
        [Transfer(1, "r", [Run(hashes[0], hashes, list(range(first, 2 * count, 2)))])]
        for first in (0, 1)
    )

    def save() -> None:
        cache.client.batch_delete(keys)
        worker.start_saves(StepPlan(FINGERPRINT, [], even))
        worker.settle(600)

    def load() -> None:
        worker.start_loads(StepPlan(FINGERPRINT, odd, []))
        worker.settle(600)

    reached = way == "staged" or is_direct(cache.client, keys)
    put, get = rate(size, save, gpu.synchronize), rate(size, load, gpu.synchronize)
    counts, kernels = tally.take(), len(pages._stacks)
    right = all(layer[::2].equal(layer[1::2]) for layer in contents) and kernels == 1
    report.add(
        f"vLLM's blocks, {way}", size, save=put, load=get, save_ratio=put / limits[0],
        load_ratio=get / limits[1], kernels=0 if way == "direct" else kernels,
        right=right and reached and ("staged_bytes" in counts) == (way == "staged"),
    )  # fmt: skip
    worker.release_memory(60)
    cache.client.batch_delete(keys)


def on_new_thread(call: Callable[..., Any], *arguments: Any) -> Any:
    """A new thread is on GPU 0, whatever its parent has chosen."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call, *arguments).result()


def check_new_thread(kv: Any, gpu: Gpu, way: str, report: Report) -> None:
    """A thread that has chosen no GPU puts and gets tensors of this one."""
    tensor, out = gpu.random((MIB,)), gpu.zeros((MIB,))
    gpu.synchronize()
    on_new_thread(kv.put_tensor, "thread", tensor)
    on_new_thread(partial(kv.get_tensor, "thread", out=out))
    report.add(f"new thread, {way}", MIB, right=gpu.same(tensor, out))


def check_current_device(kv: Any, gpu: Any, way: str, report: Report) -> None:
    """``device="cuda"`` is the GPU that the framework has chosen."""
    if not hasattr(gpu, "framework"):
        return
    tensor = gpu.random((MIB,))
    kv.put_tensor("current", tensor)
    found = kv.get_tensor("current", framework=gpu.framework, device="cuda")
    right = gpu.place(found)[0] == gpu.place(tensor)[0] and gpu.same(found, tensor)
    report.add(f"current device, {way}", MIB, right=right)


def check_contexts(gpu: Gpu, report: Report) -> None:
    """All checks before this one have worked on the last GPU. With one GPU it proves nothing."""
    others = sorted(gpu.contexts() - {gpu.count - 1})
    report.add("contexts on other GPUs", 0, gpus=gpu.count, touched=others, right=not others)


def check_all_gpus(kv: Any, gpu: Gpu, way: str, report: Report) -> None:
    """Threads on all GPUs use one client at once. Each gets what one of the next GPU has put."""
    threads = THREADS_PER_GPU * gpu.count
    together = threading.Barrier(threads)

    def content(rank: int, turn: int) -> Any:
        return np.random.default_rng([rank, turn]).integers(0, 256, MIB, np.uint8)

    def work(rank: int) -> bool:
        gpu.choose(rank % gpu.count)
        right, other = True, (rank + 1) % threads
        for turn in range(ROUNDS):
            kv.put_tensor(f"rank{rank}", gpu.upload(content(rank, turn)))
            together.wait()
            out = kv.get_tensor(f"rank{other}", out=gpu.zeros((MIB,)))
            right = right and out is not None and gpu.same(out, gpu.upload(content(other, turn)))
            together.wait()
        return right

    with ThreadPoolExecutor(threads) as pool:
        running = [pool.submit(work, rank) for rank in range(threads)]
        try:
            results = [each.result() for each in as_completed(running)]
        finally:
            together.abort()  # after an error the others would wait for ever
    report.add(f"all GPUs at once, {way}", MIB, gpus=gpu.count, threads=threads, right=all(results))
    kv.batch_delete([f"rank{rank}" for rank in range(threads)])


def check_dtypes(kv: Any, gpu: Any, report: Report) -> None:
    """Each dtype of the framework, bit for bit, made by it on the GPU."""
    torch = getattr(gpu, "torch", None)
    if torch is None:
        return
    for name in ("bfloat16", "float16", "float8_e4m3fn", "float8_e5m2", "complex64", "bool"):
        raw = torch.randint(0, 2, (4096,), dtype=torch.uint8, device="cuda")
        tensor = raw.view(getattr(torch, name)).reshape(-1, 16).mT
        kv.put_tensor("dtype", tensor)
        found = kv.get_tensor("dtype", like=tensor)
        bits = [t.contiguous().reshape(-1).view(torch.uint8) for t in (tensor, found)]
        right = torch.equal(*bits) and found.dtype == tensor.dtype
        report.add(f"dtype {name}", 4096, right=right and found.stride() == tensor.stride())


@contextmanager
def client(seeds: tuple[str, ...], limits: Limits, path: str) -> Iterator[p2pkv.Client]:
    """A client that has a connection to the node, and its memory if the path has it."""
    config = ClientConfig(seeds=seeds, timeout_s=60.0, limits=limits, path=path)
    with p2pkv.Client.from_config(config) as made:
        for _ in range(3):  # the first answers come before there is a data connection
            made.put("warm", b"up")
        if path == "auto":
            wait_for(
                lambda: made.put("warm", b"up") and any(made._ops.memories([b"any"])),
                "the client has not mapped the node's memory",
            )
        yield made


def run(gpu: Gpu, largest: int, report: Report) -> None:
    room = shutil.disk_usage(SHM_DIRECTORY).free
    sizes = [size for size in SIZES if size <= min(largest, room // 3)]
    memory = max(64 * MIB, min(5 * sizes[-1], room // 10 * 9))
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(1))
        limits = Limits(value_bytes_max=2 * GIB, message_bytes_max=2 * GIB)
        node = p2pkv.NodeThread(
            p2pkv.NodeConfig(
                node_id="check-gpu",
                bucket_count=16,
                memory_limit_bytes=memory,
                prefault=True,
                limits=limits,
                etcd=p2pkv.EtcdConfig(endpoints=etcd.endpoints),
            )
        )
        stack.enter_context(node)
        seeds = (node.node.endpoint,)
        ways = {way: stack.enter_context(client(seeds, limits, path)) for way, path in WAYS}
        check_registration(ways["direct"], gpu.count - 1, report)
        for size in sizes:
            copied = check_copies(gpu, size, report)
            for way, kv in ways.items():
                check_round_trip(kv, gpu, size, copied, way, report)
        for way, kv in ways.items():
            for block_bytes in (4 * KIB, 64 * KIB, 512 * KIB):
                if 512 * block_bytes <= min(memory // 2, largest * 4):
                    check_blocks(kv, gpu, block_bytes, way, report)
            check_caches(kv, gpu, min(memory // 5, largest), way, report)
            check_order(kv, gpu, sizes[min(1, len(sizes) - 1)], way, report)
            check_dtypes(kv, gpu, report)
            check_new_thread(kv, gpu, way, report)
            check_current_device(kv, gpu, way, report)
        for way, path in WAYS:
            config = ClientConfig(seeds=seeds, timeout_s=60.0, limits=limits, path=path)
            check_awaited(config, gpu, way, report)
        check_connector(ways["direct"], gpu, min(memory // 5, largest), report)
        check_contexts(gpu, report)
        for way, kv in ways.items():
            check_all_gpus(kv, gpu, way, report)
    staging.forget_stages()
    gpu_arena.forget()


def run_remotely(gpu: Gpu, seeds: str, cluster: str | None, largest: int, report: Report) -> None:
    """Checks registered memory against nodes on other hosts, and that RDMA has moved its bytes."""
    named: dict[str, Any] = {"cluster": cluster} if cluster else {}
    with p2pkv.Client(seeds=seeds, path="ucx", timeout=60.0, **named) as kv:
        if isinstance(gpu, FakeGpu):
            register_as_host(kv)
        counts = rdma_of(options_for("ucx", kv._config.rdma_devices)).metrics
        before, first = counts(), len(report.rows)
        check_caches(kv, gpu, largest, "rdma", report)
        direct, copied = (
            counts()[name] - before[name] for name in ("direct_bytes", "copied_bytes")
        )
        least = 4 * sum(row["bytes"] for row in report.rows[first:])  # Two puts and two gets.
        report.add("moved by RDMA", direct, copied=copied, right=direct >= least and not copied)
        check_connector(kv, gpu, min(largest, 500 * MIB), report)
    check_contexts(gpu, report)
    staging.forget_stages()


def main(arguments: list[str] | None = None, fake: FakeCuda | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--fake", action="store_true", help="without a GPU: tests this script")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    parser.add_argument("--largest", type=int, default=0, help="bytes of the largest tensor")
    parser.add_argument("--seeds", help="control endpoint of a node on another host, for RDMA")
    parser.add_argument("--cluster", help="name of the cluster of --seeds")
    options = parser.parse_args(arguments)
    report = Report(options.json)
    with ExitStack() as stack:
        if options.fake:
            fake = fake or FakeCuda()
            stack.enter_context(cuda.using(fake))
            gpu: Any = FakeGpu(fake)
        else:
            gpu = _framework()
        if not options.json:
            print(f"{gpu.name}; rates in GB/s\n")
        largest = options.largest or (16 * MIB if options.fake else GIB)
        if options.seeds:
            run_remotely(gpu, options.seeds, options.cluster, largest, report)
        else:
            run(gpu, largest, report)
    if options.json:
        machine = {"gpu": gpu.name, "host": platform.platform(), "cpus": os.cpu_count()}
        print(json.dumps({**machine, "right": report.right, "rows": report.rows}, indent=1))
    elif not report.right:
        print("\nSOME CHECKS FAILED", file=sys.stderr)
    return 0 if report.right else 1


def _framework() -> Any:
    reasons = []
    for make in (TorchGpu, CupyGpu):
        try:
            return make()
        except Exception as e:  # whatever a framework raises without a GPU
            reasons.append(f"{make.__name__}: {e}")
    sys.exit("no GPU to check (--fake does without one)\n" + "\n".join(reasons))


if __name__ == "__main__":
    sys.exit(main())
