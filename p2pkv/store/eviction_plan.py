"""What has to go so that values find room: decided before anything goes. Pure.

Candidates are looked at in eviction order until they and free memory make runs that are long
enough; only those inside the runs go. If no run comes about nothing goes, so a refused put evicts
nothing. Among very many small objects that search would take seconds: it is bounded, and then the
neighbours of one of the oldest go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Protocol

from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.store.objects import Object, Pin

LOOKS_MAX: Final = 1024
"""So many candidates are looked at in vain, beside one for each extent: a few milliseconds."""

_PLAIN = Pin.NONE
_SOFT_WEIGHT = 1 << 48
"""A byte of a soft-pinned object counts for more than all others together."""


class Free(Protocol):
    """The extents of a memory."""

    def free_at(self, offset: int) -> int:
        """Bytes of the free extent that begins there; 0: none does."""

    def free_before(self, offset: int) -> int:
        """Bytes of the free extent that ends there; 0: none does."""

    def taken_at(self, offset: int) -> int:
        """Bytes of the allocated extent that begins there; 0: none does."""


def victims_for(
    free: Free, candidates: Iterable[Object], length: int, count: int = 1
) -> list[Object] | None:
    """Which objects have to go so that ``count`` extents of ``length`` bytes come free.

    ``candidates`` are in the order in which to give them up, and are looked at until there would be
    enough: so the run that comes of it is the one whose youngest object is the oldest. Of those
    that were looked at only the ones go that lie in it, and not where it is longer than it need be.
    If all candidates are not enough: those by which as many extents come free as can. There must be
    no free extent of that length.

    None if it takes too long, as among very many small objects: see ``row_for``.
    """
    looks = LOOKS_MAX + count
    ends: dict[int, int] = {}
    """Where the runs end that would be free, by their starts; those that grew last come last."""
    starts: dict[int, int] = {}
    there: dict[int, Object] = {}
    found = 0
    for item in candidates:
        if len(there) == looks:
            return None
        start = item.offset - HEADER_BYTES
        end = start + item.extent_bytes
        there[start] = item
        left = starts.pop(start, None)
        if left is None:
            left = start - free.free_before(start)
        else:
            del ends[left]
            found -= (start - left) // length
        right = ends.pop(end, None)
        if right is None:
            right = end + free.free_at(end)
        else:
            found -= (right - end) // length
        ends[left], starts[right] = right, left
        found += (right - left) // length
        if found >= count:
            if len(there) == 1:  # as is usual
                return [item]
            break
    victims: list[Object] = []
    missing = count
    for start, end in reversed(ends.items()):
        fitting = min(missing, (end - start) // length)
        if fitting:
            pieces = _least(_pieces(free, there, start, end), fitting * length)
            victims += [item for _, item in pieces if item is not None]
            missing -= sum([size for size, _ in pieces]) // length
        if missing <= 0:
            break
    return victims


def row_for(
    free: Free,
    objects: Mapping[int, Object],
    places: Iterable[tuple[int, int]],
    length: int,
    may_go: Callable[[Object], bool],
    looks: int = 1 << 62,
) -> list[Object]:
    """Neighbours that have to go so that an extent of ``length`` bytes comes free, whatever their
    order: in the first of the ``places``, from start to end, where that can be.

    ``objects`` are all that there are, by their offsets. Empty: there is no such place, or none was
    found among so many ``looks`` at objects.
    """
    for start, end in places:
        row: list[Object] = []
        at = start
        while at - start < length <= end - start:
            size = free.free_at(at)
            if not size:
                looks -= 1
                item = objects.get(at + HEADER_BYTES)
                size = free.taken_at(at)
                if not size:
                    break
                if item is not None and may_go(item):
                    row.append(item)
                else:  # behind it there may still be room
                    row, start = [], at + size
            at += size
        else:
            if at - start >= length:
                return row
        if looks <= 0:
            break
    return []


def gaps_between(taken: Iterable[tuple[int, int]], size: int, length: int) -> list[tuple[int, int]]:
    """Start and end of what has at least ``length`` bytes between extents, given in order by their
    starts and sizes, in a memory of ``size`` bytes."""
    gaps: list[tuple[int, int]] = []
    end = 0
    for start, bytes_ in (*taken, (size, 0)):
        if start - end >= length:
            gaps.append((end, start))
        end = start + bytes_
    return gaps


Piece = tuple[int, Object | None]
"""Bytes next to the former, and who has them; None: they are free."""


def _pieces(free: Free, there: dict[int, Object], start: int, end: int) -> list[Piece]:
    pieces: list[Piece] = []
    while start < end:
        item = there.get(start)
        pieces.append((free.free_at(start) if item is None else item.extent_bytes, item))
        start += pieces[-1][0]
    return pieces


def _least(pieces: Sequence[Piece], length: int) -> Sequence[Piece]:
    """Which of neighbours have to be free for so many bytes in a row: those with as few soft-pinned
    bytes as can be, and then as few others. All of them together have as many.
    """
    spare = sum([size for size, _ in pieces]) - length
    if spare < min(pieces[0][0], pieces[-1][0]):  # as is usual
        return pieces
    least = best = None
    first = total = cost = 0
    for last, piece in enumerate(pieces):
        total += piece[0]
        cost += _cost(piece)
        while total - pieces[first][0] >= length:
            total -= pieces[first][0]
            cost -= _cost(pieces[first])
            first += 1
        if total >= length and (least is None or cost < least):
            least, best = cost, slice(first, last + 1)
    assert best is not None
    return pieces[best]


def _cost(piece: Piece) -> int:
    size, item = piece
    return 0 if item is None else size if item.pin is _PLAIN else size * _SOFT_WEIGHT
