"""Selects the blocks that are saved again (written back) before vLLM evicts them.

Under exclusive caching, blocks that vLLM still has are marked as *redundant* in the store, which
evicts them first. They must therefore be written back before vLLM drops them. ``write_backs.py``
decides when that happens.

The blocks of a finished request become *candidates*. A candidate is *dirty* if it was marked as
redundant in the store and has not been written back since. Candidates are selected for a write-back
in three ways:

* A *sweep* advances a cursor through vLLM's queue of free blocks, ahead of the evictions. Its
  blocks return to their queue positions afterwards. With a hybrid model, it always continues to
  the start of a conversation. Once vLLM has evicted the end, it cannot use the rest, for which it
  has no window or state. So the store must have all of it by then.
* If vLLM might evict a finishing request's blocks before a sweep reaches them, they are held until
  they are written back (``WriteBacks.keep``).
* A *flush* runs before the engine stops or sleeps, if any candidate is dirty. It takes the
  candidates newest first, up to the store's estimated capacity.

The following steps show that a write-back never stores a wrong block under a key:

1. A block becomes a candidate only through a request that has finished without a failed save. At
   its end, that request was allowed to save the block (``SavePlanner.savable_blocks``). The
   candidate keeps the key under which the block was saved or found. The worker checks the block for
   NaNs again. As an exception, a flush also takes requests whose last saves the workers have not
   reported yet. Their blocks are checked and written from the prompt's start, and the flush stops
   at the first failure.
2. Candidates are full blocks of full attention or of a sliding window. This excludes recurrent
   states (vLLM moves them between blocks), partial blocks (vLLM fills them later), and the windows
   of a draft model for speculative decoding.
3. vLLM gives a block a new hash object whenever it caches it, and removes the hash when it reuses
   the block or resets its cache. The candidate keeps a reference to the object that the block had
   while the request held it, so no other object can get that object's identity. A block that still
   has this object has thus been cached ever since, and vLLM never writes to a full cached block.
   This also covers a window that its request released during the output: it was recorded from the
   request's own block table, and that record is dropped when the request is admitted again.
4. The hash object is checked on the scheduler's thread, either while the block is held for the
   write-back, or in the same step that starts to hold it. The hold ends only when all ranks have
   reported (``HeldBlocks``), and no rank reads the block after its report. A worker starts to read
   only after all steps that were planned earlier, so the block is computed by then. A flush needs
   no hold: it blocks the scheduler's thread until no rank reads any more, so nothing is allocated
   meanwhile. Before a sleep, the flush runs before vLLM resets its cache. It is skipped after a
   call to the workers that may have changed their memory, such as a weight update.
5. A key has the engine fingerprint of the step plan (the message to the workers) that carries its
   save. ``forget`` drops all candidates when the fingerprint changes and at every reset, and
   ``InFlightSaves.forget`` drops the saves that no plan has carried yet. So the fingerprint is the
   one under which the save was allowed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import filterfalse, groupby, islice, takewhile
from typing import Any

from p2pkv.adapters.exclusive.policy import AHEAD
from p2pkv.adapters.vllm import patches
from p2pkv.adapters.vllm.metadata import Run
from p2pkv.protocol.wire import TouchSpan

HEADROOM_PARTS = 3
"""Sweeps keep the cursor ``WriteBackSelector.ahead`` blocks ahead of vLLM's evictions. The next
sweep is due when 1/HEADROOM_PARTS of that lead is used up. Running requests may use up as much
again while its write-back is in flight."""
STEP_BLOCKS_MAX = 2048
"""A scheduler step examines at most this many free blocks, which takes a few milliseconds."""


@dataclass(eq=False, slots=True)
class _Place:
    """What the candidates of one run have in common."""

    run: Run
    """The run without its blocks."""
    companions: Sequence[TouchSpan]
    """The stored windows and states of the run's conversation, which must age with it."""


Candidate = tuple[Any, bytes, _Place]
"""vLLM's hash object of a block, its name, and where it is saved."""
Selection = dict[int, Candidate]
"""The candidates of one write-back by block id. The store evicts the last one first."""


def runs_of(selection: Selection) -> list[Run]:
    runs = []
    for place, alike in groupby(selection, lambda block: selection[block][2]):
        blocks = list(alike)
        runs.append(place.run._replace(hashes=[selection[b][1] for b in blocks], blocks=blocks))
    return runs


def companions_of(selection: Selection) -> list[TouchSpan]:
    places = dict.fromkeys(place for _, _, place in selection.values())
    distinct = {id(place.companions): place.companions for place in places}
    return [span for spans in distinct.values() for span in spans]


