"""All that exists only because release 0.12 may share the cluster. Does no I/O.

It writes its node's record in the form of earlier releases, and uses some requests only if a node
announces them. Once ``versions.OLDEST`` rises, a record without ``protocol`` is simply too old, and
this module can go.
"""

from __future__ import annotations

import json
from typing import Any

from msgspec.structs import asdict

from p2pkv.protocol import wire


class _Abilities(wire.Abilities, frozen=True, kw_only=True, gc=False):
    recalls: int = 1
    """The node accepts POST, RECEIVE and ``Touching.TAKEN``."""
    prunes: int = 1
    """The node accepts PRUNE_SCAN and PRUNE_DELETE."""
    totals: int = 1
    """The node accepts SUM and PIN_QUOTA."""
    cancels_prefetches: int = 0
    """The node accepts ``Touching.UNWANTED``, as each one with a disk does."""


def announced(abilities: wire.Abilities) -> wire.Abilities:
    return _Abilities(**asdict(abilities), cancels_prefetches=abilities.disk)


def lists_engines(stats: wire.NodeStats) -> bool:
    """Returns True if a node accepts ENGINES. One of 0.12 would count it as undecodable."""
    return not stats.labels.get("version", "").startswith("0.12.")


def plain(record: dict[str, Any]) -> dict[str, Any]:
    """Returns a node's record in today's form. Earlier releases get the protocol number 0.

    0.12 has the kernel's id as ``public_key``, and the sizing with the protocol number as a second
    item of ``gossip``.
    """
    if "protocol" in record:
        return record
    found = record | {"kernel": record.get("public_key", ""), "protocol": 0}
    try:
        endpoint, text = record["gossip"]
        sizing = dict(json.loads(text))
    except (KeyError, TypeError, ValueError, RecursionError):
        return found
    return found | {"gossip": [endpoint], "sizing": sizing, "protocol": sizing.get("protocol", 0)}
