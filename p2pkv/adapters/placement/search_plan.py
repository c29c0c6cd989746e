"""Plans the queries with which a lookup locates the blocks of one sequence (a *chain*).

Blocks are stored in *runs* of consecutive blocks. A run's keys contain a number chosen by the
writer, the *home*, which selects the node. A reader must either guess the home or read it from a
*directory entry*, a small value that the writer has stored. ``lookup.py`` sends the queries.

A conversation normally stays on one node, and mostly in one bucket, so a run's home can usually be
guessed from the previous run. Directory entries are therefore needed only where a hit begins,
changes nodes or ends. A lookup repeats these steps:

1. Query the guessed homes on this host. If a block is stored both here and on another host, for
   example after a restart of the local node, the remote copy is not queried, and is eventually
   evicted.
2. Read the directory entries of the first runs with missing blocks (*gaps*). For the run in which
   the hit stops, also read the entries' spare copies, which are on another node. Also try the keys
   that these runs would have if placed by hash, without a home. Those keys are on the same nodes as
   the entries. Look for sliding windows and recurrent states on the node of the full-attention
   hit's last block too, since their entries are rarely read, and so are evicted before them.
3. Query the homes that the entries point to, and guess the following runs from there.

As a last resort, it queries the homes in older entries that newer ones contradict.

A guess is normally tested with one block, and the run's other blocks are queried only if that one
is found. On this host, the first ``NEAR_RUNS`` runs from a gap are queried in full, and so are all
runs if the query needs no message.

Does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import filterfalse, islice
from typing import NamedTuple

from p2pkv.adapters.keys import HASHED, home_of
from p2pkv.adapters.placement.chains import BlockLocations, Chain
from p2pkv.adapters.placement.directory import (
    RUNS_BACK,
    DirectoryEntry,
    Lead,
    all_leads,
    cut_at_runs,
    leads,
)
from p2pkv.adapters.placement.homes import HOMES, OwnHomes, bucket_of_home, homes_behind
from p2pkv.adapters.placement.local_index import Span
from p2pkv.clock import SECOND_NS
from p2pkv.errors import P2PKVError
from p2pkv.ring import bucket_of

NEAR_RUNS = 2
"""The number of runs, starting at the first missing block, that are searched in full. With two, the
loss of a single directory entry does not hide the hit.
"""
GUESSES_PER_HIT = 8
"""For each run found so far, the search guesses the locations of this many more runs ahead."""
NEAR_READS = 2
"""After this many rounds of directory reads, the hit is assumed to span many hosts. Entries are
then read along the whole chain, which is faster than one round trip per host.
"""
ENTRY_SETTLED_NS = 60 * SECOND_NS
"""A host redirects a directory entry to its own copy only if the entry is at least this old.
Otherwise hosts with copies of a shared prefix would overwrite each other's entries at every lookup.
"""


class RunLocation(NamedTuple):
    bucket: int
    home: int


_HASHED = RunLocation(-1, HASHED)


class Search(NamedTuple):
    """A search for some blocks of a chain."""

    chain: Chain
    blocks: range
    into: BlockLocations
    own: int | None = None
    """The number of leading blocks in the engine's own cache. Only for whole-chain searches."""
    key_before: bytes = b""
    """The key of the block before ``blocks``, if that is known and ``into`` does not have it."""
    has_gaps: bool = False
    """True if blocks are usable even when earlier blocks are missing, as with a sliding window."""
    continues: bool = False
    """True if the same lookup has just found ``key_before``."""
    hit_start: int = 0
    """The first block that the caller needs. Earlier blocks only help to locate later blocks."""
    beside: RunLocation | None = None
    """Where the full-attention hit ends, if that is on another host. Its node is queried too."""


class BlockQuery(NamedTuple):
    """Queries whether consecutive blocks of one run are in one home."""

    plan: SearchPlan
    start: int
    stop: int
    home: int
    first_shard_only: bool = False

    def keys(self) -> list[bytes]:
        chain = self.plan.search.chain
        if self.first_shard_only:
            chain = chain._replace(shards=chain.shards[:1])
        return chain.keys(self.start, self.stop, self.home)

    def span(self) -> Span:
        chain = self.plan.search.chain
        return chain.prefixes(self.start, self.home), chain.names[self.start : self.stop]


