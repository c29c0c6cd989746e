"""Chooses which of vLLM's waiting requests are looked up in the store after each step.

Lookups run in the background. If a request's result is too old (``blocks/hits.py``) when vLLM wants
to schedule it, the request must wait for a new lookup. That may delay it by a step, while vLLM
scans the whole waiting queue for another. Lookups at the head of the queue are therefore refreshed
ahead of time. Every other request is looked up once, here or on arrival, which marks its blocks as
used and prefetches them from disk.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice

from p2pkv.adapters.blocks.lookups import LOOKUPS_MAX, Lookups
from p2pkv.adapters.vllm.scheduler.hits.matching import Matcher
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord

NEXT_IN_LINE = 4
"""The number of requests at the head of the queue whose lookups are kept fresh."""


class WaitingRequests:
    """Mirrors vLLM's waiting queue, assuming arrival order. Other orders only cost extra
    lookups."""

    def __init__(self, lookups: Lookups, matcher: Matcher) -> None:
        self._lookups, self._matcher = lookups, matcher
        self._queue: OrderedDict[HitRecord, int] = OrderedDict()
        """Each request's time of arrival."""
        self._last_wait_ns = 0
        self._new: OrderedDict[HitRecord, None] = OrderedDict()

    @property
    def is_short(self) -> bool:
        """Returns True if a new request is looked up immediately. Thread-safe."""
        return len(self._queue) < LOOKUPS_MAX and self._lookups.keeps_up

    @property
    def wait_ns(self) -> int:
        """Returns how long a new request will probably be queued. Thread-safe."""
        return self._last_wait_ns if self._queue else 0

    def add(self, record: HitRecord, now: int) -> None:
        self._last_wait_ns, self._queue[record] = self.wait_ns, now
        if record.lookups.blocks is None:
            self._new[record] = None

    def remove(self, record: HitRecord, now: int) -> None:
        """Forgets a request that has got its blocks, or has finished."""
        if record in self._queue:
            self._last_wait_ns = now - self._queue.pop(record)
        self._new.pop(record, None)

    def end_step(self, now: int, blocked: HitRecord | None) -> None:
        """Refreshes the lookups at the head of the queue, and starts those of new requests.

        ``blocked``, the request for which vLLM had too few free blocks, always counts as next.
        """
        for record in filter(None, (blocked, *islice(self._queue, NEXT_IN_LINE))):
            self._lookups.renew(record.lookups, now)
        while self._new and self._lookups.has_room:
            record, _ = self._new.popitem(last=False)
            self._matcher.look_ahead(record, now, due_at=self._queue[record] + self.wait_ns)
        self._lookups.end_step()
