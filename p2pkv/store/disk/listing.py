"""Lists a disk's blocks in key order, with pagination."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import groupby, islice
from threading import Lock
from typing import Final

from p2pkv.protocol.tenants import in_range
from p2pkv.store.disk.blocks import Block, Disk

KEPT_MAX: Final = 8
"""The keys of at most this many unfinished listings are cached."""
RUN_KEYS: Final = 16384
"""Keys are sorted in runs of this size, since ``sorted`` holds the GIL and stalls the loop."""


class ListingPages:
    """Caches the keys of partly listed buckets, so that the next page reads only new blocks.

    Thread-safe. Use it only for buckets that have no unverified block.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._lock = Lock()
        self._kept: dict[tuple[int, bytes], tuple[list[bytes], int]] = {}

    def first(
        self, count: int, afters: Iterable[tuple[int, bytes]], prefix: bytes, now: int
    ) -> list[Block]:
        """Returns the first ``count`` blocks that match ``prefix``. Blocks on disk reads.

        ``afters`` lists the buckets in order, each with the key after which its listing starts.
        """
        found: list[Block] = []
        after_in = dict(afters)
        for bucket, keys, position in self._listings(list(after_in), prefix, now):
            rest = islice(keys, bisect_right(keys, after_in[bucket]), None)
            blocks = filter(None, (self._disk.find(bucket, key, now) for key in rest))
            found += islice(blocks, count - len(found))
            if len(found) == count:
                with self._lock:
                    self._kept[bucket, prefix] = keys, position
                    if len(self._kept) > KEPT_MAX:
                        del self._kept[next(iter(self._kept))]
                break
        return found

    def _listings(
        self, buckets: Sequence[int], prefix: bytes, now: int
    ) -> Iterator[tuple[int, list[bytes], int]]:
        """Yields each bucket with its matching keys, sorted, and the position to resume reading at.

        Cached keys may belong to blocks that have since been removed. A search of the disk costs
        little more for many buckets than for one, but a page may need only a few. So the buckets
        are read in groups of doubling size.
        """
        for bucket in buckets[:1]:
            with self._lock:
                keys, position = self._kept.pop((bucket, prefix), ([], 0))
            new = self._disk.blocks_from(position, bucket, now, prefix)
            yield bucket, *_merged(keys, position, new, prefix)
        start = 1
        while group := {bucket: list[Block]() for bucket in buckets[start : 2 * start + 1]}:
            start += len(group)
            for block in self._disk.blocks(group, now, prefix):
                group[block.bucket].append(block)
            for bucket, new in group.items():
                yield bucket, *_merged([], 0, new, prefix)


def _merged(
    keys: list[bytes], position: int, new: Sequence[Block], prefix: bytes
) -> tuple[list[bytes], int]:
    if not new:
        return keys, position
    runs = [
        sorted(b.key for b in new[at : at + RUN_KEYS] if in_range(b.key, prefix))
        for at in range(0, len(new), RUN_KEYS)
    ]
    return [key for key, _ in groupby(merge(keys, *runs))], new[-1].position + 1
