"""Postpones the copies whose learner had no room for a hard-pinned value. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.metadata.records import BucketRecord
from p2pkv.types import Member, NodeId

BACKOFF_MIN_NS, BACKOFF_MAX_NS = 10 * SECOND_NS, 300 * SECOND_NS


def is_optional(record: BucketRecord, may_stay: Callable[[Member], bool]) -> bool:
    """Returns True if the bucket would have all its copies without another one.

    That is so in a join or load balancing, but not in a drain or after a failure.
    """
    staying = [m for m in record.in_sync if m.node in record.assigned or may_stay(m)]
    return len(staying) >= len(record.assigned)


@dataclass(slots=True)
class _Backoff:
    span_ns: int
    until_ns: int
    is_cleared: bool = False


class RejectedCopies:
    """The exponential backoff of each bucket and learner."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._backoffs: dict[tuple[int, NodeId], _Backoff] = {}

    def add(self, bucket: int, node: NodeId, now: int) -> bool:
        """Starts or doubles a backoff. Returns True if the node has rejected no copy recently."""
        recent = {k: b for k, b in self._backoffs.items() if now < b.until_ns + BACKOFF_MAX_NS}
        is_news = all(node != other for _, other in recent)
        last = recent.get((bucket, node))
        span_ns = min(2 * last.span_ns, BACKOFF_MAX_NS) if last else BACKOFF_MIN_NS
        until_ns = now + int(span_ns * self._random.uniform(1, 1.5))
        self._backoffs = recent | {(bucket, node): _Backoff(span_ns, until_ns)}
        return is_news

    def waiting(self, now: int) -> list[tuple[int, NodeId]]:
        return [pair for pair, backoff in self._backoffs.items() if now < backoff.until_ns]

    def waits(self, bucket: int, node: NodeId, now: int) -> bool:
        backoff = self._backoffs.get((bucket, node))
        return backoff is not None and now < backoff.until_ns

    def is_cleared(self, bucket: int, node: NodeId) -> bool:
        """Returns True if the learner of a waiting copy was told to drop what it had received."""
        return self._backoffs[bucket, node].is_cleared

    def note_cleared(self, bucket: int, node: NodeId) -> None:
        self._backoffs[bucket, node].is_cleared = True

    def forget(self, bucket: int, node: NodeId) -> None:
        self._backoffs.pop((bucket, node), None)
