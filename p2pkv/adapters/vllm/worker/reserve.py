"""Reserves GPU memory for the connector while vLLM sizes its KV cache.

vLLM gives its cache nearly all memory that is free after warm-up, and only then creates the
connector. p2pkv's vLLM plugin therefore reserves the connector's memory as soon as a worker has
selected its GPU.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.vllm import configured
from p2pkv.client_access import REGISTERED_BYTES_MIN, registration_limit
from p2pkv.errors import ConfigError, P2PKVError

if TYPE_CHECKING:
    from p2pkv.adapters.vllm.options import Options

log = logs.logger(LOG)

_held: list[Any] = []
_frees: list[Callable[[], None]] = []
_registered_bytes_max = REGISTERED_BYTES_MIN


def take(transfer: Mapping[str, Any], device: Any) -> None:
    """Reserves the GPU memory that the P2PKVConnectors in a ``kv_transfer_config`` will need."""
    global _registered_bytes_max
    given = configured.connector_options(transfer)
    if getattr(device, "type", None) != "cuda" or not given:
        return
    # The workers of an engine that has only the tier do not import the client.
    import torch

    from p2pkv.adapters.vllm.options import read
    from p2pkv.adapters.worker.buffer_plan import INDEXES_BYTES
    from p2pkv.client_access import BYTES_PER_TABLE_BYTE, cuda

    ours = [read(options) for options in given]
    mirrors = sum(options.staging_bytes + INDEXES_BYTES for options in ours)
    _held[:] = [torch.empty(mirrors, dtype=torch.uint8, device=device)]
    try:
        driver = cuda.driver()
    except ConfigError:  # Without NVIDIA's driver nothing is registered.
        return
    size = max(map(_memory_to_register, ours))
    # Reserve this outside torch. vLLM lets torch keep its initial memory, but it is the CUDA driver
    # that allocates the page tables for registered node memory.
    if tables := size // BYTES_PER_TABLE_BYTE:
        _frees.append(driver.hold(tables, device.index))
    _registered_bytes_max = size


def release() -> None:
    """Returns the reserved memory to the CUDA driver, for the staging buffers and page tables."""
    while _frees:
        _frees.pop()()
    if _held:
        import torch

        _held.clear()
        torch.cuda.empty_cache()


def registered_bytes_max() -> int:
    """Returns how much node memory can be registered with the reserved GPU page table space."""
    return _registered_bytes_max


def _memory_to_register(options: Options) -> int:
    """Returns ``gpu_registered_bytes_max`` if set, and otherwise the local nodes' total memory, but
    at least REGISTERED_BYTES_MIN, since a node may start later or grow."""
    given, welcomes = options.gpu_registered_bytes_max, []
    if given is None:
        with suppress(P2PKVError), options.open(log) as cache:
            welcomes = [cache.client.router.welcomes.of.get(node) for node in cache.host.nodes]
    sizes = [welcome.arena[1] for welcome in welcomes if welcome and welcome.arena]
    # Memory is registered in whole pages.
    return registration_limit(given, sum(size + mmap.PAGESIZE for size in sizes))
