"""The block directory, through which an engine finds blocks that another host has saved.

A block's key contains a number chosen by the writer, the *home*, which selects the block's node.
Other hosts learn the home from a directory *entry*: a small value whose key derives from the
block's hash, independently of its location.

Blocks are placed in *runs* of consecutive blocks. A writer creates an entry for the first block
that it saves in each run, and usually for the last block of the save. A block's hash identifies the
block's whole prefix, so prompts that diverge within a run, and runs that another host completes,
get their own entries. An entry records:

* the homes at which the writer found or saved this block and those of up to ``RUNS_BACK`` runs
  before it, so that these blocks can be found even if an earlier entry is lost;
* that the rest of the run may have the same home as this block;
* which engine wrote it, so that an engine can recognize a prompt that has moved to it from another
  engine, and whether blocks can be recalled from that engine.

vLLM's connector saves generated tokens in batches, so a full block may wait long for its save. The
first block of a batch therefore gets an entry as soon as it is full, which *announces* the save.
The engine that serves the conversation's next turn can then wait briefly for these blocks instead
of recomputing them.

Entries are only location hints. A block's key contains its full hash and the engine's fingerprint,
so a wrong entry causes at most a miss.

An entry is written under a spare key if its regular key's node is unavailable. An entry at which
the prompt continues on another host is written under both keys, since readers cannot guess that
host. The spare key's tag is ``TAG.N``, with the first ``N`` from 1 to 16 that puts it on another
node.

Does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from p2pkv.adapters.keys import HOME_MAX

NOWHERE = HOME_MAX + 1
"""The placeholder home of a block that is not known to be stored."""
RUNS_BACK = 8
"""The number of preceding runs whose locations a directory entry records. The limit keeps the total
size of a prompt's entries linear in its length.
"""
SPANS_MAX = 48
"""An entry has at most this many spans."""
HOMES_MAX = 4
"""The maximum number of candidate locations from directory entries that are queried per block."""
FORMAT = 1
RECALLS = 0, 1
"""This span says that an entry's engine takes part in recalls."""
ENGINE_MAX = 2**62 - 1
"""The largest engine id. A ``Touch`` can carry no larger one."""
ANNOUNCED_NS = 120 * 10**9
"""An announced save is expected for this long. Afterwards, a missing block counts as evicted."""

_HEAD = struct.Struct("<BQ")
_SPAN = struct.Struct("<IH")
_LOW_BITS, _PART_BITS = 16, 31
_PART = 1 << _PART_BITS
"""This bit marks a span's count as a part of an engine's id. No prompt has that many blocks."""


class DirectoryEntry(NamedTuple):
    """A directory entry, which records the locations (homes) of a block and its predecessors.

    The encoding is little-endian: a 1-byte format version, an 8-byte write time in nanoseconds
    since 1970, and 1 to 48 spans. Each span is a block count (4 bytes) and a home (2 bytes). The
    spans are ordered from the entry's own block backwards.

    Home 0 means placement by hash, and 65,535 means unknown. Homes from 10,000 up mark overflow
    blocks, and homes from 40,000 up mark blocks saved while the writer's local node was
    unavailable. If the first span's count is 0, the entry announces generated blocks that will be
    saved later. If the last span's count is 0, its home field holds the low 16 bits of the writing
    engine's random id. The span before that may be ``RECALLS``. Before those, spans of unknown home
    whose count has its top bit set hold the id's other bits, 31 each and the highest first. Release
    0.12 takes them for blocks that are not stored.
    """

    written_ns: int
    """The writer's wall-clock time, raised if necessary above that of every entry it has read."""
    spans: Sequence[tuple[int, int]]
    """The number of blocks and their home, from the entry's own block backwards."""

    @classmethod
    def of(
        cls,
        homes: Sequence[int],
        now_ns: int,
        *,
        announces: bool = False,
        engine: int = 0,
        recalls: bool = False,
    ) -> DirectoryEntry:
        """Builds a block's entry. ``homes`` lists its predecessors' homes, and then its own."""
        spans = [(len(list(alike)), home) for home, alike in groupby(reversed(homes))]
        if announces:
            spans.insert(0, (0, homes[-1]))
        high, low = divmod(engine, 1 << _LOW_BITS)
        parts = [(_PART | part, NOWHERE) for part in divmod(high, _PART)] if high else []
        writer = [*parts, *[RECALLS] * recalls, (0, low)] if engine else []
        return cls(min(now_ns, (1 << 64) - 1), spans[: SPANS_MAX - len(writer)] + writer)

    @property
    def engine(self) -> int:
        """Returns the id of the engine that wrote the entry, or 0 if the entry has none."""
        (length, low), high = self.spans[-1], 0
        for count, home in self.spans[-4:-1]:
            if count & _PART and home == NOWHERE:
                high = high << _PART_BITS | count ^ _PART
        return 0 if length else high << _LOW_BITS | low

    @property
    def recalls(self) -> bool:
        return len(self.spans) > 2 and self.spans[-2] == RECALLS

    def announces(self, now_ns: int) -> bool:
        return self.spans[0][0] == 0 and abs(now_ns - self.written_ns) < ANNOUNCED_NS

    def encode(self) -> bytes:
        return _HEAD.pack(FORMAT, self.written_ns) + b"".join(_SPAN.pack(*s) for s in self.spans)

    @classmethod
    def decode(cls, value: bytes) -> DirectoryEntry | None:
        """Returns None if the value is not a valid entry."""
        spans, rest = divmod(len(value) - _HEAD.size, _SPAN.size)
        if rest or not 0 < spans <= SPANS_MAX or value[0] != FORMAT:
            return None
        return cls(_HEAD.unpack_from(value)[1], list(_SPAN.iter_unpack(value[_HEAD.size :])))


