"""The layout of the header before each value in node memory, which other processes read.

Does no I/O.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import NamedTuple

GRANULE = 64
"""Alignment of offsets and sizes, in bytes: one cache line."""

HEADER_BYTES = GRANULE

PROOF_BYTES = 16
PAGES_ID_BYTES = 16
BEHIND = Struct(f"<{PROOF_BYTES}sQ{PAGES_ID_BYTES}s")
"""The footer that follows the arena in the shared-memory file. It holds the *proof* (random bytes
by which a client verifies that it opened the right file), the number of arena bytes backed by
physical pages, and a random id for that set of pages.

A restarted node keeps the id only if it freed no page of the arena, because a GPU that registered a
freed page would keep using it. In memory that was kept without an id, it is zeros.
"""


class ObjectState(IntEnum):
    """The stages of an object's life. An object never returns to an earlier stage."""

    ALLOCATED = 0
    """The object has its extent, which the writer fills. Readers cannot see it yet."""
    COMMITTED = 1
    """The object is in the index."""
    RETIRING = 2
    """The object was removed or aborted, and is kept for the readers that hold a token."""
    GONE = 3
    """The object's extent is free."""


class Header(NamedTuple):
    """The 64 bytes before a value, for processes that read the arena directly.

    A reader compares ``state``, ``version`` and ``key_hash`` before and after its copy: a header is
    cleared before its memory is reused, and versions never repeat.
    """

    magic: int
    key_hash: int
    size: int
    version: int
    checksum: int
    state: int
    has_checksum: int


MAGIC = 0x31_76_6B_70_32_70  # "p2pkv1"
HEADER = Struct("<QQQQQII16x")


def read_header(view: memoryview, offset: int) -> Header | None:
    """Returns the header of the value at ``offset``, or None if no committed object is there."""
    header = Header(*HEADER.unpack_from(view, offset - HEADER_BYTES))
    return header if header.magic == MAGIC and header.state == ObjectState.COMMITTED else None
