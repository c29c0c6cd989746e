"""Completes SGLang's in-flight transfers before a control request that flushes its cache.

SGLang rejects a flush while a transfer is in flight, and a paused scheduler completes none. A
weight update would then leave the pages of the old weights in the cache.

Polling for transfers is a collective operation, so before each poll the ranks vote on whether to
keep waiting. They give up after ``DRAIN_TIMEOUT_S``. Running loads are awaited instead of aborted,
because the flush joins SGLang's storage threads. If one of those threads is still blocked, SGLang
terminates the engine.

Transfers that have not started are skipped: immediately for a weight update, and after 10 s for
``/flush_cache``. Waiting requests are looked up again afterwards, except with pipeline parallelism.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

from p2pkv.adapters import logs

log = logs.logger("p2pkv.adapters.sglang")

SLEEP_REQUEST = "ReleaseMemoryOccupationReqInput"
FLUSH_REQUEST = "FlushCacheReqInput"
FLUSHING_REQUESTS = FLUSH_REQUEST, SLEEP_REQUEST
DRAIN_GRACE_S = 10.0
"""After this time, the backend skips the transfers that have not started."""
DRAIN_TIMEOUT_S = 60.0
"""After this time, SGLang is left to reject the flush. Its watchdog fires after 300 s."""
DRAIN_POLL_S = 0.002
SHUTDOWN_FLUSH_S = 10.0
"""The time limit for write-backs at shutdown. SGLang kills a stopping scheduler after 15 s."""


def flushes(message: Any) -> bool:
    return type(message).__name__ in FLUSHING_REQUESTS or bool(getattr(message, "flush_cache", 0))


def releases_gpu_pool(message: Any) -> bool:
    if type(message).__name__ != SLEEP_REQUEST:
        return False
    tags = getattr(message, "tags", None)
    return not tags or "kv_cache" in tags


def drain(scheduler: Any, requeue: Callable[[Any], None], suspend: Callable[[bool], None]) -> None:
    """Waits for SGLang's storage transfers to finish, so that a flush can succeed. Never raises.

    It does nothing if running requests prevent the flush anyway. ``requeue`` is called for each
    waiting request whose loaded pages are dropped. ``suspend`` disables the backend's transfers
    after ``DRAIN_GRACE_S``, and enables them again at the end.
    """
    try:
        if scheduler.enable_hierarchical_cache:
            _drain(scheduler, requeue, suspend)
    except Exception as error:
        log.exception("in-flight transfers cannot be drained, so the flush may fail: %r", error)
    finally:
        suspend(False)


def _drain(scheduler: Any, requeue: Callable[[Any], None], suspend: Callable[[bool], None]) -> None:
    cache, began = scheduler.tree_cache, time.monotonic()
    # A pipeline stage relays the request only after handling it, so it must not start a poll that
    # involves the next stage.
    polls_alone = cache.pp_size == 1 or (cache.buffer_pipeline and not cache.ongoing_prefetch)
    if not _on_all_ranks(cache, polls_alone and _is_idle_but_for_transfers(scheduler)):
        return
    while not _on_all_ranks(cache, _is_idle(scheduler)):
        waited_s = time.monotonic() - began
        if not _on_all_ranks(cache, waited_s < DRAIN_TIMEOUT_S):
            log.error("transfers are still in flight after %.0f s: retry /flush_cache", waited_s)
            return
        suspend(waited_s >= DRAIN_GRACE_S)
        # The wrappers on the instance would start new lookups.
        type(cache).check_hicache_events(cache)
        _drop_loaded_pages(scheduler, requeue)
        time.sleep(DRAIN_POLL_S)


def _drop_loaded_pages(scheduler: Any, requeue: Callable[[Any], None]) -> None:
    """Drops pages loaded for waiting requests. In ``buffer_only`` mode, they count as in flight
    until their request runs, and so would block the flush."""
    cache = scheduler.tree_cache
    outcomes = import_module("sglang.srt.mem_cache.base_prefix_cache").CacheRequestOutcome
    for request in scheduler.waiting_queue if cache.buffer_pipeline else ():
        if cache.buffer_pipeline.has_staged(request.cache_request_handle):
            cache.finish(request.cache_request_handle, outcomes.ABORT)
            requeue(request)


def _is_idle(scheduler: Any) -> bool:
    """Evaluates the condition of ``Scheduler.flush_cache``."""
    pause = getattr(scheduler, "pause_state", None)  # since 1.0
    is_paused = scheduler._engine_paused if pause is None else pause.paused
    return bool(scheduler.is_fully_idle(ignore_waiting=is_paused))


def _is_idle_but_for_transfers(scheduler: Any) -> bool:
    """Returns True if the scheduler is idle apart from HiCache transfers.

    It runs SGLang's own check with HiCache hidden, since the queues to check change with each
    release.
    """
    scheduler.enable_hierarchical_cache = False
    try:
        return _is_idle(scheduler)
    finally:
        scheduler.enable_hierarchical_cache = True


def largest_of_ranks(cache: Any, *values: int) -> list[int]:
    """Returns the maximum of each value over all ranks. This is a collective operation."""
    torch = import_module("torch")
    votes = torch.tensor([int(value) for value in values], device="cpu")
    cache._all_reduce_attn_groups(votes, torch.distributed.ReduceOp.MAX)
    return list(votes.tolist())


def _on_all_ranks(cache: Any, condition: object) -> bool:
    return not largest_of_ranks(cache, not condition)[0]
