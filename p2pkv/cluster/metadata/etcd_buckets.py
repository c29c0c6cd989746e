"""Updates bucket records in etcd in batches, with a compare-and-swap guard for each record."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from p2pkv.cluster.etcd.client import EtcdClient, get, if_revision, put
from p2pkv.cluster.metadata.etcd_view import FIRST, Decoder, Keys
from p2pkv.cluster.metadata.records import BucketChange, EtcdHistory, Versioned
from p2pkv.errors import AuthorityUnavailable, InvalidArgument, TooLarge
from p2pkv.types import BucketId, Revision

CHUNK_CHANGES_MAX = 120
"""The most changes in one transaction. etcd allows 128 operations."""
CHUNK_BYTES_MAX = 1 << 20
"""The most bytes of records in one transaction. etcd allows 1.5 MiB per request."""
CHUNKS_IN_FLIGHT_MAX = 8


class ChangeResult(enum.Enum):
    """The result of a guarded change."""

    WON = "won"
    LOST = "lost"
    UNKNOWN = "unknown"


class ChangeOutcome(msgspec.Struct, frozen=True):
    """The outcome of the change of one bucket.

    If the change won, ``current`` is the new record. If it lost, ``current`` is the record that is
    there instead, or None if there is no readable one. If the outcome is unknown, it is None.
    """

    bucket: BucketId
    result: ChangeResult
    current: Versioned | None = None

    @property
    def won(self) -> bool:
        """True if the bucket's record is the wanted one. ``current`` then has its revision."""
        return self.result is ChangeResult.WON

    @property
    def lost(self) -> bool:
        """True if another change came first."""
        return self.result is ChangeResult.LOST

    @property
    def unknown(self) -> bool:
        """True if etcd did not respond. The change may apply now or later; retry it to find out."""
        return self.result is ChangeResult.UNKNOWN


async def update(
    client: EtcdClient,
    keys: Keys,
    decoder: Decoder,
    changes: Sequence[BucketChange],
    history: EtcdHistory = FIRST,
) -> list[ChangeOutcome]:
    """Applies each change whose guard holds. Returns the outcomes in the same order.

    Changes are sent in chunks of one transaction each. If any guard of a chunk fails, the failure
    branch reads all of the chunk's buckets at the same revision. That read decides the outcome for
    the buckets that have changed, and the other changes are retried. So each further transaction
    resolves at least one change.

    *A change with an unknown outcome* is retried with the same guard (by the client, or by the
    caller after ``unknown``). If an earlier attempt was applied, the guard now fails, and the read
    returns the wanted record at a revision newer than ``expected``. This counts as won. That is
    sound because a record names the member that it makes primary, and is written only by that
    member or by the planner on its behalf. So an equal record means that the wanted change is in
    force, at the revision in ``current``, and no other member takes it as its own. Two callers that
    want an identical record may both be told that they won.

    The guards' revisions refer to ``history``. Once another history has been declared, nothing is
    changed and all outcomes are unknown. A guard from before the declaration fails.

    Raises InvalidArgument if a bucket occurs twice, and TooLarge if a record exceeds 1 MiB. Nothing
    is sent in either case.
    """
    values = [msgspec.json.encode(change.record) for change in changes]
    _check(changes, values)
    settled: dict[BucketId, ChangeOutcome] = {}
    limit = asyncio.Semaphore(CHUNKS_IN_FLIGHT_MAX)

    async def settle(chunk: dict[BucketChange, bytes]) -> None:
        async with limit:
            await _settle(client, keys, decoder, chunk, settled, history)

    try:
        async with asyncio.TaskGroup() as group:
            for chunk in _chunks(changes, values):
                group.create_task(settle(chunk))
    except ExceptionGroup as e:
        raise e.exceptions[0] from None
    return [settled[change.bucket] for change in changes]


async def _settle(
    client: EtcdClient,
    keys: Keys,
    decoder: Decoder,
    chunk: dict[BucketChange, bytes],
    settled: dict[BucketId, ChangeOutcome],
    history: EtcdHistory,
) -> None:
    declared = max(0, history.since - history.base)
    while chunk:
        names = {change: keys.bucket(change.bucket) for change in chunk}
        guards = {change: _guard(change.expected, history) for change in chunk}
        try:
            done = await client.txn(
                [
                    if_revision(keys.history, declared),
                    *(if_revision(names[change], guard) for change, guard in guards.items()),
                ],
                [put(names[change], value) for change, value in chunk.items()],
                [get(keys.history), *(get(names[change]) for change in chunk)],
            )
        except AuthorityUnavailable:
            settled.update(unknown(chunk))
            return
        if done.succeeded:
            revision = Revision(history.base + done.revision)
            for change in chunk:
                current = Versioned(change.record, revision)
                settled[change.bucket] = ChangeOutcome(change.bucket, ChangeResult.WON, current)
            return
        (*history_kvs,), *reads = done.reads
        if (history_kvs[0].mod_revision if history_kvs else 0) != declared:
            settled.update(unknown(chunk))
            return
        waiting = {}
        for (change, value), kvs in zip(chunk.items(), reads, strict=True):
            if (kvs[0].mod_revision if kvs else 0) == guards[change]:
                waiting[change] = value
            else:
                settled[change.bucket] = _judge(change, decoder.versioned(kvs, history), history)
        chunk = waiting


def _guard(expected: Revision, history: EtcdHistory) -> int:
    """Converts a revision to etcd's raw ``mod_revision``, or to -1 if it predates ``history``."""
    if expected > history.base:
        return expected - history.base
    return -1 if expected else 0


def unknown(changes: Iterable[BucketChange]) -> dict[BucketId, ChangeOutcome]:
    """Returns the outcome UNKNOWN for each of the changes."""
    return {change.bucket: ChangeOutcome(change.bucket, ChangeResult.UNKNOWN) for change in changes}


def _judge(change: BucketChange, current: Versioned | None, history: EtcdHistory) -> ChangeOutcome:
    """Returns WON if the guard failed because of an earlier attempt of this change, else LOST."""
    ours = (
        current is not None
        and current.record == change.record
        and current.mod_revision > max(change.expected, history.since)
    )
    return ChangeOutcome(change.bucket, ChangeResult.WON if ours else ChangeResult.LOST, current)


def _check(changes: Sequence[BucketChange], values: Sequence[bytes]) -> None:
    seen: set[BucketId] = set()
    for change, value in zip(changes, values, strict=True):
        if change.bucket in seen:
            raise InvalidArgument(f"changes: bucket {change.bucket} must occur only once")
        if len(value) > CHUNK_BYTES_MAX:
            raise TooLarge(
                f"the record of bucket {change.bucket} has {len(value)} bytes; "
                f"at most {CHUNK_BYTES_MAX} are allowed"
            )
        seen.add(change.bucket)


def _chunks(
    changes: Sequence[BucketChange], values: Sequence[bytes]
) -> Iterator[dict[BucketChange, bytes]]:
    chunk: dict[BucketChange, bytes] = {}
    size = 0
    for change, value in zip(changes, values, strict=True):
        if len(chunk) == CHUNK_CHANGES_MAX or (chunk and size + len(value) > CHUNK_BYTES_MAX):
            yield chunk
            chunk, size = {}, 0
        chunk[change] = value
        size += len(value)
    if chunk:
        yield chunk
