"""A compact scatter-gather description of a block, without one object per piece. Does no I/O.

In an engine's paged KV cache, a block consists of many separate pieces of memory, and the pieces of
every block follow the same pattern. A ``PieceTable`` states that pattern once. The pair
``(block, table)``, where ``block`` is the block's number, is then accepted wherever a value's parts
can be a list of ``(address, length)``. Native calls expand the pair in C
(``_native/python_arguments.c``), and Python code uses ``expanded``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import starmap
from struct import Struct
from typing import Any, Final, Self, TypeGuard

_ROW: Final = Struct("@NNN")
"""The layout of ``table_row`` in ``_native/python_arguments.c``."""


class PieceTable(bytes):
    """Rows of ``(address, stride, length)``, one for each piece of a value.

    In block number ``n``, a piece has ``length`` bytes at ``address + n * stride``.
    """

    pieces: int
    value_bytes: int

    @classmethod
    def of(cls, rows: Iterable[Sequence[int]]) -> Self:
        table = cls(b"".join(starmap(_ROW.pack, rows)))
        lengths = [length for _, _, length in _ROW.iter_unpack(table)]
        table.pieces, table.value_bytes = len(lengths), sum(lengths)
        return table

    def places(self, block: int) -> list[tuple[int, int]]:
        """Returns the ``(address, length)`` of each piece of a block."""
        return [(at + block * stride, length) for at, stride, length in _ROW.iter_unpack(self)]


def is_block(value: Any) -> TypeGuard[tuple[int, PieceTable]]:
    """Returns true for a ``(block, table)``."""
    return (
        value.__class__ is tuple
        and len(value) == 2
        and value[0].__class__ is int
        and value[1].__class__ is PieceTable
    )


def expanded(parts: Any) -> Any:
    """Returns the places of a ``(block, table)``, and any other parts as they are."""
    return parts[1].places(parts[0]) if is_block(parts) else parts
