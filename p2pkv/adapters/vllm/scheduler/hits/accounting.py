"""Counts each request's prompt tokens once, in the step in which it begins to run."""

from __future__ import annotations

from collections.abc import Container
from functools import partial
from itertools import chain

from p2pkv.adapters.blocks.prompt_accounts import HitAttempt
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord
from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext, TablesOf, VllmRequest


class HitAccounting:
    """vLLM's own counters take a load's tokens as cached even if a part of it fails."""

    def __init__(self, context: SchedulerContext) -> None:
        self._context = context
        self._admitted: dict[str, tuple[HitRecord, HitAttempt, int]] = {}
        """The requests that have got blocks and have not run yet, each with the time of that."""

    def admitted(self, record: HitRecord, attempt: HitAttempt, now: int) -> None:
        self._admitted[record.progress.request.request_id] = record, attempt, now

    def load_ended(self, name: str, now: int) -> None:
        if name in self._admitted:
            _, attempt, began = self._admitted[name]
            attempt.load_ns = max(1, now - began)

    def finished(self, name: str) -> None:
        self._admitted.pop(name, None)

    def scheduled(self, running: Container[str], tables_of: TablesOf, now: int) -> None:
        for name in [name for name in self._admitted if name in running]:
            record, attempt, _ = self._admitted.pop(name)
            request, context = record.progress.request, self._context
            cached = min(request.num_computed_tokens, request.num_prompt_tokens)
            # Without a load, vLLM may keep a partial block of its own that it has not mentioned.
            has_loaded = attempt.loaded or attempt.load_ns
            context.accounts.started(
                name,
                context.names.of(request),
                attempt,
                now,
                prompt=request.num_prompt_tokens,
                own=min(record.progress.own_tokens, cached) if has_loaded else cached,
                cached=cached,
                in_gpu=partial(self._in_gpu, request, tables_of),
            )

    def _in_gpu(self, request: VllmRequest, tables_of: TablesOf, start: int) -> int:
        """vLLM has already cached the blocks that the request is about to compute."""
        own = set(chain.from_iterable(tables_of(request.request_id) or ()))
        return self._context.cached_blocks(request, start, request.num_prompt_tokens, own)[1]
