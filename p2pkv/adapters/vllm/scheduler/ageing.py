"""Decides how the blocks of requests age in the store, and which of them are redundant there.

Usually a prompt is touched when its request has ended, so that all its blocks age from then on. But
the engine keeps the same blocks, and a store that is not much larger would add next to nothing.
There the prompt is touched as *redundant* as soon as it runs, and so is each of its saves. The
store evicts those blocks first, and gets them back when vLLM is about to (``late_saves``).

That needs all of these, and otherwise the usual rule holds:

* The nodes of this host say that their memory is tight (``server/touches.py``).
* Conversations stay on this engine, since no other engine can load what only this one has.
* Late saves keep up, and running requests leave enough free blocks for them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from p2pkv.adapters.placement.moves import TURNS, Moves
from p2pkv.adapters.placement.touches import Toucher
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.layer_groups import LayerGroups
from p2pkv.adapters.vllm.metadata import Ageing, Run, Transfer
from p2pkv.adapters.vllm.request_blocks import RequestBlocks
from p2pkv.adapters.vllm.scheduler.late_saves import LateSaves
from p2pkv.adapters.vllm.scheduler.save_planning import InStore, SavePlanner, TablesOf
from p2pkv.adapters.vllm.scheduler.saving import Saving
from p2pkv.adapters.vllm.scheduler.tracking import Tables, Tracked
from p2pkv.protocol.wire import Touching

DROPS_MAX = 0.1
"""Late saves count as keeping up while vLLM evicts at most this fraction of its blocks unsaved. A
burst of loads loses some now and then, which costs less than the usual rule would."""
ANSWER_BLOCKS = 2
"""A late save leaves so many free blocks to each running answer, which last for dozens of steps."""
SWEEPS_AWAITED = 2
"""A long load waits for at most so many late saves. That is far less than computing what it would
otherwise evict."""


class Parts(NamedTuple):
    """The parts of the connector's scheduler that ``BlockAgeing`` works with."""

    layers: LayerGroups
    names: BlockNames
    planner: SavePlanner
    saving: Saving[InStore]
    blocks_of: Callable[[Tracked], RequestBlocks]
    shards: Sequence[int]
    """The shards of a block in the first group of layers, on all ranks."""


