"""Decides when to ask nodes to write a request's blocks to disk, if their disks cannot keep up.

A node with a disk write backlog admits only whole prompts to its disk, so the engine sends an
admission request (an *offer*) for each prompt. Offers are sent only while some node has a backlog,
and only for blocks that are placed by host (the option ``placement``).

A prompt is offered as soon as it is saved, since the node may evict it from memory before a long
output finishes. Unless the prompt is declined, the offer is repeated whenever a batch of output
blocks has been saved.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.layer_groups import LayerGroups
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks
from p2pkv.adapters.vllm.scheduler.tracking import RequestState

WAITING_MAX = 4096


class RequestDiskAdmission:
    """Queues disk admission requests until their blocks are saved.

    ``window_ends`` returns the token positions at which a request's sliding windows were saved.
    """

    def __init__(
        self,
        layers: LayerGroups,
        names: BlockNames,
        held_blocks: HeldBlocks,
        window_ends: Callable[[RequestState], Iterable[int]],
    ) -> None:
        self._layers = layers
        self._names = names
        self._held_blocks = held_blocks
        self._window_ends = window_ends
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque(maxlen=WAITING_MAX)
        """(job, offer) pairs. An offer is sent once all saves up to that job number have finished,
        since other requests may be saving some of its blocks."""

    def add(self, tracked: RequestState, *, has_ended: bool = False) -> None:
        """Queues a disk admission request for the blocks saved so far, including in-flight saves.

        Nothing is queued until the saves cover the whole prompt, or the request has finished.
        """
        request, layers, blocks = tracked.request, self._layers, tracked.lookups.blocks
        if blocks is None or not blocks.wants_offers or tracked.origin is None or tracked.has_gap:
            return
        if not has_ended and tracked.saved < request.num_prompt_tokens // layers.block_tokens:
            return
        tokens = tracked.saved * layers.block_tokens
        last = max(tokens, tracked.last_state)
        # The end of a request may add windows to blocks that were offered already.
        if not last or (last <= tracked.offered_tokens and layers.plain):
            return
        hashes = list(self._names.of(request)[: last // layers.hash_tokens])
        if len(hashes) * layers.hash_tokens < last:
            return
        tracked.offered_tokens = last
        ends = [min(end, tokens) for end in self._window_ends(tracked)]
        ends += [tokens, tracked.last_state]
        offer = partial(blocks.offer, hashes, tokens, ends, tracked.has_returned)
        self._waiting.append((max(self._held_blocks.jobs, default=0), offer))
        self.send_due()

    def send_due(self) -> None:
        """Sends the offers whose saves have finished."""
        if self._waiting:
            oldest = min(self._held_blocks.jobs, default=None)
            while self._waiting and (oldest is None or self._waiting[0][0] < oldest):
                self._waiting.popleft()[1]()
