"""Holds the connector's part of a GPU's memory while vLLM sizes its cache.

vLLM gives its cache nearly all memory that is free after the warm-up, and makes the connector only
then. So the plugin takes that part as soon as a worker has its GPU.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import wraps
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.vllm.metadata import LOG

log = logs.logger(LOG)

_held: list[Any] = []


def watch_workers() -> None:
    """Has each worker call ``take`` when it has chosen its device. It never raises."""
    try:
        from vllm.v1.worker.worker_base import WorkerWrapperBase

        original = WorkerWrapperBase.init_device
    except Exception as error:  # Every vLLM beside which p2pkv is installed gets here.
        log.debug("vLLM's workers cannot be watched: %r", error)
        return

    @wraps(original)
    def init_device(wrapper: Any, *arguments: Any, **keywords: Any) -> Any:
        result = original(wrapper, *arguments, **keywords)
        try:
            if (transfer := wrapper.vllm_config.kv_transfer_config) is not None:
                take(vars(transfer), wrapper.worker.device)
        except Exception as error:  # The connector reports wrong options when it is made.
            log.warning("no memory of the GPU is set aside for the connector: %s", error)
        return result

    if not hasattr(original, "reserves_for_p2pkv"):
        vars(init_device)["reserves_for_p2pkv"] = True
        WorkerWrapperBase.init_device = init_device


def take(transfer: Mapping[str, Any], device: Any) -> None:
    """Allocates as much as our connectors in a ``kv_transfer_config`` will need on a GPU."""
    if getattr(device, "type", None) == "cuda" and (size := sum(_sizes_to_reserve(transfer))):
        import torch

        _held[:] = [torch.empty(size, dtype=torch.uint8, device=device)]


def release() -> None:
    """Gives the memory back to the driver, from which buffers and page tables then take it."""
    if _held:
        import torch

        _held.clear()
        torch.cuda.empty_cache()


def _sizes_to_reserve(transfer: Mapping[str, Any]) -> Iterator[int]:
    extra = transfer.get("kv_connector_extra_config") or {}
    if transfer.get("kv_connector") == "P2PKVConnector":
        # An engine without the connector does not import the client.
        from p2pkv.adapters.vllm.options import read
        from p2pkv.tensors.registrar import BYTES_PER_TABLE_BYTE

        options = read(extra)
        yield options.staging_bytes + options.gpu_registered_bytes_max // BYTES_PER_TABLE_BYTE
    for member in extra.get("connectors", ()):
        yield from _sizes_to_reserve(member)
