"""Builds the keys of a sequence's blocks, for all layer groups and all their shards. Does no I/O.

A layer group is one of the engine's KV cache groups. Each of its blocks is stored as one value for
each *shard*: a set of KV heads (see ``worker/shards.py``), or else what one rank holds of all or
some of the group's layers. The shard number takes the rank's place in the key (``adapters.keys``).
To keep the groups' keys distinct, group ``i`` numbers its shards from ``i * SHARDS_MAX``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups
from p2pkv.adapters.keys import BlockKeys, Fingerprint, side_by_side
from p2pkv.adapters.placement.chains import Chain

SHARDS_MAX = 1024


class SequenceKeys:
    """Builds the keys of a sequence's blocks.

    ``shards`` has the shards that some worker holds, by the number of the group. A run of
    ``blocks_per_run`` consecutive blocks of a shard is stored on one node.
    """

    def __init__(
        self,
        fingerprint: Fingerprint,
        layers: LayerGroups,
        shards: Sequence[Iterable[int]],
        blocks_per_run: int,
    ) -> None:
        self.fingerprint = fingerprint
        self.layers = layers
        self._first_shard = {g.number: i * SHARDS_MAX for i, g in enumerate(layers.groups)}
        self._names_per_run = {
            g.number: blocks_per_run * g.block_tokens // layers.name_tokens(g)
            for g in layers.groups
        }
        self._keys: dict[int, list[BlockKeys]] = {}
        for number, first in self._first_shard.items():
            held, run = sorted(set(shards[number])), self._names_per_run[number]
            self._keys[number] = [BlockKeys(fingerprint, first + shard, run) for shard in held]
        any_keys = BlockKeys(fingerprint)
        self.prefix, self.digest = any_keys.prefix, any_keys.digest

    def shards(self, group: LayerGroup) -> int:
        return len(self._keys[group.number])

    def shard_numbers(self, group: LayerGroup) -> list[int]:
        return [keys.rank for keys in self._keys[group.number]]

    def first_shard(self, group: LayerGroup) -> int:
        return self._first_shard[group.number]

    def chain(self, group: LayerGroup, hashes: Sequence[bytes]) -> Chain:
        names = self.layers.names(group, hashes)
        return Chain(self._keys[group.number], names, self._names_per_run[group.number])

    def of(
        self, group: LayerGroup, hashes: Sequence[bytes], start: int = 0, stop: int | None = None
    ) -> list[bytes]:
        """Returns the hash-placed keys of a group's blocks ``start:stop``, by block and then
        shard."""
        return side_by_side(self._keys[group.number], self.layers.names(group, hashes), start, stop)
