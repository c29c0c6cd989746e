"""p2pkv as vLLM's external KV cache.

Configure vLLM to use ``P2PKVConnector``:

    --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'

The connector's scheduler side (``scheduler/``) decides which blocks are loaded and saved, and one
worker per rank (``worker/``) transfers them. Both build on code that SGLang's linker shares, in
``adapters.blocks`` and ``adapters.worker``. The alternative to the connector, ``P2PKVTier`` in
``tier/``, is a secondary tier below vLLM's own CPU offloading. The connector and the tier get the
hashes in their keys from ``identity/``. ``P2PKVEncoderConnector``, in ``encoder/``, shares the
outputs of multimodal encoders. Importing this package does not import vLLM, but accessing one of
these three classes does.

vLLM runs ``plugin.py`` in each of its processes. ``patches.py`` has all monkey patches, and
``internals.py`` has the read-only access to vLLM's internals. ../README.md traces a request
through these modules.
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
    from p2pkv.engine_fit.versions import importing  # Every engine imports this package.

    with importing("vllm", name):
        return getattr(import_module(_FOUND_IN[name]), name)


__all__ = ["P2PKVConnector", "P2PKVEncoderConnector", "P2PKVTier", "register"]
