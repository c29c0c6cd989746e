"""Saves blocks again shortly before vLLM evicts them, unless the store still has them.

vLLM takes new blocks from the front of its queue of free ones. A *sweep* looks some way into that
queue, and holds the *candidates* that it finds for one late save. They then return to their places.

Why a late save stores no wrong block

1. A block becomes a candidate only through a request that has ended without a failed save. At its
   end, that request was allowed to save the block (``SavePlanner.savable_blocks``). The candidate
   keeps the key under which the block was saved or found. The worker checks it for NaNs again.
2. Candidates are full blocks of the model's only group of layers (``names_are_blocks``). vLLM gives
   such a block a new hash object whenever it caches it, and takes the hash away before it reuses
   the block, and in a reset. The candidate refers to the object that the block had while the
   request held it, so no other object can get its address. A block that still has this object has
   thus been cached ever since, and vLLM writes to no cached block that is full.
3. That is checked in the same step that holds the block, on the scheduler's thread. The hold ends
   only when all ranks have reported (``HeldBlocks``), and no rank reads the block after its report.
   A worker begins behind all steps that were planned earlier, so the block is computed by then.
4. A key has the fingerprint of the plan that carries its save. ``forget`` drops all candidates when
   the fingerprint changes and at every reset, and ``Saving.forget`` drops the saves that no plan
   has carried yet. So the fingerprint is the one under which the block was allowed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, NamedTuple

from p2pkv.adapters.vllm import patches
from p2pkv.adapters.vllm.metadata import Run

AHEAD = 0.15
"""This fraction of the engine's cache is saved ahead of its evictions. A load allocates all its
blocks in one step, and one block that is lost spoils the rest of its prompt."""
HEADROOM_PARTS = 3
"""A sweep is due when one of so many parts of that distance has been used up. Prefills and answers
may use up another while its late save is under way."""

Candidate = tuple[Any, bytes, "_Place"]
"""vLLM's hash object of a block, its name, and where it is saved. There is one for each block."""


class _Place(NamedTuple):
    """What the candidates of one run have in common."""

    run: Run
    """The run without its blocks."""
    is_redundant: bool


