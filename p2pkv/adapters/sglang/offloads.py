"""Declines the offloads by which a decode engine saves the pages of its generated tokens.

These pages build on those of a prefill engine, whose weights SGLang does not tell. They could not
be saved, so copying them to the host would be in vain.
"""

from __future__ import annotations

from typing import Any

from p2pkv.adapters import logs

log = logs.logger("p2pkv.adapters.sglang")


def decline(scheduler: Any, *, warns: bool) -> None:
    """Patches the scheduler's offload manager, unless it has none or that is patched already."""
    manager = scheduler.decode_offload_manager
    if manager is None or "offload_kv_cache" in vars(manager):
        return
    manager.offload_kv_cache = lambda req: False
    if warns:
        log.warning(
            "this decode engine offloads no pages, since it cannot check the weights of its "
            "prefill engines. Remove --disaggregation-decode-enable-offload-kvcache, and use p2pkv "
            "on prefill engines only"
        )
