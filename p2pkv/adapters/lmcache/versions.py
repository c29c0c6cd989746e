"""What differs between the supported versions of LMCache.

The differences are told from the modules that are there and not from the version's number, which a
build from source does not state reliably.
"""

from __future__ import annotations

from importlib import import_module, util
from typing import Any


def in_process(module: str, name: str) -> Any:
    """Imports a name from a module of the engine that runs inside a process, such as ``protocol``.

    These modules moved from ``lmcache.v1`` to ``lmcache.inprocess.v1`` in 0.5.7.
    Raises ImportError if the module or the name is missing.
    """
    package = "lmcache.inprocess.v1" if util.find_spec("lmcache.inprocess") else "lmcache.v1"
    found = import_module(f"{package}.{module}")
    if not hasattr(found, name):
        raise ImportError(f"cannot import name {name!r} from {found.__name__!r}")
    return getattr(found, name)


def remote_storage_tags() -> Any:
    """Returns the MemoryTags of a second level on other hosts, which LMCache asks for since 0.5.7.

    They are those of LMCache's own adapters for Redis and Mooncake. DRAM would be as true, but
    LMCache gives it only to the first levels of its peers.
    """
    api = import_module("lmcache.v1.distributed.api")
    return api.MemoryTags(api.MemorySegment.STORAGE, api.MemoryResidency.REMOTE)


__all__ = ["in_process", "remote_storage_tags"]
