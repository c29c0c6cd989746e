"""Checks that prompts hit once the events are over. It reads the nodes' keys to know which must."""

from collections import Counter, defaultdict
from typing import NamedTuple

from lib.playback.scale import BLOCK_TOKENS

from combinations.deployment import PATIENCE_S
from combinations.traffic import LONG, Turn, hashes_of
from p2pkv.adapters.keys import ENTRY_PREFIX, HASHED, home_of
from p2pkv.adapters.placement.chains import ENTRY_NAME_BYTES
from p2pkv.adapters.placement.directory import DirectoryEntry, leads
from p2pkv.adapters.placement.remote_search import SHORT_TOKENS
from p2pkv.adapters.placement.search_plan import NEAR_RUNS
from p2pkv.adapters.vllm.identity.sequence_keys import SHARDS_MAX

GROUPS = {"full": 1, "window": 2, "recurrent": 4}
"""A hit needs all blocks of the first layer group, and the last block of each other one."""
PROMPTS = 8
"""Each engine is asked for this many of the conversations that the nodes have."""


class StoredBlock(NamedTuple):
    """One shard of a block."""

    key: bytes
    place: bytes
    group: int
    name: bytes


def _block_of(key):
    tag, _, rest = key.partition(b"}")
    shard, _, name = rest.rpartition(b".")
    place, shard = (tag, shard) if shard else (b"by hash", tag.split(b".")[1])
    return StoredBlock(key, place, int(shard) // SHARDS_MAX, bytes.fromhex(name.decode()))


def stored_blocks(client, timeout_s=PATIENCE_S):
    return {_block_of(key) for key, _ in client.scan_keys("kv:", timeout=timeout_s)}


def whole_prompts(prompts, blocks, settings):
    """Returns the prompts for whose longest possible hit these ``blocks`` suffice."""
    shards = Counter((block.group, block.name, block.place) for block in blocks)
    whole = {(group, name) for (group, name, _), n in shards.items() if n == settings.shards}

    def is_whole(names):
        last = [(group, names[-1]) for group in range(1, GROUPS[settings.layers])]
        return whole.issuperset([(0, name) for name in names] + last)

    return [p for p in prompts if len(p) > BLOCK_TOKENS and is_whole(hashes_of(p[:-1]))]


def needless_misses(deployment, prompts, counts):
    """Yields a line for each prompt that misses although it is stored.

    After the conversations' ``prompts``, it tries new ones, which every engine must save again.
    """
    chance, engines = deployment.settings.random("hits"), range(len(deployment.engines))
    for engine in engines:
        yield from _misses(deployment, engine, prompts, counts)
    for writer in engines:
        prompt = chance.randbytes(chance.randint(*LONG) | 1)
        deployment.engines[writer].call("clear_own_caches")  # This ends exclusive caching.
        _, why = _ask(deployment, writer, Turn("new", prompt))
        before = counts["checked_hits"]
        for engine in engines:
            yield from (f"new: {each}" for each in _misses(deployment, engine, [prompt], counts))
        settings, is_saved = (
            deployment.settings,
            why.get("saved_blocks", 0) >= len(hashes_of(prompt)),
        )
        may_be_gone = settings.ttl == "short" or (settings.burst and settings.memory == "tight")
        if counts["checked_hits"] == before and not (is_saved and may_be_gone):
            yield f"engine {writer} has not saved a new prompt of {len(prompt)} tokens: {why}"


def _ask(deployment, engine, turn):
    """Returns the response, and the counters that may explain a miss."""
    before = deployment.engines[engine].call("counts")
    (response,) = deployment.finish(engine, [turn])
    counts = deployment.engines[engine].call("counts") - before
    return response, {
        name: n for name, n in counts.items() if "blocks" in name or "lookups" in name
    }


def _misses(deployment, engine, prompts, counts):
    client, settings = deployment.clients[engine], deployment.settings
    blocks = stored_blocks(client)
    for prompt in sorted(whole_prompts(prompts, blocks, settings), key=len)[-PROMPTS:]:
        deployment.engines[engine].call("clear_own_caches")
        entries = _entries_of(client, prompt)
        turn = Turn("probe", prompt, params={"max_offload_tokens": 0})
        response, why = _ask(deployment, engine, turn)
        counts["checked_hits"] += 1
        missed = (len(prompt) - 1) // BLOCK_TOKENS * BLOCK_TOKENS - response.hit_tokens
        if missed <= (SHORT_TOKENS if "unsearched_blocks" in why else 0):
            continue
        # The request has saved nothing, so a block that is still there has been there all along.
        if not whole_prompts([prompt], kept := blocks & stored_blocks(client), settings):
            continue
        # A block may be stored twice, and the copy that was found may expire before its load.
        gone = {block.name for block in blocks - kept}
        if "unloaded_blocks:gone" in why and not gone.isdisjoint(hashes_of(prompt)):
            continue
        if settings.may_lose_entries or counts["entries_failed"]:
            listed = _listed(kept, prompt, response.hit_tokens, entries, settings)
            if not whole_prompts([prompt], listed, settings):
                counts["misses_without_entries"] += 1
                continue
        yield f"engine {engine} has missed {missed} of {len(prompt)} stored tokens: {why}"
        yield _described(kept, prompt, entries)


def _described(blocks, prompt, entries):
    """Says where a prompt's blocks are, and which directory entries it had."""
    positions = {name: at for at, name in enumerate(hashes_of(prompt))}
    places = defaultdict(list)
    for block in blocks:
        if block.name in positions:
            places[block.group, home_of(block.key)].append(positions[block.name])
    stored = {place: sorted(set(found)) for place, found in sorted(places.items())}
    return f"blocks by group and home: {stored}; entries: {dict(entries)}"


def _entries_of(client, prompt):
    """Returns a prompt's directory entries by layer group and position, without spare copies."""
    names = (name[:ENTRY_NAME_BYTES].hex().encode() for name in hashes_of(prompt))
    positions = {name: at for at, name in enumerate(names)}
    entries = defaultdict(dict)
    for key, _ in client.scan_keys(ENTRY_PREFIX):
        tag, _, name = key.partition(b"}")
        if name in positions and tag.count(b".") == 2 and (value := client.get(key)):
            group = int(tag.split(b".")[1]) // SHARDS_MAX
            entries[group][positions[name]] = DirectoryEntry.decode(value)
    return entries


def _listed(blocks, prompt, hit_tokens, entries, settings):
    """Removes the blocks that a lookup can only guess, since no entry near them is left."""
    names, run = hashes_of(prompt), settings.run_blocks
    named = {
        (group, names[position], home)
        for group, of_group in entries.items()
        for at, entry in of_group.items()
        for lead in leads({at: entry}, range(len(names)), run)
        for home in lead.homes
        for position in range(lead.start, lead.stop)
        if at // run - position // run < NEAR_RUNS
    }
    found = {(0, name) for name in names[: hit_tokens // BLOCK_TOKENS]}
    return {
        block
        for block in blocks
        if (home := home_of(block.key)) == HASHED
        or (block.group, block.name, home) in named
        or (block.group, block.name) in found
    }
