"""Decides when to ask nodes to write a request's blocks to disk, if their disks cannot keep up.

A node with a disk write backlog admits only whole prompts to its disk, so the engine sends an
admission request (an *offer*) for each prompt. Offers are sent only while some node has a backlog,
and only for blocks that are placed by host (the option ``placement``).

A prompt is offered as soon as it is saved, since the node may evict it from memory before a long
output finishes. Unless the prompt is declined, the offer is repeated whenever a batch of output
blocks has been saved. Under exclusive caching, the prompt is offered after its write-back instead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.vllm.scheduler.saves.planning import TEMPLATE_TOKENS
from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext, Tables

WAITING_MAX = 4096
DEFERRED_CACHES = 4
"""Deferred offers list at most this multiple of vLLM's blocks. They can exceed its cache,
since each lists its whole prompt, including a shared prefix."""


class RequestDiskAdmission:
    """Queues disk admission requests until their blocks are saved.

    ``window_ends`` returns the token positions at which a request's sliding windows were saved.
    """

    def __init__(
        self, context: SchedulerContext, window_ends: Callable[[SaveRecord], Iterable[int]]
    ) -> None:
        self._layers, self._names, self._held_blocks = (
            context.layers,
            context.names,
            context.held_blocks,
        )
        self._window_ends = window_ends
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque(maxlen=WAITING_MAX)
        """(job, offer) pairs. An offer is sent once all saves up to that job number have finished,
        since other requests may be saving some of its blocks."""
        self._deferred: dict[int, tuple[int, Callable[[], None]]] = {}
        """The offers that wait for a write-back, each with the number of its blocks."""
        self._deferred_room = DEFERRED_CACHES * self._held_blocks.pool_size

    @staticmethod
    def admitted(record: SaveRecord, found: Found | None) -> None:
        seen = max(record.progress.reused_tokens, found.blocks.seen_tokens if found else 0)
        record.has_returned = 2 * seen > record.request.num_prompt_tokens

    def add(self, record: SaveRecord, *, has_ended: bool = False) -> None:
        """Queues a disk admission request for the blocks saved so far, including in-flight saves.

        Nothing is queued until the saves cover the whole prompt, or the request has finished.
        """
        prompt = record.request.num_prompt_tokens // self._layers.block_tokens
        is_due = not record.deferred and (has_ended or record.saved >= prompt)
        if is_due and (offer := self._offer_of(record)):
            self._waiting.append((max(self._held_blocks.jobs, default=0), offer))
            self.send_due()

    def defer(self, record: SaveRecord, tables: Tables) -> int | None:
        """Keeps the offer of a finishing request whose blocks only a write-back will save.

        Returns a number for ``written_back``, or None if there is no offer. The number is that of a
        block near the prompt's end, so that a conversation's next turn replaces the offer.
        """
        layers, deferred, group = self._layers, self._deferred, self._layers.groups[0]
        table = tables[group.number]
        for block in deferred.keys() & table if deferred else ():
            self._deferred_room += deferred.pop(block)[0]
        reused_tokens = record.request.num_prompt_tokens - TEMPLATE_TOKENS
        at = min(reused_tokens, record.saved * layers.block_tokens) // group.block_tokens - 1
        if not (record.deferred and 0 <= at < len(table) <= self._deferred_room):
            return None
        if not (offer := self._offer_of(record)):
            return None
        deferred[table[at]] = len(table), offer
        self._deferred_room -= len(table)
        return table[at]

    def written_back(self, offers: Iterable[int]) -> None:
        """Sends deferred offers. A node declines them until it has the whole prompt."""
        for _, offer in filter(None, map(self._deferred.get, offers)):
            offer()

    def _offer_of(self, record: SaveRecord) -> Callable[[], None] | None:
        """Returns a callable that offers what the request has saved, unless that needs no offer."""
        request, layers, blocks = record.request, self._layers, record.progress.lookups.blocks
        if blocks is None or not blocks.wants_offers or record.origin is None or record.has_gap:
            return None
        tokens = record.saved * layers.block_tokens
        last = max(tokens, record.last_state)
        # The end of a request may add windows to blocks that were offered already.
        if not last or (last <= record.offered_tokens and layers.plain):
            return None
        hashes = list(self._names.of(request)[: last // layers.hash_tokens])
        if len(hashes) * layers.hash_tokens < last:
            return None
        record.offered_tokens = last
        ends = [min(end, tokens) for end in self._window_ends(record)]
        ends += [tokens, record.last_state]
        return partial(blocks.offer, hashes, tokens, ends, record.has_returned)

    def send_due(self) -> None:
        """Sends the offers whose saves have finished."""
        if self._waiting:
            oldest = min(self._held_blocks.jobs, default=None)
            while self._waiting and (oldest is None or self._waiting[0][0] < oldest):
                self._waiting.popleft()[1]()
