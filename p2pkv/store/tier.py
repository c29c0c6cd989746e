"""Python bindings for the disk tier of a store. The rules are in ``_native/store/tier.c``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from p2pkv.config import NodeConfig, default
from p2pkv.host.thread_pool import ThreadPool
from p2pkv.protocol.tenants import Tenants, slot_of
from p2pkv.store.backlog import Counting, Job, steps_of
from p2pkv.store.disk.blocks import Disk
from p2pkv.store.disk.folders import DiskTrustRecords, open_disk
from p2pkv.store.disk_admission import DiskAdmission
from p2pkv.store.disk_loads import Loads
from p2pkv.store.objects import TierCounts
from p2pkv.store.recovery import Lineage, Recovery

GHOSTS_MAX: Final = 1 << 25
"""The maximum size of the ghost list of evicted keys, for the ``second_use`` admission policy."""
LISTERS: Final = 4
"""The number of threads for blocking disk calls, such as listings."""
GUARANTEED_MAX: Final = 0.75
"""The tenants' disk guarantees are scaled down to total at most this fraction.

Guaranteed blocks are rewritten on each pass of the circular log, so this bounds the write
amplification at 4.
"""
BLOCK_OVERHEAD_BYTES: Final = 320
"""The most that a block's head, alignment and footer entry take, with a key of up to 64 bytes."""
SPARE_SEGMENTS: Final = 4
"""The number of segments that moves leave free. In a small tier, the unused ends of segments can
exceed any margin in percent."""


class DiskUsage(NamedTuple):
    """How much a disk holds, and how much more it can take from buckets that move to it.

    The unit is bytes of the disk's circular log. Moved values need no write budget, and pass any
    admission policy. These values are never written, and need memory: those that do not fit into a
    segment, and those of a tenant whose maximum share of the disk is 0.
    """

    capacity_bytes: int
    """The size of the log, less ``SPARE_SEGMENTS``. It is 0 if the disk has failed, or its drive
    has run out of space."""
    used_bytes: int
    """What this node's buckets take of the log, without the values that are only in memory.

    The gaps of deleted values and departed buckets count too, unless they are worth a compaction.
    """
    buckets: dict[int, tuple[int, int]]
    """The number of values and their bytes, for each bucket with values on disk.

    Most values in memory are on disk too. A bucket that has moved away may still be listed.
    """
    block_bytes_min: int = 0
    """Each value takes at least this much, as segments and the index hold a limited number."""
    shares: Mapping[int, int] = {}
    """The most that each tenant's blocks may take, by slot."""


def guarantees_of(tenants: Tenants) -> dict[int, float]:
    """Returns by slot the fraction of a disk that each tenant is guaranteed."""
    guaranteed = sum(tenant.disk_min for tenant in tenants.present)
    scale = GUARANTEED_MAX / max(guaranteed, GUARANTEED_MAX)
    return {tenant.slot: tenant.disk_min * scale for tenant in tenants.present}


def disk_of(
    config: NodeConfig,
    cluster_id: str,
    buckets: int,
    trust_records: DiskTrustRecords | None,
    wipe: bool,
    tenants: Tenants,
) -> Disk | None:
    """Opens the configured disk, or returns None without one. Blocks; may raise ConfigError."""
    if not config.disk_path:
        return None
    return open_disk(
        config.disk_path,
        config.disk_limit,
        cluster=cluster_id,
        node_id=config.node_id,
        buckets=buckets,
        bytes_per_s=config.disk_write_bytes_per_s * len(config.disk_path),
        writes_per_day=config.disk_writes_per_day,
        trust_records=trust_records,
        index_limit_bytes=config.disk_index_limit_bytes,
        wipe=config.disk_wipe,
        wipe_unfit=wipe,
        guarantees=guarantees_of(tenants),
    )


class TierOptions(NamedTuple):
    disk: Disk
    """The owner closes the disk after the store."""
    lineage: Callable[[], Lineage]
    admission: str = default(NodeConfig, "disk_admission")
    threaded: bool = True
    """If this is False, only ``Tier.write`` and eviction write to the disk."""


