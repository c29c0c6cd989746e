"""Executes a lookup, which finds the nodes that store a sequence's blocks.

A lookup may take several round trips, which share one time budget: ``lookup_timeout_s`` per
``LOOKUP_KEYS_MAX`` keys. If blocks are placed by host, it queries the local nodes first, and then
reads directory entries, which point to blocks on other hosts. ``search_plan.py`` decides what to
query, and this module sends the requests on behalf of ``Placer``. A query that the local nodes'
shared indexes can resolve needs no request.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress, filterfalse, islice
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.bounds import LOOKUP_KEYS_MAX
from p2pkv.adapters.cache.cost_model import MARGIN_S
from p2pkv.adapters.cache.outcomes import NotAsked
from p2pkv.adapters.keys import HASHED, INTERIM_HOME_MIN
from p2pkv.adapters.placement.chains import spare_keys
from p2pkv.adapters.placement.directory import NOWHERE, RUNS_BACK, DirectoryEntry, cut_at_runs
from p2pkv.adapters.placement.homes import OwnHomes
from p2pkv.adapters.placement.local_index import states_of
from p2pkv.adapters.placement.search_plan import BlockQuery, Search, SearchPlan
from p2pkv.client_access import ASK, NOT_IN_MEMORY, THERE
from p2pkv.errors import DeadlineExceeded, P2PKVError

ENTRIES_PART = 0.4
"""A directory read may use this fraction of the lookup's remaining time. If one node is
unresponsive, that leaves time to follow the entries that the other nodes have returned.
"""
GUESSING_PASSES = 2
"""Only the first of the ``_passes`` guess where blocks are. The last follows directory entries."""


class NotAwaited(P2PKVError):
    """A remote host did not respond within the time to compute the blocks. Not a node failure."""


class BlockFinder:
    """Executes one lookup's block queries and directory reads.

    ``options`` are passed to ``Cache.present``. The callback ``to_check`` may select a run of
    consecutive local blocks. The lookup then reads their directory entries, only to protect those
    entries from eviction.
    """

    def __init__(
        self,
        cache: Cache,
        own: OwnHomes,
        options: dict[str, Any],
        to_check: Callable[[SearchPlan], range | None],
    ) -> None:
        self.plans: list[SearchPlan] = []
        self._cache = cache
        self._own = own
        self._options = options
        self._to_check = to_check
        self._left_s = cache.config.lookup_timeout_s
        """The lookup's remaining time budget. Only waiting for nodes is deducted."""
        self._elsewhere_s = math.inf
        """The remaining time budget for remote hosts, based on the time to recompute."""
        self._failed: list[tuple[BlockQuery, list[int]]] = []

    def find_hashed(self, searches: Sequence[Search]) -> None:
        queries: list[BlockQuery] = []
        for search in searches:
            plan, runs = SearchPlan(search, self._own), cut_at_runs(search.blocks, search.chain.run)
            queries += [BlockQuery(plan, run.start, run.stop, HASHED) for run in runs]
        self._run_queries(queries)

    def find(
        self, searches: Sequence[Search], has_hit: Callable[[], bool] | None, compute_s: float
    ) -> None:
        """Locates blocks that are placed by host. See ``Placer.find`` for the arguments."""
        leading = self._search([search for search in searches if not search.has_gaps], compute_s)
        with_gaps = [search for search in searches if search.has_gaps]
        if leading and with_gaps:
            self._search_at_end(with_gaps, leading, has_hit, compute_s)
        else:
            self._search(with_gaps, compute_s)
        for (plan, _, _, home, _), blocks in self._failed:
            named = (at for at in blocks if home != HASHED and home in plan.named_homes(at))
            plan.search.into.unanswered.update(dict.fromkeys(islice(named, 1), home))
        if any(map(_has_stale_entries, searches)):
            for search in searches:
                search.into.was_saved_before = True

    def find_local(self, searches: Sequence[Search], has_hit: Callable[[], bool]) -> bool:
        """Works like ``find``, but reads only the shared indexes, and so never blocks.

        Returns False if an index could not be used.
        """
        is_usable = self._search_indexes([search for search in searches if not search.has_gaps])
        with_gaps = [search for search in searches if search.has_gaps]
        if not (is_usable and self.plans and with_gaps):
            return is_usable and self._search_indexes(with_gaps)
        for some in islice(_passes(with_gaps, self.plans), GUESSING_PASSES):
            if not self._search_indexes(some):
                return False
            if has_hit():
                break
        return True

    def _search_indexes(self, searches: Sequence[Search]) -> bool:
        plans = [SearchPlan(search, self._own) for search in searches]
        self.plans += plans
        while queries := [query for plan in plans for query in plan.on_this_host(in_full=True)]:
            states = b"".join(self._read_indexes(queries))
            if ASK in states or THERE not in states:
                return ASK not in states
        return True

    def read_entries(self, searches: Sequence[Search]) -> None:
        """Reads the directory entries of the searches, each of which covers one run."""
        self.plans = [SearchPlan(search, self._own) for search in searches]
        self._read({plan: [plan.search.blocks] for plan in self.plans})

    def read_middle(self, search: Search) -> None:
        """Reads the directory entries of the first run after the chain's midpoint.

        Disk admission uses them to determine whether over half of the prompt was saved before.
        """
        blocks, length = search.blocks, search.chain.run
        start = (blocks.stop // 2 // length + 1) * length
        if max([blocks.start, *search.into.entries]) < start < blocks.stop:
            run = range(start, min(blocks.stop, start + length))
            self._read({SearchPlan(search._replace(blocks=run), self._own): [run]})

    def _search(
        self,
        searches: Sequence[Search],
        compute_s: float,
        has_hit: Callable[[], bool] | None = None,
        *,
        guesses: bool = True,
    ) -> list[SearchPlan]:
        plans = [SearchPlan(search, self._own, guesses=guesses) for search in searches]
        self.plans += plans
        self._elsewhere_s, is_first_read = math.inf, True
        self._query_this_host(plans)
        if plans and compute_s < math.inf:
            extends_hit = has_hit and has_hit()
            rest = max(plan.rest_after_found if extends_hit else plan.rest for plan in plans)
            self._elsewhere_s = rest * compute_s + MARGIN_S
        while self._elsewhere_s > 0 and self._left_s > 0:
            if queries := [query for plan in plans for query in plan.elsewhere()]:
                self._run_queries(queries)
            else:
                check = self._to_check if is_first_read else lambda _: None
                runs = {plan: plan.runs_to_read(check(plan)) for plan in plans}
                if any(runs.values()):
                    self._read(runs)
                elif queries := [query for plan in plans for query in plan.superseded()]:
                    self._run_queries(queries)
                else:
                    return plans
                is_first_read = False
            self._query_this_host(plans)
        for plan in plans:
            plan.give_up(self._too_late)
        return plans

    def _search_at_end(
        self,
        searches: Sequence[Search],
        leading: Sequence[SearchPlan],
        has_hit: Callable[[], bool] | None,
        compute_s: float,
    ) -> None:
        """Searches for sliding-window blocks and recurrent states, until they complete a hit.

        The search starts where the prefix hit of the ``leading`` (full-attention) chains stops, and
        proceeds backwards.
        """
        is_hashed = any(HASHED in plan.search.into.found.values() for plan in leading)
        for search in searches:  # Windows from ``find_local`` would hide a longer hit.
            search.into.found.clear()
        beside = leading[0].remote_end
        for step, some in enumerate(_passes(searches, leading)):
            if step < GUESSING_PASSES:
                some = [search._replace(beside=beside) for search in some]
            guesses = step < GUESSING_PASSES or is_hashed or has_hit is None
            self._search(some, compute_s, has_hit, guesses=guesses)
            if has_hit and has_hit():
                return

    # -- the deadline

    @property
    def _too_late(self) -> P2PKVError:
        if self._left_s > 0:
            return NotAwaited("computing the rest is faster than waiting for another host")
        return DeadlineExceeded("the nodes did not respond within lookup_timeout_s")

    def _round_trip(
        self, call: Callable[..., list[Any]], keys: list[bytes], part: float = 1.0
    ) -> list[Any]:
        """Runs a call within the fraction ``part`` of the remaining time. Returns the outcomes."""
        has_short_timeout = self._elsewhere_s < self._left_s and not all(self._cache.host.has(keys))
        timeout = self._elsewhere_s if has_short_timeout else self._left_s
        if timeout <= 0 or not keys:
            return [self._too_late] * len(keys)
        began = time.perf_counter()
        outcomes = call(keys, timeout=min(timeout, part * self._left_s))
        # The timeout applies per LOOKUP_KEYS_MAX keys, so deduct only the mean time per batch.
        waited_s = (time.perf_counter() - began) / math.ceil(len(keys) / LOOKUP_KEYS_MAX)
        self._left_s -= waited_s
        if not has_short_timeout:
            return outcomes
        self._elsewhere_s -= waited_s
        if DeadlineExceeded not in map(type, outcomes):
            return outcomes
        error = self._too_late
        return [error if type(outcome) is DeadlineExceeded else outcome for outcome in outcomes]

    # -- blocks

    def _query_this_host(self, plans: Sequence[SearchPlan]) -> None:
        while queries := [query for plan in plans for query in plan.on_this_host()]:
            if self._cache.client.router.published:
                pairs = zip(queries, self._read_indexes(queries), strict=True)
                unknown = {ASK} if self._options.get("skips_disks") else {ASK, NOT_IN_MEMORY}
                queries = [query for query, states in pairs if not unknown.isdisjoint(states)]
            if queries:
                self._run_queries(queries)

    def _read_indexes(self, queries: Sequence[BlockQuery]) -> list[bytes]:
        """Records the queries' hits in local memory, and returns the states of their blocks."""
        spans, marks = [query.span() for query in queries], bool(self._options.get("prefetch"))
        rows = states_of(self._cache.client.router, spans, marks=marks)
        for query, states in zip(queries, rows, strict=True):
            if THERE in states:
                blocks: Sequence[int] = range(query.start, query.stop)
                if states.count(THERE) < len(states):
                    blocks = list(compress(blocks, map(THERE.__eq__, states)))
                _note_found(query, blocks)
                query.plan.note_hit(query)
        return rows

    def _run_queries(self, queries: Sequence[BlockQuery]) -> None:
        keys: list[bytes] = []
        parts: list[slice] = []
        for query in queries:
            begin = len(keys)
            keys += query.keys()
            parts.append(slice(begin, len(keys)))
        on_disk = self._options.get("left_on_disk")
        outcomes = self._round_trip(partial(self._cache.present, **self._options), keys)
        for query, part in zip(queries, parts, strict=True):
            self._note(query, outcomes[part])
            if on_disk:
                _note_on_disk(query, list(map(on_disk.__contains__, keys[part])))

    def _note(self, query: BlockQuery, outcomes: list[Any]) -> None:
        """Records a query's hits and errors. A block is found only if all its shards are."""
        into, blocks = query.plan.search.into, range(query.start, query.stop)
        hits, shards = outcomes.count(True), len(outcomes) // len(blocks)
        if hits and not query.first_shard_only:
            whole = list(blocks)
            if hits < len(outcomes):
                counts = (
                    outcomes[i : i + shards].count(True) for i in range(0, len(outcomes), shards)
                )
                whole = list(compress(blocks, (count == shards for count in counts)))
            _note_found(query, whole)
        if hits:
            query.plan.note_hit(query)
        if hits + outcomes.count(False) < len(outcomes):
            failed = {blocks[i // shards]: o for i, o in enumerate(outcomes) if type(o) is not bool}
            into.errors.update({at: error for at, error in failed.items() if at not in into.found})
            self._failed.append((query, list(failed)))

    # -- entries

    def _read(self, wanted: dict[SearchPlan, list[range]]) -> None:
        keys: list[bytes] = []
        doubled: list[int] = []
        for plan, runs in wanted.items():
            for run in runs:
                doubled += range(len(keys), len(keys) + len(run)) if plan.needs_spares(run) else ()
                keys += plan.search.chain.entry_keys(run)
        table = self._cache.client.router.table
        spares = spare_keys([keys[i] for i in doubled], table) if table else []
        values = self._round_trip(self._cache.peek, keys + spares, ENTRIES_PART)
        for i, spare in zip(doubled, values[len(keys) :], strict=False):
            if type(spare) is bytes and type(values[i]) is not bytes:
                values[i] = spare
        rest = iter(values)
        for plan, runs in wanted.items():
            read = {run: dict(zip(run, rest, strict=False)) for run in runs}
            if read:
                _note_entries(plan, read)


def _note_found(query: BlockQuery, blocks: Sequence[int]) -> None:
    into = query.plan.search.into
    into.found.update(dict.fromkeys(filterfalse(into.found.__contains__, blocks), query.home))
    for at in blocks if into.errors else ():
        into.errors.pop(at, None)


def _note_on_disk(query: BlockQuery, of_keys: list[bool]) -> None:
    into, blocks = query.plan.search.into, range(query.start, query.stop)
    of_blocks = map(any, zip(*[iter(of_keys)] * (len(of_keys) // len(blocks)), strict=True))
    into.on_disk.update(
        at for at in compress(blocks, of_blocks) if into.found.get(at) == query.home
    )


def _note_entries(plan: SearchPlan, read: dict[range, dict[int, Any]]) -> None:
    into, now_ns = plan.search.into, time.time_ns()
    responded, entries = dict.fromkeys(read, True), {}
    for run, values in read.items():
        for at, value in values.items():
            if type(value) is bytes:
                into.entries.add(at)
                if entry := DirectoryEntry.decode(value):
                    entries[at] = entry
            elif value is not None:
                responded[run] = False
                # A timed-out directory read is not an error, since the following runs' entries also
                # record these blocks' locations.
                if type(value) is NotAsked and at not in into.found:
                    into.errors.setdefault(at, value)
    into.newest_ns = max([into.newest_ns, *[entry.written_ns for entry in entries.values()]])
    into.read = into.read | entries
    into.announced.update(at for at, entry in entries.items() if entry.announces(now_ns))
    plan.note_entries(responded, entries)


def _passes(searches: Sequence[Search], leading: Sequence[SearchPlan]) -> Iterator[list[Search]]:
    """Splits the searches for windows and states into passes, from the end of the hit backwards.

    The first covers the hit's last runs. The second goes back RUNS_BACK more runs, for large
    windows. The third covers the rest, for a prompt that diverges from another prompt at a position
    without a saved window.
    """
    parts = [_tail(search, leading) for search in searches]
    for runs in (RUNS_BACK, sys.maxsize, 0):
        pairs = list(zip(searches, parts, strict=True))
        yield [search._replace(blocks=part) for search, part in pairs]
        parts = [
            range(max(s.blocks.start, part.start - runs * s.chain.run), part.start)
            for s, part in pairs
        ]


def _tail(search: Search, leading: Sequence[SearchPlan]) -> range:
    """Returns the blocks of ``search`` in the last runs of the ``leading`` chains' hit."""
    # The chains may have blocks of different sizes, so each end is known only to within a block.
    length, run = len(search.chain.names), search.chain.run
    ends = [(plan.end_of_hit, len(plan.search.chain.names)) for plan in leading]
    low = min(end * length // (of + 1) for end, of in ends)
    high = max((end + 1) * (length + 1) // max(1, of) for end, of in ends)
    return range(max(search.blocks.start, (low // run - 1) * run), min(search.blocks.stop, high))


def _has_stale_entries(search: Search) -> bool:
    """Returns True if a directory entry was read for a block that needs to be saved again.

    Such a block is missing, or was saved remotely while its writer's local node was unavailable.
    """
    known = search.into
    unannounced = known.entries - known.announced
    return any(known.found.get(at, NOWHERE) >= INTERIM_HOME_MIN for at in unannounced)
