"""Inclusive caching, under which the store duplicates the GPU's blocks.

Recency updates (*touches*) set the store's eviction order. A prompt is touched when its request
finishes, so that all its blocks age from then on.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from functools import partial
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.blocks.plans import Transfer
from p2pkv.adapters.exclusive.policy import Policy
from p2pkv.adapters.exclusive.recalls import Recalls
from p2pkv.adapters.exclusive.reporting import StateReporter
from p2pkv.adapters.placement.directory import DirectoryEntry
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.vllm.scheduler.exclusive.checkpoints import RequestCheckpoints
from p2pkv.adapters.vllm.scheduler.exclusive.record import CachingRecord
from p2pkv.adapters.vllm.scheduler.exclusive.swaps import CacheBlocks
from p2pkv.adapters.vllm.scheduler.saves.saves import BlockSaves
from p2pkv.adapters.vllm.scheduler.tracking import (
    RequestAdmission,
    SchedulerContext,
    State,
    Tables,
    TablesOf,
)
from p2pkv.protocol.wire import Touching


class CachingParts(NamedTuple):
    """What the connector provides for either mode."""

    toucher: Toucher
    policy: Policy
    reporter: StateReporter
    recalls: Recalls | None = None
    can_recall: Callable[[], bool] = lambda: False
    """Returns True while the engine's mailbox is open."""
    cache_blocks: CacheBlocks | None = None
    """Without it, no load is a swap."""


class Caching:
    """The events of a caching mode. An engine that saves nothing ignores them all."""

    @property
    def is_exclusive(self) -> bool:
        return False

    def completes_hit(self, record: CachingRecord, found: Found, own: int) -> bool:
        """Returns True while a request waits for blocks that it can use only by loading them."""
        return False

    def must_wait(
        self, record: CachingRecord, hit: Iterable[Any], requests: int, own_load: int
    ) -> bool:
        """Returns True if a request's admission must wait for a write-back. ``own_load`` is
        ``StoreHits.own_load``."""
        return False

    def allocating(self, record: CachingRecord, blocks: int) -> None:
        """Notes that vLLM has admitted a request, and is about to allocate its blocks."""

    def with_swap(self, record: CachingRecord, load: Transfer) -> Transfer:
        """Returns a request's load as it goes to the workers."""
        return load

    def admitted(self, record: CachingRecord, admission: RequestAdmission) -> None: ...
    def loads_ended(self, requests: Collection[str], failed: Set[int]) -> None:
        """Notes that these requests' loads have ended, and that some blocks have ``failed``."""

    def scheduled(
        self,
        running: Sequence[CachingRecord],
        tokens: Mapping[str, int],
        states: Mapping[str, Sequence[State]],
        tables_of: TablesOf,
    ) -> None:
        """Handles a step's requests, before their attention blocks are saved."""

    def serve_recalls(
        self, running: Sequence[CachingRecord], tables_of: TablesOf, now: int
    ) -> None:
        """Starts the write-backs that other engines wait for."""

    def end_step(self, loads: Sequence[Transfer], tokens: Mapping[str, int], now: int) -> None: ...

    def preempting(self, record: CachingRecord, tables: Tables) -> None:
        """Notes that vLLM is about to free a running request's blocks, and to reuse them at
        once."""

    def preempted(self, record: CachingRecord) -> None: ...

    def released(self, record: CachingRecord) -> None:
        """Notes that a request waits again, after a preemption or the loss of its whole load."""

    def finishing(self, record: CachingRecord, tables: Tables) -> None:
        """Notes that a request's last save is planned, and that vLLM will free its blocks."""

    def saves_ended(self, failed: Collection[int], requests: Iterable[str]) -> None:
        """Notes that saves have ended, of which these jobs of these requests have failed."""

    def forget(self) -> None:
        """Notes that vLLM's cache or its keys have changed."""

    def flush(self) -> Iterator[Transfer]:
        """Yields the write-backs of an engine that is about to give up its cache."""
        return iter(())

    def take_dropped(self) -> int:
        """Returns how many blocks vLLM has evicted before their write-back since the last call."""
        return 0