class Tier:
    """Connects a store to its disk. Created by the store, whose native code ``call`` invokes.

    Raises MemoryError if it cannot allocate its memory or start its writer thread.
    """

    def __init__(self, call: Callable[..., Any], options: TierOptions, memory_bytes: int) -> None:
        self.disk = disk = options.disk
        self.recovery = Recovery(
            DormantBlocks(call, disk), "blocks on disk", options.lineage, disk.shape.buckets
        )
        self.recover_pins: Callable[[int], None] = lambda _bucket: None
        """Is called when the node begins to serve a bucket that has hard-pinned blocks."""
        self._call = call
        self._shares: dict[int, tuple[float, float]] = {}
        """The guaranteed and the maximum fraction of the disk, by tenant slot."""
        self._erased: set[bytes] = set()
        blocks = min(disk.shape.segments * disk.shape.segment_blocks, GHOSTS_MAX)
        ghosts = blocks if options.admission == "second_use" else 0
        disk_bytes = disk.shape.segments * disk.shape.segment_bytes
        if not call("open_tier", (disk.address, ghosts, int(options.threaded), disk_bytes)):
            raise MemoryError("the disk tier could not allocate its memory or start its thread")
        self.loads = Loads(call, disk, memory_bytes)
        self.prompts = DiskAdmission(call, takes_new=not ghosts)
        self.threads = ThreadPool(LISTERS, "p2pkv-disk")
        """The thread pool for blocking ``disk`` calls."""
        self.settler = ThreadPool(1, "p2pkv-settle") if options.threaded else None
        """A dedicated thread that waits for syncs, so that they never queue behind listings."""

    def close(self) -> None:
        """Stops the threads, and waits for all reads that are in flight."""
        self.threads.shutdown(cancel_futures=True)
        if self.settler:
            self.settler.shutdown(cancel_futures=True)
        self.loads.close()

    def write(self, now: int) -> bool:
        """Does one iteration of the writer thread's work. Returns True if it made progress."""
        return bool(self._call("write", now))

    def pause_queues(self, until: int) -> None:
        """Begins no write of a queued value before that time. Evicted values are still written."""
        self._call("pause_queues", until)

    def set_draining(self, is_draining: bool) -> None:
        """A draining node rewrites no hard-pinned value, which could evict a block's only copy."""
        self._call("set_draining", int(is_draining))

    @contextmanager
    def keeping_evicted(self) -> Iterator[None]:
        """Meanwhile, evicted values are written regardless of admission policy and budgets."""
        self._call("keep_evicted", 1)
        try:
            yield
        finally:
            self._call("keep_evicted", 0)

    @property
    def has_room(self) -> bool:
        """True if another segment can be written without evicting blocks of this node's buckets."""
        capacity, used, _ = self.disk.space()
        return capacity - used >= self.disk.shape.segment_bytes

    @property
    def off(self) -> bool:
        return bool(self.disk.metrics().error)

    def usage(self) -> DiskUsage:
        """Returns the disk's capacity and contents, without I/O."""
        disk = self.disk
        capacity, used, block_bytes_min = disk.space()
        buckets = {b: disk.held([b]) for b in range(disk.shape.buckets) if disk.count(b)}
        capacity = max(0, capacity - SPARE_SEGMENTS * disk.shape.segment_bytes)
        shares = {slot: self._share_bytes(slot) for slot in self._shares}
        return DiskUsage(capacity, used, buckets, block_bytes_min, shares)

    def _share_bytes(self, slot: int) -> int:
        """Returns a tenant's maximum, rounded as ``share_bytes`` in ``_native/disk/shares.c``."""
        shape = self.disk.shape
        return shape.segments * shape.segment_bytes // 10**6 * round(self._shares[slot][1] * 10**6)

    def exceeds_share(self, key: bytes, size: int) -> bool:
        """Returns True if writing this value would make its tenant lose older blocks."""
        slot = slot_of(key)
        if slot not in self._shares or self._shares[slot][1] >= 1:
            return False
        return self.disk.tenant_bytes(slot) + size + BLOCK_OVERHEAD_BYTES > self._share_bytes(slot)

    def counts(self) -> TierCounts:
        return TierCounts(*self._call("tier_counts"))

    def set_tenants(self, tenants: Tenants) -> None:
        """Gives the tenants their shares of the disk, and erases the blocks of removed ones."""
        disk, present = self.disk, {tenant.slot: tenant for tenant in tenants.present}
        guarantees = guarantees_of(tenants)
        self._shares = {slot: (guarantees[slot], each.disk_max) for slot, each in present.items()}
        for slot, share in self._shares.items():
            disk.set_share(slot, *share)
        for prefix in set(tenants.removed) - self._erased:
            if (slot := slot_of(prefix)) not in present:
                disk.set_share(slot, 0, 0)
            elif disk.tenant_bytes(slot):  # The slot may have been reassigned meanwhile.
                for bucket in range(disk.shape.buckets):
                    disk.invalidate_range(bucket, prefix)
        self._erased = set(tenants.removed)

    @property
    def erasing(self) -> bool:
        """True while the disk has valid blocks of removed tenants."""
        slots = set(map(slot_of, self._erased)).difference(self._shares)
        return any(map(self.disk.tenant_bytes, slots))

    def tenant_bytes(self) -> dict[int, int]:
        """Returns each tenant slot's disk usage, as charged against its shares."""
        return {slot: self.disk.tenant_bytes(slot) for slot in self._shares}

    def confirm(self, bucket: int, key: bytes, stamp: int, flags: int = 0) -> None:
        """Serves the key's dormant block again if the block has this stamp.

        The caller must have verified that the primary has this write, and that it has no expiry.
        The block gets the hard pin of ``flags``, the primary's.
        """
        self.recovery.recovered += self.disk.confirm(bucket, key, stamp, flags)


class DormantBlocks:
    """Implements ``recovery.Place`` for the disk."""

    def __init__(self, call: Callable[..., Any], disk: Disk) -> None:
        self._call = call
        self._disk = disk
        self.note, self.set_note, self.count = disk.note, disk.set_note, disk.count

    def drop(self, bucket: int) -> Job:
        yield 0
        self._disk.drop(bucket)

    def accept(self, bucket: int) -> Counting:
        yield 0
        return self.count(bucket)  # The disk serves its blocks by default.

    def mark_unverified(self, bucket: int) -> Job:
        for chains in self._steps(bucket, self.count):
            yield len(chains)
            self._disk.mark_unverified(bucket, chains)

    def revive(self, bucket: int) -> Counting:
        revived = 0
        for chains in self._steps(bucket, self._disk.count_unverified):
            yield len(chains)
            revived += self._call("revive_on_disk", bucket, chains.start, chains.stop)
        return revived

    def drop_unverified(self, bucket: int) -> Counting:
        dropped = 0
        for chains in self._steps(bucket, self._disk.count_unverified):
            yield len(chains)
            dropped += self._disk.drop_unverified(bucket, chains)
        return dropped

    def _steps(self, bucket: int, left: Callable[[int], int]) -> Iterator[range]:
        """Yields ranges of the bucket's hash chains, until ``left`` counts no more blocks.

        The number of chains may grow between steps.
        """
        at = 0
        while left(bucket) and (step := next(steps_of(self._disk.chains(bucket) - at), 0)):
            yield range(at, at + step)
            at += step
