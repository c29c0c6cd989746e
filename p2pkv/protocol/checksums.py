"""Checksums of values: XXH3 of 64 bits, over all parts of a value in their order. Pure.

0 stands for "none". A value whose checksum happens to be 0 counts as one that has none: one in
2^64. The native module sums a batch in one call, without the GIL.

The writer makes the checksum, and it stays with the object on all copies. Ranges cannot be
compared, and heads of messages have no checksum.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv import _native
from p2pkv.protocol.scatter_gather import Parts, flat, sizes_of
from p2pkv.protocol.wire import Checksums

WRITING = frozenset({"always", "remote"})
"""With these policies, a client sends a checksum with each value that it puts."""

READING = {"always": Checksums.ALL, "remote": Checksums.SENT}
"""Maps a policy to the checksums that a client asks for, to verify what it reads."""

ARRIVING = {"always": Checksums.ALL, "remote": Checksums.SENT}
"""Maps a policy to the values that a node verifies before it keeps them."""


def checksums_of(values: Sequence[Parts]) -> list[int]:
    """Returns the checksum of each value."""
    return _native.checksums(flat(values), sizes_of(values))
