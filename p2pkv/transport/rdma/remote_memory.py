"""Reads and writes values in a remote node's memory by one-sided RDMA.

Reads use the seqlock protocol of ``transport/shared_memory.py``. The node sends the values'
locations, but may reuse that memory at any time. So after the values have arrived, the reader
fetches their headers to check that the copies are valid.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pkv import _native
from p2pkv._native.library import lib
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.buffers import blank_bytes
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.scatter_gather import flat
from p2pkv.transport.rdma.routes import Route
from p2pkv.transport.shared_memory import LocatedValues, SharedPut, is_value

LOCATE_MIN = 8 << 10
"""Smaller values are not read by RDMA, because a node responds to a location request for them with
the value itself."""


class RemoteArena:
    """One call's RDMA access to a node's arena. ``limits`` holds its deadline and cancellation
    flag. Transfers raise MoveFailed."""

    def __init__(self, route: Route, limits: Any) -> None:
        self.route = route
        self.limits = limits
        self._headers: dict[int, memoryview] = {}

    def holds(self, offset: int, size: int) -> bool:
        return HEADER_BYTES <= offset <= self.route.size - size

    def read(self, offsets: Sequence[int], sizes: Sequence[int], targets: Sequence[Any]) -> None:
        """Reads the values at ``offsets``, and scatters their bytes over ``targets`` in order."""
        self._move(lib.P2PKV_RDMA_READ, _native.Pieces.targets(targets), offsets, sizes)

    def write(self, offsets: Sequence[int], sizes: Sequence[int], sources: Sequence[Any]) -> None:
        """Gathers the bytes of ``sources`` in order, and writes them as values at ``offsets``."""
        self._move(lib.P2PKV_RDMA_WRITE, _native.Pieces.sources(sources), offsets, sizes)

    def read_headers(self, offsets: Sequence[int]) -> None:
        """Reads the headers of the values at these offsets, for ``unchanged``."""
        headers = memoryview(bytearray(HEADER_BYTES * len(offsets)))
        places, sizes = [at - HEADER_BYTES for at in offsets], [HEADER_BYTES] * len(offsets)
        self._move(lib.P2PKV_RDMA_READ_HEADERS, _native.Pieces.targets([headers]), places, sizes)
        self._headers = {at: headers[i * HEADER_BYTES :] for i, at in enumerate(offsets)}

    def unchanged(self, key: bytes, offset: int, size: int, version: int) -> bool:
        """Returns True if the header fetched by ``read_headers`` still matches this key, size and
        version."""
        return is_value(self._headers[offset], HEADER_BYTES, key, size, version)

    def _move(
        self, verb: int, local: _native.Pieces, offsets: Sequence[int], sizes: Sequence[int]
    ) -> None:
        self.route.carry_out(verb, _native.rdma_pieces(local, offsets, sizes), self.limits)


class RemoteValues(LocatedValues):
    """Fetches by RDMA the values for which a get's response gives arena offsets."""

    _arena: RemoteArena

    def run(self) -> None:
        targets = self._targets
        if self._values is not None:
            made = [blank_bytes(size) for size in self._sizes]
            for i, (value, _) in zip(self._located, made, strict=True):
                self._values[i] = value
            targets = [view for _, view in made]
        self._arena.read(self._places, self._sizes, flat(targets))
        self._arena.read_headers([self._response.body.offsets[i] for i in self._located])
        if self._sum:
            self._sums = checksums_of(targets)


class RemotePut(SharedPut):
    """A put into the arena of another host."""

    _arena: RemoteArena

    def run(self) -> None:
        if self._source is not None and self._sum:  # Only the CPU computes checksums.
            self._payload = self._source.staged()
        if self._source is not None and not self._payload:
            self._source.write(self._arena, self.made, self.offsets)
            return
        pieces = self.pieces
        if self._sum:
            self._checksums = _native.checksums(pieces, self.sizes)
        self._arena.write(self.offsets, self.sizes, pieces)
