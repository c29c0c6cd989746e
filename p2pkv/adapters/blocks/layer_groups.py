"""Computes the blocks that each KV cache group needs for a hit, including hybrid models.

vLLM groups layers by kind, and each group has its own blocks. Full attention needs every block of a
prefix, a sliding window needs only the blocks of the last window, and a recurrent layer needs only
the state at the prefix's end. A hit is the longest prefix from which all groups can continue.

In speculative decoding, a DFlash or DSpark draft model with sliding windows reads only the window
at the end of the whole request, so vLLM need not compute the draft model's earlier blocks. A hit
needs only the part of that window that comes before the hit's end. That part may be empty.

A block's *name* is the hash of all tokens up to its end. If vLLM's hashes are finer than its
blocks, a hit may end within a block, which is then named by the hash at the hit's end.

Does no I/O.
"""

from __future__ import annotations

import enum
import math
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple, TypeVar


class LayerKind(enum.Enum):
    FULL = "full attention"
    LOCAL = "a sliding window, or chunked attention"
    RECURRENT = "a recurrent state"
    DRAFT_WINDOW = "a draft's window at the end of a request"


class LayerGroup(NamedTuple):
    """One of vLLM's KV cache groups."""

    number: int
    """Its index among the block tables of a request."""
    kind: LayerKind
    block_tokens: int
    skipped: Callable[[int], int] = lambda tokens: 0
    """Maps a number of computed tokens to how many leading tokens the next token does not attend
    to, for example because they are outside its sliding window."""
    tracks_mid_block_states: bool = False
    """True if vLLM never offers a recurrent state from inside a block as the state at its end."""
    blocks_max: int = sys.maxsize
    """A request holds at most this many blocks at a time: its window, and its steps in flight."""


class Needed(NamedTuple):
    """A selection of one group's blocks, as parallel lists to avoid thousands of small objects."""

    names: Sequence[int]
    """Their indices among the group's names (see ``LayerGroups.names``)."""
    positions: Sequence[int]
    """Their indices in the group's block table."""


class StoredBytes(NamedTuple):
    """The store space that a sequence needs, summed over all ranks."""

    token: int
    """The bytes of each token, in the layers with full attention."""
    window: int
    """The maximum bytes of all layers' sliding windows, per position at which they are saved."""
    state: int
    """The same for the recurrent states."""

    def __str__(self) -> str:
        text = f"a token takes {self.token:,} bytes in the store"
        if self.window:
            text += f", and each saved window up to {self.window:,}"
        return f"{text}, and each saved state {self.state:,}" if self.state else text


Presence = Sequence[Sequence[bool]]
"""Tells for each group, and each of its names, whether the store has that block."""


T = TypeVar("T")
Held = Mapping[int, int]
"""Maps indices into ``LayerGroups.names`` to vLLM's block ids, for one group, in ascending
order."""


def picked(items: Sequence[T], positions: Sequence[int]) -> list[T]:
    """Returns the items at ascending positions, which usually have no gap."""
    if positions and positions[-1] - positions[0] < len(positions):
        return list(items[positions[0] : positions[-1] + 1])
    return [items[position] for position in positions]


