"""Sets the position of a worker's saved blocks in the store's eviction order.

The worker sends recency updates (*touches*) along with its saves. Their responses also show which
blocks the store still has, so that a repeated save (a write-back) can skip those.
Each adapter's scheduler decides which updates are sent.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from itertools import groupby

from p2pkv.adapters.blocks.plans import RecencyUpdate, Run, Transfer
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import BlockKeys, heads_of
from p2pkv.adapters.placement.local_index import states_of
from p2pkv.adapters.placement.toucher import Toucher, spans_of
from p2pkv.adapters.worker.batches import Batcher, GroupMemory, WorkerKeys
from p2pkv.client_access import ASK, THERE
from p2pkv.protocol.wire import Touching, TouchSpan

LONG_PARTS = 16
"""A prompt is long if it fills 1/LONG_PARTS of a node's memory. It could evict its own start before
its request finishes, so its eviction order is set while it is being saved."""


class SaveToucher:
    """Updates the recency of saved blocks. Thread-safe. Calls block until the nodes respond."""

    def __init__(self, cache: Cache, batcher: Batcher) -> None:
        self._cache, self._batcher, self._groups = cache, batcher, batcher.groups
        self._toucher = Toucher(cache)
        self._shard_bytes = [
            _mean_shard_bytes([self._groups[at] for at in own]) for own in batcher.parts
        ]

    def long_blocks(self, save: Transfer) -> int:
        """Returns the number of blocks that fill 1/LONG_PARTS of the smallest node's memory."""
        if save.recency is None or not save.runs or save.runs[0].group not in save.recency.shards:
            return sys.maxsize
        group = save.runs[0].group
        block_bytes = self._shard_bytes[group] * len(save.recency.shards[group])
        node_bytes = min(self._cache.survey.choice.sizes.values(), default=sys.maxsize)
        return max(1, int(node_bytes / LONG_PARTS / max(1, block_bytes)))

    def lacking(self, keys: WorkerKeys, save: Transfer, timeout: float) -> list[Run]:
        """Marks a write-back's blocks as used, and returns the runs that the store lacks."""
        assert save.recency is not None
        spans = [*_anchor(keys, save.recency, save.recency.before), *save.recency.companions]
        others = sum(span.block_count for span in spans)
        own = [(run, self._saved_shards(keys, run)) for run in save.runs]
        in_index = [(heads_of(shards, run.first, run.home), run.hashes) for run, shards in own]
        states = b"".join(states_of(self._cache.client.router, in_index, marks=False))
        if not (others or THERE in states or ASK in states):
            return list(save.runs)  # Usually all were evicted, which needs no message.
        for run, shards in own:
            spans += spans_of(shards, run.first, run.hashes, run.home, Touching.USED)
        found = iter(self._toucher.send([spans], save.recency.engine, timeout)[others:])
        runs = (run.some([not next(found) for _ in run.blocks]) for run in save.runs)
        return [run for run in runs if run.blocks]

    def _saved_shards(self, keys: WorkerKeys, run: Run) -> list[BlockKeys]:
        parts = self._batcher.saved_parts[run.group]
        return [shard for at in parts for shard in keys.held(run, self._groups[at])]

    def mark_redundant(self, keys: WorkerKeys, runs: Iterable[Run], engine: int) -> None:
        """Has the store evict this rank's values of these runs first."""
        spans: list[TouchSpan] = []
        for run in runs:
            shards = self._saved_shards(keys, run)
            spans += spans_of(shards, run.first, run.hashes, run.home, Touching.REDUNDANT)
        self._toucher.send([spans], engine)

    def has_newer(self, keys: WorkerKeys, save: Transfer, timeout: float) -> bool:
        """Returns True if the store still has the earlier batches of a flush."""
        eviction_position = save.recency
        assert eviction_position is not None
        spans = [
            span
            for run in eviction_position.newer
            for span in _anchor(keys, eviction_position, run)
        ]
        return all(self._toucher.send([spans], eviction_position.engine, timeout))

    def after_puts(
        self,
        keys: WorkerKeys,
        saves: Iterable[Transfer],
        blocks: Collection[int],
        timeout: float = math.inf,
    ) -> None:
        """Moves these saved blocks to the positions in the eviction order that the scheduler
        chose."""
        engine, prompts = 0, []
        for save in saves if blocks else ():
            if (eviction_position := save.recency) is None or not save.runs:
                continue
            if eviction_position.how is not Touching.USED or save.length >= self.long_blocks(save):
                engine = eviction_position.engine
                prompts.append(list(_spans(keys, save, blocks)))
        if any(prompts):
            self._toucher.send(prompts, engine, timeout)


def _mean_shard_bytes(parts: Sequence[GroupMemory]) -> float:
    """Returns the mean size of a layer group's values, given this worker's parts of the group."""
    shards = sum(part.pages.shards / part.replicas for part in parts)
    return sum(part.pages.block_bytes / part.replicas for part in parts) / (shards or 1)


def _spans(keys: WorkerKeys, save: Transfer, blocks: Container[int]) -> Iterator[TouchSpan]:
    """Yields the recency update for the saved ``blocks``, anchored at the block before them.

    It covers the shards of all ranks, so the last rank to finish leaves each block's shards
    adjacent in the eviction order.
    """
    assert save.recency is not None
    eviction_position, before, has_begun = save.recency, save.recency.before, False
    for run in (run for run in save.runs if run.group in eviction_position.shards):
        picked = [block in blocks for block in run.blocks]
        if not has_begun:
            if skipped := picked.index(True) if any(picked) else len(picked):
                before = run._replace(hashes=run.hashes[skipped - 1 : skipped])
            if has_begun := any(picked):
                yield from _anchor(keys, eviction_position, before)
                yield from eviction_position.companions
        shards = keys.of_shards(eviction_position.shards[run.group])
        some, stop = run.some(picked), 0
        for is_miss, alike in groupby(some.blocks, eviction_position.unsaved.__contains__):
            start, stop = stop, stop + len(list(alike))
            how = Touching.USED if is_miss else eviction_position.how
            yield from spans_of(shards, run.first, some.hashes[start:stop], run.home, how)


def _anchor(
    keys: WorkerKeys, eviction_position: RecencyUpdate, before: Run | None
) -> Iterator[TouchSpan]:
    if before:
        shards = keys.of_shards(eviction_position.shards[before.group])
        yield from spans_of(shards, before.first, before.hashes, before.home, Touching.BEFORE)
