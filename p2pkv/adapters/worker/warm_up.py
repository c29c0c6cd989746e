"""Launches each of a worker's GPU kernels once, before the engine serves requests.

CUDA loads a kernel at its first launch, which can block the whole context until the GPU is idle.
The first save and the first hit would otherwise stall the engine.

This code has run only on a mock GPU.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.adapters.worker.batches import GroupMemory
from p2pkv.adapters.worker.pages import StagingBuffer

NULL_BLOCK = 0
"""Neither vLLM nor SGLang gives this block to a request."""


def warm_up(groups: Sequence[GroupMemory], buffer: StagingBuffer, rows: int) -> None:
    """Runs the kernels of each group through a buffer of ``rows`` blocks, and waits for them.

    The KV cache has the same contents afterwards.
    """
    buffer.is_mirrored = True
    for group in groups:
        if not (pages := group.pages).shards:
            continue
        pages.wait_for(pages.now())  # The engine may still be initializing its memory.
        # torch drops dimensions of size 1, and may then choose another kernel.
        for count in range(1, min(2, rows) + 1):
            blocks = [NULL_BLOCK] * count
            pages.gather(blocks, buffer)
            pages.clear(blocks, buffer.stream)
            pages.scatter(buffer, blocks)
            buffer.wait()
            if group.check is not None:
                group.check.leading(blocks, buffer)