class WriteBackSelector:
    """Tracks the write-back candidates in vLLM's block ``pool``. One sweep runs at a time."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self.ahead = max(1, int(AHEAD * len(pool.blocks)))
        self._headroom = self.ahead // HEADROOM_PARTS
        self._candidates: dict[int, Candidate] = {}
        """The candidates by block id, oldest first. They stay after a write-back, for a flush."""
        self._unwritten: set[int] = set()
        self._dirty: set[int] = set()
        self._passed: OrderedDict[int, Any] = OrderedDict()
        """The hash objects of the blocks before the cursor, which need no write-back."""
        self._passing: dict[int, Any] = {}
        """The same for the blocks that the sweep in flight has passed or holds."""
        self.swept: Selection = {}
        """The candidates that this sweep holds."""
        self._budget = STEP_BLOCKS_MAX
        self._dropped = 0

    # -- candidates

    @property
    def has_dirty(self) -> bool:
        return bool(self._dirty)

    def hashes_of(self, runs: Iterable[Run]) -> list[list[Any]]:
        """Returns the hash objects of blocks that a request still holds."""
        pool = self._pool.blocks
        return [[pool[block].block_hash for block in run.blocks] for run in runs]

    def add(
        self,
        runs: Sequence[Run],
        hashes: Sequence[list[Any]],
        *,
        is_redundant: bool,
        companions: Sequence[TouchSpan] = (),
    ) -> None:
        """Registers a finished request's blocks as write-back candidates.

        ``hashes`` is the result of ``hashes_of`` when it finished. Blocks that vLLM has evicted
        since then are skipped.
        """
        candidates, pool, added = self._candidates, self._pool.blocks, []
        for run, of_run in zip(reversed(runs), reversed(hashes), strict=True):
            place = _Place(run._replace(hashes=[], blocks=[]), companions)
            rows = zip(run.blocks[::-1], of_run[::-1], run.hashes[::-1], strict=True)
            for block, cached_as, name in rows:
                if cached_as is pool[block].block_hash is not None:
                    if (former := candidates.pop(block, None)) and former[0] is not cached_as:
                        self._drop(block)
                    candidates[block] = cached_as, name, place
                    added.append(block)
        self._unwritten.update(added)
        self._dirty.update(added if is_redundant else ())
        # In a short queue, the cursor may have passed the blocks before they became candidates.
        if not (self._passed.keys().isdisjoint(added) and self._passing.keys().isdisjoint(added)):
            self.rewind()

    def _valid(self, block: int) -> Candidate | None:
        candidate = self._candidates.get(block)
        is_valid = candidate and candidate[0] is self._pool.blocks[block].block_hash
        return candidate if is_valid else None

    def _drop(self, block: int) -> None:
        self._dropped += block in self._dirty
        self._unwritten.discard(block)
        self._dirty.discard(block)

    def dirty_prefix(self, blocks: Sequence[int]) -> int:
        """Returns how many leading blocks are dirty candidates."""
        count = len(list(takewhile(self._dirty.__contains__, blocks)))
        return count if count and self._valid(blocks[count - 1]) else 0

    def home_of(self, block: int) -> int | None:
        """Returns the home under which a block is written back, or None if it is not a
        candidate."""
        candidate = self._valid(block)
        return candidate[2].run.home if candidate else None

    def _distinct(self, blocks: Iterable[int]) -> Iterator[tuple[int, Candidate]]:
        """Yields the valid candidates among ``blocks``, one per store key.

        vLLM can cache the same content twice, if identical prompts ran concurrently or it
        recomputed the blocks after a missing one.
        """
        seen: set[tuple[int, bytes]] = set()
        for block in blocks:
            found = self._valid(block)
            if found and (key := (found[2].run.group, found[1])) not in seen:
                seen.add(key)
                yield block, found

    def select(self, blocks: Iterable[int]) -> Selection:
        """Returns the candidates among these blocks."""
        return dict(self._distinct(blocks))

    def newest_first(self) -> Iterator[tuple[int, Candidate]]:
        return self._distinct(reversed(self._candidates))

    def mark_written(self, selection: Selection) -> None:
        """Marks blocks as written back, unless a later request has registered them again."""
        written = [block for block, c in selection.items() if self._candidates.get(block) is c]
        self._unwritten.difference_update(written)
        self._dirty.difference_update(written)

    def note_reused(self, blocks: Iterable[int]) -> None:
        """Drops the dirty candidates among ``blocks`` that vLLM has evicted and reallocated."""
        for block in self._dirty.intersection(blocks):
            if not self._valid(block):
                self._drop(block)

    def take_dropped(self) -> int:
        """Returns how many dirty blocks vLLM has evicted since the last call."""
        dropped, self._dropped = self._dropped, 0
        return dropped

    def forget(self) -> None:
        self._candidates, self._unwritten, self._dirty = {}, set(), set()
        self.rewind()

    # -- the cursor

    def rewind(self) -> None:
        """Moves the cursor to the front of the queue."""
        self._passed.clear()
        self._passing.clear()

    def note_taken(self, blocks: Sequence[int]) -> None:
        """Forgets that the sweep has passed these blocks, since a cache hit or similar use may have
        taken them out of the free queue."""
        for known in (self._passed, self._passing):
            for block in known.keys() & blocks if known else ():
                del known[block]

    def _is_queued(self, block: int, cached_as: Any) -> bool:
        state = self._pool.blocks[block]
        return state.prev_free_block is not None and state.block_hash is cached_as

    def _cursor(self) -> Any:
        """Returns the last block that was passed and is still free, or None."""
        passed = self._passed
        while passed and not self._is_queued(*next(iter(passed.items()))):
            passed.popitem(last=False)
        while passed and not self._is_queued(*next(reversed(passed.items()))):
            passed.popitem()
        return self._pool.blocks[next(reversed(passed))] if passed else None

    def _after_cursor(self, reach: int) -> Iterator[Any]:
        """Yields the free blocks after the cursor, up to queue position ``reach`` and within the
        step's budget."""
        blocks = self._pool.free_block_queue.iter_blocks_after(self._cursor())
        for block in islice(blocks, max(0, min(self._budget, reach - len(self._passed)))):
            self._budget -= 1
            yield block

    def end_step(self) -> None:
        self._budget = STEP_BLOCKS_MAX
        if self._cursor() and not self.swept:
            first = next(self._pool.free_block_queue.iter_blocks_after(None)).block_id
            if first in self._dirty and first not in self._passed and self._valid(first):
                self.rewind()  # Another connector has reordered the queue.

    def _continues(self, block: int | None, later: int) -> bool:
        """Returns True if a hit in a hybrid model needs both blocks, and ``later`` is dirty."""
        if block is None or later not in self._dirty:
            return False
        one, other = self._valid(block), self._valid(later)
        return bool(
            one and other and one[2].companions and one[2].companions is other[2].companions
        )

    def _unfinished(self) -> int | None:
        """Returns the block after the cursor, if that is in the middle of a conversation."""
        if (cursor := self._cursor()) is None:
            return None
        following = islice(self._pool.free_block_queue.iter_blocks_after(cursor), 1)
        numbers = (block.block_id for block in following)
        return next((block for block in numbers if self._continues(cursor.block_id, block)), None)

    @property
    def is_due(self) -> bool:
        self._cursor()
        lead = min(self.ahead - self._headroom, self._pool.get_num_free_blocks())
        return len(self._passed) < lead or self._unfinished() is not None

    def would_lose(self, count: int, reused: set[int]) -> bool:
        """Returns True if allocating ``count`` blocks may make vLLM evict a dirty one, or the end
        of a hybrid model's conversation that has some. A cache hit first takes the ``reused``
        blocks out of the free queue."""
        reach = count + self._headroom
        following = (block.block_id for block in self._after_cursor(reach + len(reused)))
        self._cursor()
        clean = len(self._passed) - len(self._passed.keys() & reused)
        blocks = islice(filterfalse(reused.__contains__, following), max(0, reach - clean))
        if any(block in self._dirty and self._valid(block) for block in blocks):
            return True
        if self._budget <= 0 and clean < count:
            return True
        if (rest := self._unfinished()) is None:
            return False
        evicted = islice(filterfalse(reused.__contains__, self._passed), max(0, reach - 1), None)
        return self._continues(next(evicted, None), rest)

    def sweep(
        self, wanted: int, room: int, *, only_redundant: bool, is_idle: bool = False
    ) -> list[Run]:
        """Advances the cursor, and returns the runs of at most ``room`` blocks to write back.

        The caller holds them immediately, and releases them with ``give_back``. If the engine
        ``is_idle``, a long search delays no request, so the cursor may pass any number of blocks.
        """
        self._budget = len(self._pool.blocks) if is_idle else STEP_BLOCKS_MAX
        room, due, passing = min(room, STEP_BLOCKS_MAX), list[int](), dict[int, Any]()
        eligible = self._dirty if only_redundant else self._unwritten
        last = cursor.block_id if (cursor := self._cursor()) else None
        reach = max(self.ahead, wanted + 2 * self._headroom) - len(self._passed)
        for block in self._after_cursor(len(self._pool.blocks)):
            number = block.block_id
            if len(passing) >= reach and not self._continues(last, number):
                break
            if number in eligible:
                if len(due) >= room:
                    break
                due.append(number)
            last, passing[number] = number, block.block_hash
        self.note_reused(due)
        self.swept = self.select(reversed(due))
        self._dirty.difference_update(due - self.swept.keys())  # These are duplicates.
        (self._passing if self.swept else self._passed).update(passing)
        return runs_of(self.swept)

    def give_back(self, blocks: list[Any]) -> None:
        """Returns the sweep's blocks to their former free-queue positions, even after a failure."""
        swept, passing, before = self.swept, self._passing, self._cursor()
        self.swept, self._passing = {}, {}
        self._pool.free_blocks(blocks)
        # After a rewind, the blocks go to the front of the queue.
        for number, cached_as in passing.items() or ((b, swept[b][0]) for b in reversed(swept)):
            if not self._is_queued(number, cached_as):
                continue
            if number in swept:
                if self._candidates.get(number) is not swept[number]:
                    continue  # A request has used the block since, so it keeps its new position.
                patches.move_free_block(self._pool, self._pool.blocks[number], before)
            before = self._pool.blocks[number]
            self._passed[number] = cached_as
        self.mark_written(swept)
