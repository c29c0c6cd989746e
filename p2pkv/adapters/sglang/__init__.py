"""p2pkv as the storage behind SGLang's HiCache.

``P2PKVStorage`` is what SGLang is told to load::

    --hicache-storage-backend dynamic
    --hicache-storage-backend-extra-config '{"backend_name": "p2pkv", "interface_v1": 1,
        "module_path": "p2pkv.adapters.sglang", "class_name": "P2PKVStorage",
        "hicache_storage_pass_prefix_keys": true}'

It stands on ``identity`` and ``ranks``, which name pages, on ``pages``, which finds their bytes,
and on ``engine``, which follows the weights. ``lookups`` finds hits, ``locator`` knows on which
hosts pages are, and ``page_checks`` finds those with NaNs. ``requests`` and ``media`` complete the
names of a request. ``ageing`` and ``offers`` tell nodes and disks which pages make a prompt.

``internals`` holds what the adapter knows of SGLang beyond its storage interface. With it,
``waiting_queue`` times the lookups, ``own_pages`` and ``late_saves`` have SGLang save pages again,
``positions`` verifies the prefixes of saves, ``draining`` completes transfers before a flush,
and ``launches`` keeps the storage's threads out of the scheduler's way. ``loading`` is the plugin
that SGLang calls before it loads a model. SGLang itself is not imported with this package.
"""

from __future__ import annotations

from typing import Any


def __getattr__(name: str) -> Any:
    if name != "P2PKVStorage":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from p2pkv.adapters.sglang.storage import P2PKVStorage

    return P2PKVStorage


__all__ = ["P2PKVStorage"]
