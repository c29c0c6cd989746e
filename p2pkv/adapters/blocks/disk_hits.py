"""Settles which of a lookup's blocks on disk are part of its hit.

A block on disk counts as found only if it is being prefetched for the request. Any other is treated
as missing, and so is saved or written back to memory as if the node had no disk.
"""

from __future__ import annotations

from functools import partial

from p2pkv.adapters.blocks.hits import Found
from p2pkv.adapters.blocks.layer_groups import Presence
from p2pkv.adapters.cache.cost_model import budget_of_part
from p2pkv.adapters.cache.disk_prefetcher import DiskPrefetcher
from p2pkv.clock import SECOND_NS


def prefetch_hit(disks: DiskPrefetcher, found: Found, there: Presence) -> Presence | None:
    """Returns the blocks of ``there`` that count as found, or None if a disk is too slow."""
    query, blocks, layers = found.question, found.blocks, found.question.layers
    start = max(query.own_tokens, query.cached_tokens)
    start -= start % layers.block_tokens
    found.own_tokens_min, in_memory = start, blocks.in_memory(there)
    without_disk = layers.with_own(in_memory, start)
    with_disk = layers.with_own(there, start)
    end, found.prefix_with_disks = query.longest_hit(with_disk), layers.full_prefix(with_disk)
    if (gain := end - max(start, query.longest_hit(without_disk))) <= 0:
        return in_memory
    keys = blocks.keys_on_disk(query.hashes, start, end)
    share = gain / max(gain, query.tokens_max - query.own_tokens)
    within_s = budget_of_part(query.within_s, share)
    spare_s = max(0, query.due_at - found.asked_at) / SECOND_NS
    is_link_slow = within_s and not disks.cache.pace.pays(layers.blocks(gain), found.asked_at)
    is_too_far = is_link_slow and not all(blocks.are_local(keys))
    if is_too_far or not disks.prefetch(keys, within_s, spare_s):
        found.disk.declined_tokens = gain
        return None
    found.disk.prefetches[start, end] = partial(blocks.unwanted, query.hashes, start, end)
    found.disk.memory_prefix = min(found.disk.memory_prefix, layers.full_prefix(without_disk))
    return blocks.in_memory(there, start, end)
