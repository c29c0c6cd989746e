"""Handles checksum mismatches on the client. Does no I/O.

A client verifies reads only with ``checksums = always`` or ``remote``, and only reads of whole
values. After a mismatch, it requests that the key's primary verify its stored copy. If that copy is
corrupt, the primary drops it, and the caller gets an error that names the copy's location.
Otherwise the client assumes that the bytes were corrupted in transit, and reads the value once
more. If that read is corrupt too, the caller gets an error that blames the transfer. A value that
fails verification is never returned as a hit.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.calls.operations.batches import GetBatch, check_number, expect
from p2pkv.calls.operations.outcomes import name_of
from p2pkv.calls.operations.retries import BatchOperation, keyed
from p2pkv.calls.operations.routing import CallContext
from p2pkv.errors import CorruptValue
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Operation, Reply, Request
from p2pkv.protocol.wire import Kind, Status
from p2pkv.types import Member


class CheckBatch(BatchOperation):
    """Has each primary compare its values with their checksums, and drop the corrupt ones.

    A result is None, or the CorruptValue of a dropped value. ``owners`` has the node that was last
    queried for each key.
    """

    kind = Kind.CHECK

    def __init__(self, keys: Sequence[bytes], buckets: Sequence[int]) -> None:
        super().__init__(keys, buckets)
        self.owners: dict[int, Member] = {}
        self._offsets: dict[int, int] = {}

    def request(self, to: Member, items: Sequence[int]) -> Request:
        self.owners.update(dict.fromkeys(items, to))
        return Request(to, Kind.CHECK, wire.Check(self.keys_of(items)))

    def absorb(self, items: Sequence[int], reply: Reply) -> bytes:
        body: wire.Checked = expect(reply, Kind.CHECKED)
        check_number("places", len(body.offsets), len(items))
        self._offsets.update(zip(items, body.offsets, strict=True))
        return body.statuses

    def settle(self, item: int, status: int) -> None:
        if status == Status.CORRUPT:
            place = f"{self._place(item)}, arena offset {self._offsets[item]}"
            self.results[item] = corrupt_value(
                self.keys[item],
                f"was corrupt in the memory of {place}, and has been dropped",
                place,
            )
        elif status != Status.MISS:
            super().settle(item, status)

    def on_the_way(self, item: int) -> CorruptValue:
        """Returns the error for a value that is intact on its primary, but arrived corrupt
        twice."""
        place = f"wire from {self._place(item)}"
        return corrupt_value(self.keys[item], f"was corrupted in transit ({place}), twice", place)

    def _place(self, item: int) -> str:
        return f"{self.owners.get(item, 'its primary')}, bucket {self.buckets[item]}"


def corrupt_value(key: bytes, what: str, place: str) -> CorruptValue:
    """Returns the error for a value that does not match its checksum."""
    return CorruptValue(f"{name_of(key)}: its value {what}", key, place)


def recheck(ctx: CallContext, op: GetBatch) -> Operation[None]:
    """Has the primaries verify the values that failed their checksums. A value that is corrupt on
    its primary becomes an error, and the others are read once more."""
    suspects = sorted(op.suspects)
    check = CheckBatch([op.keys[i] for i in suspects], [op.buckets[i] for i in suspects])
    yield from keyed(ctx, check)
    again: dict[int, int] = {}
    for position, (i, verdict) in enumerate(zip(suspects, check.results, strict=True)):
        if isinstance(verdict, CorruptValue):
            op.results[i] = verdict
        else:
            op.results[i] = None
            again[i] = position
    if not again:
        return
    op.suspects, op.hot = [], False
    yield from keyed(ctx, op, list(again))
    for i in op.suspects:
        op.results[i] = check.on_the_way(again[i])


def ask_owner(ctx: CallContext, key: bytes, bucket: int) -> Operation[CheckBatch]:
    """Has the primary check one value. Raises CorruptValue if the primary has dropped it."""
    check = CheckBatch([key], [bucket])
    yield from keyed(ctx, check)
    if isinstance(check.results[0], CorruptValue):
        raise check.results[0]
    return check
