"""Messages between nodes: snapshots, replication, anti-entropy and hot-key replication.

The log entries that they carry are defined in ``protocol.replica_messages``.

Does no I/O.
"""

# msgspec gives each instance its own copy of a default list.
# ruff: noqa: RUF012

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta as Limit

from p2pkv.protocol.replica_messages import Op, Prepare, PrepareAck, SyncSession, Ttl
from p2pkv.protocol.wire.fields import (
    Body,
    Bucket,
    Code,
    Count,
    Key,
    Keys,
    Name,
    Size,
    Sizes,
    Stamp,
)
from p2pkv.types import BATCH_KEYS_MAX

# -- pulls by RDMA

BY_RDMA = ("", 0, b"")
"""The value of ``Replicate.source`` that makes the receiver read the sender's arena by RDMA,
instead of mapping a file."""


class PullState(Body, frozen=True):
    """The response to CAN_PULL. It reports the state of a replica's RDMA connection (*route*) to
    the primary that sent the query."""

    up: bool
    busy: bool
    """True if the node is pulling replicated values over that route at this moment."""


# -- snapshots


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes one object in a snapshot or a repair. A ``size`` of -1 means that the key is
    gone."""

    key: Key
    size: Annotated[int, Limit(ge=-1, lt=1 << 62)]
    ttl_ms: Ttl = 0
    flags: Annotated[int, Limit(ge=0)] = 0
    checksum: Annotated[int, Limit(ge=0)] = 0
    start: Size = 0
    """The position of this piece within a value that is larger than one message."""
    piece: Annotated[int, Limit(ge=-1, lt=1 << 62)] = -1
    """The number of the value's bytes in this message, or -1 for all of them."""
    stamp: Stamp = 0


class Snapshot(Body, frozen=True):
    """Carries a part of a bucket from its primary to a learner. The payload holds the values."""

    bucket: Bucket
    epoch: Size
    nonce: Size
    seq: Size
    entries: Annotated[list[Entry], Limit(max_length=BATCH_KEYS_MAX)]
    last: bool = False
    base: Annotated[int, Limit(ge=0, lt=1 << 62)] = 0
    """In the ``last`` part, the sequence number of the last log entry that the snapshot
    reflects."""


class LocatedSnapshot(Body, frozen=True):
    """Carries a part of a bucket whose values the learner pulls by RDMA, each one whole.

    The response is SNAPSHOT_ACK. Its status is STALLED if the values could not be pulled, and the
    learner then expects another part with the same ``seq``.
    """

    piece: Snapshot
    offsets: Sizes
    """Holds the offset of each entry's value in the sender's arena."""
    versions: Sizes
    """Each value's version, which the learner compares with the value's header to validate its
    copy."""


class SnapshotAck(Body, frozen=True):
    """Acknowledges one part of a snapshot."""

    bucket: Bucket
    nonce: int
    seq: int
    status: Code
    dropped: int = 0
    """The number of objects for which the learner had no space."""
    unfitted: int = 0
    """The number of IF_FREE objects that found no free memory, which ``dropped`` omits."""


class Offer(Body, frozen=True):
    """Queries whether a node with a disk tier already has these values, each identified by its key
    and write id (*stamp*). The response is STATUSES, with OK or MISS for each.

    A learner whose disk is full appends OUT_OF_MEMORY to the statuses.
    """

    bucket: Bucket
    stamps: Annotated[dict[Key, Stamp], Limit(max_length=BATCH_KEYS_MAX)]
    session: SyncSession | None = None
    """The snapshot transfer that this query belongs to, if any. The learner may then keep the
    listed values that it already has."""


class Blocks(Body, frozen=True):
    """Carries values from a primary's disk to a backup that lacks them, or none to ask for room.

    The response is STATUSES, with a single status. That is DEFERRED if the request may succeed
    soon, and OUT_OF_MEMORY if the backup's disk takes none of the values.
    """

    bucket: Bucket
    epoch: Size
    position: Size
    """The values are current as of this entry of the log."""
    entries: Annotated[list[Entry], Limit(max_length=BATCH_KEYS_MAX)]


# -- restarts


class OfferValues(Body, frozen=True):
    """Queries whether a restarted learner has kept these values of a snapshot. The response is
    STATUSES, with OK for each that need not be sent."""

    bucket: Bucket
    session: SyncSession
    seq: Size
    """The query is valid only while this is the number of the next snapshot part that the learner
    expects."""
    entries: Annotated[list[Entry], Limit(max_length=BATCH_KEYS_MAX)]


class TombstonesAtCut(Body, frozen=True):
    """The body of TOMBSTONES, which sends a bucket's tombstones to a learner during a snapshot
    transfer. The response is STATUSES, with a single OK.

    The first three fields are as in ``OfferValues``, the others as in ``objects.Tombstones``.
    """

    bucket: Bucket
    session: SyncSession
    seq: Size
    since: Size
    bits: Annotated[bytes, Limit(max_length=1 << 20)]


class Reclaim(Body, frozen=True):
    """Names the last epoch in which the sender has served each of these buckets.

    The response is STATUSES, with OK for each bucket whose tombstones begin with the next epoch.
    """

    epochs: Annotated[dict[Bucket, Size], Limit(max_length=BATCH_KEYS_MAX)]