class BlockAgeing:
    """Without a ``toucher`` it does nothing, and without ``late`` no block is ever redundant."""

    def __init__(self, parts: Parts, toucher: Toucher | None, late: LateSaves | None) -> None:
        self._layers, self._names, self._planner = parts.layers, parts.names, parts.planner
        self._saving, self._blocks_of, self._shards = parts.saving, parts.blocks_of, parts.shards
        self._held_blocks, self._block = parts.saving.held_blocks, parts.layers.block_tokens
        self._toucher, self._late = toucher, late if toucher else None
        self._moves = Moves()
        self._new_in_a_row = 0
        """After TURNS new prompts in a row nothing is saved late, since nobody would ask for it."""
        self._stays = False
        """True if prompts come back, and to this engine."""
        self._probation = float(self._held_blocks.pool_size)
        """vLLM must allocate so many blocks before any is redundant. A redundant block relies on
        the engine until its whole cache has turned over. So an engine that is new, was reset or
        was crowded must first have gone that far without any of these."""
        self._excess_drops = 0.0
        """So many more blocks than DROPS_MAX allows were lately evicted unsaved."""
        self._reserve = 0
        """Running requests may need so many blocks before the present late save has ended."""
        self._ended: dict[str, list[Callable[[], None]]] = {}
        """What is to be done for each request that has ended, once its saves have."""
        self._stops_queue = False
        """True if a request waits in this step for the blocks that the late save holds."""
        self._wanted = 0
        """The loads that wait in this step need about so many blocks."""
        self._late_job = self._sweeps = self._dropped = 0

    @property
    def saves_late(self) -> bool:
        return bool(self._late and self._stays and self._toucher and self._toucher.is_tight)

    @property
    def _drops_redundant(self) -> bool:
        return self.saves_late and self._probation <= 0

    def forget(self) -> None:
        """Forgets all that was to be saved late, since vLLM's cache or its keys have changed."""
        self._ended.clear()
        if self._late is not None:
            self._late.forget()
            self._probation = self._held_blocks.pool_size

    def _note_trouble(self, late: LateSaves) -> None:
        self._probation = max(self._probation, late.ahead)

    def take_dropped(self) -> int:
        """Returns how many redundant blocks vLLM has evicted unsaved, since the last call."""
        dropped, self._dropped = self._dropped, 0
        return dropped

    # -- a request

    def admitted(self, tracked: Tracked, own: int, *, is_looked_up: bool) -> None:
        """Notes a new request, of which the engine has ``own`` blocks."""
        if is_looked_up:
            tracked.foreign_prefix = self._blocks_of(tracked).seen_of_others(own)
        if tracked.has_returned:
            self._moves.note(has_moved=tracked.foreign_prefix > 0)
        self._new_in_a_row = 0 if tracked.has_returned else self._new_in_a_row + 1
        is_reused = self._new_in_a_row < TURNS
        self._stays = is_reused and self._moves.are_rare

    def _may_be_redundant(self, tracked: Tracked) -> bool:
        is_private = not (tracked.foreign_prefix or tracked.is_for_others)
        return is_private and self._drops_redundant and tracked.origin is not None

    def begins(self, tracked: Tracked, tables_of: TablesOf) -> None:
        """Notes that a request runs for the first time since it got its blocks."""
        tracked.has_run, tracked.is_redundant = True, False
        if self._late is None or not self._may_be_redundant(tracked):
            return
        if not (tables := tables_of(tracked.request.request_id)):
            return
        tracked.is_redundant = True
        own = tables[0][: self._planner.savable_blocks(tracked)]
        homes = enumerate(map(self._late.home_of, own[tracked.saved :]), tracked.saved)
        self._planner.leave_unsaved(tracked, {at: home for at, home in homes if home is not None})
        self._touch(tracked, self._used_by_others(tables, len(own)), len(own), Touching.REDUNDANT)()

    def of_save(self, tracked: Tracked, start: int) -> Ageing | None:
        """Returns how the blocks of a save age, of which the first is the request's ``start``."""
        if not self._layers.names_are_blocks:
            return None
        is_redundant = tracked.is_redundant and self._drops_redundant
        before = self._blocks_of(tracked).run_before(self._names.of(tracked.request), start)
        return self._ageing(Touching.REDUNDANT if is_redundant else Touching.USED, before)

    def _ageing(self, how: Touching, before: Run | None = None) -> Ageing | None:
        return Ageing(how, self._toucher.engine, self._shards, before) if self._toucher else None

    def ends(self, tracked: Tracked, tables: Tables) -> None:
        """Notes that a request has ended. Its last save is planned, and it still has its blocks."""
        if self._toucher is None or tracked.has_gap:
            return
        stop = min(self._planner.savable_blocks(tracked), tracked.saved, tracked.computed)
        if not stop:
            return
        late, is_redundant = self._late, self._may_be_redundant(tracked)
        actions = self._ended[tracked.request.request_id] = []
        if not (is_redundant and tracked.is_redundant):
            start = self._used_by_others(tables, tracked.shared_blocks)
            how = Touching.REDUNDANT if is_redundant else Touching.USED
            actions.append(self._touch(tracked, start, stop, how))
        is_redundant |= tracked.is_redundant
        if late is not None and (is_redundant or not self._toucher.is_ample):
            names = self._names.of(tracked.request)
            runs = self._blocks_of(tracked).known_runs(names, tables[0][:stop])
            actions.append(partial(late.add, runs, late.hashes_of(runs), is_redundant=is_redundant))
        self.saves_ended()

    def _used_by_others(self, tables: Tables, stop: int) -> int:
        """Returns how many of a request's blocks before ``stop`` other requests hold too."""
        group = self._layers.groups[0]
        each = self._block // group.block_tokens
        return self._held_blocks.used_by_others(tables[group.number][: stop * each]) // each

    def _touch(self, tracked: Tracked, start: int, stop: int, how: Touching) -> Callable[[], None]:
        """Returns a call that touches the request's blocks. Those before ``start`` are left to the
        other requests that use them, so a popular prefix is not touched with every request."""
        assert self._toucher is not None
        request, blocks = tracked.request, self._blocks_of(tracked)
        hashes = list(self._names.of(request)[: stop * self._block // self._layers.hash_tokens])
        shared = stop if tracked.is_for_others else tracked.foreign_prefix
        describe = partial(blocks.to_touch, hashes, start, tracked.shared_blocks, shared, how)
        return partial(self._toucher.submit, describe)

    def saves_failed(self, jobs: Collection[int], requests: Iterable[str]) -> None:
        """Notes that some rank has not stored all blocks of these jobs, and of these requests."""
        for name in requests:
            self._ended.pop(name, None)
        if self._late is not None and jobs:
            self._note_trouble(self._late)
            if self._late_job in jobs:
                self._late.has_failed = True

    def saves_ended(self) -> None:
        """Goes on with the requests that have ended, and whose saves now have too."""
        saving = self._saving.requests if self._ended else ()
        for name in [name for name in self._ended if name not in saving]:
            for action in self._ended.pop(name):
                action()

    # -- a step

    def must_wait(self, tracked: Tracked, loaded_tokens: int) -> bool:
        """Returns True if a request that would load so many tokens waits for a late save.

        It does if vLLM would otherwise preempt a running request for want of the blocks that the
        save holds. It also does, briefly, if its load would evict redundant blocks unsaved.
        """
        late, free = self._late, self._held_blocks.free
        if late is None:
            return False
        # vLLM would let others overtake the request, where it stops at one that lacks blocks.
        left = free - self._layers.blocks(tracked.request.num_tokens)
        self._stops_queue |= late.is_holding and left < self._reserve
        if self._stops_queue:
            return True
        blocks = self._layers.blocks(loaded_tokens)
        if not (0 < blocks <= free and self.saves_late and self._room() > 0) or late.has_failed:
            return False
        if tracked.waits_until and self._sweeps - late.is_holding >= tracked.waits_until:
            return False
        # A load that overtook one that waits would use up what is saved for that.
        if not (self._wanted or late.would_lose(blocks)):
            return False
        tracked.waits_until = tracked.waits_until or self._sweeps + SWEEPS_AWAITED
        self._wanted = max(blocks, min(self._wanted + blocks, late.ahead))
        return True

    def note_taken(self, new_tokens: int, own_tokens: int = 0) -> None:
        """Notes that vLLM has given blocks to so many new tokens, and to a hit in its own cache."""
        self._probation -= new_tokens / self._block
        self._excess_drops = max(0, self._excess_drops - DROPS_MAX * new_tokens / self._block)
        if self._late is not None:
            self._late.note_taken((new_tokens + own_tokens) / self._block)

    def note_transfers(self, transfers: Iterable[Transfer]) -> None:
        """Takes the loads and saves of a step, which show what vLLM has evicted for them."""
        if (late := self._late) is None:
            return
        dropped = late.note_reused(chain.from_iterable(each.blocks for each in transfers))
        self._dropped += dropped
        self._excess_drops = min(self._excess_drops + dropped, 2 * late.ahead)
        if self._held_blocks.free < late.ahead:
            self._probation = self._held_blocks.pool_size
        elif self._excess_drops > late.ahead:
            self._note_trouble(late)

    def save_late(self, requests: Iterable[Tracked]) -> None:
        """Plans a late save if one is due, or cancels one that holds what answers need."""
        late, wanted = self._late, self._wanted
        self._wanted, self._stops_queue = 0, False
        if late is None or not (late.has_candidates or late.is_holding):
            return
        if not (self.saves_late or late.is_holding or late.is_due):
            return  # Nothing needs the reserve, which takes a look at every request.
        running = [tracked.request for tracked in requests if tracked.is_allocated]
        unfilled = sum(max(0, r.num_tokens - r.num_computed_tokens) for r in running)
        self._reserve = unfilled // self._block + ANSWER_BLOCKS * len(running)
        if late.is_holding:
            if self._held_blocks.free < self._reserve:
                self._saving.cancel(self._late_job)
            return
        if not (wanted or late.is_due) or (room := self._room()) <= 0:
            return
        self._sweeps += 1
        # In a crowded engine, the store keeps the recent blocks, and holds would delay requests.
        saves_all = self.saves_late and self._held_blocks.free >= late.ahead
        if runs := late.sweep(wanted, room, only_redundant=not saves_all):
            self._late_job, ageing = self._saving.job(), self._ageing(Touching.SAVED_LATE)
            save = Transfer(self._late_job, "", runs, is_computed=True, ageing=ageing)
            self._saving.add_late(save, late.give_back)

    def _room(self) -> int:
        """Returns how many blocks a late save may hold. As many again are left to new requests."""
        free = self._held_blocks.free - self._reserve
        return min(free, self._held_blocks.alone_max, self._saving.room) // 2
