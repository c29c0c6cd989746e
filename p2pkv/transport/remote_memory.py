"""Moves values to and from the memory of a node on another host, through local staging memory.

Adapters reach only memory that was registered, which is dear; so bytes pass through a *slot* of
registered memory, and between it and the caller's buffers by one native copy for each round. A slot
also is what an access that was given up may still be writing to, so that the caller's buffers are
the caller's again when the call ends.

What is read begins with the header before each value: it tells whether the copy is good, as it does
in shared memory (``shared_memory``). The node holds the values meanwhile; see ``RemotePlace.hold``.

A slot that a node was asked to write to (PUSH), without word of the end, is never used again: the
write may still arrive. ``server.quarantine`` has the same argument for the node's memory.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Sequence
from typing import NamedTuple

from p2pkv import _native
from p2pkv.clock import MILLISECOND_NS
from p2pkv.protocol import wire
from p2pkv.protocol.arena_layout import HEADER_BYTES
from p2pkv.protocol.buffers import OFF_GIL_MIN, address_of
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.scatter_gather import Parts, cut, flat
from p2pkv.transport.shared_memory import LocatedValues, SharedPut, is_value

PIECES_MAX = 4096
"""A round has at most this many pieces."""
ROUND_NS = 25 * MILLISECOND_NS
"""A round should take no longer than this. UCX tells nothing before a round has ended, so a long
one looks like silence."""
ROUND_MIN_BYTES = 256 << 10
"""Rounds have this size until the rate is known, and on the slowest links."""


class StagingSlots:
    """The memory that is registered with UCX, cut into ``slots`` of equal size.

    It is a file, so that it can be read without the GIL.
    """

    def __init__(self, slots: int, slot_bytes: int) -> None:
        self.size = slots * slot_bytes
        self._fd = os.memfd_create("p2pkv-staging", os.MFD_CLOEXEC)
        self._closing = weakref.finalize(self, os.close, self._fd)
        os.ftruncate(self._fd, self.size)
        self.view = memoryview(mmap.mmap(self._fd, self.size))
        self.address = address_of(self.view)
        self.slots = [Slot(self, i * slot_bytes, slot_bytes) for i in range(slots)]

    def close(self) -> None:
        """Frees the memory now, instead of leaving the cycle with its slots to the garbage
        collector.
        """
        self.slots.clear()
        self.view.release()
        self._closing()

    def load(self, at: int, size: int) -> bytes:
        """Returns a copy of these bytes."""
        if size >= OFF_GIL_MIN:
            value = os.pread(self._fd, size, at)
            if len(value) == size:
                return value
        return bytes(self.view[at : at + size])


class Slot:
    """A part of the registered memory, which one batch at a time uses."""

    __slots__ = ("in_use", "offset", "size", "staging")

    def __init__(self, staging: StagingSlots, offset: int, size: int) -> None:
        self.staging = staging
        self.in_use = False
        """True while UCX or a node may still access the slot."""
        self.offset = offset
        self.size = size

    def view(self, at: int, size: int) -> memoryview:
        at += self.offset
        return self.staging.view[at : at + size]


class Move(NamedTuple):
    """A piece of a span, with its offsets in the span, in the arena and in the slot."""

    span: int
    start: int
    remote: int
    local: int
    length: int


Round = list[Move]


def rounds(spans: Sequence[tuple[int, int]], round_bytes: int) -> list[Round]:
    """Cuts (offset, length) spans of the arena into rounds of at most ``round_bytes``."""
    result: list[Round] = []
    now: Round = []
    used = 0
    for span, (offset, length) in enumerate(spans):
        start = 0
        while start < length:
            if used == round_bytes or len(now) == PIECES_MAX:
                result.append(now)
                now, used = [], 0
            part = min(length - start, round_bytes - used)
            now.append(Move(span, start, offset + start, used, part))
            start += part
            used += part
    return [*result, now] if now else result


def next_round_bytes(round_bytes: int, moves: Round, took_ns: int, most: int) -> int:
    """Returns the size of later rounds, given the time of one.

    A small round says little of the rate, and leaves ``round_bytes`` as it is.
    """
    size = sum(move.length for move in moves)
    if size < ROUND_MIN_BYTES:
        return round_bytes
    return max(ROUND_MIN_BYTES, min(most, size * ROUND_NS // max(took_ns, 1)))


def runs(moves: Round) -> list[tuple[int, int, int]]:
    """Returns a round as (local, remote, length) runs.

    Joining neighbours spares the adapter work.
    """
    joined: list[tuple[int, int, int]] = []
    for _, _, remote, local, length in moves:
        if joined:
            before = joined[-1]
            if before[0] + before[2] == local and before[1] + before[2] == remote:
                joined[-1] = (before[0], before[1], before[2] + length)
                continue
        joined.append((local, remote, length))
    return joined


class RemotePlace:
    """A node's arena on another host, as far as answers are to be checked against it."""

    def __init__(self, size: int, hold_ns: int, pull: bool) -> None:
        self.size = size
        self.hold_ns = hold_ns
        """The node keeps located values in place for this long, counted from the client's request.

        A value that arrived within that time is whole, however late a lost connection is noticed.
        """
        self.pull = pull
        """True if the client reads by itself, and False if the node writes on request."""

    def holds(self, offset: int, size: int) -> bool:
        return HEADER_BYTES <= offset <= self.size - size


