"""The options in ``linker_extra_config``."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta as Limit

from p2pkv.adapters.sglang.options import SGLangOptions

RUN_TOKENS = 1024
"""Consecutive pages of about this many tokens are stored on one node."""


class LinkerOptions(SGLangOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of SGLang's linker. Sizes are in bytes."""

    staging_bytes: Annotated[int, Limit(ge=1)] = 512 << 20
    """The total size of each rank's GPU staging buffers, half of it for loads. Each buffer also
    uses up to 16 MiB of host memory."""
    gpu_registered_bytes_max: Annotated[int, Limit(ge=0)] | None = None
    """The maximum local node memory that each rank registers with CUDA, at a cost of 1/512 of that
    size in GPU memory. Values beyond it are staged. By default, all of it is registered."""

    def run_pages(self, page_tokens: int) -> int:
        return max(1, RUN_TOKENS // page_tokens)
