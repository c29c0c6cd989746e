"""All that exists only because release 0.11 may share the cluster. Does no I/O.

That release rejects unknown fields, and sends no protocol number. Delete this module and its calls
once ``versions.OLDEST`` rises: a peer without a number is then too old, and nodes already read the
plain form of a record.
"""

from __future__ import annotations

import json
from typing import Any, Final

from msgspec.structs import asdict

from p2pkv.protocol import wire

PROTOCOL: Final = 1
"""The number that this release would send. Earlier ones have 0."""

_OLD_CLIENTS = (b"a", b"c")
"""The session ids of clients before 0.3 begin with one of these letters."""
_WEIGHTS_RULE = 2
"""Without this ``rule`` in each node's sizing, 0.11 plans by an earlier rule."""

Fields = dict[str, Any]


# -- what it needs from us


class _Abilities(wire.Abilities, frozen=True, kw_only=True, gc=False):
    """It uses a node's features only if these flags are set."""

    tombstones: int = 1
    hosts: int = 1
    touches: int = 1


def announced(abilities: wire.Abilities) -> wire.Abilities:
    return _Abilities(**asdict(abilities) | {"bounded_gets": 1})


def with_rule(sizing: Fields) -> Fields:
    return sizing | {"rule": _WEIGHTS_RULE}


def disguised(record: Fields) -> Fields:
    """Returns a node's record with only the fields that 0.11 knows. It has the kernel's id as
    ``public_key``, and the sizing with the protocol number as a second item of ``gossip``."""
    known = dict(record)
    known["public_key"], protocol = known.pop("kernel"), known.pop("protocol")
    if (sizing := known.pop("sizing", None)) and known["gossip"]:
        text = json.dumps(with_rule(sizing) | {"protocol": protocol}, separators=(",", ":"))
        known["gossip"] = known["gossip"][0], text
    return known


# -- what it lacks


def lacks_request(refusal: str) -> bool:
    """Returns True if this is how it rejects a kind of request that a later release has added."""
    return "unknown message kind" in refusal


# -- how it is told from earlier releases


def plain(record: Fields) -> Fields:
    """Reverses ``disguised``, and gives the record of any release its protocol number."""
    if "protocol" in record:
        return record
    found = record | {"kernel": record.get("public_key", ""), "protocol": 0}
    try:
        endpoint, text = record["gossip"]
        sizing = dict(json.loads(text))
    except (KeyError, TypeError, ValueError, RecursionError):
        return found
    protocol = sizing.get("protocol", PROTOCOL if "rule" in sizing else 0)
    return found | {"gossip": [endpoint], "sizing": sizing, "protocol": protocol}


def protocol_of_node(abilities: wire.Abilities) -> int:
    """Returns a node's number, as far as its WELCOME shows it. Only its record tells 0.9 and 0.10
    from 0.11."""
    return abilities.protocol or (PROTOCOL if abilities.bounded_gets else 0)


def protocol_of_caller(session_id: bytes, sends_heartbeats: bool) -> int:
    """Returns the number of a peer that has sent none, as far as its connection shows it.

    Clients before 0.3 must be recognized. They do not lock the shared memory that they map
    (``host/mapping_locks.py``), so they could write into memory that a restarted node has given to
    another value. Those of 0.1 are the only ones that send ZeroMQ's heartbeats.
    """
    return 0 if sends_heartbeats or session_id.startswith(_OLD_CLIENTS) else PROTOCOL
