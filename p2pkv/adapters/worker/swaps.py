"""Runs a swap: a load into blocks that are written back just before, a slice at a time.

One thread does both, so no block is overwritten while it is being read.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from p2pkv.adapters.blocks.plans import Transfer
from p2pkv.adapters.worker.batches import LoadPart
from p2pkv.adapters.worker.saves import QueuedSave, Saver


def run_swap(
    saver: Saver,
    write_back: QueuedSave,
    load: Transfer,
    whole: LoadPart,
    load_slice: Callable[[LoadPart], int],
) -> tuple[int, float]:
    """Returns how many leading blocks were loaded, and the seconds that this alone has taken.

    ``load_slice`` returns that number for a slice, once its copies have ended. After a slice has
    failed, the others are still written back.
    """
    swap = load.swap
    assert swap is not None
    total, loaded, seconds = len(whole.blocks), 0, 0.0
    slices = -(-total // swap.slice_blocks)
    with saver.writing_back(write_back) as write:
        for number in range(slices):
            places = range(total * number // slices, total * (number + 1) // slices)
            part = whole.some(places, len(whole.keys) // total)
            write(blocks := set(part.blocks))
            if loaded == places.start:
                began = time.perf_counter()
                loaded += load_slice(part)
                seconds += time.perf_counter() - began
            if swap.is_redundant and loaded == places.stop:
                saver.mark_redundant(write_back, load.runs_with(blocks))
    return loaded, seconds
