"""What the replicas of a bucket say to each other, as it goes on the wire. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta as Limit

from p2pkv.errors import ProtocolError
from p2pkv.types import BUCKETS_MAX, KEY_BYTES_MAX, Member

LOG_ENTRIES_MAX = 16384
"""Operations of one bucket that may be prepared and not committed."""
CONTROL_ITEMS_MAX = 2048
"""Messages about single buckets in one ControlMessage; the rest goes in another."""
TTL_MS_MAX = 1 << 40
"""Some 34 years, which is more than clients let through (``arguments``). A time in nanoseconds that
is so far ahead is still a number of 63 bits."""

_Bucket = Annotated[int, Limit(ge=0, lt=BUCKETS_MAX)]
_Count = Annotated[int, Limit(ge=0, lt=1 << 62)]
_Key = Annotated[bytes, Limit(max_length=KEY_BYTES_MAX)]
Ttl = Annotated[int, Limit(ge=0, le=TTL_MS_MAX)]
"""Milliseconds."""


class OpKind(IntEnum):
    """What an operation does to a bucket, whatever is there: the primary has decided."""

    PUT = 0
    """``key`` has this value now."""
    DELETE = 1
    EVICT = 2
    """The primary gave ``key`` up for want of room; so do the others."""
    EXPIRE = 3
    """``key`` lives ``ttl_ms`` from now; 0: for ever."""
    DELETE_RANGE = 4
    """All keys from ``key`` on that start with it, up to ``extra`` (empty: to the end)."""
    PIN = 5
    """``extra`` (a client) pins ``key`` for ``ttl_ms``."""
    UNPIN = 6
    COMPARE = 7
    """Each copy notes the digest of what it holds, or with ``extra`` one slice of it."""


class Op(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One operation. The value of a PUT travels beside it."""

    kind: Annotated[int, Limit(ge=0, le=7)]
    key: _Key
    size: Annotated[int, Limit(ge=0, lt=1 << 62)] = 0
    ttl_ms: Ttl = 0
    flags: Annotated[int, Limit(ge=0, lt=256)] = 0
    """Those of COPIED, or NO_ROOM. Unknown ones are passed over."""
    checksum: Annotated[int, Limit(ge=0)] = 0
    extra: Annotated[bytes, Limit(max_length=1024)] = b""


WRITE_ONCE, SOFT_PIN, HARD_PIN, BATCH, COSTLY = 1, 2, 4, 64, 128
COPIED = WRITE_ONCE | SOFT_PIN | HARD_PIN | BATCH | COSTLY
"""The flags of an object that its copies have too."""
NO_ROOM = 8
"""An EVICT that was a PUT, on a node that had no room for the value."""


class SyncSession(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """One time of being brought into step: by a new epoch (nonce 0), or by a copy (invariant I11).

    Later ones are greater. The nonce of a copy is made of the revision of the bucket's record that
    the primary went by, and a number of its own.
    """

    epoch: _Count
    nonce: _Count = 0

    @property
    def revision(self) -> int:
        """What the primary knew of etcd when the copy began."""
        return self.nonce >> NONCE_BITS


NONCE_BITS = 20
"""Of a copy's own number; the rest of the nonce is a revision."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """PREPARE for a run of operations of one bucket, in order; and what is committed so far."""

    bucket: _Bucket
    epoch: _Count
    commit: _Count
    first: _Count
    """Sequence number of the first."""
    ops: Annotated[list[Op], Limit(max_length=LOG_ENTRIES_MAX)]
    origins: Annotated[list[_Count], Limit(max_length=LOG_ENTRIES_MAX)] = []
    """The epoch in which each was proposed first. Empty: in this one."""


class PrepareAck(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Everything up to ``last`` is prepared here."""

    bucket: _Bucket
    epoch: _Count
    last: _Count
    session: SyncSession
    dropped: Annotated[list[_Count], Limit(max_length=LOG_ENTRIES_MAX)] = []
    """Those among the prepared that have no copy here, because there was no room."""


class NewEpoch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A new primary has committed up to ``base`` and prepared ``origins`` behind it."""

    bucket: _Bucket
    epoch: _Count
    base: _Count
    origins: Annotated[list[_Count], Limit(max_length=LOG_ENTRIES_MAX)]


class NewEpochAck(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The log here is the new primary's up to ``last``."""

    bucket: _Bucket
    epoch: _Count
    last: _Count
    session: SyncSession


class SteppedDown(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The primary of ``epoch`` has handed the bucket over and serves nothing any more."""

    bucket: _Bucket
    epoch: _Count


class CommitNotice(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Everything up to ``commit`` is committed."""

    bucket: _Bucket
    epoch: _Count
    commit: _Count


class Beacon(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The sender claims to be primary of these buckets, and asks for a grant to serve reads."""

    sent_ns: _Count
    """On the sender's clock; names the beacon."""
    claims: dict[_Bucket, _Count]
    """Epoch by bucket."""


class Grant(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The answer: granted but for ``refused``, counted from the beacon's sending."""

    sent_ns: _Count
    refused: Annotated[list[_Bucket], Limit(max_length=BUCKETS_MAX)] = []


_Items = Limit(max_length=CONTROL_ITEMS_MAX)


class ControlMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Everything small that one node has to tell another at this moment. May get lost."""

    sender: Member
    to: Member
    beacon: Beacon | None = None
    grant: Grant | None = None
    commits: Annotated[list[CommitNotice], _Items] = []
    new_epochs: Annotated[list[NewEpoch], _Items] = []
    new_epoch_acks: Annotated[list[NewEpochAck], _Items] = []
    stepped_down: Annotated[list[SteppedDown], _Items] = []


class LeaseMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What nodes tell each other while etcd is away; ``replicas.quorum_leases`` has the rules."""

    sender: Member
    to: Member
    sent_ns: _Count
    echo_ns: _Count
    """``sent_ns`` of the last word that came from ``to``. 0: none."""
    round: _Count
    asks: bool
    """Whether an answer is wanted."""
    circle: Annotated[int, Limit(ge=0)]
    """A digest of the sender's witnesses and term. 0: it has etcd, or is fenced."""
    records: dict[_Bucket, _Count]
    """The promise: by bucket, the revision of the record."""


CONTROL_MESSAGE, QUORUM_LEASE = b"r", b"w"
"""Their kinds among the messages of ``transport.datagrams``. Older nodes pass over a Word."""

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
