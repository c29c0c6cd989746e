"""Detects NaNs for the cache formats whose quantization erases them, such as ``nvfp4``.

A NaN stays in its token's residual stream, and so reaches the model's output. After each forward
pass, the blocks of such tokens are flagged. A save then checks the flags instead of its blocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from p2pkv.adapters.vllm.worker.finite_check import FiniteCheck

ROW_FLOATS = 4
"""A flag is the first float of its row, since ``TorchPages`` copies up to 16 bytes at once."""


class OutputCheck:
    """Has a float on the engine's device for each block of a group, which is 0 or NaN."""

    def __init__(self) -> None:
        self._groups: dict[str, tuple[Any, int]] = {}
        """The flags and the block size, by the name of a layer in the group."""

    @property
    def is_needed(self) -> bool:
        return bool(self._groups)

    def add(self, layer: str, blocks: int, block_tokens: int, device: Any) -> FiniteCheck:
        """Returns the check for the group of this layer."""
        # The first row is for padding, whose slot is -1.
        rows = torch.zeros(1 + blocks, ROW_FLOATS, dtype=torch.float32, device=device)
        self._groups[layer] = rows[:, 0], block_tokens
        return FiniteCheck([rows[1:].view(torch.uint8)], torch.float32)

    def note(self, hidden: Any, slots_by_layer: Mapping[str, Any]) -> None:
        """Flags the blocks of a forward pass, on the current stream and without waiting for it.

        ``hidden`` has a row for each token. A block's first token clears its earlier flag.
        """
        marks = hidden.flatten(1).sum(1, dtype=torch.float32) * 0  # An infinity becomes a NaN.
        for layer, (flags, block_tokens) in self._groups.items():
            slots = slots_by_layer[layer][: len(marks)]
            # An index out of range would abort the engine's CUDA context.
            rows = (slots // block_tokens + 1).clamp_(0, len(flags) - 1)
            flags.index_fill_(0, rows * (slots % block_tokens == 0), 0)
            flags.index_add_(0, rows, marks[: len(rows)])
