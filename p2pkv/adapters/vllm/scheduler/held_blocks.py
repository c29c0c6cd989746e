"""Blocks of the engine that are held while they are saved. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Protocol


class BlockPool(Protocol):
    """vLLM's. A block that is touched is not used for anything else until it is freed."""

    blocks: Sequence[Any]
    null_block: Any
    """The block that stands in a block table where a group of layers keeps nothing."""

    def touch(self, blocks: Sequence[Any]) -> None: ...
    def free_blocks(self, ordered_blocks: Any) -> None: ...


class HeldBlocks:
    """Holds the blocks of each job until all ``workers`` are done with it.

    A slow store must not take the engine's memory. Holding a block costs nothing while its request
    has it too, so only the blocks that nobody else holds count against ``fraction`` of the pool.
    """

    def __init__(self, pool: BlockPool, workers: int, fraction: float) -> None:
        self._pool = pool
        self._workers = workers
        self._alone_max = max(1, int(len(pool.blocks) * fraction))
        self._count = 0
        self._held: dict[int, tuple[list[int], int]] = {}
        """The blocks of a job, and how many workers are not done with it."""
        self._whole: dict[int, int] = {}
        """The job that saves each full block."""
        self.null_block: int = pool.null_block.block_id

    def __bool__(self) -> bool:
        return bool(self._held)

    @property
    def have_room(self) -> bool:
        """Returns True if another save may begin."""
        if self._count < self._alone_max:
            return True
        return next(islice(self._held_alone(), self._alone_max - 1, None), None) is None

    def __contains__(self, block: int) -> bool:
        """Returns True if the block is being saved as a full block."""
        return block in self._whole

    @property
    def hold_alone(self) -> bool:
        """Returns True if some block is held by nobody else, so that the end of its save will free
        it.
        """
        return next(self._held_alone(), None) is not None

    def _held_alone(self) -> Iterator[int]:
        pool = self._pool.blocks
        for blocks, _ in self._held.values():
            for block in blocks:
                if pool[block].ref_cnt == 1:
                    yield block

    def release_all(self) -> None:
        """Releases all blocks, since no worker reads them any more. Later reports are ignored."""
        for job in list(self._held):
            self.release(job)

    def release(self, job: int) -> None:
        self.done(job, self._workers)

    def take(self, job: int, blocks: list[int], *, whole: bool = True) -> None:
        """Holds blocks for a job. The caller has asked ``have_room``.

        ``whole`` says that they are saved as full blocks, which no other job may then do.
        """
        self._pool.touch([self._pool.blocks[block] for block in blocks])
        self._held[job] = (blocks, self._workers)
        if whole:
            self._whole.update(dict.fromkeys(blocks, job))
        self._count += len(blocks)

    def done(self, job: int, workers: int = 1) -> bool:
        """Notes that ``workers`` more workers have ended a job.

        Returns True if they were the last.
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
        self._count -= len(blocks)
        # The end of a sequence first: what is freed first is evicted first.
        self._pool.free_blocks([self._pool.blocks[block] for block in reversed(blocks)])
        return True