class InclusiveCaching(Caching):
    def __init__(self, context: SchedulerContext, saves: BlockSaves, parts: CachingParts) -> None:
        self._context, self._layers, self._names = context, context.layers, context.names
        self._held_blocks, self._block = context.held_blocks, context.layers.block_tokens
        self._saves, self._planner = saves, saves.planner
        self._toucher, self.policy, self._reporter, self._recalls, self._can_recall, _ = parts
        self._checkpoints = RequestCheckpoints(context, saves.planner)
        self._ended: dict[str, Callable[[], None]] = {}
        """Sends the recency update of each finished request whose last saves are in flight."""

    def admitted(self, record: CachingRecord, admission: RequestAdmission) -> None:
        self._note_holder(record, admission)
        if admission.is_new:
            self._reporter.count_request(self.policy)

    def _note_holder(
        self, record: CachingRecord, admission: RequestAdmission
    ) -> tuple[int, DirectoryEntry | None]:
        """Returns the tokens of a hit that another engine has saved, and that engine's directory
        entry if the two can recall blocks from each other."""
        if can_recall := self._can_recall():
            self._context.blocks_of(record.progress).allow_recalls()
        if (found := admission.found) is None:
            return 0, None
        foreign = found.blocks.foreign_tokens(own := record.progress.own_tokens)
        entry = found.blocks.holder(own) if foreign and can_recall else None
        if admission.is_new:
            record.foreign_prefix = 0 if entry else found.blocks.end_of_run(foreign)
        return foreign, entry

    def end_step(self, loads: Sequence[Transfer], tokens: Mapping[str, int], now: int) -> None:
        self._reporter.log_change(self.policy)

    def finishing(self, record: CachingRecord, tables: Tables) -> None:
        if (stop := self._planner.saved_blocks(record.saves)) and not record.saves.has_gap:
            earlier = self._checkpoints.finished(record.saves, stop * self._block)
            self._touch_after_saves(record, tables, stop)
            if earlier:
                self._toucher.submit(lambda: [earlier])

    def _touch_after_saves(self, record: CachingRecord, tables: Tables, stop: int) -> None:
        start = self._used_by_others(tables, record.progress.shared_blocks)
        self._ended[record.request.request_id] = self._touch(record, start, stop, Touching.USED)
        self._send_touches()

    def _used_by_others(self, tables: Tables, stop: int) -> int:
        """Returns how many of a request's blocks before ``stop`` other requests hold too."""
        group = self._layers.groups[0]
        each = self._block // group.block_tokens
        return self._held_blocks.used_by_others(tables[group.number][: stop * each]) // each

    def _touch(
        self, record: CachingRecord, start: int, stop: int, how: Touching
    ) -> Callable[[], None]:
        """Returns a callable that sends the recency update for the request's blocks ``start:stop``.

        Callers use ``start`` to skip blocks that other requests still use, so that a popular prefix
        is not updated with every request.
        """
        progress, count = record.progress, stop * self._block // self._layers.hash_tokens
        hashes, blocks = (
            list(self._names.of(record.request)[:count]),
            self._context.blocks_of(progress),
        )
        shared = stop if progress.is_for_others else record.foreign_prefix
        own = 0 if how is Touching.TAKEN else progress.shared_blocks
        describe = partial(blocks.to_touch, hashes, start, own, shared, how)
        return partial(self._toucher.submit, describe)

    def saves_ended(self, failed: Collection[int], requests: Iterable[str]) -> None:
        for name in requests:
            self._ended.pop(name, None)
        self._send_touches()

    def _send_touches(self) -> None:
        """Sends the recency updates of the finished requests whose saves have completed."""
        saving = self._saves.in_flight.requests if self._ended else ()
        for name in [name for name in self._ended if name not in saving]:
            self._ended.pop(name)()

    def forget(self) -> None:
        self._ended.clear()
        self._checkpoints.turns.forget()

    def flush(self) -> Iterator[Transfer]:
        while self._ended:  # No further step will report their saves.
            self._ended.pop(next(iter(self._ended)))()
        return iter(())
