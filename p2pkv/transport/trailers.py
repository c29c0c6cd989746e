"""Detects frames that were removed from a response on a control connection. Does no I/O.

libzmq's CURVE client accepts any increasing nonce, so an on-path attacker can remove frames
unnoticed, and thus join one response's head to another's payload. A node with the setting
``encrypt`` therefore appends a *trailer* to each response that has a payload, if the client
supports TLS. The trailer is a frame with a hash of the response's head and of its payload's size.
Frames can be neither forged nor reordered, so a response is complete if its last frame is the
matching trailer.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from p2pkv.errors import ProtocolError
from p2pkv.protocol.buffers import ArenaRun
from p2pkv.protocol.wire import Buffer

TRAILER_BYTES = 16
"""A trailer is shorter than any head, so it cannot be taken for one."""


def trailer(head: Buffer, payload: Sequence[Buffer | ArenaRun]) -> bytes:
    size = sum(memoryview(p.view if isinstance(p, ArenaRun) else p).nbytes for p in payload)
    return blake2b(head, digest_size=TRAILER_BYTES, salt=size.to_bytes(8, "little")).digest()


def without_trailer(frames: list[Buffer]) -> list[Buffer]:
    """Returns the head and the payload. Raises ProtocolError if frames were cut out."""
    if frames[-1] != trailer(frames[0], frames[1:-1]):
        raise ProtocolError("a response was altered in transit")
    return frames[:-1]
