"""Checks the correctness, stream ordering and speed of client calls on GPU memory.

The "direct" path copies values between the GPU and the node's memory. The "staged" path sends them
through pinned host memory and a TCP connection. The "rdma" path moves them between the GPU and
nodes on other hosts.
"""

from __future__ import annotations

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np

from p2pkv.adapters.gpu_checks.copies import dma_rates, sizes
from p2pkv.adapters.gpu_checks.rank import GpuRank, is_direct, on_new_thread
from p2pkv.adapters.gpu_checks.registering import register_all
from p2pkv.async_client import AsyncClient
from p2pkv.calls.tensors import staging
from p2pkv.client import Client
from p2pkv.commands.gpu.plan import KIB, MIB
from p2pkv.transport.rdma.routes import rdma_of
from p2pkv.transport.rdma.ucx_library import options_for

ROUNDS = 10
LAYERS, BLOCKS = 80, 100
PAGES = (8 * KIB, 64 * KIB)
THREADS_PER_GPU = 2
DTYPES = ("bfloat16", "float16", "float8_e4m3fn", "float8_e5m2", "complex64", "bool")


def check_direct(rank: GpuRank) -> None:
    _check_way(rank, "direct")


def check_staged(rank: GpuRank) -> None:
    _check_way(rank, "staged")


def _check_way(rank: GpuRank, way: str) -> None:
    with rank.client(way) as kv:
        if way == "direct":
            register_all(rank, kv)  # Otherwise the timed calls would do it.
        for size in sizes(rank):
            _check_round_trip(rank, kv, size, way)
        for block_bytes in (4 * KIB, 64 * KIB, 512 * KIB):
            if 512 * block_bytes <= 2 * rank.setup.largest:
                _check_blocks(rank, kv, block_bytes, way)
        _check_caches(rank, kv, way)
        _check_order(rank, kv, way)
        _check_per_thread_order(rank, kv, way)
        _check_new_thread(rank, kv, way)
        if rank.gpu.module:
            _check_current_device(rank, kv, way)
        if rank.gpu.module == "torch":
            _check_dtypes(rank, kv)
    _check_awaited(rank, way)


def check_rdma(rank: GpuRank) -> None:
    """Checks registered memory against nodes on other hosts, and that RDMA has moved its bytes."""
    with rank.client() as kv:
        counts = rdma_of(options_for("ucx", rank.config("rdma").rdma_devices)).metrics
        before = counts()
        least = 4 * _check_caches(rank, kv, "rdma")  # It makes at least two puts and two gets.
        direct = counts()["direct_bytes"] - before["direct_bytes"]
        copied = counts()["copied_bytes"] - before["copied_bytes"]
        rank.add("moved by RDMA", direct, copied=copied, right=direct >= least and not copied)


def _check_round_trip(rank: GpuRank, kv: Client, size: int, way: str) -> None:
    gpu, key, limits = rank.gpu, f"{rank.prefix}round-trip", dma_rates(rank, size)
    tensor, out = gpu.random((size,)), gpu.zeros((size,))
    put = rank.rate(size, lambda: kv.put_tensor(key, tensor), before=lambda: kv.delete(key))
    get = rank.rate(size, lambda: kv.get_tensor(key, out=out))
    ratios = {"put_ratio": put / limits[0], "get_ratio": get / limits[1]}
    rank.add(f"round trip, {way}", size, put=put, get=get, **ratios, right=gpu.same(tensor, out))
    kv.delete(key)


def _check_blocks(rank: GpuRank, kv: Client, block_bytes: int, way: str) -> None:
    """Gathers blocks from all layers of one paged cache, and scatters them into another."""
    gpu, layers, blocks = rank.gpu, 16, 16
    shape, size = (layers, 2, blocks, block_bytes), layers * 2 * blocks * block_bytes
    pool, other = gpu.random(shape), gpu.zeros(shape)
    keys = [f"{{{rank.prefix}}}{i}" for i in range(blocks)]
    pairs = [(key, gpu.part(pool, i)) for i, key in enumerate(keys)]
    targets = [gpu.part(other, i) for i in range(blocks)]
    put = rank.rate(size, lambda: kv.batch_put_tensor(pairs), before=lambda: kv.batch_delete(keys))
    get = rank.rate(size, lambda: kv.batch_get_tensor(keys, outs=targets))
    name = f"KV blocks of {block_bytes // KIB} KiB, {way}"
    rank.add(name, size, put=put, get=get, right=gpu.same(pool, other))
    kv.batch_delete(keys)


