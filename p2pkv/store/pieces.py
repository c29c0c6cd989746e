"""Lists, describes and stores the values of a bucket that moves, many in one native call.

The rules are in ``_native/store/pieces.c``, and the protocol is in
``server/replicas/snapshots.py``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import msgspec
from msgspec.msgpack import encode

from p2pkv.errors import ProtocolError
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.wire import Buffer, Entry
from p2pkv.store.objects import extent_bytes
from p2pkv.store.store import Bindings, Store


class HeldPiece(msgspec.Struct, array_like=True, gc=False):
    """The values of one message. Their places are valid only while they are held."""

    entries: list[Entry]
    size: int
    """The bytes of all values."""
    buffers: list[bytes | tuple[int, int]]
    """The payload: the bytes of consecutive small values, and the offset and size of each other."""
    offsets: list[int]
    versions: list[int]
    """A located piece has each entry's offset and version instead of a payload."""
    held: list[int]


_bindings: Final = Bindings("pieces", describe=HeldPiece)


class BucketPieces:
    """Gives access to one bucket, on its primary or on its learner."""

    def __init__(self, store: Store, bucket: int) -> None:
        self._store = store
        self._bucket = bucket

    def _call(self, name: str, *arguments: object) -> Any:
        function, decode = _bindings[name]
        return decode(function(self._store.address, encode(arguments)))

    # -- sending

    def pages(self, limit: int) -> Iterator[list[bytes]]:
        """Yields all keys that stay in memory unchanged meanwhile, some of them perhaps twice.

        Keys come in the order of their writes, except for those that a scan has sorted. An empty
        page means that the caller should let other tasks run. A new listing of the bucket ends the
        previous one, which must not be continued.
        """
        self._call("begin_listing", self._bucket)
        while keys := self._call("unsorted_keys", self._bucket, limit):
            yield keys
        if keys is None:  # A range deletion has reordered the unsorted keys.
            for _ in self._store.sorting(self._bucket):
                yield []
        after = b""
        while keys := self._call("sorted_keys", self._bucket, limit, after):
            after = keys[-1]
            yield keys

    @contextmanager
    def holding(
        self,
        keys: Sequence[bytes],
        now: int,
        bytes_max: int,
        *,
        located: bool = False,
        demotes: bool = False,
        too_large: Mapping[int, int] = {},
    ) -> Iterator[HeldPiece]:
        """Yields a piece with as many of the first keys as fit ``bytes_max``.

        A ``located`` piece takes its first key in any case. ``struct p2pkv_piece_limits`` explains
        the other arguments.
        """
        how = int(located), bytes_max, int(demotes), list(too_large.items())
        piece: HeldPiece = self._call("describe", self._bucket, now, *how, keys)
        try:
            yield piece
        finally:
            if piece.held and self._store.address:
                self._call("release", piece.held)

    def payload(self, piece: HeldPiece) -> list[Buffer]:
        """Returns the buffers to send, which refer to the arena."""
        view = self._store.arena.view
        return [b if isinstance(b, bytes) else view[b[0] : b[0] + b[1]] for b in piece.buffers]

    # -- receiving

    def replace(self, entries: Sequence[Entry], payload: memoryview, now: int) -> list[int]:
        """Deletes the keys' values, and stores the new ones in free memory.

        Returns the rows that got none. Raises ProtocolError, and changes nothing, if the entries do
        not match the payload.
        """
        return self._put(entries, payload, None, False, now)

    def put(
        self, entries: Sequence[Entry], payload: memoryview, rows: list[int], evict: bool, now: int
    ) -> list[int]:
        """Stores rows that ``replace`` has returned, and returns those that still got no memory."""
        return self._put(entries, payload, rows, evict, now)

    def _put(
        self,
        entries: Sequence[Entry],
        payload: memoryview,
        rows: list[int] | None,
        evict: bool,
        now: int,
    ) -> list[int]:
        store, place = self._store, (address_of(payload), len(payload))
        needed = len(payload) + len(entries) * extent_bytes(1)
        while True:  # Native threads may consume the pages of an arena that is still growing.
            backed = store.take_pages(needed)
            how = int(rows is None), int(evict), *place
            left: list[int] | None = self._call("put", self._bucket, now, *how, entries, rows or ())
            if left is None:
                raise ProtocolError(f"a piece's values do not match its {len(payload)} bytes")
            if not left or backed == store.take_pages(needed):
                return left
            rows = left
