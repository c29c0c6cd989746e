"""p2pkv's adapters for SGLang, which calls a KV cache block a *page*. See docs/sglang.md.

``P2PKVLinker``, in ``linker``, copies pages directly between the GPU and the store.
``P2PKVStorage``, in ``storage``, is a storage backend for SGLang's HiCache, for the engines that
accept no linker.

Both use ``engine``, which tracks the weights, and ``ranks``, which finds the ranks with equal
pages. ``requests`` and ``media`` add per-request inputs to the page hashes. ``internals`` wraps the
parts of SGLang outside its interfaces, and ``loading`` is the plugin that SGLang calls before it
loads a model.

The rest belongs to the backend. ``identity`` builds its keys, and ``pages`` locates pages in host
memory. ``lookups`` finds hits, ``locator`` tracks which hosts hold the pages, and ``page_checks``
detects NaNs. ``eviction_order`` sends recency updates for whole prompts, and ``prompt_admission``
asks nodes to write prompts to disk. ``waiting_queue`` schedules the lookups, ``own_pages`` saves
prefixes again that the store may have lost, ``positions`` verifies the prefixes of saves,
``draining`` completes transfers before a flush, and ``launches`` avoids GIL contention with the
scheduler.

README.md lists every patch. Importing this package does not import SGLang.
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
