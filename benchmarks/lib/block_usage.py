"""Accounts for every block of an engine's cache and its node, for models with only full attention.

An ideal cache of their combined size has only useful blocks. So the other kinds show where the
capacity is lost.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import pairwise
from typing import Any

from p2pkv import Client

KINDS = USEFUL, TWICE_IN_USE, TWICE_FREE, UNUSABLE, EMPTY = (
    "useful",
    "twice_in_use",
    "twice_free",
    "unusable",
    "empty",
)
GROUP_ID_BYTES = 4
"""vLLM appends the number of the layer group to a cached block's hash."""


def usable(present: Set[bytes], parents: Mapping[bytes, bytes]) -> set[bytes]:
    """Returns the blocks whose earlier blocks are all present."""
    is_usable: dict[bytes | None, bool] = {None: True}
    for block in present:
        path: list[bytes] = []
        at: bytes | None = block
        while at not in is_usable and at in present:
            path.append(at)
            at = parents.get(at)
        is_usable.update(dict.fromkeys(path, is_usable.get(at, False)))
    return {block for block in present if is_usable[block]}


def count_kinds(
    in_use: Iterable[bytes | None],
    free: Iterable[bytes],
    stored: Set[bytes],
    parents: Mapping[bytes, bytes],
    capacity: int,
) -> Counter[str]:
    """Divides ``capacity`` blocks among ``KINDS``. The arguments are hashes.

    ``in_use`` has the engine's blocks that requests or transfers hold, with None for those that are
    not full yet. ``free`` has its other cached blocks, and ``stored`` those of the node.
    """
    in_use, free = list(in_use), list(free)
    held, unfilled = set(filter(None, in_use)), in_use.count(None)
    present = held.union(free, stored)
    good = len(usable(present, parents))
    twice = len(in_use) - unfilled + len(free) + len(stored) - len(present)
    twice_in_use = len(in_use) - unfilled - len(held) + len(held & stored)
    return Counter(
        {
            USEFUL: good + unfilled,
            TWICE_IN_USE: twice_in_use,
            TWICE_FREE: twice - twice_in_use,
            UNUSABLE: len(present) - good,
            EMPTY: capacity - len(present) - unfilled - twice,
        }
    )


def shares_of(counts: Mapping[str, float]) -> dict[str, float]:
    """Returns each kind's fraction of the sums of ``count_kinds``."""
    total = sum(counts.get(kind, 0) for kind in KINDS)
    return {kind: round(counts.get(kind, 0) / total, 4) for kind in KINDS} if total else {}


class BlockUsage:
    """Samples vLLM's ``scheduler`` and the nodes of ``client``, which hold ``store_blocks``."""

    def __init__(self, scheduler: Any, client: Client, store_blocks: int) -> None:
        self._scheduler, self._client, self._store_blocks = scheduler, client, store_blocks
        self._parents: dict[bytes, bytes] = {}

    def note_prompt(self, hashes: Sequence[bytes]) -> None:
        """Call it with all hashes of each request, before or when it finishes."""
        self._parents.update((block, parent) for parent, block in pairwise(hashes))

    def sample(self) -> Counter[str]:
        manager = self._scheduler.kv_cache_manager
        blocks = [block for block in manager.block_pool.blocks if not block.is_null]
        hashes = {b.block_id: b.block_hash[:-GROUP_ID_BYTES] for b in blocks if b.block_hash}
        # The target of a load has no hash in vLLM until the load has finished.
        (tables,) = (group.req_to_blocks for group in manager.coordinator.single_type_managers)
        for name, table in tables.items():
            request = self._scheduler.requests[name]
            self.note_prompt(request.block_hashes)
            hashes.update(zip((b.block_id for b in table), request.block_hashes, strict=False))
        in_use = [hashes.get(block.block_id) for block in blocks if block.ref_cnt]
        free = [hashes[b.block_id] for b in blocks if not b.ref_cnt and b.block_id in hashes]
        keys = self._client.scan_keys("kv:")
        stored = {bytes.fromhex(key.rpartition(b".")[2].decode()) for key, _ in keys}
        return count_kinds(in_use, free, stored, self._parents, len(blocks) + self._store_blocks)
