"""Says where DeepSeek's packed cache formats keep floats, which the check for NaNs then reads.

vLLM identifies these formats by their bytes per token, and describes them in its FlashMLA backend.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.platforms import current_platform

from p2pkv.adapters import finite
from p2pkv.adapters.finite import PackedFloats


def of(layer: Any, cache: Any) -> PackedFloats | None:
    """Returns the format of a layer's cache of bytes, or None if it is not one of these."""
    # A sliding window's cache has only the engine's configuration.
    of_engine = getattr(getattr(layer, "cache_config", None), "cache_dtype", "")
    if not str(getattr(layer, "kv_cache_dtype", of_engine)).endswith("_ds_mla"):
        return None
    width, page_bytes = cache.shape[-1], cache.shape[1:].numel()
    tokens, has_rope = page_bytes // width, getattr(layer, "qk_rope_head_dim", None) != 0
    if width == 584:
        return finite.deepseek_v4(tokens, page_bytes)
    if width == 656 and has_rope:
        dtype, field = torch.bfloat16, range(528, 656)
    elif width == 352 and has_rope:
        dtype, field = torch.float8_e4m3fn, range(256, 320)
    elif width in (528, 656) and not has_rope:
        # AMD's float8 has other NaNs, and it is unknown which of the two these kernels write.
        if current_platform.fp8_dtype() != torch.float8_e4m3fn:
            return None
        dtype, field = torch.float8_e4m3fn, range(512)
    else:
        return None
    return PackedFloats(dtype, field, width, tokens, page_bytes)
