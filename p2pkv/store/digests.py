"""The digests with which anti-entropy compares a bucket's replicas. Does no I/O.

Every write has a *stamp*, a version that is the same on all copies. It consists of the bucket's
epoch and the write's position in the bucket's log. If the write bypassed the log because the bucket
has no backups, a number chosen by the primary replaces the position. A bucket's *digest* is the sum
of a hash of key and stamp over its objects in memory. It is therefore updated in constant time and
does not depend on the objects' order (an incremental hash: M. Bellare, D. Micciancio, "A new
paradigm for collision-free hashing", EUROCRYPT 1997). It detects accidental divergence, not
tampering.

Objects that expire are excluded from digests, because each node expires them by its own clock.

Copies are compared as of one operation in the log. Each copy records its digest in a *note* when it
applies that operation. If the digests differ, the copies find the differing keys by comparing notes
of *slices*. A slice consists of the objects whose key hash begins with a given bit prefix, and its
note lists their key hashes and stamps.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from p2pkv.types import Member

SLICE_OBJECTS = 2048
"""A slice has about this many objects."""
SLICE_BITS_MAX = 16
"""A bucket is divided into slices by at most this many bits of the key hash."""
SLICES_MAX = 128
"""One comparison looks at no more slices than this."""
NARROW_BITS = 14
"""The store finds a slice of this many bits without a pass over its bucket (``digests.c``)."""
NOTES_MAX = 64
"""A node keeps at most this many notes."""

_SLICE = Struct(">BH")

key_hash = xxh3_64_intdigest
mark = xxh3_64_intdigest
"""``mark(key, stamp)`` returns what an object adds to its bucket's digest."""


class Slice(NamedTuple):
    """A slice has the objects whose key hash begins with the ``bits`` bits of ``number``."""

    bits: int
    number: int

    def encode(self) -> bytes:
        return _SLICE.pack(self.bits, self.number)


def slices(objects: int) -> Iterator[Slice]:
    """Returns all slices of a bucket that has this many objects."""
    bits = _bits_for(objects)
    return (Slice(bits, number) for number in range(1 << bits))


