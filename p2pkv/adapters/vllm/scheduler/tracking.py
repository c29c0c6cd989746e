"""Holds the scheduler's state of a request, which its loads and saves need. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from p2pkv.adapters.vllm.identity.block_names import Origin
from p2pkv.adapters.vllm.layer_groups import Needed, Presence
from p2pkv.adapters.vllm.request_blocks import Held, picked


class VllmRequest(Protocol):
    """vLLM's."""

    request_id: str
    num_tokens: int
    num_prompt_tokens: int
    num_computed_tokens: int
    num_preemptions: int
    block_hashes: Sequence[bytes]
    """The chained hashes of the request's full blocks."""
    kv_transfer_params: dict[str, Any] | None
    shared_prefix_boundary: int
    """vLLM keeps the recurrent states after so many tokens, beside those at the prompt's end."""


Tables = Sequence[Sequence[int]]
"""The engine's blocks of a request from its first on, by the number of the group of layers."""
State = tuple[int, int, int]
"""A recurrent state that vLLM keeps: the number of its group, its block, the tokens before it."""


@dataclass(slots=True, eq=False)
class Tracked:
    """What is known of a request that was scheduled."""

    request: VllmRequest
    origin: Origin | None = None
    """What began to compute it; None: its blocks must not be saved."""
    waits_for_own_node: bool = False
    """Its blocks lie on this host's node, which is away, so none are saved elsewhere."""
    saves_answer: bool = True
    reused_tokens: int = 0
    """The tokens of its prompt that the engine or the store had when it first began."""
    saved: int = 0
    """Blocks from the start that are in the store, or on their way to it."""
    computed: int = 0
    """Its steps have completed and saved the blocks up to this one, since it last began."""
    postponed: int = 0
    """The blocks that were full when a save last had to wait for room."""
    there: Presence = ()
    """What its lookup has found, which need not be saved."""
    parts_at: int = 0
    """After so many tokens it parts from a stored prompt that has no window there."""
    last_state: int = 0
    """The tokens before the last recurrent states of its prompt that were found or saved."""
    loaded_at: int = -1
    """How often it had been preempted when it was loaded; -1: never."""
    load_start: int = 0
    load_blocks: list[int] = field(default_factory=list)
    foreign_blocks: list[int] = field(default_factory=list)
    """Another connector is loading into these blocks."""
    foreign_load_failed: bool = False


def held(blocks: Needed, table: Sequence[int], null: int) -> Held:
    """Returns those of the blocks that the engine has in a table."""
    within = blocks.positions[: bisect_left(blocks.positions, len(table))]
    ids = dict(zip(blocks.names, picked(table, within), strict=False))
    return (
        {name: block for name, block in ids.items() if block != null}
        if null in ids.values()
        else ids
    )
