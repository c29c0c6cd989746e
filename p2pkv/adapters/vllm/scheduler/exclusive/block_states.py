"""Says for each of vLLM's blocks whether the store can be relied on to have it. Does no I/O.

Under exclusive caching, a block that a request has "saved" may be in the engine alone. Every
decision that depends on this reads the block's state here, and only ``TRANSITIONS`` changes it.

vLLM does not report its evictions, so a state can outlast the block's contents until somebody
notices. That costs at most a needless save: ``selection.py`` checks the contents.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from enum import Enum, IntEnum, auto


class BlockState(IntEnum):
    CLEAN = 0
    """The block needs nothing: it was written back, or is not to be saved."""
    STORED = auto()
    """It was saved normally. The store may evict it before vLLM does, if that is rarely used."""
    DEFERRED = auto()
    """A running request holds it, and has deferred its save or marked it as redundant."""
    UNSAVED = auto()
    """Its request has finished, and it has never been saved."""
    REDUNDANT = auto()
    """Its request has finished, and the store has evicted it or will do so first."""
    WRITING = auto()
    """It was UNSAVED or REDUNDANT, and its write-back is in flight."""


class BlockEvent(Enum):
    DEFER = auto()
    """A request runs with the block under exclusive caching."""
    SAVE = auto()
    """It is saved normally, since several requests share it, or a duplicate is saved for it."""
    FINISH_INCLUSIVE = auto()
    FINISH_EXCLUSIVE = auto()
    FINISH_UNSAVED = auto()
    """The finishing request has computed it, and deferred its save."""
    BEGIN_WRITE = auto()
    CANCEL_WRITE = auto()
    END_WRITE = auto()
    """A failure counts too, since write-backs are not tried again."""
    EVICT = auto()


CLEAN, STORED, DEFERRED, UNSAVED, REDUNDANT, WRITING = BlockState

TRANSITIONS = {
    BlockEvent.DEFER: ({CLEAN, STORED}, DEFERRED),
    BlockEvent.SAVE: ({DEFERRED, UNSAVED, REDUNDANT, WRITING}, STORED),
    BlockEvent.FINISH_INCLUSIVE: ({CLEAN, DEFERRED, WRITING}, STORED),
    BlockEvent.FINISH_EXCLUSIVE: ({CLEAN, STORED, DEFERRED, WRITING}, REDUNDANT),
    BlockEvent.FINISH_UNSAVED: (set(BlockState), UNSAVED),
    BlockEvent.BEGIN_WRITE: ({UNSAVED, REDUNDANT}, WRITING),
    BlockEvent.CANCEL_WRITE: ({WRITING}, REDUNDANT),
    BlockEvent.END_WRITE: ({STORED, WRITING}, CLEAN),
    BlockEvent.EVICT: (set(BlockState), CLEAN),
}
"""The states that each event changes, and the state that they become."""

DIRTY = frozenset({UNSAVED, REDUNDANT, WRITING})
"""Such a block is lost if vLLM evicts it now."""
UNWRITTEN = DIRTY | {STORED}
"""Under exclusive caching, such a block is written back before vLLM evicts it."""
ONLY_IN_ENGINE = frozenset({DEFERRED, UNSAVED, REDUNDANT})
"""Other engines cannot count on such a block, and nothing is saving it."""

_NEXT = {
    event: bytes(new if state in old else state for state in BlockState)
    for event, (old, new) in TRANSITIONS.items()
}


class BlockStates:
    """The states of a pool of blocks, by block id."""

    def __init__(self, blocks: int) -> None:
        self._states = bytearray(blocks)
        self.of = self._states.__getitem__

    def apply(self, event: BlockEvent, blocks: Iterable[int]) -> None:
        states, following = self._states, _NEXT[event]
        for block in blocks:
            states[block] = following[states[block]]

    def among(self, blocks: Iterable[int], wanted: Container[int]) -> list[int]:
        """Returns those of the blocks that are in one of the ``wanted`` states."""
        states = self._states
        return [block for block in blocks if states[block] in wanted]

    def has_any(self, wanted: Iterable[int]) -> bool:
        return any(map(self._states.__contains__, wanted))

    def clear(self) -> None:
        self._states[:] = bytes(len(self._states))
