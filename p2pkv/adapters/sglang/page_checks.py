"""Finds the pages of a host pool that hold NaNs or infinities. See ``adapters.finite``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pkv.adapters import finite
from p2pkv.adapters.sglang.pages import page_tokens

LAYER_AXES = {
    "layer_first": 1,
    "layer_first_kv_split": 1,
    "page_first": 2,
    "page_first_direct": 1,
    "page_first_kv_split": 1,
    "page_head": 3,
    "page_unified": 2,
}
"""Where each host layout has its layers, once the pages are the first dimension."""
NUMBERS_PROBED = 64
"""A layer that begins with this many zeros is taken for one that the model does not write."""


class _Buffer(NamedTuple):
    """The keys, the values or one kind of state of a pool."""

    pages: Any
    """A view of the memory, with the pages as its first dimension."""
    dtype: Any
    """The format of its numbers."""
    layer_axis: int
    draft_layers: int
    """So many layers of a draft model follow the last one of the target."""
    width: int | None
    """Only so many leading elements of each vector are numbers of that format."""

    def finite(self, numbers: list[int]) -> list[bool]:
        """Returns for each of the pages with these numbers whether it is finite."""
        pages = self.pages.movedim(self.layer_axis, 1)[..., : self.width]
        last = pages[:, -1 - self.draft_layers :][numbers]
        found: list[bool] = finite.finite_rows(last, self.dtype).tolist()
        # A pool may end with layers that read the keys of earlier ones, or that only pad it.
        written = last.flatten(1)[:, :NUMBERS_PROBED].any(1).tolist()
        for at, is_written in enumerate(written):
            if not is_written:
                found[at] = bool(finite.finite_rows(pages[numbers[at]][None], self.dtype))
        return found


class PageCheck:
    """Checks the last layer of the pages of one pool. Any thread may use it.

    ``float8``: the kind of float8 that the engine's cache has, or None. Pools hold it as bytes.
    """

    def __init__(self, pool: Any, float8: Any) -> None:
        self._page_tokens = page_tokens(pool)
        self._buffers = _buffers_of(pool, float8)
        self.can_see = any(finite.can_see(buffer.dtype) for buffer in self._buffers)

    def of_pool(self, indices: Any, positions: Sequence[int]) -> list[bool]:
        """Returns whether each page at these positions among the host indices is finite."""
        found = [True] * len(positions)
        if self.can_see and positions:
            starts = indices[:: self._page_tokens].tolist()
            numbers = [starts[at] // self._page_tokens for at in positions]
            for buffer in self._buffers:
                found = [a and b for a, b in zip(found, buffer.finite(numbers), strict=True)]
        return found

    def of_copies(self, tensors: Sequence[Any], positions: Sequence[int]) -> list[bool]:
        """Returns whether each flat tensor at these positions is a finite page."""
        return [not self.can_see or self._is_finite(tensors[at]) for at in positions]

    def _is_finite(self, tensor: Any) -> bool:
        """A flat page has its part of each buffer, one after the other."""
        import torch

        rest = tensor.reshape(-1).view(torch.uint8)
        for buffer in self._buffers:
            like = buffer.pages[:1]
            page, rest = rest[: like.nbytes].view(like.dtype).view(like.shape), rest[like.nbytes :]
            if buffer._replace(pages=page).finite([0]) == [False]:
                return False
        return True


def _buffers_of(pool: Any, float8: Any) -> list[_Buffer]:
    """Returns nothing for a pool that packs numbers and scales into bytes in a way of its own."""
    import torch

    if pool.layout not in LAYER_AXES:
        return []
    kinds = {kind.__name__ for kind in type(pool).__mro__}
    axis, width = LAYER_AXES[pool.layout], None
    if "MambaPoolHost" in kinds:
        memory, float8 = [pool.temporal_buffer, *pool.conv_buffer], None
        drafts = len(pool.mtp_draft_buffer_infos)
    elif "MHATokenToKOnlyPoolHost" in kinds:
        memory, drafts = [pool.k_buffer], 0
    elif "MHATokenToKVPoolHost" in kinds:
        memory = [pool.kv_buffer] if pool.layout == "page_unified" else list(pool.kv_buffer)
        drafts = pool.layer_num - pool.target_layer_num
    elif "MLATokenToKVPoolHost" in kinds:
        is_split = pool.layout.endswith("kv_split")
        memory = [pool.k_buffer, pool.v_buffer] if is_split else [pool.kv_buffer]
        drafts = pool.layer_num - pool.target_layer_num
        if pool.layout == "page_unified":  # It has no groups of heads.
            axis = 1
        if pool.dsa_kv_cache_store_fp8:  # Scales and a rotary part in bfloat16 follow the float8.
            width = pool.kv_lora_rank
    else:
        return []
    buffers = []
    for tensor in memory:
        if tensor.numel():
            dtype = float8 if float8 and tensor.dtype == torch.uint8 else tensor.dtype
            # Torch can index few tensors of float8.
            elements = tensor.view(torch.uint8) if tensor.element_size() == 1 else tensor
            buffers.append(_Buffer(_by_pages(elements, pool), dtype, axis, drafts, width))
    return buffers


def _by_pages(memory: Any, pool: Any) -> Any:
    if pool.layout == "layer_first":
        return memory.unflatten(1, (-1, pool.page_size)).movedim(1, 0)
    if pool.layout == "layer_first_kv_split":
        return memory.movedim(1, 0)
    if pool.layout == "page_first":
        return memory.unflatten(0, (-1, pool.page_size))
    return memory
