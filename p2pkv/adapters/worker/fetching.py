"""Keeps several batches of a load in flight, to saturate the links to all its nodes.

Each of these batches is fetched by a separate thread with its own connections, so verifying and
copying one batch overlaps the transfers of the others.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable, Hashable, Sequence

from p2pkv.adapters.cache.job_pool import Job, JobPool


class BatchOrder:
    """Picks the next batch: the earliest batch of the node with the fewest batches in flight."""

    def __init__(self, nodes: Sequence[Hashable]) -> None:
        self._nodes = nodes
        self._waiting: dict[Hashable, deque[int]] = {}
        for batch, node in enumerate(nodes):
            self._waiting.setdefault(node, deque()).append(batch)
        self.in_flight: Counter[Hashable] = Counter()
        self.gap = len(nodes)
        """The first batch that was not loaded in full. Later batches are useless."""

    def begin(self) -> int | None:
        firsts = [own[0] for own in self._waiting.values() if own and own[0] < self.gap]
        if not firsts:
            return None
        _, batch = min([(self.in_flight[self._nodes[first]], first) for first in firsts])
        self.in_flight[self._nodes[batch]] += 1
        return self._waiting[self._nodes[batch]].popleft()

    def end(self, batch: int, *, is_whole: bool) -> None:
        self.in_flight[self._nodes[batch]] -= 1
        if not is_whole:
            self.gap = min(self.gap, batch)


def fetch_all(
    fetch: Callable[[int], bool], nodes: Sequence[Hashable], pool: JobPool, at_once: int
) -> None:
    """Calls ``fetch`` with the number of each batch, up to the first for which it returns False.

    ``nodes`` has the node of each batch. The calling thread fetches too, so a busy ``pool`` only
    makes a load slower. No call of ``fetch`` is running or starts after this function returns.
    """
    order, changed = BatchOrder(nodes), threading.Condition()

    def work() -> None:
        while True:
            with changed:
                batch, is_whole = order.begin(), False
            if batch is None:
                return
            try:
                is_whole = fetch(batch)
            finally:
                with changed:
                    order.end(batch, is_whole=is_whole)
                    changed.notify()

    for _ in range(min(at_once, len(nodes)) - 1):
        pool.submit(Job(work, lambda why: None), 0)
    try:
        work()
    finally:
        with changed:
            order.gap = 0
            changed.wait_for(lambda: not order.in_flight.total())  # Each fetch has a deadline.
