"""Python's view of the blocks on disk; ``_native/disk/disk_api.h`` says what each call promises.

Times are nanoseconds of ``clock.monotonic``. Calls release the GIL, and any thread may make them.
"""

from __future__ import annotations

import enum
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from errno import ETIMEDOUT
from typing import TYPE_CHECKING, Any, Final

import msgspec

from p2pkv._native.library import ffi, lib
from p2pkv.errors import InvalidArgument

if TYPE_CHECKING:
    from typing_extensions import Buffer

log = logging.getLogger("p2pkv.node")

NOTE_BYTES: Final[int] = lib.P2PKV_DISK_NOTE
DEVICES_MAX: Final[int] = lib.P2PKV_DISK_DEVICES
ANY_STAMP: Final = (1 << 64) - 1


class Shape(msgspec.Struct, frozen=True):
    """How the files are laid out."""

    buckets: int
    devices: int
    segments: int
    segment_bytes: int
    segment_blocks: int


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All of a block but its value."""

    key: bytes
    bucket: int
    stamp: int
    size: int
    flags: int = 0
    expires_at: int = 0
    position: int = 0

    @property
    def segment(self) -> int:
        """The serial number of the segment in which it was found."""
        return self.position >> 16


class WriteOutcome(enum.IntEnum):
    """What became of a write."""

    BEGUN = 0
    PRESENT = 1
    BUSY = 2
    OVER_BUDGET = 3
    TOO_LARGE = 4
    OFF = 5


class DiskMetrics(msgspec.Struct, frozen=True):
    """The first four are of this moment; the counts are since the opening."""

    blocks: int
    value_bytes: int
    index_bytes: int
    queued_bytes: int
    """Of reads that are not done."""
    written_blocks: int
    written_bytes: int
    rewritten: int
    """Blocks in use that were written again, lest they go with their segment."""
    read_blocks: int
    read_bytes: int
    reads: int
    """As the devices saw them, after joining."""
    syncs: int
    evicted: int
    voided: int
    corrupt: int
    refused_busy: int
    refused_budget: int
    refused_size: int
    dirty_dropped: int
    """Buckets that were changing when the host went down."""
    error: int
    """The errno that turned it off; 0: it is on."""
    unrecorded: bool
    """Nothing would remember that, so a restart may find what was voided since."""
    uring: bool
    full: bool
    """A drive has no room, so writes wait for some, or the tier holds less than its limit."""


class Losses(msgspec.Struct, frozen=True):
    """What an opening has dropped, by cause. The first four count blocks."""

    unsynced: int
    """Their bucket was changing, or they were being written, when the page cache was lost."""
    expired: int
    unindexed: int
    """They were the oldest, and the index had reached its limit."""
    damaged: int
    """Their footer, or the page of their bucket, fails its checksum."""
    damaged_marks: int
    """Words of live bits that fail their check or are missing. Their blocks cannot be counted."""
    no_header: bool
    """The marks have no sound header, as is also true of a new disk."""
    failed: bool
    """There was a tombstone."""


class Disk:
    """Made by ``folders.open_disk``. ``options`` are those of C; ``release`` follows ``close``."""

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
        self._options = options  # C keeps pointers into these
        fields = {"shape": msgspec.structs.asdict(shape), **options}
        self._disk = lib.p2pkv_disk_open(ffi.new("struct p2pkv_disk_options *", fields))
        if not self._disk:
            release()
            raise InvalidArgument(f"{name}: {shape} is impossible, or needs too much memory")

    @property
    def address(self) -> int:
        """Of the ``struct p2pkv_disk``."""
        return int(ffi.cast("uintptr_t", self._disk))

    def close(self) -> None:
        """Writes and syncs all. No other call may be under way; later ones raise TypeError."""
        disk, self._disk = self._disk, None
        if disk is not None:
            lib.p2pkv_disk_close(disk)
            self._release()

    def work(self, now: int) -> None:
        """Of a disk without threads: does what they would have done."""
        lib.p2pkv_disk_work(self._disk, now)

    # -- blocks

    def find(self, bucket: int, key: bytes, now: int) -> Block | None:
        """From memory."""
        found = ffi.new("struct p2pkv_block *", self._fields(Block(key, bucket, 0, 0)))
        if not lib.p2pkv_disk_find(self._disk, found, now):
            return None
        return Block(key, *(getattr(found, name) for name in Block.__struct_fields__[1:]))

    def write(
        self, block: Block, value: Buffer, now: int, checksum: int = 0, *, moved: bool = False
    ) -> WriteOutcome:
        """Copies the value, to be written soon. The daily budget leaves out what is ``moved``."""
        source = _memory(value, block, writable=False)
        fields = self._fields(block) | {"checksum": checksum, "moved": moved}
        begun = ffi.new("struct p2pkv_block *", fields)
        answer = WriteOutcome(lib.p2pkv_disk_begin(self._disk, begun, now))
        if answer is WriteOutcome.BEGUN:
            lib.p2pkv_disk_fill(self._disk, begun, source)
        return answer

    def flush(self) -> None:
        """Waits until what was written would outlive the process."""
        lib.p2pkv_disk_flush(self._disk)

    def read(self, blocks: Sequence[Block], targets: Sequence[Buffer]) -> list[int | None]:
        """Waits. Gives each value's checksum, or None if the block is gone or corrupt."""
        fields = [
            {"block": self._fields(block), "target": _memory(target, block, writable=True)}
            for block, target in zip(blocks, targets, strict=True)
        ]
        reads = ffi.new("struct p2pkv_disk_read[]", fields)
        lib.p2pkv_disk_read_now(self._disk, reads, len(reads))
        return [r.block.checksum if r.status == lib.P2PKV_READ_OK else None for r in reads]

    def estimate_ns(self, nbytes: int) -> int:
        """How long a read would take that is queued now."""
        return int(lib.p2pkv_disk_estimate(self._disk, nbytes))

    # -- voiding

    def invalidate(self, bucket: int, key: bytes) -> bool:
        """Whether there was a block."""
        return bool(lib.p2pkv_disk_invalidate(self._disk, self._checked(bucket), key, len(key)))

    def invalidate_range(
        self, bucket: int, prefix: bytes, last: bytes = b"", stamp: int = ANY_STAMP
    ) -> None:
        """Voids the blocks with the prefix, up to this key and this stamp."""
        lib.p2pkv_disk_invalidate_range(
            self._disk, self._checked(bucket), _range(prefix, last), stamp
        )

    def drop(self, bucket: int) -> None:
        """Voids its blocks and its note."""
        lib.p2pkv_disk_drop(self._disk, self._checked(bucket))

    @property
    def settled(self) -> bool:
        return bool(lib.p2pkv_disk_is_settled(self._disk))

    def settle(self) -> None:
        """Waits until no power cut can undo a void or a note."""
        lib.p2pkv_disk_settle(self._disk)

    def await_witness(self, awaited: bool) -> None:
        """Whether ``settle`` waits for ``witnessed`` after a failure that no file records."""
        lib.p2pkv_disk_await_witness(self._disk, awaited)

    def await_failure(self) -> bool:
        """Waits until it is off (True), or no witness is awaited."""
        return bool(lib.p2pkv_disk_await_failure(self._disk))

    def witnessed(self) -> None:
        """Its failure is recorded elsewhere, and it will not be opened again."""
        lib.p2pkv_disk_witnessed(self._disk)

    # -- buckets

    def note(self, bucket: int) -> bytes:
        """What was set last, filled up with zeroes."""
        told = lib.p2pkv_disk_bucket(self._disk, self._checked(bucket))
        return bytes(told.note)

    def set_note(self, bucket: int, note: bytes) -> None:
        """Keeps a few bytes for as long as the bucket is not dropped."""
        if len(note) > NOTE_BYTES:
            raise InvalidArgument(f"note: {len(note)} bytes, must be at most {NOTE_BYTES}")
        lib.p2pkv_disk_set_note(self._disk, self._checked(bucket), note.ljust(NOTE_BYTES, b"\0"))

    def count(self, bucket: int) -> int:
        """Its blocks, with those that have expired."""
        return int(lib.p2pkv_disk_bucket(self._disk, self._checked(bucket)).blocks)

    def held(self, buckets: Iterable[int]) -> tuple[int, int]:
        """Returns the blocks of these buckets, and the bytes of their values."""
        told = [lib.p2pkv_disk_bucket(self._disk, self._checked(bucket)) for bucket in buckets]
        return sum(one.blocks for one in told), sum(one.bytes for one in told if one.blocks)

    def mark_unverified(self, bucket: int) -> None:
        """Hides the blocks that it has now."""
        lib.p2pkv_disk_mark_unverified(self._disk, self._checked(bucket))

    def confirm(self, bucket: int, key: bytes, stamp: int) -> bool:
        """Whether there is such a block, without an end. It is shown again."""
        block = ffi.new("struct p2pkv_block *", self._fields(Block(key, bucket, stamp, 0)))
        return bool(lib.p2pkv_disk_confirm(self._disk, block))

    def drop_unverified(self, bucket: int) -> int:
        """Voids what is still hidden, and returns how many blocks that were."""
        return int(lib.p2pkv_disk_drop_unverified(self._disk, self._checked(bucket)))

    def blocks(
        self, buckets: Iterable[int] | None, now: int, prefix: bytes = b"", last: bytes = b""
    ) -> Iterator[Block]:
        """Of these buckets or all; a key that is written meanwhile may come twice.

        The blocks of a bucket come oldest first, and with None so do all. The call waits for a
        small read of each block, or for all footers if several buckets have more to read than that.
        """
        keys = _range(prefix, last)
        numbers = range(self.shape.buckets) if buckets is None else set(map(self._checked, buckets))
        if len(numbers) == 1 or (
            buckets is not None
            and not lib.p2pkv_disk_prefers_footers(self._disk, self.held(numbers)[0])
        ):
            for bucket in numbers:
                yield from _decoded(lib.p2pkv_disk_list_bucket(self._disk, bucket, 0, keys, now))
            return
        wanted = bytes(bucket in numbers for bucket in range(self.shape.buckets))
        cursor = ffi.new("uint64_t *")
        while True:
            yield from _decoded(lib.p2pkv_disk_list(self._disk, wanted, keys, cursor, now))
            if not cursor[0]:
                return

    def blocks_from(self, position: int, bucket: int, now: int, prefix: bytes) -> list[Block]:
        """As ``blocks``, without reading those that were written earlier."""
        bucket, keys = self._checked(bucket), _range(prefix, b"")
        return _decoded(lib.p2pkv_disk_list_bucket(self._disk, bucket, position, keys, now))

    # -- the whole

    def metrics(self) -> DiskMetrics:
        """Also logs it, once, if the disk has turned off or is full, or a value was too large."""
        told = lib.p2pkv_disk_metrics(self._disk)
        figures = DiskMetrics(*(getattr(told, name) for name in DiskMetrics.__struct_fields__))
        if (state := (figures.error, figures.unrecorded)) > self._reported:
            self._reported = state
            log.error(
                "the disk tier in %s is off and its blocks are lost: %s. Memory serves on. "
                "Mend the drive, %sthen restart the node",
                self.name,
                "the drive hangs" if figures.error == ETIMEDOUT else os.strerror(figures.error),
                "run `p2pkv disk forget` lest old values return, " * figures.unrecorded,
            )
        if figures.full and not self._reported_full:
            log.warning(
                "a drive of the disk tier in %s is full, with %s of values in the tier. New blocks "
                "wait a minute for room, and then replace the oldest. Free the drive, or lower "
                "disk_limit",
                self.name,
                f"{figures.value_bytes >> 20:,} MiB",
            )
        self._reported_full = figures.full
        if figures.refused_size and not self._reported_size:
            self._reported_size = True
            log.warning(
                "values that do not fit into %d KiB never reach the disk in %s. "
                "A tier that is created with a disk_limit of 2GiB or more takes up to 64 MiB",
                self.shape.segment_bytes >> 10,
                self.name,
            )
        return figures

    @property
    def evicting(self) -> bool:
        """Whether new blocks take the place of others."""
        return bool(lib.p2pkv_disk_is_evicting(self._disk))

    def losses(self) -> Losses:
        told = lib.p2pkv_disk_losses(self._disk)
        return Losses(*(getattr(told, name) for name in Losses.__struct_fields__))

    def trim(self) -> None:
        """Gives segments without blocks back to the file system."""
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
    memory = ffi.from_buffer(buffer, require_writable=writable)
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
