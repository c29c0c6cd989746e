"""Decides by their protocol numbers which peers may share a cluster. Does no I/O.

A peer sends its number in HELLO's head, in WELCOME's abilities and in its node record. Receivers
skip the fields of messages and records that they do not know, so a release adds fields freely. It
raises ``CURRENT``, and sets ``OLDEST`` to the number of the release before it. The newer side
refuses, since only it knows what has changed. Releases before 0.12 send no number.
"""

from __future__ import annotations

from typing import Final

from p2pkv.protocol import wire

CURRENT: Final = 3
OLDEST: Final = 2
OLDEST_RELEASE: Final = "0.12"
PREPARES_HANDOVERS: Final = 3
"""From this number on, a node responds to ``replica_messages.Handover``."""
TAKES_BLOCKS: Final = 3
"""From this number on, a node accepts ``wire.Blocks``."""
_SHIFT = 8
"""The number is the upper byte of HELLO's flags."""

HELLO_FLAGS: Final = CURRENT << _SHIFT


def in_hello(flags: int) -> int:
    """Returns the sender's number, or 0 if it has sent none."""
    return flags >> _SHIFT


def too_old(peer: str) -> str:
    return (
        f"{peer} runs a release of p2pkv before {OLDEST_RELEASE}, which cannot share a cluster "
        f"with this one: upgrade all nodes and clients to {OLDEST_RELEASE} first, or stop them all "
        "and upgrade them together"
    )


def refusal(peer: str) -> wire.Error:
    return wire.Error(wire.Fault.VERSION, too_old(peer))
