"""The keys of a sequence's blocks, for all groups of layers and all their shards. Pure.

A block of a group is stored as one value for each *shard*: a set of KV heads (see ``shards``), or
else all that one rank holds. The shard stands where ``adapters.keys`` has the rank. The groups
after the first count their shards from multiples of SHARDS_MAX.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any

from p2pkv.adapters.keys import BlockKeys, Fingerprint, side_by_side
from p2pkv.adapters.vllm.layer_groups import LayerGroup, LayerGroups, Needed, Presence
from p2pkv.adapters.vllm.metadata import Run

SHARDS_MAX = 1024


class SequenceKeys:
    """Makes the keys of a sequence's blocks.

    ``shards`` has the shards that some worker holds, by the number of the group. A run of
    ``blocks_per_run`` consecutive blocks of a shard lies on one node.
    """

    def __init__(
        self,
        fingerprint: Fingerprint,
        layers: LayerGroups,
        shards: Sequence[Iterable[int]],
        blocks_per_run: int,
    ) -> None:
        self.fingerprint = fingerprint
        self._layers = layers
        self._first_shard = {g.number: i * SHARDS_MAX for i, g in enumerate(layers.groups)}
        self._names_per_run = {
            g.number: blocks_per_run * g.block_tokens // layers.name_tokens(g)
            for g in layers.groups
        }
        self._keys = {
            number: [
                BlockKeys(fingerprint, first + shard, self._names_per_run[number])
                for shard in sorted(set(shards[number]))
            ]
            for number, first in self._first_shard.items()
        }
        any_keys = BlockKeys(fingerprint)
        self.prefix, self.digest = any_keys.prefix, any_keys.digest

    def shards(self, group: LayerGroup) -> int:
        return len(self._keys[group.number])

    def of(
        self, group: LayerGroup, hashes: Sequence[bytes], start: int = 0, stop: int | None = None
    ) -> list[bytes]:
        """Returns the keys of these names of a group, those of a block's shards side by side."""
        names = self._layers.names(group, hashes)
        return side_by_side(self._keys[group.number], names, start, stop)

    def of_all(self, hashes: Sequence[bytes]) -> list[bytes]:
        """Returns every key that a hit in this sequence can need, group after group."""
        return [key for group in self._layers.groups for key in self.of(group, hashes)]

    def of_hit(self, hashes: Sequence[bytes], tokens: int) -> list[bytes]:
        """Returns the keys that a hit of so many tokens needs."""
        keys: list[bytes] = []
        for group in self._layers.groups:
            needed = self._layers.needed(group, 0, tokens)
            if not needed:
                continue
            first, shards = needed[0].name, self.shards(group)
            span = self.of(group, hashes, first, needed[-1].name + 1)
            if len(span) > len(needed) * shards:
                starts = ((name - first) * shards for name, _ in needed)
                span = [key for at in starts for key in span[at : at + shards]]
            keys += span
        return keys

    def presence(self, hashes: int, outcomes: Sequence[Any]) -> Presence:
        """Reads the answers for ``of_all`` of so many hashes. A block needs all its shards."""
        found = [outcome is True for outcome in outcomes]
        there, at = [], 0
        for group in self._layers.groups:
            names = hashes * self._layers.hash_tokens // self._layers.name_tokens(group)
            shards = self.shards(group)
            part, at = found[at : at + names * shards], at + names * shards
            of_shards = (part[shard::shards] for shard in range(shards))
            there.append(list(map(all, zip(*of_shards, strict=True))))
        return there

    def runs(
        self, group: LayerGroup, hashes: Sequence[bytes], blocks: Iterable[tuple[Needed, int]]
    ) -> list[Run]:
        """Returns a plan's runs for blocks of a group, each given with the engine's id for it."""
        names, length = self._layers.names(group, hashes), self._names_per_run[group.number]
        runs = []
        for run, members in groupby(blocks, lambda block: block[0].name // length):
            pairs = [(bytes(names[needed.name]), block) for needed, block in members]
            own, ids = (list(column) for column in zip(*pairs, strict=True))
            first = bytes(names[run * length])
            runs.append(Run(first, own, ids, group.number, self._first_shard[group.number]))
        return runs
