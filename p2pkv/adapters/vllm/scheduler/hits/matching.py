"""Decides how many tokens a waiting request loads from the store, or defers it to a later step."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from p2pkv.adapters.blocks.hits import Found, LookupQuery
from p2pkv.adapters.blocks.recalling import RecallRequester
from p2pkv.adapters.reasons import NotLoaded
from p2pkv.adapters.vllm import internals, patches
from p2pkv.adapters.vllm.scheduler.hits.loads import InFlightLoads
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord
from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext, VllmRequest
from p2pkv.clock import SECOND_NS

FINGERPRINT_PARAM, BLOCKS_PARAM = "p2pkv_fingerprint", "p2pkv_blocks"
"""The entries of ``kv_transfer_params`` by which a producer informs the consumer."""

ANNOUNCED_WAIT_S = 0.25
"""How long a request waits for an engine to save the previous turn's last output blocks."""
PAUSE_PART = 0.25
"""A request that waits for saves repeats its lookup after this fraction of its wait so far."""


class Matcher:
    """Computes how many tokens each request loads."""

    def __init__(
        self,
        context: SchedulerContext,
        loads: InFlightLoads,
        refused: Callable[[str, str], None],
        is_being_saved: Callable[[bytes], bool],
        requester: RecallRequester | None = None,
    ) -> None:
        self._context, self._lookups, self._options = context, context.lookups, context.options
        self._layers, self._block = context.layers, context.layers.block_tokens
        self._names, self._cost_model = context.names, context.pace
        self._loads, self._refused, self._requester = loads, refused, requester
        self._is_being_saved = is_being_saved

    def look_ahead(
        self,
        record: HitRecord,
        now: int,
        own: int = 0,
        *,
        is_due: bool = False,
        due_at: int = 0,
    ) -> None:
        """Starts a request's first lookup without waiting for the result.

        ``is_due`` means that the request has just arrived, and that ``own`` is an estimate.
        ``LookupQuery`` explains ``due_at``.
        """
        if record.lookups.blocks is None and (chain := self._names.of(record.progress.request)):
            if is_due and not self._layers.plain:
                # vLLM may have evicted the window or state that its cached blocks need. That is
                # unlikely at the end of a shared prefix, whose node should be spared the query.
                own = self._lookups.shared_tokens(self._context.keys, chain, own)
            query = self._make_query(record, chain, own)._replace(
                cached_tokens=record.lookups.cached_tokens, due_at=due_at
            )
            self._lookups.begin(record.lookups, query, now, is_due=is_due)

    def _make_query(self, record: HitRecord, chain: Sequence[bytes], own: int) -> LookupQuery:
        request, blocks = record.progress.request, self._layers.blocks
        usable, promised = self._usable(request, chain), self._promised(record)
        # For a prefill/decode handover or a retention hint, the store must also have the blocks in
        # vLLM's prefix cache, so they are queried too.
        needs_all = bool(promised) or record.progress.is_for_others
        return LookupQuery(
            request.request_id,
            self._context.keys,
            chain,
            usable,
            own,
            within_s=self.budget_s(record, blocks(max(0, usable - own))),
            compute_s=math.inf if needs_all else self._cost_model.budget_s(blocks(usable)),
            promised=min(promised, usable // self._block),
            hinted_tokens=record.hinted_tokens if record.lookups.blocks is None else 0,
            asks_all=record.progress.is_for_others,
            request_tokens=request.num_tokens,
            gpu_tokens=record.lookups.gpu_tokens,
        )

    def matched(self, record: HitRecord, own: int, now: int, free_tokens: int) -> int | None:
        """Returns how many tokens to load after the ``own`` tokens in vLLM's prefix cache, or None
        to defer the request to a later step."""
        request, lookups, blocks = record.progress.request, record.lookups, self._layers.blocks
        chain = self._names.of(request)
        usable, record.found, record.declined = self._usable(request, chain), None, None
        # Only a lookup shows which of the engine's own blocks must be saved again for others.
        needs_lookup = own < usable or (record.progress.is_for_others and own > 0 and bool(chain))
        if not (self._may_load(record) and needs_lookup):
            self.look_ahead(record, now, own)
            return 0
        if self._loads.should_wait(record, own, usable):
            return None
        if (requester := self._requester) and requester.is_waiting(record, now):
            self._lookups.defer(usable - own)
            return None
        if not (lookups.last or lookups.in_flight or self._lookups.may_ask(free_tokens)):
            return None  # Most requests of a long queue return here.
        if (
            lookups.last
            and (at := self._next_query_at(record, lookups.last)) is not None
            and now >= at
        ):
            lookups.last = None
        if (last := self._lookups.last(lookups)) and self._own_window_may_help(last, own):
            lookups.last = None
        found = self._lookups.at_turn(
            lookups, self._make_query(record, chain, own), now, free_tokens
        )
        if found is not None and record.has_failed:
            record.retry_below = math.inf if found.tokens < record.retry_below else 0
            if not record.retry_below:
                return 0
        if found is not None and own < found.full_prefix < usable:
            found.is_being_saved |= self._is_next_being_saved(chain, found.full_prefix)
        if found is None or self._next_query_at(record, found) is not None:
            return None
        if requester and requester.asks(record, found, own, now):
            self._lookups.defer(usable - own)
            return None
        record.found = found
        self._request_shared_state(request, found, own, usable)
        more = max(0, min(found.tokens, usable) - own)
        if not more or blocks(more) < self._options.load_blocks_min:
            record.declined = NotLoaded.TOO_SHORT, blocks(more)
            return 0
        worth = more if self._promised(record) else self._worth(found, own, more, now)
        record.declined = NotLoaded.SLOWER, blocks(more) - blocks(worth)
        return worth

    def _own_window_may_help(self, found: Found, own: int) -> bool:
        """Returns True if a lookup did not know of the engine's ``own`` hit, whose windows may
        complete one that the store has only in part."""
        hit = max(own, found.tokens)
        return (
            found.question.own_tokens < own
            and hit < found.full_prefix
            and bool(self._layers.windows)
        )

    def _is_next_being_saved(self, chain: Sequence[bytes], tokens: int) -> bool:
        """Returns True if this engine is saving the block after ``tokens``. vLLM cannot use that
        block without the earlier ones, and a local lookup reads no announcement."""
        at = (tokens + self._layers.groups[0].block_tokens) // self._layers.hash_tokens
        return not self._layers.recurrent and any(map(self._is_being_saved, chain[at - 1 : at]))

    def _worth(self, found: Found, own: int, more: int, now: int) -> int:
        """Returns how many of ``more`` tokens load faster than they are computed."""
        blocks = self._layers.blocks(more)

        def are_local() -> list[bool]:
            local = found.local_blocks(own, own + more)
            if self._layers.plain:
                return local
            # A hybrid model cannot use a prefix of a hit, so only the local fraction matters.
            remote = -(-blocks * local.count(False) // max(1, len(local)))
            return [False] * remote + [True] * (blocks - remote)

        worth = self._cost_model.worth_loading(blocks, are_local, now)
        return min(more, worth * self._block) if worth >= self._options.load_blocks_min else 0

    def _usable(self, request: VllmRequest, chain: Sequence[bytes]) -> int:
        """Returns the longest hit that the request could have. Its last token must be computed."""
        tokens = min(request.num_tokens - 1, len(chain) * self._layers.hash_tokens)
        return tokens - tokens % self._layers.hit_tokens

    def _request_shared_state(
        self, request: VllmRequest, found: Found, own: int, usable: int
    ) -> None:
        """Makes vLLM keep the recurrent state at the position where this prompt diverges from a
        stored prompt, if the store has no state there.

        Once saved, that state lets later prompts hit the common prefix. vLLM does the same for
        prompts that diverge within its own cache.
        """
        shared = min(found.full_prefix, usable)
        if self._layers.recurrent and self._context.writes and shared > max(found.tokens, own):
            patches.keep_state_after(request, shared)

    def budget_s(self, record: HitRecord, blocks: int) -> float | None:
        """Returns a load's time budget. A handover from a prefill engine has no limit (None)."""
        return None if self._promised(record) else self._cost_model.budget_s(blocks)

    def _may_load(self, record: HitRecord) -> bool:
        request = record.progress.request
        if internals.skips_loads(request):
            return False  # prompt_logprobs and pooling need each token's output, which no block has
        if record.has_failed and not record.retry_below:
            return False
        digest = (request.kv_transfer_params or {}).get(FINGERPRINT_PARAM)
        if digest is not None and digest != self._context.keys.digest:
            self._refused(request.request_id, str(digest))
            return False
        return True

    @staticmethod
    def _promised(record: HitRecord) -> int:
        """Blocks that a producer said it was saving. Once a load has failed, none will come."""
        blocks = (record.progress.request.kv_transfer_params or {}).get(BLOCKS_PARAM, 0)
        return blocks if isinstance(blocks, int) and not record.has_failed else 0

    def _next_query_at(self, record: HitRecord, found: Found) -> int | None:
        """Returns when a request that waits for saves is looked up again, or None
        if it does not wait."""
        if found.is_early:
            timeout_s = self._options.handover_timeout_s
        elif found.is_being_saved or (found.is_announced and not record.progress.is_allocated):
            timeout_s = ANNOUNCED_WAIT_S
        else:
            return None
        if record.awaits_saves_since is None:
            record.awaits_saves_since = found.asked_at
        # A single step may outlast the wait, so there is always a lookup after the deadline.
        since, queried_at = record.awaits_saves_since, found.asked_at
        end = since + round(timeout_s * SECOND_NS)
        return (
            min(end, queried_at + int(PAUSE_PART * (queried_at - since)))
            if queried_at < end
            else None
        )
