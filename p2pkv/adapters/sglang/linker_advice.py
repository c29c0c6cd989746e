"""Tells the backend's users of the direct linker, if their engine could run it. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LINKER_OPTIONS = (
    "--enable-unified-cache-external-linker --unified-cache-external-linker-backend dynamic "
    "--unified-cache-external-linker-config "
    """'{"linker": "P2PKVLinker", "linker_module_path": "p2pkv.adapters.sglang"}'"""
)
ADVICE = (
    "the direct linker needs no host pool, and gets more hits when memory is tight. To use it, "
    f"replace the HiCache options with {LINKER_OPTIONS}"
)
NAMES_A_LINKER = "memory.unified_cache_external_linker_config"
"""Only releases that load outside linkers have this argument (since SGLang 1.0)."""
RULE_OUT_A_LINKER = ("memory.enable_unified_memory", "exec.features.enable_prefill_weight_versions")


def applies(arguments: Mapping[str, Any]) -> bool:
    """Returns True if an engine with these server arguments could use the linker."""
    if NAMES_A_LINKER not in arguments or arguments["parallel.pp_size"] > 1:
        return False
    return not any(map(arguments.get, RULE_OUT_A_LINKER))
