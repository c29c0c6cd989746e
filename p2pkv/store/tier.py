"""The disk below a store's memory, as Python reaches it. ``_native/store/tier.c`` has the rules."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from p2pkv.config import NodeConfig, default
from p2pkv.disk.blocks import Disk
from p2pkv.disk.folders import Testimony, open_disk
from p2pkv.store import recovery
from p2pkv.store.loads import Loads
from p2pkv.store.objects import TierCounts

GHOSTS_MAX: Final = 1 << 25
LISTERS: Final = 4


def disk_of(
    config: NodeConfig, fingerprint: str, buckets: int, testimony: Testimony | None
) -> Disk | None:
    """Waits. Raises ConfigError."""
    if not config.disk_path:
        return None
    return open_disk(
        config.disk_path,
        config.disk_limit,
        cluster=fingerprint,
        node_id=config.node_id,
        buckets=buckets,
        bytes_per_s=config.disk_write_bytes_per_s * len(config.disk_path),
        writes_per_day=config.disk_writes_per_day,
        testimony=testimony,
    )


class TierOptions(NamedTuple):
    disk: Disk
    """To be closed after the store."""
    lineage: Callable[[], recovery.Lineage]
    admission: str = default(NodeConfig, "disk_admission")
    threaded: bool = True
    """Else nothing is written but by ``Tier.write`` and by eviction."""


class Tier:
    """Made by its store, whose functions ``call`` reaches. Raises MemoryError."""

    def __init__(self, call: Callable[..., Any], options: TierOptions, memory_bytes: int) -> None:
        self.disk = disk = options.disk
        self.recovered = 0
        """Blocks that lay dormant and count again."""
        self._call = call
        self._lineage = options.lineage
        self._unseen = set(range(disk.shape.buckets))
        blocks = min(disk.shape.segments * disk.shape.segment_blocks, GHOSTS_MAX)
        ghosts = blocks if options.admission == "second_use" else 0
        if not call("open_tier", (disk.address, ghosts, int(options.threaded))):
            raise MemoryError("the disk tier gets no memory or no thread")
        self.loads = Loads(call, disk, memory_bytes)
        self.threads = ThreadPoolExecutor(LISTERS, "p2pkv-disk")
        """For calls of ``disk`` that wait."""
        self.settler = ThreadPoolExecutor(1, "p2pkv-settle") if options.threaded else None
        """For ``disk.settle``, which must not wait behind those."""

    def close(self) -> None:
        """Waits for all that reads."""
        self.threads.shutdown(cancel_futures=True)
        if self.settler:
            self.settler.shutdown(cancel_futures=True)
        self.loads.close()

    def write(self, now: int) -> bool:
        """One turn of the thread's work; whether it got on."""
        return bool(self._call("write", now))

    @property
    def off(self) -> bool:
        return bool(self.disk.figures().error)

    def counts(self) -> TierCounts:
        return TierCounts(*self._call("tier_counts"))

    # -- a bucket's life; ``recovery`` says why

    def open_bucket(self, bucket: int, epoch: int) -> None:
        """It starts anew here in this epoch; 0: it will be learned."""
        disk, lineage = self.disk, self._lineage()
        # At first all, since the sign of a restore fades with time.
        for closed in self._unseen or [bucket]:
            note = disk.note(closed)
            if (any(note) or disk.count(closed)) and not recovery.is_comparable(note, lineage):
                disk.drop(closed)
        self._unseen.clear()
        if recovery.is_heir(disk.note(bucket), epoch):
            self.recovered += disk.count(bucket)
        elif not epoch:
            disk.doubt(bucket)
        else:
            disk.drop(bucket)
        self.note_epoch(bucket, epoch)

    def note_epoch(self, bucket: int, epoch: int) -> None:
        """This node is its primary, and has committed all that earlier ones did."""
        self.disk.set_note(bucket, recovery.note_of(self._lineage(), epoch))

    def confirm(self, bucket: int, key: bytes, stamp: int) -> None:
        """The primary has this write, without an end."""
        self.recovered += self.disk.confirm(bucket, key, stamp)

    def learned(self, bucket: int) -> None:
        self.disk.drop_doubted(bucket)
