"""What a request has saved. Only this package writes it. Does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pkv.adapters.blocks.layer_groups import Presence
from p2pkv.adapters.vllm.scheduler.tracking import RequestProgress, VllmRequest

if TYPE_CHECKING:
    from p2pkv.adapters.vllm.identity.block_names import Origin
    from p2pkv.adapters.vllm.scheduler.saves.proofs import HandoverProof


@dataclass(slots=True, eq=False)
class SaveRecord:
    """``saved``, ``considered`` and ``postponed`` are block positions in the request.

    A save begins at ``saved``, ends no later than ``progress.computed``, and advances ``saved`` to
    its end. Admission initializes ``saved``, deferring may advance it, and a failed load lowers it.
    So it may exceed ``computed``, which is 0 while the request waits for blocks.

    Blocks ``saved:considered`` are output blocks that are being batched. Blocks ``saved:postponed``
    wait because saves have reached their limit on pinned blocks, and count as dropped if the
    request finishes first. Either range may be empty, with its end before ``saved``.
    """

    request: VllmRequest
    progress: RequestProgress

    # -- origins.py
    origin: Origin | None = None
    """The weights and LoRA at its admission, or None if its blocks must not be saved."""
    proof: HandoverProof | None = None
    """The prefill engine's proof for the blocks that another connector loads. Used once."""
    foreign_blocks: list[int] = field(default_factory=list)
    """Another connector is loading into these blocks."""
    foreign_load_failed: bool = False
    """True if such a load has failed, after which nothing of the request is saved."""

    # -- planning.py
    waits_for_own_node: bool = False
    """True if its blocks are on the local node, which is unavailable. None are saved elsewhere."""
    saves_output: bool = True
    """False if only the blocks of its prompt are saved."""
    saved: int = 0
    """Blocks from the start that are in the store, on their way to it, or ``deferred``."""
    considered: int = 0
    """The blocks before this position are saved, or are being batched for a later save."""
    postponed: int = 0
    """The number of full blocks when a save was last postponed by the limit on pinned blocks."""
    has_gap: bool = False
    """True if a save has failed since its last admission, so that later blocks could not hit."""
    there: Presence = ()
    """What its lookup has found, which need not be saved."""
    loaded_blocks: list[int] = field(default_factory=list)
    """Its last load went into these blocks of the engine."""
    loaded_from: int = 0
    """That load began at this position."""
    parts_at: int = 0
    """The token position at which it diverges from a stored prompt that has no window there."""
    last_state: int = 0
    """The token position of the prompt's last recurrent state that was found or saved."""
    has_output_state: bool = False
    """True if the recurrent state at its output's end was saved."""
    redundant: range = range(0)
    """The store need not keep its new full-attention blocks at these positions in memory."""
    deferred: range = range(0)
    """The same positions if those blocks are saved only by their write-back, or else none."""

    # -- disk_admission.py
    has_returned: bool = False
    """True if most of its prompt was part of an earlier one, even if that has been evicted."""
    offered_tokens: int = 0
    """The number of its tokens for which disk admission was requested."""
