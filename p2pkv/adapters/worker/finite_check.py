"""Keeps blocks with NaNs or infinities out of a worker's saves. See ``adapters.finite``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pkv._native.patterns import RowSearch
from p2pkv.adapters import finite
from p2pkv.adapters.worker.pages import TorchPages, dense_bytes


class FiniteCheck:
    """Checks a group's last layers for NaNs and infinities, on the engine's device. Thread-safe."""

    def __init__(self, layers: Sequence[Any], dtype: Any) -> None:
        """Takes the bytes of each layer as (blocks, page), which hold numbers of ``dtype``."""
        self._pages = TorchPages(layers)
        self._dtype = dtype
        bits = None if self._pages.on_gpu else finite.nonfinite_bits(dtype)
        self._in_place = [(x, RowSearch([0], x.shape[1], bits)) for x in layers] if bits else []
        """On a CPU, these layers are scanned in place, without the GIL."""
        self.is_in_place = bool(self._in_place)
        """True if ``leading`` needs no buffer."""

    @classmethod
    def of(cls, layers: Sequence[tuple[Any, Any]], blocks: int, last: int) -> FiniteCheck | None:
        """Returns a check of the final ``last`` layers in whose format NaNs can be detected.

        Each layer is a (tensor, dtype) pair. Returns None if no check is possible.
        """
        seen = [(dense_bytes(tensor, blocks), dtype) for tensor, dtype in layers]
        seen = [(page, dtype) for page, dtype in seen if page is not None and finite.can_see(dtype)]
        if not seen:
            return None
        chosen = seen[-last:]
        common = finite.common_format([dtype for _, dtype in chosen])
        return cls([page for page, _ in chosen], common) if common else None

    def leading(self, blocks: Sequence[int], buffer: Any) -> int:
        """Returns the number of leading blocks without NaNs or infinities.

        ``buffer`` is a staging buffer with no copy in flight. On a GPU, the check runs in the
        buffer's device memory, and only one result byte per block is copied to the host.
        """
        if self._in_place:
            return min(_leading_on_cpu(layer, search, blocks) for layer, search in self._in_place)
        pages = self._pages
        rows = min(pages.rows_max, buffer.size // pages.block_bytes)
        buffer.is_mirrored = True
        for start in range(0, len(blocks), rows):
            some = blocks[start : start + rows]
            pages.gather(some, buffer)
            with pages.copying(buffer):
                numbers = buffer.on_device[: len(some) * pages.block_bytes].view(len(some), -1)
                results = finite.finite_rows(numbers, self._dtype).view(numbers.dtype)
                buffer.tensor[: len(some)].copy_(results, non_blocking=True)
            buffer.wait()
            if (bad := bytes(buffer.view[: len(some)]).find(0)) >= 0:
                return start + bad
        return len(blocks)


def _leading_on_cpu(layer: Any, search: RowSearch, blocks: Sequence[int]) -> int:
    start, stride = layer.data_ptr(), layer.stride(0)
    return [*search.found_in([start + block * stride for block in blocks]), True].index(True)