class Lead(NamedTuple):
    """A location hint: consecutive blocks of one run, and the homes that entries point to."""

    start: int
    stop: int
    homes: tuple[int, ...]
    is_certain: bool
    """True if an entry records these blocks' location, and False if the homes are only inferred
    from an earlier block of the run.
    """


def leads(entries: Mapping[int, DirectoryEntry], blocks: range, run: int) -> Iterator[Lead]:
    """Converts directory entries, keyed by block position, into location hints for ``blocks``.

    If several entries record a block's location, the newest entry wins.
    """
    seen = [NOWHERE] * blocks.stop
    possible: list[tuple[int, ...]] = [()] * blocks.stop
    for at in sorted(entries, key=lambda at: (entries[at].written_ns, at)):
        spans = entries[at].spans
        for start, stop, home in _positions(spans, at, max(blocks.start, at - RUNS_BACK * run)):
            seen[start:stop], possible[start:stop] = [home] * (stop - start), [()] * (stop - start)
        if (home := spans[0][1]) != NOWHERE:
            rest = slice(at + 1, at - at % run + run)
            possible[rest] = [(home, *homes[: HOMES_MAX - 2]) for homes in possible[rest]]
    for part in cut_at_runs(blocks, run):
        stop, some = part.start, slice(part.start, part.stop)
        for (home, more), alike in groupby(zip(seen[some], possible[some], strict=True)):
            start, stop = stop, stop + len(list(alike))
            homes = tuple(h for h in dict.fromkeys((*more, home)) if h != NOWHERE)
            yield Lead(start, stop, homes, home != NOWHERE)


def all_leads(entries: Mapping[int, DirectoryEntry], run: int) -> Iterator[tuple[range, int]]:
    """Yields the blocks and the home of every hint, even if a newer entry contradicts it."""
    for at, entry in entries.items():
        for start, stop, home in _positions(entry.spans, at, max(0, at - RUNS_BACK * run)):
            yield range(start, stop if stop <= at else at - at % run + run), home


def _positions(
    spans: Iterable[tuple[int, int]], at: int, lowest: int
) -> Iterator[tuple[int, int, int]]:
    """Yields the start, stop and home of each span that has a home, down to ``lowest``."""
    start = at + 1
    for length, home in spans:
        start, stop = max(lowest, start - length), start
        if start < stop and home != NOWHERE:
            yield start, stop, home


def cut_at_runs(blocks: range, run: int) -> Iterator[range]:
    if not blocks:
        return
    for first in range(blocks.start - blocks.start % run, blocks.stop, run):
        yield range(max(first, blocks.start), min(first + run, blocks.stop))
