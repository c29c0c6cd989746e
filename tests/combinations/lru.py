"""Predicts the hits of a seed's requests with a plain LRU cache. Does no I/O."""

from collections import OrderedDict
from typing import NamedTuple

from lib.playback.scale import BLOCK_BYTES

from combinations.settings import TENANT_SHARE
from p2pkv.store.objects import extent_bytes

WRITE_BACK_SHARE = 0.03
"""docs/exclusive-caching.md says that this share of an engine's cache is always in the node too."""
MARGIN = 0.2
"""The hit rate may be this far below the model's. The README says how it was chosen."""


class Served(NamedTuple):
    """A request that has finished."""

    engine: int
    prompt: bytes
    answer: bytes
    hit_tokens: int


class HitRates(NamedTuple):
    measured: float
    expected: float


def pools_of(settings):
    """Returns the groups of engines that share one cache in the model."""
    if settings.roles == "prefill_decode":
        return [[0]]
    are_apart = settings.engines == "two_hosts" and settings.nodes > 1 and not settings.moves
    return [[0], [1]] if are_apart else [list(range(len(settings.hosts)))]


def promised_blocks(settings, engines, node_bytes, prompt_tokens):
    """Returns how many blocks these engines and their hosts' nodes should keep.

    ``prompt_tokens`` is the length of a typical prompt. Disks, offloading, and nodes on other hosts
    promise only not to lower the hit rate.
    """
    layout, hosts = settings.layout, {settings.hosts[engine] for engine in engines}
    own = (layout.blocks - settings.prefill_blocks) * len(engines)
    nodes, is_split = min(settings.nodes, len(hosts)), settings.roles == "prefill_decode"
    memory = node_bytes * nodes * (1 if settings.tenants == "none" else TENANT_SHARE)
    if settings.engines == "two_hosts" and not is_split:
        memory /= settings.copies  # Each host also holds the other's blocks.
    stored = memory / (settings.shards * extent_bytes(BLOCK_BYTES))
    if is_split or settings.moves or nodes < len(hosts):
        return int(max(stored, own))
    # Exclusive caching adds only blocks with full attention. The node still has the next prompt to
    # be loaded, and in a hybrid model all of the next conversation that the engine evicts.
    prompt = prompt_tokens / layout.block_tokens
    added = own * (1 - WRITE_BACK_SHARE) * prompt / (prompt + layout.checkpoint_blocks)
    held_twice = prompt * len(engines) * (1 if settings.layers == "full" else 2)
    return int(max(stored + max(0, added - held_twice), own))


def expected_hits(settings, capacity, requests):
    """Yields each request's hit in a cache of ``capacity`` blocks.

    As in vLLM, a text's tail is evicted first. Windows and states are kept only where a prompt ends
    or diverges from another, and windows also where an answer ends.
    """
    cache, layout, size = OrderedDict(), settings.layout, settings.layout.block_tokens
    for engine, prompt, answer, _ in requests:
        # Another first token gives a second tenant blocks of its own.
        text = bytes([prompt[0] ^ (settings.tenant_of(engine) == "t1")]) + prompt[1:] + answer
        longest, full = layout.longest_hit(prompt), layout.names(text, 0)
        prefix = next((at for at, name in enumerate(full) if (0, name) not in cache), len(full))
        ends = range(shared := min(longest, prefix * size), 0, -size)
        yield next((end for end in ends if all(map(cache.get, layout.checkpoint(text, end)))), 0)
        last = longest if settings.layers == "recurrent" else layout.longest_hit(text)
        used = layout.checkpoint(text, shared) + layout.checkpoint(text, longest)
        for block in reversed(used + layout.needed(text, last)):
            cache[block] = True
            cache.move_to_end(block)
        while len(cache) > capacity:
            cache.popitem(last=False)


def hit_rates(settings, node_bytes, requests, warm_up):
    """Returns the token hit rates of the ``requests`` after the first ``warm_up``."""
    counted, expected = requests[warm_up:], 0
    tokens = sum(len(request.prompt) for request in counted)
    typical = sum(len(request.prompt) ** 2 for request in counted) / tokens  # weighted by tokens
    for engines in pools_of(settings):
        capacity = promised_blocks(settings, engines, node_bytes, typical)
        places = [at for at, request in enumerate(requests) if request.engine in engines]
        hits = expected_hits(settings, capacity, [requests[at] for at in places])
        expected += sum(hit for at, hit in zip(places, hits, strict=True) if at >= warm_up)
    return HitRates(sum(request.hit_tokens for request in counted) / tokens, expected / tokens)
