"""Detects NaNs for the cache formats whose quantization erases them, such as ``nvfp4``.

A NaN stays in its token's residual stream, and so reaches the model's output. After each forward
pass, the blocks of such tokens are flagged. A save then checks the flags instead of its blocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from p2pkv.adapters.worker.finite_check import FiniteCheck


class OutputCheck:
    """Has a float on the engine's device for each block of a group, which is 0 or NaN.

    Its methods queue their work on the current stream, and do not wait for it.
    """

    def __init__(self) -> None:
        self._groups: dict[str, tuple[Any, int]] = {}
        """The flags and the block size, by the name of a layer in the group. Block n has flag
        n + 1, and the first is for padding, whose slot is -1."""

    @property
    def is_needed(self) -> bool:
        return bool(self._groups)

    def add(self, layer: str, blocks: int, block_tokens: int, device: Any) -> FiniteCheck:
        """Returns the check for the group of this layer."""
        flags = torch.zeros(1 + blocks, dtype=torch.float32, device=device)
        self._groups[layer] = flags, block_tokens
        return FiniteCheck([flags[1:].view(torch.uint8).view(blocks, -1)], torch.float32)

    def note(self, hidden: Any, slots_by_layer: Mapping[str, Any]) -> None:
        """Flags the blocks of a forward pass. A block's first token clears its earlier flag."""
        marks = hidden.flatten(1).sum(1, dtype=torch.float32) * 0  # An infinity becomes a NaN.
        for layer, (flags, block_tokens) in self._groups.items():
            slots = slots_by_layer[layer][: len(marks)]
            # An index out of range would abort the engine's CUDA context.
            rows = (slots // block_tokens + 1).clamp_(0, len(flags) - 1)
            flags.index_fill_(0, rows * (slots % block_tokens == 0), 0)
            flags.index_add_(0, rows, marks[: len(rows)])

    def clear(self, blocks: Sequence[int]) -> None:
        """Clears the flags of blocks that a load overwrites, so that they can be written back."""
        for flags, _ in self._groups.values():
            # A copy from pageable memory would wait for the steps that are queued on the GPU.
            index = torch.tensor(blocks, dtype=torch.int64, pin_memory=flags.is_cuda)
            flags[1:].index_fill_(0, index.to(flags.device, non_blocking=True), 0)