# -- replication


class Replicate(Body, frozen=True):
    """Carries operations of several buckets from their primary. The response is REPLICATED.

    The payload holds the values of the puts back to back, except for those that have an offset.
    """

    prepares: Annotated[list[Prepare], Limit(max_length=BATCH_KEYS_MAX)]
    source: tuple[Name, Size, Annotated[bytes, Limit(max_length=64)]] | None = None
    """The file, size and proof of the sender's memory for a peer on the same host, or BY_RDMA."""
    offsets: Sizes = []
    """With ``source``, holds the offset of each put's value there, or 0 if it is in the payload."""
    versions: Sizes = []
    """Each value's version, which the receiver compares with the value's header to validate its
    copy."""
    staged: bool = False
    """True if the message holds one put, whose value was staged before."""


class Replicated(Body, frozen=True):
    """Says how far the receiver has prepared each bucket's log."""

    acks: Annotated[list[PrepareAck], Limit(max_length=BATCH_KEYS_MAX)]


class Stage(Body, frozen=True):
    """Sends a piece of a value that is too large for one message, before its put is prepared.

    The payload holds the bytes from ``start`` on. Without a payload, the message only requests
    memory. The response is STAGED.
    """

    bucket: Bucket
    epoch: Annotated[int, Limit(ge=0, lt=1 << 62)]
    seq: Annotated[int, Limit(ge=0, lt=1 << 62)]
    op: Op
    start: Size = 0


class Staged(Body, frozen=True):
    """Says how many bytes of a staged value have arrived.

    The status is OUT_OF_MEMORY if there is no space, and CONFLICT if the operation does not follow
    the receiver's last one.
    """

    status: Code
    filled: Size = 0


# -- anti-entropy


class Compare(Body, frozen=True):
    """Requests the digest that a replica recorded at a position of the bucket's log."""

    bucket: Bucket
    position: Stamp


class Compared(Body, frozen=True):
    """The response to COMPARE. If a slice of the bucket is being compared, the payload lists the
    key hash and write id (*stamp*) of each object in the slice.

    The status is MOVING if the replica has not reached the requested log position, or no longer has
    its digest.
    """

    status: Code
    objects: Count = 0
    digest: Stamp = 0
    room: Size = 0
    """The number of bytes that the replica can still store without evicting anything."""
    largest: Size = 0
    """The size of the replica's largest free extent."""
    rooms: dict[Code, Size] = {}
    """By slot, how many more bytes each tenant may store without evicting its own values."""


class Fetch(Body, frozen=True):
    """Requests a replica's objects whose keys have these hashes. The response is FETCHED."""

    bucket: Bucket
    hashes: Annotated[list[Stamp], Limit(max_length=BATCH_KEYS_MAX)]
    values: bool = False
    """If True, the response includes the values, as far as they fit into one message."""
    start: Size = 0
    """If one value is fetched, the response begins at this byte of it."""


class Fetched(Body, frozen=True):
    """Lists the objects that were found. Requested values are back to back in the payload."""

    entries: Annotated[list[Entry], Limit(max_length=BATCH_KEYS_MAX)]


class DroppedCopies(Body, frozen=True):
    """Reports to a primary how many copies this node had to drop from each bucket."""

    copies: Annotated[dict[Bucket, Count], Limit(max_length=BATCH_KEYS_MAX)]


class Used(Body, frozen=True):
    """Reports to a backup which values were used at their primary. The response is KEPT."""

    places: Annotated[list[tuple[Bucket, Key]], Limit(max_length=BATCH_KEYS_MAX)]


class Kept(Body, frozen=True):
    """The response to USED: which of the primary's recently used values the backup has."""

    statuses: bytes
    """Holds one status for each value, or none if all are OK. MISS means that the backup lacks the
    value. After any other status, the primary retries."""
    room: Size
    """The number of bytes that the backup can store without evicting a recently used value. It is
    set only if a value is missing."""
    rooms: dict[Code, Size] = {}
    """Like ``room``, for each tenant with a missing value, keyed by tenant slot. ``room`` itself
    applies to slot 0 (the cluster key)."""


# -- hot copies


class OfferHot(Body, frozen=True):
    """Lets a busy primary query a peer's spare capacity. The response is SPARE."""

    offers: bool
    """If True, the peer begins to request hot-copy leases from the primary."""


class Spare(Body, frozen=True):
    """Gives a peer's load, and the number of bytes that it has for hot copies."""

    load: Annotated[float, Limit(ge=0, le=1)]
    room: Size


class RenewHot(Body, frozen=True):
    """Lets a holder of hot copies request its leases from their primary. The response is
    HOT_LEASES."""

    reads: Annotated[dict[Key, Size], Limit(max_length=BATCH_KEYS_MAX)]
    """Counts the reads of each copy since the holder's last request."""
    refused: Keys


class HotLease(Body, frozen=True):
    """Allows a holder to serve one value for a while."""

    key: Key
    stamp: Stamp
    size: Size
    checksum: Stamp
    lease_ns: Size
    """The lease lasts this long, counted from the holder's request."""


class HotLeaseList(Body, frozen=True):
    """Lists all hot copies that the holder is to have."""

    hot_leases: Annotated[list[HotLease], Limit(max_length=BATCH_KEYS_MAX)]
