"""Times the client's puts and gets of GPU memory against one DMA, and compares their bytes.

The "direct" path copies values between the GPU and the node's memory. The "staged" path sends them
through pinned host memory and a TCP connection. The "rdma" path moves them between the GPU and
nodes on other hosts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from p2pkv.client import Client
from p2pkv.commands.gpu.checks.copies import dma_rates, sizes
from p2pkv.commands.gpu.checks.rank import TIMES, GpuRank, comes_true
from p2pkv.commands.gpu.checks.registering import register_all
from p2pkv.commands.gpu.plan import KIB

LAYERS, BLOCKS, PAGE_BYTES = 80, 100, 64 * KIB


def check_direct(rank: GpuRank) -> None:
    with rank.client("direct") as kv:
        register_all(kv, rank.device)  # Otherwise the timed calls would do it.
        _check_round_trips(rank, kv, "direct")


def check_staged(rank: GpuRank) -> None:
    with rank.client("staged") as kv:
        _check_round_trips(rank, kv, "staged")


def _check_round_trips(rank: GpuRank, kv: Client, way: str) -> None:
    gpu, key = rank.gpu, f"{rank.prefix}round-trip"
    for size in sizes(rank):
        source, target = gpu.random((size,)), gpu.zeros((size,))
        put, get = partial(kv.put_tensor, key, source), partial(kv.get_tensor, key, out=target)
        rates = _rates(rank, size, put, get, partial(kv.delete, key))
        rank.add(f"round trip, {way}", size, **rates, right=gpu.same(source, target))


def check_rdma(rank: GpuRank) -> None:
    """Moves a registered KV cache to nodes on other hosts and back, and checks that RDMA did it."""
    gpu, pages = rank.gpu, max(1, rank.setup.largest // PAGE_BYTES)
    layers = min(LAYERS, pages)
    blocks = min(BLOCKS, pages // layers)
    keys, size = [f"{rank.prefix}{n}" for n in range(blocks)], layers * blocks * PAGE_BYTES
    source, target = gpu.random((size,)), gpu.zeros((size,))
    with rank.client("rdma") as kv:

        def registered(cache: Any) -> list[list[tuple[int, int]]]:
            start = kv.register_buffer(cache)
            parts = [(start + offset, PAGE_BYTES) for offset in range(0, size, PAGE_BYTES)]
            return [parts[block::blocks] for block in range(blocks)]

        put = partial(kv.batch_put_from, keys, registered(source))
        get = partial(kv.batch_get_into, keys, registered(target))
        comes_true(lambda: kv.batch_exists(keys) and all(kv.reaches_directly(keys)))
        before = kv.rdma_metrics()
        rates = _rates(rank, size, put, get, partial(kv.batch_delete, keys))
        gained = {name: count - before[name] for name, count in kv.rdma_metrics().items()}
    rank.add("KV cache, rdma", size, **rates, right=gpu.same(source, target))
    direct, copied = gained["rdma_direct_bytes_total"], gained["rdma_copied_bytes_total"]
    is_all = direct >= 2 * TIMES * size and not copied
    rank.add("moved by RDMA", direct, copied=copied, right=is_all)


def _rates(
    rank: GpuRank,
    size: int,
    put: Callable[[], object],
    get: Callable[[], object],
    delete: Callable[[], object],
) -> dict[str, float]:
    to_host, to_device = dma_rates(rank, size)
    of_put, of_get = rank.rate(size, put, before=delete), rank.rate(size, get)
    delete()
    ratios = {"put_ratio": of_put / to_host, "get_ratio": of_get / to_device}
    return {"put": of_put, "get": of_get, **ratios}
