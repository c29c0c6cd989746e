"""Decides in which homes a lookup asks for the blocks of a chain, round by round. Pure.

1. Where entries name another host, the first block of each lead is asked for on this host. That
   finds the blocks that this host's node has kept while they were saved again elsewhere. The other
   copy is then not asked for, so it is evicted in time.
2. All blocks are asked for where they are now expected. Blocks that no entry has seen may be on
   this host or in their hashed place, which is a *guess*.
3. A guess that has found something tells the bucket of the runs behind it, so they are asked for.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from p2pkv.adapters.keys import HASHED
from p2pkv.adapters.placement.chains import Chain, Whereabouts
from p2pkv.adapters.placement.directory import NOWHERE, DirectoryEntry, Lead, leads
from p2pkv.adapters.placement.homes import OwnHomes
from p2pkv.clock import SECOND_NS

GUESSED_RUNS = 2
"""A hit has no gap, so at first only this many runs are guessed from the chain's start, and as many
from the end of the engine's own blocks."""
ENTRY_SETTLED_NS = 60 * SECOND_NS
"""A copy on this host overrules only entries that are this old. Otherwise the hosts that have
copies of a shared prefix would write its entries with every lookup."""


class Search(NamedTuple):
    """Asks for some blocks of a chain."""

    chain: Chain
    blocks: range
    into: Whereabouts
    own: int | None = None
    """If ``blocks`` are the whole chain, this may say how many of them the engine has itself."""
    key_before: bytes = b""
    """The key of the block before ``blocks``, if that is known and ``into`` does not have it."""


class BlockProbe(NamedTuple):
    """Asks whether consecutive blocks of one run are in one home."""

    search: Search
    start: int
    stop: int
    home: int
    is_guess: bool
    """True if no entry names the home."""
    needs_entry: bool
    """True if other hosts would not find the blocks that this probe finds."""


class ProbePlan:
    """Yields the probes of one search, and none twice. It reads their results from the search."""

    def __init__(
        self, search: Search, entries: Mapping[int, DirectoryEntry], own: OwnHomes, now_ns: int
    ) -> None:
        self._search = search
        self._entries = entries
        self._own = own
        self._settled_ns = now_ns - ENTRY_SETTLED_NS
        self._leads = list(leads(entries, search.blocks, search.chain.run))
        self._remote = {lead for lead in self._leads if lead.is_certain and not self._is_here(lead)}
        self._asked: set[tuple[int, int, int]] = set()

    def _is_here(self, lead: Lead) -> bool:
        stem = self._search.chain.stem(lead.start)
        return any(self._own.bucket_of(stem, home) is not None for home in lead.homes)

    def _own_first(self, lead: Lead) -> Sequence[int]:
        if len(lead.homes) < 2:
            return lead.homes
        stem = self._search.chain.stem(lead.start)
        return sorted(lead.homes, key=lambda home: self._own.bucket_of(stem, home) is None)

    def for_own_copies(self) -> Iterator[BlockProbe]:
        if not (self._remote and self._own.nodes):
            return
        for lead, bucket in self._with_buckets_before():
            if lead in self._remote and lead.start not in self._search.into.found:
                yield from self._new(
                    self._for_copy(lead, h, 1) for h in self._own_homes(lead, bucket)
                )

    def _for_copy(self, lead: Lead, home: int, blocks: int) -> BlockProbe:
        """Returns the probe for the first blocks of a lead in a home that no entry names."""
        entries = (self._entries.get(at) for at in range(lead.start, lead.stop))
        is_settled = all(entry.written_ns < self._settled_ns for entry in entries if entry)
        return BlockProbe(self._search, lead.start, lead.start + blocks, home, True, is_settled)

    def for_blocks(self, *, guesses_all: bool) -> Iterator[BlockProbe]:
        """Yields the probes in the order of the blocks, and for each the preferred home first."""
        search = self._search
        guessed_own: set[int] = set()
        guessed_beyond: set[int] = set()
        for lead, bucket in self._with_buckets_before():
            start, stop, named, is_certain = lead
            copy = search.into.found.get(start, NOWHERE) if lead in self._remote else NOWHERE
            if copy not in (NOWHERE, *named):
                probes = list(self._new([self._for_copy(lead, copy, stop - start)]))
                if probes:
                    yield from probes
                    continue
            # A generator would cost a call for each block of a long prompt.
            if self._asked and all(map(search.into.found.__contains__, range(start, stop))):
                continue
            homes = self._own_first(lead)
            if not is_certain:
                runs = guessed_beyond if stop > (search.own or 0) else guessed_own
                runs.add(start // search.chain.run)
                if guesses_all or len(runs) <= GUESSED_RUNS:
                    homes = (*self._own_homes(lead, bucket), *homes, HASHED)
            for home in homes:
                is_guess = home not in named
                needs_entry = is_guess and home != HASHED
                yield from self._new([BlockProbe(search, start, stop, home, is_guess, needs_entry)])

    def _with_buckets_before(self) -> Iterator[tuple[Lead, int | None]]:
        """Yields each lead with the bucket of the last block before it that is on this host."""
        chain, blocks, into, _, key_before = self._search
        bucket = self._own.bucket_of_key(key_before) if key_before else None
        if (home := into.found.get(blocks.start - 1)) is not None:
            bucket = self._own.bucket_of(chain.stem(blocks.start - 1), home)
        for lead in self._leads:
            yield lead, bucket
            named = lead.homes[-1] if lead.is_certain else NOWHERE
            home = into.found.get(lead.start, named)
            if (here := self._own.bucket_of(chain.stem(lead.start), home)) is not None:
                bucket = here

    def _own_homes(self, lead: Lead, bucket_before: int | None) -> list[int]:
        """Returns the homes in which an engine of this host may have saved the lead's blocks."""
        chain, own = self._search.chain, self._own
        homes = [own.first(chain, lead.start)]
        if bucket_before is not None:
            homes.append(own.home_in(bucket_before, chain.stem(lead.start)))
        return [home for home in homes if home != HASHED]

    def _new(self, probes: Iterable[BlockProbe]) -> Iterator[BlockProbe]:
        for probe in probes:
            if (name := (probe.start, probe.stop, probe.home)) not in self._asked:
                self._asked.add(name)
                yield probe
