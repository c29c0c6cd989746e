"""Checks that prompts hit once the events are over. It reads the nodes' keys to know which must."""

from collections import Counter, defaultdict
from functools import partial
from typing import NamedTuple

from combinations.deployment import PATIENCE_S
from combinations.traffic import LONG, Turn
from p2pkv.adapters.keys import HASHED, home_of
from p2pkv.adapters.placement.chains import ENTRY_NAME_BYTES
from p2pkv.adapters.placement.directory import DirectoryEntry, leads
from p2pkv.adapters.placement.remote_search import SHORT_TOKENS
from p2pkv.adapters.placement.search_plan import NEAR_RUNS
from p2pkv.adapters.vllm.identity.sequence_keys import SHARDS_MAX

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
    needed = ((p, settings.layout.needed(p, settings.layout.longest_hit(p))) for p in prompts)
    return [prompt for prompt, own in needed if own and whole.issuperset(own)]


def needless_misses(deployment, prompts, counts):
    """Yields a line for each prompt that misses although it is stored.

    It tries new prompts, which every engine must save again, and then the conversations'
    ``prompts``. Those may mark all of a tight node as read, which would then evict new ones first.
    """
    settings = deployment.settings
    chance, engines = settings.random("hits"), range(len(deployment.engines))
    for writer in engines:
        prompt = chance.randbytes(chance.randint(*LONG) | 1)
        deployment.engines[writer].call("clear_own_caches")  # This ends exclusive caching.
        _, why = _ask(deployment, writer, Turn("new", prompt))
        before = counts["checked_hits"]
        for engine in engines:
            yield from (f"new: {each}" for each in _misses(deployment, engine, [prompt], counts))
        is_saved = why.get("saved_blocks", 0) >= len(settings.layout.names(prompt, 0))
        may_be_gone = settings.burst and settings.memory == "tight"
        if counts["checked_hits"] == before and not (is_saved and may_be_gone):
            yield f"engine {writer} has not saved a new prompt of {len(prompt)} tokens: {why}"
    for engine in engines:
        yield from _misses(deployment, engine, prompts, counts)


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
    blocks, layout = stored_blocks(client), settings.layout
    for prompt in sorted(whole_prompts(prompts, blocks, settings), key=len)[-PROMPTS:]:
        deployment.engines[engine].call("clear_own_caches")
        sent = _sent_entries(deployment, engine, prompt)
        keys = list(dict(sent))
        present = list(zip(keys, client.batch_get(keys, timeout=PATIENCE_S), strict=True))
        turn = Turn("probe", prompt, params={"max_offload_tokens": 0})
        response, why = _ask(deployment, engine, turn)
        counts["checked_hits"] += 1
        missed = layout.longest_hit(prompt) - response.hit_tokens
        if missed <= (SHORT_TOKENS if "unsearched_blocks" in why else 0):
            continue
        # The request has saved nothing, so a block that is still there has been there all along.
        if not whole_prompts([prompt], kept := blocks & stored_blocks(client), settings):
            continue
        # A block may be stored twice, and the copy that was found may expire before its load.
        gone = {block.name for block in blocks - kept}
        if "unloaded_blocks:gone" in why and not gone.isdisjoint(layout.hashes(prompt)):
            continue
        # Like a block, an entry may have been lost during the lookup.
        left = [(key, value) for key, value in present if value and key in client]
        if settings.may_lose_entries or counts["entries_failed"]:
            is_findable = partial(_is_findable, kept, prompt, settings, response.hit_tokens)
            was_dropped = any(value is None for _, value in sent)
            if (was_dropped or is_findable(sent)) and not is_findable(left):
                counts["misses_without_entries"] += 1
                continue
        yield f"engine {engine} has missed {missed} of {len(prompt)} stored tokens: {why}"
        yield _described(kept, prompt, layout, left)


def _described(blocks, prompt, layout, entries):
    """Says where a prompt's blocks are, and which directory entries it had."""
    places = defaultdict(list)
    for group in range(len(layout.groups)):
        positions = {name: at for at, name in enumerate(layout.names(prompt, group))}
        for block in blocks:
            if block.group == group and block.name in positions:
                places[group, home_of(block.key)].append(positions[block.name])
    stored = {place: sorted(set(found)) for place, found in sorted(places.items())}
    return (
        f"blocks by group and home: {stored}; entries: {sorted(_decoded(entries, prompt, layout))}"
    )


def _sent_entries(deployment, engine, prompt):
    """Returns the keys and values of all directory entries that the tenant's engines have ever sent
    for a prompt, without spare copies."""
    names, entries = set(map(_entry_name, deployment.settings.layout.hashes(prompt))), []
    for writer, tenant in zip(deployment.engines, deployment.tenants, strict=True):
        if tenant == deployment.tenants[engine]:
            entries += writer.call("sent_entries", names)
    return [(key, value) for key, value in entries if key.partition(b"}")[0].count(b".") == 2]


def _entry_name(name):
    return name[:ENTRY_NAME_BYTES].hex().encode()


def _decoded(entries, prompt, layout):
    """Yields the layer group, the position and the content of a prompt's directory entries."""
    ends = {_entry_name(name): at + 1 for at, name in enumerate(layout.hashes(prompt))}
    for key, value in entries:
        tag, _, name = key.partition(b"}")
        group = int(tag.split(b".")[1]) // SHARDS_MAX
        position = ends[name] * layout.hash_tokens // layout.groups[group].block_tokens - 1
        yield group, position, DirectoryEntry.decode(value)


def _is_findable(blocks, prompt, settings, hit_tokens, entries):
    """Returns True if each block that the prompt needs after ``hit_tokens`` is near an entry that
    leads to it. A lookup can only guess the others."""
    layout, run = settings.layout, settings.run_blocks
    names = [layout.names(prompt, group) for group in range(len(layout.groups))]
    named = {
        (group, names[group][position], home)
        for group, at, entry in _decoded(entries, prompt, layout)
        for lead in leads({at: entry}, range(len(names[group])), run)
        for home in lead.homes
        for position in range(lead.start, lead.stop)
        if at // run - position // run < NEAR_RUNS
    }
    found = {(0, name) for name in names[0][: hit_tokens // layout.block_tokens]}
    listed = {
        block
        for block in blocks
        if (home := home_of(block.key)) == HASHED
        or (block.group, block.name, home) in named
        or (block.group, block.name) in found
    }
    return bool(whole_prompts([prompt], listed, settings))