class LateSaves:
    """``pool`` is vLLM's block pool. There is one late save at a time."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self.ahead = max(1, int(AHEAD * len(pool.blocks)))
        self._headroom = self.ahead // HEADROOM_PARTS
        self._candidates: dict[int, Candidate] = {}
        self._covered = 0.0
        """At least so many blocks at the front of the queue need no further late save."""
        self._front: list[tuple[Any, Any]] = []
        """The blocks that the sweep of the present late save has passed, with their hashes."""
        self._held: dict[int, Candidate] = {}
        """The candidates of that save."""
        self.has_failed = False
        """True if some rank has not stored all of the last late save."""

    @property
    def is_holding(self) -> bool:
        return bool(self._held)

    @property
    def has_candidates(self) -> bool:
        return bool(self._candidates)

    def hashes_of(self, runs: Iterable[Run]) -> list[list[Any]]:
        """Returns the hash objects of blocks that a request still holds."""
        pool = self._pool.blocks
        return [[pool[block].block_hash for block in run.blocks] for run in runs]

    def add(self, runs: Sequence[Run], hashes: Sequence[list[Any]], *, is_redundant: bool) -> None:
        """Makes candidates of a request's blocks, which had these ``hashes_of`` at its end."""
        for run, of_run in zip(runs, hashes, strict=True):
            places = [_Place(run._replace(hashes=[], blocks=[]), is_redundant)] * len(of_run)
            candidates = zip(of_run, run.hashes, places, strict=True)
            self._candidates.update(zip(run.blocks, candidates, strict=True))
        # In a short queue, the blocks may have been passed before they became candidates.
        if self._covered + sum(map(len, hashes)) > self._pool.get_num_free_blocks():
            self._covered = 0

    def _valid(self, block: Any) -> Candidate | None:
        candidate = self._candidates.get(block.block_id)
        return candidate if candidate and candidate[0] is block.block_hash is not None else None

    def home_of(self, block: int) -> int | None:
        """Returns the home under which a block will be saved late, or None if it will not."""
        candidate = self._valid(self._pool.blocks[block])
        return candidate[2].run.home if candidate else None

    def forget(self) -> None:
        self._candidates = {}

    def note_taken(self, count: float) -> None:
        """Notes that vLLM has taken up to so many blocks from its queue."""
        self._covered = max(0, self._covered - count)

    def note_reused(self, reused: Iterable[int]) -> int:
        """Returns how many of these blocks of requests were redundant, and evicted unsaved."""
        pool = self._pool.blocks
        lost = [block for block in self._candidates.keys() & reused if not self._valid(pool[block])]
        return sum(self._candidates.pop(block)[2].is_redundant for block in lost)

    @property
    def is_due(self) -> bool:
        reach = min(self.ahead, self._pool.get_num_free_blocks())
        return self._covered < reach - reach // HEADROOM_PARTS

    def _next_free(self, count: int) -> Iterator[Any]:
        return islice(self._pool.free_block_queue.iter_blocks_after(None), count)

    def would_lose(self, count: int) -> bool:
        """Returns True if vLLM would evict a redundant block unsaved if a load took so many."""
        candidates = filter(None, map(self._valid, self._next_free(count + self._headroom)))
        return any(place.is_redundant for _, _, place in candidates)

    def sweep(self, wanted: int, room: int, *, only_redundant: bool) -> list[Run]:
        """Returns the runs of a late save with at most ``room`` blocks. A load that is about to
        begin has ``wanted`` so many.

        The caller holds them at once, and ends that with ``give_back``. They are in the reverse of
        vLLM's order of eviction, so each prompt begins at its start.
        """
        front = list(self._next_free(max(self.ahead, wanted + 2 * self._headroom)))
        # vLLM may have a block twice, if equal prompts ran together. The later one is enough.
        by_name: dict[bytes, int] = {}
        for at, block in enumerate(front):
            candidate = block.block_id in self._candidates and self._valid(block)
            if candidate and (candidate[2].is_redundant or not only_redundant):
                if candidate[1] in by_name:
                    del self._candidates[front[by_name.pop(candidate[1])].block_id]
                by_name[candidate[1]] = at
        due = list(by_name.values())
        # Without room for all, those within the headroom are passed over first. vLLM will evict
        # them or, if they were held, the blocks behind them, which are nearer to a prompt's start.
        start = min(max(0, len(due) - room), bisect_left(due, self._headroom))
        passed_over = due[:start] or due[room:]
        self._covered = passed_over[0] if passed_over else len(front)
        held = [front[at].block_id for at in reversed(due[start : start + room])]
        self._held = {block: self._candidates[block] for block in held}
        self._front = [(block, block.block_hash) for block in front] if held else []
        self.has_failed = False
        runs = []
        for place, alike in groupby(held, lambda block: self._held[block][2]):
            blocks = list(alike)
            names = [self._held[block][1] for block in blocks]
            runs.append(place.run._replace(hashes=names, blocks=blocks))
        return runs

    def give_back(self, blocks: list[Any]) -> None:
        """Frees the held blocks, each behind the last one that is still before it in the queue.

        They are no candidates any more, also if their save has failed.
        """
        held, front, before = self._held, self._front, None
        self._held, self._front = {}, []
        near_front = {block.block_id for block in self._next_free(len(front))}
        self._pool.free_blocks(blocks)
        for block, cached_as in front:
            if block.ref_cnt or block.block_hash is not cached_as:
                continue
            # A request that has used a block meanwhile has made it young, and a new candidate.
            if (candidate := held.get(block.block_id)) is None:
                before = block if block.block_id in near_front else before
            elif self._candidates.get(block.block_id) is candidate:
                del self._candidates[block.block_id]
                patches.move_free_block(self._pool, block, before)
                before = block
