"""Values on their way out of the arena, back to back: small ones are joined, large ones lent."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from p2pkv.protocol.buffers import ArenaRun
from p2pkv.store.objects import Object
from p2pkv.store.store import Store

FRAME_JOIN_MAX: Final = 256 << 10
"""To send a frame of ZeroMQ without a copy costs about as much as to copy so many bytes."""
STREAM_JOIN_MAX: Final = 32 << 10
"""On a data connection a piece costs only its hold."""
JOINED_MAX: Final = 4 << 20
"""A receiver's allocator faults in fresh memory for every larger frame, which halves the rate."""


class Span(NamedTuple):
    """Bytes of a value."""

    item: Object
    start: int
    size: int


def payload_of(store: Store, spans: Sequence[Span], join_max: int) -> list[bytes | ArenaRun]:
    """The caller holds the objects meanwhile; a ``ArenaRun`` holds its own until it is done."""
    store.acquire_batch([span.item for span in spans if span.size >= join_max])
    frames: list[bytes | ArenaRun] = []
    for lent, group in groupby(spans, lambda span: span.size >= join_max):
        views = [(item, store.value(item)[at : at + size]) for item, at, size in group if size]
        if lent:
            frames += [ArenaRun(view, partial(store.release_batch, [item])) for item, view in views]
        else:
            frames += _joined([view for _, view in views])
    return frames


def _joined(views: list[memoryview]) -> Iterator[bytes]:
    first = size = 0
    for i, view in enumerate(views):
        if size + len(view) > JOINED_MAX:
            yield b"".join(views[first:i])
            first, size = i, 0
        size += len(view)
    if size:
        yield b"".join(views[first:])
