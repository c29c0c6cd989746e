"""The reasons why a found block is not loaded, or a computed block is not saved. Does no I/O.

vLLM's connector and the SGLang backend count these blocks by reason. Each rank counts its own
failed transfers, so a block may be counted more than once.
"""

from __future__ import annotations

import enum
from typing import Any, Final

from p2pkv import errors

MEANINGS: Final = {
    "too_short": "The hit is below vLLM's `load_blocks_min`.",
    "too_long": "The hit exceeds SGLang's host pool.",
    "slower": "Recent loads were slower than computing.",
    "late": "The load has taken as long as computing would.",
    "gone": "A value was evicted after the lookup.",
    "wrong_size": "A value has a different layout.",
    "not_wanted": "The request limits what is saved, or its output is unlikely to be reused.",
    "not_shareable": "The block cannot be shared safely.",
    "nonfinite": "The block has NaNs or infinities.",
    "own_node_away": "The conversation is stored on the local node, which is unavailable. Saving "
    "it elsewhere would evict other hosts' blocks.",
    "too_slow": "In-flight saves held too many of vLLM's cache blocks.",
    "after_gap": "An earlier save of the request has failed.",
    "refused": "The node rejected the write for lack of space or permission.",
    "queue_full": "Too many transfers were waiting.",
    "node_failed": "The node is slow, unavailable or read-only.",
    "error": "The transfer raised an exception, which the log shows.",
}
"""The manual's page of metrics is generated from these."""


class NotLoaded(enum.StrEnum):
    TOO_SHORT = enum.auto()
    TOO_LONG = enum.auto()
    SLOWER = enum.auto()
    QUEUE_FULL = enum.auto()
    LATE = enum.auto()
    GONE = enum.auto()
    WRONG_SIZE = enum.auto()
    NODE_FAILED = enum.auto()
    ERROR = enum.auto()

    @classmethod
    def of(cls, outcome: Any) -> NotLoaded:
        """Returns the reason for the outcome of a get that has not brought its value."""
        if outcome is None:
            return cls.GONE
        is_size = isinstance(outcome, (int, errors.InvalidArgument))
        return cls.WRONG_SIZE if is_size else cls.NODE_FAILED


class NotSaved(enum.StrEnum):
    NOT_WANTED = enum.auto()
    NOT_SHAREABLE = enum.auto()
    NONFINITE = enum.auto()
    OWN_NODE_AWAY = enum.auto()
    TOO_SLOW = enum.auto()
    QUEUE_FULL = enum.auto()
    AFTER_GAP = enum.auto()
    REFUSED = enum.auto()
    NODE_FAILED = enum.auto()
    ERROR = enum.auto()

    @classmethod
    def of(cls, outcome: Any) -> NotSaved:
        """Returns the reason for the outcome of a put that has not stored its value."""
        failures = errors.Unreachable, errors.DeadlineExceeded, errors.Stalled, errors.Indeterminate
        return cls.NODE_FAILED if isinstance(outcome, failures) else cls.REFUSED
