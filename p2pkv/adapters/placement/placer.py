"""Finds the blocks of chains, and gives homes to those that an engine saves."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, groupby
from typing import Any, Literal, NamedTuple

from p2pkv import clock
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.cache.probing import TROUBLE, NotAsked
from p2pkv.adapters.keys import HASHED, INTERIM_HOME_MIN
from p2pkv.adapters.placement.chains import Chain, Whereabouts, spare_keys
from p2pkv.adapters.placement.directory import NOWHERE, RUNS_BACK, DirectoryEntry
from p2pkv.adapters.placement.homes import (
    HOMES,
    INTERIM_HOMES,
    OVERFLOW_HOMES,
    OwnHomes,
    Successors,
    bucket_of_home,
    home_in,
    home_on,
)
from p2pkv.adapters.placement.offers import OfferSender
from p2pkv.adapters.placement.probes import BlockProbe, ProbePlan, Search
from p2pkv.adapters.placement.recent import RecentRuns
from p2pkv.errors import P2PKVError, Unreachable
from p2pkv.operations.hits_only import Unconfirmed
from p2pkv.operations.prompts import PromptSpan
from p2pkv.operations.routing import RoutingTable
from p2pkv.types import Member

PlacementOption = Literal["host", "hash"] | None

_AWAY = frozenset({NotAsked, Unconfirmed})
ROUNDS_MAX = 4
"""A lookup follows what its guesses have found for at most this many round trips."""
UNWRITTEN_MAX = 1024
"""The entries of at most so many saves wait to be written. The oldest are dropped."""
REPLACING_NS, REPLACING_EVERY_NS = clock.seconds(0.5), clock.seconds(10)
"""While its own node is away, an engine saves that node's blocks elsewhere only for so long in each
such period. That is enough for a shared prefix, which nearly every prompt has."""


def places_by_host(placement: PlacementOption, naming: str) -> bool:
    """An earlier naming is chosen in order to share with engines that know only hashed keys."""
    return placement == "host" or (placement is None and naming == "content")


class _Entries(NamedTuple):
    """Entries of one chain that are yet to be written."""

    keys: dict[int, bytes]
    stale: set[int]
    """These positions have an earlier entry."""
    known: Whereabouts
    run: int
    announces: bool


class Placer:
    """Any thread may use it. Only ``find`` waits.

    Without ``by_host``, every block has its hashed place, and there is no directory. Without
    ``overflows``, every block gets its first home on this host. With ``repairs``, a lookup writes
    the entries of blocks that it has found on this host without one.
    """

    def __init__(
        self,
        cache: Cache,
        *,
        by_host: bool,
        ttl_s: float | None = None,
        overflows: bool = True,
        repairs: bool = False,
    ) -> None:
        self._cache = cache
        self.by_host = by_host
        self._ttl_s = ttl_s
        self._overflows = overflows
        self._repairs = repairs
        self.offers = OfferSender(cache, by_host=by_host)
        self._recent = RecentRuns()
        self._successors = Successors()
        self._replacing_since: int | None = None
        self._revision = 0
        self._unwritten: deque[_Entries] = deque(maxlen=UNWRITTEN_MAX)
        self._lock = threading.Lock()

    # -- finding

    def find(
        self,
        searches: Sequence[Search],
        *,
        from_start: bool = True,
        recalls: bool = True,
        **options: Any,
    ) -> None:
        """Reads the entries in one round trip, and asks for the blocks as ``probes`` describes.

        ``from_start`` says that a hit has no gap, so that a guess which fails spares the others.
        With ``recalls``, the engine's own blocks are not asked for if a lookup has lately found
        them. ``options`` are those of ``Client.batch_exists``.
        """
        table = self._cache.client.router.table
        if table is not None and table.revision != self._revision:  # A node may have died.
            self._revision = table.revision
            self.forget()
        if recalls:
            searches = list(map(self._without_recent, searches))
        entries = list(self._read_entries(searches))
        own, now_ns = self._own_homes(), time.time_ns()
        plans = [ProbePlan(s, read, own, now_ns) for s, read in zip(searches, entries, strict=True)]
        found: list[tuple[BlockProbe, list[int]]] = []
        for _ in range(ROUNDS_MAX):
            new = self._ask([probe for plan in plans for probe in plan.for_own_copies()], options)
            if not new:
                break
            found += new
        guesses_all, has_copies = not (from_start and self.by_host), bool(found)
        for _ in range(ROUNDS_MAX):
            probes = [probe for plan in plans for probe in plan.for_blocks(guesses_all=guesses_all)]
            new = self._ask(probes, options)
            found += new
            has_guessed = self.by_host and any(probe.is_guess for probe, _ in new)
            if not (has_guessed or has_copies):
                break
            # What a copy on this host lacks is asked for where the entries expect it.
            guesses_all, has_copies = guesses_all or has_guessed, False
        if self._repairs:
            self._repair(found)
        with self._lock:
            for search in searches:
                if search.own is not None:
                    self._recent.note(search.chain, search.blocks, search.into, clock.monotonic())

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
            keys = [key for search in searches for key in search.chain.entry_keys(search.blocks)]
            values = self._cache.peek(keys)
            if not _AWAY.isdisjoint(map(type, values)):
                away = [i for i, value in enumerate(values) if type(value) in _AWAY]
                spares = self._cache.peek(self._spare_keys([keys[i] for i in away]))
                for i, spare in zip(away, spares, strict=True):
                    if type(spare) is bytes:
                        values[i] = spare
        for search in searches:
            blocks, into = search.blocks, search.into
            own = list(zip(blocks, values, strict=False))
            values = values[len(blocks) :]
            read = {at: DirectoryEntry.decode(v) for at, v in own if type(v) is bytes}
            into.entries.update(read)
            into.errors.update({at: v for at, v in own if v and type(v) is not bytes})
            entries = {at: entry for at, entry in read.items() if entry is not None}
            into.newest_ns = max([into.newest_ns, *[e.written_ns for e in entries.values()]])
            now_ns = time.time_ns()
            into.announced.update(at for at, e in entries.items() if e.announces(now_ns))
            yield entries

    def _spare_keys(self, keys: Sequence[bytes]) -> list[bytes]:
        table = self._cache.client.router.table
        return spare_keys(keys, table) if table else list(keys)

    def _ask(
        self, probes: Sequence[BlockProbe], options: dict[str, Any]
    ) -> list[tuple[BlockProbe, list[int]]]:
        """Notes what the probes find. Returns those that have found new blocks, with the blocks."""
        keys: list[bytes] = []
        for probe in probes:
            keys += probe.search.chain.keys(probe.start, probe.stop, probe.home)
        outcomes = self._cache.present(keys, **options) if keys else []
        end, found = 0, []
        for probe in probes:
            begin, end = end, end + (probe.stop - probe.start) * len(probe.search.chain.shards)
            if new := _note(probe, outcomes[begin:end]):
                found.append((probe, new))
        return found

    def _repair(self, found: Iterable[tuple[BlockProbe, list[int]]]) -> None:
        """Writes entries for the blocks that other hosts would not find."""
        chains: dict[Whereabouts, Chain] = {}
        blocks: dict[Whereabouts, set[int]] = defaultdict(set)
        for probe, new in found:
            if probe.needs_entry:
                chains[probe.search.into] = probe.search.chain
                blocks[probe.search.into].update((new[0], new[-1]))
        for known, chain in chains.items():
            self._publish(chain, known, blocks[known])

    def _own_homes(self) -> OwnHomes:
        if not self.by_host or (table := self._cache.client.router.table) is None:
            return OwnHomes()
        survey = self._cache.survey
        return OwnHomes(table, self._cache.host.nodes & survey.usable(table), survey.choice)

    def _usable(self, table: RoutingTable) -> frozenset[Member]:
        return self._cache.survey.usable(table).difference(self._cache.failing_nodes)

    def can_replace(self, errors: Iterable[P2PKVError]) -> bool:
        """Returns True if blocks whose lookup has met these errors should be saved again.

        They should if their node has failed often enough to count as away, and another can take
        them. A single late answer must not make a busy cluster take whole prompts again.
        """
        kinds = set(map(type, errors))
        if not kinds:
            return True
        table = self._cache.client.router.table
        return kinds == {NotAsked} and self.by_host and bool(table and self._usable(table))

    def waits_for_own_node(self, chain: Chain, known: Whereabouts) -> bool:
        """Returns True if a prompt should not be saved, since its blocks lie on this host's node
        and that is away.

        The node is likely to return with them. If all its conversations were saved again meanwhile,
        they would push the blocks of other hosts out of their full nodes.
        """
        lacking = {at: home for at, home in known.unanswered.items() if at in known.errors}
        if not lacking or (table := self._cache.client.router.table) is None:
            return False
        local = self._cache.host.nodes
        buckets = (bucket_of_home(chain.stem(at), home, table) for at, home in lacking.items())
        if not local or not local.issubset(map(table.owner, buckets)):
            return False
        errors = [known.errors[at] for at in lacking]
        if not all(isinstance(error, Unreachable) for error in errors):
            return False  # The node was only late.
        if not self.can_replace(errors):
            return True
        now = clock.monotonic()
        with self._lock:
            if self._replacing_since is None or now - self._replacing_since > REPLACING_EVERY_NS:
                self._replacing_since = now
            return now - self._replacing_since > REPLACING_NS

    def to_bring_home(self, known: Whereabouts) -> list[int]:
        """Returns the found blocks that have an interim home, if this host has room for them."""
        if max(known.found.values(), default=HASHED) < INTERIM_HOME_MIN:
            return []
        if not self._staying_nodes().difference(self._cache.survey.choice.overflowing):
            return []
        return [at for at, home in known.found.items() if home in INTERIM_HOMES]

    def spans(
        self, chain: Chain, known: Whereabouts, positions: Sequence[int]
    ) -> Iterator[tuple[list[int], int]]:
        """Cuts ascending positions where the run or the home changes. Yields each part with its
        home, which is the first one on this host if none is known."""
        for of_run in _by_run(positions, chain.run):
            end = 0
            for home, alike in groupby(known.homes(of_run)):
                start, end = end, end + len(list(alike))
                part = of_run[start:end]
                if home == NOWHERE:
                    home = self._own_homes().first(chain, part[0])
                yield part, home

    def keys(self, chain: Chain, known: Whereabouts, positions: Sequence[int]) -> list[bytes]:
        """Returns the keys of blocks, those of a block's shards side by side."""
        keys: list[bytes] = []
        for part, home in self.spans(chain, known, positions):
            if part[-1] - part[0] < len(part):
                keys += chain.keys(part[0], part[-1] + 1, home)
            else:
                keys += [key for at in part for key in chain.keys(at, at + 1, home)]
        return keys

    def spans_to_offer(
        self, chain: Chain, known: Whereabouts, positions: Sequence[int]
    ) -> Iterator[PromptSpan]:
        for part, home in self.spans(chain, known, positions):
            first, last = (chain.keys(at, at + 1, home) for at in (part[0], part[-1]))
            yield PromptSpan(first[0], last[-1], partial(self.keys, chain, known, part))

    def are_local(self, keys: Sequence[bytes]) -> list[bool]:
        return self._cache.host.has(keys)

    def are_in_local_memory(self, keys: Sequence[bytes]) -> list[bool]:
        return self._cache.host.has_in_memory(keys)

    # -- saving

    def place(self, chain: Chain, known: Whereabouts, positions: Sequence[int]) -> None:
        """Gives homes to blocks that are about to be saved, and has their entries written.

        ``positions`` ascend.
        """
        if not (self.by_host and positions):
            return
        self._cache.survey_soon()
        marked = set()
        is_announced, known.announcing = known.announcing == positions[0], None
        if is_announced and self._is_usable(chain, known, positions[0]):
            positions = positions[1:]  # That block has its home and its entry.
        for part in _by_run(positions, chain.run):
            first, entry, home = known.writing or (b"", 0, HASHED)
            if first != chain.first(part[0]) or part[0] <= entry:
                home = self._choose(chain, known, part[0])
                known.writing = chain.first(part[0]), part[0], home
                marked.add(part[0])
            known.saved.update(dict.fromkeys(part, home))
        if len(positions) > 1 and not is_announced:
            # Another host may be saving a prompt that begins alike, and get the run's first entry.
            # So the last block gets one too, and so does the next, which may be generated.
            marked.add(positions[-1])
            known.writing = None
        if marked:
            self._publish(chain, known, marked)

    def announce(self, chain: Chain, known: Whereabouts, position: int) -> None:
        """Gives a home and an entry to a block that will be saved later, with those behind it."""
        if self.by_host and position not in known.found:
            home = known.saved[position] = self._choose(chain, known, position)
            known.writing, known.announcing = (chain.first(position), position, home), position
            self._publish(chain, known, {position}, announces=True)

    def _is_usable(self, chain: Chain, known: Whereabouts, position: int) -> bool:
        """Returns False if the node that was chosen for a block has failed since."""
        table, home = self._cache.client.router.table, known.saved[position]
        if table is None or home == HASHED:
            return False
        return table.owner(bucket_of_home(chain.stem(position), home, table)) in self._usable(table)

    def _publish(
        self, chain: Chain, known: Whereabouts, blocks: set[int], *, announces: bool = False
    ) -> None:
        stale = blocks & known.entries
        known.entries.update(blocks)
        keys = {at: chain.entry_keys(range(at, at + 1))[0] for at in blocks}
        self._unwritten.append(_Entries(keys, stale, known, chain.run, announces))
        self._cache.store_pool.submit(Job(self._write, lambda why: None), 0)

    def _choose(self, chain: Chain, known: Whereabouts, position: int) -> int:
        cache, table = self._cache, self._cache.client.router.table
        if table is None or not self._overflows:
            return self._own_homes().first(chain, position)
        stem, local = chain.stem(position), cache.host.nodes
        (home_before,) = known.homes([position - 1])
        bucket, last = None, None
        if home_before not in (NOWHERE, HASHED):
            bucket = bucket_of_home(chain.stem(position - 1), home_before, table)
            last = table.owner(bucket)
        node = cache.survey.choice.node_for(chain.first(position), local, self._usable(table), last)
        if node is None:
            return HASHED
        cache.survey.written.add(node)
        homes = HOMES if node in local else self._homes_elsewhere()
        follows = node == last and self._may_follow(chain.stem(position - 1), stem)
        if follows and bucket is not None:
            return home_in(bucket, stem, table, homes)
        return home_on(node, stem, table, homes)

    def _homes_elsewhere(self) -> range:
        has_had_node = self._cache.survey.own_zone is not None
        return INTERIM_HOMES if has_had_node and not self._staying_nodes() else OVERFLOW_HOMES

    def _staying_nodes(self) -> set[Member]:
        """Returns the nodes of this host that answer, and neither drain nor stop."""
        cache, table = self._cache, self._cache.client.router.table
        usable = self._usable(table) if table else ()
        return cache.survey.choice.sizes.keys() & cache.host.nodes.intersection(usable)

    def _may_follow(self, previous: bytes, run: bytes) -> bool:
        with self._lock:
            return previous == run or self._successors.may_follow(previous, run)

    def _write(self) -> None:
        """Writes all entries that are waiting, so that those of many requests share one put."""
        with self._lock:
            waiting = [self._unwritten.popleft() for _ in range(len(self._unwritten))]
        entries: dict[bytes, bytes] = {}
        stale_keys: set[bytes] = set()
        for keys, stale, known, run, announces in waiting:
            now = max(time.time_ns(), known.newest_ns + 1)
            for at, key in keys.items():
                homes = known.homes(range(max(0, at - RUNS_BACK * run), at + 1))
                entries[key] = DirectoryEntry.of(homes, now, announces=announces).encode()
            stale_keys |= {keys[at] for at in stale}
        with suppress(P2PKVError):  # The save of the blocks meets the same error, and logs it.
            if entries and (failed := self._put(entries, list(stale_keys))):
                spares = self._spare_keys(failed)
                again = {spare: entries[key] for spare, key in zip(spares, failed, strict=True)}
                self._put(again, spares)

    def _put(self, entries: dict[bytes, bytes], stale: list[bytes]) -> list[bytes]:
        """Puts entries, and returns the keys whose node is in trouble.

        They are write-once values, since only those are served by backups and hot copies, and come
        back with a late node. So an earlier one has to be deleted.
        """
        cache, pairs = self._cache, list(entries.items())

        def put(items: Sequence[int]) -> list[int]:
            some, timeout = [pairs[i] for i in items], cache.config.transfer_timeout_s
            return cache.client.batch_put(some, write_once=True, ttl=self._ttl_s, timeout=timeout)

        if stale:
            cache.delete(stale)
        outcomes = zip(entries, cache.ask(list(entries), put), strict=True)
        return [key for key, outcome in outcomes if isinstance(outcome, TROUBLE)]


def _by_run(positions: Sequence[int], run: int) -> Iterator[list[int]]:
    end = 0
    while end < len(positions):
        start, end = end, bisect_left(positions, (positions[end] // run + 1) * run, end)
        yield list(positions[start:end])


def _note(probe: BlockProbe, outcomes: list[Any]) -> list[int]:
    """Notes and returns the blocks that have all their shards, unless they were found already."""
    chain, into = probe.search.chain, probe.search.into
    blocks = range(probe.start, probe.stop)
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
        if not probe.is_guess and probe.home != HASHED:
            into.unanswered[min(failed)] = probe.home
    if into.errors:
        for at in new:
            into.errors.pop(at, None)
    return new
