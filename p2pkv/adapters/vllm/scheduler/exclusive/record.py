"""How a request's blocks age in the store. Only this package writes it. Does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress, VllmRequest


class CachedBlock(NamedTuple):
    """A block of a request, as it was while the request held it."""

    name: int
    """Its place among the names of its group of layers."""
    block: int
    cached_as: Any
    """vLLM's hash object of the block, or None if vLLM has not cached it."""


@dataclass(slots=True, eq=False)
class CachingRecord:
    request: VllmRequest
    progress: RequestProgress
    saves: SaveRecord
    foreign_prefix: int = 0
    """The number of its blocks that another engine has computed, and could not recall."""
    has_moved: bool = False
    """True if its blocks come from another engine, which can recall them."""
    has_run: bool = False
    """True once a step has computed some of it, since it last got its blocks."""
    swapped_blocks: int = 0
    """The length of its latest load, if that is a swap or is about to be admitted as one."""
    is_redundant: bool = False
    """True if the blocks that the request started with were marked as redundant in the store."""
    inclusive_blocks: int = 0
    """The length of the prefix that is never redundant, since other conversations need it."""
    checkpoint: dict[int, list[CachedBlock]] = field(default_factory=dict)
    """The windows and recurrent states at its prompt's end, by the number of the group."""
    written_back: set[int] = field(default_factory=set)
    """The blocks that were written back so that it can load them."""
