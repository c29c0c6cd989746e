"""Starts, limits and cancels write-backs, which save blocks before vLLM evicts them.

Write-backs are needed under exclusive caching, where the store may lack the blocks that vLLM has.
``margin.py`` decides how many are due, and ``selection.py`` selects them. A
write-back pins its blocks in vLLM's cache, so it may use only blocks that requests can spare,
except at a preemption. It may delay the admission of a waiting request, and so of those behind it,
but a running request never waits for one. ``WriteBacks.must_wait`` has the rule that ends every
such delay.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.layer_groups import LayerGroups
from p2pkv.adapters.blocks.plans import RecencyUpdate, Run, Transfer
from p2pkv.adapters.cache.cost_model import CostModel
from p2pkv.adapters.exclusive.policy import Policy, is_slow
from p2pkv.adapters.vllm import internals
from p2pkv.adapters.vllm.scheduler.exclusive.block_states import DIRTY, BlockEvent
from p2pkv.adapters.vllm.scheduler.exclusive.margin import Demand
from p2pkv.adapters.vllm.scheduler.exclusive.selection import (
    STEP_BLOCKS_MAX,
    Selection,
    WriteBack,
    WriteBackSelector,
    companions_of,
    names_of,
    runs_of,
)
from p2pkv.adapters.vllm.scheduler.saves.in_flight import InFlightSaves
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress
from p2pkv.clock import SECOND_NS

OUTPUT_BLOCKS = 1
"""Write-backs leave this many free blocks to each running request, enough for dozens of steps."""
STEP_MAX_S = 1.0
"""A longer gap between two steps counts as this long, since the engine was probably idle."""
FLUSH_BATCHES_MIN = 16
"""A flush batch has at most 1/FLUSH_BATCHES_MIN of the store's estimated capacity. If the estimate
is too high, a batch evicts the previous batch, and the flush stops."""


class WriteState(Enum):
    DONE = auto()
    WRITING = auto()
    """A write-back is in flight, whose end lets the blocks advance."""
    NO_ROOM = auto()
    """Running requests need the blocks that a write-back would pin."""


class _Need(NamedTuple):
    """The blocks that running requests will allocate soon."""

    prefills: int
    outputs: int


@dataclass
class _InFlight:
    write_back: WriteBack
    prefill_s: float
    """The time to recompute all blocks that saves had pinned at its start, including its own."""
    is_final: bool
    """Its blocks are about to be reused, so cancelling it would lose them."""
    swapped: int = 0
    """The blocks that a swap moves in both directions."""
    elapsed_s: float = 0.0
    """Its time in flight, without prefill steps: the engine loses nothing during such steps."""


class WriteBacks:
    """Starts, limits and cancels write-backs. ``recency`` is the template for their recency
    updates."""

    def __init__(
        self,
        selector: WriteBackSelector,
        policy: Policy,
        saving: InFlightSaves[Any],
        layers: LayerGroups,
        pace: CostModel,
        recency: RecencyUpdate,
    ) -> None:
        self._selector, self._policy, self._in_flight_saves = selector, policy, saving
        self._held_blocks, self._layers, self._cost_model = saving.held_blocks, layers, pace
        self._recency = recency
        self._running: set[RequestProgress] = set()
        """The requests that hold blocks, including those that wait for their loads."""
        self._prefilling: set[RequestProgress] = set()
        """Those of them that may still have prompt blocks to allocate."""
        self._in_flight: dict[int, _InFlight] = {}
        self._waiting = self._none_waiting = Demand(self._held_blocks.pool_size)
        """What the request that waits in this step needs."""
        self._loading: dict[str, int] = {}
        """The blocks that become redundant when each load in flight has finished."""
        self._was_exclusive = False
        self._timed_since: int | None = None
        """The start of the last step, unless that was a prefill."""

    def _blocks(self, tokens: int) -> int:
        return self._layers.blocks(tokens) * self._layers.blocks_per_block

    def admitted(self, progress: RequestProgress) -> None:
        self._waiting = self._none_waiting
        self._running.add(progress)
        self._prefilling.add(progress)

    def released(self, progress: RequestProgress) -> None:
        """Notes that a request has finished, was preempted, or has lost its whole load."""
        self._running.discard(progress)
        self._prefilling.discard(progress)
        self.load_ended(progress.request.request_id)

    def load_started(self, name: str, blocks: int) -> None:
        self._loading[name] = blocks

    def load_ended(self, name: str) -> None:
        self._loading.pop(name, None)

    @property
    def _need(self) -> _Need:
        """Returns the blocks that running requests will soon allocate."""
        layers, size, unfilled = self._layers, self._layers.block_tokens, 0
        for progress in list(self._prefilling):
            whole = progress.request.num_tokens // size
            allocated = max(progress.computed, progress.request.num_computed_tokens // size)
            if allocated < whole:
                unfilled += (whole - allocated) * layers.blocks_per_block
                unfilled += layers.window_blocks(whole * size - progress.hit_tokens)
                unfilled -= layers.window_blocks(allocated * size - progress.hit_tokens)
            if progress.computed >= whole:
                self._prefilling.remove(progress)
        return _Need(unfilled, OUTPUT_BLOCKS * layers.blocks_per_block * len(self._running))

    @property
    def _spare(self) -> int:
        """Returns the free blocks that running requests will not need soon."""
        return self._held_blocks.free - sum(self._need)

    @property
    def _allowed(self) -> int:
        """Returns how many more blocks write-backs may hold without reaching ``saving_share_max``,
        which would stop ordinary saves too."""
        held = self._held_blocks
        return held.alone_max - held.alone_max // 8 - 1 - self._in_flight_saves.write_back_blocks

    def _room(self, freed: int = 0) -> int:
        """Returns how many more blocks write-backs may hold, counting ``freed`` ones as free."""
        # Admissions leave exactly the reserve for outputs, and running requests then use some.
        return min(self._spare + self._need.outputs // 4 + freed, self._allowed)

    def _transfer(self, job: int, selection: Selection, newer: Sequence[Run] = ()) -> Transfer:
        recency = self._recency._replace(
            before=newer[-1] if newer else None,
            companions=companions_of(selection),
            newer=tuple(newer),
            unsaved=self._selector.begin_write(selection),
        )
        return Transfer(job, "", runs_of(selection), is_urgent=True, recency=recency)

    def _start(self, write_back: WriteBack, *, is_final: bool = False) -> None:
        selection = write_back.selection
        free = partial(self._selector.give_back, write_back)
        job = self._in_flight_saves.hold_for_write_back(list(selection), free)
        prefill_s = self._prefill_s(self._held_blocks.count)
        self._in_flight[job] = _InFlight(write_back, prefill_s, is_final)
        self._in_flight_saves.start_write_back(self._transfer(job, selection))

    def _prefill_s(self, blocks: int) -> float:
        return blocks / self._layers.blocks_per_block * (self._cost_model.cost_s(0) or 0)

    def start_swap(self, selection: Selection, load: Transfer) -> Transfer:
        """Returns the write-back of a ``load``'s former blocks, which its request holds."""
        selection = {b: selection[b] for b in filter({*load.blocks}.__contains__, selection)}
        job, own = self._in_flight_saves.hold_for_write_back([]), len(selection) + len(load.blocks)
        # All transfers in flight share one link, so each may take as long as all together.
        others = self._held_blocks.count + sum(self._loading.values())
        for each in self._in_flight.values():
            each.prefill_s, others = each.prefill_s + self._prefill_s(own), others + each.swapped
        self._in_flight[job] = _InFlight(
            WriteBack(selection, ()), self._prefill_s(others + own), True, own
        )
        write_back = self._transfer(job, selection)
        self._selector.states.apply(BlockEvent.EVICT, selection)
        return write_back

    # -- at a preemption

    def keep_preempted(self, needed: Sequence[int], rest: Sequence[int]) -> None:
        """Writes back a preempted request's blocks: all that are ``needed`` together, and as many
        of the ``rest`` as running requests can spare.

        If they need more before that ends, vLLM preempts another request, which also costs only a
        write-back and a load.
        """
        blocks = [*needed, *rest[: max(0, self._room(len(rest)))]] if self._allowed > 0 else []
        if selection := self._selector.select(blocks):
            self._start(WriteBack(selection, list(reversed(selection))), is_final=True)

    # -- for a waiting request

    def write_now(self, blocks: Sequence[int], written: set[int]) -> WriteState:
        """Writes back ``blocks`` that a request of this engine or another needs from the store.
        Call it in each step until they are done. vLLM then evicts them first.

        ``written`` collects those that were tried for this request. They are tried again only
        while they are dirty, so the wait ends.
        """
        selector, in_flight = self._selector, self._in_flight.values()
        if any(not each.write_back.selection.keys().isdisjoint(blocks) for each in in_flight):
            return WriteState.WRITING
        dirty = set(selector.states.among(blocks, DIRTY))
        due = selector.select(block for block in blocks if block in dirty or block not in written)
        room = max(0, min(self._room(), STEP_BLOCKS_MAX))
        if selection := dict(islice(due.items(), room)):
            written.update(selection)
            self._start(WriteBack(selection, list(reversed(selection))))
        if not due:
            return WriteState.DONE
        return WriteState.WRITING if in_flight else WriteState.NO_ROOM

    # -- in each step

    def must_wait(
        self, progress: RequestProgress, hit: Iterable[Any], requests: int, swapped: int = 0
    ) -> bool:
        """Returns True if a request's admission must wait for a write-back.

        A request waits only while something will end that wait: a write-back that is in flight or
        starts now, or a request that is computing, and will free its blocks. A request that only
        holds blocks does not count, since it may be queued behind this one.

        ``hit`` has the blocks that the request reuses from vLLM's prefix cache, and ``requests`` is
        the number of unfinished requests. The ``swapped`` blocks of its load need no margin.
        """
        return self._gains_by_waiting(progress, hit, requests - len(self._running), swapped) and (
            self._in_flight_saves.write_back_blocks > 0
            or any(internals.is_running(each.request) for each in self._running)
            or self._sweep(self.demand._replace(loading=0), is_idle=True)
        )

    def _gains_by_waiting(
        self, progress: RequestProgress, hit: Iterable[Any], queued: int, swapped: int
    ) -> bool:
        """Returns True if write-backs pin so many blocks that admitting the request would make vLLM
        preempt another, or if it would evict dirty blocks and write-backs are not too slow.

        Also notes the request's demand for the step's sweep, even if vLLM has no room for it yet.
        """
        selector, tokens = self._selector, progress.request.num_tokens
        if not (self._in_flight or selector.has_dirty):
            return False
        layers, hit_tokens = self._layers, progress.hit_tokens
        own = progress.own_tokens
        blocks = self._blocks(tokens - own)
        fits = blocks <= self._held_blocks.free
        # The hit's windows stay cached when the request moves past them, so it cannot reuse them.
        blocks += layers.window_blocks(tokens - hit_tokens) + layers.state_blocks
        blocks += sum(len(layers.needed(g, own, hit_tokens).positions) for g in layers.windows)
        # The rest of the hit, such as a system prompt that is in use, takes no free block.
        reused = {b.block_id for b in hit if b.prev_free_block is not None} if fits else set()
        self._waiting = self._none_waiting._replace(
            waiting=blocks - swapped, reused=reused, queued=0 if swapped else queued
        )
        if not fits:
            return False
        taken = blocks + len(reused) + OUTPUT_BLOCKS * layers.blocks_per_block
        if self._in_flight_saves.write_back_blocks and self._spare < taken:
            return True
        if not self._policy.trusts_write_backs:
            return False
        # Room for a write-back appears when requests finish, but only if no new one takes it.
        if not self._in_flight and self._allowed <= 0:
            return False
        return selector.would_lose(self.demand)

    @property
    def demand(self) -> Demand:
        need, may_wait = self._need, self._policy.trusts_write_backs
        return (self._waiting if may_wait else self._none_waiting)._replace(
            # A write-back takes fewer steps than half a block has tokens.
            outputs=need.outputs // 2 + self._layers.state_blocks,
            prefills=need.prefills,
            writing=self._in_flight_saves.write_back_blocks,
            loading=sum(self._loading.values()),
            may_wait=may_wait,
        )

    def step(self, now: int, *, is_prefill: bool) -> None:
        """Starts a sweep if one is due, and cancels write-backs whose blocks requests need."""
        selector, is_exclusive = self._selector, self._policy.is_exclusive
        since, self._timed_since = self._timed_since, None if is_prefill else now
        step_s = 0 if since is None else min(STEP_MAX_S, (now - since) / SECOND_NS)
        if is_exclusive and not self._was_exclusive:
            selector.rewind()  # Earlier sweeps skipped the candidates that were not dirty.
        self._was_exclusive = is_exclusive
        unsent = {save.job for save in self._in_flight_saves.planned}
        for job, in_flight in self._in_flight.items():
            self._watch(job, in_flight, 0 if job in unsent else step_s)
        if (is_exclusive or selector.has_dirty) and selector.is_due(demand := self.demand):
            self._sweep(demand)
        self._waiting = self._none_waiting
        selector.end_step()

    def _sweep(self, demand: Demand, *, is_idle: bool = False) -> bool:
        """Advances the cursor, and returns True if that has started a write-back."""
        selector, policy = self._selector, self._policy
        if (room := self._room()) <= 0:
            return False
        # While write-backs may be slow, half of the free blocks are left to new requests.
        room = room if policy.trusts_write_backs else room // 2
        write_back = selector.sweep(
            demand, room, only_redundant=not policy.is_exclusive, is_idle=is_idle
        )
        if write_back.selection:
            self._start(write_back)
        return bool(write_back.selection)

    def _watch(self, job: int, in_flight: _InFlight, step_s: float) -> None:
        write_back = in_flight.write_back
        in_flight.elapsed_s += step_s
        if is_slow(in_flight.elapsed_s, in_flight.prefill_s):
            self._policy.write_back_failed()
        elif in_flight.is_final:
            return
        # Cancel only below half of the reserve, since requests are expected to use some of it.
        if self._held_blocks.free < sum(self._need) // 2 and not write_back.is_cancelled:
            write_back.is_cancelled = True
            self._in_flight_saves.cancel(job)

    def failed(self, jobs: Collection[int]) -> list[bytes]:
        """Reports failed write-backs among ``jobs`` to the policy, except cancelled ones. Returns
        the names of their blocks."""
        own = (self._in_flight[job].write_back for job in self._in_flight.keys() & jobs)
        if lost := [
            name for each in own if not each.is_cancelled for name in names_of(each.selection)
        ]:
            self._policy.write_back_failed()
        return lost

    def collect_ended(self) -> Selection:
        """Forgets the write-backs that have ended, and returns their blocks."""
        ended: Selection = {}
        for job in self._in_flight.keys() - self._held_blocks.jobs:
            ended |= self._in_flight.pop(job).write_back.selection
        return ended

    def forget(self) -> None:
        self._in_flight.clear()
        self._loading.clear()

    # -- before a stop or a sleep

    def flush(self, capacity: int) -> Iterator[Transfer]:
        """Yields write-backs of the newest ``capacity`` blocks, newest first, if any block is
        dirty.

        The store evicts each batch before the previous, newer one. The caller must complete each
        write-back before the scheduler continues, since the blocks are not pinned.
        """
        selector, newer = self._selector, list[Run]()
        blocks = islice(selector.newest_first().items() if selector.has_dirty else (), capacity)
        size = max(1, min(STEP_BLOCKS_MAX, capacity // FLUSH_BATCHES_MIN))
        while selection := dict(islice(blocks, size)):
            yield (save := self._transfer(self._in_flight_saves.job(), selection, newer))
            newer.append(save.runs[-1]._replace(hashes=save.runs[-1].hashes[-1:], blocks=[]))
