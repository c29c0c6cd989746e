"""Names where a prompt's tokens came from, and why some were computed. Does no I/O.

Engines report both as counters in ``wire.Usage.counts``, and for each request.
"""

from __future__ import annotations

import enum
from typing import Final


class TokenSource(enum.StrEnum):
    """Where prompt tokens came from. The values are metric labels."""

    OWN = enum.auto()
    LOCAL = enum.auto()
    REMOTE = enum.auto()
    DISK = enum.auto()
    RECALL = enum.auto()
    OTHER = enum.auto()
    """Another connector has loaded them, or an adapter that does not know from where."""
    COMPUTED = enum.auto()


class MissReason(enum.StrEnum):
    """Why prompt tokens were computed. The values are metric labels."""

    NEVER_SEEN = enum.auto()
    LAST_BLOCK = enum.auto()
    EVICTED = enum.auto()
    NOT_SAVED = enum.auto()
    NO_CHECKPOINT = enum.auto()
    RECALL_FAILED = enum.auto()
    SLOWER = enum.auto()
    TIMEOUT = enum.auto()
    UNAVAILABLE = enum.auto()
    LOAD_FAILED = enum.auto()
    NOT_SEARCHED = enum.auto()
    UNKNOWN = enum.auto()


LOADED: Final = {
    TokenSource.LOCAL: "local memory",
    TokenSource.REMOTE: "another host",
    TokenSource.DISK: "disk",
    TokenSource.RECALL: "recall",
    TokenSource.OTHER: "other",
}
"""The sources that count as loaded, in words."""
MEANINGS: Final = {
    MissReason.NEVER_SEEN: "Neither the engine nor the directory has a record of them.",
    MissReason.LAST_BLOCK: "They are in the prompt's last block, which is always computed.",
    MissReason.EVICTED: "They were cached, and have been evicted or deleted.",
    MissReason.NOT_SAVED: "They were computed before, but their save was skipped, has failed or "
    "had not ended.",
    MissReason.NO_CHECKPOINT: "Their full-attention blocks were cached, but no sliding window or "
    "recurrent state for them.",
    MissReason.RECALL_FAILED: "Another engine had them, and did not hand them over in time.",
    MissReason.SLOWER: "They were cached, but loading them would have been slower than computing.",
    MissReason.TIMEOUT: "The lookup timed out.",
    MissReason.UNAVAILABLE: "A node that may have them was unavailable.",
    MissReason.LOAD_FAILED: "They were found, but their load failed or was too slow.",
    MissReason.NOT_SEARCHED: "The request may not use the store, or they are too few to search "
    "other hosts and disks for.",
    MissReason.UNKNOWN: "They may be new, or evicted: the engine cannot tell.",
}
CURES: Final = {
    MissReason.EVICTED: "Give the nodes more memory, or a disk.",
    MissReason.NOT_SAVED: "See the engines' `unsaved` counters and logs, which say why.",
    MissReason.NO_CHECKPOINT: "Let each prompt continue the last one unchanged, or have the engine "
    "keep more checkpoints (vLLM's `prefix_cache_retention_interval`). If values are being "
    "evicted, add memory.",
    MissReason.RECALL_FAILED: "Route each conversation to one engine, and stop engines with "
    "SIGTERM.",
    MissReason.SLOWER: "Route each conversation to one host, or use a faster network or disk.",
    MissReason.TIMEOUT: "Check the nodes' load and the network with `p2pkv doctor`, or raise "
    "`lookup_timeout_s`.",
    MissReason.UNAVAILABLE: "See `p2pkv status`. With `p2pkv replicas 2`, backups serve such hits.",
    MissReason.LOAD_FAILED: "See the engines' `unloaded` counters, which say why. If values were "
    "gone, add memory.",
    MissReason.NOT_SEARCHED: "See the engines' logs, which say if an engine cannot share blocks.",
    MissReason.UNKNOWN: "Route each conversation to one engine, which can then tell. The estimate "
    "for more memory shows whether they were evicted.",
}
"""What an operator can do. The other reasons have no cure."""

BY_SOURCE: Final = {source: f"prompt:{source}" for source in TokenSource}
BY_REASON: Final = {reason: f"computed:{reason}" for reason in MissReason}
"""The names of the counters in a usage report."""
ID_CHARACTERS_MAX: Final = 256
"""A longer request id is cut."""
RESETS: Final = "resets"
"""Counts how often an engine has deleted all blocks of its fingerprint."""
