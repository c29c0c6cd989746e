"""Defines the pickled messages between an adapter's scheduler and its workers. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import chain, compress
from operator import attrgetter
from typing import NamedTuple

from p2pkv.adapters.keys import HASHED, Fingerprint
from p2pkv.protocol.wire import Touching, TouchSpan

LOG = "vllm.p2pkv"
"""The logger's name. Its records reach vLLM's handlers, or else those of the root logger, which
SGLang uses."""


class Run(NamedTuple):
    """Blocks of one layer group that share a hash tag, and so a bucket (see ``adapters.keys``)."""

    first: bytes
    """The hash of the run's first block, from which the tag derives. ``hashes`` may omit it."""
    hashes: list[bytes]
    blocks: list[int]
    """The engine's block id for each of the ``hashes``."""
    group: int = 0
    """The number of their group of layers."""
    first_shard: int = 0
    """Keys count the shards of that group from this number (see ``sequence_keys``)."""
    home: int = HASHED

    def some(self, picked: Sequence[bool]) -> Run:
        """Returns the run with only the blocks for which ``picked`` is True."""
        hashes, blocks = list(compress(self.hashes, picked)), list(compress(self.blocks, picked))
        return self._replace(hashes=hashes, blocks=blocks)


class RecencyUpdate(NamedTuple):
    """Describes where a save's blocks go in the store's eviction order."""

    how: Touching
    """The kind of recency update. WRITTEN_BACK marks a write-back, which skips stored blocks."""
    engine: int
    shards: Mapping[int, Sequence[int]]
    """The shard numbers of all ranks, by layer group. Unlisted groups get no recency update."""
    before: Run | None = None
    """The block that comes before the save's first one."""
    companions: Sequence[TouchSpan] = ()
    """The conversation's stored windows and states, whose recency a write-back refreshes too."""
    newer: Sequence[Run] = ()
    """One block from each earlier batch of the final write-back (flush). If the store has evicted
    any of them, it is full and the flush stops."""
    unsaved: Set[int] = frozenset()
    """A write-back is the first save of these blocks, so the nodes count them as misses."""


class Transfer(NamedTuple):
    """Blocks of a request that are loaded, or saved."""

    job: int
    """The job number, which is unique across loads and saves."""
    request: str
    runs: list[Run]
    within_s: float | None = None
    """The load's deadline, after which the remaining blocks are computed."""
    cost_s: float | None = None
    """The time that computing each block took, which the store uses as its eviction cost."""
    length: int = 1
    """A load's length, or a save's end position, in units of ``LayerGroups.block_tokens``."""
    recency: RecencyUpdate | None = None
    is_urgent: bool = False
    """True if a request may be waiting for a save, so that it should begin as early as is safe."""
    begins_early: bool = False
    """True if a save begins before its step's forward pass. Only ``UnwrittenBlocks`` sets this."""
    swap: Swap | None = None
    """Set for a load into blocks whose former contents must be saved first."""

    @property
    def is_write_back(self) -> bool:
        return self.recency is not None and self.recency.how is Touching.WRITTEN_BACK

    @property
    def blocks(self) -> list[int]:
        return list(chain.from_iterable([run.blocks for run in self.runs]))

    def runs_with(self, blocks: Set[int]) -> list[Run]:
        """Returns the runs, reduced to these blocks."""
        runs = (run for run in self.runs if not blocks.isdisjoint(run.blocks))
        return [run.some(list(map(blocks.__contains__, run.blocks))) for run in runs]


class Swap(NamedTuple):
    """The write-back that is part of a load; see ``worker/swaps.py``."""

    write_back: Transfer
    slice_blocks: int
    is_redundant: bool
    """True if the store may evict each slice's values once they are loaded."""


class StepPlan(NamedTuple):
    """What the workers shall do in one step of the engine."""

    fingerprint: Fingerprint | None
    """The fingerprint of the keys, or None until the workers have described their memory."""
    loads: list[Transfer]
    saves: list[Transfer]
    hosts: Sequence[str] = ()
    """The host of each rank, if there are loads."""
    cancelled: Sequence[int] = ()
    """The saves to cancel as soon as possible."""


class WorkerFacts(NamedTuple):
    """A worker's description of its KV cache memory, from which the scheduler builds keys."""

    shards: Sequence[Sequence[int]]
    """The shards that the worker holds, by the number of the group of layers."""
    layout: str
    """All that the order of bytes in the worker's own blocks depends on."""
    layout_by_head: str = ""
    """The layout of a shard of KV heads, whatever the parallelism, or "" if blocks are not cut."""
    rank: int = 0
    host: str = ""
    """A name that all workers of one host share."""
    saved_bytes: Sequence[int] = ()
    """The worker saves this many bytes of a block, by the number of the group of layers."""
    parts: str = ""
    """Which layers are replicated on how many ranks, or "" if one count is used for all layers."""
    can_swap: bool = False
    """True if no other rank loads its values, and its blocks themselves are checked for NaNs."""


class CopyPath(NamedTuple):
    """How a worker's blocks move; see ``wire.EngineInfo``."""

    transport: str
    is_direct: bool


class SavesDone:
    """The workers' report after a step. ``counts`` maps each save's job number to the number of
    workers that have finished it."""

    def __init__(
        self,
        counts: Mapping[int, int],
        failed: Iterable[int] = (),
        loads: Iterable[tuple[int, int, float, int | None]] = (),
        is_behind: bool = False,
        path: CopyPath | None = None,
    ) -> None:
        self.counts = Counter(counts)
        self.failed = set(failed)
        """The saves of which some block was not stored."""
        self.loads = list(loads)
        """The blocks, bytes, seconds and local blocks of each load that has finished meanwhile."""
        self.is_behind = is_behind
        """True if some worker's saves do not keep up with the engine."""
        self.path = path
        """The path of a recent transfer. Workers report it only now and then."""

    def aggregate(self, other: SavesDone) -> SavesDone:
        return SavesDone(
            self.counts + other.counts,
            self.failed | other.failed,
            self.loads + other.loads,
            self.is_behind or other.is_behind,
            min(filter(None, (self.path, other.path)), key=attrgetter("is_direct"), default=None),
        )
