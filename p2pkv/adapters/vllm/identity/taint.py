"""Taint tracking for blocks in the engine's caches that may not match their hashes. Does no I/O.

A block is *distrusted*, for example, if another connector has loaded it from an unverified engine.
Saving it, or a block computed from it, could give other engines wrong hits. Each distrusted block
has a *source*, such as the prefill engine that sent it, or "" if the source is unknown. All later
blocks of the sequence are distrusted too, and vLLM may evict them in any order.

While a request is live, only its first distrusted block is tracked, since any request that reuses a
later block also has the first block's hash. When the request finishes, each of its distrusted
blocks gets a mark, which is removed once vLLM has evicted the block. If an offloading connector
also caches blocks, evictions cannot be detected. Marks then stay until the caches are reset, so
marking the first block is enough.

If a block that another connector loaded may not be saved, the connector warns once, and also skips
the later blocks computed from it. This lasts until vLLM evicts the block or, with
``OffloadingConnector``, until ``reset_prefix_cache(reset_connector=True)`` clears vLLM's GPU and
host caches.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

IsCached = Callable[[bytes], bool]
"""Returns False if no cache of the engine has a block with this hash."""

LASTING_MARKS_MAX = 100_000
"""Beyond this many permanent marks, no cached block is trusted."""
CHECKS_PER_MARK = 2
"""This many old marks are checked for each new one, so that their number stays in proportion to the
size of vLLM's cache."""


class TaintedBlocks:
    """``on_full`` is called once so many blocks are tainted that all cached ones count as such."""

    def __init__(
        self, is_cached: IsCached | None = None, on_full: Callable[[], None] = lambda: None
    ) -> None:
        self._is_cached, self._on_full = is_cached, on_full
        self._live: dict[str, tuple[Any, dict[str, int]]] = {}
        """Each unfinished request with distrusted blocks, and its first such index per source."""
        self._marks: OrderedDict[bytes, frozenset[str]] = OrderedDict()
        """The sources of each distrusted block hash, in the order of the next eviction checks."""
        self._checks_due = 0

    def __len__(self) -> int:
        return len(self._marks)

    def add(self, request: Any, first_hash: int, source: str) -> None:
        """Marks the request's blocks from index ``first_hash`` on as tainted by ``source``."""
        _, firsts = self._live.setdefault(request.request_id, (request, {}))
        firsts[source] = min(first_hash, firsts.get(source, first_hash))

    def reuse(self, request: Any, reused_hashes: int) -> Iterable[str]:
        """Returns the sources that taint the request's first ``reused_hashes`` cached blocks. The
        request's later blocks inherit that taint."""
        if self._is_full:
            return [""] if reused_hashes else []
        if not (self._marks or self._live):
            return []
        reused = request.block_hashes[:reused_hashes]
        met: dict[str, int] = {}
        for index, block in enumerate(reused):
            for source in self._marks.get(block, ()):
                met.setdefault(source, index)
        for other, firsts in self._live.values():
            for source, index in firsts.items():
                is_earlier = index < met.get(source, len(reused))
                if is_earlier and other.block_hashes[index : index + 1] == [reused[index]]:
                    met[source] = index
        if self._is_cached is not None:
            for source, index in met.items():
                self.add(request, index, source)
        return met

    def finished(self, request_id: str) -> None:
        if (ended := self._live.pop(request_id, None)) is None or self._is_full:
            return
        request, firsts = ended
        before = len(self._marks)
        for source, first in firsts.items():
            alone = frozenset([source])
            for block in request.block_hashes[first : None if self._is_cached else first + 1]:
                if source not in self._marks.setdefault(block, alone):
                    self._marks[block] |= alone
        self._checks_due += CHECKS_PER_MARK * (len(self._marks) - before)
        if self._is_full:
            self._on_full()

    def forget_evicted(self, request: Any) -> None:
        """Removes the marks of blocks that vLLM has evicted.

        It checks all blocks of the new ``request``, and some of the oldest marks. Call it between
        two steps, before the request can bring those hashes into the cache again.
        """
        if self._is_cached is None or not self._marks:
            return
        for block in request.block_hashes:
            if block in self._marks and not self._is_cached(block):
                del self._marks[block]
        for _ in range(min(self._checks_due, len(self._marks))):
            block, sources = self._marks.popitem(last=False)
            if self._is_cached(block):
                self._marks[block] = sources
        self._checks_due = 0

    def clear(self) -> None:
        """Notes that the engine's caches are empty. Unfinished requests are admitted again."""
        self._marks.clear()
        self._live.clear()

    @property
    def _is_full(self) -> bool:
        return self._is_cached is None and len(self._marks) > LASTING_MARKS_MAX
