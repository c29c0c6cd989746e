"""Selects the blocks that are saved (written back) before vLLM evicts them.

Under exclusive caching, the store may lack the blocks that vLLM has: new ones are not saved, and
loaded ones are marked as *redundant*, so that the store evicts them first. They must therefore be
written back before vLLM drops them. ``write_backs.py`` decides when that happens.

The blocks of a finished request become *candidates*. A candidate is *dirty* if its request ran
under exclusive caching, and it has not been written back since (see ``block_states.py``).
Candidates are selected for a write-back in five ways:

* A *sweep* advances a cursor through vLLM's queue of free blocks, ahead of the evictions. With a
  hybrid model, it continues to the start of a conversation. Once vLLM has evicted the end, it
  cannot use the rest, for which it has no window or state. So the store must have all of it by
  then.
* A request that is being preempted is written back immediately, since vLLM reuses its blocks.
* A waiting request may be unable to use them, since only the store has their checkpoint or a block
  before them, or since it is on another engine, which recalls them. They are then written back, so
  that it can load them (``WriteBacks.write_now``).
* A long load takes the blocks after the cursor, and writes them back itself (``swaps.py``).
* A *flush* runs before the engine stops or sleeps, if any candidate is dirty. It takes the
  candidates newest first, up to the store's estimated capacity.

In the first three cases, the blocks leave the queue while they are written, and return just before
the cursor. Several such write-backs may be in flight.

The following steps show that a write-back never stores a wrong block under a key:

1. A block becomes a candidate only through a request that finishes, is preempted or is recalled,
   and is then allowed to save it (``SavePlanner.savable_blocks``). The candidate keeps the key that
   the request found or chose for the block. The worker checks each block for NaNs. It may write a
   conversation's end before it finds one in the start, but a NaN spreads to every block that is
   computed from it.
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
   reported (``HeldBlocks``), and no rank reads the block after its report. A candidate need not be
   computed yet: ``UnwrittenBlocks`` decides when its save begins. A flush needs no hold: it blocks
   the scheduler's thread until no rank reads any more, so nothing is allocated meanwhile. Before a
   sleep, the flush runs before vLLM resets its cache. It is skipped after a call to the workers
   that may have changed their memory, such as a weight update. A swap needs no hold either: its
   check comes right before the allocation, after which only its own job uses the blocks.
5. A key has the engine fingerprint of the step plan (the message to the workers) that carries its
   save. ``forget`` drops all candidates when the fingerprint changes and at every reset, and
   ``InFlightSaves.forget`` and ``Swaps.forget`` drop the saves that no plan has carried yet. So the
   fingerprint is the one under which the save was allowed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import filterfalse, groupby, islice, takewhile
from operator import itemgetter
from typing import Any

from p2pkv.adapters.blocks.plans import Run
from p2pkv.adapters.vllm import patches
from p2pkv.adapters.vllm.scheduler.exclusive.block_states import (
    DIRTY,
    STORED,
    UNSAVED,
    UNWRITTEN,
    BlockEvent,
    BlockStates,
)
from p2pkv.adapters.vllm.scheduler.exclusive.margin import Demand
from p2pkv.protocol.wire import TouchSpan

STEP_BLOCKS_MAX = 2048
"""A scheduler step examines at most this many free blocks, which takes a few milliseconds."""


@dataclass(eq=False, slots=True)
class _Place:
    """What the candidates of one run have in common."""

    run: Run
    """The run without its blocks."""
    companions: Sequence[TouchSpan]
    """The stored windows and states of the run's conversation, which must age with it."""
    offer: int | None
    """Identifies the conversation's disk admission request; see ``RequestDiskAdmission.defer``."""
    windows: Sequence[int] = ()
    """The blocks of the sliding windows at the end of the conversation's last prompt."""


Candidate = tuple[Any, bytes, _Place]
"""vLLM's hash object of a block, its name, and where it is saved."""
Selection = dict[int, Candidate]
"""The candidates of one write-back by block id. The store evicts the last one first."""


@dataclass
class WriteBack:
    selection: Selection
    order: Sequence[int]
    """Those blocks, and any that the cursor has passed with them, in vLLM's eviction order."""
    is_cancelled: bool = False


