"""Collects the blocks that were found or saved, for the KV events that routers read."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
from p2pkv.adapters.vllm.scheduler.tracking import SchedulerContext, VllmRequest


class InStore(NamedTuple):
    """Says that a request's blocks ``start:stop`` are stored, at the locations in ``blocks``."""

    record: SaveRecord
    blocks: RequestBlocks
    start: int
    stop: int


class Stored(NamedTuple):
    """Blocks of a request, from ``start`` on, that were found or saved."""

    request: VllmRequest
    start: int
    keys: list[tuple[bytes, ...]]
    """Each entry holds the keys of all shards of one block in the first group of layers."""
    local: list[bool]
    """Says for each block whether all of these keys are on the engine's host."""


class StoredBlocks:
    def __init__(self, context: SchedulerContext) -> None:
        self._context = context
        self._notes: list[InStore] = []

    def add(self, note: InStore) -> None:
        if self._context.options.events_medium:
            self._notes.append(note)

    def forget(self) -> None:
        self._notes.clear()

    def take(self, is_running: Callable[[str], object]) -> list[Stored]:
        notes, self._notes, context = self._notes, [], self._context
        stored, first = [], context.layers.groups[0]
        for record, blocks, start, stop in notes:
            chain = context.names.of(request := record.request)
            if not is_running(request.request_id):
                context.names.finished(request.request_id)
            if start < stop <= len(chain):
                keys, shards = (
                    blocks.keys(first, chain, range(start, stop)),
                    context.keys.shards(first),
                )
                local = list(map(all, _by_block(blocks.are_local(keys), shards)))
                stored.append(Stored(request, start, _by_block(keys, shards), local))
        return stored


def _by_block(of_shards: Iterable[Any], shards: int) -> list[tuple[Any, ...]]:
    """Groups per-shard items into one tuple per block, avoiding a slow Python loop on the
    scheduler's thread."""
    return list(zip(*[iter(of_shards)] * shards, strict=True))
