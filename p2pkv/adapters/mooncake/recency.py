"""Keeps a key that was looked up in memory until its get, for which Mooncake has leases.

A lookup sets a value's reference bit. That is too little on a node whose other values were read
too: the eviction scan clears all bits, and then evicts the oldest value. So the keys are first
*touched*, which puts them behind all other values. A pin would be stricter, but it is a replicated
write, waits for the disk, and uses up the quota of the program's hard pins.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from p2pkv.adapters.cache import Cache
from p2pkv.errors import P2PKVError
from p2pkv.protocol.wire import Touching, TouchSpan
from p2pkv.types import Member

_ENGINE = 1
"""Nodes ignore the engine's id in a ``SHARED`` touch."""


def touch(cache: Cache, prefix: bytes, keys: Sequence[bytes]) -> None:
    """Makes the keys, which all have this prefix, the last that their nodes evict.

    A touch clears the reference bits, so the lookup must follow it. That also reports any failure.
    """
    # A span goes to one node, and its keys have one length.
    groups: dict[tuple[Member, int], list[bytes]] = defaultdict(list)
    start = len(prefix)
    for key, place in zip(keys, cache.client.locate(keys), strict=True):
        if place is not None:
            groups[place.member, len(key) - start].append(key[start:])
    spans = [
        TouchSpan([prefix], b"".join(tails), length, Touching.SHARED)
        for (_, length), tails in groups.items()
    ]
    timeout, failing = cache.config.lookup_timeout_s, set(filter(None, cache.failing_nodes))
    with suppress(P2PKVError):
        cache.client.touch_prompts([spans], _ENGINE, failing, {}, timeout=timeout)
