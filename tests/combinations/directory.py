"""Works out which blocks a text's directory entries lead to. Does no I/O."""

from p2pkv.adapters.blocks.sequence_keys import SHARDS_MAX
from p2pkv.adapters.keys import HASHED, home_of
from p2pkv.adapters.placement.chains import ENTRY_NAME_BYTES
from p2pkv.adapters.placement.directory import DirectoryEntry, leads
from p2pkv.adapters.placement.search_plan import NEAR_RUNS


def _ends(text, layout):
    """Returns the number of hashes up to each name that an entry's key may end with."""
    names = (name[:ENTRY_NAME_BYTES].hex().encode() for name in layout.hashes(text))
    return {name: at for at, name in enumerate(names, 1)}


def entries_of(keys, text, layout):
    """Returns those of the keys that are the text's entries, without spare copies."""
    ends, parts = _ends(text, layout), ((key, *key.partition(b"}")) for key in keys)
    return [key for key, tag, _, name in parts if name in ends and tag.count(b".") == 2]


def sent_for(entries, text, layout):
    """Returns the keys and values of those of the sent ``entries`` that belong to a text."""
    own = set(entries_of({entry.key for entry in entries}, text, layout))
    return [(entry.key, entry.value) for entry in entries if entry.key in own]


def decoded(entries, text, layout):
    """Yields the layer group, the position and the content of a text's entries."""
    ends = _ends(text, layout)
    for key, value in entries:
        tag, _, name = key.partition(b"}")
        group = int(tag.split(b".")[1]) // SHARDS_MAX
        position = ends[name] * layout.hash_tokens // layout.groups[group].block_tokens - 1
        if value:
            yield group, position, DirectoryEntry.decode(value)


def findable(stored, text, settings, hit_tokens, entries):
    """Returns the ``stored`` blocks within the hit, and those near an entry that leads to them. A
    lookup can only guess the others."""
    layout, run = settings.layout, settings.run_blocks
    names = [layout.names(text, group) for group in range(len(layout.groups))]
    named = {
        (group, names[group][position], home)
        for group, at, entry in decoded(entries, text, layout)
        for lead in leads({at: entry}, range(len(names[group])), run)
        for home in lead.homes
        for position in range(lead.start, lead.stop)
        if at // run - position // run < NEAR_RUNS
    }
    found = {(0, name) for name in names[0][: hit_tokens // layout.block_tokens]}
    return {
        block
        for block in stored
        if (home := home_of(block.key)) == HASHED
        or (block.group, block.name, home) in named
        or (block.group, block.name) in found
    }


def newest_writer(entries, text, settings, block):
    """Returns the engine of the newest entry that a lookup reads from this block on, or 0."""
    end = (block // settings.run_blocks + NEAR_RUNS) * settings.run_blocks
    found = decoded(entries, text, settings.layout)
    near = [entry for group, at, entry in found if group == 0 and block <= at < end]
    return max(near).engine if near else 0


def described(stored, text, layout, entries):
    """Says where a text's blocks are, and which entries it has."""
    places = {}
    for group in range(len(layout.groups)):
        positions = {name: at for at, name in enumerate(layout.names(text, group))}
        for block in stored:
            if block.group == group and block.name in positions:
                places.setdefault((group, home_of(block.key)), set()).add(positions[block.name])
    blocks = {place: spans(found) for place, found in sorted(places.items())}
    found = sorted(decoded(entries, text, layout))
    first = min((entry.written_ns for _, _, entry in found), default=0)
    lines = (
        f"{group}/{at}: home {entry.spans[0][1]} by {entry.engine} "
        f"at {(entry.written_ns - first) / 1e9:.2f} s"
        for group, at, entry in found
    )
    return f"blocks by group and home: {blocks}; entries: {', '.join(lines)}"


def spans(numbers):
    """Formats a set of numbers like 0-3,7."""
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    lasts = sorted(number for number in numbers if number + 1 not in numbers)
    return ",".join(f"{a}-{b}" if a < b else str(a) for a, b in zip(firsts, lasts, strict=True))
