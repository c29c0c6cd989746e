"""Python bindings for the disk tier's store of *blocks*, the on-disk copies of values.

``_native/disk/disk_api.h`` documents each call's guarantees. Times are nanoseconds of
``clock.monotonic``. Calls are thread-safe and release the GIL.
"""

from __future__ import annotations

import enum
import logging
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from errno import ETIMEDOUT
from typing import TYPE_CHECKING, Any, Final

import msgspec
from xxhash import xxh3_64_intdigest

from p2pkv._native.library import array_of, ffi, lib
from p2pkv.errors import InvalidArgument

if TYPE_CHECKING:
    from typing_extensions import Buffer

log = logging.getLogger("p2pkv.node")

_ALL_CHAINS: Final = range((1 << 32) - 1)
NOTE_BYTES: Final[int] = lib.P2PKV_DISK_NOTE
DEVICES_MAX: Final[int] = lib.P2PKV_DISK_DEVICES
ANY_STAMP: Final = (1 << 64) - 1


class Shape(msgspec.Struct, frozen=True):
    """Describes how the disk's files are laid out."""

    buckets: int
    devices: int
    segments: int
    segment_bytes: int
    segment_blocks: int


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes a block, without its value."""

    key: bytes
    bucket: int
    stamp: int
    size: int
    flags: int = 0
    expires_at: int = 0
    position: int = 0

    @property
    def segment(self) -> int:
        """Returns the serial number of the segment in which the block was found."""
        return self.position >> 16


class WriteOutcome(enum.IntEnum):
    """The result of a write. ``enum p2pkv_disk_answer`` explains the cases."""

    BEGUN = 0
    PRESENT = 1
    BUSY = 2
    OVER_BUDGET = 3
    TOO_LARGE = 4
    OFF = 5


class DiskMetrics(msgspec.Struct, frozen=True):
    """A disk's metrics. The first four are gauges, and the counters start at 0 when it opens."""

    blocks: int
    value_bytes: int
    index_bytes: int
    queued_bytes: int
    """The bytes of pending reads."""
    written_blocks: int
    written_bytes: int
    rewritten: int
    """The number of blocks in use that were rewritten, to survive their segment's eviction."""
    read_blocks: int
    read_bytes: int
    reads: int
    """The number of device reads, after adjacent reads were merged."""
    syncs: int
    evicted: int
    voided: int
    """The number of invalidated blocks."""
    corrupt: int
    refused_busy: int
    refused_budget: int
    refused_size: int
    dirty_dropped: int
    """The number of buckets that dropped blocks because a host crash may have undone changes."""
    error: int
    """The errno that disabled the disk, or 0 while it works."""
    unrecorded: bool
    """True if the disk's failure could not be persisted anywhere.

    A restart may then find stale blocks that were invalidated after the failure.
    """
    uring: bool
    full: bool
    """True if a drive is full, so that writes wait or the tier holds less than its limit."""


class Losses(msgspec.Struct, frozen=True):
    """What was dropped when the disk was opened, by cause. The first four fields count blocks."""

    unsynced: int
    """Blocks being written, or in a bucket being changed, when the page cache was lost."""
    expired: int
    unindexed: int
    """The oldest blocks, which did not fit within the index's memory limit."""
    damaged: int
    """Blocks whose segment footer, or whose bucket's page in the marks file, fails its checksum."""
    damaged_marks: int
    """This many words of the live bitmap, or amendments, are damaged or missing. Their blocks
    cannot be counted."""
    no_header: bool
    """The marks file has no valid header, as is also true of a new disk."""
    failed: bool
    """A persisted failure marker shows that the disk failed in an earlier run."""


