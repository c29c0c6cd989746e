"""Builds the fingerprint of an engine from the weights and settings of its ranks. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.adapters.fingerprint.announcing import SETTINGS, WEIGHTS
from p2pkv.adapters.fingerprint.settings import digest_of
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.sglang.identity import Content
from p2pkv.adapters.sglang.linker.options import LinkerOptions


def fingerprint_of(
    contents: Sequence[Content], options: LinkerOptions, dtype: str, page_tokens: int, layout: str
) -> Fingerprint:
    """``contents`` has what each rank has loaded, and ``layout`` is that of ``RankMemory``."""
    return Fingerprint(
        model=(options.model or contents[0].architecture)[:512],
        dtype=dtype,
        block_tokens=page_tokens,
        layout="sglang/linker",
        hash_seed="sha256",
        extra=(
            ("namespace", options.namespace),
            ("pages", digest_of({"layout": layout})),
            (SETTINGS, _of_all([content.settings for content in contents])),
            (WEIGHTS, _of_all([content.weights for content in contents])),
        ),
    )


def _of_all(digests: Sequence[str]) -> str:
    """Equal digests count once, so that engines with other numbers of ranks can share pages."""
    return digests[0] if len(set(digests)) == 1 else digest_of({"ranks": str(digests)})
