"""Locates pages on the hosts that saved them, and chooses where new pages are saved.

This is SGLang's interface to ``adapters.placement``. A page is stored as one value (a *piece*) per
range of KV heads (a *shard*). SGLang's ranks do not coordinate their saves, so each shard of a
sequence is placed separately. Each shard therefore has its own directory entries, the records that
tell other hosts where it is. Engines of different tensor-parallel sizes share those entries if they
split pages into the same shards.
"""

from __future__ import annotations

import math
import sys
import threading
from binascii import hexlify
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress, groupby
from typing import Any, NamedTuple

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import BlockKeys, home_of
from p2pkv.adapters.placement.chains import BlockLocations, Chain
from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.placement.search_plan import Search
from p2pkv.adapters.reasons import NotSaved
from p2pkv.adapters.sglang.counters import SGLangCounters
from p2pkv.adapters.sglang.identity import names, page_hash, side_by_side
from p2pkv.adapters.sglang.options import BATCH_PAGES
from p2pkv.adapters.sglang.prompt_admission import RankDiskAdmission
from p2pkv.adapters.sglang.touches import RankTouches
from p2pkv.client_access import PromptSpan
from p2pkv.protocol.wire import Touching, TouchSpan

RUN_TOKENS = 1024
"""The approximate tokens per *run*: consecutive pages that share a hash tag, and so a node.
Changing it changes the keys of pages placed by host."""
REMEMBERED_MAX = 1 << 15
"""The capacity of the cache of recently used keys. Loading any other value needs a lookup first."""

PieceName = tuple[str, int, str]
"""The fingerprint's digest, the rank and the page."""


class PageSpan(NamedTuple):
    """Consecutive pages of one pool."""

    pieces: Sequence[BlockKeys]
    pages: Sequence[str]
    ahead: Sequence[str]
    """The pages before them, from the start of the sequence."""
    is_anchored: bool = True
    """False if ``ahead`` does not give the pages' position. They are then saved by hash."""
    has_gaps: bool = True
    """False if pages after a missing one are of no use."""

    def hashed_keys(self) -> list[bytes]:
        return names(self.pieces, self.pages, self.ahead)

    def piece_names(self) -> list[PieceName]:
        pieces: list[PieceName] = []
        for page in self.pages:
            pieces += [(piece.digest, piece.rank, page) for piece in self.pieces]
        return pieces


class _LastSeen(NamedTuple):
    key: bytes
    is_there: bool
    is_retained: bool = False
    """True if a retention hint expects the value under its default key on this host, so its save
    must not overflow to another host."""
    was_saved_before: bool = False
    """True if the value had already been saved once before the engine missed it or saved it
    again."""


_LastSeenOf = Callable[[Sequence[PieceName]], list[_LastSeen | None]]


