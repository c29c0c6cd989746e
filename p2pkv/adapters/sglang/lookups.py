"""Finds the longest prefix of a request that SGLang can load from the store.

A hybrid model has several pools of pages, and the prefix must be available for all of them. The
lookup itself marks nothing as recently used. Afterwards, only the pages that the hit will read are
marked and prefetched from disk. If all pages found were marked, the sliding windows and recurrent
states of earlier turns would never be evicted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.cost_model import budget_of_part
from p2pkv.adapters.cache.disk_prefetcher import DiskPrefetcher
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.placement.local_index import mark_keys
from p2pkv.adapters.reasons import NotLoaded
from p2pkv.adapters.sglang import hit_length, host_pool
from p2pkv.adapters.sglang.counters import SGLangCounters
from p2pkv.adapters.sglang.hit_length import Hits, WantedPool
from p2pkv.adapters.sglang.identity import KV
from p2pkv.adapters.sglang.locator import PageLocator, PageSpan
from p2pkv.adapters.sglang.pools import PoolView

Row = tuple[list[bytes], list[Any]]
"""The keys of a span's values, and their outcomes."""


class PageLookups:
    """Thread-safe. ``by_host`` returns True if pages are placed by host."""

    def __init__(
        self,
        cache: Cache,
        locator: PageLocator,
        notices: FailureLog,
        counters: SGLangCounters,
        by_host: Callable[[], bool],
    ) -> None:
        self._counters, self._disks = counters, DiskPrefetcher(cache)
        self._cache, self._locator, self._failure_log, self._by_host = (
            cache,
            locator,
            notices,
            by_host,
        )

    def find(
        self,
        view: PoolView,
        pages: Sequence[str],
        ahead: Sequence[str],
        wanted: Sequence[WantedPool],
        tokens_max: int | None,
    ) -> Hits:
        """Returns the longest prefix of ``pages`` that the KV pool and all ``wanted`` pools can
        serve."""
        if not (view.state.loads and pages):
            return hit_length.NOTHING
        policies = {KV: hit_length.ALL_PAGES} | {pool.name: pool.policy for pool in wanted}
        spans = {
            name: view.pools[name]
            .span(pages, ahead)
            ._replace(has_gaps=policy != hit_length.ALL_PAGES)
            for name, policy in policies.items()
            if name in view.pools
        }
        rows: dict[str, Row] = {}

        def fold_outcomes(of_pools: Iterable[list[Any]], length: int) -> Hits:
            there = {
                name: hit_length.whole([o is True for o in outcomes], len(span.pieces))
                for (name, span), outcomes in zip(spans.items(), of_pools, strict=True)
            }
            kv = there.get(KV, [view.has_empty_kv] * len(pages))
            return hit_length.fold(kv[:length], there, wanted)

        def fold(length: int) -> Hits:
            return fold_outcomes((outcomes for _, outcomes in rows.values()), length)

        def hit_of(of_pools: Iterable[list[Any]]) -> int:
            return fold_outcomes(of_pools, len(pages)).usable

        if not spans:
            return fold(len(pages))
        main = view.main if view.main in spans else next(iter(spans))
        each = len(spans[main].pieces)

        def prefetch_hit(on_disk: set[bytes], within: float | None) -> bool:
            """Returns False if the disk is too slow for the pages that it adds to the hit."""
            end = fold(self._cut(fold(len(pages)).usable, tokens_max)).usable
            start = hit_of(
                [key not in on_disk and o for key, o in zip(*row, strict=True)]
                for row in rows.values()
            )
            if start >= end:
                return True
            keys = [key for key in _keys_read(rows, wanted, len(pages), end) if key in on_disk]
            # The other ranks read their pieces from the same disk meanwhile.
            share = (end - start) / len(pages) * each / max(each, view.pools[main].pages.pieces)
            if not self._disks.prefetch(keys, budget_of_part(within, share)):
                self._counters.skip(NotLoaded.SLOWER, end - start)
                return False
            return True

        def look_up(within: float | None) -> Row:
            """Looks up all pools, but reports only the main pool, with pages beyond the hit as
            misses."""
            search, on_disk = (
                partial(self._look_up, list(spans.values()), within, hit_of),
                set[bytes](),
            )
            rows.update(zip(spans, search(left_on_disk=on_disk), strict=True))
            if on_disk and not prefetch_hit(on_disk, within):
                rows.update(zip(spans, search(skips_disks=True), strict=True))
            (keys, outcomes), end = rows[main], fold(len(pages)).usable * each
            rest = [False if outcome is True else outcome for outcome in outcomes[end:]]
            return keys, [True] * end + rest

        # SGLang repeats a missed lookup of a waiting request without a request id. The request's
        # last page therefore serves as its id, until that page is found or computed.
        outcomes = self._cache.exists_by(look_up, len(pages) * each, pages[-1])
        if (length := outcomes.count(True) // each) == len(pages):
            self._cache.finished(pages[-1])
        found, worth, length = fold(len(pages)), length, self._cut(length, tokens_max)
        self._counters.skip(NotLoaded.SLOWER, found.usable - worth)
        self._counters.skip(NotLoaded.TOO_LONG, worth - length)
        if length < found.usable:
            found = fold(length)
        read = _keys_read(rows, wanted, len(pages), found.usable)
        if read and not mark_keys(self._cache.client.router, read):
            self._cache.submit_prefetch(read)
        return found

    def _look_up(
        self,
        spans: Sequence[PageSpan],
        within: float | None,
        hit_of: Callable[[list[list[Any]]], int],
        **options: Any,
    ) -> list[Row]:
        if self._by_host():
            return self._locator.look_up(spans, within, hit_of, **options)
        keys = [span.hashed_keys() for span in spans]
        outcomes = iter(self._cache.present(list(chain(*keys)), **options))
        return [(some, list(islice(outcomes, len(some)))) for some in keys]

    def _cut(self, pages: int, tokens_max: int | None) -> int:
        """SGLang loads nothing of a hit that exceeds its host pool, so the hit is truncated."""
        page = self._locator.page_tokens
        if tokens_max is None or pages * page <= tokens_max:
            return pages
        warning = host_pool.cut_hit(pages * page, tokens_max // page * page)
        self._failure_log.report("lookup", "cut", warning)
        return tokens_max // page


def _keys_read(
    rows: Mapping[str, Row], wanted: Sequence[WantedPool], asked: int, length: int
) -> list[bytes]:
    """Returns the keys that a hit of ``length`` pages reads, after a lookup of ``asked`` pages."""
    needed = {pool.name: hit_length.needed(pool, length) for pool in wanted}
    read: list[bytes] = []
    for name, (keys, _) in rows.items():
        each = len(keys) // asked
        for page in needed.get(name, range(length)):
            read += keys[page * each : (page + 1) * each]
    return read
