"""What vLLM runs of p2pkv in each of its processes, whether or not the engine uses p2pkv."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.vllm import configured, patches
from p2pkv.adapters.vllm.metadata import LOG

log = logs.logger(LOG)

MODULE = "p2pkv.adapters.vllm"
"""vLLM imports a connector from here when an engine asks for it."""


def register() -> None:
    """Makes the connectors known to vLLM by name. vLLM calls this as a plugin, in every process.

    The connector is imported only when an engine asks for it. That is after the model is loaded,
    so the loaders and the workers are wrapped here.
    """
    try:
        patches.wrap_loaders(configured.naming_of)
    except Exception as error:  # Every vLLM beside which p2pkv is installed gets here.
        log.debug("vLLM's loaders cannot be watched: %r", error)
    try:
        patches.wrap_init_device(_init_device)
    except Exception as error:
        log.debug("vLLM's workers cannot be watched: %r", error)
    with suppress(ValueError):  # it is registered already
        patches.register_connector("P2PKVConnector", MODULE)
    with suppress(ValueError, ImportError):  # A later vLLM must start, wherever it moves this.
        patches.register_encoder_connector("P2PKVEncoderConnector", MODULE)


def _init_device(call: patches.Call, wrapper: Any) -> Any:
    from p2pkv.adapters.vllm.worker import reserve

    result = call()
    try:
        if (transfer := wrapper.vllm_config.kv_transfer_config) is not None:
            reserve.take(vars(transfer), wrapper.worker.device)
    except Exception as error:  # The connector reports wrong options when it is made.
        log.warning("no memory of the GPU is set aside for the connector: %s", error)
    return result
