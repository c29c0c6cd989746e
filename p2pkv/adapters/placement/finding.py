"""Makes the round trips of one lookup. ``probes`` decides what each of them asks."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from itertools import compress, islice
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.probing import NotAsked
from p2pkv.adapters.keys import HASHED, INTERIM_HOME_MIN
from p2pkv.adapters.placement.chains import spare_keys
from p2pkv.adapters.placement.directory import NOWHERE, RUNS_BACK, DirectoryEntry, cut_at_runs
from p2pkv.adapters.placement.homes import OwnHomes, bucket_of_home
from p2pkv.adapters.placement.probes import BlockProbe, ProbePlan, Search
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.types import Member

ROUNDS_MAX = 48
"""A search makes at most this many round trips, of which most stay on its host."""
LATE_MAX = 3
"""A lookup ends when it has waited in vain this often."""


class BlockFinder:
    """``options`` are those of ``Client.batch_exists``. ``to_check`` may name a run on this host
    whose entries are read although the hit does not need them, which keeps them from eviction."""

    def __init__(
        self,
        cache: Cache,
        own: OwnHomes,
        options: dict[str, Any],
        to_check: Callable[[ProbePlan], range | None],
    ) -> None:
        self.plans: list[ProbePlan] = []
        self._cache = cache
        self._own = own
        self._options = options
        self._to_check = to_check
        self._rounds = self._waits = 0
        self._late: dict[Member | None, P2PKVError] = {}
        """These nodes have not answered for blocks, and are not asked again."""
        self._late_for_entries: dict[Member | None, P2PKVError] = {}
        """These are still asked for blocks, since an entry may have waited for the disk."""
        self._failed: list[tuple[BlockProbe, list[int]]] = []

    def find_hashed(self, searches: Sequence[Search]) -> None:
        probes: list[BlockProbe] = []
        for search in searches:
            plan, runs = ProbePlan(search, self._own), cut_at_runs(search.blocks, search.chain.run)
            probes += [BlockProbe(plan, run.start, run.stop, HASHED) for run in runs]
        self._ask(probes)

    def find(self, searches: Sequence[Search], has_hit: Callable[[], bool] | None) -> None:
        leading = self._search([search for search in searches if not search.has_gaps])
        with_gaps = [search for search in searches if search.has_gaps]
        if leading and with_gaps:
            self._search_at_end(with_gaps, leading, has_hit)
        else:
            self._search(with_gaps)
        for (plan, _, _, home, _), blocks in self._failed:
            named = (at for at in blocks if home != HASHED and home in plan.named_homes(at))
            plan.search.into.unanswered.update(dict.fromkeys(islice(named, 1), home))
        if any(map(_has_stale_entries, searches)):
            for search in searches:
                search.into.was_saved_before = True

    def read_middle(self, search: Search) -> None:
        """Reads the entries that tell whether most of a chain was saved before."""
        blocks, length = search.blocks, search.chain.run
        start = (blocks.stop // 2 // length + 1) * length
        if max([blocks.start, *search.into.entries]) < start < blocks.stop:
            run = range(start, min(blocks.stop, start + length))
            self._read({ProbePlan(search._replace(blocks=run), self._own): [run]})

    def _search(self, searches: Sequence[Search], *, guesses: bool = True) -> list[ProbePlan]:
        plans = [ProbePlan(search, self._own, guesses=guesses) for search in searches]
        self.plans += plans
        is_first_read, self._rounds = True, 0
        while self._rounds < ROUNDS_MAX and self._waits < LATE_MAX:
            probes = [probe for plan in plans for probe in plan.on_this_host()]
            if probes := probes or [probe for plan in plans for probe in plan.elsewhere()]:
                self._ask(probes)
                continue
            runs = {p: p.runs_to_read(self._to_check(p) if is_first_read else None) for p in plans}
            if not any(runs.values()):
                break
            self._read(runs)
            is_first_read = False
        return plans

    def _search_at_end(
        self,
        searches: Sequence[Search],
        leading: Sequence[ProbePlan],
        has_hit: Callable[[], bool] | None,
    ) -> None:
        """Looks for windows and states from the end of the ``leading`` chains' hit backwards."""
        parts = [_tail(search, leading) for search in searches]
        is_hashed = any(HASHED in plan.search.into.found.values() for plan in leading)
        # A large window needs the second step. The third is for a prompt that parts from another
        # where that has saved no window.
        for step, runs in enumerate((RUNS_BACK, sys.maxsize, 0)):
            pairs = list(zip(searches, parts, strict=True))
            guesses = step < 2 or is_hashed or has_hit is None
            self._search([s._replace(blocks=part) for s, part in pairs], guesses=guesses)
            if has_hit and has_hit():
                return
            parts = [
                range(max(s.blocks.start, part.start - runs * s.chain.run), part.start)
                for s, part in pairs
            ]

    # -- blocks

    def _node_of(self, probe: BlockProbe) -> Member | None:
        table, stem = self._own.table, probe.plan.search.chain.stem(probe.start)
        if table is None or probe.home == HASHED:
            return None
        return table.owner(bucket_of_home(stem, probe.home, table))

    def _ask(self, probes: Sequence[BlockProbe]) -> None:
        self._rounds += 1
        keys: list[bytes] = []
        asked: list[tuple[BlockProbe, slice]] = []
        for probe in probes:
            if self._late and (error := self._late.get(self._node_of(probe))):
                self._note(probe, [error] * (probe.stop - probe.start))
            else:
                begin = len(keys)
                keys += probe.keys()
                asked.append((probe, slice(begin, len(keys))))
        outcomes = self._cache.present(keys, **self._options) if keys else []
        for probe, part in asked:
            self._note(probe, outcomes[part])
        if DeadlineExceeded in map(type, outcomes):
            self._waits += 1
            # The backups of a late node may still answer for the blocks that they have.
            helpful = {self._node_of(probe) for probe, part in asked if True in outcomes[part]}
            for probe, part in asked:
                node, outcome = self._node_of(probe), outcomes[part.start]
                if type(outcome) is DeadlineExceeded and node and node not in helpful:
                    self._late[node] = outcome

    def _note(self, probe: BlockProbe, outcomes: list[Any]) -> None:
        """Notes the blocks that have all their shards, unless they were found already."""
        into, blocks = probe.plan.search.into, range(probe.start, probe.stop)
        hits, shards = outcomes.count(True), len(outcomes) // len(blocks)
        if hits and not probe.first_shard_only:
            whole = list(blocks)
            if hits < len(outcomes):
                counts = (
                    outcomes[i : i + shards].count(True) for i in range(0, len(outcomes), shards)
                )
                whole = list(compress(blocks, (count == shards for count in counts)))
            into.found.update({at: probe.home for at in whole if at not in into.found})
            for at in whole if into.errors else ():
                into.errors.pop(at, None)
        if hits:
            probe.plan.note_hit(probe)
        if hits + outcomes.count(False) < len(outcomes):
            failed = {blocks[i // shards]: o for i, o in enumerate(outcomes) if type(o) is not bool}
            into.errors.update({at: error for at, error in failed.items() if at not in into.found})
            self._failed.append((probe, list(failed)))

    # -- entries

    def _read(self, wanted: dict[ProbePlan, list[range]]) -> None:
        self._rounds += 1
        keys: list[bytes] = []
        doubled: list[int] = []
        for plan, runs in wanted.items():
            for run in runs:
                doubled += range(len(keys), len(keys) + len(run)) if plan.needs_spares(run) else ()
                keys += plan.search.chain.entry_keys(run)
        values = self._peek(keys + self._spare_keys(keys, doubled))
        spares = dict(zip(doubled, values[len(keys) :], strict=False))
        failed = [
            i for i in range(len(keys)) if isinstance(values[i], P2PKVError) and i not in spares
        ]
        if more := self._spare_keys(keys, failed):
            spares.update(zip(failed, self._peek(more), strict=True))
        for i, spare in spares.items():
            if type(spare) is bytes and type(values[i]) is not bytes:
                values[i] = spare
        rest = iter(values)
        for plan, runs in wanted.items():
            read = {run: dict(zip(run, rest, strict=False)) for run in runs}
            if read:
                _note_entries(plan, read)

    def _peek(self, keys: list[bytes]) -> list[Any]:
        def nodes() -> list[Member | None]:
            return [place.member if place else None for place in self._cache.client.locate(keys)]

        skipped = {**self._late, **self._late_for_entries}
        errors = list(map(skipped.get, nodes())) if skipped else [None] * len(keys)
        read = self._cache.peek([key for key, e in zip(keys, errors, strict=True) if not e])
        answers = iter(read)
        values = [error or next(answers) for error in errors]
        if DeadlineExceeded in map(type, read):
            self._waits += 1
            late = zip(nodes(), values, strict=True)
            self._late_for_entries |= {n: v for n, v in late if type(v) is DeadlineExceeded}
        return values

    def _spare_keys(self, keys: Sequence[bytes], items: Sequence[int]) -> list[bytes]:
        table = self._cache.client.router.table
        return spare_keys([keys[i] for i in items], table) if table and items else []


def _note_entries(plan: ProbePlan, read: dict[range, dict[int, Any]]) -> None:
    into, now_ns = plan.search.into, time.time_ns()
    answered, entries = dict.fromkeys(read, True), {}
    for run, values in read.items():
        for at, value in values.items():
            if type(value) is bytes:
                into.entries.add(at)
                if entry := DirectoryEntry.decode(value):
                    entries[at] = entry
            elif value is not None:
                answered[run] = False
                # A lookup is not repeated for a late entry, since the neighbours make up for it.
                if type(value) is NotAsked and at not in into.found:
                    into.errors.setdefault(at, value)
    into.newest_ns = max([into.newest_ns, *[entry.written_ns for entry in entries.values()]])
    into.last_entry = max([into.last_entry, *[(at, e.engine) for at, e in entries.items()]])
    into.announced.update(at for at, entry in entries.items() if entry.announces(now_ns))
    plan.note_entries(answered, entries)


def _tail(search: Search, leading: Sequence[ProbePlan]) -> range:
    """Returns the last runs of a search that the hit of other chains of its sequence reaches."""
    # The chains may have blocks of different sizes, so each end is known only to within a block.
    length, run = len(search.chain.names), search.chain.run
    ends = [(plan.end_of_hit, len(plan.search.chain.names)) for plan in leading]
    low = min(end * length // (of + 1) for end, of in ends)
    high = max((end + 1) * (length + 1) // max(1, of) for end, of in ends)
    return range(max(search.blocks.start, (low // run - 1) * run), min(search.blocks.stop, high))


def _has_stale_entries(search: Search) -> bool:
    """Returns True if an entry was read whose block is to be saved again."""
    known = search.into
    unannounced = known.entries - known.announced
    return any(known.found.get(at, NOWHERE) >= INTERIM_HOME_MIN for at in unannounced)