def _check_caches(rank: GpuRank, kv: Client, way: str) -> int:
    """Runs ``_check_cache`` for each page size, and returns the total bytes checked."""
    size = 0
    for page_bytes in PAGES:
        if blocks := min(BLOCKS, rank.setup.largest // (LAYERS * page_bytes)):
            _check_cache(rank, kv, page_bytes, blocks, way)
            size += LAYERS * blocks * page_bytes
    return size


def _check_cache(rank: GpuRank, kv: Client, page_bytes: int, blocks: int, way: str) -> None:
    """Checks puts and gets of a registered KV cache, with blocks given as (address, size) lists."""
    gpu, keys = rank.gpu, [f"{rank.prefix}{i}" for i in range(blocks)]
    shape, size = (LAYERS, blocks, page_bytes), LAYERS * blocks * page_bytes
    source, target = gpu.random(shape), gpu.zeros(shape)
    limits = dma_rates(rank, size)
    starts = np.arange(0, size, page_bytes).reshape(LAYERS, blocks).T.tolist()

    def registered(cache: Any) -> list[list[tuple[int, int]]]:
        address = kv.register_buffer(cache)
        return [[(address + start, page_bytes) for start in block] for block in starts]

    sources, targets = registered(source), registered(target)
    direct = way != "staged" and is_direct(kv, keys)
    forget = partial(kv.batch_delete, keys)
    put = rank.rate(size, lambda: kv.batch_put_from(keys, sources), before=forget)
    get = rank.rate(size, lambda: kv.batch_get_into(keys, targets))
    right = gpu.same(source, target)
    # Stream ordering: the put must wait for a delayed write to its source, and the get for a
    # delayed write to its target.
    data, other = gpu.random(shape), gpu.random(shape)
    forget()
    gpu.late_copy(source, data, gpu.side)
    kv.batch_put_from(keys, sources, stream=gpu.side)
    gpu.late_copy(target, other, gpu.side)
    kv.batch_get_into(keys, targets, stream=gpu.side)
    gpu.synchronize()
    rank.add(
        f"cache of {page_bytes // KIB} KiB pages, {way}",
        size,
        put=put,
        get=get,
        put_ratio=put / limits[0],
        get_ratio=get / limits[1],
        direct="yes" if direct else "no",
        right=right and gpu.same(target, data) and direct == (way != "staged"),
    )
    forget()
    kv.unregister_buffer(source)
    kv.unregister_buffer(target)


def _check_order(rank: GpuRank, kv: Client, way: str) -> None:
    """Checks that a put sees its stream's pending writes, and that a get is ordered after them."""
    gpu, key, right = rank.gpu, f"{rank.prefix}order", True
    for _ in range(ROUNDS):
        data, old = gpu.random((MIB,)), gpu.random((MIB,))
        tensor, out = gpu.zeros((MIB,)), gpu.zeros((MIB,))
        gpu.on_stream(gpu.side, partial(kv.put_tensor, key, gpu.late_copy(tensor, data, gpu.side)))
        gpu.on_stream(gpu.side, partial(kv.get_tensor, key, out=gpu.late_copy(out, old, gpu.side)))
        gpu.synchronize()
        right = right and gpu.same(out, data)
    rank.add(f"stream order, {way}", MIB, rounds=ROUNDS, right=right)
    kv.delete(key)


def _check_per_thread_order(rank: GpuRank, kv: Client, way: str) -> None:
    """Checks the same on the per-thread default stream, with enough copies to form a batch."""
    gpu, shape, right = rank.gpu, (2, 2, 8, 16 * KIB), True
    stream, keys = gpu.per_thread, [f"{{{rank.prefix}}}order{i}" for i in range(shape[2])]

    def blocks_of(pool: Any) -> list[Any]:
        return [gpu.part(pool, i) for i in range(len(keys))]

    for _ in range(ROUNDS):
        data, old = gpu.random(shape), gpu.random(shape)
        pool, out = gpu.zeros(shape), gpu.zeros(shape)
        pairs = list(zip(keys, blocks_of(gpu.late_copy(pool, data, stream)), strict=True))
        gpu.on_stream(stream, partial(kv.batch_put_tensor, pairs))
        outs = blocks_of(gpu.late_copy(out, old, stream))
        gpu.on_stream(stream, partial(kv.batch_get_tensor, keys, outs=outs))
        gpu.synchronize()
        right = right and gpu.same(out, data)
    rank.add(f"per-thread stream order, {way}", math.prod(shape), rounds=ROUNDS, right=right)
    kv.batch_delete(keys)


def _check_awaited(rank: GpuRank, way: str) -> None:
    """Checks that AsyncClient's worker threads use the caller's stream.

    The target has enough separate memory ranges to force a copy by the framework, if one is used.
    """
    gpu, key, right = rank.gpu, f"{rank.prefix}awaited", True
    shape = (staging.DEVICE_RUNS_MAX if gpu.module else 2, 2, 2, 4 * KIB)
    kv = AsyncClient.from_config(rank.config(way))
    with asyncio.Runner() as loop:

        def get(out: Any) -> None:
            loop.run(kv.get_tensor(key, out=out))

        for _ in range(ROUNDS):
            data, old, out = (gpu.part(gpu.random(shape), 0) for _ in range(3))
            loop.run(kv.put_tensor(key, data))
            gpu.on_stream(gpu.side, partial(get, gpu.late_copy(out, old, gpu.side)))
            gpu.synchronize()
            right = right and gpu.same(out, data)
        loop.run(kv.delete(key))
        loop.run(kv.close())
    rank.add(f"asyncio order, {way}", shape[0] * 8 * KIB, rounds=ROUNDS, right=right)


def _check_new_thread(rank: GpuRank, kv: Client, way: str) -> None:
    """Checks puts and gets of this GPU's tensors from a new thread that has selected no GPU."""
    gpu, key = rank.gpu, f"{rank.prefix}thread"
    tensor, out = gpu.random((MIB,)), gpu.zeros((MIB,))
    gpu.synchronize()
    on_new_thread(lambda: kv.put_tensor(key, tensor))
    on_new_thread(lambda: kv.get_tensor(key, out=out))
    rank.add(f"new thread, {way}", MIB, right=gpu.same(tensor, out))
    kv.delete(key)


def _check_current_device(rank: GpuRank, kv: Any, way: str) -> None:
    """Checks that ``device="cuda"`` returns a tensor on the framework's current GPU."""
    gpu, key = rank.gpu, f"{rank.prefix}current"
    tensor = gpu.random((MIB,))
    kv.put_tensor(key, tensor)
    found = kv.get_tensor(key, framework=gpu.module, device="cuda")
    right = gpu.place(found)[0] == rank.device and gpu.same(found, tensor)
    rank.add(f"current device, {way}", MIB, right=right)
    kv.delete(key)


def _check_dtypes(rank: GpuRank, kv: Any) -> None:
    torch, key = import_module("torch"), f"{rank.prefix}dtype"
    for name in DTYPES:
        raw = rank.gpu.random((4096,)) % 2
        tensor = raw.view(getattr(torch, name)).reshape(-1, 16).mT
        kv.put_tensor(key, tensor)
        found = kv.get_tensor(key, like=tensor)
        bits = [each.contiguous().reshape(-1).view(torch.uint8) for each in (tensor, found)]
        right = torch.equal(*bits) and found.dtype == tensor.dtype
        rank.add(f"dtype {name}", 4096, right=right and found.stride() == tensor.stride())
    kv.delete(key)


def check_contexts(rank: GpuRank) -> None:
    """Checks that the earlier checks in this process created no CUDA context on another GPU."""
    others = sorted(rank.gpu.contexts() - {rank.device})
    rank.add("contexts on other GPUs", 0, gpus=rank.gpu.count, touched=others, right=not others)


def check_threads(rank: GpuRank) -> None:
    for way in ("direct", "staged"):
        with rank.client(way) as kv:
            _check_threads(rank, kv, way)


def _check_threads(rank: GpuRank, kv: Client, way: str) -> None:
    """Shares one client among threads on all GPUs. Each reads what the next GPU's thread put."""
    gpu = rank.gpu
    threads = THREADS_PER_GPU * gpu.count
    together, keys = threading.Barrier(threads), [f"{rank.prefix}{i}" for i in range(threads)]

    def content(number: int, turn: int) -> Any:
        return gpu.upload(np.random.default_rng([number, turn]).integers(0, 256, MIB, np.uint8))

    def work(number: int) -> bool:
        gpu.choose(number % gpu.count)
        right, other = True, (number + 1) % threads
        for turn in range(ROUNDS):
            kv.put_tensor(keys[number], content(number, turn))
            together.wait()
            out = kv.get_tensor(keys[other], out=gpu.zeros((MIB,)))
            right = right and out is not None and gpu.same(out, content(other, turn))
            together.wait()
        return right

    with ThreadPoolExecutor(threads) as pool:
        running = [pool.submit(work, number) for number in range(threads)]
        try:
            results = [each.result() for each in as_completed(running)]
        finally:
            together.abort()  # After an error, the others would wait for ever.
    rank.add(f"all GPUs at once, {way}", MIB, gpus=gpu.count, threads=threads, right=all(results))
    kv.batch_delete(keys)
