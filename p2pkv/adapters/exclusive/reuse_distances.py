"""Measures the reuse distances of an engine's blocks with a sampled ghost cache. Does no I/O.

A block's *reuse distance* is the number of distinct tokens that the engine has used since it last
used that block. An LRU cache still has the block if the cache's capacity exceeds that distance.
``policy.py`` uses the distances to estimate how many hits more capacity would add.

A *ghost cache* records the LRU order of block hashes, without the blocks' data. Blocks are sampled
by their hashes, as in the SHARDS algorithm, so memory use has a bound that is independent of the
size of the engine's cache.
"""

from __future__ import annotations

import enum
import sys
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count, pairwise
from typing import NamedTuple
from zlib import crc32

SAMPLES_PER_CACHE = 1024
REACH = 4
"""The history's capacity, as a multiple of the engine's cache size. It covers that cache plus a
store three times as large. A larger store gains almost nothing from exclusive caching.
"""

Samples = Sequence[tuple[int, bytes]]
"""The sampled blocks of a prompt, each as (end position in tokens, block hash)."""


class CacheMode(enum.Enum):
    """How a block was cached after its last use."""

    UNCACHED = enum.auto()
    INCLUSIVE = enum.auto()
    EXCLUSIVE = enum.auto()


class Reuse(NamedTuple):
    end: int
    """The block ends at this token of its prompt."""
    distance: int
    stored: CacheMode


class History:
    def __init__(self, cache_tokens: int, block_tokens: int) -> None:
        self._block_tokens = block_tokens
        self._one_in = max(1, cache_tokens // block_tokens // SAMPLES_PER_CACHE)
        self.sample_tokens = self._one_in * block_tokens
        """Each sample represents this many tokens."""
        self._size_max = max(1, REACH * cache_tokens // self.sample_tokens)
        self._ticks = count()
        self._last_use: dict[bytes, tuple[int, CacheMode]] = {}
        self._stack: list[tuple[int, bytes]] = []
        """The LRU stack, with the oldest block first."""
        self._times: deque[tuple[int, int]] = deque(maxlen=self._size_max)
        """The wall-clock time of recent prompts, each with the tick before its blocks."""
        self._successors: dict[bytes, tuple[bytes, ...]] = {}
        """For each sampled block, the last two distinct samples that followed it in a prompt. Two
        successors mean that prompts diverge after the block.
        """

    def sample(self, names: Sequence[bytes], skipped: int = 0) -> Samples:
        """Of the first ``skipped`` blocks, this returns only the last sample, by which
        ``shared_tokens`` later recognizes that prompts diverge there."""
        size, one_in = self._block_tokens, self._one_in
        earlier = range(min(skipped, len(names)) - 1, -1, -1)
        start = next((at for at in earlier if not crc32(names[at]) % one_in), skipped)
        rest = enumerate(names[start:], start + 1)
        return [(at * size, name) for at, name in rest if not crc32(name) % one_in]

    def reuses(self, samples: Samples) -> Iterator[Reuse]:
        """Yields the reuse distance of each sampled block that was cached after its last use."""
        for end, name in samples:
            _, stored = self._last_use.get(name, (0, CacheMode.UNCACHED))
            if stored is not CacheMode.UNCACHED:
                yield Reuse(end, self._distance(name), stored)

    def note_time(self, now_ns: int) -> None:
        """Records the time of the uses that follow."""
        if self._times and self._stack and self._stack[-1][0] < self._times[-1][1]:
            self._times.pop()  # That prompt had no sample.
        self._times.append((now_ns, next(self._ticks)))

    def distance_since(self, time_ns: int) -> int | None:
        """Returns the reuse distance of a block that another engine has used at this time, or None
        if the history does not reach back that far."""
        times, stack = self._times, self._stack
        if not 0 < (at := bisect_left(times, (time_ns, 0))) < len(times):
            return None
        return (len(stack) - bisect_left(stack, (times[at][1], b""))) * self.sample_tokens

    def use(self, samples: Samples, stored_tokens: int, stored: CacheMode) -> None:
        """Records the use of a prompt, whose first ``stored_tokens`` are cached."""
        stack, at = self._stack, 0
        for end, name in reversed(samples):  # The caches also evict a prompt from its end.
            if last := self._last_use.get(name):
                # The blocks of a prefix are adjacent, so most need no search.
                at = at if stack[at][0] == last[0] else bisect_left(stack, (last[0], name))
                del stack[at]
            stack.append((tick := next(self._ticks), name))
            self._last_use[name] = tick, stored if end <= stored_tokens else CacheMode.UNCACHED
        for _, name in stack[: -self._size_max]:
            del self._last_use[name]
            self._successors.pop(name, None)
        del stack[: -self._size_max]

    def shared_tokens(self, samples: Samples, prompt_tokens: int, distance_max: int) -> int:
        """Estimates how long a prefix this prompt shares with other recent conversations.

        Returns an upper bound, in tokens, on the last position at which another prompt with a reuse
        distance below ``distance_max`` diverged from this prompt. Also records this prompt's block
        order for later calls.
        """
        # A chat template may change a prompt's last block in the next turn.
        samples = [sample for sample in samples if sample[0] < prompt_tokens]
        unshared = samples[0][0] if samples else prompt_tokens
        for (_, name), (end, following) in pairwise(samples):
            if name in self._last_use:
                others = [other for other in self._successors.get(name, ()) if other != following]
                self._successors[name] = following, *others[:1]
                if others and self._distance(others[0]) < distance_max:
                    unshared = end
        return max(0, unshared - self._block_tokens)

    def _distance(self, name: bytes) -> int:
        if (last := self._last_use.get(name)) is None:
            return sys.maxsize
        return (len(self._stack) - bisect_left(self._stack, (last[0], name))) * self.sample_tokens

    def clear(self) -> None:
        self._successors.clear()
        self._last_use.clear()
        self._stack.clear()
        self._times.clear()
