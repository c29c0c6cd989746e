"""Finds the blocks of chains, and gives homes to those that an engine saves."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, groupby
from typing import Any, Literal, NamedTuple

from p2pkv import clock
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.job_pool import Job
from p2pkv.adapters.keys import HASHED
from p2pkv.adapters.placement.chains import Chain, Whereabouts
from p2pkv.adapters.placement.directory import NOWHERE, RUNS_BACK, DirectoryEntry, leads
from p2pkv.adapters.placement.homes import home_on
from p2pkv.adapters.placement.recent import RecentRuns
from p2pkv.errors import P2PKVError
from p2pkv.protocol.wire import COST_US_MAX
from p2pkv.store.objects import extent_bytes
from p2pkv.types import Member

PlacementOption = Literal["host", "hash"] | None

GUESSED_RUNS = 2
"""Blocks that no entry has seen are first looked for in only this many runs of a chain."""
ENTRY_COST = 4
"""An entry's bytes are declared this many times as costly as those of blocks. Eviction then keeps
it for one more round, which it needs if its node is busier than that of its blocks."""


def places_by_host(placement: PlacementOption, naming: str) -> bool:
    """An earlier naming is chosen in order to share with engines that know only hashed keys."""
    return placement == "host" or (placement is None and naming == "content")


class Search(NamedTuple):
    """Asks for some blocks of a chain."""

    chain: Chain
    blocks: range
    into: Whereabouts
    own: int | None = None
    """If ``blocks`` are the whole chain, this may say how many of them the engine has itself."""


class _Probe(NamedTuple):
    """Asks whether consecutive blocks of one run are in one home."""

    search: Search
    start: int
    stop: int
    home: int
    is_guess: bool


class Placer:
    """Any thread may use it. Only ``find`` waits.

    Without ``by_host``, every block has its hashed place, and there is no directory. Without
    ``overflows``, every block gets its usual home. With ``repairs``, a lookup writes the entries
    of blocks that it has found on this host without one.
    """

    def __init__(
        self, cache: Cache, *, by_host: bool, ttl_s: float | None = None, overflows: bool = True,
        repairs: bool = False,
    ) -> None:  # fmt: skip
        self._cache = cache
        self.by_host = by_host
        self._ttl_s = ttl_s
        self._overflows = overflows
        self._repairs = repairs
        self._recent = RecentRuns()
        self._revision = 0
        self._lock = threading.Lock()

    # -- finding

    def find(self, searches: Sequence[Search], *, from_start: bool = True, **options: Any) -> None:
        """Reads the entries in one round trip, and asks for the blocks in a second.

        A block that no entry has seen may be on this host or in its hashed place. ``from_start``
        says that a hit has no gap, so that a miss at the first such blocks spares asking for the
        others. ``options`` are those of ``Client.batch_exists``.
        """
        table = self._cache.client.router.table
        if table is not None and table.revision != self._revision:  # A node may have died.
            self._revision = table.revision
            self.forget()
        searches = list(map(self._without_recent, searches))
        now: list[_Probe] = []
        later: list[_Probe] = []
        for search, entries in zip(searches, self._read_entries(searches), strict=True):
            guessed: set[int] = set()
            for probe in self._probes(search, entries):
                if probe.is_guess and from_start and self.by_host:
                    guessed.add(probe.start // search.chain.run)
                (later if probe.is_guess and len(guessed) > GUESSED_RUNS else now).append(probe)
        if self._ask(now, options) and later:
            self._ask(later, options)
        with self._lock:
            for chain, blocks, into, own in searches:
                if own is not None:
                    self._recent.note(chain, blocks, into, clock.monotonic())

    def _without_recent(self, search: Search) -> Search:
        if not search.own:
            return search
        with self._lock:
            known = self._recent.recall(search.chain, search.own, search.into, clock.monotonic())
        return search._replace(blocks=range(known, search.blocks.stop))

    def forget(self) -> None:
        """Forgets what lookups have found, since it may be gone."""
        self._recent = RecentRuns()

    def _read_entries(self, searches: Sequence[Search]) -> Iterator[dict[int, DirectoryEntry]]:
        values: list[Any] = []
        if self.by_host:
            self._cache.survey_soon()
            values = self._cache.peek([k for s in searches for k in s.chain.entry_keys(s.blocks)])
        for _, blocks, into, _ in searches:
            own, values = list(zip(blocks, values, strict=False)), values[len(blocks) :]
            read = {at: DirectoryEntry.decode(v) for at, v in own if type(v) is bytes}
            into.entries.update(read)
            into.errors.update({at: v for at, v in own if v and type(v) is not bytes})
            entries = {at: entry for at, entry in read.items() if entry is not None}
            into.newest_ns = max([into.newest_ns, *[e.written_ns for e in entries.values()]])
            yield entries

    def _probes(self, search: Search, entries: dict[int, DirectoryEntry]) -> Iterator[_Probe]:
        """Yields the probes in the order of the blocks, and for each the preferred home first."""
        for start, stop, named, is_certain in leads(entries, search.blocks, search.chain.run):
            homes: Iterable[int] = named
            if not is_certain:
                homes = dict.fromkeys((self.usual_home(search.chain, start), *named, HASHED))
            for home in homes:
                yield _Probe(search, start, stop, home, home not in named)

    def _ask(self, probes: Sequence[_Probe], options: dict[str, Any]) -> bool:
        """Notes what the probes find. Returns True if a guess has found a block."""
        keys: list[bytes] = []
        for search, start, stop, home, _ in probes:
            keys += search.chain.keys(start, stop, home)
        outcomes, end, has_guessed = self._cache.present(keys, **options) if keys else [], 0, False
        for probe in probes:
            begin, end = end, end + (probe.stop - probe.start) * len(probe.search.chain.shards)
            new = _note(probe, outcomes[begin:end])
            if new and probe.is_guess:
                has_guessed = True
                if self._repairs and probe.home != HASHED:
                    self._publish(probe.search.chain, probe.search.into, {new[0], new[-1]})
        return has_guessed

    def usual_home(self, chain: Chain, position: int) -> int:
        """Returns the home that this host gives to a block while its nodes have room."""
        if not self.by_host or (table := self._cache.client.router.table) is None:
            return HASHED
        survey = self._cache.survey
        local = self._cache.host.nodes & survey.usable(table)
        return home_on(survey.choice.own(chain.first(position), local), chain.stem(position), table)

    def spans(
        self, chain: Chain, known: Whereabouts, positions: Sequence[int]
    ) -> Iterator[tuple[list[int], int]]:
        """Cuts ascending positions where the run or the home changes. Yields each part with its
        home, which is the usual one if none is known."""
        for of_run in _by_run(positions, chain.run):
            end = 0
            for home, alike in groupby(known.homes(of_run)):
                start, end = end, end + len(list(alike))
                part = of_run[start:end]
                yield part, self.usual_home(chain, part[0]) if home == NOWHERE else home

    def keys(self, chain: Chain, known: Whereabouts, positions: Sequence[int]) -> list[bytes]:
        """Returns the keys of blocks, those of a block's shards side by side."""
        keys: list[bytes] = []
        for part, home in self.spans(chain, known, positions):
            if part[-1] - part[0] < len(part):
                keys += chain.keys(part[0], part[-1] + 1, home)
            else:
                keys += [key for at in part for key in chain.keys(at, at + 1, home)]
        return keys

    def are_local(self, keys: Sequence[bytes]) -> list[bool]:
        return self._cache.host.has(keys)

    # -- saving

    def place(
        self, chain: Chain, known: Whereabouts, positions: Sequence[int], byte_cost_s: float = 0
    ) -> None:
        """Gives homes to blocks that are about to be saved, and has their entries written.

        ``positions`` ascend, and a byte of a block takes ``byte_cost_s`` to compute.
        """
        if not (self.by_host and positions):
            return
        self._cache.survey_soon()
        marked = set()
        for part in _by_run(positions, chain.run):
            first, entry, home = known.writing or (b"", 0, HASHED)
            if first != chain.first(part[0]) or part[0] <= entry:
                home = self._choose(chain, known, part[0])
                known.writing = chain.first(part[0]), part[0], home
                marked.add(part[0])
            known.saved.update(dict.fromkeys(part, home))
        if len(positions) > 1:
            # Another host may be saving a prompt that begins alike, and get the run's first entry.
            # So the last block gets one too, and so does the next, which may be generated.
            marked.add(positions[-1])
            known.writing = None
        if marked:
            self._publish(chain, known, marked, byte_cost_s)

    def _publish(
        self, chain: Chain, known: Whereabouts, blocks: set[int], byte_cost_s: float = 0
    ) -> None:
        stale = blocks & known.entries
        known.entries.update(blocks)
        keys = {at: chain.entry_keys(range(at, at + 1))[0] for at in blocks}
        write = partial(self._write, keys, stale, known, chain.run, byte_cost_s)
        self._cache.store_pool.submit(Job(write, lambda why: None), 0)

    def _choose(self, chain: Chain, known: Whereabouts, position: int) -> int:
        cache, table = self._cache, self._cache.client.router.table
        if table is None or not self._overflows:
            return self.usual_home(chain, position)
        usable = cache.survey.usable(table).difference(cache.failing_nodes)
        last = self._node_of(chain, known, position - 1)
        node = cache.survey.choice.node_for(chain.first(position), cache.host.nodes, usable, last)
        if node is not None:
            cache.survey.written.add(node)
        return home_on(node, chain.stem(position), table)

    def _node_of(self, chain: Chain, known: Whereabouts, position: int) -> Member | None:
        (home,) = known.homes([position])
        if home in (NOWHERE, HASHED):
            return None
        (place,) = self._cache.client.locate(chain.keys(position, position + 1, home)[:1])
        return place.member if place else None

    def _write(
        self, keys: dict[int, bytes], stale: set[int], known: Whereabouts, run: int, cost_s: float
    ) -> None:
        """Writes entries as write-once values, since only those are served by backups and hot
        copies, and come back with a late node. So an earlier one has to be deleted."""
        cache, now = self._cache, max(time.time_ns(), known.newest_ns + 1)
        before = (range(max(0, at - RUNS_BACK * run), at + 1) for at in keys)
        values = [DirectoryEntry.of(known.homes(blocks), now).encode() for blocks in before]
        names, timeout = list(keys.values()), cache.config.transfer_timeout_s
        size = extent_bytes(max(map(len, values)))
        cost = min(max(1e-6, ENTRY_COST * cost_s * size), COST_US_MAX / 1e6)

        def put(items: Sequence[int]) -> list[int]:
            pairs = [(names[i], values[i]) for i in items]
            return cache.client.batch_put(
                pairs, write_once=True, ttl=self._ttl_s, cost=cost, timeout=timeout
            )

        with suppress(P2PKVError):  # The save of the blocks meets the same error, and logs it.
            if stale:
                cache.delete([keys[at] for at in stale])
            cache.ask(names, put)


def _by_run(positions: Sequence[int], run: int) -> Iterator[list[int]]:
    end = 0
    while end < len(positions):
        start, end = end, bisect_left(positions, (positions[end] // run + 1) * run, end)
        yield list(positions[start:end])


def _note(probe: _Probe, outcomes: list[Any]) -> list[int]:
    """Notes and returns the blocks that have all their shards, unless they were found already."""
    (chain, _, into, _), blocks = probe.search, range(probe.start, probe.stop)
    hits, shards = outcomes.count(True), len(chain.shards)
    whole: Iterable[int] = blocks if hits else ()
    if 0 < hits < len(outcomes):
        starts = range(0, len(outcomes), shards)
        whole = compress(blocks, (outcomes[i : i + shards].count(True) == shards for i in starts))
    new = [at for at in whole if at not in into.found]
    into.found.update(dict.fromkeys(new, probe.home))
    if hits + outcomes.count(False) < len(outcomes):
        failed = {blocks[i // shards]: o for i, o in enumerate(outcomes) if type(o) is not bool}
        into.errors.update({at: error for at, error in failed.items() if at not in into.found})
    for at in new if into.errors else ():
        into.errors.pop(at, None)
    return new
