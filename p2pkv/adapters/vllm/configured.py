"""Finds p2pkv's adapters in vLLM's configuration, also within a MultiConnector. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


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
