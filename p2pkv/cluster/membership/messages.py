"""The wire format of the gossip protocol: rumors, digests and packets. Does no I/O.

A *rumor* is an update of one node's status, and a *digest* is a node's summary of its own state,
such as its load. A packet is one typed MessagePack array of bounded size. Decoding rejects unknown
fields, invalid names and overlong lists. Rumors are only hints, and never change bucket ownership.
A digest's ``revision``, however, is an input to the reset rule in ``fencing.py``.
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta as Limit

from p2pkv.errors import ProtocolError
from p2pkv.types import Member, NodeId

MEMBERS_MAX = 4096
"""The maximum number of members in a cluster, and thus in a ``Sync`` packet."""
RUMORS_MAX = 24
"""The most rumors in one packet. They take about 2 KiB."""
PACKET_BYTES_MAX = 1 << 20
INCARNATION_MAX = (1 << 53) - 1

_Count = Annotated[int, Limit(ge=0, le=(1 << 62) - 1)]
_Incarnation = Annotated[int, Limit(ge=0, le=INCARNATION_MAX)]
_Address = Annotated[str, Limit(max_length=256)]
_node_id = re.compile(r"[A-Za-z0-9._-]{1,64}").fullmatch


class MemberStatus(IntEnum):
    """A member's presumed status. Within one incarnation, the greater status wins."""

    ALIVE = 0
    SUSPECT = 1
    """The member did not respond, or its connection broke. It has some time to refute that."""
    DEAD = 2
    LEFT = 3
    """The member itself announced that it leaves."""


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """A node's summary of its own state, which each of its packets carries."""

    serial: _Count = 0
    """A number that rises with each digest of a member, so that an old one is recognized."""
    put_bytes_per_s: _Count = 0
    """The recent rate of value bytes that were put."""
    reads_per_s: _Count = 0
    """The recent rate of objects that were read."""
    queue_depth: _Count = 0
    """The number of data connections that are in the middle of a request or a response."""
    memory_permille: Annotated[int, Limit(ge=0, le=1000)] = 0
    """The part of the node's memory that is in use, in thousandths."""
    revision: _Count = 0
    """The revision in etcd of the set of members that the node counts majorities in."""
    paths_broken: _Count = 0
    """The number of peers to which the node wants a data connection and has none."""


class Rumor(msgspec.Struct, frozen=True, array_like=True):
    """The claim that a member has a status."""

    member: Member
    status: MemberStatus
    incarnation: _Incarnation
    """A number that the member raises to refute a rumor. One with a lower number is outdated."""
    address: _Address = ""
    """The endpoint to which packets for the member go."""
    by: NodeId = NodeId("")
    """The node that suspects the member. It is empty with other statuses."""

    def __post_init__(self) -> None:
        _check(self.member)
        if self.by and not _node_id(self.by):
            raise ValueError(f"not a node id: {self.by!r:.80}")


class Packet(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The fields that all packets have."""

    sender: Member
    incarnation: _Incarnation
    digest: Digest
    rumors: Annotated[tuple[Rumor, ...], Limit(max_length=RUMORS_MAX)]

    def __post_init__(self) -> None:
        _check(self.sender)


class Ping(Packet, frozen=True, tag="ping"):
    """A probe, to which the receiver responds with an Ack if it is still the boot in ``target``."""

    seq: _Count
    target: Member


class PingRequest(Packet, frozen=True, tag="request"):
    """Requests an indirect ping of ``target``. The helper returns Ack, or Nack on a timeout."""

    seq: _Count
    target: Member


class Ack(Packet, frozen=True, tag="ack"):
    seq: _Count


class Nack(Packet, frozen=True, tag="nack"):
    """The target did not respond to the helper in time, but the helper itself is healthy."""

    seq: _Count


class Gossip(Packet, frozen=True, tag="gossip"):
    """A packet that carries only rumors."""


class MemberState(msgspec.Struct, frozen=True, array_like=True):
    """All that is known of one member."""

    rumor: Rumor
    digest: Digest


class Sync(Packet, frozen=True, tag="sync"):
    """All states that the sender knows (push). The response has the receiver's states (pull)."""

    states: Annotated[tuple[MemberState, ...], Limit(max_length=MEMBERS_MAX)]
    answer: bool


AnyPacket = Ping | PingRequest | Ack | Nack | Gossip | Sync

_decoder = msgspec.msgpack.Decoder(AnyPacket)
_encoder = msgspec.msgpack.Encoder()


def encode(packet: AnyPacket) -> bytes:
    return _encoder.encode(packet)


def decode(frame: bytes) -> AnyPacket:
    """Decodes a packet. Raises ProtocolError if it is malformed or too large."""
    if len(frame) > PACKET_BYTES_MAX:
        raise ProtocolError(f"a packet of {len(frame)} bytes is over {PACKET_BYTES_MAX}")
    try:
        return _decoder.decode(frame)
    except (msgspec.MsgspecError, RecursionError) as e:
        raise ProtocolError(f"packet: {e}") from None


def _check(member: Member) -> None:
    if not _node_id(member.node) or not 0 <= member.boot < 1 << 62:
        raise ValueError(f"not a member: {member!r:.120}")
