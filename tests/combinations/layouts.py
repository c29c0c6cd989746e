"""The layer groups of a seed's model, and the blocks that a text needs in them. Does no I/O."""

import hashlib
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from lib.playback.scale import BLOCK_TOKENS

STATE_BLOCKS = 4
"""A running request holds at most this many blocks of a recurrent group."""


@lru_cache(maxsize=64)
def hashes_of(text, tokens, salt=b""):
    """Returns a hash for each prefix of a multiple of ``tokens``. A text has one byte per token."""
    blocks = (text[end - tokens : end] for end in range(tokens, len(text) + 1, tokens))
    return list(accumulate(blocks, lambda a, b: hashlib.sha256(a + b).digest(), initial=salt))[1:]


class Group(NamedTuple):
    block_tokens: int
    window: int | None = None
    """None for full attention. A recurrent state counts as a window that lies in one block."""
    is_recurrent: bool = False


class Layout(NamedTuple):
    groups: tuple[Group, ...]
    """The first has full attention. The order is that of the connector's keys."""
    blocks: int
    """The size of each engine's cache."""
    steps: tuple[int, ...]
    """A seed draws one of these as the tokens of a step."""
    unit: int = 0
    """If set, vLLM hashes this many tokens at a time, and so finds hits inside a block."""

    @property
    def block_tokens(self):
        """Hits end at multiples of this."""
        return self.groups[0].block_tokens

    @property
    def hash_tokens(self):
        return self.unit or min(group.block_tokens for group in self.groups)

    @property
    def cache_tokens(self):
        return self.blocks * self.block_tokens

    @property
    def checkpoint_blocks(self):
        """Returns how many blocks a hit needs besides those of full attention."""
        return sum(-(-(group.window - 1) // group.block_tokens) for group in self.groups[1:])

    def prefill_blocks(self, in_flight_tokens):
        """Returns how many blocks a prefill may hold besides those of full attention."""
        return sum(
            STATE_BLOCKS if g.is_recurrent else (g.window + in_flight_tokens) // g.block_tokens + 2
            for g in self.groups[1:]
        )

    def hashes(self, text, salt=b""):
        return hashes_of(text, self.hash_tokens, salt)

    def names(self, text, group):
        """Returns the hash of each of the text's full blocks in a group."""
        step = self.groups[group].block_tokens // self.hash_tokens
        return self.hashes(text)[step - 1 :: step]

    def longest_hit(self, prompt):
        """vLLM always computes the last token."""
        return (len(prompt) - 1) // self.block_tokens * self.block_tokens

    def checkpoint(self, text, end):
        """Returns the windows' and states' blocks for a hit of ``end`` tokens, as (group, name)."""
        hashes, each = self.hashes(text), self.hash_tokens
        return [
            (number, hashes[(at + 1) * size // each - 1])
            for number, (size, window, _) in enumerate(self.groups)
            if window
            for at in range(max(0, end - window + 1) // size, end // size)
        ]

    def needed(self, text, end):
        """Returns all blocks for a hit of ``end`` tokens."""
        full = self.names(text, 0)[: end // self.block_tokens]
        return [(0, name) for name in full] + self.checkpoint(text, end)

    def servable(self, text, blocks):
        """Returns the longest hit for which these blocks suffice."""
        names, size = self.names(text, 0), self.block_tokens
        full = next((at for at, name in enumerate(names) if (0, name) not in blocks), len(names))
        ends = range(min(full * size, self.longest_hit(text)), 0, -size)
        return next((end for end in ends if blocks.issuperset(self.checkpoint(text, end))), 0)


def _tiny(*groups):
    return Layout((Group(BLOCK_TOKENS), *groups), 512, (1024, 2048, 2048))


TINY = {
    "full": _tiny(),
    "window": _tiny(Group(BLOCK_TOKENS, 8)),
    "recurrent": _tiny(*[Group(BLOCK_TOKENS, 2, is_recurrent=True)] * 3),
}
"""The models of ``lib.playback.models``, in which a token stands for sixteen."""
REAL = {
    "gpt_oss": Layout((Group(16), Group(16, 128)), 1024, (512, 2048)),
    "gemma": Layout((Group(16), *[Group(16, 1024)] * 6), 3072, (512, 1024)),
    "deepseek_v4": Layout(
        (Group(256), Group(64, 128), Group(64, 128), Group(4, 8), Group(8, 128)), 512, (256, 384)
    ),
}
"""The groups that vLLM forms for gpt-oss-120b, Gemma 3 27B and DeepSeek V4 Flash. Only the bytes of
a block are fewer. ``test_fit_vllm_large_models.py`` compares them with vLLM's own planning."""
