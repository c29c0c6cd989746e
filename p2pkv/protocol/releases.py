"""Recognizes peers of earlier releases. Does no I/O.

Those before 0.3 are rejected when a session begins. Their messages still decode, but serving them
is not safe. Their clients do not lock the shared memory that they map (``host/mapping_locks.py``),
so they could write into memory that a restarted node has given to another value. No release states
its version in the handshake (HELLO and WELCOME), so old releases are recognized by their behaviour.
"""

from __future__ import annotations

import re

from p2pkv.protocol import wire

_OLD_CLIENTS = (b"a", b"c")
"""Before version 0.3, the session ids of clients began with one of these letters."""
_AT_LIMIT = re.compile(r"\d+ (allocations|open objects) (on one connection|in one session)$")


def is_old_caller(session_id: bytes, sends_heartbeats: bool) -> bool:
    """Returns True if a connecting peer runs a release before 0.3, and must be rejected.

    Old clients are recognized by their session id, and version 0.1 also by its ZeroMQ heartbeats. A
    0.2 node sends the same HELLO as later nodes, so only ``is_old_node`` detects it.
    """
    return sends_heartbeats or session_id.startswith(_OLD_CLIENTS)


def is_old_node(welcome: wire.Welcome) -> bool:
    """Returns True if this WELCOME comes from a node before 0.3, which must not be used."""
    return not welcome.abilities.tombstones


def fault_of(error: wire.Error) -> int:
    """Returns the fault that a node of this release would have sent.

    Up to 0.10, a node reports its limits on allocations and read tokens as BAD_REQUEST.
    """
    at_limit = error.fault == wire.Fault.BAD_REQUEST and _AT_LIMIT.search(error.message)
    return wire.Fault.NOT_READY if at_limit else error.fault


def refusal(peer: str) -> wire.Error:
    """Returns the error for a peer before 0.3, including upgrade instructions."""
    return wire.Error(
        wire.Fault.VERSION,
        f"{peer} runs p2pkv 0.2 or older, which does not work with versions after 0.3: "
        "upgrade all nodes and clients to 0.3 first, or stop them all and upgrade them together",
    )
