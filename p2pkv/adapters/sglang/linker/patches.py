"""The patches through which the linker follows SGLang's scheduler. ../README.md lists them.

They apply to the scheduler's own objects, and do nothing once the linker is detached.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any

from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.policy import SLEEP_FLUSH_S
from p2pkv.adapters.sglang import draining, internals
from p2pkv.adapters.sglang.linker.steps import Steps
from p2pkv.adapters.sglang.wrapping import follow, precede

RUST_SLEEP_MS = 10
"""An idle engine with SGLang's Rust server looks for recalls at this interval."""
SMALL_DEMAND_TOKENS = 16
"""One request's decode step needs at most this many tokens, or one page."""


def install(
    scheduler: Any,
    start: Callable[[], None],
    current: Callable[[], Steps | None],
    pace: CostModel,
    count: Callable[[], None],
) -> None:
    """``start`` completes the linker's setup. ``current`` returns its steps while it is
    attached."""

    is_patched = False

    def patch(_: Sequence[Any]) -> None:
        nonlocal is_patched
        if is_patched:  # A later linker is being attached.
            return
        is_patched = True
        start()
        _patch_cache(scheduler.tree_cache, current, count)
        _patch_admission(scheduler, current)
        _patch_batches(scheduler, current, pace)
        _patch_control(scheduler, current)

    if hasattr(scheduler, "_request_dispatcher"):  # It is attached again while the engine serves.
        follow(scheduler.tree_cache, "init_cache_linker", patch)
    else:
        follow(scheduler, "init_request_dispatcher", patch)


def _while_attached(
    current: Callable[[], Steps | None], call: Callable[..., object], arguments: int = 0
) -> Callable[[Sequence[Any]], object]:
    return lambda given: (steps := current()) and call(steps, *given[:arguments])


def _patch_cache(
    cache: Any, current: Callable[[], Steps | None], count: Callable[[], None]
) -> None:
    evict, match = cache.evict_for_alloc, cache.match_prefix

    def step(steps: Steps) -> None:
        steps.step()
        count()

    def evict_or_wait(demand: Any) -> Any:
        """SGLang aborts its last running request if that finds no memory."""
        result = evict(demand)
        tokens = max(demand.full_tokens, 0, *demand.window_tokens.values())
        is_small = tokens <= max(cache.page_size, SMALL_DEMAND_TOKENS)
        if is_small and (steps := current()) and steps.lacks_locked_memory(demand):
            steps.settle()
            return evict(demand)
        return result

    def match_with_fork(params: Any) -> Any:
        """Makes SGLang keep a checkpoint where a prompt leaves a stored one."""
        result = match(params)
        tracked = getattr(params.req, "p2pkv_linked", None)
        if not (tracked and (fork := tracked.fork * cache.page_size) > result.device_prefix_len):
            return result
        if (state := next((c for c in cache.components if c.name == "MAMBA"), None)) is not None:
            fork -= fork % cache.components[state].mamba_checkpoint_grid
            is_later = fork > max(result.device_prefix_len, result.mamba_branching_seqlen or 0)
            return result._replace(mamba_branching_seqlen=fork) if is_later else result
        if cache.window_slots() and fork > (result.swa_branching_seqlen or 0):
            return result._replace(swa_branching_seqlen=fork)
        return result

    follow(cache, "check_hicache_events", _while_attached(current, step))
    follow(cache, "checkpoint", _while_attached(current, Steps.inserted, 1))
    cache.evict_for_alloc, cache.match_prefix = evict_or_wait, match_with_fork


