"""p2pkv as vLLM's external KV cache.

``P2PKVConnector`` is what vLLM is told to use::

    --kv-transfer-config '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both",
                           "kv_load_failure_policy": "recompute"}'

It has a ``scheduler``, which decides which blocks are loaded and saved, and a ``worker`` for each
rank, which moves them. The two exchange the messages in ``metadata``. ``P2PKVTier``, in ``tier``,
lies below vLLM's own offload to host memory instead. Both take the names of their blocks from
``identity``. ``P2PKVEncoderConnector``, in ``encoder``, shares the outputs of a model's encoder.
vLLM itself is imported with these three classes only.

docs/gpu.md follows one block through these modules.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any

from p2pkv.engine_versions import importing

_FOUND_IN = {
    "P2PKVConnector": "p2pkv.adapters.vllm.connector",
    "P2PKVEncoderConnector": "p2pkv.adapters.vllm.encoder.connector",
    "P2PKVTier": "p2pkv.adapters.vllm.tier.manager",
}


def __getattr__(name: str) -> Any:
    if name not in _FOUND_IN:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with importing("vllm", name):
        return getattr(import_module(_FOUND_IN[name]), name)


def register() -> None:
    """Makes the connectors known to vLLM by name. vLLM calls this as a plugin, in every process.

    The connector is imported only when an engine asks for it. That is after the model is loaded,
    so the loaders and the workers are wrapped here.
    """
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    from p2pkv.adapters.vllm.identity.loading import watch_loaders
    from p2pkv.adapters.vllm.worker.reserve import watch_workers

    watch_loaders()
    watch_workers()
    with suppress(ValueError):  # it is registered already
        KVConnectorFactory.register_connector("P2PKVConnector", __name__, "P2PKVConnector")
    with suppress(ValueError, ImportError):  # A later vLLM must start, wherever it moves this.
        from vllm.distributed.ec_transfer.ec_connector.factory import ECConnectorFactory

        name = "P2PKVEncoderConnector"
        ECConnectorFactory.register_connector(name, __name__, name)


__all__ = ["P2PKVConnector", "P2PKVEncoderConnector", "P2PKVTier", "register"]
