"""Tracks where one request's blocks are stored, for each of the engine's KV cache (layer) groups.

An adapter's scheduler uses ``RequestBlocks`` to look the blocks up, to get their keys, and to
choose the nodes for new blocks through ``adapters.placement``.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import filterfalse, islice
from typing import Any

from p2pkv.adapters.blocks.layer_groups import Held, LayerGroup, LayerKind, Presence, picked
from p2pkv.adapters.blocks.plans import Run
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.keys import HASHED
from p2pkv.adapters.placement.chains import BlockLocations
from p2pkv.adapters.placement.directory import NOWHERE, DirectoryEntry
from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.placement.search_plan import Search, SearchPlan
from p2pkv.adapters.placement.toucher import spans_of
from p2pkv.client_access import PromptOffer, Prompts, PromptSpan
from p2pkv.errors import P2PKVError
from p2pkv.protocol.wire import Touching, TouchSpan


class RequestBlocks:
    """The store locations of one request's blocks.

    Only ``find`` does blocking I/O. Methods take the request's current ``hashes``, since that list
    grows during decoding. A block is identified by its index in ``LayerGroups.names``.
    """

    def __init__(self, placer: Placer, keys: SequenceKeys) -> None:
        self._placer = placer
        self._keys = keys
        self._layers = keys.layers
        self._locations = {group.number: BlockLocations() for group in keys.layers.groups}
        self._is_declined = False
        """True if disk admission has rejected the prompt. Its output is then not offered either."""

    def find(
        self,
        hashes: Sequence[bytes],
        own_tokens: int = 0,
        tokens_max: int = sys.maxsize,
        request_tokens: int = 0,
        **options: Any,
    ) -> Presence:
        """Queries the store for every block that a hit can need. A block needs all its shards."""
        searches = self._searches(hashes, own_tokens)
        has_hit = partial(self._has_hit, searches, tokens_max, request_tokens)
        self._placer.find(searches, has_hit=has_hit, **options)
        return _presence(searches)

    def find_local(
        self,
        hashes: Sequence[bytes],
        own_tokens: int,
        tokens_max: int,
        request_tokens: int,
        **options: bool,
    ) -> tuple[Presence, list[SearchPlan]]:
        """Works like ``find`` for the blocks in local memory; see ``Placer.find_local``."""
        searches = self._searches(hashes, own_tokens)
        has_hit = partial(self._has_hit, searches, tokens_max, request_tokens)
        plans = self._placer.find_local(searches, has_hit, **options)
        return _presence(searches), plans

    def find_checkpoint(
        self, hashes: Sequence[bytes], start: int, end: int, request_tokens: int
    ) -> int:
        """Returns the longest hit between the tokens ``start`` and ``end`` that the stored windows
        and states would allow if the store had all full-attention blocks, or 0."""
        layers, searches, wanted = self._layers, self._searches(hashes, 0), []
        for group, search in zip(layers.groups, searches, strict=True):
            size = layers.name_tokens(group)
            if group.kind is LayerKind.FULL:
                search.into.found.update(dict.fromkeys(range(end // size), HASHED))
            else:
                blocks = range(max(0, group.skipped(start)) // size, end // size)
                wanted.append(search._replace(blocks=blocks, own=None))
        self._placer.find(wanted, trusts_recent=False, compute_s=None, prefetch=False)
        tokens = layers.longest_hit(_presence(searches), end, request_tokens)
        return tokens if tokens > start else 0

    def _searches(self, hashes: Sequence[bytes], own_tokens: int) -> list[Search]:
        searches = []
        for group in self._layers.groups:
            chain, known = self._keys.chain(group, hashes), self._locations[group.number]
            blocks, own = range(len(chain.names)), own_tokens // self._layers.name_tokens(group)
            searches.append(Search(chain, blocks, known, own, has_gaps=self._has_gaps(group)))
        return searches

    def _has_gaps(self, group: LayerGroup) -> bool:
        # If hashes are finer than blocks, most of them have no stored value.
        is_finer = self._layers.name_tokens(group) < group.block_tokens
        return is_finer or group.kind is not LayerKind.FULL

    def _has_hit(self, searches: Sequence[Search], tokens_max: int, request_tokens: int) -> bool:
        return self._layers.longest_hit(_presence(searches), tokens_max, request_tokens) > 0

    def mark_hit(self, hashes: Sequence[bytes], tokens: int, start: int = 0) -> list[bytes]:
        """Marks the blocks that a hit needs from token ``start`` on as used. Returns their keys on
        other hosts."""
        keys: list[bytes] = []
        for group in self._layers.groups:
            chain, known = self._keys.chain(group, hashes), self._locations[group.number]
            names = self._layers.needed(group, start, tokens).names
            keys += self._placer.mark(
                chain, known, [*filterfalse(known.on_disk.__contains__, names)]
            )
        return keys

    def keys_on_disk(self, hashes: Sequence[bytes], start: int, end: int) -> list[bytes]:
        """Returns the keys of those blocks for a load of tokens ``start:end`` that need a disk."""
        keys: list[bytes] = []
        for group in self._layers.groups:
            names = self._layers.needed(group, start, end).names
            keys += self.keys(
                group, hashes, sorted(self._locations[group.number].on_disk.intersection(names))
            )
        return keys

    def unwanted(self, hashes: Sequence[bytes], start: int, end: int) -> Prompts:
        """Builds the cancellation of the prefetch for a load of tokens ``start:end``."""
        spans: list[TouchSpan] = []
        for group in self._layers.groups:
            names = self._layers.needed(group, start, end).names
            spans += self._spans(group, hashes, names, Touching.UNWANTED)
        return [spans]

    def _spans(
        self, group: LayerGroup, hashes: Sequence[bytes], names: Sequence[int], how: Touching
    ) -> Iterator[TouchSpan]:
        """Yields the spans of those of a group's names that were found or saved."""
        chain, known = self._keys.chain(group, hashes), self._locations[group.number]
        for part, home in self._placer.spans(chain, known, known.with_home(names)):
            some = picked(chain.names, part)
            yield from spans_of(chain.shards, chain.first(part[0]), some, home, how)

    def in_memory(self, there: Presence, start: int = 0, end: int = 0) -> Presence:
        """Returns ``there`` without the blocks on disk, except those for tokens ``start:end``."""
        rows = [list(names) for names in there]
        for group, row in zip(self._layers.groups, rows, strict=True):
            loaded = self._layers.needed(group, start, end).names
            for name in self._locations[group.number].on_disk.difference(loaded):
                row[name] = False
        return rows

    def forget_disks(self) -> None:
        """Forgets the blocks that were found on disk, so that ``find`` looks for them elsewhere."""
        for known in self._locations.values():
            while known.on_disk:
                known.found.pop(known.on_disk.pop(), None)

    def needing_no_save(self, there: Presence) -> Presence:
        """Returns ``there`` with the blocks that must be saved again on this host marked as
        missing."""
        leaving = [
            self._placer.to_bring_home(self._locations[g.number]) for g in self._layers.groups
        ]
        if not any(leaving):
            return there
        rows = [list(names) for names in there]
        for row, positions in zip(rows, leaving, strict=True):
            for position in positions:
                row[position] = False
        return rows

    def errors(self) -> dict[int, P2PKVError]:
        """Returns the errors of ``find``, by the block of the sequence."""
        layers, errors = self._layers, {}
        for group in layers.groups:
            for name, error in self._locations[group.number].errors.items():
                errors[name * layers.name_tokens(group) // layers.block_tokens] = error
        return errors

    def wait_for_own_node(self, hashes: Sequence[bytes]) -> bool:
        """Returns True if nothing of the request should be saved; see ``waits_for_own_node``."""
        return any(
            self._placer.waits_for_own_node(self._keys.chain(g, hashes), self._locations[g.number])
            for g in self._layers.groups
        )

    def keys(self, group: LayerGroup, hashes: Sequence[bytes], names: Sequence[int]) -> list[bytes]:
        """Returns the keys of these names of a group, ordered by block and then by shard."""
        return self._placer.keys(
            self._keys.chain(group, hashes), self._locations[group.number], names
        )

    def keys_of_hit(self, hashes: Sequence[bytes], tokens: int, start: int = 0) -> list[bytes]:
        """Returns the keys that a hit of this many tokens needs, from the token ``start`` on."""
        keys: list[bytes] = []
        for group in self._layers.groups:
            keys += self.keys(group, hashes, self._layers.needed(group, start, tokens).names)
        return keys

    def entry_keys(self, hashes: Sequence[bytes]) -> list[bytes]:
        """Returns the keys of the directory entries that lead other hosts to these blocks."""
        keys: list[bytes] = []
        for group in self._layers.groups:
            chain = self._keys.chain(group, hashes)
            keys += self._placer.entry_keys(chain, self._locations[group.number])
        return keys

    @property
    def seen_tokens(self) -> int:
        """Returns the length in tokens of the prefix that has directory entries.

        Entries outlast their blocks. Before the request's first save, this is therefore the prefix
        that it shares with earlier prompts, even evicted ones.
        """
        group = self._layers.groups[0]
        entries = self._locations[group.number].entries
        return (max(entries, default=-1) + 1) * self._layers.name_tokens(group)

    @property
    def wants_offers(self) -> bool:
        return self._placer.offers.are_wanted and not self._is_declined

    def offer(
        self, hashes: Sequence[bytes], tokens: int, ends: Sequence[int], has_returned: bool
    ) -> None:
        """Requests disk admission for the first ``tokens`` tokens, including the windows and states
        that hits at the positions ``ends`` need."""

        def describe() -> PromptOffer:
            spans: list[PromptSpan] = []
            for group in self._layers.groups:
                chain, known = self._keys.chain(group, hashes), self._locations[group.number]
                names = self._worth_keeping(group, tokens, ends)
                spans += self._placer.spans_to_offer(chain, known, names)
            return PromptOffer(hashes[-1], has_returned, spans)

        self._placer.offers.submit(describe, self._note_declined)

    def _note_declined(self) -> None:
        self._is_declined = True

    def _worth_keeping(self, group: LayerGroup, tokens: int, ends: Sequence[int]) -> list[int]:
        layers, known = self._layers, self._locations[group.number]
        start = tokens if group.kind is LayerKind.FULL else 0
        names = set(layers.needed(group, 0, start).names)
        for end in {end - end % layers.hit_tokens for end in ends}:
            at_end = layers.needed(group, min(start, end - end % group.block_tokens), end).names
            if group.kind is LayerKind.DRAFT_WINDOW:
                names.update(known.with_home(at_end))
            elif NOWHERE not in known.homes(at_end):
                names.update(at_end)
        return sorted(names)

    def to_touch(
        self, hashes: Sequence[bytes], start: int, own: int, shared: int, how: Touching
    ) -> Prompts:
        """Builds the recency update for the request's found or saved blocks from ``start`` on.

        Blocks before ``shared`` are marked as SHARED, and the rest as ``how``. The first ``own``
        blocks came from the engine's cache. They are updated only if stored on this host, so that
        the node with a popular system prompt is not contacted for every request. All three
        positions are in units of ``LayerGroups.block_tokens``.
        """
        prompts, is_redundant = [], how in (Touching.REDUNDANT, Touching.TAKEN)
        for group in self._layers.full if is_redundant else self._layers.groups:
            chain, known = self._keys.chain(group, hashes), self._locations[group.number]
            each = self._layers.block_tokens // self._layers.name_tokens(group)
            spans: list[TouchSpan] = []
            names: Sequence[int] = range(start * each, len(chain.names))
            if is_redundant:  # Partial blocks are not written back.
                step = group.block_tokens // self._layers.name_tokens(group)
                names = names[step - 1 :: step]
            # Only saved windows count; most found ones were unused.
            elif group.kind is not LayerKind.FULL:
                names = sorted(at for at in list(known.saved) if at < len(chain.names))
            for part, home in self._placer.spans(chain, known, known.with_home(names)):
                was_own = part[-1] < own * each and part[0] not in known.saved
                if was_own and not self.are_local(chain.keys(part[0], part[0] + 1, home))[0]:
                    continue
                cut, first = bisect_left(part, shared * each), chain.first(part[0])
                for some, kind in ((part[:cut], Touching.SHARED), (part[cut:], how)):
                    spans += spans_of(chain.shards, first, picked(chain.names, some), home, kind)
            prompts.append(spans)
        return prompts

    def checkpoint_spans(self, hashes: Sequence[bytes], ends: Iterable[int]) -> list[TouchSpan]:
        """Builds the recency update for the stored windows, states and partial blocks that hits at
        the token positions ``ends`` need."""
        layers, spans = self._layers, list[TouchSpan]()
        limit, steps = len(hashes) * layers.hash_tokens, (layers.hit_tokens, layers.block_tokens)
        hits = {end - end % step for end in ends for step in steps}
        for group in () if layers.names_are_blocks else layers.groups:
            names: set[int] = set()
            for end in (end for end in hits if 0 < end <= limit):
                start = end - end % group.block_tokens if group.kind is LayerKind.FULL else 0
                names.update(layers.needed(group, start, end).names)
            spans += self._spans(group, hashes, sorted(names), Touching.USED)
        return spans

    def known_runs(self, group: LayerGroup, hashes: Sequence[bytes], blocks: Held) -> list[Run]:
        """Returns the runs of those blocks that were found or saved."""
        names = self._locations[group.number].with_home(list(blocks))
        known = blocks if len(names) == len(blocks) else {name: blocks[name] for name in names}
        return self.runs(group, hashes, known)

    def without_home(self, group: LayerGroup, names: Sequence[int]) -> list[int]:
        """Returns those of a group's names that were neither found nor saved."""
        homes = self._locations[group.number].homes(names)
        return [name for name, home in zip(names, homes, strict=True) if home == NOWHERE]

    def run_before(self, hashes: Sequence[bytes], block: int) -> Run | None:
        """Returns a ``Run`` with only block ``block - 1`` of the first group, or None if that
        block's location is unknown."""
        group = self._layers.groups[0]
        is_known = self._locations[group.number].with_home([block - 1])
        return self.runs(group, hashes, {block - 1: -1})[0] if is_known else None

    def foreign_tokens(self, own_tokens: int) -> int:
        """Returns the length in tokens of the prefix that another engine has saved.

        It ends at the last directory entry that the lookup read. Returns 0 if this engine wrote
        that entry, or if its prefix cache hit of ``own_tokens`` reaches that far.
        """
        group = self._layers.groups[0]
        blocks = self._placer.foreign_blocks(self._locations[group.number])
        tokens = blocks * self._layers.name_tokens(group)
        return tokens if tokens > own_tokens else 0

    def holder(self, tokens: int) -> DirectoryEntry | None:
        """See ``Placer.holder``, which this applies to the blocks after ``tokens``."""
        group = self._layers.groups[0]
        start = tokens // self._layers.name_tokens(group)
        return self._placer.holder(self._locations[group.number], start)

    def add_entries_of(self, earlier: RequestBlocks) -> None:
        """Adds the directory entries that an earlier lookup of the same request has read."""
        number = self._layers.groups[0].number
        known, read = self._locations[number], earlier._locations[number].read
        known.read = read | known.read
        known.entries.update(read)

    def allow_recalls(self) -> None:
        """Makes new directory entries say that their blocks can be recalled from this engine."""
        self._locations[self._layers.groups[0].number].recalls = True

    def take_over(self, hashes: Sequence[bytes], start: int, end: int) -> None:
        """See ``Placer.take_over``, which this applies to the tokens ``start:end``."""
        group = self._layers.groups[0]
        chain, size = self._keys.chain(group, hashes), self._layers.name_tokens(group)
        self._placer.take_over(
            chain, self._locations[group.number], range(start // size, end // size)
        )

    def end_of_run(self, tokens: int) -> int:
        """Rounds a token position up to a run boundary, and converts it to blocks."""
        group = self._layers.groups[0]
        run = self._keys.chain(group, ()).run * self._layers.name_tokens(group)
        return -(-tokens // run) * run // self._layers.block_tokens

    def are_local(self, keys: Sequence[bytes]) -> list[bool]:
        return self._placer.are_local(keys)

    def local_blocks(self, hashes: Sequence[bytes], start: int, end: int) -> list[bool]:
        """Returns whether each of the first group's blocks for a load of tokens ``start:end`` is on
        this host."""
        group = self._layers.groups[0]
        chain, known = self._keys.chain(group, hashes), self._locations[group.number]
        spans = list(self._placer.spans(chain, known, self._layers.needed(group, start, end).names))
        keys = [chain.keys(part[0], part[0] + 1, home)[0] for part, home in spans]
        pairs = zip(spans, self.are_local(keys), strict=True)
        return [is_local for (part, _), is_local in pairs for _ in part]

    def runs(self, group: LayerGroup, hashes: Sequence[bytes], blocks: Held) -> list[Run]:
        """Returns a plan's runs for blocks at the locations where they were found or saved."""
        chain, known = self._keys.chain(group, hashes), self._locations[group.number]
        names, ids = list(blocks), iter(blocks.values())
        return [
            Run(
                chain.first(part[0]),
                picked(chain.names, part),
                list(islice(ids, len(part))),
                group.number,
                self._keys.first_shard(group),
                home,
            )
            for part, home in self._placer.spans(chain, known, names)
        ]

    def saved(self, group: LayerGroup) -> Container[int]:
        """Returns the names of a group that were saved since the lookup."""
        return self._locations[group.number].saved

    def note_saved(self, group: LayerGroup, homes: Mapping[int, int]) -> None:
        """Records where these names of a group are being saved for another request."""
        self._locations[group.number].saved.update(homes)

    def announce(self, hashes: Sequence[bytes], tokens: int) -> None:
        """Announces to other engines that the blocks after ``tokens`` will be saved later."""
        group = self._layers.groups[0]
        # A recurrent model's hit needs a state too, which is saved after the announced blocks.
        if group.kind is LayerKind.FULL and not self._layers.recurrent:
            chain, known = self._keys.chain(group, hashes), self._locations[group.number]
            self._placer.announce(chain, known, self._name_behind(tokens))

    def is_announced(self, tokens: int) -> bool:
        """Returns True if the lookup found an ``announce`` for the blocks after ``tokens``."""
        return self._name_behind(tokens) in self._locations[self._layers.groups[0].number].announced

    def _name_behind(self, tokens: int) -> int:
        group = self._layers.groups[0]
        return (tokens + group.block_tokens) // self._layers.name_tokens(group) - 1

    def choose_homes(self, group: LayerGroup, hashes: Sequence[bytes], names: list[int]) -> None:
        """Chooses where blocks are saved, and queues their directory entries."""
        chain, known = self._keys.chain(group, hashes), self._locations[group.number]
        self._placer.place(chain, known, names, has_gaps=self._has_gaps(group))
        if not self._placer.by_host:
            self.note_saved(group, dict.fromkeys(names, HASHED))

    def place(self, group: LayerGroup, hashes: Sequence[bytes], blocks: Held) -> list[Run]:
        """Works like ``choose_homes``, and returns a plan's runs for the blocks."""
        self.choose_homes(group, hashes, list(blocks))
        return self.runs(group, hashes, blocks)


def _presence(searches: Iterable[Search]) -> Presence:
    return [search.into.there(search.blocks) for search in searches]