def _patch_admission(scheduler: Any, current: Callable[[], Steps | None]) -> None:
    linked, allocatable = scheduler.tree_cache.linker, scheduler.get_num_allocatable_reqs

    def queued(request: Any) -> None:
        request.p2pkv_linked = None  # A retracted request has more tokens than before.

    def may_admit(handle: Any) -> bool:
        return (steps := current()) is None or steps.admission.may_admit(handle.rid)

    def allocatable_unless_held(*arguments: Any, **keywords: Any) -> Any:
        if (steps := current()) and steps.admission.has_ended:
            return 0
        return allocatable(*arguments, **keywords)

    linked.prefetch, linked.check_prefetch_progress = queued, may_admit
    scheduler.get_num_allocatable_reqs = allocatable_unless_held


def _patch_batches(scheduler: Any, current: Callable[[], Steps | None], pace: CostModel) -> None:
    """Notes the requests that start, and times the prefills for the cost model."""
    run, page = scheduler.run_batch, scheduler.tree_cache.page_size
    prefills: deque[tuple[Any, int, float]] = deque(maxlen=2)
    ended_at = 0.0

    def run_and_note(batch: Any, *arguments: Any, **keywords: Any) -> Any:
        if (steps := current()) is None or not batch.forward_mode.is_extend():
            return run(batch, *arguments, **keywords)
        for request in batch.reqs:
            steps.started(request)
        tokens, began = batch.extend_num_tokens or 0, time.perf_counter()
        result = run(batch, *arguments, **keywords)
        prefills.append((result, tokens, began))
        return result

    def ended(arguments: Sequence[Any]) -> None:
        nonlocal ended_at
        before, ended_at = ended_at, time.perf_counter()
        while prefills and any(result is arguments[1] for result, _, _ in prefills):
            _, tokens, began = prefills.popleft()
            # With overlap scheduling, the GPU begins a batch only when the previous one has ended.
            pace.computed(tokens / page, ended_at - max(began, before))

    scheduler.run_batch = run_and_note
    follow(scheduler, "run_batch", _while_attached(current, Steps.launched))
    follow(scheduler, "process_batch_result", ended)


def _patch_control(scheduler: Any, current: Callable[[], Steps | None]) -> None:
    is_idle = scheduler.is_fully_idle

    def is_idle_and_unlocked(for_health_check: bool = False, *more: Any, **keywords: Any) -> bool:
        is_busy = not for_health_check and (steps := current()) and steps.saving.is_busy
        return not is_busy and bool(is_idle(for_health_check, *more, **keywords))

    def before_request(steps: Steps, message: Any) -> None:
        if draining.releases_gpu_pool(message):
            steps.flush(SLEEP_FLUSH_S)
        if draining.flushes(message) or type(message).__name__ == "UpdateCacheLinkerReqInput":
            steps.drain(draining.DRAIN_GRACE_S)

    def stop(steps: Steps) -> None:
        """Writes back on the stream and in the grad mode of the event loop, which has ended."""
        grad_mode = import_module(internals.SCHEDULER_MODULE).DynamicGradMode()
        with scheduler.device_module.StreamContext(scheduler.schedule_stream), grad_mode:
            steps.flush(draining.SHUTDOWN_FLUSH_S)

    scheduler.is_fully_idle = is_idle_and_unlocked
    precede(scheduler, "_request_dispatcher", _while_attached(current, before_request, 1))
    follow(scheduler, "process_paused_linker_io", _while_attached(current, Steps.poll))
    follow(scheduler, "run_event_loop", _while_attached(current, stop))


def waker_of(scheduler: Any) -> Callable[[], None]:
    """Returns a function by which any thread ends the sleep of ``--sleep-on-idle``."""
    if (sleeper := scheduler.idle_sleeper) is None:
        return lambda: None
    if not hasattr(sleeper, "poller"):
        sleeper.timeout_ms = min(sleeper.timeout_ms, RUST_SLEEP_MS)
        return lambda: None
    event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def clear(_: Sequence[Any]) -> None:
        with suppress(BlockingIOError):
            os.eventfd_read(event)

    sleeper.poller.register(event, import_module("zmq").POLLIN)
    follow(sleeper, "maybe_sleep", clear)
    return lambda: os.eventfd_write(event, 1)
