"""Finds the pages of a host pool that hold NaNs or infinities. See ``adapters.finite``."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pkv._native.patterns import Bits, RowSearch
from p2pkv.adapters import finite
from p2pkv.adapters.sglang.pages import page_tokens
from p2pkv.errors import InvalidArgument

LAYER_AXES = {
    "layer_first": 1,
    "layer_first_kv_split": 1,
    "page_first": 2,
    "page_first_direct": 1,
    "page_first_kv_split": 1,
    "page_head": 3,
    "page_unified": 2,
}
"""The layer axis of each host pool layout, in a view whose first axis is the page."""
V4_KEYS = ("swa", "deepseek_v4_c4", "deepseek_v4_c128")
"""The names of DeepSeek V4's pools of attention keys."""
NUMBERS_PROBED = 64
"""A layer that begins with this many zeros is assumed to be unused by the model."""


class _Buffer(NamedTuple):
    """The keys, the values or one kind of state of a pool."""

    pages: Any
    """A view of the memory, with the pages as its first dimension."""
    dtype: Any
    """The format of its numbers."""
    layer_axis: int
    draft_layers: int
    """This many layers of a draft model follow the last one of the target."""
    width: int | None
    """If set, only this many leading elements of each vector have that ``dtype`` and are
    checked."""
    packed: finite.PackedFloats | None = None
    """If set, the memory has the bytes of this format, and only its floats are checked."""

    @property
    def addresses(self) -> range:
        start, step = self.pages.data_ptr(), self.pages.stride(0) * self.pages.element_size()
        return range(start, start + len(self.pages) * step, step)


class _BufferCheck:
    """Scans pages for NaNs and infinities, given their addresses and the layout of ``buffer``.

    It avoids torch, which would need a dozen calls that each contend with the scheduler for the
    GIL.
    """

    def __init__(self, buffer: _Buffer, bits: Bits) -> None:
        layers = buffer.pages.movedim(buffer.layer_axis, 1)[0, ..., : buffer.width]
        start = layers.storage_offset() * layers.element_size()
        if buffer.packed:
            layers = buffer.packed.floats_in(layers)
        last, row_bytes = _rows_of(layers[-1 - buffer.draft_layers :], start)
        self._last = RowSearch(last, row_bytes, bits)
        self._all = RowSearch(*_rows_of(layers, start), bits)
        self._probed_at, self._zeros = last[0], bytes(min(row_bytes, NUMBERS_PROBED * bits.size))

    def finite(self, addresses: list[int]) -> list[bool]:
        found = self._last.found_in(addresses)
        # If the last layer is unused (zeros), scan all layers. A pool may end with padding, or with
        # layers that share an earlier layer's KV cache.
        for at, address in enumerate(addresses):
            if ctypes.string_at(address + self._probed_at, len(self._zeros)) == self._zeros:
                (found[at],) = self._all.found_in([address])
        return [not is_found for is_found in found]


def _rows_of(part: Any, start: int) -> tuple[list[int], int]:
    """Returns the offsets of a tensor's contiguous rows from byte ``start``, and their size.

    Both are in bytes.
    """
    size = part.element_size()
    offsets, row = [part.storage_offset()], 1
    for stride, length in sorted(zip(part.stride(), part.shape, strict=True)):
        if stride == row:
            row *= length
        else:
            offsets = [offset + at * stride for at in range(length) for offset in offsets]
    return [offset * size - start for offset in offsets], row * size


class PageCheck:
    """Checks the last layer of a host pool's pages for NaNs and infinities. Thread-safe.

    ``float8`` is the KV cache's float8 dtype, or None. It is needed since pools store it as uint8.
    """

    def __init__(self, pool: Any, float8: Any) -> None:
        self._page_tokens = page_tokens(pool)
        self._buffers = _buffers_of(pool, float8)
        """References to the pool's tensors, which keep the raw addresses below valid."""
        self._in_pool: list[tuple[range, _BufferCheck]] = []
        """The addresses of the pages of each buffer that can be checked, and their check."""
        self._in_copy: list[tuple[int, _BufferCheck]] = []
        """The offset and check of each buffer's part in a flat page, which concatenates those
        parts."""
        self._copy_bytes = 0
        for buffer in self._buffers:
            like = buffer.pages.new_empty(buffer.pages[:1].shape, device="meta")
            if bits := finite.nonfinite_bits(buffer.dtype):
                self._in_pool.append((buffer.addresses, _BufferCheck(buffer, bits)))
                of_copy = _BufferCheck(buffer._replace(pages=like), bits)
                self._in_copy.append((self._copy_bytes, of_copy))
            self._copy_bytes += like.nbytes
        self.can_see = bool(self._in_pool)

    def of_pool(self, indices: Any, positions: Sequence[int]) -> list[bool]:
        """Returns whether each page at these positions among the host indices is finite."""
        found = [True] * len(positions)
        if not (self.can_see and positions):
            return found
        starts = indices.numpy()[:: self._page_tokens].tolist()
        numbers = [starts[at] // self._page_tokens for at in positions]
        for addresses, check in self._in_pool:
            in_buffer = check.finite([addresses[number] for number in numbers])
            found = [a and b for a, b in zip(found, in_buffer, strict=True)]
        return found

    def of_copies(self, tensors: Sequence[Any], positions: Sequence[int]) -> list[bool]:
        """Returns whether each flat tensor at these positions is a finite page."""
        return [not self.can_see or self._is_finite(tensors[at].contiguous()) for at in positions]

    def _is_finite(self, page: Any) -> bool:
        if page.nbytes < self._copy_bytes or not page.is_cpu:
            raise InvalidArgument(f"values: a page needs {self._copy_bytes} bytes of host memory")
        return all(check.finite([page.data_ptr() + at])[0] for at, check in self._in_copy)


def _buffers_of(pool: Any, float8: Any) -> list[_Buffer]:
    """Returns a pool's tensors to check, or none if it packs values and scales in a custom
    format."""
    import torch

    if pool.layout not in LAYER_AXES:
        return []
    kinds = {kind.__name__ for kind in type(pool).__mro__}
    axis, width = LAYER_AXES[pool.layout], None
    if "DeepSeekV4PagedHostPool" in kinds:
        return _buffers_of_deepseek_v4(pool)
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
            buffers.append(_Buffer(_by_pages(tensor, pool), dtype, axis, drafts, width))
    return buffers


def _buffers_of_deepseek_v4(pool: Any) -> list[_Buffer]:
    """Returns the buffers of a pool of keys in V4's FP8 format, which its page size identifies.

    All layers are checked, since the pool does not tell which are a draft model's.
    """
    packed = finite.deepseek_v4_of(pool.item_bytes)
    if packed is None or pool.pool_name not in V4_KEYS:
        return []
    if pool.layout == "layer_first":
        memory = [layer.unsqueeze(1) for layer in pool.kv_buffer]
    else:
        memory = [pool.kv_buffer]
    return [_Buffer(each, packed.dtype, 1, each.shape[1] - 1, None, packed) for each in memory]


def _by_pages(memory: Any, pool: Any) -> Any:
    if pool.layout == "layer_first":
        return memory.unflatten(1, (-1, pool.page_size)).movedim(1, 0)
    if pool.layout == "layer_first_kv_split":
        return memory.movedim(1, 0)
    if pool.layout == "page_first":
        return memory.unflatten(0, (-1, pool.page_size))
    return memory
