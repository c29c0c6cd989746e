"""Admission control: checks a request's keys against limits, bucket ownership and leases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from p2pkv import ring
from p2pkv.config import Limits
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.server.replicas.local_replicas import Replicas
from p2pkv.server.requests import responses
from p2pkv.types import KEY_BYTES_MAX

QUORUM_LEASED = 0x80
"""A flag on a rejection status: this backup holds a quorum read lease.

It tells ``_native/server/reads.c`` that local values without a pending write are current.
"""


class Admission:
    """Checks each request against the node's limits and its right to serve the buckets.

    ``may_serve(now)`` returns False while the node is fenced. ``quorum_leased(bucket, now)``
    returns True if a quorum read lease covers the bucket (``QuorumLeases.covers``).
    """

    def __init__(
        self,
        replicas: Replicas,
        limits: Limits,
        bucket_count: int,
        may_serve: Callable[[int], bool],
        quorum_leased: Callable[[int, int], bool],
    ) -> None:
        self.limits = limits
        self.bucket_count = bucket_count
        self.primary = replicas.served
        """The buckets that this node serves as primary."""
        self.refused = 0
        """The number of requests that were rejected as a whole."""
        self._replicas = replicas
        self.may_serve = may_serve
        self._quorum_leased = quorum_leased

    def refuse(self, fault: Fault, message: str) -> Response:
        """Counts a request that is not run, and returns its error response."""
        self.refused += 1
        return Kind.ERROR, wire.Error(fault, message[:1024]), ()

    def admit(self, keys: Sequence[bytes], now: int) -> tuple[list[int], bytes]:
        """Returns the bucket of each key, and their statuses as ``refusals`` gives them.

        Raises ProtocolError if there are too many keys, or one is too long.
        """
        limits = self.limits
        if len(keys) > limits.batch_keys_max:
            raise self._over(f"{len(keys)} keys", "batch_keys_max")
        if limits.key_bytes_max < KEY_BYTES_MAX and keys:
            longest = max(map(len, keys))
            if longest > limits.key_bytes_max:
                raise self._over(f"a key of {longest} bytes", "key_bytes_max")
        buckets = ring.buckets_of(keys, self.bucket_count)
        return buckets, self.refusals(buckets, now)

    def admit_reads(
        self, keys: Sequence[bytes], now: int, of_copies: bool = False
    ) -> tuple[list[int], bytes]:
        """Like ``admit``, but also accepts a quorum read lease in place of the usual leases.

        With ``of_copies``, if this node is a backup with such a lease, the key's rejection status
        is flagged ``QUORUM_LEASED``, so that native code can still serve the local copy.
        """
        buckets, refused = self.admit(keys, now)
        instead: dict[int, int] = {}
        for bucket, status in dict(zip(buckets, refused, strict=False)).items():
            serving = bucket in self.primary
            if status and (serving or of_copies) and self._quorum_leased(bucket, now):
                instead[bucket] = Status.OK if serving else status | QUORUM_LEASED
        return buckets, bytes(map(instead.get, buckets, refused))

    def refusals(self, buckets: Sequence[int], now: int) -> bytes:
        """Returns empty bytes if all buckets may be served, and otherwise a status for each."""
        if self.all_readable(now) and self.primary.issuperset(buckets):
            return b""
        by_bucket = {bucket: self.bucket_status(bucket, now) for bucket in set(buckets)}
        statuses = bytes(map(by_bucket.__getitem__, buckets))
        return statuses if any(statuses) else b""

    def all_readable(self, now: int) -> bool:
        """Returns True if the node is not fenced and has read leases for all that it serves."""
        replicas = self._replicas
        granted = now < replicas.reads_until or now < replicas.read_limit(now)
        return granted and self.may_serve(now)

    def bucket_status(self, bucket: int, now: int) -> Status:
        """Returns OK if the bucket may be served now, else the status for the client.

        A fenced node still serves a bucket whose backups grant it read leases, because such a
        bucket is never reset.
        """
        replicas = self._replicas
        status = replicas.status(bucket, now)
        if not status and not self.may_serve(now) and not replicas.has_backups(bucket):
            return Status.STALLED
        if status == Status.MOVING and replicas.by_bucket[bucket].provisional:
            # A record can stay provisional (I17) for as long as a member is unavailable, so it is
            # not reported like a brief handover.
            return Status.STALLED
        return status

    def leads(self, bucket: int) -> bool:
        """Returns True if this node is the bucket's primary, whether or not it may serve now."""
        return bucket in self.primary or bucket in self._replicas.waiting

    def is_settled(self, bucket: int) -> bool:
        """Returns True if this node is the bucket's primary, and no write awaits its commit."""
        return self.leads(bucket) and not len(self._replicas.by_bucket[bucket].log)

    def each(
        self,
        keys: Sequence[bytes],
        now: int,
        run: Callable[[list[int], Sequence[int], Sequence[bytes]], Sequence[int]],
        refuse: Callable[[Sequence[int]], bytes] = lambda buckets: b"",
        reads: bool = False,
    ) -> tuple[int, Any, Sequence[Any]]:
        """Calls ``run(items, buckets, keys)`` for the admitted keys, and returns all statuses.

        ``items`` are the positions of these keys in the request. If all keys are admitted,
        ``refuse(buckets)`` may still reject some, by returning a status for each.
        """
        buckets, refused = (self.admit_reads if reads else self.admit)(keys, now)
        refused = refused or refuse(buckets)
        if not refused:
            statuses = run(list(range(len(keys))), buckets, keys)
            return responses.statuses(statuses)
        items = [i for i, status in enumerate(refused) if not status]
        merged = bytearray(refused)
        done = run(items, [buckets[i] for i in items], [keys[i] for i in items])
        for i, status in zip(items, done, strict=True):
            merged[i] = status
        return responses.statuses(merged)

    def check_sizes(self, sizes: Sequence[int]) -> None:
        """Raises ProtocolError if one of the values is too large."""
        bound = self.limits.value_bytes_max
        if sizes and max(sizes) > bound:
            raise self._over(f"a value of {max(sizes)} bytes", "value_bytes_max")

    def _over(self, what: str, name: str) -> ProtocolError:
        limit = f"limit {name} = {getattr(self.limits, name)} of the node"
        return ProtocolError(f"{what}, {limit}: raise limits.{name} of all nodes")
