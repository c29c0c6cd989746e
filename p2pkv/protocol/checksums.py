"""Value checksums: 64-bit XXH3 over all parts of a value, in order. Does no I/O.

0 means "no checksum". A value whose checksum happens to be 0 (one in 2^64) is treated as having
none. The native module checksums a batch in one call, without the GIL.

With the setting ``checksums`` at ``always`` or ``remote``, the writing client computes the
checksum, which is stored with the object on all replicas. With the default, ``demand``, an object
gets its checksum from ``p2pkv scrub`` (``server/background/scrub.py``). Reads of part of a value
cannot be verified, and the head frames of messages have no checksum.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv import _native
from p2pkv.protocol.scatter_gather import Parts, flat, sizes_of
from p2pkv.protocol.wire import Checksums

WRITING = frozenset({"always", "remote"})
"""With these policies, a client sends a checksum with each value that it puts."""

READING = {"always": Checksums.ALL, "remote": Checksums.SENT}
"""Maps a policy to the checksums that a client requests, to verify what it reads."""

ARRIVING = {"always": Checksums.ALL, "remote": Checksums.SENT}
"""Maps a policy to the values that a node verifies before it keeps them."""


def checksums_of(values: Sequence[Parts]) -> list[int]:
    """Returns the checksum of each value."""
    return _native.checksums(flat(values), sizes_of(values))
