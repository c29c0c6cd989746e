"""Has vLLM's loaders tell which files they read. See ``adapters.fingerprint.loaders``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.fingerprint import loaders
from p2pkv.adapters.vllm.metadata import LOG

log = logs.logger(LOG)


def watch_loaders() -> None:
    """Wraps the loaders that choose among the files of a folder. It never raises."""
    try:
        from vllm.model_executor import model_loader

        for loader in (model_loader.DefaultModelLoader, model_loader.RunaiModelStreamerLoader):
            loaders.watch(loader, naming_of)
    except Exception as error:  # Every vLLM beside which p2pkv is installed gets here.
        log.debug("vLLM's loaders cannot be watched: %r", error)


def naming_of(vllm_config: Any, *arguments: Any, **keywords: Any) -> str | None:
    """Returns the ``naming`` by which an engine's weights are read, or None without p2pkv."""
    encoders = getattr(vllm_config.ec_transfer_config, "ec_connector", None)
    otherwise = "content" if encoders == "P2PKVEncoderConnector" else None
    transfer = vllm_config.kv_transfer_config
    ours = _our_options(vars(transfer)) if transfer is not None else ()
    return next((str(options.get("naming", "content")) for options in ours), otherwise)


def _our_options(transfer: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yields the options of our connectors and tiers in a ``kv_transfer_config``."""
    extra = transfer.get("kv_connector_extra_config") or {}
    if transfer.get("kv_connector") == "P2PKVConnector":
        yield extra
    yield from (tier for tier in extra.get("secondary_tiers", ()) if tier["type"] == "P2PKVTier")
    for member in extra.get("connectors", ()):
        yield from _our_options(member)
