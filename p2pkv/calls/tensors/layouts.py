"""Tensor memory layouts: strides, and the contiguous byte ranges (*runs*) that they form.

Strides are in bytes. A tensor's *order* lists its dimensions from outermost to innermost in memory,
that is, largest stride first. A dense tensor (one without gaps or negative strides) is a single
run, transposed or not. It is stored in its own order, so it is read back with the same layout.
Other tensors are stored without their gaps, and possibly in C order.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import NamedTuple

from p2pkv.errors import InvalidArgument

DIMENSIONS_MAX = 64
SHAPES_CACHED = 4096
"""The size of each cache of results that depend only on a tensor's dtype and layout."""


class Layout(NamedTuple):
    """Describes where a tensor's elements are, relative to the address of the first."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    """The bytes from one element to the next, in each dimension."""
    itemsize: int

    @property
    def nbytes(self) -> int:
        """Returns the bytes of all elements."""
        return prod(self.shape) * self.itemsize

    @property
    def span(self) -> int:
        """Returns the bytes from the first element to the end of the last.

        No stride may be negative.
        """
        if 0 in self.shape:
            return 0
        return self.itemsize + sum(
            (n - 1) * stride for n, stride in zip(self.shape, self.strides, strict=True)
        )

    @property
    def reversed(self) -> bool:
        """Returns True if some dimension runs backwards through memory."""
        return any(s < 0 and n > 1 for n, s in zip(self.shape, self.strides, strict=True))

    @property
    def overlaps(self) -> bool:
        """Returns True if elements may share memory.

        The test is conservative: it also flags interleaved strides that slicing a dense tensor
        cannot produce.
        """
        end = self.itemsize
        for dimension in reversed(_dimensions(self.shape, self.strides)):
            stride = abs(self.strides[dimension])
            if stride < end:
                return True
            end += (self.shape[dimension] - 1) * stride
        return False

    @property
    def order(self) -> tuple[int, ...]:
        """Returns the indices of the dimensions, outermost in memory first, or () for C order."""
        if 0 in self.shape:
            return ()
        large = _dimensions(self.shape, self.strides)
        if large == sorted(large):
            return ()
        return (*large, *(i for i, n in enumerate(self.shape) if n == 1))

    @property
    def run_count(self) -> int:
        """Returns the number of ``runs``, without listing them."""
        return 0 if 0 in self.shape else prod(self.shape[i] for i in self._split()[1])

    def _split(self) -> tuple[int, list[int]]:
        """Returns the byte length of one contiguous run, and the remaining outer dimensions."""
        length, outer = self.itemsize, _dimensions(self.shape, self.strides)
        while outer and self.strides[outer[-1]] == length:
            length *= self.shape[outer.pop()]
        return length, outer

    def runs(self) -> tuple[int, list[int]]:
        """Returns the length of the longest contiguous runs, and the offset of each in order."""
        if 0 in self.shape:
            return 0, []
        length, outer = self._split()
        starts = [0]
        for dimension in outer:
            count, stride = self.shape[dimension], self.strides[dimension]
            steps = range(0, count * stride, stride) if stride else [0] * count
            starts = [start + step for start in starts for step in steps]
        return length, starts


def _dimensions(shape: Sequence[int], strides: Sequence[int]) -> list[int]:
    """Returns the dimensions of more than one element, the largest stride first."""
    large = [i for i, n in enumerate(shape) if n > 1]
    return sorted(large, key=lambda i: -abs(strides[i]))


def packed(shape: Sequence[int], itemsize: int, order: Sequence[int] = ()) -> Layout:
    """Returns the layout without gaps for this order of dimensions. An empty one means C order."""
    strides = [0] * len(shape)
    step = itemsize
    for dimension in reversed(order or range(len(shape))):
        strides[dimension] = step
        step *= max(1, shape[dimension])
    return Layout(tuple(shape), tuple(strides), itemsize)


def check_order(order: Sequence[int], dimensions: int) -> None:
    """Raises InvalidArgument unless ``order`` names each dimension once, or is empty."""
    if order and sorted(order) != list(range(dimensions)):
        raise InvalidArgument(f"order = {list(order)}: must name {dimensions} dimensions once each")