class SearchPlan:
    """Generates a search's queries without repeats, based on the results so far in ``into``.

    In this class, a *run* is a range of block positions, clipped to the search's ``blocks``.
    """

    def __init__(self, search: Search, own: OwnHomes, *, guesses: bool = True) -> None:
        self.search = search
        self._own = own
        self._guesses = guesses
        self._runs = list(cut_at_runs(search.blocks, search.chain.run))
        self._missing: dict[range, list[int]] = {}
        """The blocks that were not found, for each run that has any."""
        self._hits: dict[range, list[int]] = {}
        """For each run, the homes in which any of its blocks were found, in discovery order."""
        self._queried: dict[tuple[range, int, bool], list[range]] = defaultdict(list)
        self._entries: dict[int, DirectoryEntry] = {}
        self._leads: dict[range, list[Lead]] = {}
        self._read: dict[range, bool] = {}
        """For each run whose entries were requested, whether their node responded."""
        self._reads = 0
        self._end_at_read = -1
        """The value of ``end_of_hit`` at the last directory read, to detect progress."""
        self._stems: dict[range, bytes] = {}
        self._first_homes: dict[range, int] = {}
        found = search.into.found  # It may have the results of the local indexes.
        for run in self._runs:
            homes = dict.fromkeys(map(found.get, run)) if found else {None: None}
            if None in homes:
                self._missing[run] = list(filterfalse(found.__contains__, run))
            if hits := [home for home in homes if home is not None]:
                self._hits[run] = hits

    def _stem(self, run: range) -> bytes:
        if run not in self._stems:
            self._stems[run] = self.search.chain.stem(run.start)
        return self._stems[run]

    def _first(self, run: range) -> int:
        if run not in self._first_homes:
            self._first_homes[run] = self._own.first(self.search.chain, run.start)
        return self._first_homes[run]

    def _home_in(self, run: range, bucket: int) -> int:
        return self._own.home_in(bucket, self._stem(run))

    def _behind(self, run: range, place: RunLocation) -> list[int]:
        return homes_behind(place.bucket, place.home, self._stem(run), self._own.table)

    def _run_of(self, position: int) -> range:
        length = self.search.chain.run
        return self._runs[position // length - self.search.blocks.start // length]

    def _place(self, run: range, home: int) -> RunLocation:
        if home == HASHED or self._own.table is None:
            return _HASHED
        return RunLocation(bucket_of_home(self._stem(run), home, self._own.table), home)

    def _is_here(self, run: range, home: int) -> bool:
        return self._own.bucket_of(self._stem(run), home) is not None

    # -- results

    def note_hit(self, query: BlockQuery) -> None:
        """Updates the plan after a query had hits. They must already be in ``search.into``."""
        run, found = self._run_of(query.start), self.search.into.found
        if query.home not in self._hits.setdefault(run, []):
            self._hits[run].append(query.home)
        if missing := list(filterfalse(found.__contains__, run)):
            self._missing[run] = missing
        else:
            self._missing.pop(run, None)

    def note_entries(self, read: Mapping[range, bool], found: Mapping[int, DirectoryEntry]) -> None:
        self._read.update(read)
        self._reads, self._end_at_read = self._reads + 1, self.end_of_hit
        if not found:
            return
        self._entries.update(found)
        blocks, length = self.search.blocks, self.search.chain.run
        self._leads = {}
        if self._missing:
            end = min(blocks.stop, (max(self._entries) // length + 1) * length)
            for lead in leads(self._entries, range(next(iter(self._missing)).start, end), length):
                if lead.homes:
                    self._leads.setdefault(self._run_of(lead.start), []).append(lead)

    def named_homes(self, position: int) -> tuple[int, ...]:
        """Returns the homes in which entries expect a block that was not found."""
        some = self._leads.get(self._run_of(position), ())
        return next((lead.homes for lead in some if lead.start <= position < lead.stop), ())

    @property
    def end_of_hit(self) -> int:
        """Returns the first missing block after the engine's cached blocks."""
        own = self.search.own or self.search.hit_start
        gaps = (at for missing in self._missing.values() for at in missing if at >= own)
        return next(gaps, self.search.blocks.stop)

    @property
    def remote_end(self) -> RunLocation | None:
        """Returns the location of the hit's last block, if that has a home on another host."""
        last, table = self.end_of_hit - 1, self._own.table
        if table is None or (home := self.search.into.found.get(last, HASHED)) == HASHED:
            return None
        bucket = bucket_of_home(self.search.chain.stem(last), home, table)
        return None if table.owner(bucket) in self._own.nodes else RunLocation(bucket, home)

    @property
    def rest(self) -> float:
        """Returns the fraction of the wanted blocks that is computed unless more is found."""
        search, length = self.search, len(self.search.chain.names)
        end = (search.own or search.hit_start) if search.has_gaps else self.end_of_hit
        return max(0, length - end) / max(1, length - search.hit_start)

    @property
    def rest_after_found(self) -> float:
        """Like ``rest``, but only for the blocks after the last window or state that was found."""
        search = self.search
        after = search.blocks.stop - 1 - max(search.into.found, default=-1)
        return min(self.rest, max(0, after) / max(1, len(search.chain.names) - search.hit_start))

    def give_up(self, error: P2PKVError) -> None:
        """Records ``error`` for the first missing blocks, so that they are not definite misses."""
        for missing in islice(self._missing.values(), 1):
            for at in {missing[0], self.end_of_hit} - {self.search.blocks.stop}:
                self.search.into.errors.setdefault(at, error)

    def _near(self, count: int = NEAR_RUNS, *, with_whole: bool = False) -> list[range]:
        """Returns the incomplete runs among the ``count`` runs that start at each of two gaps.

        The gaps are the first missing block, and the first missing block beyond the engine's own
        cache. A search with ``has_gaps`` gets all incomplete runs. ``with_whole`` adds the complete
        ones among them, whose entries also record the blocks before them.
        """
        search, missing = self.search, self._missing
        if search.has_gaps or not missing:
            return list(missing)
        gaps = {next(iter(missing)).start, self.end_of_hit}
        starts = (
            at + i * search.chain.run - (at % search.chain.run if i else 0)
            for at in sorted(gaps)
            for i in range(count)
        )
        runs = dict.fromkeys(self._run_of(at) for at in starts if at < search.blocks.stop)
        return [run for run in runs if with_whole or run in missing]

    # -- blocks

    def _within_reach(self, near: Iterable[range]) -> list[range]:
        """Returns the runs from the one before the first gap to the guessing horizon, which grows
        with the number of hits."""
        last = max(run.start for run in (*near, *self._hits, *self._leads))
        end = last + GUESSES_PER_HIT * len(self._hits) * self.search.chain.run
        gap = next(iter(self._missing)).start
        return [run for run in self._runs if gap <= run.stop and run.start <= end]

    def on_this_host(self, *, in_full: bool = False) -> Iterator[BlockQuery]:
        """Yields the queries for local nodes. With ``in_full``, likely guesses need no test."""
        if not (self._missing and self._own.nodes):
            return
        near, bucket = set(self._near()), self.own_bucket_before
        for run in self._within_reach(near):
            known = [home for home in self._known_homes(run) if self._is_here(run, home)]
            if run in self._missing:
                yield from self._for_known(run, known)
                if self._guesses:
                    follows = HASHED if bucket is None else self._home_in(run, bucket)
                    is_likely = in_full and follows != HASHED and run not in near
                    first = HASHED if is_likely else self._first(run)
                    homes = [home for home in (follows, first) if home != HASHED]
                    yield from self._for_guesses(run, homes, is_near=is_likely or run in near)
                    known = known or homes[:1]
            if known:
                bucket = self._place(run, known[-1]).bucket

    @property
    def own_bucket_before(self) -> int | None:
        """Returns the bucket of the block before the search's, if that is on this host."""
        search = self.search
        if (home := search.into.found.get(search.blocks.start - 1)) is not None:
            return self._own.bucket_of(search.chain.stem(search.blocks.start - 1), home)
        return self._own.bucket_of_key(search.key_before) if search.key_before else None

    def elsewhere(self) -> Iterator[BlockQuery]:
        """Yields the queries for remote nodes.

        Only nodes indicated by this lookup's own hits and directory reads are queried. This keeps
        load off the node that holds a shared system prompt.
        """
        if not self._missing:
            return
        near, before = self._near(), self._place_before()
        for run in self._within_reach(near):
            known = self._known_homes(run)
            if missing := self._missing.get(run):
                yield from self._for_known(run, known)
                if before and self._guesses:
                    homes = [HASHED] if before == _HASHED else self._behind(run, before)
                    yield from self._for_guesses(run, homes, is_near=False)
                    known = known or homes[:1]
                if self._read.get(run) and self._guesses:
                    yield from self._new(run, missing, HASHED, first_shard_only=True)
                    if beside := self.search.beside:
                        first_home = self._behind(run, beside)[-1:]
                        yield from self._for_guesses(run, first_home, is_near=True)
            if known:
                is_own = known[-1] in HOMES and self._is_here(run, known[-1])
                before = None if is_own else self._place(run, known[-1])

    def superseded(self) -> Iterator[BlockQuery]:
        """Yields the queries for the homes in older entries, where the newest one was wrong.

        An entry repeats what its writer found when its request began. Those blocks may since have
        been evicted, and saved elsewhere by a request whose entries are older.
        """
        runs = self._near(1) if len(self._entries) > 1 else ()
        for blocks, home in all_leads(self._entries, self.search.chain.run) if runs else ():
            for run in runs:
                overlaps = blocks.start < run.stop and run.start < blocks.stop
                if overlaps and home not in self._hits.get(run, ()):
                    some = set(self._missing[run]).intersection(blocks)
                    for lead in self._leads.get(run, ()):
                        some -= set(range(lead.start, lead.stop) if home in lead.homes else ())
                    yield from self._new(run, sorted(some), home)

    def _place_before(self) -> RunLocation | None:
        key, table = self.search.key_before, self._own.table
        if not (self.search.continues and key and table) or self.own_bucket_before is not None:
            return None
        home = home_of(key)
        return _HASHED if home == HASHED else RunLocation(bucket_of(key, table.bucket_count), home)

    def _known_homes(self, run: range) -> list[int]:
        """Returns a run's homes from hits and directory entries. The last one seeds guesses."""
        if run not in self._missing:
            return [self.search.into.found[run[-1]]]
        named = [home for lead in self._leads.get(run, ()) for home in reversed(lead.homes)]
        return [*self._hits.get(run, ()), *named]

    def _for_known(self, run: range, homes: list[int]) -> Iterator[BlockQuery]:
        missing = self._missing[run]
        for lead in self._leads.get(run, ()):
            some = [at for at in missing if lead.start <= at < lead.stop]
            for home in filter(homes.__contains__, lead.homes):
                yield from self._new(run, some, home)
        for home in filter(homes.__contains__, self._hits.get(run, ())):
            yield from self._new(run, missing, home)

    def _for_guesses(
        self, run: range, homes: Iterable[int], *, is_near: bool
    ) -> Iterator[BlockQuery]:
        missing = self._missing[run]
        for home in homes:
            yield from self._new(run, missing if is_near else missing[:1], home)

    def _new(
        self, run: range, blocks: list[int], home: int, *, first_shard_only: bool = False
    ) -> Iterator[BlockQuery]:
        first_shard_only = first_shard_only and len(self.search.chain.shards) > 1
        queried = self._queried[run, home, first_shard_only]
        if blocks and not any(blocks[0] in span and blocks[-1] in span for span in queried):
            queried.append(range(blocks[0], blocks[-1] + 1))
            yield BlockQuery(self, blocks[0], blocks[-1] + 1, home, first_shard_only)

    # -- entries

    def runs_to_read(self, check: range | None = None) -> list[range]:
        """Returns the runs whose directory entries could extend the hit, plus the run ``check``."""
        first = [run for run in self._near(1) if run not in self._read]
        # Read ``check`` instead of the next run, so that a local hit contacts only four nodes.
        if check and check not in first:
            return list(dict.fromkeys([*first, check]))
        if not (first or self._may_be_held) and self.end_of_hit <= self._end_at_read:
            return []  # The previous directory read did not extend the hit.
        runs = [run for run in self._near(with_whole=True) if run not in self._read]
        if not runs or self._reads < NEAR_READS:
            return runs
        # The hit spans many hosts. An entry describes RUNS_BACK runs, so one read per RUNS_BACK
        # runs finds about where the hit ends. Later reads fill in the runs up to there.
        rest = [run for run in self._missing if run not in self._read and run not in runs]
        if self._reads == NEAR_READS:
            return runs + rest[RUNS_BACK - 1 :: RUNS_BACK]
        end = max(self._entries, default=0) + RUNS_BACK * self.search.chain.run
        return runs + [run for run in rest if run.start < end]

    @property
    def _may_be_held(self) -> bool:
        """Returns True if the last entry is before the end of the hit, and its engine may have the
        rest. The next run's entries would show that."""
        last = max(self._entries, default=-1)
        return 0 <= last < self.end_of_hit and self._entries[last].recalls and self._reads == 1

    def needs_spares(self, run: range) -> bool:
        """Returns True if the spare copies of this run's directory entries should be read too.

        This applies to the run in which the hit stops, since it may continue on another node.
        """
        return not self.search.has_gaps and self.end_of_hit in run

    def is_whole(self, run: range) -> bool:
        return run not in self._missing

    def own_runs(self) -> Iterator[range]:
        """Yields the runs with at least one block found on this host."""
        for run in self._runs:
            if any(self._is_here(run, home) for home in self._hits.get(run, ())):
                yield run

    def lacking_entries(self, now_ns: int) -> set[int]:
        """Returns the blocks on this host that need an entry, so that other hosts find them."""
        found, length, lacking = self.search.into.found, self.search.chain.run, set[int]()
        for run in filter(self._read.get, self.own_runs()):
            entries = {at: entry for at, entry in self._entries.items() if at in run}
            is_settled = all(e.written_ns < now_ns - ENTRY_SETTLED_NS for e in entries.values())
            here = {home for home in self._hits[run] if self._is_here(run, home)}
            for start, stop, homes, is_certain in leads(entries, run, length):
                unnamed = here.difference(homes) if is_settled or not is_certain else ()
                blocks = [at for at in range(start, stop) if found.get(at) in unnamed]
                lacking.update(blocks[:1], blocks[-1:])
        return lacking
