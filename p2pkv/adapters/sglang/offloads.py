"""Restricts the offloads by which a decode engine saves the pages of its generated tokens.

SGLang offloads through a separate host pool and storage backend, bypassing its radix cache. It
would therefore save unshareable pages, and for some models pages that no engine can load.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from p2pkv.adapters import logs

log = logs.logger("p2pkv.adapters.sglang")


def restrict(scheduler: Any, *, warns: bool) -> None:
    """Patches the scheduler's offload manager, unless it has none or that is patched already."""
    manager = scheduler.decode_offload_manager
    if manager is None or "offload_kv_cache" in vars(manager):
        return
    offload = manager.offload_kv_cache
    why = why_unusable(manager.kv_cache, scheduler.spec_algorithm, scheduler.draft_worker)
    manager.offload_kv_cache = lambda req: not (why or req.skip_radix_cache_insert) and offload(req)
    if why and warns:
        log.warning(
            "this decode engine offloads no pages, since no engine could load them: %s. Remove "
            "--disaggregation-decode-enable-offload-kvcache, and use p2pkv on prefill engines only",
            why,
        )


def why_unusable(gpu_pool: Any, algorithm: Any, draft_worker: Any) -> str:
    """Returns why offloaded pages could never be part of a hit, or an empty string."""
    if algorithm.is_eagle():
        return "with MTP or EAGLE, SGLang hashes offloaded pages differently from its lookups"
    has_draft_model = draft_worker is not None and draft_worker.weight_update_runners()
    # A hit does not need the pages of a draft that keeps them in a ring buffer.
    if has_draft_model and getattr(draft_worker, "draft_kv_ring", None) is None:
        return "SGLang's offloads omit the draft model's pages"
    if isinstance(gpu_pool, import_module("sglang.srt.mem_cache.memory_pool").DSATokenToKVPool):
        return "SGLang's offloads omit the pages of the sparse attention indexer"
    return ""
