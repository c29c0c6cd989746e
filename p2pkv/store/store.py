"""Python bindings for a node's objects. The rules are in ``_native/store/store.h``.

Most calls take a batch of keys or objects, and ``now`` is in monotonic nanoseconds. Native threads
use the same store, so any value may be overwritten, evicted or moved between two calls. Read a
committed value's bytes only while you hold a reference to it: from ``acquire_batch``, or
``find_batch`` with ``hold``, until ``release_batch``.
"""

from __future__ import annotations

import logging
import os
from array import array
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from weakref import WeakSet

from msgspec.msgpack import Decoder, encode

from p2pkv._native.library import builtin, ffi, lib
from p2pkv.config import Limits, NodeConfig, default
from p2pkv.errors import ConfigError
from p2pkv.host.forks import after_fork
from p2pkv.protocol.arena_layout import GRANULE, HEADER_BYTES, ObjectState
from p2pkv.protocol.buffers import address_of
from p2pkv.protocol.checksums import checksums_of
from p2pkv.protocol.scatter_gather import Parts
from p2pkv.protocol.tenants import TENANTS_MAX, Tenants
from p2pkv.protocol.wire import Buffer, Removed, Status, TouchSpan, buckets_in
from p2pkv.store.arena import WAY_OUT, Arena
from p2pkv.store.backlog import BucketBacklog
from p2pkv.store.bucket_jobs import BucketJobs
from p2pkv.store.dormant_values import DormantValues, Earlier
from p2pkv.store.miss_ratio_curve import MissRatioCurve
from p2pkv.store.objects import (
    METADATA_BYTES,
    Account,
    BucketUsage,
    Carried,
    Inventory,
    KeyAges,
    Loss,
    Object,
    OomCause,
    Presence,
    RemovalReason,
    Reservation,
    ShareLimits,
    StoreStats,
    Summary,
    Tombstones,
    extent_bytes,
)
from p2pkv.store.recovery import Lineage
from p2pkv.store.tier import Tier, TierOptions

log = logging.getLogger("p2pkv.node")

ALL: Final = 1 << 62
"""A sentinel for "no limit"."""
TIDY_STEPS: Final = 8192
"""One ``reap`` expires or visits at most this many objects, which takes a few milliseconds."""
SORT_STEPS: Final = 1024
"""The keys sorted per step. A step takes a few milliseconds, even in a bucket of millions."""

_RESULTS: Final[dict[str, Any]] = {
    "accounts": list[Account],
    "allocate": tuple[list[Object | Status], tuple[int, int, int]],
    "bucket_usage": list[BucketUsage],
    "commit": list[Status],
    "delete": list[Status],
    "expire": list[Status],
    "find": list[Object | None],
    "hard_pinned": tuple[list[Object], list[bytes]],
    "history": KeyAges | None,
    "hold": list[Object | None],
    "inventory": Inventory,
    "listing": tuple[list[bytes], list[int]],
    "objects": list[Object],
    "presence": list[Presence | None],
    "removals": Removed,
    "reserve": Reservation,
    "share_limits": list[ShareLimits],
    "stats": StoreStats,
    "summary": Summary | None,
    "take_carried": list[Carried],
    "take_reads": tuple[int, list[Object | None]],
    "take_uses": list[tuple[int, bytes]] | None,
    "take_losses": list[Loss] | None,
    "tombstones": Tombstones | None,
    "find_dormant": list[Object | None],
    "with_hashes": list[Object | None],
}


class Bindings(dict[str, tuple[Callable[..., bytes], Callable[[bytes], Any]]]):
    """Lazily maps names to native functions (``_native/store/binding.h``) and result decoders."""

    def __init__(self, part: str, **results: Any) -> None:
        self._part, self._results = part, results

    def __missing__(self, name: str) -> tuple[Callable[..., bytes], Callable[[bytes], Any]]:
        decoder = Decoder(self._results.get(name, Any))
        self[name] = builtin(f"p2pkv_py_{self._part}_{name}"), decoder.decode
        return self[name]


_bindings: Final = Bindings("store", **_RESULTS)
_stores: Final[WeakSet[Store]] = WeakSet()


