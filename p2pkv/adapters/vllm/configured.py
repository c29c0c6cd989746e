"""Finds p2pkv's adapters in vLLM's configuration, also within a MultiConnector. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def naming_of(vllm_config: Any, *arguments: Any, **keywords: Any) -> str | None:
    """Returns the ``naming`` by which an engine's weights are read, or None without p2pkv."""
    if (transfer := vllm_config.kv_transfer_config) is not None:
        for name, options in _connectors_in(vars(transfer)):
            if name == "P2PKVConnector":
                return str(options.get("naming", "content"))
            for tier in options.get("secondary_tiers", ()):
                if tier["type"] == "P2PKVTier":
                    return str(tier.get("naming", "content"))
    if getattr(vllm_config.ec_transfer_config, "ec_connector", None) == "P2PKVEncoderConnector":
        return "content"
    return None


def may_be_replaced(vllm_config: Any) -> bool:
    """Returns True if ``--kv-offloading-size`` seems to have overwritten a connector's name.

    The name is lost, but the flag leaves the policy that our manual asks for, and never sets it.
    """
    return bool(
        vllm_config.cache_config.kv_offloading_size is not None
        and vllm_config.kv_transfer_config.kv_load_failure_policy == "recompute"
    )


def connector_options(transfer: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the options of each P2PKVConnector in a ``kv_transfer_config``."""
    return [options for name, options in _connectors_in(transfer) if name == "P2PKVConnector"]


def _connectors_in(transfer: Mapping[str, Any]) -> Iterator[tuple[str | None, Mapping[str, Any]]]:
    """Yields the name and the options of a connector, and then those of all its members."""
    options = transfer.get("kv_connector_extra_config") or {}
    yield transfer.get("kv_connector"), options
    for member in options.get("connectors", ()):
        yield from _connectors_in(member)
