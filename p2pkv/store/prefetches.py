"""Schedules prefetches from disk, with backpressure.

Prefetches are split into pieces, which are loaded in arrival order unless a get needs one sooner. A
loaded value is *awaited* until its first read, its cancellation or a timeout (``TIMEOUT_NS``), and
eviction skips it during that time. Awaited values may use only a limited part of the memory, so the
queue advances only as fast as clients read the loaded values.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Set
from itertools import accumulate, filterfalse
from typing import Any, Final, NamedTuple

import msgspec

from p2pkv.clock import SECOND_NS
from p2pkv.store.objects import extent_bytes

PIECE_BYTES_MAX: Final = 16 << 20
"""A piece has at most this many bytes, since a get of any of its blocks waits for all of them."""
PIECE_KEYS_MAX: Final = 1024
"""A piece has at most this many blocks, which take the event loop a few milliseconds."""
PIECES_MIN: Final = 8
"""The memory for awaited values has room for at least this many pieces."""
QUEUED_KEYS_MAX: Final = 1 << 18
"""At most this many blocks wait for their turn. Further blocks are loaded on demand."""
TIMEOUT_NS: Final = 60 * SECOND_NS
"""The timeout for a piece in the queue, and again for its first read, which may never come."""
CHECKS_MAX: Final = 128
"""The maximum number of loaded pieces that one ``tidy`` call checks for reads."""

Place = tuple[int, bytes]
"""A place is a bucket and a key."""


class Piece(msgspec.Struct, eq=False):
    """Consecutive blocks of one prefetch, with the bytes that they take in memory."""

    sizes: dict[Place, int]
    size: int
    deadline: int
    following: Piece | None = None
    is_awaited: bool = False


class _Loaded(NamedTuple):
    """A loaded piece that may be unread."""

    refs: bytes
    size: int
    deadline: int
    last: Place


class Prefetches:
    """The prefetch queue.

    ``limit_bytes`` bounds the prefetched values that are not read yet. ``ahead_bytes`` is the
    readahead after a get of a queued block.
    """

    def __init__(self, call: Callable[..., Any], limit_bytes: int, ahead_bytes: int) -> None:
        self._call = call
        self._limit_bytes, self._ahead_bytes = limit_bytes, ahead_bytes
        self._piece_bytes = min(PIECE_BYTES_MAX, limit_bytes // PIECES_MIN)
        self._queued: OrderedDict[Piece, None] = OrderedDict()
        self._urgent: deque[Piece] = deque()
        self._piece_of: dict[Place, Piece] = {}
        """The piece of each block that is queued or loading."""
        self._awaited: deque[_Loaded] = deque()
        self._awaited_bytes = 0
        self.queued_bytes = 0
        """The size of the pieces that have not begun to load."""

    def __contains__(self, place: Place) -> bool:
        """Returns True if the block's prefetch is queued or in flight."""
        return place in self._piece_of

    @property
    def pending(self) -> bool:
        """True while pieces wait for their turn or for their reader."""
        return bool(self._piece_of or self._awaited)

    def add(self, sizes: Mapping[Place, int], now: int) -> None:
        """Queues the blocks that are not queued yet, as far as there is room."""
        places = list(filterfalse(self._piece_of.__contains__, sizes))
        del places[QUEUED_KEYS_MAX - len(self._piece_of) :]
        extent_of = {size: extent_bytes(size) for size in set(sizes.values())}
        extents = [extent_of[sizes[place]] for place in places]
        offsets = list(accumulate(extents, initial=0))
        start, previous = 0, None
        while start < len(places):
            fitting = bisect_right(offsets, offsets[start] + self._piece_bytes) - 1
            end = min(max(fitting, start + 1), start + PIECE_KEYS_MAX)
            own = dict(zip(places[start:end], extents[start:end], strict=True))
            piece = Piece(own, offsets[end] - offsets[start], now + TIMEOUT_NS)
            if previous:
                previous.following = piece
            self._queued[piece] = None
            self.queued_bytes += piece.size
            self._piece_of.update(dict.fromkeys(own, piece))
            start, previous = end, piece

    def read_ahead(self, places: Iterable[Place]) -> None:
        """Moves the pieces that a get needs, and up to ``ahead_bytes`` after them, to the front.

        The reader has arrived before its prefetch was due. Without readahead, its gets would not
        keep all drives busy.
        """
        for piece in dict.fromkeys(map(self._piece_of.get, places)):
            left = self._ahead_bytes
            while piece and left > 0:
                if piece in self._queued:
                    del self._queued[piece]
                    self._urgent.append(piece)
                left -= max(piece.size, self._piece_bytes)
                piece = piece.following

    def take(self) -> Piece | None:
        """Returns the next piece to load, if any. Call ``loaded`` when its load has committed."""
        if self._urgent:
            piece = self._urgent.popleft()
        elif self._queued and self._fits(next(iter(self._queued))):
            piece, _ = self._queued.popitem(last=False)
        else:
            return None
        self.queued_bytes -= piece.size
        if self._fits(piece):
            piece.is_awaited = True
            self._awaited_bytes += piece.size
        return piece

    def _fits(self, piece: Piece) -> bool:
        return not self._awaited_bytes or self._awaited_bytes + piece.size <= self._limit_bytes

    def loaded(self, piece: Piece, load_address: int, now: int) -> None:
        """Records that the piece's load has been committed."""
        self._forget(piece)
        if piece.is_awaited:
            refs = self._call("await_load", load_address)
            last = next(reversed(piece.sizes))
            self._awaited.append(_Loaded(refs, piece.size, now + TIMEOUT_NS, last))

    def cancel(self, places: Set[Place]) -> None:
        """Drops the pieces that end with one of these blocks, since their reader has left."""
        for piece in {self._piece_of[place] for place in places & self._piece_of.keys()}:
            if next(reversed(piece.sizes)) not in places:
                continue
            if piece in self._queued:
                del self._queued[piece]
                self.queued_bytes -= piece.size
                self._forget(piece)
            elif piece.is_awaited:
                piece.is_awaited = False
                self._awaited_bytes -= piece.size
        awaited, self._awaited = self._awaited, deque()
        for loaded in awaited:
            if loaded.last in places:
                self._check(loaded, gives_up=True)
            else:
                self._awaited.append(loaded)

    def _forget(self, piece: Piece) -> None:
        for place in piece.sizes:
            del self._piece_of[place]

    def tidy(self, now: int) -> None:
        """Drops some of the pieces that have been read, or have waited too long."""
        dropped = 0
        while self._queued and next(iter(self._queued)).deadline <= now:
            piece, _ = self._queued.popitem(last=False)
            self.queued_bytes -= piece.size
            self._forget(piece)
            if (dropped := dropped + len(piece.sizes)) >= 8 * PIECE_KEYS_MAX:
                return  # Free no budget yet, or the other expired pieces would be loaded.
        for _ in range(min(CHECKS_MAX, len(self._awaited))):
            loaded = self._awaited.popleft()
            self._check(loaded, gives_up=loaded.deadline <= now)

    def _check(self, loaded: _Loaded, *, gives_up: bool) -> None:
        if self._call("still_awaited", loaded.refs, int(gives_up)):
            self._awaited.append(loaded)
        else:
            self._awaited_bytes -= loaded.size
