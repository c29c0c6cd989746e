"""Holds references to vLLM's KV cache blocks, so that vLLM cannot reuse them during a save.

A block is released when all workers have finished its save. Saves wait while the fraction
``saving_share_max`` of the cache is held only by saves, so a slow store cannot starve the engine.

Does no I/O.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

WindowBlocks = Mapping[tuple[int, int], int]
"""Maps (layer group, block table index) to vLLM's block id."""
Free = Callable[[list[Any]], None]
"""Frees some of vLLM's blocks, of which the first is to be evicted first."""


class BlockPool(Protocol):
    """vLLM's block pool. ``touch`` increments reference counts, and ``free_blocks`` decrements
    them."""

    blocks: Sequence[Any]
    null_block: Any
    """The placeholder in a block table where a layer group has no block."""

    def touch(self, blocks: Sequence[Any]) -> None: ...
    def free_blocks(self, ordered_blocks: Any) -> None: ...
    def get_num_free_blocks(self) -> int: ...
    def get_cached_block(self, name: bytes, groups: list[int], /) -> list[Any] | None: ...


def cached_prefix(pool: BlockPool, hashes: Iterable[bytes], group: int) -> Iterator[int]:
    """Yields a group's blocks for the leading ``hashes`` that vLLM's prefix cache has."""
    for name in hashes:
        if not (blocks := pool.get_cached_block(name, [group])):
            return
        yield blocks[0].block_id


class HeldBlocks:
    """Pins each save job's blocks in vLLM's cache until all ``workers`` have finished the job.

    So that a slow store cannot exhaust that cache, saves have no room once they pin ``fraction``
    of the pool. Blocks that a request also holds do not count, since pinning them costs nothing.
    """

    def __init__(self, pool: BlockPool, workers: int, fraction: float) -> None:
        self.pool = pool
        self._workers = workers
        self.alone_max = max(1, int(len(pool.blocks) * fraction))
        self.pool_size = len(pool.blocks)
        self.count = 0
        """The jobs hold this many blocks."""
        self._windows: dict[str, WindowBlocks] = {}
        """By request, the sliding-window blocks that must be saved if it finishes before its next
        block is full."""
        self._held: dict[int, tuple[list[int], int]] = {}
        """The blocks of a job, and how many workers are not done with it."""
        self._whole: dict[int, int] = {}
        """The job that saves each full block."""
        self._frees: dict[int, Free] = {}
        self.null_block: int = pool.null_block.block_id

    def __bool__(self) -> bool:
        return bool(self._held)

    @property
    def jobs(self) -> Iterable[int]:
        """Returns the numbers of the jobs that have not finished."""
        return self._held.keys()

    @property
    def free(self) -> int:
        """Returns how many blocks of the pool nobody holds."""
        return self.pool.get_num_free_blocks()

    @property
    def have_room(self) -> bool:
        """Returns True if another save may begin."""
        return next(self.jobs_beyond(self.alone_max - 1), None) is None

    @property
    def pin_under_half(self) -> bool:
        """Returns True if at most half of the pool is held only by saves."""
        return next(self.jobs_beyond(self.pool_size // 2), None) is None

    def __contains__(self, block: int) -> bool:
        """Returns True if the block is being saved as a full block."""
        return block in self._whole

    def jobs_beyond(self, limit: int, exempt: Container[int] = ()) -> Iterator[int]:
        """Yields the jobs that exceed a budget of ``limit`` pinned blocks.

        Jobs are charged oldest first, and only for blocks that nothing else references.
        """
        if self.count <= limit:
            return
        pool, total = self.pool.blocks, 0
        for job, (blocks, _) in self._held.items():
            alone = 0 if job in exempt else [pool[block].ref_cnt for block in blocks].count(1)
            total += alone
            if alone and total > limit:
                yield job

    def keep_window(self, request: str, blocks: WindowBlocks) -> None:
        """Pins these sliding-window blocks for a request, and unpins its previous ones."""
        pool, former = self.pool, self._windows.pop(request, {})
        if blocks:
            pool.touch([pool.blocks[block] for block in blocks.values()])
            self._windows[request] = blocks
        if former:
            pool.free_blocks([pool.blocks[block] for block in former.values()])

    def kept_window(self, request: str) -> WindowBlocks:
        return self._windows.get(request, {})

    @property
    def has_windows(self) -> bool:
        return bool(self._windows)

    def release_all(self) -> None:
        """Releases all blocks, since no worker reads them any more. Later reports are ignored."""
        for job in list(self._held):
            self.release(job)
        for request in list(self._windows):
            self.keep_window(request, {})

    def release(self, job: int) -> None:
        self.done(job, self._workers)

    def used_by_others(self, table: Sequence[int]) -> int:
        """Returns how many leading blocks of a request's block table other requests also use.

        A reference from an in-flight save does not count, since the save may be this request's. One
        from a write-back does, so the result can be too high.
        """
        pool, saving = self.pool.blocks, self._whole
        return bisect_left(
            table, True, key=lambda block: pool[block].ref_cnt - (block in saving) < 2
        )

    def unshared(self, blocks: Iterable[int]) -> list[int]:
        """Returns those of a request's blocks that no other request holds."""
        pool, saving = self.pool.blocks, self._whole
        return [block for block in blocks if pool[block].ref_cnt - (block in saving) < 2]

    def refresh(self, blocks: Iterable[int]) -> None:
        """Marks cached blocks as most recently used, so that vLLM evicts them last."""
        states = [self.pool.blocks[block] for block in blocks]
        self.pool.touch(states)
        self.pool.free_blocks(states)

    def blocks_of(self, job: int) -> Sequence[int]:
        """Returns the blocks that a job holds, which are none once it has finished."""
        return self._held[job][0] if job in self._held else ()

    def take(
        self, job: int, blocks: list[int], *, whole: bool = True, free: Free | None = None
    ) -> None:
        """Pins blocks for a job.

        With ``whole``, they are recorded as being saved in full, so that other requests skip them.
        ``free`` replaces ``pool.free_blocks`` for their release, which would make them vLLM's most
        recently used blocks.
        """
        if free is not None:
            self._frees[job] = free
        self.pool.touch([self.pool.blocks[block] for block in blocks])
        self._held[job] = (blocks, self._workers)
        if whole:
            self._whole.update(dict.fromkeys(blocks, job))
        self.count += len(blocks)

    def done(self, job: int, workers: int = 1) -> bool:
        """Records that ``workers`` more workers have finished a job.

        Once all have finished, it unpins the job's blocks and returns True.
        """
        if job not in self._held:
            return False
        blocks, left = self._held[job]
        if left > workers:
            self._held[job] = (blocks, left - workers)
            return False
        del self._held[job]
        for block in blocks:
            if self._whole.get(block) == job:
                del self._whole[block]
        self.count -= len(blocks)
        # The end of a sequence first: what is freed first is evicted first.
        free = self._frees.pop(job, self.pool.free_blocks)
        free([self.pool.blocks[block] for block in reversed(blocks)])
        return True
