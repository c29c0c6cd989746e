"""Sends the nodes a recency update for a finished request, so its chunks are evicted tail first.

A chunk, the unit of vLLM's offloading, is useless without the chunks before it. ``P2PKVTier``
therefore lists the chunks in prompt order in this update (a *touch*). It covers the chunks that the
request has loaded or stored, and with ``touches_own`` also its other chunks that are stored on this
host.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import HASHED, BlockKeys
from p2pkv.adapters.placement.toucher import Toucher, spans_of
from p2pkv.client_access import Prompts
from p2pkv.protocol.wire import Touching, TouchSpan


@dataclass
class _Request:
    moved: set[bytes] = field(default_factory=set)
    """The request has loaded or stored these chunks."""
    jobs: int = 0
    """The number of its running jobs."""
    chain: tuple[BlockKeys, Sequence[bytes]] | None = None
    """The keys and all chunks of the request, once it has finished."""


class TierTouches:
    """Sends the tier's recency updates. Call it from vLLM's scheduler thread. No call blocks.

    With ``touches_own``, chunks that vLLM served from its own caches are updated too, but only if
    stored on this host. The nodes with a system prompt are thus not contacted for every request.
    """

    def __init__(self, cache: Cache, *, touches_own: bool) -> None:
        self._cache, self._touches_own = cache, touches_own
        self._toucher = Toucher(cache)
        self._requests: dict[str, _Request] = {}
        self._jobs: dict[int, _Request] = {}

    def job_began(self, job: int, request_id: str, chunks: Iterable[bytes]) -> None:
        record = self._jobs[job] = self._requests.setdefault(request_id, _Request())
        record.moved.update(chunks)
        record.jobs += 1

    def job_ended(self, job: int) -> None:
        if record := self._jobs.pop(job, None):
            record.jobs -= 1
            self._touch_if_done(record)

    def finished(self, request_id: str, keys: BlockKeys, chunks: Sequence[bytes]) -> None:
        """Updates the recency of a finished request's ``chunks`` once its jobs have completed."""
        record = self._requests.pop(request_id, None) or _Request()
        record.chain = keys, chunks
        self._touch_if_done(record)

    def _touch_if_done(self, record: _Request) -> None:
        if record.chain and not record.jobs:
            self._toucher.submit(partial(self._describe, *record.chain, record.moved))

    def _describe(self, keys: BlockKeys, chunks: Sequence[bytes], moved: set[bytes]) -> Prompts:
        own = [chunk for chunk in chunks if chunk not in moved] if self._touches_own else []
        are_local = self._cache.host.has([keys.of_group(chunk, [chunk])[0] for chunk in own])
        wanted = moved.union(chunk for chunk, local in zip(own, are_local, strict=True) if local)
        spans: list[TouchSpan] = []
        for chunk in filter(wanted.__contains__, chunks):
            spans += spans_of([keys], chunk, [chunk], HASHED, Touching.USED)
        return [spans]
