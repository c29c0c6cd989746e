"""Selects the blocks of a request to which its ``kv_hints`` apply. Does no I/O.

With these hints, a request asks the store to pin its blocks in memory, or to prefetch them from
disk (docs/routers.md).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from p2pkv.adapters.blocks.layer_groups import LayerGroups
from p2pkv.adapters.blocks.request_blocks import RequestBlocks

EVENT_HASH_BYTES = 8
"""KV events, and so routers, name a block by the end of its hash."""


def named_hashes(hashes: Sequence[bytes], fetches: Collection[int]) -> int:
    """Returns the length of the request's prefix, in hashes, that a ``kv.fetch`` hint asks for.

    ``fetches`` has the hinted blocks as the short integer hashes of vLLM's KV events. The prefix
    ends with the last of the request's blocks that is among them, and is empty if none is.
    """
    for count in range(len(hashes), 0, -1):
        if int.from_bytes(hashes[count - 1][-EVENT_HASH_BYTES:], "big") in fetches:
            return count
    return 0


def keys_of_hits(
    blocks: RequestBlocks, layers: LayerGroups, chain: Sequence[bytes], ends: Iterable[int]
) -> list[bytes]:
    """Returns the keys needed to serve a hit at each of the token positions ``ends``.

    Each position is first rounded down to the nearest one at which a hit can end.
    """
    named = len(chain) * layers.hash_tokens
    hits = {min(end, named) // layers.hit_tokens * layers.hit_tokens for end in ends}
    wanted = [max(hits)] if layers.plain else sorted(hits)
    lists = [blocks.keys_of_hit(chain, end) for end in wanted if end]
    if len(lists) == 1:
        return lists[0]
    keys: list[bytes] = []
    for some in lists:
        keys += some
    return list(dict.fromkeys(keys))


def ends_of_turn(layers: LayerGroups, prompt: int, saved: int, last_state: int) -> list[int]:
    """Returns the token positions at which a session's next request may get a hit from this one.

    The next request repeats the prompt, extends the prompt, or extends all ``saved`` tokens. Each
    case is listed, since a sliding window or recurrent state serves only one position.
    ``last_state`` is the position at which vLLM last kept a recurrent state.
    """
    return [prompt - 1, prompt, saved - saved % layers.block_tokens, last_state]
