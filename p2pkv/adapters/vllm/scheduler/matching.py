"""Decides how many tokens a waiting request loads, or that it has to ask again later. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pkv.adapters.cache.pace import Pace
from p2pkv.adapters.vllm import internals, patches
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.identity.sequence_keys import SequenceKeys
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.scheduler.loads import LoadsUnderWay
from p2pkv.adapters.vllm.scheduler.lookups import Found, Lookups, Question
from p2pkv.adapters.vllm.scheduler.prefills import telling_tokens
from p2pkv.adapters.vllm.scheduler.tracking import Handover, Tracked, VllmRequest
from p2pkv.clock import SECOND_NS

FINGERPRINT_PARAM, BLOCKS_PARAM = "p2pkv_fingerprint", "p2pkv_blocks"
"""The entries of ``kv_transfer_params`` by which a producer informs the consumer."""

ANNOUNCED_WAIT_S = 0.25
"""A conversation's next request waits this long for the last blocks of the previous one."""


class Matcher:
    """The arguments are those of ``ConnectorScheduler``, which also keeps ``keys`` up to date."""

    def __init__(
        self,
        lookups: Lookups,
        loads: LoadsUnderWay,
        options: Options,
        keys: SequenceKeys,
        names: BlockNames,
        pace: Pace,
        *,
        writes: bool,
        refused: Callable[[str, str], None],
    ) -> None:
        self.keys = keys
        self._lookups, self._loads, self._options = lookups, loads, options
        self._layers, self._block = keys.layers, keys.layers.block_tokens
        self._names, self._pace = names, pace
        self._writes, self._refused = writes, refused

    def look_ahead(self, tracked: Tracked, now: int, own_tokens: int = 0) -> None:
        """Begins a lookup that nobody waits for, which marks blocks and brings them from disk."""
        if tracked.lookups.blocks is None and (chain := self._names.of(tracked.request)):
            self._lookups.queued(tracked.lookups, self._question(tracked, chain, own_tokens), now)

    def _question(self, tracked: Tracked, chain: Sequence[bytes], own_tokens: int) -> Question:
        request = tracked.request
        usable = self._usable(request, chain)
        budget = self.budget_s(request, self._layers.blocks(max(0, usable - own_tokens)))
        promised = min(self._promised(request), usable // self._block)
        hinted_tokens = tracked.hinted_tokens if tracked.lookups.blocks is None else 0
        # A consumer or a pin needs the engine's own blocks in the store too, so they are asked for.
        return Question(
            request.request_id,
            self._layers,
            self.keys,
            chain,
            usable,
            budget,
            promised,
            own_tokens,
            hinted_tokens,
            asks_all=tracked.is_for_others,
        )

    def matched(self, tracked: Tracked, own: int, now: int, free_tokens: int) -> int | None:
        """Returns the tokens to load behind the engine's ``own``, or None for "later"."""
        request, blocks = tracked.request, self._layers.blocks
        chain = self._names.of(request)
        usable = self._usable(request, chain)
        # Only a lookup shows which of the engine's own blocks must be saved again for others.
        needs_answer = own < usable or (tracked.is_for_others and own > 0)
        if not (self._may_load(tracked) and needs_answer):
            self.look_ahead(tracked, now, own)
            return 0
        if self._loads.should_wait(tracked, own, usable):
            return None
        record, handover = tracked.lookups, tracked.handover
        if not (record.at_turn or record.ahead or self._lookups.may_ask(usable, free_tokens)):
            return None  # Most of a long queue ends here.
        last = record.answer
        if handover and last and now >= handover.next_at and self._waits(tracked, last, now):
            handover.again(now)
            record.forget_answers()
        found = self._lookups.found(record, self._question(tracked, chain, own), now, free_tokens)
        if found is None or self._waits(tracked, found, now):
            return None
        self._ask_for_shared_state(request, found, own, usable)
        more = min(found.tokens, usable) - own
        if more <= 0 or blocks(more) < self._options.load_blocks_min:
            return 0
        worth = more if self._promised(request) else self._worth(found, own, more, now)
        tracked.declined_blocks = blocks(more) - blocks(worth)
        return worth

    def _worth(self, found: Found, own: int, more: int, now: int) -> int:
        """Returns how many of ``more`` tokens load faster than they are computed."""
        blocks = self._layers.blocks(more)

        def are_local() -> list[bool]:
            local = found.local_blocks(own, own + more)
            if self._layers.plain:
                return local
            # The start of such a hit is no hit, so only the fraction that is local counts.
            remote = -(-blocks * local.count(False) // max(1, len(local)))
            return [False] * remote + [True] * (blocks - remote)

        worth = self._pace.worth_loading(blocks, are_local, now, telling_tokens(more) / self._block)
        return min(more, worth * self._block) if worth >= self._options.load_blocks_min else 0

    def _usable(self, request: VllmRequest, chain: Sequence[bytes]) -> int:
        """Returns the longest hit that the request could have. Its last token must be computed."""
        tokens = min(request.num_tokens - 1, len(chain) * self._layers.hash_tokens)
        return tokens - tokens % self._layers.hit_tokens

    def _ask_for_shared_state(
        self, request: VllmRequest, found: Found, own: int, usable: int
    ) -> None:
        """Has vLLM keep a recurrent state where this prompt parts from a stored one that has none.

        vLLM does the same for prompts that part within its own cache.
        """
        shared = min(found.full_prefix, usable)
        if self._layers.recurrent and self._writes and shared > max(found.tokens, own):
            patches.keep_state_after(request, shared)

    def budget_s(self, request: VllmRequest, blocks: int) -> float | None:
        """Returns how long a load may take. Blocks that a producer hands over may take any time."""
        return None if self._promised(request) else self._pace.budget_s(blocks)

    def _may_load(self, tracked: Tracked) -> bool:
        request = tracked.request
        if internals.skips_loads(request):
            return False  # prompt_logprobs and pooling need each token's output, which no block has
        if tracked.loaded_at == request.num_preemptions:
            return False
        digest = (request.kv_transfer_params or {}).get(FINGERPRINT_PARAM)
        if digest is not None and digest != self.keys.digest:
            self._refused(request.request_id, str(digest))
            return False
        return True

    @staticmethod
    def _promised(request: VllmRequest) -> int:
        """Blocks that a producer said it was saving."""
        blocks = (request.kv_transfer_params or {}).get(BLOCKS_PARAM, 0)
        return blocks if isinstance(blocks, int) else 0

    def _waits(self, tracked: Tracked, found: Found, now: int) -> bool:
        """Returns True if the lookup is to be repeated later, since blocks are being saved."""
        if found.early:
            timeout_s = self._options.handover_timeout_s
        elif found.is_announced and not tracked.is_allocated:
            timeout_s = ANNOUNCED_WAIT_S
        else:
            return False
        if tracked.handover is None:
            tracked.handover = Handover(now, round(timeout_s * SECOND_NS))
        # A single step may outlast the wait, so there is always a lookup behind the deadline.
        return found.asked_at < tracked.handover.deadline
