"""The disk below a store's memory, as Python reaches it. ``_native/store/tier.c`` has the rules."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from p2pkv.clock import SECOND_NS
from p2pkv.config import NodeConfig, default
from p2pkv.disk.blocks import Disk
from p2pkv.disk.folders import Testimony, open_disk
from p2pkv.store import recovery
from p2pkv.store.loads import Loads
from p2pkv.store.objects import TierCounts

log = logging.getLogger("p2pkv.node")

GHOSTS_MAX: Final = 1 << 25
LISTERS: Final = 4
LOG_EVERY_NS: Final = 5 * SECOND_NS
"""The fate of dormant blocks is logged at most so often, as buckets open one by one."""


def disk_of(
    config: NodeConfig, fingerprint: str, buckets: int, testimony: Testimony | None, wipe: bool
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
        index_limit_bytes=config.disk_index_limit_bytes,
        wipe=wipe,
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
        self.outdated = 0
        """Blocks that lay dormant and were dropped, as their keys may have changed meanwhile."""
        self._logged = 0, 0
        self._log_at = 0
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

    def take_moves(self, bucket: int, keys: Sequence[bytes], now: int) -> None:
        """Writes these values, which have come with their bucket, whatever the daily budget."""
        self._call("take_moves", now, [(bucket, key) for key in keys])

    @property
    def off(self) -> bool:
        return bool(self.disk.metrics().error)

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
                self._drop(closed)
        self._unseen.clear()
        if recovery.is_heir(disk.note(bucket), epoch):
            self.recovered += disk.count(bucket)
        elif not epoch:
            disk.mark_unverified(bucket)
        else:
            self._drop(bucket)
        self.note_epoch(bucket, epoch)

    def note_epoch(self, bucket: int, epoch: int) -> None:
        """This node is its primary, and has committed all that earlier ones did."""
        self.disk.set_note(bucket, recovery.note_of(self._lineage(), epoch))

    def confirm(self, bucket: int, key: bytes, stamp: int) -> None:
        """The primary has this write, without an end."""
        self.recovered += self.disk.confirm(bucket, key, stamp)

    def learned(self, bucket: int) -> None:
        self.outdated += self.disk.drop_unverified(bucket)

    def _drop(self, bucket: int) -> None:
        self.outdated += self.disk.count(bucket)
        self.disk.drop(bucket)

    def log_recovery(self, now: int) -> None:
        """Says what has become of dormant blocks since it was last said."""
        recovered, outdated = self.recovered - self._logged[0], self.outdated - self._logged[1]
        if (recovered or outdated) and now >= self._log_at:
            self._logged, self._log_at = (self.recovered, self.outdated), now + LOG_EVERY_NS
            log.info(
                "%d blocks on disk are served again; %d were dropped, because their buckets went "
                "on without this disk",
                recovered,
                outdated,
            )
