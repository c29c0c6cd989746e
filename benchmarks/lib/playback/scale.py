"""What the benchmark's small blocks stand for, and how fast the simulated host is."""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple

REAL_BLOCK_BYTES = 160 << 20
"""Llama 3 70B needs this much for a block of the trace."""
BLOCK_TOKENS = 32
"""A block of vLLM has this many tokens here, and stands for one of the trace."""
BLOCK_BYTES = 8192
"""A block is one value of this size here."""
ANSWER_TOKENS = 4
"""With short outputs, every output has this many tokens."""
SHORT_IN_FLIGHT = 4
"""With short outputs, an engine gets this many requests at a time."""
TOKEN_S = 0.025
"""Otherwise outputs have the trace's lengths, and each token takes this long."""
CROWDED_SHARE = 0.9
"""The running requests of a crowded engine hold this fraction of its cache."""
ENGINE_BLOCK_TOKENS = 16
"""The real engine has vLLM's default block size."""
TUNED_BATCH_STEPS = 4
"""The tuned lazy offloading sets ``max_num_batched_tokens`` to this many steps, since that option
also decides how far ahead of the evictions it saves."""
ARMS = "p2pkv", "inclusive", "lazy_offload", "lazy_tuned", "ideal"
P2PKV, INCLUSIVE, LAZY_OFFLOAD, LAZY_TUNED, IDEAL = ARMS
MODELS = "full", "window", "recurrent"
NEXT_HOST: Final = "next"
Moves = float | Literal["next"]
"""The chance that a turn is sent to any host, and not to that of the turn before it. With
``NEXT_HOST``, each session goes round the hosts, one turn at a time."""


class Case(NamedTuple):
    """The setting of one row."""

    hosts: int
    engine_gb: float
    store_gib: float
    moves: Moves
    disk_tb: float = 0

    @property
    def engine_blocks(self) -> int:
        return int(self.engine_gb * 1e9 / REAL_BLOCK_BYTES)

    @property
    def store_blocks(self) -> int:
        return int(self.store_gib * (1 << 30) / REAL_BLOCK_BYTES)


class Conditions(NamedTuple):
    """The settings that all rows share."""

    in_flight: int | None = None
    """An engine gets at most this many requests at a time. None: as many as fill its cache."""
    step_blocks: int = 32
    """A step computes at most this many blocks."""
    link_gb_per_s: float = 100.0
    """All GPUs of a host together save at this rate, and load at this rate."""
    is_crowded: bool = False
    """True if answers go on until new requests need the memory beyond ``CROWDED_SHARE``."""
    deaths: int = 0
    """The first host's engine is killed and replaced this often, at equal intervals."""
    options: dict[str, Any] | None = None
    """These options of the connector replace the benchmark's."""
    short_outputs: bool = False
    model: str = MODELS[0]
