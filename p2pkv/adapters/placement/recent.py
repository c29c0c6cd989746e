"""Caches recent lookup results, so that a popular prefix is not looked up every time. Does no I/O.

An engine need not load the blocks that are in its own cache. It still looks them up in the store,
which protects the store's copies from eviction, and reveals lost copies that it should save again.
If it did so for every request, the node that holds a system prompt would be queried for every
request in the fleet.

Lookups therefore skip such blocks for ``KEPT_NS`` after they were found. This applies only to a
prefix of at least ``LOOKUP_KEYS_MAX`` keys, and to a shared prefix on another host.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from p2pkv.adapters.cache.bounds import LOOKUP_KEYS_MAX, REMEMBERED_MAX
from p2pkv.adapters.keys import HASHED, INTERIM_HOME_MIN
from p2pkv.adapters.placement.chains import BlockLocations, Chain
from p2pkv.adapters.placement.homes import OwnHomes
from p2pkv.adapters.placement.search_plan import Search
from p2pkv.clock import SECOND_NS

KEPT_NS = 30 * SECOND_NS
SHARED_LOOKUPS = 3
"""Blocks on another host count as a shared prefix once this many consecutive lookups have found
them."""

_Name = tuple[str, int, bytes]
_T = TypeVar("_T")


class _Run(NamedTuple):
    """The cached lookup result for a run, or for a prefix of the run."""

    until: int
    homes: list[int]
    entries: set[int]
    remote_lookups: int
    asked_by: tuple[int, bytes]
    """The length and last block name of the latest chain that found this run."""


class RecentRuns:
    """Remembers for ``KEPT_NS`` where lookups found each run of blocks. Not thread-safe."""

    def __init__(self) -> None:
        self._runs: OrderedDict[_Name, _Run] = OrderedDict()
        self._checked: OrderedDict[_Name, int] = OrderedDict()

    def note(self, search: Search, own: OwnHomes, now: int) -> None:
        """Notes the result of a search for a whole chain."""
        chain, blocks, found = search[:3]
        # Local results are cached only for chains that need more than one lookup message.
        is_long = blocks.stop * len(chain.shards) >= LOOKUP_KEYS_MAX
        for start in range(blocks.start - blocks.start % chain.run, blocks.stop, chain.run):
            homes = found.homes(range(start, min(blocks.stop, start + chain.run)))
            # This also excludes NOWHERE, which is greater than INTERIM_HOME_MIN.
            is_placed = HASHED < homes[0] < INTERIM_HOME_MIN
            is_remote = is_placed and own.bucket_of(chain.stem(start), homes[0]) is None
            # A remote shared prefix may stop in the middle of a run, so cache that part separately.
            lengths = {chain.run, homes.count(homes[0]) if is_remote else chain.run}
            for stop in (start + n for n in lengths if blocks.start < start + n <= blocks.stop):
                name, some = _name(chain, stop), homes[: stop - start]
                last = self._runs.pop(name, None)
                if (is_long or is_remote) and max(some) < INTERIM_HOME_MIN:
                    entries = found.entries.intersection(range(start, stop))
                    lookups = _lookups_of(last, chain, now) if is_remote else 0
                    queried_by = len(chain.names), chain.names[-1]
                    self._runs[name] = _Run(now + KEPT_NS, some, entries, lookups, queried_by)
        _trim(self._runs, lambda run: run.until <= now)

    def known_prefix(self, chain: Chain, own: int, into: BlockLocations, now: int) -> int:
        """Copies the cached results for a chain's prefix to ``into``, and returns its length.

        Only the first ``own`` blocks, which are in the engine's own cache, can skip the lookup.
        """
        homes, entries, shared = self._prefix(chain, own, now)
        known = len(homes) - len(homes) % chain.run
        known = max(known if known * len(chain.shards) >= LOOKUP_KEYS_MAX else 0, shared)
        into.found.update(enumerate(homes[:known]))
        into.entries.update(at for at in entries if at < known)
        return known

    def shared_blocks(self, chain: Chain, own: int, now: int) -> int:
        """Returns how many of the first ``own`` blocks are a shared prefix on another host."""
        return self._prefix(chain, own, now)[2]

    def _prefix(self, chain: Chain, own: int, now: int) -> tuple[list[int], set[int], int]:
        """Returns the cached prefix's homes and directory entries, and how much of it is shared."""
        homes: list[int] = []
        entries: set[int] = set()
        own, shared = min(own, len(chain.names)), 0
        while self._runs and not len(homes) % chain.run:
            stops = range(min(own, len(homes) + chain.run), len(homes), -1)
            runs = (self._runs.get(_name(chain, stop)) for stop in stops)
            if not (run := next((run for run in runs if run and now < run.until), None)):
                break
            homes += run.homes
            entries |= run.entries
            if run.remote_lookups >= SHARED_LOOKUPS:
                shared = len(homes)
        return homes, entries, shared

    def is_due(self, chain: Chain, run: range, now: int) -> bool:
        """Rate-limits directory reads: returns True at most once per ``KEPT_NS`` for each run."""
        name = _name(chain, run.stop)
        if now < self._checked.get(name, now):
            return False
        self._checked[name] = now + KEPT_NS
        self._checked.move_to_end(name)
        _trim(self._checked, lambda until: until <= now)
        return True


def _trim(table: OrderedDict[_Name, _T], has_expired: Callable[[_T], bool]) -> None:
    while table and (len(table) > REMEMBERED_MAX or has_expired(next(iter(table.values())))):
        table.popitem(last=False)


def _lookups_of(run: _Run | None, chain: Chain, now: int) -> int:
    """Returns a run's incremented lookup count. A conversation's next turn does not count."""
    if run is None or run.until <= now:
        return 1
    length, last = run.asked_by
    return run.remote_lookups + (length >= len(chain.names) or chain.names[length - 1] != last)


def _name(chain: Chain, stop: int) -> _Name:
    return chain.shards[0].digest, chain.shards[0].rank, chain.names[stop - 1]