def _disown_all() -> None:
    """Detaches all stores in a forked child, which must not modify the parent's shared index."""
    for store in _stores:
        store.address, store.inherited = 0, True


after_fork(_disown_all)


def _shares_of(tenants: Tenants) -> list[tuple[bytes, int, int]]:
    return [
        (t.prefix, round(t.memory_min * 1e6), round(t.memory_max * 1e6)) for t in tenants.present
    ]


class Store:
    """Keeps objects in an arena. Raises ConfigError if the limits cannot hold a single object.

    Each object is charged METADATA_BYTES plus its key length against ``metadata_limit_bytes``. The
    index preallocates ``index_bytes`` of that limit. ``hard_pin_quota`` is a fraction of the arena.

    Warm restart needs a ``lineage``, which identifies etcd's history. Only then can the store
    retain dormant values in memory, and adopt the previous process's values from ``earlier``. If
    those do not all fit, the shares of ``tenants`` decide which are kept.
    """

    address = 0
    """The address of the ``struct p2pkv_store``, or 0 once the store is closed."""
    inherited = False
    """True in a forked child, whose copy of the native state may have been taken mid-update."""
    tier: Tier | None = None
    dormant: DormantValues | None = None
    keeps_dropped = False
    """If set, a dropped bucket's values stay in memory as dormant values, for a warm restart."""
    tenants = Tenants()

    def __init__(
        self,
        arena: Arena,
        *,
        bucket_count: int,
        metadata_limit_bytes: int,
        index_bytes: int = 0,
        hard_pin_quota: float = default(NodeConfig, "hard_pin_quota"),
        key_bytes_max: int = default(Limits, "key_bytes_max"),
        value_bytes_max: int = default(Limits, "value_bytes_max"),
        tier: TierOptions | None = None,
        lineage: Callable[[], Lineage] | None = None,
        earlier: Earlier | None = None,
        tenants: Tenants | None = None,
    ) -> None:
        if metadata_limit_bytes < METADATA_BYTES + key_bytes_max:
            raise ConfigError(
                f"metadata_limit_bytes = {metadata_limit_bytes}: must be at least "
                f"{METADATA_BYTES + key_bytes_max}, the cost of one object"
            )
        self.arena = arena
        self.bucket_count = bucket_count
        self.hot_bucket = bucket_count
        """A pseudo bucket for hot copies of other nodes' values. It is never open."""
        self.buckets: set[int] = set()
        """The buckets that are open, or will be once their ``backlog`` jobs have completed."""
        self.recovered_buckets: dict[int, int] = {}
        """The buckets that were opened with their dormant values, and the number of those."""
        self.backlog = BucketBacklog()
        self.metadata_limit_bytes = metadata_limit_bytes
        self._size = arena.size & -GRANULE
        self._backed = self._keeper = 0
        self.value_bytes_max = min(value_bytes_max, self._size - HEADER_BYTES)
        sizes = self._size, metadata_limit_bytes, bucket_count, key_bytes_max, self.value_bytes_max
        self._open((*sizes, round(hard_pin_quota * 1e6), index_bytes // METADATA_BYTES))
        if lineage:
            self.dormant = DormantValues(self._call, lineage, bucket_count)
        if self.dormant and earlier:
            pages = arena.reserve
            # Adoption copies values out of regions that old clients still view, which needs
            # additional pages.
            if stale_mapped_bytes := sum(length for _, length in earlier.lent):
                pages.reach(min(pages.size, pages.taken + stale_mapped_bytes))
            self._extend(pages.taken)
            self._call("set_tenants", _shares_of(tenants or Tenants()), b"")
            self.dormant.adopt(earlier)
        self.take_pages()
        self.recoveries = [self.dormant.recovery] if self.dormant else []
        if tier:
            self.add_tier(tier)

    def add_tier(self, options: TierOptions) -> None:
        """Gives the store its disk, before any bucket is opened."""
        self.tier = Tier(self._call, options, self._size)
        # The disk recovers first, since recovering a value in memory checks its disk block.
        self.recoveries.insert(0, self.tier.recovery)

    def _open(self, options: tuple[int, ...]) -> None:
        arena = self.arena
        index = memoryview(arena.map_index(self._call("index_bytes", options)))
        self._mapped = [index, arena.view[:]]
        self._index = address_of(index)
        place = arena.address, self._index, arena.fd, arena.index_place[0]
        self.address = self._call("open", options, *place)
        if not self.address:
            raise ConfigError(f"{arena.path.parent} has no space for the node's index: {WAY_OUT}")
        _stores.add(self)

    def _call(self, name: str, *arguments: object) -> Any:
        function, decode = _bindings[name]
        return decode(function(self.address, encode(arguments)))

    def publish(self) -> None:
        """Lets local clients read the shared index directly, within the serving deadlines."""
        self._keeper = self._keeper or lib.p2pkv_index_publish(self._index)
        if not self._keeper:
            raise ConfigError(f"published_index = true: {os.strerror(ffi.errno)}")

    def withdraw(self) -> None:
        """Undoes ``publish``, so that other processes have to query the node again."""
        keeper, self._keeper = self._keeper, 0
        if keeper and self.address:
            lib.p2pkv_index_withdraw(keeper)

    def close(self) -> None:
        """Closes the store. It may be called more than once.

        Call it after all native threads have stopped using the store, and before the arena is
        closed.
        """
        if self.address:
            self.backlog.abandon()
            self.withdraw()
            if self.tier:
                self.tier.close()
            address, self.address = self.address, 0
            _bindings["close"][0](address, encode(()))
            self._mapped.clear()

    __del__ = close

    # -- housekeeping

    def take_pages(self, more_bytes: int = 0) -> int:
        """Grows the arena's page-backed part to ``more_bytes`` beyond the memory in use.

        Blocks until the pages are allocated, unless the host is short of memory. Returns the size
        of that part.
        """
        if self._backed < self._size:
            pages = self.arena.reserve
            if pages.short:
                pages.retry()
            else:
                pages.reach(min(pages.size, self._call("tail") + more_bytes))
            taken = pages.taken
            if taken > self._backed:
                self.arena.publish_taken(taken)
            self._backed = self._extend(taken)
        return self._backed

    def _extend(self, taken: int) -> int:
        """Lets the store use the first ``taken`` bytes, and returns how many it uses."""
        growing = taken < self._size and not self.arena.reserve.short
        return int(self._call("extend", taken, int(growing)))

    def awaits(self, more_bytes: int) -> bool:
        """Returns True if allocating ``more_bytes`` now would block too long on arena growth."""
        pages = self.arena.reserve
        return self._backed < self._size and pages.awaits(self._call("tail") + more_bytes)

    def reap(self, now: int, kept_ns: int = 0) -> int:
        """Does one round of background housekeeping, and returns the number of objects expired.

        An object is removed only when it has been expired for ``kept_ns``.
        """
        self.take_pages()
        if self.tier:
            self.tier.disk.metrics()  # This call logs a failure of the disk.
        return int(self._call("tidy", TIDY_STEPS, max(0, now - kept_ns), now))

    def stats(self) -> StoreStats:
        stats: StoreStats = self._call("stats")
        return stats

    def curve(self, now: int) -> MissRatioCurve:
        return MissRatioCurve.of(array("d", self._call("demand", now)))

    def validate(self) -> None:
        """Raises AssertionError if index, extents, rings and metrics disagree. It is for tests."""
        wrong = self._call("audit")
        assert wrong is None, f"does not hold: {wrong.decode()}"

    # -- tenants

    def set_tenants(self, tenants: Tenants) -> None:
        """Applies the tenants' shares. Removed tenants' values are rejected and erased."""
        self._call("set_tenants", _shares_of(tenants), b"".join(tenants.removed))
        if softened := self._call("soften_pins"):
            log.warning(
                "%d pinned values can now be evicted, because the tenants' new shares leave them "
                "no room; raise their owner's --memory-min or --memory-max",
                softened,
            )
        self.tenants = tenants
        if self.tier:
            self.tier.set_tenants(tenants)

    @property
    def erasing(self) -> bool:
        """True while values of removed tenants may be left in memory."""
        return bool(self.tenants.removed and self._call("erasing"))

    def erase(self) -> bool:
        """Erases values of removed tenants for some milliseconds. Returns ``erasing``."""
        return bool(self.tenants.removed and self._call("erase"))

    def accounts(self, slots: Sequence[int]) -> list[Account]:
        """Returns the quota counters of each tenant slot. Slot 0 belongs to the cluster key."""
        accounts: list[Account] = self._call("accounts", slots)
        return accounts

    def all_accounts(self) -> list[Account]:
        """Returns the quota counters of all tenant slots, including unused ones."""
        return self.accounts(list(range(TENANTS_MAX + 1)))

    def share_limits(self) -> list[ShareLimits]:
        """Returns the limits of the cluster key and of each known tenant."""
        rows: list[ShareLimits] = self._call("share_limits")
        return rows

    def bucket_usage(self) -> list[BucketUsage]:
        """Returns a row for each open bucket and each tenant that has values in its memory.

        The time does not depend on the number of values.
        """
        rows: list[BucketUsage] = self._call("bucket_usage")
        return rows

    def memory_for(self, slot: int) -> tuple[int, int]:
        """Returns a tenant's memory usage, and the usage at which eviction would begin."""
        used, most = self._call("memory_for", slot)
        return used, most

    def touch(self, spans: Sequence[TouchSpan], engine: int, now: int) -> bytes:
        """Updates the blocks' eviction order (see ``wire.Touch``). Returns ``Touched.found``."""
        return bytes(self._call("touch", now, engine, spans))

    # -- buckets

    def open_bucket(self, bucket: int, epoch: int = 0) -> None:
        """Opens a bucket. Raises ValueError if it is open already.

        The bucket is not marked as the only copy and has no serving deadline. It is empty, except
        for the dormant values that ``recovery`` lets it inherit.
        """
        if bucket in self.buckets or not 0 <= bucket < self.bucket_count:
            raise ValueError(f"bucket {bucket} is open already, or there is no such bucket")
        self.buckets.add(bucket)
        for recovery in self.recoveries:
            for other in recovery.take_incomparable():
                self.backlog.add(other, recovery.drop(other))
        self.backlog.add(bucket, self._jobs.open(bucket, epoch))

    def keep_write_once(self, bucket: int, epoch: int) -> None:
        """Resets an open bucket in ``epoch``, with only its write-once values."""
        self._call("announce_close", bucket)
        self.backlog.add(bucket, self._jobs.keep_write_once(bucket, epoch))

    def carry_over(
        self, kept: Container[int], former: Lineage, present: Lineage, epoch: int
    ) -> None:
        """Migrates the disk from etcd's ``former`` to its ``present`` history (take-over).

        Only the write-once values of the ``kept`` buckets remain, and they count as served in
        ``epoch``. The call blocks, and no bucket may be open.
        """
        for _ in self._jobs.carry_over(kept, former, present, epoch):
            pass

    def note_epoch(self, bucket: int, epoch: int) -> None:
        """Records that this node serves the bucket in ``epoch``, and has all earlier writes."""
        for recovery in self.recoveries:
            recovery.note_epoch(bucket, epoch)
        if epoch and self.tier and self.tier.disk.count_pinned(bucket):
            self.tier.recover_pins(bucket)

    def expect_inheritance(self, boot: int) -> None:
        """Records at shutdown that the planner may still reset closed buckets on ``boot``."""
        for bucket in set(range(self.bucket_count)) - self.buckets:
            for recovery in self.recoveries:
                recovery.expect_inheritance(bucket, boot)

    def learned(self, bucket: int) -> None:
        """Serves or drops the dormant values that the bucket's snapshot has left unverified."""
        self.backlog.add(bucket, self._jobs.learned(bucket))

    def tombstones(self, bucket: int) -> Tombstones | None:
        """Returns the bucket's tombstones, or None if it has no complete record of changed keys."""
        tombstones: Tombstones | None = self._call("tombstones", bucket)
        return tombstones

    def set_tombstones(self, bucket: int, tombstones: Tombstones) -> None:
        self._call("set_tombstones", bucket, tombstones.since, tombstones.bits)

    def drop_bucket(self, bucket: int) -> int:
        """Forgets the bucket, aborts its allocations, and returns how many objects that frees."""
        if bucket not in self.buckets:
            return 0
        self.buckets.remove(bucket)
        keep, summary = self.keeps_dropped and self.dormant is not None, self.summary(bucket)
        self._call("announce_close", bucket)
        self.backlog.add(bucket, self._jobs.close(bucket, keep))
        return summary.objects if summary and not keep else 0

    @property
    def _jobs(self) -> BucketJobs:
        return BucketJobs(
            self._call, self.recoveries, self.tier, self.dormant is not None, self.recovered_buckets
        )

    def set_serving_deadlines(self, untils: array[int], first: int = 0) -> None:
        """Sets the serving deadlines of the buckets from ``first`` on, from an ``array("Q")``.

        No other node serves a bucket before its deadline.
        """
        self._call("set_serving_deadlines", first, untils.tobytes())

    def clear_serving_deadline(self, bucket: int) -> None:
        """Stops serving the bucket. No thread commits to it once this returns.

        Call this before any other node may serve the bucket.
        """
        self.set_serving_deadlines(array("Q", [0]), bucket)

    def set_alone(self, bucket: int, epoch: int) -> None:
        """Lets native threads commit to this unreplicated bucket without a log, in ``epoch``.

        An ``epoch`` of 0 revokes that. The change is in effect for all threads when this returns.
        """
        self._call("set_alone", bucket, int(epoch))

    def summary(self, bucket: int) -> Summary | None:
        """Returns the summary of the bucket, or None if it is not open."""
        summary: Summary | None = self._call("summary", bucket)
        return summary

    def take_carried(self) -> dict[int, Carried]:
        """Returns the load of each open bucket since the last call."""
        buckets = list(self.buckets)
        return dict(zip(buckets, self._call("take_carried", buckets), strict=True))

    def take_hot_carried(self) -> Carried:
        """Returns the load on hot keys since the last call, as primary or as copy holder."""
        carried: Carried = self._call("take_carried", [self.hot_bucket])[0]
        return carried

    def take_reads(self) -> tuple[int, list[Object | None]]:
        """Returns how many values were sent since the last call, and a uniform sample of them.

        The sample has None for each object that is gone.
        """
        reads, sample = self._call("take_reads")
        return reads, sample

    def take_changes(self, bucket: int, *, watch: bool) -> list[bytes] | None:
        """Returns the keys changed since the last call with ``watch``, possibly with duplicates.

        An empty key means that any key on disk may have gone. Returns None if there were too many
        changes to keep, or if the bucket is not open.
        """
        keys: list[bytes] | None = self._call("take_changes", bucket, int(watch))
        return keys

    def take_uses(self, most: int) -> list[tuple[int, bytes]]:
        """Returns up to ``most`` (bucket, key) pairs of objects used since they were last reported.

        Buckets without other replicas are skipped. Each call resumes the previous call's scan.
        """
        return self._call("take_uses", most) or []

    def obstacles(self, size: int, key_bytes: int, now: int, slot: int = 0) -> OomCause:
        """Returns what prevents such a value from fitting, or nothing if eviction suffices."""
        return OomCause(self._call("obstacles", slot, size, key_bytes, now))

    def cold_bytes(self, slot: int = 0) -> int:
        """Returns how many bytes a tenant can store without evicting a value that was read."""
        return int(self._call("cold_bytes", slot))

    def take_losses(self) -> list[Loss]:
        """Returns the objects that were evicted or found corrupt since the last call.

        Buckets of which this node has the only copy are left out.
        """
        return self._call("take_losses") or []

    def removals(self, since: int | None, most: int, slot: int = 0) -> Removed:
        """Returns the hashes of a tenant's keys that were removed from position ``since`` on.

        Keys that were dropped with their bucket are left out. Recording begins with the first call.
        """
        removed: Removed = self._call("removals", ALL if since is None else since, most, slot)
        return removed

    def sort(self, bucket: int, steps: int) -> bool:
        """Sorts up to ``steps`` new keys, and returns True if no unsorted key is left.

        Calling this repeatedly avoids a long pause in ``objects``, which sorts all remaining keys.
        """
        return bool(self._call("sort", bucket, steps))

    def unsorted(self, bucket: int) -> int:
        """Returns how many keys the bucket's next listing has to sort."""
        return int(self._call("unsorted", bucket))

    def sorting(self, bucket: int) -> Iterator[None]:
        """Sorts all new keys in steps, and yields between them.

        Concurrent puts could keep this running forever. So after sorting twice the bucket's initial
        key count, the step size grows until sorting outpaces the puts.
        """
        summary, steps = self.summary(bucket), SORT_STEPS
        left = 2 * summary.objects if summary else 0
        while not self.sort(bucket, steps):
            left -= steps
            steps += 64 * (left < 0)
            yield

    def with_hashes(self, bucket: int, hashes: Iterable[int], now: int) -> list[Object]:
        """Returns the bucket's objects whose keys have these hashes, in key order."""
        found = filter(None, self._call("with_hashes", bucket, now, list(hashes)))
        return sorted(found, key=lambda item: item.key)

    def objects(
        self,
        bucket: int,
        now: int,
        *,
        prefix: bytes | None = None,
        after: bytes = b"",
        limit: int = ALL,
    ) -> list[Object]:
        """Returns up to ``limit`` objects in key order, starting after the key ``after``.

        If ``prefix`` is given, only matching keys are included (see ``tenants.in_range``).
        """
        found: list[Object] = self._call(
            "objects", bucket, prefix or b"", b"", after, limit, now, int(prefix is None)
        )
        return found

    def listing(
        self, bucket: int, now: int, prefix: bytes, after: bytes, limit: int
    ) -> tuple[list[bytes], list[int]]:
        """Returns the keys and the sizes of ``objects``, without reading the values' headers."""
        keys, sizes = self._call("listing", bucket, prefix, b"", after, limit, now, 0)
        return keys, sizes

    def prune(
        self, first: int, prefix: bytes, now: int, *, for_deletion: bool
    ) -> tuple[int, int, int]:
        """Examines some buckets from ``first`` on, as ``p2pkv_prune`` says.

        Returns the next bucket, and the sets ``empty`` and ``served``, with a bit for each bucket.
        """
        end, empty, served = self._call("prune", first, prefix, b"", int(for_deletion), now)
        return end, buckets_in(empty), buckets_in(served)

    def sum(self, totals: int, position: int, now: int) -> int:
        """Adds some values to the native totals at this address, for ``totals.Totals``."""
        return int(self._call("sum", totals, position, now))

    def hard_pins(self, bucket: int) -> int:
        """Returns how many values of the bucket have a hard pin, or one from ``pin()``."""
        return int(self._call("hard_pins", bucket))

    def hard_pinned(
        self, bucket: int, now: int, after: bytes, limit: int
    ) -> tuple[list[Object], bytes]:
        """Returns the hard-pinned ones among ``objects``, and the last key of all, if any."""
        found, last = self._call("hard_pinned", bucket, b"", b"", after, limit, now, 1)
        return found, b"".join(last)

    def delete_range(
        self, bucket: int, prefix: bytes, now: int, *, last: bytes = b"", limit: int = ALL
    ) -> tuple[int, bool]:
        """Deletes up to ``limit`` keys that match ``prefix`` and do not sort after ``last``.

        The order is unspecified. Returns the number deleted, and whether more may remain. With a
        limit, the call also stops after skipping a few thousand non-matching keys, so it may delete
        none.
        """
        count, more = self._call("delete_range", bucket, prefix, last, limit, now)
        return count, bool(more)

    # -- putting

    def reserve(
        self, least: int, most: int, now: int, *, evict: bool = True, slot: int = 0
    ) -> Reservation:
        """Reserves ``least`` to ``most`` bytes for a client's next puts. Size 0 means failure."""
        self.take_pages(min(most, self._size // 16))
        reservation: Reservation = self._call("reserve", slot, least, most, int(evict), now)
        return reservation

    def unreserve(self, reservation: Reservation) -> None:
        """Frees what is left of the reservation. It may be called more than once."""
        self._call("unreserve", reservation)
        reservation.ref = reservation.start = reservation.size = 0

    def allocate_batch(
        self,
        buckets: Sequence[int],
        keys: Sequence[bytes],
        sizes: Sequence[int],
        now: int,
        *,
        flags: int = 0,
        ttl_ms: int = 0,
        soft_pin_s: int = 0,
        hold: bool = False,
        within: Reservation | None = None,
    ) -> list[Object | Status]:
        """Returns for each key an object to commit or abort, or else the final status of its put.

        With ``within``, the values are placed consecutively in that reservation, which shrinks
        accordingly.
        """
        rows = list(zip(buckets, keys, sizes, strict=True))
        options = flags, ttl_ms, soft_pin_s
        how = now, int(hold), int(within is not None), *options, within or (0, 0, 0)
        if within is None:
            return self.with_pages(
                sizes, lambda items: self._call("allocate", *how, [rows[i] for i in items])[0]
            )
        done: tuple[list[Object | Status], list[int]] = self._call("allocate", *how, rows)
        made, (within.ref, within.start, within.size) = done
        return made

    def with_pages(
        self, sizes: Sequence[int], allocate: Callable[[list[int]], list[Object | Status]]
    ) -> list[Object | Status]:
        """Calls ``allocate`` with indexes into ``sizes``, growing the arena first if necessary.

        Other threads may consume the new pages. The arena then grows again, and the STALLED
        allocations are retried. Returns one result per size.
        """
        if self._backed >= self._size:
            return allocate(list(range(len(sizes))))
        made: list[Object | Status] = [Status.STALLED] * len(sizes)
        tried = None
        while left := [i for i, item in enumerate(made) if item is Status.STALLED]:
            self.take_pages(sum(extent_bytes(sizes[i]) for i in left))
            if tried == self._backed:
                break
            tried = self._backed
            for i, result in zip(left, allocate(left), strict=True):
                made[i] = result
        return made

    def write(self, offset: int, value: Buffer | Parts) -> None:
        """Copies a value, which may be in parts, into the arena."""
        for part in value if isinstance(value, tuple) else (value,):
            self.arena.write(offset, part)
            offset += len(part)

    def note_progress(self, items: Iterable[Object], at: int) -> None:
        """Records that these allocations are still being filled, so that puts wait for them."""
        self._call("note_progress", at, [item.ref for item in items])

    def seal_batch(self, items: Iterable[Object]) -> None:
        """Declares that the objects' bytes are complete, while their commit waits for other copies.

        For an object that is already committed, this only sets the checksum.
        """
        self._call("seal", [(item.ref, item.checksum) for item in items])

    def commit_batch(
        self, items: Iterable[Object], now: int, *, copied: bool = False
    ) -> list[Status]:
        """Makes the objects visible in order, and returns a status for each.

        The status is CONFLICT for an object that is not, or no longer, allocated. Set ``copied``
        for objects from another node's bucket transfer, so that they keep their age.
        """
        rows = [(item.ref, item.stamp, item.checksum) for item in items]
        statuses: list[Status] = self._call("commit", now, int(copied), rows)
        return statuses

    def abort_batch(self, items: Iterable[Object]) -> int:
        """Frees the objects that are still uncommitted, and returns how many there were."""
        return sum(self._call("abort", [item.ref for item in items]))

    # -- reading

    def find_batch(
        self,
        buckets: Sequence[int],
        keys: Sequence[bytes],
        now: int,
        *,
        use: bool = False,
        hold: bool = False,
    ) -> list[Object | None]:
        """Returns the object of each key, or None for a miss.

        With ``use``, eviction and the metrics count a read. With ``hold``, the caller gets a
        reference to each object, and must release it.
        """
        rows = list(zip(buckets, keys, strict=True))
        found: list[Object | None] = self._call("find", now, int(use), int(hold), rows)
        return found

    def find(self, bucket: int, key: bytes, now: int) -> Object | None:
        return self.find_batch((bucket,), (key,), now)[0]

    def presence(
        self, buckets: Sequence[int], keys: Sequence[bytes], now: int, *, use: bool = False
    ) -> list[Presence | None]:
        """Returns what is known of each key's value, in memory or on disk, or None for a miss.

        ``use`` says that the value is about to be read, so eviction should spare it.
        """
        rows = list(zip(buckets, keys, strict=True))
        found: list[Presence | None] = self._call("presence", now, int(use), rows)
        return found

    def history(self, bucket: int, key: bytes, now: int) -> KeyAges | None:
        """Returns when the key was written, read and removed.

        Returns None if the key is neither stored nor in the removal history, which covers the last
        few tens of thousands of keys.
        """
        history: KeyAges | None = self._call("history", now, (bucket, key))
        return history

    def state_of(self, item: Object) -> ObjectState:
        return ObjectState(self._call("state", item.ref))

    def acquire_batch(self, items: Iterable[Object]) -> list[Object | None]:
        """Acquires a reference to each object, and returns its current state, or None if it is
        gone."""
        held: list[Object | None] = self._call("hold", [item.ref for item in items])
        return held

    def release_batch(self, items: Iterable[Object]) -> None:
        """Releases one reference to each object. Thread-safe, and allowed even after ``close``.

        If an object had no reference, it raises ValueError after releasing the others.
        """
        if self.address and not all(self._call("release", [item.ref for item in items])):
            raise ValueError("an object was released that is not held")

    def value(self, item: Object) -> memoryview:
        """Returns a zero-copy view of the value of an allocated or referenced object."""
        return self.arena.view[item.offset : item.offset + item.size]

    def corrupt_among(self, items: Iterable[Object]) -> list[Object]:
        """Returns those of the allocated or referenced objects whose bytes fail their checksums."""
        summed = [item for item in items if item.checksum]
        found = checksums_of([self.value(item) for item in summed])
        return [item for item, real in zip(summed, found, strict=True) if item.checksum != real]

    # -- hot copies

    def hot_capacity(self) -> int:
        """Returns the size in bytes of the largest extent that a new hot copy may take now."""
        return int(self._call("hot_capacity"))

    def renew(self, ends: Mapping[Object, int]) -> list[int | None]:
        """Extends the lease of each hot copy to the given time.

        Returns for each copy its reads since the last call, or None if it is gone.
        """
        return list(self._call("renew", [(item.ref, end) for item, end in ends.items()]))

    def set_hot_leased(self, keys: Iterable[bytes]) -> None:
        """Sets the keys that have hot copies on other nodes.

        Once this returns, no native thread starts a write to these keys.
        """
        self._call("set_hot_leased", [(0, key) for key in keys])

    # -- changing what is committed

    def delete_batch(self, buckets: Sequence[int], keys: Sequence[bytes], now: int) -> list[Status]:
        """Deletes the keys, and returns OK or MISS for each."""
        statuses: list[Status] = self._call("delete", now, list(zip(buckets, keys, strict=True)))
        return statuses

    def remove_batch(self, items: Iterable[Object], reason: RemovalReason) -> int:
        """Removes the objects that are still there, and returns how many there were.

        Only removals with the reason CORRUPT are reported by ``take_losses``.
        """
        return int(self._call("remove", reason, [item.ref for item in items]).count(Status.OK))

    def expire_batch(
        self, buckets: Sequence[int], keys: Sequence[bytes], ttl_ns: int, now: int
    ) -> list[Status]:
        """Sets each key's time to live (0 for no expiry). Returns OK or MISS per key."""
        rows = list(zip(buckets, keys, strict=True))
        expires = now + ttl_ns if ttl_ns else 0
        statuses: list[Status] = self._call("expire", max(0, now), expires, rows)
        return statuses

    def restamp(self, item: Object, stamp: int) -> None:
        """Gives the object a new stamp, because the same value was written again."""
        self._call("restamp", item.ref, stamp)

    def repin(self, item: Object, *, add: int = 0, remove: int = 0) -> Status:
        """Adds and removes pin flags of the object. Returns OK, MISS or QUOTA.

        Add DECIDED too for the copy of an acknowledged pin, which may exceed the quota.
        """
        return Status(self._call("repin", item.ref, add, remove))