class _Fetched(RemotePlace):
    """A remote arena together with the headers that were fetched with the values."""

    def __init__(self, place: RemotePlace) -> None:
        super().__init__(place.size, place.hold_ns, place.pull)
        self.headers: dict[int, bytearray] = {}

    def unchanged(self, key: bytes, offset: int, size: int, version: int) -> bool:
        """Returns True if the fetched header is that of this value."""
        return is_value(memoryview(self.headers[offset]), HEADER_BYTES, key, size, version)


class RemoteValues(LocatedValues):
    """Located values of another host.

    Fetch and ``land`` each of ``rounds``, then call ``reply``.
    """

    def __init__(
        self, place: RemotePlace, request: Request, reply: Reply, round_bytes: int
    ) -> None:
        self._fetched = _Fetched(place)
        super().__init__(self._fetched, request, reply)
        self.token: int = reply.body.token
        self._offsets: list[int] = [reply.body.offsets[i] for i in self._located]
        self._chunks: list[list[bytes]] = [[] for _ in self._located]
        spans: list[tuple[int, int]] = []
        for offset, at, size in zip(self._offsets, self._places, self._sizes, strict=True):
            self._fetched.headers[offset] = bytearray(HEADER_BYTES)
            spans += ((offset - HEADER_BYTES, HEADER_BYTES), (at, size))
        self.rounds = rounds(spans, round_bytes)

    def pushes(self, moves: Round, slot: Slot) -> wire.Push:
        """Returns the PUSH that asks the node to write a round into the slot."""
        items = [move.span // 2 for move in moves]
        starts = [
            m.remote - self._offsets[i] + HEADER_BYTES for m, i in zip(moves, items, strict=True)
        ]
        targets = [slot.offset + move.local for move in moves]
        return wire.Push(self.token, items, starts, [move.length for move in moves], targets)

    def land(self, moves: Round, slot: Slot) -> None:
        """Copies a round from the slot to where it belongs."""
        targets: list[Parts] = []
        sources: list[memoryview] = []
        for span, start, _, local, length in moves:
            which, of_value = divmod(span, 2)
            source = slot.view(local, length)
            if not of_value:
                self._fetched.headers[self._offsets[which]][start : start + length] = source
            elif self._values is None:
                targets.append(cut(self._targets[which], start, length))
                sources.append(source)
            else:
                self._chunks[which].append(slot.staging.load(slot.offset + local, length))
        if targets:
            _native.copy(flat(targets), sources)

    def reply(self) -> Reply:
        if self._values is not None:
            for i, chunks in zip(self._located, self._chunks, strict=True):
                self._values[i] = chunks[0] if len(chunks) == 1 else b"".join(chunks)
        if self._sum:  # The checksums cover the bytes in their final place.
            here = self._targets
            if self._values is not None:
                here = [memoryview(self._values[i] or b"") for i in self._located]
            self._sums = checksums_of(here)
        return super().reply()


class RemotePut(SharedPut):
    """A put into another host's arena. ``load`` each of ``rounds`` into a slot, and write that."""

    def __init__(
        self, place: RemotePlace, request: Request, body: wire.Allocated, round_bytes: int
    ) -> None:
        request.prepare()  # Values of a GPU go through host memory.
        super().__init__(place, request, body)
        self.rounds = rounds(list(zip(self.offsets, self.sizes, strict=True)), round_bytes)

    def load(self, moves: Round, slot: Slot) -> None:
        """Copies a round from the caller's memory into the slot."""
        sources = flat([cut(self.values[m.span], m.start, m.length) for m in moves])
        size = sum(move.length for move in moves)
        _native.copy([slot.view(0, size)], sources)