def runs_of(selection: Selection) -> list[Run]:
    runs, blocks, names, start = [], list(selection), list(names_of(selection)), 0
    for place, alike in groupby(map(itemgetter(2), selection.values())):
        part = slice(start, start := start + len(list(alike)))
        runs.append(place.run._replace(hashes=names[part], blocks=blocks[part]))
    return runs


def names_of(selection: Selection) -> Iterator[bytes]:
    return map(itemgetter(1), selection.values())


def _places_of(selection: Selection) -> Iterable[_Place]:
    return dict.fromkeys(map(itemgetter(2), selection.values()))


def offers_of(selection: Selection) -> set[int]:
    return {place.offer for place in _places_of(selection) if place.offer is not None}


def companions_of(selection: Selection) -> list[TouchSpan]:
    distinct = {id(place.companions): place.companions for place in _places_of(selection)}
    return [span for spans in distinct.values() for span in spans]


class WriteBackSelector:
    """Tracks the write-back candidates in vLLM's block ``pool``."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._candidates: dict[int, Candidate] = {}
        """The candidates by block id, oldest first. They stay after a write-back, for a flush."""
        self._by_name: dict[tuple[int, bytes], int] | None = None
        """Their ids by layer group and name. Only recalls need this, so the first one builds it."""
        self.states = BlockStates(len(pool.blocks))
        self._passed: OrderedDict[int, Any] = OrderedDict()
        """The hash objects of the blocks before the cursor, which need no write-back."""
        self._budget = STEP_BLOCKS_MAX
        self._dropped: list[bytes] = []

    # -- candidates

    @property
    def has_dirty(self) -> bool:
        return self.states.has_any(DIRTY)

    def add(
        self,
        runs: Sequence[Run],
        *,
        is_redundant: bool,
        companions: Sequence[TouchSpan] = (),
        offer: int | None = None,
        unsaved: Set[int] = frozenset(),
        windows: Sequence[int] = (),
    ) -> None:
        """Registers the blocks of a finishing request, which still holds them, as candidates.

        The request has computed the ``unsaved`` ones, and deferred their saves.
        """
        candidates, pool, added = self._candidates, self._pool.blocks, []
        by_name = self._by_name
        for run in reversed(runs):
            place = _Place(run._replace(hashes=[], blocks=[]), companions, offer, windows)
            for block, name in zip(run.blocks[::-1], run.hashes[::-1], strict=True):
                if (cached_as := pool[block].block_hash) is not None:
                    if (former := candidates.pop(block, None)) and former[0] is not cached_as:
                        self._drop(block, former)
                    candidates[block] = cached_as, name, place
                    if by_name is not None:
                        if former and by_name.get(key := (former[2].run.group, former[1])) == block:
                            del by_name[key]
                        by_name[run.group, name] = block
                    added.append(block)
        self.states.apply(
            BlockEvent.FINISH_EXCLUSIVE if is_redundant else BlockEvent.FINISH_INCLUSIVE, added
        )
        self.states.apply(BlockEvent.FINISH_UNSAVED, filter(unsaved.__contains__, added))
        self.note_taken(added)

    def _valid(self, block: int) -> Candidate | None:
        candidate = self._candidates.get(block)
        is_valid = candidate and candidate[0] is self._pool.blocks[block].block_hash
        return candidate if is_valid else None

    def named(self, group: int, names: Iterable[bytes]) -> list[int]:
        """Returns the candidates for the leading ``names`` of a layer group that have one."""
        if self._by_name is None:
            self._by_name = {(c[2].run.group, c[1]): block for block, c in self._candidates.items()}
        found = (self._by_name.get((group, name), -1) for name in names)
        return list(takewhile(self._valid, found))

    def windows_at(self, block: int) -> Sequence[int]:
        return self._candidates[block][2].windows

    def _is_dirty(self, block: int) -> bool:
        return self.states.of(block) in DIRTY and self._valid(block) is not None

    def _drop(self, block: int, candidate: Candidate | None) -> None:
        if self.states.of(block) in DIRTY:
            self._dropped.append(candidate[1] if candidate else b"")
        self.states.apply(BlockEvent.EVICT, [block])

    def safe_prefix(self, blocks: Sequence[int]) -> int:
        """Returns how many leading blocks are stored, or are due for a write-back."""
        count = len(list(takewhile(UNWRITTEN.__contains__, map(self.states.of, blocks))))
        last = blocks[count - 1] if count else None
        return count if last is None or self.states.of(last) == STORED or self._valid(last) else 0

    def _all_valid(self, blocks: Iterable[int]) -> Selection:
        """Works like ``_valid`` for many blocks."""
        get, pool = self._candidates.get, self._pool.blocks
        return {b: found for b in blocks if (found := get(b)) and found[0] is pool[b].block_hash}

    def homes_of(self, blocks: Iterable[int]) -> dict[int, int]:
        """Returns the home under which each candidate among these blocks is written back."""
        return {block: found[2].run.home for block, found in self._all_valid(blocks).items()}

    def dirty_homes_of(self, blocks: Iterable[int]) -> dict[int, int]:
        return self.homes_of(self.states.among(blocks, DIRTY))

    def select(self, blocks: Iterable[int]) -> Selection:
        """Returns the candidates among these blocks, but only the first for each store key.

        vLLM can cache the same content twice, if identical prompts ran concurrently or it
        recomputed the blocks after a missing one.
        """
        valid = self._all_valid(blocks)
        if len(set(names_of(valid))) == len(valid):
            return valid
        firsts = {(c[2].run.group, c[1]): block for block, c in reversed(valid.items())}
        return {block: valid[block] for block in filter(set(firsts.values()).__contains__, valid)}

    def newest_first(self) -> Selection:
        return self.select(reversed(self._candidates))

    def begin_write(self, selection: Selection) -> set[int]:
        """Notes the start of a write-back. Returns the blocks that it is the first to save."""
        unsaved = set(self.states.among(selection, {UNSAVED}))
        self.states.apply(BlockEvent.BEGIN_WRITE, selection)
        return unsaved

    def note_reused(self, blocks: Iterable[int]) -> None:
        """Drops the dirty candidates among ``blocks`` that vLLM has evicted and reallocated."""
        for block in self.states.among(blocks, DIRTY):
            if not self._valid(block):
                self._drop(block, self._candidates.get(block))

    def take_dropped(self) -> list[bytes]:
        """Returns the names of the dirty blocks that vLLM has evicted since the last call."""
        dropped, self._dropped = self._dropped, []
        return dropped

    def forget(self) -> None:
        self._candidates, self._by_name = {}, None
        self.states.clear()
        self.rewind()

    # -- the cursor

    def rewind(self) -> None:
        """Moves the cursor to the front of the queue."""
        self._passed.clear()

    def note_taken(self, blocks: Iterable[int]) -> None:
        """Forgets that the cursor has passed these blocks, since a cache hit or similar use may
        have taken them out of the free queue."""
        for block in self._passed.keys() & blocks if self._passed else ():
            del self._passed[block]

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

    def _after_cursor(self, count: int) -> Iterator[Any]:
        """Yields up to ``count`` free blocks after the cursor."""
        blocks = self._pool.free_block_queue.iter_blocks_after(self._cursor())
        return islice(blocks, max(0, count))

    def end_step(self) -> None:
        self._budget = STEP_BLOCKS_MAX
        if self._cursor():
            first = next(self._pool.free_block_queue.iter_blocks_after(None)).block_id
            if first not in self._passed and self._is_dirty(first):
                self.rewind()  # Another connector has reordered the queue.

    def _continues(self, block: int | None, later: int) -> bool:
        """Returns True if a hit in a hybrid model needs both blocks, and ``later`` is dirty."""
        if block is None or self.states.of(later) not in DIRTY:
            return False
        one, other = self._valid(block), self._valid(later)
        return bool(
            one and other and one[2].companions and one[2].companions is other[2].companions
        )

    def _unfinished(self) -> int | None:
        """Returns the block after the cursor, if that is in the middle of a conversation."""
        if (cursor := self._cursor()) is None:
            return None
        numbers = (block.block_id for block in self._after_cursor(1))
        return next((block for block in numbers if self._continues(cursor.block_id, block)), None)

    def _margin(self, reused: Set[int]) -> int:
        """Returns how many blocks vLLM can evict before the cursor, if a hit takes ``reused``."""
        self._cursor()
        return len(self._passed) - len(self._passed.keys() & reused)

    def is_due(self, demand: Demand) -> bool:
        margin, passed = self._margin(demand.reused) + demand.writing, len(self._passed)
        if margin < demand.margin - demand.headroom:
            return bool(passed < self._pool.get_num_free_blocks())
        return passed + demand.writing < demand.margin_max and self._unfinished() is not None

    def would_lose(self, demand: Demand) -> bool:
        """Returns True if admitting the next request may make vLLM evict a dirty block, or the end
        of a hybrid model's conversation that has some."""
        count, reused = demand.waiting + demand.prefills, demand.reused
        reach, clean = count + demand.headroom, self._margin(reused)
        lacking, state_of = reach - clean, self.states.of
        for block in self._after_cursor(self._budget if lacking > 0 else 0):
            self._budget -= 1
            if (number := block.block_id) in reused:
                continue
            if state_of(number) in DIRTY and self._valid(number):
                return True
            if not (lacking := lacking - 1):
                break
        if self._budget <= 0 and clean < count:
            return True
        if (rest := self._unfinished()) is None:
            return False
        evicted = islice(filterfalse(reused.__contains__, self._passed), max(0, reach - 1), None)
        return self._continues(next(evicted, None), rest)

    def sweep(
        self, demand: Demand, room: int, *, only_redundant: bool, is_idle: bool = False
    ) -> WriteBack:
        """Advances the cursor, and selects at most ``room`` of the blocks that it passes.

        The caller holds them immediately, and releases them with ``give_back``. If the engine
        ``is_idle``, a long search delays no request, so the cursor may pass any number of blocks.
        """
        room, due, passing = min(room, STEP_BLOCKS_MAX), list[int](), dict[int, Any]()
        eligible, state_of = DIRTY if only_redundant else UNWRITTEN, self.states.of
        reused = demand.reused
        last = cursor.block_id if (cursor := self._cursor()) else None
        wanted = demand.margin - self._margin(reused) - demand.writing
        allowed = demand.margin_max - len(self._passed) - demand.writing
        for block in self._after_cursor(demand.pool if is_idle else STEP_BLOCKS_MAX):
            number = block.block_id
            if wanted <= 0 and not (len(passing) < allowed and self._continues(last, number)):
                break
            if state_of(number) in eligible:
                if len(due) >= room:
                    break
                due.append(number)
            wanted -= number not in reused
            last, passing[number] = number, block.block_hash
        selection = self._select_due(due)
        self._passed.update({b: passing[b] for b in filterfalse(selection.__contains__, passing)})
        return WriteBack(selection, list(passing))

    def _select_due(self, due: Sequence[int]) -> Selection:
        selection = self.select(reversed(due))
        self.note_reused(others := list(filterfalse(selection.__contains__, due)))
        self.states.apply(BlockEvent.SAVE, self._all_valid(others))  # The rest are duplicates.
        return selection

    def take_for_swap(self, count: int, demand: Demand) -> Selection:
        """Makes vLLM's next allocation of ``count`` blocks take those after the cursor, so that
        the margin remains for running requests. Returns the ones that must be written back."""
        surplus = max(0, self._margin(demand.reused) - demand.margin)
        taken = list(self._after_cursor(count - surplus))
        patches.move_free_blocks(self._pool, taken, None)
        return self._select_due(self.states.among([b.block_id for b in taken], UNWRITTEN))

    def give_back(self, write_back: WriteBack, blocks: list[Any]) -> None:
        """Frees a write-back's blocks, and moves them before the cursor.

        They are not tried again after a failure, but they are after a cancellation: the requests
        that caused it may need only a few of them.
        """
        selection, passed, pool = write_back.selection, self._passed, self._pool.blocks
        self._pool.free_blocks(blocks)
        # If a request has used a block since, the block keeps its new position.
        own = {b: c[0] for b, c in selection.items() if self._candidates.get(b) is c}
        moved = {
            number: cached_as
            for number in write_back.order
            if (cached_as := own.get(number) or passed.get(number)) is not None
            and pool[number].block_hash is cached_as
            and pool[number].prev_free_block is not None
        }
        self.note_taken(moved)
        patches.move_free_blocks(self._pool, [pool[number] for number in moved], self._cursor())
        self.states.apply(
            BlockEvent.CANCEL_WRITE if write_back.is_cancelled else BlockEvent.END_WRITE, own
        )
        if write_back.is_cancelled:
            self.rewind()
        else:
            passed.update(moved)
