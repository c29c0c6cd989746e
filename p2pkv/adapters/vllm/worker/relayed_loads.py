"""Loads a remote hit that the ranks of a host fetch together, so that its links are never idle.

The hit is cut into *windows* of one node each. A thread fetches this rank's part of a window, waits
for those of the other ranks, and loads the window at once, so no copy lies in a queue until it
expires. Meanwhile other threads fetch the next windows.

All ranks begin the windows in the same order, so none waits for a part that another has put off.
For the same reason each load has threads of its own: a pool might give one rank's threads to this
load, and those of the next rank to another.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")
Window = list[int]
"""The places of some blocks in a load, in ascending order."""


def windows_of(nodes: Sequence[Hashable], rows: int) -> list[Window]:
    """Returns windows of up to ``rows`` blocks, in which the ``nodes`` of the blocks take turns."""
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
    """Returns the place of the first block that has not come, or the number of all.

    ``fetch`` runs for up to ``at_once`` windows at a time. ``load`` gets its result, and returns
    how many blocks of the window came without a gap. No thread is left when this ends.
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
