"""The wire messages of the replication protocol between a bucket's replicas. Does no I/O."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta as Limit

from p2pkv.errors import ProtocolError
from p2pkv.types import BUCKETS_MAX, KEY_BYTES_MAX, Member

LOG_ENTRIES_MAX = 16384
"""At most this many operations of one bucket may be prepared and not yet committed."""
CONTROL_ITEMS_MAX = 2048
"""A ControlMessage holds at most this many entries of each kind. The rest goes in another."""
TTL_MS_MAX = 1 << 40
"""The maximum TTL on the wire: about 34 years, which exceeds the client's limit in
``operations.arguments``. The resulting expiry time, in nanoseconds, still fits in 63 bits."""

_Bucket = Annotated[int, Limit(ge=0, lt=BUCKETS_MAX)]
_Count = Annotated[int, Limit(ge=0, lt=1 << 62)]
_Key = Annotated[bytes, Limit(max_length=KEY_BYTES_MAX)]
Ttl = Annotated[int, Limit(ge=0, le=TTL_MS_MAX)]
"""Holds a time to live in milliseconds."""


class OpKind(IntEnum):
    """The type of a replicated operation. Replicas apply it unconditionally, because the primary
    has already checked any conditions."""

    PUT = 0
    """``key`` has this value now."""
    DELETE = 1
    EVICT = 2
    """The primary evicted ``key`` to free memory, and the other replicas do the same."""
    EXPIRE = 3
    """``key`` expires ``ttl_ms`` from now, or never if that is 0."""
    DELETE_RANGE = 4
    """Removes the keys with the prefix ``key``, up to the key ``extra``. An empty ``extra`` means
    no upper bound."""
    PIN = 5
    """``extra`` (a client) pins ``key`` for ``ttl_ms``."""
    UNPIN = 6
    COMPARE = 7
    """For anti-entropy: each replica records the bucket's digest at this log position or, if
    ``extra`` is set, one slice of the bucket's contents."""


