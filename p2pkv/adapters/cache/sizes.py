"""Computes the size of values and destination buffers, in every form that the client accepts.

``Cache`` derives a transfer's timeout from these sizes.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from operator import index
from typing import Any

from p2pkv.client_access import is_block, is_place
from p2pkv.errors import InvalidArgument
from p2pkv.protocol.buffers import bytes_of


def size_of(value: Any) -> int:
    """Returns the size in bytes of a value or target.

    Accepts a buffer, an ``(address, length)`` pair, a sequence of these, or a ``(block, table)``
    pair.
    """
    if value.__class__ is memoryview:
        return int(value.nbytes)
    if is_block(value):
        return value[1].value_bytes
    if is_place(value):
        return int(value[1])
    if isinstance(value, (list, tuple)):
        return _size_of_parts(value)
    try:
        return bytes_of(value, "value").nbytes
    except InvalidArgument:
        return 0  # the client's call says what is wrong with it


def _size_of_parts(parts: Sequence[Any]) -> int:
    """Returns the bytes of all parts. The usual kinds of parts cost no Python call each."""
    kinds = set(map(type, parts))
    if kinds == {memoryview}:
        return sum([part.nbytes for part in parts])
    if kinds == {tuple}:
        with suppress(TypeError, ValueError):
            return sum([index(length) for _, length in parts])
    return sum(map(size_of, parts))
