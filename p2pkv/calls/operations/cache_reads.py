"""Read options for engine adapters, which prefer a fast cache miss to a retry. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from p2pkv.errors import Stalled
from p2pkv.types import Member


class CacheReads(NamedTuple):
    """The read options of one client. ``ORDINARY`` has those of a plain client."""

    hits_only: bool = False
    """If True, a key whose miss cannot be confirmed fails immediately with ``Unconfirmed``.

    A node that may not serve a bucket, for example because it is fenced, still returns its
    write-once values, but cannot confirm that other keys are absent. An ordinary read retries those
    keys until its deadline, which would only delay a cache's miss.
    """
    bypassed: Collection[Member] = ()
    """Backups are queried in place of these nodes. This needs ``hits_only``."""
    left_on_disk: set[bytes] | None = None
    """If set, ``batch_exists`` adds disk-only keys to this set, and does not prefetch
    them. A prefix hit ends at the first missing block, which may belong to another node, so only
    the caller knows which blocks are worth loading."""
    hit_percent: int = 0
    """This field and the next are those of ``wire.Exists``."""
    spare_ms: int = 0
    limits_lookups: bool = False
    """If True, a lookup's ``within`` limits the whole call. For an engine it limits only loads from
    disk, and its circuit breakers need the error of a node that does not respond."""


ORDINARY = CacheReads(limits_lookups=True)


class Unconfirmed(Stalled):
    """The node responded, but has no write-once value for the key and may not confirm a miss."""


def unconfirmed_by(node: object) -> Unconfirmed:
    return Unconfirmed(
        f"{node} serves only the write-once values that it holds; `p2pkv status` shows whether "
        "etcd or another node is unavailable"
    )
