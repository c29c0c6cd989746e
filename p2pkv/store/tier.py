"""Gives Python access to the disk tier of a store. The rules are in ``_native/store/tier.c``."""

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
"""Admission on second use remembers at most this many evicted keys."""
LISTERS: Final = 4
"""This many threads make the disk calls that block, such as listings."""
LOG_EVERY_NS: Final = 5 * SECOND_NS
"""The recovery of dormant blocks is logged at most this often, since buckets open one by one."""


def disk_of(
    config: NodeConfig, fingerprint: str, buckets: int, testimony: Testimony | None, wipe: bool
) -> Disk | None:
    """Opens the configured disk, or returns None if there is none. It blocks, and may raise
    ConfigError."""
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
    """The owner closes the disk after the store."""
    lineage: Callable[[], recovery.Lineage]
    admission: str = default(NodeConfig, "disk_admission")
    threaded: bool = True
    """If this is False, only ``Tier.write`` and eviction write to the disk."""


class Tier:
    """Connects a store to its disk. The store creates it, and ``call`` reaches the store's native
    functions. Raises MemoryError if it gets no memory or no thread."""

    def __init__(self, call: Callable[..., Any], options: TierOptions, memory_bytes: int) -> None:
        self.disk = disk = options.disk
        self.recovered = 0
        """This counts the dormant blocks that are served again."""
        self.outdated = 0
        """This counts the dormant blocks that were dropped, because their keys may have changed."""
        self._logged = 0, 0
        self._log_at = 0
        self._call = call
        self._lineage = options.lineage
        self._unseen = set(range(disk.shape.buckets))
        blocks = min(disk.shape.segments * disk.shape.segment_blocks, GHOSTS_MAX)
        ghosts = blocks if options.admission == "second_use" else 0
        if not call("open_tier", (disk.address, ghosts, int(options.threaded))):
            raise MemoryError("the disk tier could not allocate its memory or start its thread")
        self.loads = Loads(call, disk, memory_bytes)
        self.threads = ThreadPoolExecutor(LISTERS, "p2pkv-disk")
        """These threads make the calls of ``disk`` that block."""
        self.settler = ThreadPoolExecutor(1, "p2pkv-settle") if options.threaded else None
        """This thread calls ``disk.settle``, which must not wait behind other blocking calls."""

    def close(self) -> None:
        """Stops the threads, and waits for all reads that are under way."""
        self.threads.shutdown(cancel_futures=True)
        if self.settler:
            self.settler.shutdown(cancel_futures=True)
        self.loads.close()

    def write(self, now: int) -> bool:
        """Does one iteration of the writer thread's work. Returns True if it made progress."""
        return bool(self._call("write", now))

    def take_moves(self, bucket: int, keys: Sequence[bytes], now: int) -> None:
        """Writes these values, which have come with their bucket, whatever the daily budget."""
        self._call("take_moves", now, [(bucket, key) for key in keys])

    @property
    def off(self) -> bool:
        return bool(self.disk.metrics().error)

    def counts(self) -> TierCounts:
        return TierCounts(*self._call("tier_counts"))

    # -- opening and learning buckets; ``recovery`` explains the rules

    def open_bucket(self, bucket: int, epoch: int) -> None:
        """Keeps, hides or drops the bucket's dormant blocks.

        The bucket starts anew here in ``epoch`` or, if that is 0, will be learned from its primary.
        """
        disk, lineage = self.disk, self._lineage()
        # The first call checks all buckets, because the sign of a restore of etcd fades with time.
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
        """Notes on disk that this node is the bucket's primary in ``epoch``, and has committed all
        that earlier primaries did."""
        self.disk.set_note(bucket, recovery.note_of(self._lineage(), epoch))

    def confirm(self, bucket: int, key: bytes, stamp: int) -> None:
        """Serves the key's dormant block again if it has this stamp. The caller knows that the
        primary has this write, and that it does not expire."""
        self.recovered += self.disk.confirm(bucket, key, stamp)

    def learned(self, bucket: int) -> None:
        self.outdated += self.disk.drop_unverified(bucket)

    def _drop(self, bucket: int) -> None:
        self.outdated += self.disk.count(bucket)
        self.disk.drop(bucket)

    def log_recovery(self, now: int) -> None:
        """Logs how many dormant blocks were recovered or dropped since the last such message."""
        recovered, outdated = self.recovered - self._logged[0], self.outdated - self._logged[1]
        if (recovered or outdated) and now >= self._log_at:
            self._logged, self._log_at = (self.recovered, self.outdated), now + LOG_EVERY_NS
            log.info(
                "%d blocks on disk are served again; %d were dropped, because their buckets went "
                "on without this disk",
                recovered,
                outdated,
            )
