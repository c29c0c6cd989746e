"""Checks the Mooncake shim on a KV cache in GPU memory, which it knows only by its address."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import numpy as np

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.gpu_checks.client_calls import BLOCKS, LAYERS, PAGES
from p2pkv.adapters.gpu_checks.copies import dma_rates
from p2pkv.adapters.gpu_checks.frameworks import as_engine
from p2pkv.adapters.gpu_checks.rank import TIMEOUT_S, GpuRank, is_direct, on_new_thread
from p2pkv.adapters.gpu_checks.registering import register_all
from p2pkv.adapters.mooncake import MooncakeDistributedStore
from p2pkv.commands.gpu.plan import KIB
from p2pkv.errors import DeviceError


def check_shim(rank: GpuRank) -> None:
    patient = CacheConfig(lookup_timeout_s=TIMEOUT_S, transfer_timeout_s=TIMEOUT_S)
    with rank.client() as kv, closing(MooncakeDistributedStore()) as store:
        register_all(rank, kv)  # The shim's own registration is throttled.
        # ``setup`` would read the settings of this host's real cluster.
        store._attach(Cache(kv, patient), rank.config("direct"), "default")
        for page_bytes in PAGES:
            if blocks := min(BLOCKS, rank.setup.largest // (LAYERS * page_bytes)):
                _check_cache(rank, store, page_bytes, blocks)


def _check_cache(
    rank: GpuRank, store: MooncakeDistributedStore, page_bytes: int, blocks: int
) -> None:
    """Times a put and a get. Then a new thread loads in a session, during a graph capture."""
    gpu, keys = as_engine(rank.gpu), [f"{rank.prefix}{i}" for i in range(blocks)]
    shape, size = (LAYERS, blocks, page_bytes), LAYERS * blocks * page_bytes
    source, target, ranged = gpu.random(shape), gpu.zeros(shape), gpu.zeros(shape)
    addresses = [gpu.address(cache) for cache in (source, target, ranged)]
    limits = dma_rates(rank, size)
    gpu.synchronize()
    for address in addresses:
        if code := store.register_buffer(address, size):
            raise DeviceError(f"the Mooncake shim's register_buffer returned {code}")
    starts = np.arange(0, size, page_bytes).reshape(LAYERS, blocks).T
    sources, targets, ranges = ((address + starts).tolist() for address in addresses)
    sizes = [[page_bytes] * LAYERS] * blocks
    offsets = [range(0, LAYERS * page_bytes, page_bytes)] * blocks
    direct = is_direct(store._ready().client, keys)

    def load_in_session() -> None:
        store.batch_get_session_start(keys)
        store.batch_get_into_multi_buffer_ranges(keys, ranges, sizes, offsets)
        store.batch_get_session_end(keys)

    forget = partial(store.batch_remove, keys)
    put = rank.rate(size, partial(store.batch_put_from_multi_buffers, keys, sources, sizes), forget)
    get = rank.rate(size, partial(store.batch_get_into_multi_buffers, keys, targets, sizes))
    captures = gpu.captures(partial(on_new_thread, load_in_session))
    rank.add(
        f"Mooncake shim, {page_bytes // KIB} KiB pages",
        size,
        put=put,
        get=get,
        put_ratio=put / limits[0],
        get_ratio=get / limits[1],
        direct="yes" if direct else "no",
        captures=captures,
        right=direct and captures and gpu.same(source, target) and gpu.same(source, ranged),
    )
    forget()
    for address in addresses:
        store.unregister_buffer(address)
