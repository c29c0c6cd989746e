"""Writes and compares the bytes of an engine's blocks, in place of a model."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

FINITE = np.uint64(0x3FFF_3FFF_3FFF_3FFF)
"""Under this mask, eight bytes are four finite bfloat16 numbers. The connector saves no others."""
SPREAD = np.uint64(0x9E37_79B9_7F4A_7C15)


def _words(labels: Sequence[int]) -> NDArray[np.uint64]:
    return np.array(labels, np.uint64) * SPREAD & FINITE


class Memory:
    """Each word is derived from its offset, its layer and its block's label.

    Each of the ``layers`` has a row of words for each block.
    """

    def __init__(self, layers: Sequence[NDArray[np.uint64]]) -> None:
        offsets = np.arange(len(layers) * layers[0].shape[1], dtype=np.uint64)
        # The mask would clear two bits of an offset, so those move to the upper half.
        offsets = (offsets | offsets >> np.uint64(14) << np.uint64(32)) & FINITE
        self._layers = list(zip(layers, offsets.reshape(len(layers), -1), strict=True))

    def spoil(self, blocks: Sequence[int]) -> None:
        """Changes newly allocated blocks, so that a save from them stores a wrong one."""
        for layer, _ in self._layers:
            layer[blocks, 0] = 1

    def compute(self, blocks: Sequence[int], labels: Sequence[int]) -> None:
        for block, word in zip(blocks, _words(labels), strict=True):
            for layer, offsets in self._layers:
                np.bitwise_xor(offsets, word, out=layer[block])

    def count_wrong(self, blocks: Sequence[int], labels: Sequence[int], stride: int) -> int:
        """Compares the first of every ``stride`` words, and returns how many blocks differ."""
        words, are_wrong = _words(labels)[:, None], np.zeros(len(blocks), bool)
        for layer, offsets in self._layers:
            are_wrong |= (layer[:, ::stride][blocks] != words ^ offsets[::stride]).any(axis=1)
        return int(are_wrong.sum())