class Op(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One entry of the replication log. The value of a PUT is transferred separately."""

    kind: Annotated[int, Limit(ge=0, le=7)]
    key: _Key
    size: Annotated[int, Limit(ge=0, lt=1 << 62)] = 0
    ttl_ms: Ttl = 0
    flags: Annotated[int, Limit(ge=0, lt=256)] = 0
    """Holds flags of COPIED, or NO_ROOM. A receiver ignores flags that it does not know."""
    checksum: Annotated[int, Limit(ge=0)] = 0
    extra: Annotated[bytes, Limit(max_length=1024)] = b""
    """An argument that depends on ``kind`` (see ``OpKind``). For a PUT with a time-limited soft
    pin, it is the pin's duration in seconds, as 4 little-endian bytes."""


CLIENT_PIN = 8
"""The flag of a value with a pin from ``pin()``. Each node sets it for itself."""
WRITE_ONCE, SOFT_PIN, HARD_PIN, BATCH, COSTLY = 1, 2, 4, 64, 128
COPIED = WRITE_ONCE | SOFT_PIN | HARD_PIN | BATCH | COSTLY
"""The object flags that are replicated."""
NO_ROOM = 8
"""Marks a PUT that a replica converted to an EVICT because it had no space for the value."""
IF_FREE = 512
"""Marks a snapshot value that the learner should store only if it fits without eviction."""
MAY_WAIT = 1024
"""On the first entry of a snapshot piece: the primary repeats the piece if it gets DEFERRED."""
PIN_FOLLOWS = 2048
"""Marks a snapshot value whose pin from ``pin()`` follows in the log. The learner pins it until
then."""
SOFT_PIN_SHIFT = 32
"""The bit offset, in a snapshot entry's flags, of the remaining soft-pin time in seconds."""
SOFTENED = (1 << 32) - 1
"""This soft-pin time marks a soft pin that stands in for a hard pin."""


class SyncSession(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """Identifies a replication session: one synchronization of a replica with its primary. A
    session starts with a new epoch (nonce 0) or with a snapshot transfer (invariant I11).

    Later sessions compare greater. A snapshot's nonce combines the etcd revision of the bucket
    record that the primary used with the snapshot's serial number.
    """

    epoch: _Count
    nonce: _Count = 0

    @property
    def revision(self) -> int:
        """Returns the etcd revision that the primary knew when the snapshot began."""
        return self.nonce >> NONCE_BITS


NONCE_BITS = 20
"""The number of low bits of a nonce that hold the snapshot's serial number. The high bits hold an
etcd revision."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Carries consecutive log entries of one bucket, and the primary's commit point."""

    bucket: _Bucket
    epoch: _Count
    commit: _Count
    first: _Count
    """The sequence number of the first operation."""
    ops: Annotated[list[Op], Limit(max_length=LOG_ENTRIES_MAX)]
    origins: Annotated[list[_Count], Limit(max_length=LOG_ENTRIES_MAX)] = []
    """The epoch in which each operation was first proposed. The list is empty if all were first
    proposed in ``epoch``."""


class PrepareAck(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Acknowledges that the sender has prepared all log entries up to sequence number ``last``."""

    bucket: _Bucket
    epoch: _Count
    last: _Count
    session: SyncSession
    dropped: Annotated[list[_Count], Limit(max_length=LOG_ENTRIES_MAX)] = []
    """Lists the prepared operations whose values the sender had no space for."""


class NewEpoch(msgspec.Struct, frozen=True, array_like=True):
    """Announces a new primary. Its log is committed up to ``base``. For each prepared entry after
    that, ``origins`` has the epoch in which the entry was first proposed."""

    bucket: _Bucket
    epoch: _Count
    base: _Count
    origins: Annotated[list[_Count], Limit(max_length=LOG_ENTRIES_MAX)]


class NewEpochAck(msgspec.Struct, frozen=True, array_like=True):
    """The sender's log matches the new primary's up to ``last``."""

    bucket: _Bucket
    epoch: _Count
    last: _Count
    session: SyncSession


class Handover(msgspec.Struct, frozen=True, array_like=True):
    """Asks a follower to prepare its disk for becoming primary (``store/succession.py``)."""

    bucket: _Bucket
    session: SyncSession
    last: _Count | None = None
    """The last operation, once the primary has paused writes and committed all."""


class HandoverAck(msgspec.Struct, frozen=True, array_like=True):
    """The sender has done what ``request`` asks."""

    request: Handover


class SteppedDown(msgspec.Struct, frozen=True, array_like=True):
    """The primary of ``epoch`` has handed the bucket over and serves nothing any more."""

    bucket: _Bucket
    epoch: _Count


class CommitNotice(msgspec.Struct, frozen=True, array_like=True):
    """Everything up to ``commit`` is committed."""

    bucket: _Bucket
    epoch: _Count
    commit: _Count


class Beacon(msgspec.Struct, frozen=True, array_like=True):
    """The sender claims to be primary of these buckets, and requests a read lease."""

    sent_ns: _Count
    """The time of sending, on the sender's clock. It identifies the beacon."""
    claims: dict[_Bucket, _Count]
    """Maps each claimed bucket to its epoch."""


class Grant(msgspec.Struct, frozen=True, array_like=True):
    """The response to a beacon. It grants a read lease for every claimed bucket that is not in
    ``refused``. The primary measures the lease from the beacon's ``sent_ns``."""

    sent_ns: _Count
    refused: Annotated[list[_Bucket], Limit(max_length=BUCKETS_MAX)] = []


_Items = Limit(max_length=CONTROL_ITEMS_MAX)


class ControlMessage(msgspec.Struct, frozen=True, array_like=True):
    """Bundles the small messages that one node has for another at this moment. It may be lost."""

    sender: Member
    to: Member
    beacon: Beacon | None = None
    grant: Grant | None = None
    commits: Annotated[list[CommitNotice], _Items] = []
    new_epochs: Annotated[list[NewEpoch], _Items] = []
    new_epoch_acks: Annotated[list[NewEpochAck], _Items] = []
    stepped_down: Annotated[list[SteppedDown], _Items] = []
    handovers: Annotated[list[Handover], _Items] = []
    handover_acks: Annotated[list[HandoverAck], _Items] = []


class LeaseMessage(msgspec.Struct, frozen=True, array_like=True):
    """Exchanged between nodes while etcd is unavailable. See ``replicas.quorum_leases``."""

    sender: Member
    to: Member
    sent_ns: _Count
    echo_ns: _Count
    """The ``sent_ns`` of the last lease message that came from ``to``, or 0 if none came."""
    round: _Count
    asks: bool
    """True if the sender wants a response."""
    circle: Annotated[int, Limit(ge=0)]
    """A digest of the sender's witnesses (the registered members) and lease duration. It is 0 if
    the sender can reach etcd, or is fenced."""
    records: dict[_Bucket, _Count]
    """The quorum read lease: it maps each bucket to the revision of its record."""


CONTROL_MESSAGE, QUORUM_LEASE = b"r", b"w"
"""These bytes name the two messages in ``transport.datagrams``."""

_encoder = msgspec.msgpack.Encoder()
_control_decoder, _lease_decoder = (
    msgspec.msgpack.Decoder(ControlMessage),
    msgspec.msgpack.Decoder(LeaseMessage),
)
_Message = TypeVar("_Message")


def encode(message: ControlMessage | LeaseMessage) -> bytes:
    return _encoder.encode(message)


def decode(frame: bytes) -> ControlMessage:
    """Raises ProtocolError."""
    return _decoded(_control_decoder, frame)


def decode_lease_message(frame: bytes) -> LeaseMessage:
    """Raises ProtocolError."""
    return _decoded(_lease_decoder, frame)


def _decoded(decoder: msgspec.msgpack.Decoder[_Message], frame: bytes) -> _Message:
    try:
        return decoder.decode(frame)
    except (msgspec.MsgspecError, RecursionError) as e:
        raise ProtocolError(f"not a message between replicas: {e}") from None
