"""The p2pkv storage backend for SGLang's HiCache.

Configure SGLang to load ``P2PKVStorage``:

    --hicache-storage-backend dynamic
    --hicache-storage-backend-extra-config '{"backend_name": "p2pkv",
        "module_path": "p2pkv.adapters.sglang", "class_name": "P2PKVStorage"}'

SGLang calls a KV cache block a *page*. The modules ``identity`` and ``ranks`` build the page keys,
``pages`` locates pages in host memory, and ``engine`` tracks the weights. ``lookups`` finds hits,
``locator`` tracks which hosts hold the pages, and ``page_checks`` detects NaNs. ``requests`` and
``media`` add per-request inputs to the page hashes. ``eviction_order`` sends recency updates for
whole prompts, and ``prompt_admission`` asks nodes to write prompts to disk.

``internals`` wraps the parts of SGLang outside its storage interface. Further modules hook into
those parts: ``waiting_queue`` schedules the lookups, ``own_pages`` saves prefixes again that the
store may have lost, ``positions`` verifies the prefixes of saves, ``draining`` completes transfers
before a flush, and ``launches`` avoids GIL contention with the scheduler. ``loading`` is the plugin
that SGLang calls before it loads a model. README.md lists every patch. Importing this package does
not import SGLang.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

_FOUND_IN = {
    "P2PKVLinker": "p2pkv.adapters.sglang.linker.linker",
    "P2PKVStorage": "p2pkv.adapters.sglang.storage",
}


def __getattr__(name: str) -> Any:
    if name not in _FOUND_IN:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_FOUND_IN[name]), name)


__all__ = ["P2PKVLinker", "P2PKVStorage"]