class Disk:
    """An open disk tier, created by ``folders.open_disk``.

    ``options`` has the fields of ``struct p2pkv_disk_options``. ``release`` is called after
    ``close``, to free the files and locks.
    """

    def __init__(
        self,
        name: str,
        shape: Shape,
        options: Mapping[str, Any],
        release: Callable[[], None],
        disk_id: str = "",
    ) -> None:
        self.name = name
        self.id = disk_id
        self.shape = shape
        self._release = release
        self._reported = (0, False)
        self._reported_size = self._reported_full = False
        self._options = options  # The native code keeps pointers into these options.
        fields = {"shape": msgspec.structs.asdict(shape), **options}
        self._disk = lib.p2pkv_disk_open(ffi.new("struct p2pkv_disk_options *", fields))
        if not self._disk:
            release()
            raise InvalidArgument(f"{name}: {shape} is impossible, or needs too much memory")

    @property
    def address(self) -> int:
        """Returns the address of the ``struct p2pkv_disk``."""
        return int(ffi.cast("uintptr_t", self._disk))

    def close(self) -> None:
        """Flushes, syncs and closes the disk.

        No other call may be in flight, and later calls raise TypeError.
        """
        disk, self._disk = self._disk, None
        if disk is not None:
            lib.p2pkv_disk_close(disk)
            self._release()

    def work(self, now: int) -> None:
        """Does the work of the background threads, for a disk that was opened without them."""
        lib.p2pkv_disk_work(self._disk, now)

    # -- blocks

    def find(self, bucket: int, key: bytes, now: int) -> Block | None:
        """Returns the key's block, or None. Uses only the in-memory index, and does no I/O."""
        found = ffi.new("struct p2pkv_block *", self._fields(Block(key, bucket, 0, 0)))
        if not lib.p2pkv_disk_find(self._disk, found, now):
            return None
        return Block(key, *(getattr(found, name) for name in Block.__struct_fields__[1:]))

    def write(
        self, block: Block, value: Buffer, now: int, checksum: int = 0, *, moved: bool = False
    ) -> WriteOutcome:
        """Buffers the value for an asynchronous write.

        Set ``moved`` for a block from a bucket transfer, which is exempt from the daily write
        budget.
        """
        source = _memory(value, block, writable=False)
        fields = self._fields(block) | {"checksum": checksum, "moved": moved}
        new_block = ffi.new("struct p2pkv_block *", fields)
        response = WriteOutcome(lib.p2pkv_disk_begin(self._disk, new_block, now))
        if response is WriteOutcome.BEGUN:
            lib.p2pkv_disk_fill(self._disk, new_block, source)
        return response

    def set_expiry(self, bucket: int, key: bytes, expires_at: int, now: int) -> bool:
        """Changes the expiry of the key's block. Returns False if there is none afterwards."""
        fields = self._fields(Block(key, bucket, 0, 0, expires_at=expires_at))
        block = ffi.new("struct p2pkv_block *", fields)
        return bool(lib.p2pkv_disk_set_expiry(self._disk, block, now))

    def takes(self, key: bytes, size: int) -> bool:
        """Returns True if the disk will accept such a block, once it is not busy."""
        return bool(lib.p2pkv_disk_takes(self._disk, key, len(key), size))

    def is_busy(self, now: int) -> bool:
        """Returns True if a burst of writes should wait for the drives."""
        return bool(lib.p2pkv_disk_is_busy(self._disk, now))

    def keep_blocks(self, now: int) -> None:
        """Makes the next writes fill the ring's gaps before they evict blocks of held buckets."""
        lib.p2pkv_disk_keep_blocks(self._disk, now)

    def flush(self) -> None:
        """Waits until all blocks written so far would survive a process crash."""
        lib.p2pkv_disk_flush(self._disk)

    @property
    def end(self) -> int:
        """A position that is after all blocks written so far."""
        return int(lib.p2pkv_disk_end(self._disk))

    def persist(self, end: int) -> bool:
        """Has the blocks before this position synced, and returns True once that has ended."""
        return bool(lib.p2pkv_disk_persist(self._disk, end))

    def read(self, blocks: Sequence[Block], targets: Sequence[Buffer]) -> list[int | None]:
        """Reads the blocks into the targets, and waits for that.

        Returns each value's checksum, or None if its block is gone or corrupt.
        """
        fields = [
            {"block": self._fields(block), "target": _memory(target, block, writable=True)}
            for block, target in zip(blocks, targets, strict=True)
        ]
        reads = ffi.new("struct p2pkv_disk_read[]", fields)
        lib.p2pkv_disk_read_now(self._disk, reads, len(reads))
        return [r.block.checksum if r.status == lib.P2PKV_READ_OK else None for r in reads]

    def estimate_ns(self, nbytes: int) -> int:
        """Returns how long a read of ``nbytes`` would take if it were queued now."""
        return int(lib.p2pkv_disk_estimate(self._disk, nbytes))

    # -- invalidating

    def invalidate(self, bucket: int, key: bytes) -> bool:
        """Invalidates the key's block. Returns True if there was one."""
        return bool(lib.p2pkv_disk_invalidate(self._disk, self._checked(bucket), key, len(key)))

    def invalidate_range(
        self, bucket: int, prefix: bytes, last: bytes = b"", stamp: int = ANY_STAMP
    ) -> None:
        """Invalidates the blocks with this prefix, a key <= ``last`` and a stamp <= ``stamp``."""
        lib.p2pkv_disk_invalidate_range(
            self._disk, self._checked(bucket), _range(prefix, last), stamp
        )

    def drop(self, bucket: int) -> None:
        """Invalidates all blocks of the bucket, and clears its note."""
        lib.p2pkv_disk_drop(self._disk, self._checked(bucket))

    @property
    def settled(self) -> bool:
        return bool(lib.p2pkv_disk_is_settled(self._disk))

    def settle(self) -> None:
        """Waits until all invalidations and bucket notes so far would survive a power loss."""
        lib.p2pkv_disk_settle(self._disk)

    @property
    def pending_sync(self) -> int:
        """The number of the sync that ``settle`` would wait for, or 0."""
        return int(lib.p2pkv_disk_pending_sync(self._disk))

    def needed_sync(self, bucket: int, key: bytes) -> int:
        """Returns the number of the sync that a committed put or delete must wait for, or 0."""
        bucket = self._checked(bucket)
        return int(lib.p2pkv_disk_needed_sync(self._disk, bucket, xxh3_64_intdigest(key)))

    def begin_sync(self, bucket: int) -> int:
        """Begins the sync that settles the bucket's changes so far, and returns its number."""
        return int(lib.p2pkv_disk_begin_bucket_sync(self._disk, self._checked(bucket)))

    def is_synced(self, sync: int) -> bool:
        return bool(lib.p2pkv_disk_is_synced(self._disk, sync))

    def await_sync(self, sync: int) -> None:
        lib.p2pkv_disk_await_sync(self._disk, sync)

    def await_witness(self, awaited: bool) -> None:
        """Declares whether an external *witness* (etcd) will record a failure of this disk.

        If so, and no local file could record the failure, ``settle`` blocks until ``witnessed``.
        """
        lib.p2pkv_disk_await_witness(self._disk, awaited)

    def await_failure(self) -> bool:
        """Blocks until the disk fails (True), or ``await_witness(False)`` is called (False)."""
        return bool(lib.p2pkv_disk_await_failure(self._disk))

    def witnessed(self) -> None:
        """Reports that etcd has recorded the failure, so no restart will reuse these blocks."""
        lib.p2pkv_disk_witnessed(self._disk)

    # -- tenants

    def set_share(self, slot: int, least: float, most: float) -> None:
        """Sets a tenant's guaranteed (``least``) and maximum (``most``) fraction of the disk.

        If ``most`` is 0, the tenant's blocks are erased in the background, and new ones are
        rejected.
        """
        lib.p2pkv_disk_set_share(self._disk, slot, (round(least * 1e6), math.ceil(most * 1e6)))

    def tenant_bytes(self, slot: int) -> int:
        """Returns the tenant's disk usage, as charged against its shares."""
        return int(lib.p2pkv_disk_tenant_bytes(self._disk, slot))

    def tenant_bytes_in(self, bucket: int, slots: int) -> list[int]:
        """Returns the bytes that a bucket's blocks are charged to each of the first tenants."""
        charged = ffi.new("uint64_t[]", slots)
        lib.p2pkv_disk_tenant_bytes_in(self._disk, self._checked(bucket), charged, slots)
        return list(charged)

    def hold(self, bucket: int, held: bool) -> None:
        """Sets whether the node is a replica of the bucket. Tenant guarantees apply only then."""
        lib.p2pkv_disk_hold(self._disk, self._checked(bucket), held)

    # -- buckets

    def note(self, bucket: int) -> bytes:
        """Returns the bytes last stored with ``set_note``, padded with zeros."""
        native = lib.p2pkv_disk_bucket(self._disk, self._checked(bucket))
        return bytes(native.note)

    def set_note(self, bucket: int, note: bytes) -> None:
        """Stores a few bytes with the bucket. They are kept until the bucket is dropped."""
        if len(note) > NOTE_BYTES:
            raise InvalidArgument(f"note: {len(note)} bytes, must be at most {NOTE_BYTES}")
        lib.p2pkv_disk_set_note(self._disk, self._checked(bucket), note.ljust(NOTE_BYTES, b"\0"))

    def count(self, bucket: int) -> int:
        """Returns the number of the bucket's blocks, including expired ones."""
        return int(lib.p2pkv_disk_bucket(self._disk, self._checked(bucket)).blocks)

    def count_pinned(self, bucket: int) -> int:
        return int(lib.p2pkv_disk_bucket(self._disk, self._checked(bucket)).pinned_blocks)

    def held(self, buckets: Iterable[int]) -> tuple[int, int]:
        """Returns the number of blocks in these buckets, and the bytes of their values."""
        numbers = sorted(buckets)
        for extreme in numbers[:1] + numbers[-1:]:
            self._checked(extreme)
        sums = lib.p2pkv_disk_held(self._disk, numbers, len(numbers))
        return sums.blocks, sums.bytes

    def chains(self, bucket: int) -> int:
        """Returns the bucket's number of hash chains, the unit of incremental scans."""
        return int(lib.p2pkv_disk_chains(self._disk, self._checked(bucket)))

    def mark_unverified(self, bucket: int, chains: range = _ALL_CHAINS) -> None:
        """Hides the bucket's present blocks until ``confirm`` is called for them."""
        lib.p2pkv_disk_mark_unverified(self._disk, self._checked(bucket), chains.start, chains.stop)

    def count_unverified(self, bucket: int) -> int:
        return int(lib.p2pkv_disk_count_unverified(self._disk, self._checked(bucket)))

    def confirm(self, bucket: int, key: bytes, stamp: int, flags: int = 0) -> bool:
        """Unhides the key's block if it has this stamp and no expiry. Returns True if so.

        The block then has the pin of ``flags``.
        """
        block = ffi.new("struct p2pkv_block *", self._fields(Block(key, bucket, stamp, 0, flags)))
        return bool(lib.p2pkv_disk_confirm(self._disk, block))

    def drop_unverified(self, bucket: int, chains: range = _ALL_CHAINS) -> int:
        """Invalidates the bucket's blocks that are still hidden, and returns their number."""
        bucket = self._checked(bucket)
        return int(lib.p2pkv_disk_drop_unverified(self._disk, bucket, chains.start, chains.stop))

    def blocks(
        self, buckets: Iterable[int] | None, now: int, prefix: bytes = b"", last: bytes = b""
    ) -> Iterator[Block]:
        """Yields the blocks of these buckets, or of all buckets for None.

        Blocks are yielded oldest first within each bucket, or globally for None. A key that is
        written during the listing may appear twice. The call blocks for one small read per block
        whose key has the prefix's first path component. For several buckets, it reads all segment
        footers instead if that is cheaper.
        """
        keys = _range(prefix, last)
        numbers = range(self.shape.buckets) if buckets is None else set(map(self._checked, buckets))
        blocks = self.held(numbers)[0]
        if prefix and lib.p2pkv_disk_prefers_lists(self._disk, keys, blocks):
            yield from self._list_bucket(0, {"buckets": self._flags(numbers)}, keys, now)
            return
        if len(numbers) == 1 or (
            buckets is not None and not lib.p2pkv_disk_prefers_footers(self._disk, blocks)
        ):
            for bucket in numbers:
                yield from self._list_bucket(bucket, {}, keys, now)
            return
        wanted = self._flags(numbers)
        cursor = ffi.new("uint64_t *")
        while True:
            yield from _decoded(lib.p2pkv_disk_list(self._disk, wanted, keys, cursor, now))
            if not cursor[0]:
                return

    def blocks_from(self, position: int, bucket: int, now: int, prefix: bytes) -> list[Block]:
        """Returns the bucket's blocks with the prefix, without reading any before ``position``."""
        keys, selection = _range(prefix, b""), dict[str, Any]({"from": position})
        if prefix and lib.p2pkv_disk_prefers_lists(self._disk, keys, self.count(bucket)):
            selection["buckets"] = self._flags([bucket])
        return list(self._list_bucket(bucket, selection, keys, now))

    def most_with(self, prefix: bytes) -> int:
        """Returns an upper bound on the number of blocks with the prefix, without any I/O."""
        return int(lib.p2pkv_disk_most_in_range(self._disk, _range(prefix, b"")))

    def _flags(self, buckets: Iterable[int]) -> Any:
        """Returns a C array with a byte for each bucket, which is 1 for these."""
        flags = ffi.new("uint8_t[]", self.shape.buckets)
        for bucket in buckets:
            flags[bucket] = 1
        return flags

    def pinned_blocks(self, bucket: int, now: int) -> list[Block]:
        """Returns the bucket's hard-pinned blocks, without reading any other."""
        return list(self._list_bucket(bucket, {"only_pinned": True}, _range(b"", b""), now))

    def blocks_in_chains(self, bucket: int, chains: range, now: int) -> list[Block]:
        """Returns the blocks in some of the bucket's hash chains, which are a random sample."""
        selection = {"first_chain": chains.start, "end_chain": chains.stop}
        return list(self._list_bucket(bucket, selection, _range(b"", b""), now))

    def _list_bucket(
        self, bucket: int, selection: dict[str, Any], keys: Any, now: int
    ) -> Iterator[Block]:
        fields = {"bucket": self._checked(bucket), **selection}
        cursor = ffi.new("struct p2pkv_disk_cursor *", fields)
        try:
            while not cursor.is_done:
                yield from _decoded(lib.p2pkv_disk_list_bucket(self._disk, cursor, keys, now))
        finally:
            lib.p2pkv_disk_free(cursor.positions)

    # -- the whole disk

    def metrics(self) -> DiskMetrics:
        """Returns the metrics.

        It also logs, once each, a disk failure, a full drive, and a value too large for a segment.
        """
        native = lib.p2pkv_disk_metrics(self._disk)
        metrics = DiskMetrics(*(getattr(native, name) for name in DiskMetrics.__struct_fields__))
        if (state := (metrics.error, metrics.unrecorded)) > self._reported:
            self._reported = state
            forget = "run `p2pkv disk forget` so that old values cannot return, "
            log.error(
                "the disk tier in %s is off and its blocks are lost: %s. The node still serves "
                "from memory. Fix the drive, %sthen restart the node",
                self.name,
                "the drive hangs" if metrics.error == ETIMEDOUT else os.strerror(metrics.error),
                forget if metrics.unrecorded else "",
            )
        if metrics.full and not self._reported_full:
            log.warning(
                "a drive of the disk tier in %s is full, with %s of values in the tier. New blocks "
                "wait a minute for space, and then replace the oldest. Free space on the drive, or "
                "lower disk_limit",
                self.name,
                f"{metrics.value_bytes >> 20:,} MiB",
            )
        self._reported_full = metrics.full
        if metrics.refused_size and not self._reported_size:
            self._reported_size = True
            log.warning(
                "values that do not fit into %d KiB are not written to the disk in %s. A tier that "
                "is created with a disk_limit of 2GiB or more accepts up to 64 MiB",
                self.shape.segment_bytes >> 10,
                self.name,
            )
        return metrics

    @property
    def evicting(self) -> bool:
        """Returns True if new blocks evict older ones."""
        return bool(lib.p2pkv_disk_is_evicting(self._disk))

    def space(self) -> tuple[int, int, int]:
        """Returns the fields of ``struct p2pkv_disk_space``."""
        space = lib.p2pkv_disk_space(self._disk)
        return space.capacity_bytes, space.used_bytes, space.block_bytes_min

    def losses(self) -> Losses:
        native = lib.p2pkv_disk_losses(self._disk)
        return Losses(*(getattr(native, name) for name in Losses.__struct_fields__))

    def trim(self) -> None:
        """Returns the space of segments without valid blocks to the file system."""
        lib.p2pkv_disk_trim(self._disk)

    def _checked(self, bucket: int) -> int:
        if not 0 <= bucket < self.shape.buckets:
            raise InvalidArgument(f"bucket = {bucket}: must be below {self.shape.buckets}")
        return bucket

    def _fields(self, block: Block) -> dict[str, Any]:
        self._checked(block.bucket)
        key = {"key": ffi.from_buffer("uint8_t[]", block.key), "key_length": len(block.key)}
        return msgspec.structs.asdict(block) | key


def _memory(buffer: Buffer, block: Block, *, writable: bool) -> Any:
    memory = array_of(buffer, writable=writable)
    if len(memory) != block.size:
        raise InvalidArgument(f"a buffer of {len(memory)} bytes for a block of {block.size}")
    return memory


def _range(prefix: bytes, last: bytes) -> Any:
    keys = [ffi.from_buffer("uint8_t[]", key) for key in (prefix, last)]
    return ffi.new("struct p2pkv_disk_range *", [*keys, len(prefix), len(last)])


def _decoded(listing: Any) -> list[Block]:
    try:
        packed = ffi.buffer(listing.bytes, listing.length)
        return msgspec.msgpack.decode(packed, type=list[Block]) if listing.length else []
    finally:
        lib.p2pkv_disk_free(listing)
