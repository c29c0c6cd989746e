"""Checks that prompts hit once the events are over. It reads the nodes' keys to know which must."""

from functools import partial

from combinations import directory
from combinations.fleet import PATIENCE_S
from combinations.records import Entry, StoredBlock, whole_blocks
from combinations.traffic import LONG, Turn
from p2pkv.adapters.placement.remote_search import SHORT_TOKENS

PROMPTS = 8
"""Each engine is asked for this many of the conversations that the nodes have."""


def stored_blocks(client, timeout_s=PATIENCE_S, prefix="kv:"):
    return {StoredBlock.of(key) for key, _ in client.scan_keys(prefix, timeout=timeout_s)}


def whole_prompts(prompts, blocks, settings):
    """Returns the prompts for whose longest possible hit these ``blocks`` suffice."""
    whole, layout = whole_blocks(blocks, settings.shards), settings.layout
    return [p for p in prompts if 0 < layout.longest_hit(p) == layout.servable(p, whole)]


def needless_misses(deployment, prompts, counts):
    """Yields a line for each prompt that misses although it is stored.

    It tries new prompts, which every engine must save again, and then the conversations'
    ``prompts``. Those may mark all of a tight node as read, which would then evict new ones first.
    """
    settings = deployment.settings
    chance, engines = settings.random("hits"), range(len(deployment.engines))
    for writer in engines:
        prompt = chance.randbytes(min(chance.randint(*LONG), deployment.prompt_tokens_max) | 1)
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
    prefix, layout = deployment.engines[engine].call("key_prefix"), settings.layout
    blocks = stored_blocks(client, prefix=prefix)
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
            findable = partial(directory.findable, kept, prompt, settings, response.hit_tokens)
            was_found, is_found = (
                whole_prompts([prompt], findable(e), settings) for e in (sent, left)
            )
            if (was_found or any(value is None for _, value in sent)) and not is_found:
                counts["misses_without_entries"] += 1
                continue
        yield f"engine {engine} has missed {missed} of {len(prompt)} stored tokens: {why}"
        yield directory.described(kept, prompt, layout, left)


def _sent_entries(deployment, engine, prompt):
    """Returns the directory entries that the tenant's engines have ever sent for a prompt."""
    tenants = deployment.tenants
    own = (record for writer, record in deployment.records() if tenants[writer] == tenants[engine])
    entries = [record for record in own if isinstance(record, Entry)]
    return directory.sent_for(entries, prompt, deployment.settings.layout)
