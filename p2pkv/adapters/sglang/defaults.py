"""Turns on or demands the options of SGLang without which the backend would lose hits."""

from __future__ import annotations

from collections.abc import Mapping
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import Any

from p2pkv.adapters.sglang import internals
from p2pkv.adapters.sglang.wrapping import precede
from p2pkv.errors import ConfigError

CONTROLLER_MODULE = "sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller"
BACKEND, LINKER = "P2PKVStorage", "P2PKVLinker"
CREATE_A_BACKEND = (
    "memory.enable_hierarchical_cache",
    "disagg.disaggregation_decode_enable_offload_kvcache",
)


def install(scheduler_class: type) -> None:
    """Patches the classes in a scheduler's process."""
    precede(scheduler_class, "__init__", lambda _: _require_hierarchical_cache())
    precede(scheduler_class, "__init__", lambda _: _require_linker())
    pass_prefixes()


def pass_prefixes() -> None:
    """Turns ``hicache_storage_pass_prefix_keys`` on whenever SGLang reads this backend's options.

    Without a page's prefix, the backend can neither place it by host nor evict a prompt tail first.
    SGLang consumes this option itself, so the backend cannot give it a default.
    """
    controller = import_module(CONTROLLER_MODULE).HybridCacheController
    parse = controller.parse_storage_backend_extra_config

    @wraps(parse)
    def parse_with_prefixes(*arguments: Any, **keywords: Any) -> tuple[Any, ...]:
        extra, *prefetching, passes_prefixes = parse(*arguments, **keywords)
        return extra, *prefetching, passes_prefixes or extra.get("class_name") == BACKEND

    controller.parse_storage_backend_extra_config = staticmethod(parse_with_prefixes)


def backend_options(arguments: Mapping[str, Any]) -> str:
    """Returns the text of the storage options if they name this backend, and otherwise ""."""
    text = str(arguments["memory.hicache_storage_backend_extra_config"])
    if text.startswith("@"):
        text = Path(text[1:]).read_text()
    return text if BACKEND in text else ""


def names_linker(arguments: Mapping[str, Any]) -> bool:
    return LINKER in str(arguments.get("memory.unified_cache_external_linker_config"))


def _require_linker() -> None:
    """Raises ConfigError if the server arguments name the linker, but nothing would create it."""
    try:
        given = internals.server_arguments()
        is_unused = names_linker(given) and not given["memory.enable_unified_cache_external_linker"]
    except Exception:  # An engine of an unknown version must still start.
        return
    if is_unused:
        raise ConfigError(
            f"SGLang would not use {LINKER}: add --enable-unified-cache-external-linker"
        )


def _require_hierarchical_cache() -> None:
    """Raises ConfigError if the server arguments name the backend, but nothing would create it."""
    try:
        given = internals.server_arguments()
        is_unused = backend_options(given) and not any(given[name] for name in CREATE_A_BACKEND)
    except Exception:  # An engine of an unknown version must still start.
        return
    if is_unused:
        raise ConfigError(f"SGLang would not use {BACKEND}: add --enable-hierarchical-cache")
