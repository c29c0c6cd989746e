"""What the engines record for the check of admissions. Does no I/O.

A block is a pair of its layer group and its hash. Times are those of ``time.monotonic``.
"""

import math
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

from p2pkv.adapters.blocks.sequence_keys import SHARDS_MAX


class StoredBlock(NamedTuple):
    """One shard of a block."""

    key: bytes
    place: bytes
    group: int
    name: bytes

    @classmethod
    def of(cls, key):
        tag, _, rest = key.partition(b"}")
        shard, _, name = rest.rpartition(b".")
        place, shard = (tag, shard) if shard else (b"by hash", tag.split(b".")[1])
        return cls(key, place, int(shard) // SHARDS_MAX, bytes.fromhex(name.decode()))


def whole_blocks(stored, shards):
    """Returns the blocks of which one place has all shards."""
    counts = Counter((block.group, block.name, block.place) for block in stored)
    return {(group, name) for (group, name, _), count in counts.items() if count == shards}


class Caches(NamedTuple):
    """Where a text's blocks are."""

    gpu: set
    in_use: set
    """Requests that are running or loading hold these blocks of the GPU."""
    stored: set
    """The ``StoredBlock`` of each value in the nodes."""
    local: set
    """Those of them on the engine's host."""
    entries: list
    """The keys and values of the text's directory entries."""


class Admission(NamedTuple):
    at: float
    name: str
    text: bytes
    """The prompt, and after a preemption also the answer so far."""
    own: int
    """The hit in vLLM's prefix cache."""
    hit: int
    looked_up_at: float
    """The start of the lookup that the hit comes from."""
    caches: Caches | None
    """None if no longer hit was ever computed."""
    expected: int = 0
    """The hit for which an earlier admission has started a load that has failed."""
    is_offloaded: bool = False
    """True if vLLM's own offloading loads the hit."""
    engine: int = 0
    """The engine's id in directory entries."""
    arrived_at: float = 0
    computed: int = 0
    """The length of its prompt if it was preempted after its prefill, and otherwise 0."""
    recalls: str = ""
    has_searched: bool = False
    """True if its lookup has gone beyond the memory of its host."""
    has_skipped_search: bool = False
    lookup: str = ""
    """What its lookup has found, for the report of a failure."""


class Account(NamedTuple):
    """What the connector reports of a request that begins to run."""

    at: float
    name: str
    cached: dict
    computed: dict
    own: int
    """The hit that vLLM has last found in its prefix cache."""


class Elsewhere(NamedTuple):
    """The blocks that the other engine's GPU has of the admission at this time."""

    at: float
    gpu: set


@dataclass
class Save:
    at: float
    blocks: set
    is_write_back: bool
    request: str
    reported_at: float = math.inf
    """The scheduler has learned of its end at this time."""


class Entry(NamedTuple):
    at: float
    key: bytes
    value: bytes | None
    """None if a full queue has dropped it."""


class Answer(NamedTuple):
    at: float
    name: str
    prompt: bytes
    answer: bytes
    shared: int
    """Another request has computed in the same step, and with this many of its blocks."""
    is_output_wanted: bool
    """False if the connector has predicted that no prompt will repeat the answer."""
    has_lacked_room: bool
    """True if saves have pinned a quarter of the GPU's cache in one of its steps."""