class LayerGroups:
    """A model's layer groups, and the rule for where a hit can end.

    Each of vLLM's hashes adds ``hash_tokens`` tokens. Hits end at multiples of ``hit_tokens``, by
    default at the block boundaries that all groups share. ``has_scratch`` is True if the model has
    further groups, which vLLM excludes from prefix caching and no hit needs. ``retention`` is
    vLLM's ``prefix_cache_retention_interval``: it caches a sliding window at each multiple of this
    many tokens. 0 disables these periodic windows, and None keeps every window.
    """

    def __init__(
        self,
        groups: Sequence[LayerGroup],
        hash_tokens: int,
        hit_tokens: int | None = None,
        *,
        has_scratch: bool = False,
        retention: int | None = None,
    ) -> None:
        self.groups = sorted(groups, key=lambda group: group.kind is not LayerKind.FULL)
        """The groups, with those of full attention first."""
        self.hash_tokens = hash_tokens
        self.block_tokens = math.lcm(hit_tokens or 1, *(group.block_tokens for group in groups))
        """The tokens in a *block of the sequence*, the unit in which the scheduler counts. It is
        the least common multiple of all groups' block sizes and ``hit_tokens``."""
        self.hit_tokens = hit_tokens or self.block_tokens
        self.full = [group for group in groups if group.kind is LayerKind.FULL]
        full = self.full or groups
        self.blocks_per_block = sum(self.block_tokens // group.block_tokens for group in full)
        """The approximate number of engine blocks that each further block of the sequence uses."""
        self.recurrent = any(group.kind is LayerKind.RECURRENT for group in groups)
        self.state_blocks = 2 * sum(group.kind is LayerKind.RECURRENT for group in groups)
        """The blocks for a request's recurrent states: the current ones, and a checkpoint."""
        self.draft_windows = [group for group in groups if group.kind is LayerKind.DRAFT_WINDOW]
        self.windows = [g for g in groups if g.kind is LayerKind.LOCAL] + self.draft_windows
        self.plain = len(groups) == 1 and groups[0].kind is LayerKind.FULL and not has_scratch
        """True if the model has a single group, with full attention. Any prefix of a hit is then a
        hit too, and vLLM can keep the loaded prefix of a failed load."""
        self.names_are_blocks = self.plain and self.hit_tokens == self.block_tokens
        """True if the model is ``plain`` and each name covers a whole engine block."""
        # Without full attention, a lookup cannot find where two prompts diverge, so by default
        # every window is saved.
        is_dense = retention is None or (
            not retention and self.groups[0].kind is not LayerKind.FULL
        )
        self.window_interval = self.block_tokens * (
            1 if is_dense else -(-(retention or 0) // self.block_tokens)
        )
        """Windows are saved at each multiple of this many tokens, or at none if this is 0."""

    def describe(self) -> str:
        """Describes the group structure for the fingerprint, since block keys depend on it."""
        groups = " ".join(f"{g.number}:{g.kind.name}/{g.block_tokens}" for g in self.groups)
        return f"{groups}, hashes of {self.hash_tokens}, hits of {self.hit_tokens}"

    def stored_bytes(self, block_bytes: Sequence[int]) -> StoredBytes:
        """Computes the space per token, window and state from each group's block size on all
        ranks."""
        token, window, state = 0.0, 0, 0
        for group in self.groups:
            size = block_bytes[group.number]
            if group.kind is LayerKind.FULL:
                token += size / group.block_tokens
            elif group.kind is LayerKind.RECURRENT:
                state += size
            else:  # Find the window or chunk size: the longest prefix with no skipped token.
                reach = bisect_left(range(sys.maxsize), 1, key=group.skipped) - 1
                window += size * -(-reach // group.block_tokens)
        return StoredBytes(round(token), window, state)

    def blocks(self, tokens: int) -> int:
        """Returns how many blocks of the sequence these tokens take."""
        return -(-tokens // self.block_tokens)

    def window_blocks(self, tokens: int) -> int:
        """Returns how many blocks the windows of a prefill of this many tokens take at most.

        In models such as Gemma 3 and DeepSeek V4, these can be several times as many as the blocks
        with full attention.
        """
        return sum(min(g.blocks_max, -(-max(0, tokens) // g.block_tokens)) for g in self.windows)

    def name_tokens(self, group: LayerGroup) -> int:
        """Returns the spacing, in tokens, of the hashes that can name a block of this group."""
        return min(group.block_tokens, self.hit_tokens)

    def names(self, group: LayerGroup, hashes: Sequence[bytes]) -> Sequence[bytes]:
        """Returns those of a sequence's hashes that can name a block of the group."""
        step = self.name_tokens(group) // self.hash_tokens
        return hashes if step == 1 else hashes[step - 1 :: step]

    def needed(self, group: LayerGroup, start: int, end: int) -> Needed:
        """Returns the group's blocks that are needed to resume computing at token ``end``.

        Blocks before token ``start``, which must be a block boundary, are omitted.
        """
        size, step = group.block_tokens, self.name_tokens(group)
        positions = range(max(start, group.skipped(end)) // size, -(-end // size))
        each = size // step
        whole = range((positions.start + 1) * each - 1, (positions.stop - 1) * each, each)
        return Needed([*whole, end // step - 1] if positions else [], positions)

    def useful(self, group: LayerGroup, start: int, end: int, ends: Iterable[int] = ()) -> Needed:
        """Returns the group's blocks between tokens ``start`` and ``end`` that are worth saving.

        Both must be multiples of ``block_tokens``. With full attention, all blocks are returned.
        With a sliding window, only the blocks are returned that a hit needs at one of the positions
        ``ends`` or at a multiple of ``window_interval``. Such a position may be after ``end``.
        """
        if group.kind is LayerKind.FULL:
            return self.needed(group, start, end)
        size, block, step = group.block_tokens, self.block_tokens, self.window_interval
        hits = {tokens - tokens % block for tokens in ends}
        if step and group.kind is not LayerKind.DRAFT_WINDOW:
            # One multiple beyond ``end`` is enough, since later windows start no earlier.
            hits.update(range(start - start % step + step, end + step, step))
        positions: list[int] = []
        covered = start // size
        for hit in sorted(hits):
            stop = min(hit, end) // size
            positions += range(max(covered, group.skipped(hit) // size), stop)
            covered = max(covered, stop)
        each = size // self.name_tokens(group)
        return Needed([(position + 1) * each - 1 for position in positions], positions)

    def with_own(self, there: Presence, own_tokens: int) -> Presence:
        """Returns ``there`` with the first ``own_tokens`` tokens marked as present, since vLLM's
        prefix cache already covers them."""
        rows = []
        for group, names in zip(self.groups, there, strict=True):
            own = min(len(names), own_tokens // self.name_tokens(group))
            rows.append([True] * own + list(names[own:]))
        return rows

    def full_prefix(self, there: Presence) -> int:
        """Returns the length in tokens of the prefix that is stored for all full-attention groups.

        It is rounded down to a multiple of ``block_tokens``, and is 0 without full attention.
        """
        ends = [
            _leading(self._of_whole_blocks(group, names)) * group.block_tokens
            for group, names in zip(self.groups, there, strict=True)
            if group.kind is LayerKind.FULL
        ]
        return min(ends, default=0) // self.block_tokens * self.block_tokens

    def longest_hit(self, there: Presence, limit: int, request_tokens: int = 0) -> int:
        """Returns the longest prefix, of at most ``limit`` tokens, from which all groups can
        resume.

        ``request_tokens``, the request's length, determines which draft window is needed.
        """
        if self.names_are_blocks:
            return min(_leading(there[0]), max(0, limit) // self.block_tokens) * self.block_tokens
        if self.groups[0].kind is LayerKind.FULL:
            limit = min(limit, self.full_prefix(there) + self.block_tokens - 1)
        rows = [
            (group, names, [0, *accumulate(self._of_whole_blocks(group, names))])
            for group, names in zip(self.groups, there, strict=True)
        ]
        limit = min(limit, *((len(n) + 1) * self.name_tokens(g) - 1 for g, n, _ in rows))
        for end in range(limit - limit % self.hit_tokens, 0, -self.hit_tokens):
            if all(self._continues(*row, end, request_tokens) for row in rows):
                return end
        return 0

    def _continues(
        self,
        group: LayerGroup,
        there: Sequence[bool],
        counts: Sequence[int],
        end: int,
        request_tokens: int,
    ) -> bool:
        """Returns True if the store has all that the group needs to continue from token ``end``.

        ``counts[i]`` is how many of the group's first ``i`` blocks the store has.
        """
        reader = max(end, request_tokens) if group.kind is LayerKind.DRAFT_WINDOW else end
        first = min(end, group.skipped(reader)) // group.block_tokens
        whole, rest = divmod(end, group.block_tokens)
        if rest and not there[end // self.name_tokens(group) - 1]:
            return False
        return counts[whole] - counts[first] == whole - first

    def _of_whole_blocks(self, group: LayerGroup, there: Sequence[bool]) -> Sequence[bool]:
        step = group.block_tokens // self.name_tokens(group)
        return there[step - 1 :: step]


def _leading(there: Sequence[bool]) -> int:
    return there.index(False) if False in there else len(there)
