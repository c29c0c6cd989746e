"""The base class of all message bodies, and the bounded types of their fields. Does no I/O."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta as Limit

from p2pkv.types import BATCH_KEYS_MAX, BUCKETS_MAX, KEY_BYTES_MAX

Buffer = memoryview | bytes | bytearray
Key = Annotated[bytes, Limit(min_length=1, max_length=KEY_BYTES_MAX)]
Keys = Annotated[list[Key], Limit(max_length=BATCH_KEYS_MAX)]
Size = Annotated[int, Limit(ge=0, lt=1 << 62)]
Sizes = Annotated[list[Size], Limit(max_length=BATCH_KEYS_MAX)]
Lengths = Annotated[
    list[Annotated[int, Limit(ge=-1, lt=1 << 62)]], Limit(max_length=BATCH_KEYS_MAX)
]
"""A length of -1 means up to the end of the value."""
Ids = Annotated[list[int], Limit(max_length=BATCH_KEYS_MAX)]
Sums = Annotated[list[Annotated[int, Limit(ge=0)]], Limit(max_length=BATCH_KEYS_MAX)]
"""Holds the XXH3 (64 bits) of each value, or 0 for a value that has no checksum."""
Bucket = Annotated[int, Limit(ge=0, lt=BUCKETS_MAX)]
Buckets = Annotated[list[Bucket], Limit(min_length=1, max_length=BATCH_KEYS_MAX)]
Bitmap = Annotated[bytes, Limit(max_length=BUCKETS_MAX // 8)]
"""Holds a set of buckets. See ``bitmap_of``."""
Prefix = Annotated[bytes, Limit(max_length=KEY_BYTES_MAX)]
Name = Annotated[str, Limit(max_length=256)]
Count = Annotated[int, Limit(ge=0)]
Code = Annotated[int, Limit(ge=0, le=255)]
"""Holds a member of an enum, usually a ``Status``."""
Number = Annotated[int, Limit(ge=1, lt=1 << 62)]
"""Holds the number of a request within its session."""
Stamp = Annotated[int, Limit(ge=0)]
"""Holds 64 bits: the identifier of a write, a checksum, or a hash (see ``store.digests``)."""


def bitmap_of(buckets: int) -> bytes:
    """Encodes a set of buckets, which is given as an integer with a bit for each."""
    return buckets.to_bytes((buckets.bit_length() + 7) // 8, "little")


def buckets_in(bitmap: bytes) -> int:
    """Reverses ``bitmap_of``."""
    return int.from_bytes(bitmap, "little")


class Body(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all message bodies. A body is encoded as an array of its fields, in their order.

    New fields are added at the end, with a default. A receiver skips those that it does not know
    (``protocol.versions``).
    """


class Empty(Body, frozen=True):
    """The body of a message without fields."""
