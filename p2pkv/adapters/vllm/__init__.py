"""p2pkv as vLLM's external KV cache.

``P2PKVConnector`` is what vLLM is told to use::

    --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both",
                           "kv_load_failure_policy": "recompute"}'

It has a ``scheduler``, which decides which blocks are loaded and saved, and a ``worker`` for each
rank, which moves them. The two exchange the messages in ``metadata``. ``P2PKVTier``, in ``tier``,
lies below vLLM's own offload to host memory instead. Both take the names of their blocks from
``identity``. ``P2PKVEncoderConnector``, in ``encoder``, shares the outputs of a model's encoder.
vLLM itself is imported with these three classes only.

vLLM runs ``plugin`` in each of its processes. ``patches`` has all that we change in vLLM, and
``internals`` what we read of it. docs/design.md follows one block through these modules.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from p2pkv.adapters.vllm.plugin import register

_FOUND_IN = {
    "P2PKVConnector": "p2pkv.adapters.vllm.connector",
    "P2PKVEncoderConnector": "p2pkv.adapters.vllm.encoder.connector",
    "P2PKVTier": "p2pkv.adapters.vllm.tier.manager",
}


def __getattr__(name: str) -> Any:
    if name not in _FOUND_IN:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from p2pkv.engine_versions import importing  # Every engine imports this package.

    with importing("vllm", name):
        return getattr(import_module(_FOUND_IN[name]), name)


__all__ = ["P2PKVConnector", "P2PKVEncoderConnector", "P2PKVTier", "register"]