def _start_of(span: PageSpan, run: int, runs_back: int) -> int:
    """Returns the first page of the run that is ``runs_back`` runs before the span's start."""
    return max(0, len(span.ahead) // run - runs_back) * run


class _SpanSearch:
    """One ``Search`` for each piece (shard) of a span's pages.

    Each covers only the end of the prefix, so a call's cost does not grow with the prompt length.
    """

    def __init__(
        self, span: PageSpan, run: int, runs_back: int, last_seen: _LastSeenOf, **more: Any
    ) -> None:
        start = _start_of(span, run, runs_back)
        cut = start - start % math.lcm(run, span.pieces[0].blocks_per_group)
        hashes = [page_hash(page) for page in (*span.ahead[cut:], *span.pages)]
        blocks = range(start - cut, len(hashes))
        self.positions = range(len(span.ahead) - cut, len(hashes))
        before = span._replace(pages=span.ahead[start - 1 : start] if start else ())
        seen = last_seen(before.piece_names()) or [None] * len(span.pieces)
        self.searches = [
            Search(
                Chain([piece], hashes, run),
                blocks,
                BlockLocations(),
                key_before=last.key if last else b"",
                has_gaps=span.has_gaps,
                hit_start=self.positions.start,
                **more,
            )
            for piece, last in zip(span.pieces, seen, strict=True)
        ]

    def keys(self, placer: Placer) -> list[bytes]:
        return side_by_side(placer.keys(s.chain, s.into, self.positions) for s in self.searches)

    def seen_pages(self) -> int:
        """Returns how many of the span's pages were saved before. This includes evicted pages,
        since directory entries outlast them."""
        known = self.searches[0].into
        return max(0, max([-1, *known.entries, *known.found]) + 1 - self.positions.start)

    def outcomes(self) -> list[Any]:
        columns = []
        for search in self.searches:
            found, errors = search.into.found, search.into.errors
            columns.append([at in found or errors.get(at, False) for at in self.positions])
        return side_by_side(columns)


class PageLocator:
    """Maps pages to store keys. Thread-safe. Lists are ordered by page and then by piece
    (shard)."""

    def __init__(self, cache: Cache, ttl_s: float | None, counters: SGLangCounters) -> None:
        self._cache, self._counters = cache, counters
        placer = partial(
            Placer, by_host=True, ttl_s=ttl_s, lost_entries=counters.count_lost_entries
        )
        self._placer, self._placer_of_retained = placer(cache), placer(cache, overflows=False)
        self.offers = RankDiskAdmission(self._placer.offers)
        self.touches = RankTouches(self._placer.toucher)
        self.page_tokens = 1
        """The number of tokens that one page hash covers, in all pools."""
        self._last_hit = ""
        """The last page of the previous lookup, if it was found. It identifies SGLang's next batch
        as a continuation of that hit."""
        self._lock = threading.Lock()
        self._seen: OrderedDict[PieceName, _LastSeen] = OrderedDict()

    @property
    def _run(self) -> int:
        return max(1, RUN_TOKENS // self.page_tokens)

    def _prepare(
        self, spans: Sequence[PageSpan], runs_back: int = 0, **more: Any
    ) -> tuple[list[_SpanSearch], list[Search]]:
        found = [_SpanSearch(span, self._run, runs_back, self._last_seen, **more) for span in spans]
        return found, [search for each in found for search in each.searches]

    def _find(
        self,
        spans: Sequence[PageSpan],
        runs_back: int = 0,
        *,
        own: int | None = None,
        **options: Any,
    ) -> list[_SpanSearch]:
        found, searches = self._prepare(spans, runs_back, own=own)
        self._placer.find(searches, **options)
        return found

    def look_up(
        self,
        spans: Sequence[PageSpan],
        compute_s: float | None = None,
        hit_of: Callable[[list[list[Any]]], int] | None = None,
        **options: Any,
    ) -> list[tuple[list[bytes], list[Any]]]:
        """Looks the spans up without marking them as used, and returns their keys and outcomes.

        A missing value gets its last known key. ``Placer.find`` gets the other arguments.
        ``hit_of`` returns the hit's pages for the spans' outcomes. With it, a lookup may end at the
        local nodes' shared indexes.
        """
        continues = bool(spans and spans[0].ahead and spans[0].ahead[-1] == self._last_hit)
        found, searches = self._prepare(spans, continues=continues)
        search = partial(self._placer.find, searches, compute_s=compute_s, **options)
        if hit_of and self._placer.reads_indexes(compute_s):
            self._find_local_first(
                spans[0].pages, searches, lambda: hit_of([f.outcomes() for f in found]), search
            )
        else:
            search()
        rows = [self._note_lookup(span, each) for span, each in zip(spans, found, strict=True)]
        self._last_hit = spans[0].pages[-1] if rows and rows[0][1][-1:] == [True] else ""
        return rows

    def _find_local_first(
        self,
        pages: Sequence[str],
        searches: Sequence[Search],
        hit: Callable[[], int],
        search: Callable[[], None],
    ) -> None:
        # Ranks must agree on where the hit ends, so the search does not stop at the first window.
        plans = self._placer.find_local(searches, lambda: False, trusts_recent=False, marks=False)
        local = hit()
        tail = (len(pages) - local) * self.page_tokens
        if tail and len(pages) == BATCH_PAGES:  # The prompt may continue in the next batch.
            tail = sys.maxsize
        if self._placer.skips_search(plans, tail, page_hash(pages[local - 1]) if local else b""):
            self._counters.count_unsearched(len(pages) - local)
            return
        search()
        if plans:
            is_foreign = self._placer.foreign_blocks(searches[0].into) > 0
            self._placer.note_search(tail, has_found=hit() > local, is_foreign=is_foreign)

    def _note_lookup(self, span: PageSpan, search: _SpanSearch) -> tuple[list[bytes], list[Any]]:
        saved_before, each = search.seen_pages(), len(span.pieces)
        if known := span.pages[:saved_before] or span.ahead:
            self._note_returned(known[-1])
        pieces, keys, outcomes = span.piece_names(), search.keys(self._placer), search.outcomes()
        seen = []
        for at, last in enumerate(self._last_seen(pieces)):
            if outcomes[at] is True:
                seen.append(_LastSeen(keys[at], True))
            else:
                key, is_retained = (last.key, last.is_retained) if last else (keys[at], False)
                seen.append(_LastSeen(key, False, is_retained, at < saved_before * each))
        self._remember(pieces, seen)
        return [each.key for each in seen], outcomes

    def _note_returned(self, page: str) -> None:
        self.offers.note_returned(page)
        self.touches.note_returned(page)

    def keys_to_load(self, span: PageSpan) -> list[bytes]:
        """Returns the keys that an earlier lookup found for these pages, and looks up any others.

        Remembered keys take precedence, because the span's position may be wrong: SGLang can skip a
        hit's first pages without adding them to the prefix. It can also load without a lookup.
        """
        seen = self._last_seen(span.piece_names())
        known = [last.key if last and last.is_there else b"" for last in seen]
        if all(known):
            return known
        return [
            old or new for old, new in zip(known, self.look_up([span], math.inf)[0][0], strict=True)
        ]

    def keys_to_retain(self, span: PageSpan) -> list[bytes]:
        """Returns the keys that the pages have, or will have when this engine has saved them."""
        (found,) = self._find([span])
        keys, there = found.keys(self._placer), [o is True for o in found.outcomes()]
        seen = [_LastSeen(key, hit, not hit) for key, hit in zip(keys, there, strict=True)]
        self._remember(span.piece_names(), seen)
        return keys

    def keys_to_save(self, span: PageSpan) -> tuple[list[bytes], list[bool]]:
        """Returns the keys, and for each whether its value is in memory already."""
        pieces = span.piece_names()
        seen = [last for last in self._last_seen(pieces) if last]
        self._cache.note_computed([last.key for last in seen])
        if span.is_anchored and (continued := self._continue_at_home(span, seen)):
            keys, outcomes = continued, [False] * len(pieces)
        elif span.is_anchored:
            is_retained = any(last.is_retained for last in seen)
            placer = self._placer_of_retained if is_retained else self._placer
            # New entries also cover the previous run.
            (found,) = self._find([span], runs_back=1, left_on_disk=(on_disk := set[bytes]()))
            if any(placer.waits_for_own_node(s.chain, s.into) for s in found.searches):
                self._counters.skip(NotSaved.OWN_NODE_AWAY, len(span.pages))
                return found.keys(placer), [True] * len(pieces)
            was_stored = len(seen) == len(pieces) and all(last.is_there for last in seen)
            errors = (outcome for outcome in found.outcomes() if type(outcome) is not bool)
            if was_stored and not placer.can_replace(errors):
                return [last.key for last in seen], [True] * len(seen)
            if known := found.seen_pages():
                self._note_returned(span.pages[known - 1])
            for search in found.searches:
                for at in placer.to_bring_home(search.into):
                    if at in found.positions:
                        del search.into.found[at]
                missing = [at for at in found.positions if at not in search.into.found]
                placer.place(search.chain, search.into, missing)
            keys = found.keys(placer)
            outcomes = [
                key not in on_disk and o for key, o in zip(keys, found.outcomes(), strict=True)
            ]
        else:
            keys = span.hashed_keys()
            outcomes = self._cache.present(keys, skips_disks=True)
        there = [outcome is True for outcome in outcomes]
        pairs = zip(keys, there, strict=True)
        self._remember(pieces, [_LastSeen(key, True, was_saved_before=was) for key, was in pairs])
        return keys, there

    def _continue_at_home(self, span: PageSpan, seen: Sequence[_LastSeen]) -> list[bytes]:
        """Fast path for a short span that extends a prefix stored on this host: places it without a
        lookup. Returns its keys, or an empty list if the fast path does not apply.

        Most saves qualify, since they add generated tokens or a next turn. If another host already
        has the same pages, they are stored twice.
        """
        if not span.ahead or len(span.pages) > self._run or self._cache.failing_nodes:
            return []
        if any(last.is_there or last.is_retained or last.was_saved_before for last in seen):
            return []
        count, each = len(span.ahead) - _start_of(span, self._run, 1), len(span.pieces)
        known = self._last_seen(span._replace(pages=span.ahead[-count:]).piece_names())
        keys = [last.key for last in known if last and last.is_there]
        if len(keys) < len(known) or any(last and last.was_saved_before for last in known[-each:]):
            return []
        if not all(self._placer.are_local(keys[-each:])):
            return []
        found = _SpanSearch(span, self._run, 1, self._last_seen)
        before = range(found.positions.start - count, found.positions.start)
        for piece, search in enumerate(found.searches):
            search.into.found.update(zip(before, map(home_of, keys[piece::each]), strict=True))
            self._placer.place(search.chain, search.into, found.positions)
        return found.keys(self._placer)

    def spans_to_offer(self, span: PageSpan, *, needs_all: bool) -> list[PromptSpan]:
        """Describes a sequence's stored pages for a disk admission request.

        With ``needs_all``, missing pages are included too, so that the nodes can detect the gap.
        """
        keys = [last.key for last in self._last_seen(span.piece_names()) if last and last.is_there]
        if len(keys) < len(span.pages) * len(span.pieces):
            (found,) = self._find([span._replace(has_gaps=not needs_all)])
            pairs = zip(found.keys(self._placer), found.outcomes(), strict=True)
            keys = [key for key, outcome in pairs if needs_all or outcome is True]
        by_tag: dict[bytes, list[bytes]] = {}
        for key in keys:
            by_tag.setdefault(key.partition(b"}")[0], []).append(key)
        return [PromptSpan(some[0], some[-1], some.copy) for some in by_tag.values()]

    def keys_to_touch(self, span: PageSpan, own: int) -> list[bytes]:
        """Returns the key of each value, or empty bytes if it is not known to be stored. The engine
        had the first ``own`` pages already."""
        keys = [last.key if last else b"" for last in self._last_seen(span.piece_names())]
        if all(keys) or span.has_gaps:
            return keys
        (found,) = self._find([span], own=own)
        pairs = zip(found.keys(self._placer), found.outcomes(), strict=True)
        return [key if outcome is True else b"" for key, outcome in pairs]

    def spans_to_touch(self, span: PageSpan, keys: Sequence[bytes], own: int) -> list[TouchSpan]:
        """Builds the recency update for the pages whose ``keys`` are known.

        The first ``own`` pages came from SGLang's cache. They are updated only if stored on this
        host, so that the node with a system prompt is not contacted for every request.
        """
        each, spans = len(span.pieces), list[TouchSpan]()
        tails = [hexlify(page_hash(page)) for page in span.pages]

        def kind(at: int) -> tuple[list[bytes], int, bool]:
            heads = [key.removesuffix(tails[at]) for key in keys[at * each : (at + 1) * each]]
            return list(filter(None, heads)), len(tails[at]), at < own

        for (heads, length, is_own), alike in groupby(range(len(tails)), kind):
            if is_own:  # A key's prefix contains the hash tag, which determines its node.
                heads = list(compress(heads, self._placer.are_local(heads)))
            if heads:
                joined = b"".join(tails[at] for at in alike)
                spans.append(TouchSpan(heads, joined, length, Touching.USED))
        return spans

    def last_key(self, span: PageSpan) -> bytes:
        """Returns the last known key of the span's first value, or else its hash-placed key."""
        last = self._last_seen(span.piece_names())[0]
        return last.key if last else span.hashed_keys()[0]

    def _last_seen(self, pieces: Sequence[PieceName]) -> list[_LastSeen | None]:
        with self._lock:
            return list(map(self._seen.get, pieces))

    def _remember(self, pieces: Sequence[PieceName], seen: Sequence[_LastSeen]) -> None:
        with self._lock:
            for name, last in zip(pieces, seen, strict=True):
                self._seen[name] = last
                self._seen.move_to_end(name)
            while len(self._seen) > REMEMBERED_MAX:
                self._seen.popitem(last=False)
