"""Detects NaNs and infinities in KV blocks before they are saved.

A stored block's content never changes (it is write-once), and hits keep the block cached. One bad
block would therefore keep corrupting the output of every engine that loads it. Attention propagates
a NaN to all later layers, so a caller that knows the layout usually checks only a block's last
layer.

``finite_rows`` checks with torch. It reduces each row of a tensor to its minimum and maximum, which
is several times faster than ``isfinite``. ``nonfinite_bits`` gives the bit patterns for native
scans of host memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from p2pkv._native.patterns import Bits

NONFINITE_FROM = {"torch.float8_e4m3fn": 0x7F, "torch.float8_e5m2": 0x7C}
"""In these FP8 formats, a byte is a NaN or infinity if its low 7 bits are at least this value."""
WITH_ONE_NAN = ("torch.float8_e4m3fnuz", "torch.float8_e5m2fnuz")
"""AMD's formats have no infinity, and their NaN is the byte 0x80."""
SIGN_BIT = 0x80
EXPONENTS = {
    "torch.bfloat16": 0x7F80,
    "torch.float16": 0x7C00,
    "torch.float32": 0x7F80 << 16,
    "torch.float64": 0x7FF0 << 48,
}
"""The exponent mask of each format. A number is a NaN or an infinity if all these bits are set."""


def nonfinite_bits(dtype: Any) -> Bits | None:
    """Returns the bit pattern of the NaNs and infinities of a format, or None if it has none."""
    if str(dtype) in WITH_ONE_NAN:
        return Bits(1, 0xFF, SIGN_BIT)
    ones = EXPONENTS.get(str(dtype)) or NONFINITE_FROM.get(str(dtype))
    return Bits(dtype.itemsize, ones, ones) if ones else None


class PackedFloats(NamedTuple):
    """A pseudo-dtype for a packed format, in which each token's record has a field of floats.

    Only that field is checked. Quantizing may erase a NaN, so unquantized fields are preferred.
    """

    dtype: Any
    field: range
    """The bytes of the field within a record."""
    record_bytes: int
    records: int
    """A page begins with this many records."""
    page_bytes: int
    is_followed: bool = False
    """True if other formats follow the first page of a row. Otherwise all pages are checked."""

    def floats_in(self, pages: Any) -> Any:
        """Returns a view of the fields in a byte tensor, whose last dimension is a page."""
        records = pages[..., : self.records * self.record_bytes]
        records = records.unflatten(-1, (self.records, self.record_bytes))
        return records[..., self.field.start : self.field.stop].view(self.dtype)


def deepseek_v4(tokens: int, page_bytes: int) -> PackedFloats:
    """Returns DeepSeek V4's FP8 format, of 584 bytes per token.

    A record has 448 float8 and a rotary part in bfloat16. All scales follow the last record.
    """
    import torch

    return PackedFloats(torch.bfloat16, range(448, 576), 576, tokens, page_bytes)


def deepseek_v4_of(page_bytes: int) -> PackedFloats | None:
    """Returns that format if a page of this size has it."""
    tokens = page_bytes // 584
    is_v4 = tokens > 1 and tokens.bit_count() == 1 and page_bytes == -(-tokens * 584 // 576) * 576
    return deepseek_v4(tokens, page_bytes) if is_v4 else None


def can_see(dtype: Any) -> bool:
    """Returns False for integers, which have no NaN or infinity to detect."""
    if isinstance(dtype, PackedFloats):
        return True
    return bool(is_wide_float(dtype) or str(dtype) in NONFINITE_FROM or str(dtype) in WITH_ONE_NAN)


class MixedFloats(NamedTuple):
    """A pseudo-dtype for data in several float formats, which is checked as float32.

    When four bytes are read as a float32, its sign and exponent come from the last element in them.
    So only that element is checked. This suffices, because a NaN spreads to whole vectors from the
    next layer on.
    """

    limit: float
    """If the checked element is a NaN or an infinity, the float32 has at least this magnitude."""


def common_format(dtypes: Iterable[Any]) -> Any:
    """Returns the format in which consecutive pages of these formats can be checked, or None."""
    formats = list(dtypes)
    different = set(formats)
    names = set(map(str, different))
    if not different or not all(map(can_see, different)):
        return None
    if len(different) == 1:
        return different.pop()
    if isinstance(formats[0], PackedFloats):
        return formats[0]._replace(is_followed=True)
    if names.intersection(WITH_ONE_NAN) or any(isinstance(each, PackedFloats) for each in formats):
        return None
    # The smallest float32 values whose most significant byte is 0x7F and 0x7C, respectively.
    return MixedFloats(2.0**127 if "torch.float8_e4m3fn" in names else 2.0**121)


def finite_rows(rows: Any, dtype: Any = None) -> Any:
    """Returns a bool tensor, on the same device, that is True for each entirely finite row.

    Rows are slices along the first dimension. Pass ``dtype`` if ``rows`` holds raw bytes. On a GPU,
    the check runs asynchronously on the current stream.
    """
    import torch

    dtype = dtype or rows.dtype
    if isinstance(dtype, PackedFloats):
        pages = rows[:, : dtype.page_bytes] if dtype.is_followed else rows
        return finite_rows(dtype.floats_in(pages.unflatten(1, (-1, dtype.page_bytes))))
    limit = math.inf
    if isinstance(dtype, MixedFloats):
        dtype, limit = torch.float32, dtype.limit
    if not can_see(dtype) or not rows.numel():
        return torch.ones(len(rows), dtype=torch.bool, device=rows.device)
    if rows.dim() == 1:
        rows = rows.unsqueeze(1)
    within = tuple(range(1, rows.dim()))
    if str(dtype) in WITH_ONE_NAN:
        return rows.view(torch.int8).amin(within) > -SIGN_BIT
    if str(dtype) in NONFINITE_FROM:
        # The int8 maximum finds the largest positive float, and the uint8 maximum finds the
        # negative float with the largest magnitude.
        first = NONFINITE_FROM[str(dtype)]
        positive, negative = rows.view(torch.int8).amax(within), rows.view(torch.uint8).amax(within)
        return (positive < first) & (negative < SIGN_BIT + first)
    numbers = rows.view(dtype)
    return (numbers.amax(within) < limit) & (numbers.amin(within) > -limit)


def is_wide_float(dtype: Any) -> bool:
    return (
        not isinstance(dtype, MixedFloats) and bool(dtype.is_floating_point) and dtype.itemsize > 1
    )


def warning(count: int) -> str:
    """Returns the log message for ``count`` blocks that were not saved."""
    return (
        f"{count} blocks were not saved because they hold NaNs or infinities, or follow such a "
        "block. The engine's outputs for those requests are probably wrong too: check this GPU, "
        "and whether the model overflows in its dtype"
    )