def _bits_for(objects: int) -> int:
    return min((max(0, objects - 1) // SLICE_OBJECTS).bit_length(), SLICE_BITS_MAX)


def slices_to_compare(objects: int, turn: int, lost: Iterable[int]) -> list[Slice]:
    """Returns the slices for a bucket's comparison with the number ``turn``.

    A digest note must be computed in one step, and scanning a large bucket would take too long. So
    each comparison of a large bucket covers only some narrow slices: the next ones in round-robin
    order, plus those that contain the key hashes in ``lost``.
    """
    if objects <= SLICES_MAX * SLICE_OBJECTS:
        return list(slices(objects))
    bits, each = max(NARROW_BITS, _bits_for(objects)), SLICES_MAX // 2
    numbers = {hash_ >> (64 - bits) for hash_ in islice(lost, each)}
    numbers.update((turn * each + i) % (1 << bits) for i in range(each))
    return [Slice(bits, number) for number in sorted(numbers)]


class DigestNote(NamedTuple):
    """Records what a copy of a bucket held when it applied a COMPARE operation."""

    position: int
    """The position is the stamp of that operation."""
    objects: int
    digest: int
    stamps: Mapping[int, int] | None
    """In the note of a slice, this maps each object's key hash to its stamp. Otherwise it is
    None."""
    unsettled: Collection[int] = ()
    """Hashes of keys whose local state may be newer than ``position``. Comparisons skip them."""


class Notes:
    """Keeps the latest note of each bucket, and drops the oldest note beyond NOTES_MAX."""

    def __init__(self) -> None:
        self._notes: dict[int, DigestNote] = {}

    def __len__(self) -> int:
        return len(self._notes)

    def add(self, bucket: int, note: DigestNote) -> None:
        self._notes.pop(bucket, None)
        while len(self._notes) >= NOTES_MAX:
            del self._notes[next(iter(self._notes))]
        self._notes[bucket] = note

    def last(self, bucket: int) -> DigestNote | None:
        return self._notes.get(bucket)

    def at(self, bucket: int, position: int) -> DigestNote | None:
        """Returns the bucket's latest note if it was taken at ``position``, and None otherwise."""
        note = self._notes.get(bucket)
        return note if note is not None and note.position == position else None


def pack(stamps: Mapping[int, int]) -> bytes:
    """Encodes pairs of key hash and stamp in 16 bytes each."""
    pairs = array("Q")
    for pair in stamps.items():
        pairs.extend(pair)
    return pairs.tobytes()


def unpack(data: bytes) -> dict[int, int]:
    """Decodes the result of ``pack``. Raises ValueError if ``data`` ends within a pair."""
    pairs = array("Q")
    pairs.frombytes(data)
    if len(pairs) % 2:
        raise ValueError(f"{len(pairs)} numbers cannot form pairs of key hash and stamp")
    return dict(zip(pairs[::2], pairs[1::2], strict=True))


class Difference(NamedTuple):
    """Lists the key hashes in which a copy differs from the primary."""

    missing: list[int]
    """The copy lacks these keys, which is allowed when its memory is full."""
    stale: list[int]
    """The copy has a different write of these keys, which is never allowed."""
    extra: list[int]
    """The copy has these keys, and the primary lacks them."""


def difference(primary: DigestNote, copy: Mapping[int, int]) -> Difference:
    """Returns how a copy's slice differs from the primary's. Both must be as of the same
    operation."""
    ours = primary.stamps or {}
    skipped = primary.unsettled
    return Difference(
        [h for h in ours if h not in copy and h not in skipped],
        [h for h, stamp in ours.items() if copy.get(h, stamp) != stamp and h not in skipped],
        [h for h in copy if h not in ours and h not in skipped],
    )


class MissingCopies:
    """Counts, on the primary, how many objects each in-sync member has no copy of.

    A member reports how many objects it has evicted, and a comparison finds how many it lacks.
    """

    def __init__(self) -> None:
        self._missing: dict[int, dict[Member, int]] = {}
        self._found: dict[int, dict[Member, int]] = {}
        """The counts as of each bucket's last comparison."""

    def add(self, bucket: int, member: Member, count: int) -> None:
        """Records that the member has lost ``count`` more objects of the bucket."""
        here = self._missing.setdefault(bucket, {})
        here[member] = here.get(member, 0) + count

    def set(self, bucket: int, counts: Mapping[Member, int]) -> None:
        """Sets how many objects each member lacks, and forgets the bucket's other members."""
        kept = {member: count for member, count in counts.items() if count}
        if kept:
            self._missing[bucket], self._found[bucket] = kept, dict(kept)
        else:
            self._missing.pop(bucket, None)
            self._found.pop(bucket, None)

    def members(self, bucket: int) -> Collection[Member]:
        """Returns the members that lack some object of the bucket."""
        return self._missing.get(bucket, {}).keys()

    def buckets(self, member: Member) -> list[int]:
        """Returns the buckets of which the member lacks some object."""
        return [bucket for bucket, here in self._missing.items() if member in here]

    @property
    def counted(self) -> frozenset[int]:
        """The buckets that have a count, which are the only ones that ``retain`` looks up."""
        return frozenset(self._missing.keys() | self._found.keys())

    def retain(self, members: Mapping[int, Collection[Member]]) -> None:
        """Forgets the counts of all buckets and members that are not in ``members``."""
        for counts in (self._missing, self._found):
            for bucket, here in list(counts.items()):
                counts[bucket] = {
                    m: n for m, n in here.items() if n and m in members.get(bucket, ())
                }
                if not counts[bucket]:
                    del counts[bucket]

    @property
    def total(self) -> int:
        return sum(sum(here.values()) for here in self._missing.values())

    @property
    def found(self) -> int:
        """Returns the number of missing copies that comparisons have found.

        In a full cache, ``total`` overestimates: it counts every eviction that a member reports,
        and is not reduced when the primary evicts the same object soon afterwards.
        """
        return sum(sum(here.values()) for here in self._found.values())


SUSPECTS_BETWEEN = 3
"""Up to this many suspect buckets are compared between two routine comparisons."""


class ComparisonSchedule:
    """Schedules anti-entropy: suspect buckets first, interleaved with a round robin over all."""

    def __init__(self, suspects_between: int = SUSPECTS_BETWEEN) -> None:
        self._suspects: dict[int, None] = {}
        self._members: dict[int, object] = {}
        self._between = suspects_between
        self._since = 0
        self._last = -1

    @property
    def in_doubt(self) -> bool:
        return bool(self._suspects)

    def doubt(self, bucket: int) -> None:
        """Marks the bucket as suspect, so that it is compared soon."""
        self._suspects[bucket] = None

    def next(self, buckets: Mapping[int, object]) -> int | None:
        """Returns the bucket to compare next.

        ``buckets`` maps each candidate to its in-sync members. A bucket becomes suspect when they
        change. Returns None if there is no bucket, or if this time slot is for suspect buckets and
        there are none.
        """
        for bucket, members in buckets.items():
            if self._members.get(bucket) != members:
                self._suspects[bucket] = None
        self._members = dict(buckets)
        if self._since < self._between:
            self._since += 1
            return self._doubt(buckets)
        self._since = 0
        self._last = min(
            buckets, key=lambda bucket: (bucket <= self._last, bucket), default=self._last
        )
        return self._last if buckets else None

    def _doubt(self, buckets: Mapping[int, object]) -> int | None:
        while self._suspects:
            bucket = next(iter(self._suspects))
            del self._suspects[bucket]
            if bucket in buckets:
                return bucket
        return None
