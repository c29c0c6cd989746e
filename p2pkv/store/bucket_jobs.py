"""The steps by which a node's store opens and closes a bucket.

They are generators, which ``store/backlog.py`` runs incrementally.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Any, NamedTuple

from p2pkv.store.backlog import Job, steps_of
from p2pkv.store.recovery import Lineage, Recovery, is_comparable, note_of
from p2pkv.store.tier import DormantBlocks, Tier


class BucketJobs(NamedTuple):
    """Creates the jobs behind ``Store``'s bucket methods. ``call`` invokes the native store.

    Any disk block found in an open bucket is treated as current. A bucket therefore stays closed
    until all its possibly stale blocks are hidden or dropped.
    """

    call: Callable[..., Any]
    recoveries: Sequence[Recovery]
    tier: Tier | None
    has_dormant: bool
    recovered: dict[int, int]

    def open(self, bucket: int, epoch: int) -> Job:
        inheriting = []
        for recovery in self.recoveries:
            if (yield from recovery.prepare(bucket, epoch)):
                inheriting.append(recovery)
        # If this node inherits no values from its previous process (see ``recovery``), another node
        # may rejoin later with old values, so record tombstones.
        self._open(bucket, tombstones_since=epoch if epoch > 1 and not inheriting else 0)
        self.recovered.pop(bucket, None)
        for recovery in inheriting:
            yield from recovery.inherit(bucket)
        if inheriting and (summary := self.call("summary", bucket)):
            on_disk = self.tier.disk.count(bucket) if self.tier else 0
            self.recovered[bucket] = max(on_disk, summary.objects)

    def close(self, bucket: int, keep: bool) -> Job:
        if self.tier:
            self.tier.disk.hold(bucket, False)
        for step in steps_of(self.call("close_bucket", bucket)):
            yield step
            self.call("empty_bucket", bucket, step, int(keep))

    def keep_write_once(self, bucket: int, epoch: int) -> Job:
        yield from self.close(bucket, keep=self.has_dormant)
        for recovery in self.recoveries:
            yield from recovery.hide(bucket)
        self._open(bucket, tombstones_since=epoch)
        for recovery in self.recoveries:
            yield from recovery.keep_write_once(bucket)

    def carry_over(
        self, kept: Container[int], former: Lineage, present: Lineage, epoch: int
    ) -> Job:
        assert self.tier is not None
        disk, recovery = self.tier.disk, self.tier.recovery
        blocks, next_note, sifted = DormantBlocks(self.call, disk), note_of(present, epoch), []
        for bucket in range(disk.shape.buckets):
            note = disk.note(bucket)
            # The note equals ``next_note`` if an earlier startup got this far and then failed.
            if bucket in kept and (is_comparable(note, former) or note.startswith(next_note)):
                yield from blocks.mark_unverified(bucket)
                self._open(bucket, tombstones_since=epoch)
                yield from blocks.revive(bucket)
                recovery.outdated += yield from blocks.drop_unverified(bucket)
                yield from self.close(bucket, keep=False)
                sifted.append(bucket)
            elif any(note) or disk.count(bucket):
                yield from recovery.drop(bucket)
        disk.settle()  # Make the drops durable first, or a power loss could revive them.
        for bucket in sifted:
            disk.set_note(bucket, next_note)

    def learned(self, bucket: int) -> Job:
        def tombstones_since() -> int:
            tombstones = self.call("tombstones", bucket)
            return int(tombstones.since) if tombstones else 0

        for recovery in self.recoveries:
            yield from recovery.learned(bucket, tombstones_since)

    def _open(self, bucket: int, tombstones_since: int) -> None:
        if not self.call("open_bucket", bucket):
            raise RuntimeError(f"bucket {bucket} cannot be opened: it is open, or not emptied")
        self.call("set_tombstones", bucket, tombstones_since, b"")
        if self.tier:
            self.tier.disk.hold(bucket, True)
