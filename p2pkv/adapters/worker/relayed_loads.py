"""Pipelines the load of a remote hit that a host's ranks fetch together, to keep the links busy.

Ranks that need identical bytes, as with MLA, each copy a part of them to the local node, and then
all read from there (see ``adapters/placement/relay.py``). These temporary copies expire within
seconds.

The hit is split into *windows*: batches of blocks that are stored on one node. A thread fetches
this rank's part of a window, waits for the other ranks' parts, and loads the window immediately, so
that no temporary copy expires in a queue. Meanwhile other threads fetch the next windows.

All ranks start the windows in the same order, so no rank waits for a part that another rank has
postponed. For the same reason, each load has its own threads: with a shared pool, two ranks might
spend their threads on different loads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")
Window = list[int]
"""The indices of some of a load's blocks, in ascending order."""


def windows_of(nodes: Sequence[Hashable], rows: int) -> list[Window]:
    """Returns windows of up to ``rows`` blocks, round robin over the blocks' ``nodes``."""
    of_node: dict[Hashable, list[int]] = {}
    for place, node in enumerate(nodes):
        of_node.setdefault(node, []).append(place)
    windows: list[Window] = []
    for at in range(0, len(nodes), rows):
        windows += [own[at : at + rows] for own in of_node.values() if at < len(own)]
    return windows


def load_windows(
    windows: Sequence[Window],
    fetch: Callable[[Window], T],
    load: Callable[[Window, T], int],
    at_once: int,
) -> int:
    """Returns the index of the first block that was not loaded, or the number of blocks.

    ``fetch`` runs for up to ``at_once`` windows at a time. ``load`` gets its result, and returns
    how many leading blocks of the window were loaded. No thread outlives this call.
    """
    gaps, fetching = [sum(map(len, windows))], threading.Semaphore(at_once)

    def run(window: Window) -> None:
        try:
            try:
                if window[0] > min(gaps):
                    return
                fetched = fetch(window)
            finally:
                fetching.release()
            if (came := load(window, fetched)) < len(window):
                gaps.append(window[came])
        except BaseException:
            gaps.append(-1)
            raise

    with ThreadPoolExecutor(2 * at_once, "p2pkv-relay") as threads:
        runs = []
        for window in windows:
            fetching.acquire()  # Each fetch and each load has a deadline.
            runs.append(threads.submit(run, window))
    for each in runs:
        each.result()
    return min(gaps)
